//! Selects a member's inbound and outbound connections for `GET /v1/flows`.

use callring_proto::base::sort::DynSort as _;
use callring_runtime::connections::ConnectionInfo;
use serde::{Deserialize, Serialize};

use super::api::Flow;

/// The maximum number of connections in one list.
pub(super) const FLOWS_MAX: usize = 10_000;

/// Selects the connections to list.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FlowFilter {
    /// A substring of the local or remote address, or of a name authenticated by TLS.
    pub(super) of: Option<String>,
    pub(super) limit: usize,
}

impl FlowFilter {
    /// Filters one member's connections, newest first. Returns up to `limit + 1`, so that the
    /// caller can detect truncation.
    pub(super) fn select(&self, mut connections: Vec<ConnectionInfo>) -> Vec<Flow> {
        connections.dyn_sort_by_key(|connection| connection.age);
        connections
            .iter()
            .map(flow_row)
            .filter(|flow| self.matches(flow))
            .take(self.limit.saturating_add(1))
            .collect()
    }

    fn matches(&self, flow: &Flow) -> bool {
        let Some(substring) = &self.of else {
            return true;
        };

        [&flow.remote, &flow.local]
            .into_iter()
            .chain(&flow.names)
            .any(|text| text.contains(substring.as_str()))
    }
}

fn flow_row(info: &ConnectionInfo) -> Flow {
    let connection = info.flow.connection.as_ref();
    Flow {
        member: String::new(), // filled in by the querying member
        transport: info.flow.transport().uri_name().to_owned(),
        remote: info.flow.remote.to_string(),
        local: info.flow.advertise.to_string(),
        names: connection.map_or_else(Vec::new, |connection| connection.proven.tls_names.clone()),
        known: info.known,
        ours: info.flow.is_ours(),
        age_s: info.age.as_secs(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use callring_proto::base::flow::{self, Transport};
    use callring_proto::base::ids::{Incarnation, MemberId, NodeId};

    use super::*;

    #[test]
    fn a_connection_is_found_by_either_end_and_by_name() {
        let member = MemberId {
            node: NodeId::of("n1"),
            incarnation: Incarnation::default(),
        };
        let to = |remote: &str, name: &str, seconds| {
            let flow = flow::Flow::ours(
                member,
                flow::OutboundListener {
                    index: 0,
                    transport: Transport::Tls,
                    advertise: Arc::from("sbc.example.com:5061"),
                },
                remote.parse().expect("an address"),
                name,
            );
            ConnectionInfo::new(flow, true, Duration::from_secs(seconds))
        };
        let all = || {
            vec![
                to("192.0.2.1:5061", "one.example", 9),
                to("192.0.2.2:5061", "two", 3),
            ]
        };
        let found = |of: Option<&str>, limit| {
            let of = of.map(str::to_owned);
            let flows = FlowFilter { of, limit }.select(all());
            Vec::from_iter(flows.into_iter().map(|flow| flow.remote))
        };
        assert_eq!(found(None, 9), ["192.0.2.2:5061", "192.0.2.1:5061"]);
        assert_eq!(found(Some("one"), 9), ["192.0.2.1:5061"]);
        assert_eq!(found(Some("192.0.2.2"), 9), ["192.0.2.2:5061"]);
        assert_eq!(found(Some("sbc"), 1).len(), 2, "one extra shows truncation");
        assert_eq!(found(Some("nobody"), 9), [""; 0]);
    }
}
