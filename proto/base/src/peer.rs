//! Configured peers (mostly trunks), and the load and health reports that members exchange about
//! them.
//!
//! Reports are a map from a peer's name to a [`PeerReport`]. The same map carries other
//! cluster-wide state under keys that begin with a tab. No peer has such a name, so a member of an
//! older release ignores them. Each of those keys uses one field of its report: `calls` for a
//! counter or a drain setting, or `down` for a set of addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The configuration of a peer, whose calls are counted across the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRules {
    /// The peer's name, which must be the same on every member.
    pub name: String,
    /// The maximum number of concurrent calls, inbound and outbound combined.
    pub max_calls: Option<u32>,
    /// The maximum number of new calls per second, inbound and outbound combined.
    pub max_cps: Option<u32>,
    /// The addresses to which calls and OPTIONS pings are sent.
    pub addresses: Vec<SocketAddr>,
    /// The peer's host names, which are resolved through DNS. One may be its outbound proxy: see
    /// [`PeerName::is_proxy`].
    pub names: Vec<PeerName>,
    /// The interval between OPTIONS pings, or `None` to disable them.
    pub options_interval: Option<Duration>,
    /// The advertised host of the listener to use for this peer, or `None` for any listener.
    pub identity: Option<String>,
    /// The size in bytes above which a request is sent over TCP instead of UDP, if the peer accepts
    /// TCP (RFC 3261 18.1.1). `None` means no limit.
    pub udp_max: Option<u32>,
    /// If true, only one member connects to the peer and the others send through that member.
    pub single: bool,
    /// The registration that the peer requires. One member registers on behalf of the cluster.
    pub register: Option<Registration>,
}

/// An outbound registration with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The address-of-record: `sip:USER@DOMAIN`.
    pub aor: String,
    /// The requested expiry in seconds. The peer may grant less.
    pub expires_s: u32,
}

impl Registration {
    /// The user part of the address-of-record, verbatim.
    #[must_use]
    pub fn user(&self) -> &str {
        let bare = self.aor.split_once(':').map_or("", |(_, rest)| rest);
        bare.split_once('@').map_or("", |(user, _)| user)
    }

    /// The domain of the address-of-record.
    #[must_use]
    pub fn domain(&self) -> &str {
        self.aor.split_once('@').map_or("", |(_, domain)| domain)
    }
}

impl PeerRules {
    /// The proxy through which requests outside a dialog are sent to this peer.
    #[must_use]
    pub fn outbound_proxy(&self) -> Option<&PeerName> {
        self.names.iter().find(|name| name.is_proxy())
    }

    /// The Route value that sends a request for `target` through the outbound proxy, if there is
    /// one. A `sips:` target requires TLS to the proxy too (RFC 3261 8.1.2).
    #[must_use]
    pub fn route_to(&self, target: &str) -> Option<String> {
        let (scheme, rest) = self.outbound_proxy()?.uri.split_once(':')?;
        let secure = target
            .get(..5)
            .is_some_and(|start| start.eq_ignore_ascii_case("sips:"));
        Some(format!("<{}:{rest}>", if secure { "sips" } else { scheme }))
    }

    /// Whether a request to `host` at `address` goes to this peer.
    #[must_use]
    pub fn is_called(&self, host: &str, address: SocketAddr) -> bool {
        let matches_name = |name: &PeerName| {
            let same_ip = name
                .host()
                .parse()
                .is_ok_and(|ip: IpAddr| ip == address.ip());
            same_ip || name.is_of(host)
        };
        self.addresses.contains(&address) || self.names.iter().any(matches_name)
    }
}

/// A host name of a peer (RFC 3263). Every address that it resolves to belongs to the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerName {
    /// A SIP URI with the name as its host.
    pub uri: String,
    /// If true, calls and OPTIONS pings are sent to this name. Otherwise it only identifies inbound
    /// calls.
    pub called: bool,
}

impl PeerName {
    /// Whether this is the peer's outbound proxy: a called name whose URI ends in `;lr`.
    #[must_use]
    pub fn is_proxy(&self) -> bool {
        self.called && self.uri.ends_with(";lr")
    }

    /// The host in the URI.
    #[must_use]
    pub fn host(&self) -> &str {
        let rest = self.uri.split_once(':').map_or("", |(_, rest)| rest);
        let hostport = rest.rsplit_once('@').map_or(rest, |(_, hostport)| hostport);
        hostport.split([':', ';', '?']).next().unwrap_or_default()
    }

    /// Whether the URI's host is `host`, ignoring case.
    #[must_use]
    pub fn is_of(&self, host: &str) -> bool {
        self.host().eq_ignore_ascii_case(host)
    }
}

/// The load and health of a peer, as reported by a shard, a member or several members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerReport {
    /// The number of calls with the peer that the reporter owns.
    pub calls: u32,
    /// The call attempts per second, including rejected ones, for each shard that had any.
    pub rates: Vec<u32>,
    /// The peer's unresponsive addresses, or `None` if the reporter does not ping it.
    pub down: Option<Vec<SocketAddr>>,
}

/// The key of the report whose `down` lists the addresses within a Retry-After period.
pub const OVERLOAD_REPORT: &str = "\toverloaded";

/// The key of the addresses that have just missed a ping.
pub const MISSED_REPORT: &str = "\tmissed";
/// The key of the set with one address of each peer whose limits delay redials.
pub const REDIALS_REPORT: &str = "\tredials";
/// The key of the addresses that stopped responding less than [`STALL_MAX`] ago.
#[doc(hidden)]
pub const STALLED_REPORT: &str = "\tstalled";
/// The key of the silent addresses whose calls are being redialled.
#[doc(hidden)]
pub const REPLACED_REPORT: &str = "\treplaced";
/// The key of the addresses whose UDP port has just been found closed.
#[doc(hidden)]
pub const CLOSED_REPORT: &str = "\tclosed";
/// How long a silent server that nothing replaces keeps its calls. A request to it would time out
/// 2 s later.
#[doc(hidden)]
pub const STALL_MAX: Duration = Duration::from_secs(30);
/// The keys whose `down` is the union of all reports.
const ADDRESS_SETS: &[&str] = &[
    OVERLOAD_REPORT,
    MISSED_REPORT,
    REDIALS_REPORT,
    STALLED_REPORT,
    REPLACED_REPORT,
    CLOSED_REPORT,
];
/// The prefix of the keys whose `calls` is a [`DrainSetting`].
const DRAIN_PREFIX: &str = "\tdrain ";
/// A drain setting has its mode in this many low bits, and its version above them. The higher value
/// is therefore the newer setting.
const DRAIN_MODE_BITS: u32 = 2;

/// The task that checks a UDP port. Its payload is the address, which it returns if the port is
/// closed.
pub const PORT_CHECK_TASK: &str = "callring-port-check";
/// The same for a TCP port.
#[doc(hidden)]
pub const TCP_PORT_CHECK_TASK: &str = "callring-tcp-port-check";

/// Returns the key of the report whose `calls` counts the outgoing legs to a server.
#[must_use]
pub fn calls_report(server: SocketAddr) -> String {
    format!("\tcalls {server}")
}

/// The name of the report that counts the calls that a server has placed.
#[doc(hidden)]
#[must_use]
pub fn placed_report(server: SocketAddr) -> String {
    format!("\tplaced {server}")
}

/// Whether the operator has taken a server out of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DrainMode {
    /// It gets new calls.
    #[default]
    Off,
    /// It gets no new calls.
    Drain,
    /// It gets no new calls, and its calls are redialled elsewhere.
    Move,
}

/// A server's drain mode. Every member reports the highest version that it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DrainSetting {
    /// Increases with each change.
    pub version: u32,
    /// The mode.
    pub mode: DrainMode,
}

impl DrainSetting {
    /// Returns the settings among these reports.
    pub fn all(reports: &PeerReportMap) -> impl Iterator<Item = (SocketAddr, Self)> {
        reports.iter().filter_map(|(name, report)| {
            let server = name.strip_prefix(DRAIN_PREFIX)?.parse().ok()?;
            let mode = match report.calls % (1 << DRAIN_MODE_BITS) {
                0 => DrainMode::Off,
                1 => DrainMode::Drain,
                _ => DrainMode::Move,
            };
            let version = report.calls >> DRAIN_MODE_BITS;
            Some((server, Self { version, mode }))
        })
    }

    /// Returns the report for `server`, with its key.
    #[must_use]
    pub fn report(self, server: SocketAddr) -> (String, PeerReport) {
        let value = (self.version << DRAIN_MODE_BITS) | self.mode as u32;
        (
            format!("{DRAIN_PREFIX}{server}"),
            PeerReport::counter(value),
        )
    }
}

/// The reports for all peers by name, and those whose keys begin with a tab.
pub type PeerReportMap = BTreeMap<String, PeerReport>;

impl PeerReport {
    /// Creates a report that has only a count.
    #[must_use]
    pub fn counter(calls: u32) -> Self {
        Self {
            calls,
            ..Self::default()
        }
    }

    /// Merges another report into this one. Two members may both report while pinging moves between
    /// them; an address is then down only if both list it.
    pub fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.rates.extend(&other.rates);
        match (&mut self.down, &other.down) {
            (Some(down), Some(reported)) => down.retain(|address| reported.contains(address)),
            (None, Some(reported)) => self.down = Some(reported.clone()),
            (_, None) => {}
        }
    }
}

/// Merges the reports of several shards or members.
#[must_use]
pub fn merge_reports<'n>(parts: impl IntoIterator<Item = &'n PeerReportMap>) -> PeerReportMap {
    let mut sum = PeerReportMap::new();
    for (name, report) in parts.into_iter().flatten() {
        match sum.get_mut(name) {
            // The newer drain setting wins.
            Some(merged) if name.starts_with(DRAIN_PREFIX) => {
                merged.calls = merged.calls.max(report.calls);
            }
            // One member's observation is enough.
            Some(merged) if ADDRESS_SETS.contains(&&**name) => {
                let down = merged.down.get_or_insert_default();
                down.extend(report.down.iter().flatten());
                down.sort_unstable();
                down.dedup();
            }
            Some(merged) => merged.add(report),
            None => {
                sum.insert(name.clone(), report.clone());
            }
        }
    }
    sum
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{PeerReport as PeerNews, PeerReportMap as PeersNews, merge_reports as gather};
