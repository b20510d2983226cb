//! The durable tasks of a call. A task may run more than once, but its outcome is accepted only
//! once (PROTOCOL.md rule 24).
//!
//! A [`Task`] is written to the record first, and starts only once that record is replicated. Until
//! then the gate holds it. It stays in the record until its outcome arrives, so a successor runs it
//! again. That also holds after the call has ended, when its unfinished tasks are called *final*.

use callring_app::shared_record::LockPhase;
use callring_base::limits::{LOCKED_ATTEMPTS_MAX, TASK_BYTES_MAX, TASKS_PER_CALL_MAX};
use callring_base::task::{FINAL_NUMBERS, Task, TaskError, TaskId};
use callring_base::time::{Duration, Instant};
use callring_sip::effect::EndCause;

use super::lock::LockWrite;

/// How long after a task's timeout the shard waits for the runtime to report that timeout.
const TIMEOUT_GRACE: Duration = Duration::from_secs(1);

/// A task's progress on this owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskStage {
    /// It has not been passed to the gate yet.
    New,
    /// It waits at the gate for replication.
    Held,
    /// It is running, and times out at this instant.
    Running(Instant),
    /// It becomes `New` at this instant, as a retry or as the renewal of a lock.
    Delayed(Instant),
}

#[derive(Debug)]
pub(crate) struct PendingTask {
    /// Identifies the task towards the runtime. Unlike `id`, it is never reused within the call.
    pub(crate) number: u32,
    /// The application's name for the task. A new task with the same ID replaces this one.
    pub(crate) id: TaskId,
    pub(crate) task: Task,
    /// The decoded task, if it belongs to a lock.
    pub(crate) lock: Option<Box<LockWrite>>,
    /// The number of runs that have failed on this owner.
    pub(crate) failures: u32,
    /// Whether the application has started it while the call had no leg left.
    is_started_at_end: bool,
    stage: TaskStage,
}

impl PendingTask {
    fn new(number: u32, id: TaskId, task: Task) -> Self {
        Self {
            number,
            id,
            lock: LockWrite::of(&task).map(Box::new),
            task,
            failures: 0,
            is_started_at_end: false,
            stage: TaskStage::New,
        }
    }

    pub(crate) fn lock_phase(&self) -> Option<LockPhase> {
        self.lock.as_ref().map(|lock| lock.phase)
    }

    /// Returns whether the application of a live call receives every outcome of this task.
    pub(crate) fn is_awaited(&self) -> bool {
        matches!(self.lock_phase(), None | Some(LockPhase::Acquire))
    }

    /// Returns whether an ended call keeps its locks for this task, which may change what they
    /// protect. One that has begun earlier is often a lookup, so it only gets its current run.
    fn delays_release(&self) -> bool {
        let attempts = match self.number >= FINAL_NUMBERS {
            true => LOCKED_ATTEMPTS_MAX,
            false => 1,
        };
        self.lock.is_none() && self.failures < attempts
    }

    /// If this task acquires or renews a lock, replaces it with one that releases the lock.
    fn release_lock(&mut self, next_number: &mut u32) {
        let Some(lock) = &mut self.lock else {
            return;
        };
        if matches!(lock.phase, LockPhase::Undo | LockPhase::Release) {
            return;
        }

        let is_delayed = matches!(self.stage, TaskStage::Delayed(_));
        let has_never_run = is_delayed && self.failures == 0;
        if has_never_run && let Some(version) = lock.required_version() {
            let release = lock.release(version).task();
            *self = Self::new(take_number(next_number), self.id, release);
            return;
        }

        // The write may be in flight, and a release could overtake it. It therefore completes
        // first, under the same number, and its outcome shows whether there is a lock to release.
        lock.phase = LockPhase::Undo;
        self.task = lock.task();
        self.failures = 0;
        if is_delayed {
            self.stage = TaskStage::New;
        }
    }
}

/// A task that could not start.
#[derive(Debug)]
pub(crate) struct RejectedTask {
    pub(crate) id: TaskId,
    pub(crate) function: String,
    pub(crate) error: TaskError,
}

/// The unfinished tasks of one call.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// The number of the next task.
    next: u32,
    /// Whether the application has received its last event, or has faulted.
    is_closed: bool,
    open: Vec<PendingTask>,
    /// The tasks that could not start, until that is reported.
    rejected: Vec<RejectedTask>,
}

fn take_number(next: &mut u32) -> u32 {
    std::mem::replace(next, next.wrapping_add(1))
}

impl Tasks {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns whether no task is pending and no failure is unreported.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.rejected.is_empty()
    }

    /// Returns whether the application has yet to receive an outcome. A held lock does not count.
    pub(crate) fn is_any_awaited(&self) -> bool {
        self.open.iter().any(PendingTask::is_awaited) || !self.rejected.is_empty()
    }

    /// Returns whether the call holds a lock, or is acquiring one.
    pub(crate) fn has_lock(&self) -> bool {
        let mut phases = self.open.iter().filter_map(PendingTask::lock_phase);
        phases.any(|phase| matches!(phase, LockPhase::Acquire | LockPhase::Renew))
    }

    /// Returns whether a task is about to run or is running.
    pub(crate) fn is_busy(&self) -> bool {
        let mut stages = self.open.iter().map(|pending| pending.stage);
        stages.any(|stage| !matches!(stage, TaskStage::Delayed(_)))
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns the tasks for which an ended call is kept.
    pub(crate) fn final_tasks(&self) -> impl Iterator<Item = &PendingTask> {
        let is_final = |pending: &&PendingTask| self.is_closed && !pending.task.is_best_effort;
        self.open.iter().filter(is_final)
    }

    /// Returns each task's number and function name.
    pub(crate) fn names(&self) -> Vec<(u32, String)> {
        self.open
            .iter()
            .map(|pending| (pending.number, pending.task.name.clone()))
            .collect()
    }

    /// Returns the number of the next task.
    pub(crate) const fn next_number(&self) -> u32 {
        self.next
    }

    /// Skips the numbers that another owner of the call has used. A task with one of them could
    /// be mistaken for a repetition.
    pub(crate) fn skip_numbers_of(&mut self, other: &Self) {
        self.next = self.next.max(other.next);
    }

    /// Returns each unfinished task with its number and ID.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = (u32, TaskId, &Task)> {
        self.open
            .iter()
            .map(|pending| (pending.number, pending.id, &pending.task))
    }

    /// Restores the tasks of a previous owner. Each will run again.
    pub(crate) fn restore(
        next_number: u32,
        unfinished: impl Iterator<Item = (u32, TaskId, Task)>,
    ) -> Self {
        let open = unfinished.map(|(number, id, task)| PendingTask::new(number, id, task));
        Self {
            next: next_number,
            open: open.collect(),
            ..Self::default()
        }
    }

    /// Adds a task of the application, which replaces any with the same ID. `end` is set if all
    /// legs have ended.
    pub(crate) fn add(&mut self, id: TaskId, task: Task, end: Option<EndCause>) {
        self.cancel(id);
        if let Some(reason) = task.error {
            self.reject(id, &task.name, TaskError::Failed(reason.into()));
        } else if self.open.len() >= TASKS_PER_CALL_MAX {
            self.reject(id, &task.name, TaskError::TooMany);
        } else if task.size() > TASK_BYTES_MAX {
            self.reject(id, &task.name, TaskError::TooLarge);
        } else {
            self.open.push(PendingTask {
                is_started_at_end: end.is_some(),
                ..PendingTask::new(take_number(&mut self.next), id, task)
            });
        }
    }

    /// Adds the next write of a lock, to start at `at`.
    pub(crate) fn add_lock_write(&mut self, id: TaskId, write: &LockWrite, at: Instant) {
        let pending = PendingTask::new(take_number(&mut self.next), id, write.task());
        self.delay(pending, at);
    }

    /// Adds a task that starts, or starts again, at `at`.
    pub(crate) fn delay(&mut self, mut pending: PendingTask, at: Instant) {
        pending.stage = TaskStage::Delayed(at);
        self.open.push(pending);
    }

    /// Removes the task with this ID, or releases the lock with it.
    pub(crate) fn cancel(&mut self, id: TaskId) {
        self.rejected.retain(|rejected| rejected.id != id);
        self.open
            .retain(|pending| pending.id != id || pending.lock.is_some());
        for pending in self.open.iter_mut().filter(|pending| pending.id == id) {
            pending.release_lock(&mut self.next);
        }
    }

    /// Cancels the tasks whose payload only the application can build. Returns whether there were
    /// any.
    pub(crate) fn cancel_those_of_state(&mut self) -> bool {
        let count = self.open.len();
        self.open.retain(|pending| !pending.task.of_state);
        self.open.len() < count
    }

    /// Fails a task that cannot start.
    pub(crate) fn reject(&mut self, id: TaskId, function: &str, error: TaskError) {
        self.cancel(id);
        self.rejected.push(RejectedTask {
            id,
            function: function.to_owned(),
            error,
        });
    }

    /// Removes the tasks that `is_obsolete` selects, except locks, and the unreported failures.
    /// Their numbers are not reused.
    pub(crate) fn discard(&mut self, is_obsolete: impl Fn(&Task) -> bool) {
        self.open
            .retain(|pending| pending.lock.is_some() || !is_obsolete(&pending.task));
        self.rejected.clear();
    }

    /// Notes that the application receives no further outcome. Its locks are released once no task
    /// delays that.
    pub(crate) fn close(&mut self) {
        let was_closed = std::mem::replace(&mut self.is_closed, true);
        for pending in &mut self.open {
            // Only now is it certain which event was the last, because an application may dial
            // again when its last leg ends.
            let is_of_last_event =
                !was_closed && pending.is_started_at_end && pending.stage == TaskStage::New;
            if is_of_last_event && !pending.task.is_best_effort && pending.lock.is_none() {
                pending.number = FINAL_NUMBERS + u32::from(pending.id);
            }
        }

        if !self.final_tasks().any(PendingTask::delays_release) {
            for pending in &mut self.open {
                pending.release_lock(&mut self.next);
            }
        }
    }

    /// Returns the next task whose failure to start is unreported.
    pub(crate) fn take_rejected(&mut self) -> Option<RejectedTask> {
        self.rejected.pop()
    }

    /// Marks the new tasks as held, once their record is written, and returns their numbers.
    pub(crate) fn take_new(&mut self) -> Vec<u32> {
        let mut numbers = Vec::new();
        for pending in &mut self.open {
            if pending.stage == TaskStage::New {
                pending.stage = TaskStage::Held;
                numbers.push(pending.number);
            }
        }
        numbers
    }

    /// Makes the delayed tasks whose time has come start in the call's next run.
    pub(crate) fn wake_delayed(&mut self, now: Instant) {
        for pending in &mut self.open {
            if matches!(pending.stage, TaskStage::Delayed(at) if at <= now) {
                pending.stage = TaskStage::New;
            }
        }
    }

    /// Starts a task that the gate has released. Returns `None` if it was cancelled meanwhile.
    pub(crate) fn begin(&mut self, number: u32, now: Instant) -> Option<(TaskId, Task)> {
        let pending = self
            .open
            .iter_mut()
            .find(|pending| pending.number == number && pending.stage == TaskStage::Held)?;
        pending.stage = TaskStage::Running(now + pending.task.timeout + TIMEOUT_GRACE);
        Some((pending.id, pending.task.clone()))
    }

    /// Restarts the timeout of a running task. Returns false if it is not awaited any more.
    pub(crate) fn restart_timeout(&mut self, number: u32, now: Instant) -> bool {
        let Some(pending) = self
            .open
            .iter_mut()
            .find(|pending| pending.number == number)
        else {
            return false;
        };

        if let TaskStage::Running(until) = &mut pending.stage {
            *until = now + pending.task.timeout + TIMEOUT_GRACE;
        }
        true
    }

    /// Removes a task whose run has finished. Returns `None` if it is not running any more.
    pub(crate) fn take_running(&mut self, number: u32) -> Option<PendingTask> {
        let is_running = |pending: &PendingTask| {
            pending.number == number && matches!(pending.stage, TaskStage::Running(_))
        };
        let index = self.open.iter().position(is_running)?;
        Some(self.open.remove(index))
    }

    /// Removes a task whose run has timed out.
    pub(crate) fn take_timed_out(&mut self, now: Instant) -> Option<PendingTask> {
        let is_late = |pending: &PendingTask| match pending.stage {
            TaskStage::Running(until) => until <= now,
            _ => false,
        };
        let index = self.open.iter().position(is_late)?;
        Some(self.open.remove(index))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.open
            .iter()
            .filter_map(|pending| match pending.stage {
                TaskStage::Running(at) | TaskStage::Delayed(at) => Some(at),
                TaskStage::New | TaskStage::Held => None,
            })
            .min()
    }
}
