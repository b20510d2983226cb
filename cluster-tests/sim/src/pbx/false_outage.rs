//! Detects that a fault of the cluster has hidden the running first server from the pings. With
//! anycast, for example, its responses can reach the other side of a partition. A partition can
//! also withhold the report that a stall has ended. The spare is then needed (NAMES.md N27).

use std::collections::BTreeSet;

use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::time::{Duration, Instant};

use crate::cluster::env::Env;
use crate::redial::peer_reports::PeerReports;
use crate::ua::Host;

/// A stall alone keeps a server down for less than this.
const DOWN_MIN: Duration = Duration::from_millis(3_700);

#[derive(Default)]
pub(super) struct FalseOutage {
    /// The nodes and shards that report only the first server as down, and since when any does.
    reporters: BTreeSet<(usize, u16)>,
    since: Option<Instant>,
}

fn is_only_first_down(reports: &PeerReportMap) -> bool {
    let down = reports
        .peers
        .get("pbx")
        .and_then(|report| report.down.as_deref());
    down == Some(&[Host::Servers.address(0)])
}

impl FalseOutage {
    pub(super) fn on_reports(&mut self, node: usize, shard: u16, reports: &PeerReportMap) {
        if is_only_first_down(reports) {
            self.reporters.insert((node, shard));
        } else {
            self.reporters.remove(&(node, shard));
        }
    }

    /// Returns whether the cluster may take the first server for lost although it is not dead.
    pub(super) fn check(&mut self, env: &Env, reports: &PeerReports, is_dead: bool) -> bool {
        if env.plan.is_one_fault {
            return false;
        }

        // A member's report that the server is only stalled ends with that member.
        let count = self.reporters.len();
        self.reporters
            .retain(|(node, _)| env.nodes.member(*node).is_some());

        let is_reported = count > 0 || reports.outdated().any(is_only_first_down);
        let since = self.since.unwrap_or(env.now);
        self.since = (is_reported && !is_dead).then_some(since);
        self.since.is_some() && (env.now.since(since) >= DOWN_MIN || self.reporters.len() < count)
    }
}
