//! Decides whether a call's task that has been handed to the runtime may still have effects
//! (PROTOCOL.md rule 24).
//!
//! A task can run for long, and this member may be cut off or replaced meanwhile. A successor would
//! then run the same task. The runtime therefore asks before it starts a run, and repeatedly until
//! the run ends.

use callring_base::task::TaskRun;
use callring_base::time::Instant;

use super::CallsHandler;
use crate::shard::common::is_position_key;

/// Whether a run of a task may have effects now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskRight {
    /// The run may proceed.
    Granted,
    /// Another member may have the call. The run must wait, and does not time out meanwhile.
    Suspended,
    /// The run must end. Its outcome would be ignored.
    Revoked,
}

impl CallsHandler<'_> {
    /// Returns whether `run` may have effects now. If it is suspended, its timeout starts again.
    pub(crate) fn task_right(&mut self, run: &TaskRun, now: Instant) -> TaskRight {
        let key = run.key;
        let cluster = &mut self.cx.cluster;
        // The check applies only to the tasks of calls. A position key marks a task of the shard
        // itself, and a name marks that of another record, such as a user's bindings.
        if is_position_key(key) || key.is_name() {
            return TaskRight::Granted;
        }

        if cluster.owned(key).has_yielded(run.epoch) {
            return TaskRight::Revoked;
        }
        if !cluster.owned(key).is_active() || cluster.owned_mut(key).may_run_tasks(now) {
            return TaskRight::Granted;
        }

        // This member has been cut off. Its tasks would normally wait until the call receives
        // another message here, as evidence that no other member has taken it over. A caller that
        // waits for its answer sends nothing more, however. If this member serves again as the last
        // survivor of a cluster with a virtual IP, a message from any endpoint is therefore enough
        // (PROTOCOL.md rule 39).
        let call = self.calls.get(key);
        let is_unanswered = call.is_some_and(|call| call.accounting.answered_ms.is_none());
        if cluster.connectivity().has_returned_alone()
            && self.cx.transport.has_shared_address()
            && cluster.connectivity_mut().is_connected(key, now)
            && is_unanswered
        {
            return TaskRight::Granted;
        }

        let Some(call) = self.calls.get_mut(key) else {
            return TaskRight::Suspended;
        };
        let is_awaited = call.tasks.restart_timeout(run.number, now);

        // A run that the application has replaced must not resume after its replacement.
        let is_replaced = !is_awaited && call.sip.ended().is_none();
        if is_replaced {
            TaskRight::Revoked
        } else {
            TaskRight::Suspended
        }
    }
}
