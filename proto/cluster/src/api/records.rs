//! Queries about a shard's records, for the shard, the command line and tests.
//!
//! To list the records of the whole cluster, each member lists those that it owns. A record whose
//! owner changes or fails meanwhile could appear in no list, which [`Records::is_unlisted_by`]
//! detects.

use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::time::{Instant, millis};

use crate::context::ClusterContext;
use crate::owner::OwnedCall;
#[cfg(test)]
use crate::records::{Contribution, Gauges};
use crate::records::{RecordTable, Role, StoreTracker, has_no_other_replica};
use crate::recovery::{PendingRecords, RecoveryCounts};
use crate::wire::{Members, Record};

/// The local status of a record, which the simulator's checkers compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordStatus {
    /// Whether this member owns the call.
    pub owned: bool,
    /// Whether the call is owned here and replicating. After a takeover, that begins when the
    /// replicas have acknowledged the new owner.
    pub active: bool,
    /// The record's ballot: its epoch and its owner.
    pub ballot: Ballot,
    /// The highest ballot promised here.
    pub promised: Ballot,
    /// The record's version.
    pub version: Version,
    /// On the owner, the highest committed version.
    pub committed: Version,
    /// The replica set.
    pub members: Members,
    /// The previous replica set, during a reconfiguration.
    pub old: Members,
    /// Whether the record is a tombstone.
    pub ended: bool,
    /// Whether the record's owner is gone, or silent to this member.
    pub owner_absent: bool,
    /// Whether the call is owned here and no other listed member is present.
    pub alone: bool,
}

/// The records of a shard, whether it owns, claims or replicates them.
#[derive(Debug)]
pub struct Records<'a, HeldOutput> {
    pub(super) cx: &'a ClusterContext<HeldOutput>,
    pub(super) records: &'a RecordTable<HeldOutput>,
    pub(super) recovering: &'a PendingRecords,
}

impl<'a, HeldOutput> Records<'a, HeldOutput> {
    /// Returns the local status of the record of `key`.
    #[must_use]
    pub fn status(&self, key: CallId) -> Option<RecordStatus> {
        let entry = self.records.get(key)?;
        let record = entry.record()?;
        let owned = self.records.owned(key);

        Some(RecordStatus {
            owned: owned.is_some(),
            active: owned.is_some_and(OwnedCall::is_active),
            ballot: record.ballot,
            promised: entry.promised,
            version: record.version,
            committed: owned.map_or(0, OwnedCall::committed),
            members: record.members.clone(),
            old: record.old.clone(),
            ended: record.has_ended(),
            owner_absent: self.cx.is_absent(record.ballot.owner, key),
            alone: owned.is_some_and(|owned| has_no_other_replica(owned.record(), self.cx)),
        })
    }

    /// Recounts the gauges of all records.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> Gauges {
        let mut gauges = Gauges::default();
        for (key, entry) in self.records.iter() {
            gauges.apply(
                key,
                Contribution::of(&entry.role, self.cx),
                u64::wrapping_add,
            );
        }
        gauges
    }

    /// Returns the keys of the calls, or with `names` of the named records, in one segment of the
    /// ring. `segment` is its index and the number of segments.
    pub fn keys_in(self, segment: (u8, u8), names: bool) -> impl Iterator<Item = CallId> {
        let (index, count) = segment;
        self.records
            .segment(index, count)
            .map(|(key, _)| key)
            .filter(move |key| key.is_name() == names)
    }

    /// Returns every local record, and whether this member owns it.
    pub fn iter(self) -> impl Iterator<Item = (CallId, &'a Record, bool)> {
        self.records.iter().filter_map(|(key, entry)| {
            let owned = matches!(entry.role, Role::Owned(_));
            entry.record().map(|record| (key, record, owned))
        })
    }

    /// Returns the record of a call, and whether this member owns it.
    #[must_use]
    pub fn get(&self, key: CallId) -> Option<(&'a Record, bool)> {
        let entry = self.records.get(key)?;
        let owned = matches!(entry.role, Role::Owned(_));
        entry.record().map(|record| (record, owned))
    }

    /// Returns the milliseconds since the local state of a call was written.
    #[must_use]
    pub fn state_age_ms(&self, key: CallId, now: Instant) -> u32 {
        match self.records.role(key) {
            Some(Role::Replica(replica)) => replica.record_with_age(now).age_ms,
            Some(Role::Owned(owned)) => owned.age_ms(now),
            _ => 0,
        }
    }

    /// Returns whether the record's owner is unreachable, and this member is the first reachable
    /// replica, which should take over.
    #[must_use]
    pub fn is_successor_of(&self, key: CallId) -> bool {
        self.records.is_successor(key, self.cx)
    }

    /// Returns whether this member lacks the record although it is the first reachable member at
    /// the record's ring position.
    #[must_use]
    pub fn lacks_record(&self, key: CallId) -> bool {
        self.get(key).is_none() && self.cx.first_reachable_on_ring(key, &[]) == Some(self.cx.me())
    }

    /// Returns whether this member has a replica of a running call that may be missing from the
    /// listings of `owners`, the members that have listed their calls.
    #[must_use]
    pub fn is_unlisted_by(&self, key: CallId, owners: &[MemberId]) -> bool {
        let Some(entry) = self.records.get(key) else {
            return false;
        };
        let Some(record) = entry.record().filter(|record| !record.has_ended()) else {
            return false;
        };

        let owner = record.ballot.owner;
        let me = self.cx.me().node;
        if matches!(entry.role, Role::Claiming(_)) {
            return true;
        }
        if owner.node != me {
            return !owners.contains(&owner);
        }

        // The record names this node as its owner. It counts unless another node has taken the call
        // over, in which case it is outdated. After a planned handover it is still current.
        let has_yielded = entry.highest_ballot().owner.node != me;
        let was_handed_over = entry.handover_successor().is_some();
        !has_yielded || was_handed_over
    }

    /// Returns the milliseconds since this shard last yielded a record to another owner.
    #[must_use]
    pub fn yielded_ms(&self, now: Instant) -> Option<u32> {
        self.records.yielded_at.map(|at| millis(now.since(at)))
    }

    /// Returns whether no other member is live and this one has no store, so that no call's record
    /// has anywhere to go.
    #[must_use]
    pub fn has_no_replica_target(&self) -> bool {
        self.cx.topology.alone_since().is_some() && self.records.store_tracker.is_none()
    }

    /// Returns whether [`Persistence::take_unstored`](crate::Persistence::take_unstored) has any
    /// keys to check.
    #[must_use]
    pub fn has_unstored(&self) -> bool {
        self.records
            .store_tracker
            .as_deref()
            .is_some_and(StoreTracker::has_dirty)
    }

    /// The recovery outcome of the loaded records.
    #[must_use]
    pub fn recovery_counts(&self) -> RecoveryCounts {
        self.recovering.counts()
    }

    /// Returns the records of the calls whose endpoints can be probed for contact.
    pub fn probe_candidates(self) -> impl Iterator<Item = &'a Record> {
        self.records
            .iter()
            .filter_map(|(_, entry)| entry.record())
            .chain(self.recovering.records())
            .filter(|record| !record.key.is_name())
    }
}
