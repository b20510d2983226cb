//! The replicated record of a call: its owner, its replica set, and its state as bytes that only
//! the owner parses.

use bytes::Bytes;
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The owner that a record is given when it is restored from a store. It counts as gone in every
/// view, so the call is taken over as after a failure (PROTOCOL.md rule 31).
pub(crate) const PLACEHOLDER_OWNER: MemberId = MemberId::DARK;

/// The replicas of a record, excluding the owner.
pub type Members = SmallVec<MemberId, 2>;

/// The highest local CSeq number that the current owner may use (PROTOCOL.md rule 23).
pub type Lease = u32;

/// Whether a call has ended, and what ended it (PROTOCOL.md rules 20 and 22).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Ending {
    /// The call has not ended.
    #[default]
    No,
    /// Only a timer ended it. No endpoint has requested or confirmed the end.
    ByTime,
    /// An endpoint ended it or confirmed its end, so it must never be resurrected.
    ByEndpoint,
}

/// One version of a call. Records are ordered by ballot and then version (PROTOCOL.md rule 2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The call.
    pub key: CallId,
    /// The owner and its epoch.
    pub ballot: Ballot,
    /// Increases with each change.
    pub version: Version,
    /// The replica set (rule 3). It decides who must acknowledge, and who is asked in a takeover.
    pub members: Members,
    /// The previous replica set, during a reconfiguration (rule 17).
    pub old: Members,
    /// The CSeq [`Lease`].
    pub lease: Lease,
    /// Whether the call has ended. The record is then a *tombstone*, which is replicated like any
    /// other version (rule 20).
    pub end: Ending,
    /// Whether it was written with fewer live replicas than the policy requires (rule 25).
    pub degraded: bool,
    /// The milliseconds since `state` was written, by which its timers have advanced (rule 24).
    pub age_ms: u32,
    /// The call's state, opaque to all but its owner.
    pub state: Bytes,
}

impl Record {
    /// Returns a record without an owner, replicas or state.
    pub(crate) fn empty(key: CallId) -> Self {
        Self {
            key,
            ballot: Ballot::default(),
            version: 0,
            members: Members::new(),
            old: Members::new(),
            lease: 0,
            end: Ending::No,
            degraded: false,
            age_ms: 0,
            state: Bytes::new(),
        }
    }

    /// Returns the key by which two records of one call are ordered.
    #[must_use]
    pub fn rank(&self) -> (Ballot, Version) {
        (self.ballot, self.version)
    }

    /// Returns whether this stands for a record that does not exist yet (NAMES.md N2). No real one
    /// has epoch 0.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.ballot.epoch == 0
    }

    /// Returns whether this is a tombstone.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.end != Ending::No
    }

    /// Returns all listed replicas: `members` and, during a reconfiguration, `old`.
    pub fn listed(&self) -> impl Iterator<Item = MemberId> + '_ {
        let leaving = self.old.iter().filter(|old| !self.members.contains(old));
        self.members.iter().chain(leaving).copied()
    }

    /// Returns whether `member` is a listed replica.
    #[must_use]
    pub fn lists(&self, member: MemberId) -> bool {
        self.members.contains(&member) || self.old.contains(&member)
    }
}
