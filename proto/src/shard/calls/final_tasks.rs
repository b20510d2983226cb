//! Keeps an ended call and its tombstone for as long as it has *final tasks*: those that were
//! unfinished at its end, or that its last event has started (PROTOCOL.md rule 24).

use callring_base::ids::CallId;
use callring_base::limits::{FINAL_TASK_CALLS_MAX, T1_X64};
use callring_base::time::{Duration, Instant};

use super::{CallTable, CallsHandler};
use crate::shard::call_runner::RetryRoom;
use crate::shard::context::ShardContext;

/// The longest time for which a tombstone is kept after its final tasks last made progress. It is
/// that of a tombstone whose holder is absent (rule 20).
const KEEP_MAX: Duration = Duration::from_hours(24);

impl CallsHandler<'_> {
    /// Notes whether an ended call has final tasks, and postpones its purge accordingly.
    pub(super) fn track_final_tasks(&mut self, key: CallId, now: Instant) {
        let Some(call) = self.calls.get(key) else {
            return;
        };
        let has_final_tasks = call.has_final_tasks();
        let keep_from = if has_final_tasks {
            now + KEEP_MAX
        } else {
            call.sip.refer_expiry().map_or(now, |at| at - T1_X64)
        };
        // Such a call's tombstone has its own retention, which outlasts the release of its locks.
        let is_retained = call.is_from_idempotent_request();

        if has_final_tasks {
            self.calls.with_final_tasks.insert(key);
        } else if !self.calls.with_final_tasks.remove(&key) {
            return;
        }
        if !is_retained {
            let mut owned = self.cx.cluster.owned_mut(key);
            owned.keep_tombstone(keep_from, now);
        }
    }

    /// Returns whether a failed task of this call may be retried.
    pub(super) fn retry_room(&self, key: CallId) -> RetryRoom {
        let calls = &self.calls.with_final_tasks;
        if calls.len() > FINAL_TASK_CALLS_MAX && calls.contains(&key) {
            RetryRoom::Exhausted
        } else {
            RetryRoom::Available
        }
    }
}

/// Counts the final tasks that have failed.
pub(crate) fn retrying(calls: &CallTable) -> u64 {
    let kept = calls.with_final_tasks.iter();
    let tasks = kept
        .filter_map(|key| calls.get(*key))
        .flat_map(|call| call.tasks.final_tasks());
    tasks.filter(|pending| pending.failures > 0).count() as u64
}

/// Returns the ended calls whose final tasks no other member would run if this one stopped.
pub(crate) fn uncovered(calls: &CallTable, cx: &ShardContext) -> impl Iterator<Item = CallId> {
    calls.with_final_tasks.iter().copied().filter(|key| {
        let (_, replicas) = cx.cluster.owned(*key).acknowledgements();
        let mut live = cx.node.view.live();
        !live.any(|member| replicas.contains(&member.id) && !member.meta.draining)
    })
}

/// Logs the final tasks that are lost if this node stops without a store.
pub(crate) fn log_uncovered(calls: &CallTable, cx: &ShardContext) {
    for (key, call) in uncovered(calls, cx).filter_map(|key| Some((key, calls.get(key)?))) {
        for pending in call.tasks.final_tasks() {
            tracing::warn!(
                %key,
                function = pending.task.name,
                idempotency_key = call.idempotency_key(key, pending),
                "stopping before a task of an ended call has succeeded"
            );
        }
    }
}
