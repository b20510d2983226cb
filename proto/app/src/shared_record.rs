//! The API of shared records: small named values that all calls in a cluster can read and write,
//! replicated like calls (NAMES.md N23).

use std::time::Duration;

use bytes::Bytes;
use callring_base::extension::{Extensions, Suffix, Tag, append};
use callring_base::task::{Task, TaskError, TaskId, TaskOutcome};
use callring_base::time::millis;
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::Event;
use crate::call::Call;

/// The task function name under which an operation is stored in the call's record. The protocol
/// core executes such a task itself, instead of passing it to the runtime.
pub const FUNCTION: &str = "callring-shared";

/// The lifetime of a lock's value after each write. A lock whose call is lost expires after it.
pub const LOCK_LEASE: Duration = Duration::from_secs(120);
/// The interval at which a call renews its lock.
pub const LOCK_RENEWAL: Duration = Duration::from_secs(30);

/// The extension field of a [`SharedRequest`] with its [`LockPhase`].
const LOCK_PHASE: Tag = 1;

/// Uniquely identifies one write to a shared record. Versions are not ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedVersion(#[doc(hidden)] pub u64);

/// A shared record after an operation on it. See [`Event::Shared`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SharedRecord {
    /// The current value, or `None` if it was never written, was removed or has expired.
    pub value: Option<Bytes>,
    /// The value's version, for [`SharedName::put_if`]. `None` if there is no value.
    pub version: Option<SharedVersion>,
    /// Whether the requested write was applied. False after [`SharedName::get`].
    pub written: bool,
}

impl SharedRecord {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(value: Option<Bytes>, version: Option<SharedVersion>, written: bool) -> Self {
        Self {
            value,
            version,
            written,
        }
    }
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// The write is unconditional.
    Always,
    /// The record must be at this version or, with `None`, have no value.
    At(Option<SharedVersion>),
}

/// A write to a shared record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The condition under which the write is applied.
    pub only: Precondition,
    /// The new value. `None` removes the record's value.
    pub value: Option<Bytes>,
    /// The lifetime of the value.
    pub lasts_ms: u32,
}

/// An operation on a shared record, encoded as the task's payload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedRequest {
    pub name: String,
    /// `None` for a read.
    pub change: Option<Change>,
}

/// The purpose of a lock's write (NAMES.md N28). Records store the index of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockPhase {
    /// It creates the value, and the application awaits its outcome.
    Acquire,
    /// It extends the value's lifetime.
    Renew,
    /// It has begun as one of the above, but the call has given up the lock since.
    Undo,
    /// It removes the value.
    Release,
}

impl SharedRequest {
    /// Returns the task that performs this operation, as part of a lock if there is a phase.
    #[must_use]
    pub fn task(&self, phase: Option<LockPhase>) -> Task {
        let mut fields = Extensions::default();
        if let Some(phase) = phase {
            fields.set(LOCK_PHASE, &phase);
        }

        let mut payload = Vec::new();
        append(self, &mut payload);
        payload.extend(fields.encode());
        Task::new(FUNCTION, payload)
    }

    /// Returns the operation and the phase of a task that belongs to a lock. A payload that does
    /// not decode belongs to none, and its task fails when it runs.
    #[must_use]
    pub fn of_lock(task: &Task) -> Option<(Self, LockPhase)> {
        if task.name != FUNCTION {
            return None;
        }
        let (request, suffix) = Suffix::split(&task.payload).ok()?;
        let phase = suffix.finish().ok()?.get(LOCK_PHASE).ok()??;
        Some((request, phase))
    }
}

/// Decodes the outcome of an operation's task.
///
/// # Errors
/// If the task has failed, or its result is not a record.
pub fn decode_outcome(outcome: TaskOutcome) -> Result<SharedRecord, TaskError> {
    postcard::from_bytes(&outcome?).map_err(|error| TaskError::Failed(error.to_string()))
}

/// A handle on one shared record, returned by [`Call::shared`].
///
/// Each method starts a task with the given `id`, like [`Call::run_task`]. The task is first stored
/// in the call's record, and [`Event::Shared`] delivers its outcome once, even after a takeover.
/// Concurrent operations are applied in any order.
#[derive(Debug)]
#[must_use = "no operation starts until one of its methods is called"]
pub struct SharedName<'c, 'a, S> {
    call: &'c mut Call<'a, S>,
    name: &'c str,
}

impl<'a, S> Call<'a, S> {
    /// Returns a handle on the shared record `name`. All applications in the cluster use one
    /// namespace. Name and value together may take up to 16,000 bytes.
    pub fn shared<'c>(&'c mut self, name: &'c str) -> SharedName<'c, 'a, S> {
        SharedName { call: self, name }
    }
}

impl<S> SharedName<'_, '_, S> {
    /// The longest lifetime of a value: 30 days.
    pub const LASTS_MAX: Duration = Duration::from_secs(30 * 86_400);

    /// Reads the record.
    pub fn get(self, id: TaskId) {
        self.submit(id, None, None);
    }

    /// Writes the value. It expires after `lasts`, which is capped at [`Self::LASTS_MAX`].
    pub fn put(self, id: TaskId, value: impl Into<Bytes>, lasts: Duration) {
        self.change(id, Precondition::Always, Some(value.into()), lasts);
    }

    /// Compare-and-set: writes the value if the record is still at version `seen`, or, with `None`,
    /// if it has no value. Of several concurrent attempts one gets [`SharedRecord::written`], and
    /// the others get the value that it wrote.
    pub fn put_if(
        self,
        id: TaskId,
        seen: Option<SharedVersion>,
        value: impl Into<Bytes>,
        lasts: Duration,
    ) {
        self.change(id, Precondition::At(seen), Some(value.into()), lasts);
    }

    /// Takes a lock: writes the value if the record has none, and keeps it until the call has ended
    /// and its tasks have finished. [`SharedRecord::written`] shows whether the call has got the
    /// lock. After an error it has not.
    ///
    /// The lock keeps its `id` and counts as one of the call's tasks. [`Call::cancel_task`] or
    /// another task with that `id` releases it early. It does not keep a lingering call alive.
    ///
    /// callring renews the lock every 30 s, which changes its version, and the value expires 120 s
    /// after the last renewal. That frees the lock of a call that is lost with all its replicas. If
    /// a renewal finds no value, it takes the lock again. If it finds another value, as it may
    /// after a long outage, the lock is lost: [`Event::Shared`] arrives again, without `written`.
    pub fn lock(self, id: TaskId, value: impl Into<Bytes>) {
        let change = Change {
            only: Precondition::At(None),
            value: Some(value.into()),
            lasts_ms: millis(LOCK_LEASE),
        };
        self.submit(id, Some(change), Some(LockPhase::Acquire));
    }

    /// Removes the value.
    pub fn remove(self, id: TaskId) {
        self.change(id, Precondition::Always, None, Duration::ZERO);
    }

    /// Removes the value if the record is still at version `seen`.
    pub fn remove_if(self, id: TaskId, seen: SharedVersion) {
        self.change(id, Precondition::At(Some(seen)), None, Duration::ZERO);
    }

    fn change(
        self,
        id: TaskId,
        precondition: Precondition,
        value: Option<Bytes>,
        lifetime: Duration,
    ) {
        let change = Change {
            only: precondition,
            value,
            lasts_ms: millis(lifetime.min(Self::LASTS_MAX)),
        };
        self.submit(id, Some(change), None);
    }

    fn submit(self, id: TaskId, change: Option<Change>, phase: Option<LockPhase>) {
        let name = self.name.to_owned();
        let task = SharedRequest { name, change }.task(phase);
        self.call.run_task(id, task);
    }
}
