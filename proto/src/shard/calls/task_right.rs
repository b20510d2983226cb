//! Decides whether a task that the gate has released may still have effects (PROTOCOL.md rule 24).
//!
//! A task can run for long, and this member may be cut off or replaced meanwhile. A successor would
//! then run the same task. The runtime therefore asks before it starts a run, and repeatedly until
//! the run ends.

use super::CallsHandler;
use crate::shard::common::is_position_key;
use callring_base::task::TaskRun;
use callring_base::time::Instant;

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
    pub(crate) fn task_right(&mut self, run: &TaskRun, now: Instant) -> TaskRight {
        let key = run.key;
        let cluster = &mut self.cx.cluster;
        // No successor repeats the tasks of a shard or the webhooks of a named record.
        if is_position_key(key) || key.is_name() {
            return TaskRight::Granted;
        }

        if cluster.has_yielded(key, run.epoch) {
            return TaskRight::Revoked;
        }
        if !cluster.is_active(key) || cluster.may_run_tasks(key, now) {
            return TaskRight::Granted;
        }

        // A caller that waits for an answer sends nothing more. A last survivor must serve it once
        // the shared address is back (rule 39).
        let call = self.calls.get(key);
        if cluster.has_returned_alone()
            && self.cx.transport.has_shared_address()
            && cluster.is_connected(key, now)
            && call.is_some_and(|call| call.accounting.answered_ms.is_none())
        {
            return TaskRight::Granted;
        }

        // A run that the application has replaced must not resume after its replacement.
        let call = self.calls.get_mut(key);
        let is_replaced = call.is_some_and(|call| {
            !call.tasks.restart_timeout(run.number, now) && call.sip.ended().is_none()
        });
        if is_replaced {
            TaskRight::Revoked
        } else {
            TaskRight::Suspended
        }
    }
}
