//! Moves the replicas of owned calls to their ring positions after members join, leave or drain
//! (PROTOCOL.md rule 17).
//!
//! The owner drives this at a limited rate, one change per call at a time, and only while no member
//! involved is silent. Silent members are replaced by repair.

use super::MaintenanceHandler;
use super::pace::Pace;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::owner::OwnedCall;
use callring_base::time::{Duration, Instant};

/// How long the view must be stable first, because members join one after another.
const SETTLE: Duration = Duration::from_secs(1);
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
    from: Option<Instant>,
    /// The current scan has found misplaced named records.
    misplaced: bool,
    /// The current scan is a repeat, for named records only.
    named_only: bool,
}

impl<H> MaintenanceHandler<'_, H> {
    /// Schedules a rebalance for when the view has been stable for a while.
    pub(crate) fn plan_rebalance(&mut self, now: Instant) {
        self.jobs.rebalancing.cursor.stop();
        self.cancel_balance();
        self.jobs.rebalancing.from = Some(now + SETTLE);
        self.jobs.rebalancing.named_only = false;
        self.cx.timers.arm(now + SETTLE, ClusterTimer::Rebalance);
    }

    /// Rebalances a bounded number of owned calls.
    pub(crate) fn rebalance_some(&mut self, now: Instant) {
        if let Some(from) = self.jobs.rebalancing.from {
            if now < from {
                return self.cx.timers.arm(from, ClusterTimer::Rebalance);
            }
            self.jobs.rebalancing.from = None;
            self.jobs.rebalancing.pace = Pace::default();
            self.jobs.rebalancing.cursor.begin();
        }

        let named_only = self.jobs.rebalancing.named_only;
        let is_candidate = |owned: &OwnedCall<H>| {
            owned.is_active() && (!named_only || owned.record().key.is_name())
        };
        let cursor = &mut self.jobs.rebalancing.cursor;
        cursor.scan_owned(self.records, CALLS_PER_ROUND, is_candidate);
        let pause = if cursor.found() > 0 {
            ROUND_INTERVAL
        } else {
            STEP_INTERVAL
        };
        if cursor.is_over() {
            return self.end_rebalance(now);
        }

        let pace = &mut self.jobs.rebalancing.pace;
        let room = pace.begin_round(self.cx, self.records.len(), now);
        let mut changed = 0;
        for _ in 0..self.cx.work_budget(CALLS_PER_ROUND) {
            let Some(key) = self.jobs.rebalancing.cursor.pop() else {
                break;
            };
            let Some(owned) = self.records.owned_mut(key) else {
                continue;
            };

            let version = owned.record().version;
            if key.is_name() {
                let in_place = owned.follow_ring(self.cx, now);
                self.jobs.rebalancing.misplaced |= !in_place;
            } else {
                owned.move_replicas(self.cx, now);
            }

            changed += usize::from(owned.record().version > version);
            if changed == room {
                break;
            }
        }

        self.jobs.rebalancing.pace.end_round(changed);
        self.cx.timers.arm(now + pause, ClusterTimer::Rebalance);
    }

    /// Finishes a scan. Named records may need another, because their replicas move first and
    /// ownership second.
    fn end_rebalance(&mut self, now: Instant) {
        if !self.jobs.rebalancing.named_only {
            self.plan_balance(now);
        }
        if std::mem::take(&mut self.jobs.rebalancing.misplaced) {
            self.jobs.rebalancing.named_only = true;
            self.jobs.rebalancing.from = Some(now + RETRY_DELAY);
            self.cx
                .timers
                .arm(now + RETRY_DELAY, ClusterTimer::Rebalance);
        }
    }
}
