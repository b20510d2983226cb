//! Repair. Scans for under-replicated calls whenever a member joins, leaves or becomes silent. When
//! a session starts, resends the records that the member lacks, beginning with those that outputs
//! wait for (PROTOCOL.md rule 18).

use super::MaintenanceHandler;
use super::ring_cursor::STEP_INTERVAL;
use crate::context::ClusterTimer;
use crate::effect::Effect;
use crate::owner::OwnedCall;
use crate::work_queue::Work;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// The maximum number of calls repaired per round.
const SWEEP_KEYS: usize = 256;
/// The interval between rounds.
const SWEEP_EVERY: Duration = Duration::from_millis(10);

fn lacks<H>(owned: &OwnedCall<H>, member: MemberId) -> bool {
    owned.record().lists(member) && !owned.is_known_to(member)
}

impl<H> MaintenanceHandler<'_, H> {
    /// Starts a scan for under-replicated calls.
    pub(crate) fn start_sweep(&mut self, now: Instant) {
        self.jobs.sweep.begin();
        self.cx.timers.arm(now + SWEEP_EVERY, ClusterTimer::Sweep);
    }

    /// Repairs a bounded number of calls.
    pub(crate) fn sweep_some(&mut self, now: Instant) {
        let sweep = &mut self.jobs.sweep;
        sweep.scan_owned(self.records, SWEEP_KEYS, |owned| {
            owned.is_under_replicated(self.cx)
                || owned.is_over_replicated(self.cx)
                || owned.has_returned_holder(self.cx)
        });
        let found = sweep.found() > 0;
        for _ in 0..self.cx.work_budget(SWEEP_KEYS) {
            let Some(key) = sweep.pop() else { break };
            if let Some(owned) = self.records.owned_mut(key) {
                if owned.is_unshared() {
                    self.cx.effects.push(Effect::Expose { key });
                    continue;
                }
                owned.repair(self.cx, now);
                if owned.is_over_replicated(self.cx) {
                    owned.move_replicas(self.cx, now);
                }
            }
            self.cx.work.add(Work::Advance(key));
        }
        if !sweep.is_over() {
            let pause = if found { SWEEP_EVERY } else { STEP_INTERVAL };
            self.cx.timers.arm(now + pause, ClusterTimer::Sweep);
        }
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
