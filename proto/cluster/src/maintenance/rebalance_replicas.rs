//! Moves the replicas of owned calls to the members that the hash ring assigns, after members join,
//! leave or drain (PROTOCOL.md rule 17).
//!
//! The owner drives this at a limited rate, one change per call at a time, and only while all
//! members involved respond. `repair` replaces those that do not.
//!
//! A named record (`is_name`, NAMES.md), such as a user's registrations, is looked up only at the
//! members that the ring assigns, so its ownership moves to the first of them. That takes a second
//! step, and the scan is repeated until all named records are in place.

use super::MaintenanceHandler;
use super::pace::Pace;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::owner::OwnedCall;
use callring_base::time::{Duration, Instant};

/// How long the view must be stable first, because members join one after another.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The delay before misplaced named records are checked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most calls handled per round. With `ROUND_INTERVAL` that is 6,400 a second.
const CALLS_PER_ROUND: usize = 64;
const ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The progress of rebalancing replicas.
#[derive(Debug, Default)]
pub(super) struct ReplicaRebalance {
    cursor: RingCursor,
    pace: Pace,
    /// The earliest start.
    not_before: Option<Instant>,
    /// The current scan has found misplaced named records.
    misplaced: bool,
    /// The current scan is a repeat, for named records only.
    named_only: bool,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Schedules a rebalance for when the view has been stable for a while.
    pub(crate) fn plan_replica_rebalance(&mut self, now: Instant) {
        self.jobs.replica_rebalance.cursor.stop();
        self.cancel_owner_rebalance();
        self.jobs.replica_rebalance.not_before = Some(now + SETTLE_TIME);
        self.jobs.replica_rebalance.named_only = false;
        self.cx
            .timers
            .set_unless_pending(now + SETTLE_TIME, ClusterTimer::RebalanceReplicas);
    }

    /// Rebalances a bounded number of owned calls.
    pub(crate) fn rebalance_replicas_some(&mut self, now: Instant) {
        if let Some(not_before) = self.jobs.replica_rebalance.not_before {
            if now < not_before {
                return self
                    .cx
                    .timers
                    .set_unless_pending(not_before, ClusterTimer::RebalanceReplicas);
            }
            self.jobs.replica_rebalance.not_before = None;
            self.jobs.replica_rebalance.pace = Pace::default();
            self.jobs.replica_rebalance.cursor.begin();
        }

        let named_only = self.jobs.replica_rebalance.named_only;
        let is_candidate = |owned: &OwnedCall<HeldOutput>| {
            owned.is_active() && (!named_only || owned.record().key.is_name())
        };
        let cursor = &mut self.jobs.replica_rebalance.cursor;
        cursor.scan_owned(self.records, CALLS_PER_ROUND, is_candidate);
        let pause = if cursor.found() > 0 {
            ROUND_INTERVAL
        } else {
            STEP_INTERVAL
        };
        if cursor.is_over() {
            return self.end_rebalance(now);
        }

        self.move_found_replicas(now);
        self.cx
            .timers
            .set_unless_pending(now + pause, ClusterTimer::RebalanceReplicas);
    }

    /// Moves the replicas of the calls that the scan has found, as many as the pace allows.
    fn move_found_replicas(&mut self, now: Instant) {
        let pace = &mut self.jobs.replica_rebalance.pace;
        let room = pace.begin_round(self.cx, self.records.len(), now);
        let mut changed = 0;
        for _ in 0..self.cx.work_budget(CALLS_PER_ROUND) {
            let Some(key) = self.jobs.replica_rebalance.cursor.pop() else {
                break;
            };
            let Some(owned) = self.records.owned_mut(key) else {
                continue;
            };

            let version = owned.record().version;
            if key.is_name() {
                let in_place = owned.follow_ring(self.cx, now);
                self.jobs.replica_rebalance.misplaced |= !in_place;
            } else {
                owned.move_replicas(self.cx, now);
            }

            changed += usize::from(owned.record().version > version);
            if changed == room {
                break;
            }
        }

        self.jobs.replica_rebalance.pace.end_round(changed);
    }

    /// Finishes a scan. Named records may need another, because their replicas move first and
    /// ownership second.
    fn end_rebalance(&mut self, now: Instant) {
        if !self.jobs.replica_rebalance.named_only {
            self.plan_owner_rebalance(now);
        }
        if std::mem::take(&mut self.jobs.replica_rebalance.misplaced) {
            self.jobs.replica_rebalance.named_only = true;
            self.jobs.replica_rebalance.not_before = Some(now + RETRY_DELAY);
            self.cx
                .timers
                .set_unless_pending(now + RETRY_DELAY, ClusterTimer::RebalanceReplicas);
        }
    }
}
