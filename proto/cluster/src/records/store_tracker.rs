//! Tracks which records have yet to be written to this member's persistent store (PROTOCOL.md rule
//! 31).
//!
//! Every mutable access to a record marks its key as *touched*, although most change nothing that
//! is stored. When the shard asks for changes, each touched record is compared with a fingerprint
//! of what was last written, and only those that differ are returned.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;

use crate::wire::Record;
use callring_base::ids::CallId;
use callring_base::map::KeyedState;

/// Stands for an entry whose content is unknown. No record has this fingerprint.
const UNKNOWN_CONTENT: u64 = 0;

/// Tracks what the store holds, and which records may differ from it.
#[derive(Debug, Default)]
pub(crate) struct StoreTracker {
    /// The keys whose records may differ from the store.
    touched: BTreeSet<CallId>,
    /// The fingerprint of each record as last written, or [`UNKNOWN_CONTENT`].
    written: BTreeMap<CallId, u64>,
    /// Where the last scan stopped, so that busy calls at the start of the ring do not starve
    /// others.
    next: CallId,
}

impl StoreTracker {
    /// Creates the tracker of a store that holds entries of unknown content under the keys
    /// `stored`. Those keys and the keys `in_memory` start as touched.
    pub(crate) fn new(in_memory: impl Iterator<Item = CallId>, stored: &[CallId]) -> Self {
        Self {
            touched: in_memory.chain(stored.iter().copied()).collect(),
            written: stored.iter().map(|key| (*key, UNKNOWN_CONTENT)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn has_dirty(&self) -> bool {
        !self.touched.is_empty()
    }

    #[cold]
    pub(super) fn touch(&mut self, key: CallId) {
        self.touched.insert(key);
    }

    /// Takes the next key that may differ from the store.
    pub(crate) fn pop(&mut self) -> Option<CallId> {
        // Wrap around at the end of the ring.
        let following = self.touched.range(self.next..).next();
        self.next = *following.or_else(|| self.touched.first())?;
        self.touched.take(&self.next)
    }

    /// Notes that the store has an entry for `key`.
    pub(crate) fn note_stored(&mut self, key: CallId) {
        self.written.entry(key).or_insert(UNKNOWN_CONTENT);
        self.touch(key);
    }

    /// Notes that the store is to hold `record` under `key`. Returns whether that is a change.
    pub(crate) fn update(&mut self, key: CallId, record: Option<&Record>) -> bool {
        match record.map(fingerprint) {
            Some(hash) => self.written.insert(key, hash) != Some(hash),
            None => self.written.remove(&key).is_some(),
        }
    }
}

/// Returns a hash that changes whenever the record must be written again. Its lowest bit is set, so
/// it is never [`UNKNOWN_CONTENT`].
fn fingerprint(record: &Record) -> u64 {
    // Replicas of a named record (`is_name`), such as a user's registrations, are merged, and can
    // differ at the same version.
    let state = record.key.is_name().then_some(&record.state);
    KeyedState::new(0, 0).hash_one((record.rank(), state)) | 1
}
