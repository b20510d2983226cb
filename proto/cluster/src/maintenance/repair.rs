//! Repair of under-replicated calls, and the resend of records to a member that is linked again.
//!
//! Whenever a member joins, leaves or stops responding, a scan of the owned calls finds those whose
//! replica set must change, and changes them at the rate that [`Pace`] allows. When a link to a
//! member comes up, the records that the member lacks are sent again, beginning with those that
//! outputs wait for (PROTOCOL.md rule 18).

use std::collections::BTreeSet;

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

use super::MaintenanceHandler;
use super::pace::Pace;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::effect::Effect;
use crate::owner::OwnedCall;
use crate::work_queue::Work;

/// The maximum number of calls repaired per round.
const CALLS_PER_ROUND: usize = 256;
/// The interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The progress of repair.
#[derive(Debug, Default)]
pub(super) struct RepairProgress {
    /// The scan for under-replicated calls.
    cursor: RingCursor,
    pace: Pace,
    /// The calls that were found after their round was full. The scan continues past them, so that
    /// it soon reaches any call that a returning member may also be running.
    postponed: BTreeSet<CallId>,
}

/// Returns whether `member` is a replica that has not acknowledged the current version.
fn lacks<HeldOutput>(owned: &OwnedCall<HeldOutput>, member: MemberId) -> bool {
    owned.record().lists(member) && !owned.is_acked_by(member)
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Starts a scan for under-replicated calls.
    pub(crate) fn start_repair_scan(&mut self, now: Instant) {
        self.jobs.repair.cursor.begin();
        self.cx
            .timers
            .set_unless_pending(now + ROUND_INTERVAL, ClusterTimer::Repair);
    }

    /// Repairs a bounded number of calls.
    pub(crate) fn repair_some(&mut self, now: Instant) {
        let repair = &mut self.jobs.repair;
        repair
            .cursor
            .scan_owned(self.records, CALLS_PER_ROUND, |owned| {
                owned.is_under_replicated(self.cx)
                    || owned.is_over_replicated(self.cx)
                    || owned.has_returned_holder(self.cx)
            });
        let found = repair.cursor.found() + repair.postponed.len() > 0;

        let room = repair.pace.begin_round(self.cx, self.records.len(), now);
        let mut changed = 0;
        for _ in 0..self.cx.work_budget(CALLS_PER_ROUND) {
            let repair = &mut self.jobs.repair;
            let has_room = changed < room;
            let mut next = repair.cursor.pop();
            if next.is_none() && has_room {
                next = repair.postponed.pop_first();
            }
            let Some(key) = next else {
                break;
            };

            // After a partition, a returning member may be running the same call. Such a call is
            // repaired even if the round is full, so that one of its two owners yields soon.
            let owned = self.records.owned(key);
            if has_room
                || owned.is_some_and(|owned| owned.has_returned_holder_without_restart(self.cx))
            {
                changed += usize::from(self.repair_call(key, now));
            } else {
                repair.postponed.insert(key);
            }
        }

        let repair = &mut self.jobs.repair;
        repair.pace.end_round(changed);
        if repair.cursor.is_over() && repair.postponed.is_empty() {
            repair.pace = Pace::default();
        } else {
            let pause = if found { ROUND_INTERVAL } else { STEP_INTERVAL };
            self.cx
                .timers
                .set_unless_pending(now + pause, ClusterTimer::Repair);
        }
    }

    /// Repairs one call. Returns whether that sends its record.
    fn repair_call(&mut self, key: CallId, now: Instant) -> bool {
        let mut is_changed = false;
        if let Some(owned) = self.records.owned_mut(key) {
            // The call has no record yet, because no member could hold one. The shard must write
            // it.
            if owned.awaits_replica_target() {
                self.cx.effects.push(Effect::RecordNeeded { key });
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
            cx.timers
                .set_unless_pending(now + STEP_INTERVAL, ClusterTimer::Resend);
        }
    }
}
