//! Counts each call of a failed node once (SIP.md S8).
//!
//! A node that has failed cannot withdraw its last report, and one that returns still reports the
//! calls that it has lost. Their new owners count them too. Each shard therefore also reports how
//! many calls it has taken over from the node, and the sum of those is deducted from that node's
//! count. Once all its calls have been taken over, the rest of the count is deducted as well.

use std::collections::{BTreeMap, BTreeSet};

use callring_base::ids::NodeId;
use callring_base::peer::{CallsByNode, PeerReportMap};
use callring_base::time::{Duration, Instant};

/// The time in which the calls of a failed node are taken over, and their new owners report them.
const TAKEOVER_TIME: Duration = Duration::from_secs(1);
/// The time in which a node that has returned drops the calls that it has lost, and reports that.
const RETURN_TIME: Duration = Duration::from_secs(2);

/// A period in which another node has not responded.
#[derive(Clone, Debug)]
struct Absence {
    node: NodeId,
    /// The calls that this shard has taken over from it, by peer. They may have ended since.
    taken_over: BTreeMap<String, u32>,
    /// From when its report counts no call that it still has.
    outdated_from: Option<Instant>,
    /// When its report is accurate again. `None` until it responds.
    until: Option<Instant>,
}

/// What one shard knows of the calls that have left unresponsive nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct Takeovers {
    /// The node of this shard.
    pub(super) node: NodeId,
    absences: Vec<Absence>,
    /// What the other shards have taken over.
    remote: CallsByNode,
    /// The calls in the report of each other node.
    shares: CallsByNode,
}

impl Takeovers {
    pub(super) fn on_reports(&mut self, reports: &PeerReportMap) {
        self.remote.clone_from(&reports.taken_over);
        self.shares.clone_from(&reports.shares);
    }

    /// Returns the current absence of `node`, which begins now if there is none.
    fn absence(&mut self, node: NodeId) -> &mut Absence {
        let is_current = |absence: &Absence| absence.node == node && absence.until.is_none();
        match self.absences.iter().position(is_current) {
            Some(index) => &mut self.absences[index],
            None => self.absences.push_mut(Absence {
                node,
                taken_over: BTreeMap::new(),
                outdated_from: None,
                until: None,
            }),
        }
    }

    pub(super) fn on_takeover(&mut self, peer: &str, from: NodeId) {
        let taken_over = &mut self.absence(from).taken_over;
        *taken_over.entry(peer.to_owned()).or_default() += 1;
    }

    pub(super) fn on_failure(&mut self, node: NodeId, now: Instant) {
        let outdated_from = &mut self.absence(node).outdated_from;
        outdated_from.get_or_insert(now + TAKEOVER_TIME);
    }

    /// Notes which nodes have returned. Returns whether any has.
    pub(super) fn update(&mut self, is_absent: impl Fn(NodeId) -> bool, now: Instant) -> bool {
        let mut has_returned = false;
        for absence in &mut self.absences {
            if absence.until.is_none() && !is_absent(absence.node) {
                absence.until = Some(now + RETURN_TIME);
                has_returned = true;
            }
        }
        has_returned
    }

    /// Adds this shard's takeovers to its report. Returns when that changes next.
    pub(super) fn report(&mut self, reports: &mut PeerReportMap, now: Instant) -> Option<Instant> {
        self.absences
            .retain(|absence| absence.until.is_none_or(|until| now < until));

        for absence in &self.absences {
            for (peer, calls) in &absence.taken_over {
                let by_node = reports.taken_over.entry(peer.clone()).or_default();
                *by_node.entry(absence.node).or_default() += calls;
            }
        }
        self.absences
            .iter()
            .filter_map(|absence| absence.until)
            .min()
    }

    /// Returns how many of the `total` calls with `peer` are counted by a node that has lost them.
    pub(super) fn lost_calls(&self, peer: &str, total: u32, now: Instant) -> u32 {
        let none = BTreeMap::new();
        let remote = self.remote.get(peer).unwrap_or(&none);
        let shares = self.shares.get(peer).unwrap_or(&none);
        let absent = self.absences.iter().map(|absence| absence.node);
        let nodes = BTreeSet::from_iter(absent.chain(remote.keys().copied()));

        let lost_by = |node: NodeId| {
            let counted = match shares.get(&node) {
                Some(calls) => *calls,
                None if node == self.node => total.saturating_sub(shares.values().sum()),
                None => 0,
            };
            let mut taken_over = remote.get(&node).copied().unwrap_or(0);
            for absence in self.absences.iter().filter(|absence| absence.node == node) {
                if absence.outdated_from.is_some_and(|from| from <= now) {
                    return counted;
                }
                taken_over += absence.taken_over.get(peer).unwrap_or(&0);
            }
            counted.min(taken_over)
        };
        nodes.into_iter().map(lost_by).sum()
    }
}
