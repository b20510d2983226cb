//! Informs members of which nodes were Down before they started (PROTOCOL.md rule 36).
//!
//! SWIM gives a joining node only the live members. A Down node may be serving calls behind a
//! partition, and a member that did not know of it would reject requests for those calls as
//! unknown.
//!
//! Such a node is an *absentee*. Members send their absentees in reply to SWIM messages, each with
//! the time for which it is still to be remembered, so that passing a report on does not extend it.

use callring_base::ids::NodeId;
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};

use super::outbox::{KIND_ABSENTEES, datagram};
use super::{Identity, Membership};

/// The most nodes in a report, so that it fits into one datagram.
const REPORTED_MAX: usize = 64;

/// Nodes, each with the seconds for which it is still to be remembered.
type Report = Vec<(NodeId, u64)>;

impl Membership {
    /// Sends the most recent absentees to a member, if there are any.
    pub(super) fn report_absentees(&mut self, to: &Identity, now: Instant) {
        let mut report: Report = self
            .roster
            .absentees()
            .map(|(node, until)| (node, until.since(now).as_secs()))
            .collect();
        report.dyn_sort_by_key(|(_, seconds)| std::cmp::Reverse(*seconds));
        report.truncate(REPORTED_MAX);

        if !report.is_empty() {
            let body = postcard::to_vec(&report).expect("writing to a Vec cannot fail");
            let bytes = datagram(KIND_ABSENTEES, &body);
            self.outbox.sends.push((to.addr, bytes));
        }
    }

    /// Handles a report. Returns whether it is well-formed.
    pub(super) fn on_absentees(&mut self, report: &[u8], now: Instant) -> bool {
        let Ok(report) = postcard::from_bytes::<Report>(report) else {
            return false;
        };

        let mut changed = false;
        for (node, seconds) in report {
            let remaining = Duration::from_secs(seconds);
            changed |= self.roster.add_absentee(node, remaining, now);
        }

        if changed {
            self.publish();
        }
        true
    }
}
