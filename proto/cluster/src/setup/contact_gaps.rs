//! Remembers when an arbiter may have missed the outcomes of its reservations (SIP.md S3.3).
//!
//! An arbiter holds reservations, which record the member that serves an INVITE, and learns their
//! outcomes. If that member, the owner, fails, the arbiter sends a failure response to the callers
//! that are still waiting, which it must not do for a call that has been answered. A *gap* is a
//! time in which the arbiter was out of contact, and so may not have learnt of an answer.
//!
//! A call that was answered during such a gap has a record for at least 64*T1, even if it ends at
//! once. Until then, a query of the members finds it. Afterwards, the absence of a record no longer
//! shows that the caller is waiting.

use std::collections::VecDeque;

use callring_base::time::{Duration, Instant};

/// For how long after the start of a gap such a query is conclusive: 64*T1, less the time that it
/// may take to notice the gap.
const CONCLUSIVE_FOR: Duration = Duration::from_secs(30);
/// Gaps that begin within this time of each other are merged, which bounds their number.
const RESOLUTION: Duration = Duration::from_secs(1);

/// One period without contact.
#[derive(Clone, Copy, Debug)]
struct Gap {
    start: Instant,
    end: Instant,
}

/// The periods without contact to one member, or to the cluster.
#[derive(Debug, Default)]
pub(super) struct ContactGaps {
    /// The recent gaps, and the latest earlier one. Oldest first.
    gaps: VecDeque<Gap>,
}

impl ContactGaps {
    /// Adds a gap that has lasted from `from` until `until`.
    pub(super) fn add(&mut self, from: Instant, until: Instant) {
        match self.gaps.back_mut() {
            Some(last) if from.since(last.start) < RESOLUTION => last.end = until,
            _ => self.gaps.push_back(Gap {
                start: from,
                end: until,
            }),
        }

        let is_old = |gap: &Gap| until.since(gap.start) >= CONCLUSIVE_FOR;
        while self.gaps.get(1).is_some_and(is_old) {
            self.gaps.pop_front();
        }
    }

    /// Returns whether a call that was last known to be unanswered at `confirmed_at` may have been
    /// answered, ended and forgotten since, without this member noticing.
    pub(super) fn may_hide_outcome(&self, confirmed_at: Instant, now: Instant) -> bool {
        self.gaps
            .iter()
            .any(|gap| confirmed_at <= gap.end && now.since(gap.start) >= CONCLUSIVE_FOR)
    }
}
