//! The state of a shared record, with its write and merge rules (NAMES.md N23).
//!
//! A shared record is a small value that calls read and write, optionally on the condition that it
//! has a given version. Requests are retransmitted, and a successor repeats them, so the record
//! remembers its recent write attempts and applies each only once. When two copies are merged, the
//! later write wins.

use std::collections::BTreeSet;

use bytes::Bytes;
use callring_app::shared_record::{Change, Precondition};
use callring_app::{SharedRecord, SharedVersion};
use callring_base::limits::T1_X64;
use callring_base::time::millis;
use callring_cluster::named_record::{AgedState, NamedRecordMerge};
use serde::{Deserialize, Serialize};

use crate::shard::common::codec;

/// The maximum number of write attempts remembered for deduplication. The oldest is forgotten
/// first.
const ATTEMPTS_MAX: usize = 128;

/// One write attempt. The greater value is the later attempt, so the field order matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct WriteAttempt {
    /// The attempt's sequence number, from 1.
    count: u64,
    /// A hash of the call and its task. It is the same in retransmissions, and becomes the version
    /// of the written value.
    hash: u64,
    /// Whether the precondition held, so that the write was applied.
    written: bool,
}

/// The replicated state of a shared record. Later layouts may only append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SharedValue {
    /// The latest write that was applied.
    last_write: WriteAttempt,
    value: Option<Bytes>,
    /// Milliseconds until the value expires.
    lasts_ms: u32,
    /// Milliseconds for which the record must be kept, even without a value. It outlasts every
    /// earlier value, so that an outdated replica cannot bring a removed value back (NAMES.md N6).
    /// It also outlasts the retransmissions of the latest attempt.
    kept_ms: u32,
    /// The recent attempts, by which a retransmitted one is recognised.
    attempts: BTreeSet<WriteAttempt>,
}

impl SharedValue {
    pub(super) fn read(aged: AgedState<'_>) -> Self {
        let mut shared: Self = codec::decode_state("shared record", aged.state);
        shared.lasts_ms = shared.lasts_ms.saturating_sub(aged.age_ms);
        shared.kept_ms = shared.kept_ms.saturating_sub(aged.age_ms);
        if shared.lasts_ms == 0 {
            shared.value = None;
        }
        shared
    }

    pub(super) fn write(&self) -> Bytes {
        codec::encode(self).into()
    }

    pub(super) fn into_record(self) -> SharedRecord {
        let version = self.version();
        SharedRecord::new(self.value, version, false)
    }

    fn version(&self) -> Option<SharedVersion> {
        self.value
            .as_ref()
            .map(|_| SharedVersion(self.last_write.hash))
    }

    /// Returns the result for the operation with this hash.
    pub(super) fn result_for(&self, hash: u64) -> SharedRecord {
        let written = self
            .attempts
            .iter()
            .chain([&self.last_write])
            .any(|attempt| attempt.hash == hash && attempt.written);
        SharedRecord::new(self.value.clone(), self.version(), written)
    }

    /// Applies a write unless it was attempted before. Returns whether the state changed.
    pub(super) fn change(&mut self, hash: u64, change: Change) -> bool {
        if self.last_write.hash == hash || self.attempts.iter().any(|attempt| attempt.hash == hash)
        {
            return false;
        }

        let written = match change.only {
            Precondition::Always => true,
            Precondition::At(seen) => seen == self.version(),
        };
        // A write that requires a certain version and fails will always fail, because a version
        // never recurs, so it need not be remembered. A write that requires the absence of a value
        // (`At(None)`) is different. The value may be removed later, and a retransmission would
        // then apply a write that was reported as rejected.
        if !written && change.only != Precondition::At(None) {
            return false;
        }

        let count = self.attempts.last().map_or(0, |last| last.count);
        let attempt = WriteAttempt {
            count: count.saturating_add(1),
            hash,
            written,
        };
        if written {
            self.last_write = attempt;
            self.lasts_ms = change.lasts_ms;
            self.value = if change.lasts_ms > 0 {
                change.value
            } else {
                None
            };
        }

        self.kept_ms = self.kept_ms.max(self.lasts_ms).max(millis(T1_X64));
        self.attempts.insert(attempt);
        self.trim();
        true
    }

    fn trim(&mut self) {
        while self.attempts.len() > ATTEMPTS_MAX {
            self.attempts.pop_first();
        }
    }

    fn join(self, other: Self) -> Self {
        let (mut later, earlier) =
            if (self.last_write, self.lasts_ms) >= (other.last_write, other.lasts_ms) {
                (self, other)
            } else {
                (other, self)
            };

        later.kept_ms = later.kept_ms.max(earlier.kept_ms);
        later.attempts.extend(earlier.attempts);
        later.trim();
        later
    }
}

/// The merge rules for shared records.
#[derive(Debug)]
pub(crate) struct SharedValueMerge;

impl NamedRecordMerge for SharedValueMerge {
    fn join(&self, _kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        let [left, right] = [left, right].map(SharedValue::read);
        left.join(right).write()
    }

    /// Returns whether merging `contained` into `container` would add nothing.
    fn has_all(&self, _kind: u8, container: AgedState<'_>, contained: AgedState<'_>) -> bool {
        // Ignore the times, on which members never agree to the millisecond.
        let container = SharedValue::read(container);
        let both = container.clone().join(SharedValue::read(contained));
        (both.last_write, both.attempts) == (container.last_write, container.attempts)
    }

    /// Returns the state with which a new owner continues. Only its age is applied.
    fn inherit(&self, _kind: u8, state: AgedState<'_>) -> Bytes {
        SharedValue::read(state).write()
    }

    fn lasts_ms(&self, _kind: u8, state: &[u8]) -> u32 {
        SharedValue::read(AgedState { state, age_ms: 0 }).kept_ms
    }
}

#[cfg(test)]
mod tests {
    use callring_base::rng::{Rng, from_seed};
    use rand::RngExt as _;

    use super::*;

    fn put(only: Precondition, lasts_ms: u32) -> Change {
        Change {
            only,
            value: Some(Bytes::from_static(b"x")),
            lasts_ms,
        }
    }

    fn random_writes(mut value: SharedValue, rng: &mut Rng) -> SharedValue {
        for _ in 0..rng.random_range(0..100) {
            let only = [Precondition::Always, Precondition::At(None)][rng.random_range(0..2)];
            value.change(rng.random(), put(only, rng.random_range(0..3) * 50_000));
        }
        value
    }

    // Merges seeded histories that diverge, some by more than `ATTEMPTS_MAX` writes.
    #[test]
    fn merge_is_commutative_associative_and_idempotent() {
        let mut rng = from_seed([3; 32]);
        for _ in 0..200 {
            let common = random_writes(SharedValue::default(), &mut rng);
            let [a, b, c] = [(); 3].map(|()| random_writes(common.clone(), &mut rng));
            let join = |left: &SharedValue, right: &SharedValue| left.clone().join(right.clone());
            assert_eq!(join(&a, &b), join(&b, &a));
            assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
            assert_eq!(join(&a, &a), a);
            assert_eq!(join(&a, &common), a, "merging an ancestor changes nothing");
        }
    }

    // Members of other releases must be able to read these bytes.
    #[test]
    fn golden_bytes() {
        let mut value = SharedValue::default();
        value.change(9, put(Precondition::Always, 5));
        let bytes = [1, 9, 1, 1, 1, b'x', 5, 0x80, 0xfa, 1, 1, 1, 9, 1];
        assert_eq!(value.write()[..], bytes);
    }

    // The retransmission arrives when the record has no value again.
    #[test]
    fn rejected_write_stays_rejected_when_retransmitted() {
        let mut value = SharedValue::default();
        value.change(1, put(Precondition::At(None), 1_000));
        value.change(2, put(Precondition::At(None), 1_000));
        value.change(3, put(Precondition::Always, 0));
        assert!(!value.change(2, put(Precondition::At(None), 1_000)));
        assert_eq!(value.result_for(2), SharedRecord::default());
    }
}
