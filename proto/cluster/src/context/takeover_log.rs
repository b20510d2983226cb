//! Logs takeovers with one line per former owner and second, so that an operator can trace the
//! calls of a member that failed briefly.

use std::collections::BTreeMap;

use super::timers::{ClusterTimer, Timers};
use crate::view::View;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// The period over which takeovers are summed.
const LOG_DELAY: Duration = Duration::from_secs(1);

/// The takeovers not yet logged, by former owner.
#[derive(Debug, Default)]
pub(crate) struct TakeoverLog(BTreeMap<MemberId, u64>);

impl TakeoverLog {
    /// Counts a takeover from `owner`, which had stopped responding.
    pub(crate) fn note(&mut self, owner: MemberId, timers: &mut Timers, now: Instant) {
        if self.0.is_empty() {
            timers.set(now + LOG_DELAY, ClusterTimer::TakeoverLog);
        }
        *self.0.entry(owner).or_default() += 1;
    }

    pub(crate) fn flush(&mut self, view: &View) {
        for (owner, calls) in std::mem::take(&mut self.0) {
            // Look up by node, because it may have returned as a new incarnation.
            let current_info = view.node(owner.node);
            let name =
                current_info.map_or_else(|| format!("{owner:?}"), |info| info.name.to_string());
            tracing::info!(target: "callring::members", calls, of = name, "took over");
        }
    }
}
