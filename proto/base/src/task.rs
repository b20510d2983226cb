//! Durable tasks: work that the runtime executes outside the sans-IO protocol core. The payload is
//! stored in the call's record. After a failover, the call's next owner therefore restarts the
//! task.

mod http;

use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

pub use self::http::{HttpRequest, Post};
use super::ids::CallId;
use super::limits::{STATE_TASK_BYTES_MAX, TASK_BYTES_MAX, TASKS_PER_CALL_MAX};

/// The default timeout of a run, slightly more than a caller can wait without retransmitting its
/// INVITE many times.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies an application's task within a call.
pub type TaskId = u16;

/// The number of a task that a call's last event has started is this plus the task's ID. Owners
/// that have run different tasks before, as the sides of a partition have, thus agree on it.
#[doc(hidden)]
pub const FINAL_NUMBERS: u32 = 1 << 31;

/// Work that an application wants executed outside the core.
#[derive(Clone, PartialEq, Eq)]
pub struct Task {
    /// The name under which the task function was registered.
    pub name: String,
    /// The input of the function.
    pub payload: Bytes,
    /// The timeout of one run. A new owner that restarts the task allows the full timeout again.
    pub timeout: Duration,
    /// See [`Task::of_state`].
    #[doc(hidden)]
    pub of_state: bool,
    /// See [`Task::best_effort`].
    #[doc(hidden)]
    pub is_best_effort: bool,
    /// Why the task could not be built. Such a task fails without a run.
    #[doc(hidden)]
    pub error: Option<Box<str>>,
}

/// Omits the payload, which may contain credentials.
impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task")
            .field("name", &self.name)
            .field("payload_bytes", &self.payload.len())
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Task {
    /// Creates a task that runs the function `name`, with a timeout of five seconds.
    #[must_use]
    pub fn new(name: &str, payload: impl Into<Bytes>) -> Self {
        Self {
            name: name.to_owned(),
            payload: payload.into(),
            timeout: TIMEOUT,
            of_state: false,
            is_best_effort: false,
            error: None,
        }
    }

    /// Creates a task whose payload is not stored in the record. The application builds it from its
    /// state when a run starts (`App::payload`). Payload and result may be up to 64 KiB each.
    #[must_use]
    pub fn of_state(name: &str) -> Self {
        Self {
            of_state: true,
            ..Self::new(name, Bytes::new())
        }
    }

    /// The size limit of the payload and of the result.
    #[doc(hidden)]
    pub const fn bytes_max(&self) -> usize {
        if self.of_state {
            STATE_TASK_BYTES_MAX
        } else {
            TASK_BYTES_MAX
        }
    }

    /// Marks the task as one that cannot run, unless it has an earlier reason.
    fn invalid(mut self, reason: String) -> Self {
        self.error.get_or_insert(reason.into());
        self
    }

    /// Makes this a task that is of little use once its call has ended, such as a lookup. It is
    /// then not retried, and its call is not kept for it.
    #[must_use]
    pub fn best_effort(mut self) -> Self {
        self.is_best_effort = true;
        self
    }

    /// Sets the timeout of one run.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The task's size in a record, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.name.len().saturating_add(self.payload.len())
    }
}

/// What has started a task, with the data that its idempotency key needs.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskOrigin {
    /// A call's application.
    Call {
        /// Identifies the idempotent originate request that has created the call, if any. The key
        /// of such a call recurs when a later request has the same identifier.
        ticket: Option<u64>,
    },
    /// A [`Periodic`] task.
    Periodic {
        /// See [`PeriodicRun::series`].
        series: u32,
    },
    /// The shard itself, as for a push notification. The numbers of these tasks recur, so their
    /// requests have no idempotency key.
    Shard,
}

/// One run of a task, for the runtime to start.
///
/// Tasks run at least once, and runs may overlap because a partitioned owner does not know that it
/// has been replaced. Use [`TaskRun::idempotency_key`] to apply a side effect once, and `epoch` to
/// fence an outdated run (PROTOCOL.md rule 24).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskRun {
    /// The key of the call or periodic task.
    pub key: CallId,
    /// The task's number within its call. It is the same at every owner and is never reused.
    pub number: u32,
    /// A number that increases with each change of the call's owner. Of two runs of a task, the one
    /// with the higher epoch wins.
    pub epoch: u32,
    /// What to run.
    pub task: Task,
    #[doc(hidden)]
    pub origin: TaskOrigin,
}

impl TaskRun {
    /// Returns a string of at most 64 ASCII characters that identifies the task. It is the same in
    /// every run of that task, on any node, and differs for other tasks and other calls. It begins
    /// with [`TaskRun::key`].
    ///
    /// If both sides of a partition serve a call, each numbers its tasks by itself. Their tasks
    /// then have the same key only if number, function and payload are the same. For a task of the
    /// call's last event, the ID and the function are enough, so a call is charged once even if the
    /// sides disagree on its duration.
    #[must_use]
    pub fn idempotency_key(&self) -> String {
        // Members of different releases must compute the same key.
        let Self { key, number, .. } = self;
        let ticket = match self.origin {
            TaskOrigin::Periodic { series } => return format!("{key}-{number:x}-{series:08x}"),
            TaskOrigin::Call { ticket } => ticket,
            TaskOrigin::Shard => None,
        };

        let mut digest = SipHasher13::new();
        digest.write(&ticket.unwrap_or(0).to_be_bytes());
        digest.write(self.task.name.as_bytes());
        // A payload that is built from the state may differ between runs.
        if *number < FINAL_NUMBERS && !self.task.of_state {
            digest.write(&[0]);
            digest.write(&self.task.payload);
        }
        format!("{key}-{number:x}-{:016x}", digest.finish())
    }
}

/// A periodic task that belongs to no call. One member runs it for the whole cluster.
#[derive(Clone)]
pub struct Periodic {
    #[doc(hidden)]
    pub name: String,
    #[doc(hidden)]
    pub every: Duration,
    #[doc(hidden)]
    pub task: Arc<dyn Fn(PeriodicRun<'_>) -> Task + Send + Sync>,
}

impl Periodic {
    /// The maximum interval between runs: one week.
    pub const EVERY_MAX: Duration = Duration::from_secs(7 * 86_400);

    /// Creates a periodic task. `name` must be the same on every member. `every` is the interval
    /// between the starts of two runs, clamped to between one second and [`Periodic::EVERY_MAX`].
    /// `task` builds each run; it is called on a shard's thread and must not block or panic.
    #[must_use]
    pub fn new(
        name: &str,
        every: Duration,
        task: impl Fn(PeriodicRun<'_>) -> Task + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            every: every.clamp(Duration::from_secs(1), Self::EVERY_MAX),
            task: Arc::new(task),
        }
    }
}

impl fmt::Debug for Periodic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} every {:?}", self.name, self.every)
    }
}

/// Identifies one run of a [`Periodic`] task, so that the receiver can detect duplicate and late
/// runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PeriodicRun<'a> {
    /// The task's name.
    pub name: &'a str,
    /// Identifies a sequence of runs. A new random value is chosen when no reachable member has a
    /// record of the task, and `epoch` and `number` then restart.
    pub series: u32,
    /// Increases whenever a different member takes over the task.
    pub epoch: u32,
    /// The run number, from 1. If the next owner does not know that a run completed, it repeats the
    /// run with the same number.
    pub number: u32,
}

impl<'a> PeriodicRun<'a> {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(name: &'a str, series: u32, epoch: u32, number: u32) -> Self {
        Self {
            name,
            series,
            epoch,
            number,
        }
    }
}

/// The value that a task's function returned, or why the task failed.
pub type TaskOutcome = Result<Bytes, TaskError>;

/// Why a task has no result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TaskError {
    /// The function returned an error or panicked, or the task is invalid.
    #[error("{0}")]
    Failed(String),
    /// The run timed out.
    #[error("timed out")]
    TimedOut,
    /// The member that owns the call has no function of that name.
    #[error("no task function of that name is registered on this node")]
    Unknown,
    /// The call has too many tasks already.
    #[error("the call already has {TASKS_PER_CALL_MAX} tasks")]
    TooMany,
    /// Name and payload, or the result, are too large.
    #[error(
        "task or result exceeds {TASK_BYTES_MAX} bytes ({STATE_TASK_BYTES_MAX} if built from the \
         call's state)"
    )]
    TooLarge,
    /// The node is already running too many tasks.
    #[error("the node is running too many tasks")]
    Busy,
}

impl TaskError {
    /// Returns the status with which a server has failed an HTTP task. The error of any task
    /// function is a text, and that of an HTTP task begins with "URL returned STATUS".
    #[doc(hidden)]
    #[must_use]
    pub fn http_status(&self) -> Option<u16> {
        let Self::Failed(text) = self else {
            return None;
        };
        let (_url, rest) = text.split_once(' ')?;
        rest.strip_prefix("returned ")?.get(..3)?.parse().ok()
    }
}
