//! Repair. Scans for under-replicated calls whenever a member joins, leaves or becomes silent. When
//! a session starts, resends the records that the member lacks, beginning with those that outputs
//! wait for (PROTOCOL.md rule 18).

use std::collections::BTreeSet;

use super::MaintenanceHandler;
use super::pace::Pace;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::effect::Effect;
use crate::owner::OwnedCall;
use crate::work_queue::Work;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// The maximum number of calls repaired per round.
const CALLS_PER_ROUND: usize = 256;
/// The interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The progress of repair.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The scan for under-replicated calls.
    cursor: RingCursor,
    pace: Pace,
    /// The calls for which their round had no room. The scan goes on without them, because a call
    /// that may also run on a returning member must not wait.
    postponed: BTreeSet<CallId>,
}

/// Returns whether `member` is a replica that has not acknowledged the current version.
fn lacks<H>(owned: &OwnedCall<H>, member: MemberId) -> bool {
    owned.record().lists(member) && !owned.is_known_to(member)
}

impl<H> MaintenanceHandler<'_, H> {
    /// Starts a scan for under-replicated calls.
    pub(crate) fn start_sweep(&mut self, now: Instant) {
        self.jobs.sweep.cursor.begin();
        self.cx
            .timers
            .arm(now + ROUND_INTERVAL, ClusterTimer::Sweep);
    }

    /// Repairs a bounded number of calls.
    pub(crate) fn sweep_some(&mut self, now: Instant) {
        let sweep = &mut self.jobs.sweep;
        sweep
            .cursor
            .scan_owned(self.records, CALLS_PER_ROUND, |owned| {
                owned.is_under_replicated(self.cx)
                    || owned.is_over_replicated(self.cx)
                    || owned.has_returned_holder(self.cx)
            });
        let found = sweep.cursor.found() + sweep.postponed.len() > 0;

        let room = sweep.pace.begin_round(self.cx, self.records.len(), now);
        let mut changed = 0;
        for _ in 0..self.cx.work_budget(CALLS_PER_ROUND) {
            let sweep = &mut self.jobs.sweep;
            let has_room = changed < room;
            let mut next = sweep.cursor.pop();
            if next.is_none() && has_room {
                next = sweep.postponed.pop_first();
            }
            let Some(key) = next else {
                break;
            };

            let owned = self.records.owned(key);
            if has_room || owned.is_some_and(|owned| owned.has_surviving_holder(self.cx)) {
                changed += usize::from(self.repair_call(key, now));
            } else {
                sweep.postponed.insert(key);
            }
        }

        let sweep = &mut self.jobs.sweep;
        sweep.pace.end_round(changed);
        if sweep.cursor.is_over() && sweep.postponed.is_empty() {
            sweep.pace = Pace::default();
        } else {
            let pause = if found { ROUND_INTERVAL } else { STEP_INTERVAL };
            self.cx.timers.arm(now + pause, ClusterTimer::Sweep);
        }
    }

    /// Repairs one call. Returns whether that sends its record.
    fn repair_call(&mut self, key: CallId, now: Instant) -> bool {
        let mut is_changed = false;
        if let Some(owned) = self.records.owned_mut(key) {
            if owned.is_unshared() {
                self.cx.effects.push(Effect::Expose { key });
                return true;
            }

            let version = owned.record().version;
            owned.repair(self.cx, now);
            if owned.is_over_replicated(self.cx) {
                owned.move_replicas(self.cx, now);
            }
            is_changed = owned.record().version > version;
        }

        self.cx.work.add(Work::Advance(key));
        is_changed
    }

    /// Starts the resend for a new session with `member`.
    pub(crate) fn start_resend(&mut self, member: MemberId, now: Instant) {
        for (shard, key) in self.cx.waiters.calls(member) {
            let owned = self.records.owned(key);
            if owned.is_some_and(|owned| lacks(owned, member)) {
                self.cx.streams.to(shard).enqueue(key);
            }
        }

        self.jobs.resends.entry(member).or_default().begin();
        self.resend_some(now);
    }

    /// Continues all resends.
    pub(crate) fn resend_some(&mut self, now: Instant) {
        let cx = &mut *self.cx;
        for (member, cursor) in &mut self.jobs.resends {
            cursor.scan_owned(self.records, usize::MAX, |owned| lacks(owned, *member));
            while let Some(key) = cursor.pop() {
                let to = cx.topology.shard_of(*member, key);
                cx.streams.to(to).enqueue(key);
            }
        }

        self.jobs.resends.retain(|_, cursor| !cursor.is_over());
        if !self.jobs.resends.is_empty() {
            cx.timers.arm(now + STEP_INTERVAL, ClusterTimer::Resend);
        }
    }
}
