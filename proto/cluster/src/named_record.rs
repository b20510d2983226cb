//! Named records: records whose key any member can compute, such as that of an address-of-record
//! (NAMES.md).
//!
//! Two members may create one at the same time, and a partition leaves two owners that have both
//! confirmed changes to UAs. Competing states of a named record are therefore merged, whereas a
//! call keeps only one of them. States are opaque here; the record's kind defines the merge.

use std::fmt;
use std::hash::Hasher as _;

use bytes::Bytes;
use callring_base::ids::CallId;
use siphasher::sip::SipHasher13;

use crate::wire::MergeRequest;

/// How much later than the owner a replica may see a state expire, because of transit delays. The
/// owner keeps an expired record for half as long.
const EXPIRY_SKEW_MS: u32 = 10_000;

/// A state and its age.
#[derive(Clone, Copy, Debug)]
pub struct AgedState<'a> {
    /// The state, empty in a record that has just been created.
    pub state: &'a [u8],
    /// The milliseconds since it was written.
    pub age_ms: u32,
}

/// Defines how each kind of named record is merged and when it expires (NAMES.md N3). All methods
/// must be pure. Their parameter `kind` is the number of the record's kind, which is part of its
/// key.
pub trait NamedRecordMerge: fmt::Debug + Send + Sync {
    /// Merges two states of a record of this `kind` into one state of age zero. Must be
    /// commutative, associative and idempotent.
    fn join(&self, kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes;
    /// Returns whether `container` already has everything in `candidate`, so that the two need not
    /// be merged.
    fn has_all(&self, kind: u8, container: AgedState<'_>, candidate: AgedState<'_>) -> bool;
    /// Returns the state, at age zero, with which a new owner continues after it has taken the
    /// record over from an unresponsive one. That owner may have extended an expiry without
    /// replicating it.
    fn inherit(&self, kind: u8, state: AgedState<'_>) -> Bytes;
    /// Returns how many milliseconds after it was written the state expires.
    fn lasts_ms(&self, kind: u8, state: &[u8]) -> u32;
}

/// Returns a fingerprint that distinguishes the states of one record.
pub(super) fn fingerprint(state: &[u8]) -> u64 {
    let mut hash = SipHasher13::new();
    hash.write(state);
    hash.finish()
}

impl<'a> From<&'a MergeRequest> for AgedState<'a> {
    fn from(request: &'a MergeRequest) -> Self {
        Self {
            state: &request.state,
            age_ms: request.age_ms,
        }
    }
}

/// Applies the merge of a record's kind, and handles the empty state itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordKinds(pub(crate) &'static dyn NamedRecordMerge);

impl RecordKinds {
    /// Returns whether `container` already has everything in `candidate`.
    pub(crate) fn has_all(
        self,
        key: CallId,
        container: AgedState<'_>,
        candidate: AgedState<'_>,
    ) -> bool {
        candidate.state.is_empty()
            || container.state == candidate.state
            || (!container.state.is_empty() && self.0.has_all(kind(key), container, candidate))
    }

    /// Merges two states.
    pub(crate) fn merge(self, key: CallId, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        self.0.join(kind(key), left, right)
    }

    /// Returns the state with which a new owner continues; see [`NamedRecordMerge::inherit`].
    pub(crate) fn inherit(self, key: CallId, aged: AgedState<'_>) -> Bytes {
        self.0.inherit(kind(key), aged)
    }

    /// Returns whether the owner's state expired at least `for_ms` ago.
    pub(crate) fn has_expired_for(self, key: CallId, aged: AgedState<'_>, for_ms: u32) -> bool {
        aged.age_ms >= self.lifetime_ms(key, aged).saturating_add(for_ms)
    }

    /// Returns whether a replica's state has expired. Its age lags a little behind the owner's, so
    /// [`EXPIRY_SKEW_MS`] is added.
    pub(crate) fn has_expired_on_replica(self, key: CallId, aged: AgedState<'_>) -> bool {
        aged.age_ms.saturating_add(EXPIRY_SKEW_MS) >= self.lifetime_ms(key, aged)
    }

    /// Returns the age at which a state expires.
    fn lifetime_ms(self, key: CallId, aged: AgedState<'_>) -> u32 {
        match aged.state {
            [] => 0,
            state => self.0.lasts_ms(kind(key), state),
        }
    }
}

fn kind(key: CallId) -> u8 {
    key.kind().unwrap_or_default()
}
