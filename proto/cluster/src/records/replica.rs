//! A replica: a record held for another owner.
//!
//! A record carries the age of its state instead of a time, because members share no clock
//! (PROTOCOL.md rule 24). The replica remembers when the record arrived, and adds the time since
//! whenever it passes the record on.
//!
//! The methods that merge or compare states apply to *named records* (NAMES.md), such as a user's
//! registrations. Two replicas of one named record can each have state that the other lacks.

use bytes::Bytes;

use crate::named_record::{AgedState, RecordKinds};
use crate::wire::{MergeRequest, Record};
use callring_base::ids::CallId;
use callring_base::time::{Instant, millis};

/// A record held for another owner, and when it was stored.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) record: Record,
    pub(crate) at: Instant,
}

impl Replica {
    /// Returns a placeholder: the empty replica from which a member claims a record that may not
    /// exist yet (NAMES.md N2).
    pub(crate) fn empty(key: CallId, now: Instant) -> Self {
        let record = Record::empty(key);
        Self { record, at: now }
    }

    /// Returns a copy of the record with its current age.
    pub(crate) fn record_with_age(&self, now: Instant) -> Record {
        Record {
            age_ms: self.age_ms(now),
            ..self.record.clone()
        }
    }

    /// Returns the milliseconds since the state was written.
    pub(crate) fn age_ms(&self, now: Instant) -> u32 {
        let elapsed_ms = millis(now.since(self.at));
        self.record.age_ms.saturating_add(elapsed_ms)
    }

    /// Raises the age to that of `other` if both have the same state. A delay that was not noticed
    /// can only have made a replica appear younger.
    pub(crate) fn raise_age_to(&mut self, other: &Self, now: Instant) {
        let missed = other.age_ms(now).saturating_sub(self.age_ms(now));
        if missed > 0 && self.record.bare_state() == other.record.bare_state() {
            self.record.age_ms = self.record.age_ms.saturating_add(missed);
        }
    }

    /// Returns whether this is the placeholder for a record that does not exist.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.record.is_placeholder()
    }

    pub(crate) fn state_with_age(&self, now: Instant) -> AgedState<'_> {
        AgedState {
            state: &self.record.state,
            age_ms: self.age_ms(now),
        }
    }

    /// Returns whether this replica of a named record contains all of `other`.
    pub(crate) fn has_all(&self, other: &Self, kinds: RecordKinds, now: Instant) -> bool {
        kinds.has_all(
            self.record.key,
            self.state_with_age(now),
            other.state_with_age(now),
        )
    }

    /// Returns the merged state of two replicas of a named record.
    pub(crate) fn merge(&self, other: &Self, kinds: RecordKinds, now: Instant) -> Bytes {
        kinds.merge(
            self.record.key,
            self.state_with_age(now),
            other.state_with_age(now),
        )
    }

    /// Returns whether all of a named record's state has expired.
    pub(crate) fn is_expired(&self, kinds: RecordKinds, now: Instant) -> bool {
        kinds.has_expired_on_replica(self.record.key, self.state_with_age(now))
    }

    /// Replaces the state, and resets its age.
    pub(crate) fn with_state(mut self, state: Bytes, now: Instant) -> Self {
        self.record.state = state;
        self.record.age_ms = 0;
        self.at = now;
        self
    }

    /// Returns the request to merge this replica of a named record into the owner's (NAMES.md N4).
    pub(crate) fn merge_request(&self, now: Instant) -> MergeRequest {
        MergeRequest {
            key: self.record.key,
            age_ms: self.age_ms(now),
            state: self.record.state.clone(),
        }
    }
}
