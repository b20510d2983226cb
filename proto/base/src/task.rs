//! Durable tasks: work that the runtime executes outside the sans-IO protocol core. The payload is
//! stored in the call's record. After a failover, the call's next owner therefore restarts the
//! task.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ids::CallId;
use super::limits::{STATE_TASK_BYTES_MAX, TASK_BYTES_MAX, TASKS_PER_CALL_MAX};

/// The default timeout of a run, slightly more than a caller can wait without retransmitting its
/// INVITE many times.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies an application's task within a call.
pub type TaskId = u16;

/// Work that an application wants executed outside the core.
#[derive(Clone, Debug, PartialEq, Eq)]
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

    /// Creates a task that posts `body` to `url` as JSON and returns the body of a 2xx response. It
    /// runs the built-in function [`Post::NAME`].
    #[must_use]
    pub fn post(url: &str, body: &impl Serialize) -> Self {
        let post = Post {
            url: url.to_owned(),
            body: serde_json::to_vec(body).unwrap_or_default(),
        };
        Self::new(Post::NAME, post.payload())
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

/// The payload of the built-in HTTP POST task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Post {
    /// The URL to post to.
    pub url: String,
    /// The JSON request body.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

impl Post {
    /// The name of the task function.
    pub const NAME: &'static str = "http-post";

    /// Serialises this as a task payload.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        postcard::to_stdvec(self)
            .expect("writing to a Vec cannot fail")
            .into()
    }

    /// Deserialises a task payload. Returns `None` if it is not a `Post`.
    #[must_use]
    pub fn read(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }
}

/// One run of a task, for the runtime to start.
///
/// Tasks run at least once, and runs may overlap because a partitioned owner does not know that it
/// has been replaced. Use `number` and `epoch` to fence external side effects (PROTOCOL.md rule
/// 24).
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
    /// The function returned an error or panicked.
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
