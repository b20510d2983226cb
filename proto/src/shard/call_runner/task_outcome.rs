//! Handles the outcome of a call's task (PROTOCOL.md rule 24).
//!
//! The application receives it while the call lasts. Afterwards the shard retries a task that has
//! failed, and reports one that it gives up. The outcome of a lock's write selects the next write.

use callring_app::shared_record::{LockPhase, decode_outcome};
use callring_app::{Event, HttpRequest, SharedVersion, TaskError, TaskOutcome};
use callring_base::limits::{FINAL_TASK_ATTEMPTS_MAX, TASK_RETRY_PAUSE_MAX, TASK_RETRY_PAUSE_MIN};
use callring_base::time::Instant;

use super::CallRunner;
use crate::io::{Output, Step};
use crate::shard::call_state::{PendingTask, RejectedTask};
use crate::shard::registrar::on_call_task_failed;
use crate::shard::shared_record::write_hash;

/// Whether the shard has room to keep an ended call for a retry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryRoom {
    Available,
    /// See [`callring_base::limits::FINAL_TASK_CALLS_MAX`].
    Exhausted,
}

impl CallRunner<'_> {
    /// Returns whether the application still receives the outcomes of its tasks.
    fn receives_outcomes(&self) -> bool {
        self.call.sip.ended().is_none() && !self.call.tasks.is_closed()
    }

    /// Handles the outcome of a run. The call must then be driven.
    pub(crate) fn on_task_outcome(
        &mut self,
        pending: PendingTask,
        outcome: TaskOutcome,
        room: RetryRoom,
        now: Instant,
    ) {
        if let Err(error) = &outcome {
            on_call_task_failed(self.cx, &pending.task, error, now);
        }

        let is_awaited = pending.is_awaited() && self.receives_outcomes();
        match outcome {
            Err(_) if !is_awaited && pending.task.is_best_effort => return,
            Err(error) if !is_awaited => return self.retry(pending, &error, room, now),
            outcome if pending.lock.is_some() => self.on_lock_outcome(&pending, outcome, now),
            outcome if is_awaited => {
                let outcome = match outcome {
                    Ok(bytes) if bytes.len() > pending.task.bytes_max() => Err(TaskError::TooLarge),
                    outcome => outcome,
                };
                let event = Event::of_task(pending.id, &pending.task.name, outcome);
                self.deliver_call_event(event, now);
            }
            // It is not worth another version of the tombstone.
            _ if pending.task.is_best_effort => return,
            _ => {}
        }
        self.note_tasks_changed(now);
    }

    /// Writes the record, so that a successor does not run a removed task again.
    fn note_tasks_changed(&mut self, now: Instant) {
        if self.call.tasks.is_closed() && self.call.sip.ended().is_some() {
            self.call.close(); // The locks may have waited for this task.
            self.write_record(now);
        } else {
            self.note_app_change(now);
        }
    }

    /// Schedules the next attempt of a task whose failure no application receives, or gives it up.
    fn retry(
        &mut self,
        mut pending: PendingTask,
        error: &TaskError,
        room: RetryRoom,
        now: Instant,
    ) {
        let backoff = TASK_RETRY_PAUSE_MIN.saturating_mul(2_u32.saturating_pow(pending.failures));
        pending.failures = pending.failures.saturating_add(1);

        let has_attempts = pending.failures < FINAL_TASK_ATTEMPTS_MAX;
        let is_held_lock = pending.lock_phase() == Some(LockPhase::Renew);
        if is_held_lock || (has_attempts && room == RetryRoom::Available) {
            let at = now + backoff.min(TASK_RETRY_PAUSE_MAX);
            let may_release = pending.lock.is_none() && self.call.tasks.has_lock();
            self.call.tasks.delay(pending, at);
            if may_release {
                self.note_tasks_changed(now);
            }
            return;
        }

        let key = self.call.idempotency_key(self.key, &pending);
        let attempts = pending.failures;
        let error = format!("attempt {attempts} with the idempotency key {key} failed: {error}");
        let request = HttpRequest::of(&pending.task);
        let body = request.as_ref().map(|request| &*request.body);
        self.report_abandoned(pending.task.name, error, body);
        self.note_tasks_changed(now);
    }

    /// Starts the next write of a lock, and reports to the application that the lock is acquired,
    /// refused or lost.
    fn on_lock_outcome(&mut self, pending: &PendingTask, outcome: TaskOutcome, now: Instant) {
        let Some(write) = &pending.lock else {
            return;
        };

        let own = SharedVersion(write_hash(&self.cx.ids.sealer, self.key, pending.number));
        let mut outcome = decode_outcome(outcome);
        let next = match &mut outcome {
            Ok(record) => {
                // A repeated write counts as written even if its value has been replaced since.
                record.written = record.version == Some(own);
                write.successor(record)
            }
            // The write may have been applied, but the application learns that it has no lock.
            Err(_) => Some((write.release(own), Default::default())),
        };

        let is_lost = write.phase == LockPhase::Renew && next.is_none();
        if let Some((next, delay)) = next {
            let tasks = &mut self.call.tasks;
            tasks.add_lock_write(pending.id, &next, now + delay);
            tasks.wake_delayed(now);
        }
        if (pending.is_awaited() || is_lost) && self.receives_outcomes() {
            let id = pending.id;
            self.deliver_call_event(Event::Shared { id, outcome }, now);
        }
    }

    /// Reports a task that could not start.
    pub(super) fn on_task_rejected(&mut self, rejected: RejectedTask, now: Instant) {
        let RejectedTask {
            id,
            function,
            error,
        } = rejected;
        if self.receives_outcomes() {
            let text = format!("the task {function} could not start: {error}");
            let step = Step::Warning { text };
            self.cx.outbox.push(Output::Step(self.key, Box::new(step)));
            self.deliver_call_event(Event::of_task(id, &function, Err(error)), now);
        } else {
            self.report_abandoned(function, format!("it could not start: {error}"), None);
        }
    }

    /// Reports a task that has failed for good without the application's knowledge. The `body` of
    /// an HTTP task goes only to the log, so that an operator can repeat the request.
    fn report_abandoned(&mut self, function: String, error: String, body: Option<&[u8]>) {
        let body = body.map(String::from_utf8_lossy);
        // Service errors are logged at a limited rate, but each of these may be a lost charge.
        tracing::warn!(key = %self.key, function, why = error, body = body.as_deref(), "giving up a call's task");
        let step = Step::TaskAbandoned { function, error };
        self.cx.outbox.push(Output::Step(self.key, Box::new(step)));
    }
}
