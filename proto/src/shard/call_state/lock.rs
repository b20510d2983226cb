//! The steps of a lock that a call holds in a shared record (NAMES.md N28).
//!
//! A lock is a chain of conditional writes, of which the call has one at a time as a task. The
//! first creates the value, each renewal extends its lease, and the last removes it. Each requires
//! the version that its predecessor has written, so none affects a later holder.

use callring_app::shared_record::{Change, LOCK_RENEWAL, LockPhase, Precondition, SharedRequest};
use callring_app::{SharedRecord, SharedVersion};
use callring_base::task::Task;
use callring_base::time::Duration;

/// One write of a lock.
#[derive(Clone, Debug)]
pub(crate) struct LockWrite {
    pub(crate) phase: LockPhase,
    name: String,
    change: Change,
}

impl LockWrite {
    /// Returns the write that a task performs, if the task belongs to a lock.
    pub(super) fn of(task: &Task) -> Option<Self> {
        let (SharedRequest { name, change }, phase) = SharedRequest::of_lock(task)?;
        Some(Self {
            phase,
            name,
            change: change?,
        })
    }

    pub(crate) fn task(&self) -> Task {
        let request = SharedRequest {
            name: self.name.clone(),
            change: Some(self.change.clone()),
        };
        request.task(Some(self.phase))
    }

    /// Returns the version that the write requires, if it requires one.
    pub(super) fn required_version(&self) -> Option<SharedVersion> {
        match self.change.only {
            Precondition::At(version) => version,
            Precondition::Always => None,
        }
    }

    /// Returns the write that removes the value if it still has `version`.
    pub(crate) fn release(&self, version: SharedVersion) -> Self {
        Self {
            phase: LockPhase::Release,
            name: self.name.clone(),
            change: Change {
                only: Precondition::At(Some(version)),
                value: None,
                lasts_ms: 0,
            },
        }
    }

    fn renewal(&self, version: Option<SharedVersion>) -> Self {
        let mut renewal = self.clone();
        renewal.phase = LockPhase::Renew;
        renewal.change.only = Precondition::At(version);
        renewal
    }

    /// Returns the next write and its delay, given the record as this write has left it.
    /// `record.written` must mean that the record still has this write's version.
    pub(crate) fn successor(&self, record: &SharedRecord) -> Option<(Self, Duration)> {
        let own_version = record.version.filter(|_| record.written);
        match (self.phase, own_version) {
            (LockPhase::Acquire | LockPhase::Renew, Some(_)) => {
                Some((self.renewal(own_version), LOCK_RENEWAL))
            }
            // The lease has expired, as during an outage, but no other call has the lock.
            (LockPhase::Renew, None) if record.value.is_none() => {
                Some((self.renewal(None), Duration::ZERO))
            }
            (LockPhase::Undo, Some(version)) => Some((self.release(version), Duration::ZERO)),
            _ => None,
        }
    }
}
