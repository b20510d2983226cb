//! The durable tasks of a call. A task may run more than once, but its outcome is accepted only
//! once (PROTOCOL.md rule 24).
//!
//! A [`Task`] is written to the record first, and starts only once that record is replicated. Until
//! then the gate holds it. It stays in the record until its outcome arrives, so a successor runs it
//! again.

use callring_app::Event;
use callring_base::limits::{TASK_BYTES_MAX, TASKS_PER_CALL_MAX};
use callring_base::task::{Task, TaskError, TaskId, TaskOutcome};
use callring_base::time::{Duration, Instant};

/// How long after a task's timeout the shard waits for the runtime to report that timeout.
const TIMEOUT_GRACE: Duration = Duration::from_secs(1);

/// A task's progress on this owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskStage {
    /// It has not been written to the record yet.
    New,
    /// It waits at the gate for replication.
    Held,
    /// It is running, and times out at this instant.
    Running(Instant),
}

#[derive(Debug)]
struct PendingTask {
    /// Identifies the task towards the runtime. Unlike `id`, it is never reused within the call.
    number: u32,
    /// The application's name for the task. A new task with the same ID replaces this one.
    id: TaskId,
    task: Task,
    stage: TaskStage,
}

/// The unfinished tasks of one call.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// The number of the next task.
    next: u32,
    open: Vec<PendingTask>,
    /// Failure events of tasks that could not start, until they are delivered.
    rejected: Vec<(TaskId, Event)>,
}

impl Tasks {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns whether no task is pending and no failure is undelivered.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.rejected.is_empty()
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
        let open = unfinished.map(|(number, id, task)| PendingTask {
            number,
            id,
            task,
            stage: TaskStage::New,
        });
        Self {
            next: next_number,
            open: open.collect(),
            rejected: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, id: TaskId, task: Task) {
        self.cancel(id);
        if let Some(reason) = task.error {
            self.reject(id, &task.name, TaskError::Failed(reason.into()));
        } else if self.open.len() >= TASKS_PER_CALL_MAX {
            self.reject(id, &task.name, TaskError::TooMany);
        } else if task.size() > TASK_BYTES_MAX {
            self.reject(id, &task.name, TaskError::TooLarge);
        } else {
            let number = self.next;
            self.next = self.next.wrapping_add(1);
            let stage = TaskStage::New;
            self.open.push(PendingTask {
                number,
                id,
                task,
                stage,
            });
        }
    }

    pub(crate) fn cancel(&mut self, id: TaskId) {
        self.open.retain(|pending| pending.id != id);
        self.rejected.retain(|(other, _)| *other != id);
    }

    /// Fails a task that cannot start.
    pub(crate) fn reject(&mut self, id: TaskId, function: &str, error: TaskError) {
        self.cancel(id);
        let event = Event::of_task(id, function, Err(error));
        self.rejected.push((id, event));
    }

    /// Removes all tasks. Their numbers are not reused.
    pub(crate) fn clear(&mut self) {
        self.open.clear();
        self.rejected.clear();
    }

    /// Returns the next undelivered failure event.
    pub(crate) fn take_rejected(&mut self) -> Option<Event> {
        self.rejected.pop().map(|(_, event)| event)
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

    /// Returns the event for a finished run, or `None` if the task is not awaited any more.
    pub(crate) fn finish(&mut self, number: u32, outcome: TaskOutcome) -> Option<Event> {
        let is_running = |pending: &PendingTask| {
            pending.number == number && matches!(pending.stage, TaskStage::Running(_))
        };
        let index = self.open.iter().position(is_running)?;
        let PendingTask { id, task, .. } = self.open.remove(index);

        let outcome = match outcome {
            Ok(bytes) if bytes.len() > task.bytes_max() => Err(TaskError::TooLarge),
            outcome => outcome,
        };
        Some(Event::of_task(id, &task.name, outcome))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.open
            .iter()
            .filter_map(|pending| match pending.stage {
                TaskStage::Running(until) => Some(until),
                TaskStage::New | TaskStage::Held => None,
            })
            .min()
    }

    /// Removes the runs that have timed out, and returns their events.
    pub(super) fn take_timed_out(&mut self, now: Instant) -> Vec<Event> {
        self.open
            .extract_if(.., |pending| match pending.stage {
                TaskStage::Running(until) => until <= now,
                TaskStage::New | TaskStage::Held => false,
            })
            .map(|pending| Event::of_task(pending.id, &pending.task.name, Err(TaskError::TimedOut)))
            .collect()
    }
}
