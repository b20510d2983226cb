//! Queries about a shard's records, for the shard, the command line and tests.
//!
//! Gauges are computed by scanning the record table. So that no single scan takes long, the
//! segments of the ring can be scanned one at a time. Named records are counted apart from calls.
//!
//! To list the records of the whole cluster, each member lists those that it owns. A record whose
//! owner changes or fails meanwhile could appear in no list, which [`Records::is_unlisted_by`]
//! detects.

use callring_base::ids::{Ballot, CallId, MemberId, SHARED, SUBSCRIPTION, USER, Version};
use callring_base::time::{Instant, millis};

use crate::context::ClusterContext;
use crate::owner::OwnedCall;
use crate::records::{RecordTable, Role, StoreTracker};
use crate::recovery::{PendingRecords, RecoveryCounts};
use crate::wire::{Members, Record};

/// The current gauges of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Owned calls that have not ended.
    pub owned: u64,
    /// Replicas of calls that have not ended.
    pub copies: u64,
    /// Owned calls with fewer live replicas than the policy requires.
    pub under_replicated: u64,
    /// Owned calls that are still being set up: they need no replicas yet, or have no committed
    /// version.
    pub in_setup: u64,
    /// Answered calls that would be lost if this member failed. These are owned calls whose
    /// committed version no other present member has acknowledged, and replicas of an absent
    /// owner's calls that list no other present member.
    pub uncovered: u64,
    /// Answered calls that are owned here, and that no other present member can read.
    pub without_reader: u64,
    /// Outputs, such as SIP messages, that wait until their call's state is replicated.
    pub held: u64,
    /// Owned user records (registrations).
    pub names: u64,
    /// User and subscription records, owned or replicated, that would be lost if this member
    /// failed.
    pub names_uncovered: u64,
    /// Owned shared records, which applications read and change (NAMES.md N23).
    pub shared: u64,
    /// Shared records, owned or replicated, that would be lost if this member failed.
    pub shared_uncovered: u64,
    /// Replicas that are being claimed, or whose owner is gone. No owner may be counting them.
    pub ownerless: u64,
}

impl Gauges {
    /// Adds `other` to each gauge.
    pub fn add(&mut self, other: Self) {
        self.owned += other.owned;
        self.copies += other.copies;
        self.under_replicated += other.under_replicated;
        self.in_setup += other.in_setup;
        self.uncovered += other.uncovered;
        self.without_reader += other.without_reader;
        self.held += other.held;
        self.names += other.names;
        self.names_uncovered += other.names_uncovered;
        self.shared += other.shared;
        self.shared_uncovered += other.shared_uncovered;
        self.ownerless += other.ownerless;
    }
}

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
            alone: owned.is_some_and(|owned| self.has_no_other_replica(owned.record())),
        })
    }

    /// Returns whether every replica that `record` lists, other than this member, is absent.
    fn has_no_other_replica(&self, record: &Record) -> bool {
        record
            .listed()
            .filter(|member| *member != self.cx.me())
            .all(|member| self.cx.is_absent(member, record.key))
    }

    /// Returns the gauges for one of `count` segments of the ring, and the number of entries
    /// visited.
    #[must_use]
    pub fn gauges_in(&self, segment: u8, count: u8) -> (Gauges, usize) {
        let mut gauges = Gauges::default();
        let mut visited = 0;
        for (key, entry) in self.records.segment(segment, count) {
            visited += 1;
            if !key.is_name() {
                self.gauge(&entry.role, &mut gauges);
            } else if let Some(kind @ (USER | SHARED | SUBSCRIPTION)) = key.kind() {
                self.gauge_named_record(kind, &entry.role, &mut gauges);
            }
        }

        (gauges, visited)
    }

    /// Counts a named record like a call, and adds the result to the gauges of its kind.
    fn gauge_named_record(&self, kind: u8, role: &Role<HeldOutput>, gauges: &mut Gauges) {
        let mut counted = Gauges::default();
        self.gauge(role, &mut counted);

        gauges.ownerless += counted.ownerless;
        match kind {
            USER => {
                gauges.names += counted.owned;
                gauges.names_uncovered += counted.uncovered;
            }
            SUBSCRIPTION => gauges.names_uncovered += counted.uncovered,
            _ => {
                gauges.shared += counted.owned;
                gauges.shared_uncovered += counted.uncovered;
            }
        }
    }

    /// Adds one entry of the record table to the gauges.
    fn gauge(&self, role: &Role<HeldOutput>, gauges: &mut Gauges) {
        match role {
            Role::Owned(owned) => self.gauge_owned(owned, gauges),
            Role::Replica(replica) => {
                let record = &replica.record;
                let is_ownerless =
                    !record.has_ended() && self.cx.view().is_gone(record.ballot.owner);
                gauges.ownerless += u64::from(is_ownerless);
                self.gauge_replica(record, gauges);
            }
            Role::Claiming(claim) if claim.best().is_placeholder() => {}
            Role::Claiming(claim) => {
                gauges.ownerless += u64::from(!claim.best().has_ended());
                self.gauge_replica(claim.best(), gauges);
            }
            Role::None => {}
        }
    }

    fn gauge_owned(&self, owned: &OwnedCall<HeldOutput>, gauges: &mut Gauges) {
        let record = owned.record();
        gauges.held += owned.held() as u64;
        if record.has_ended() {
            return;
        }
        gauges.owned += 1;

        // An empty named record, or a call without a committed version, has sent no response that
        // its loss could contradict.
        let is_blank = record.key.is_name() && record.state.is_empty();
        let is_uncommitted = is_blank || (owned.is_active() && owned.committed() == 0);
        let needs_no_replicas_yet = owned.is_local_only() && !owned.awaits_replica_target();
        gauges.in_setup += u64::from(is_uncommitted || needs_no_replicas_yet);
        if needs_no_replicas_yet {
            return;
        }

        // Unlike `ClusterContext::is_present`, this needs no link. A member keeps its replica while
        // it reconnects.
        let is_present = |member: &&MemberId| !self.cx.is_absent(**member, record.key);
        let copies = record.members.iter().filter(is_present).count();
        gauges.under_replicated += u64::from(copies + 1 < self.cx.policy.copies);

        // The call survives this member if another present member has its committed version.
        let is_covered = record.listed().any(|member| {
            let has_committed = owned.acks.version(member) >= Some(owned.committed().max(1));
            member != self.cx.me() && has_committed && is_present(&&member)
        });
        gauges.uncovered += u64::from(!is_covered && !is_uncommitted);
        gauges.without_reader += u64::from(is_covered && owned.lacks_reader(self.cx));
    }

    fn gauge_replica(&self, record: &Record, gauges: &mut Gauges) {
        if record.has_ended() {
            return;
        }

        gauges.copies += 1;
        let orphaned = self.cx.is_absent(record.ballot.owner, record.key);
        gauges.uncovered += u64::from(orphaned && self.has_no_other_replica(record));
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
