//! The state of a store, shared by its writer, the shards and the admin interface.
//!
//! A store can be degraded in two ways. Without `may_hold_outputs`, it still receives changes, but
//! the outgoing messages of calls do not wait until those are written. Without `accepts_changes`,
//! changes are dropped, and the writer later writes all records again.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::util::locked;

/// Outputs wait for a write for at most this long.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a store. No lock here is held during IO.
#[derive(Debug, Default)]
pub struct Health {
    accepts_changes: AtomicBool,
    may_hold_outputs: AtomicBool,
    /// The loaded records that the shards have neither restored nor dropped yet.
    pending: AtomicUsize,
    /// Why the store does not work, for the status.
    problem: Mutex<Option<String>>,
    /// When the write that is under way began.
    writing_since: Mutex<Option<Instant>>,
}

impl Health {
    /// Whether the writer takes changes. Otherwise they are dropped, and all records are written
    /// again later.
    pub(crate) fn accepts_changes(&self) -> bool {
        self.accepts_changes.load(Ordering::SeqCst)
    }

    pub(crate) fn set_accepts_changes(&self, accepts_changes: bool) {
        self.accepts_changes
            .store(accepts_changes, Ordering::SeqCst);
    }

    /// Whether outputs may wait for a write.
    pub(crate) fn may_hold_outputs(&self) -> bool {
        self.may_hold_outputs.load(Ordering::SeqCst) && self.accepts_changes()
    }

    /// Sets whether outputs may wait for a write, and returns the previous value.
    pub(crate) fn set_may_hold_outputs(&self, may_hold_outputs: bool) -> bool {
        self.may_hold_outputs
            .swap(may_hold_outputs, Ordering::SeqCst)
    }

    /// Updates the count of pending records when one shard's own count has changed from `before` to
    /// `after`.
    pub(crate) fn replace_pending(&self, before: usize, after: usize) {
        self.pending.fetch_add(after, Ordering::SeqCst);
        self.pending.fetch_sub(before, Ordering::SeqCst);
    }

    /// The number of loaded records that are neither restored nor dropped yet.
    pub fn pending(&self) -> usize {
        self.pending.load(Ordering::SeqCst)
    }

    pub(crate) fn set_writing(&self, writing: bool) {
        *locked(&self.writing_since) = writing.then(Instant::now);
    }

    /// Sets or clears the problem, and returns the previous one.
    pub(crate) fn set_problem(&self, problem: Option<String>) -> Option<String> {
        std::mem::replace(&mut locked(&self.problem), problem)
    }

    /// Why the store does not hold the node's records, as a clause that begins with its subject.
    pub fn problem(&self) -> Option<String> {
        let write_duration = locked(&self.writing_since).map(|since| since.elapsed());
        let stalled = write_duration
            .filter(|duration| *duration > WRITE_TIMEOUT)
            .map(|duration| format!("a write has not finished in {} s", duration.as_secs()));
        locked(&self.problem).clone().or(stalled)
    }
}
