//! Inspection of a shard's cluster state: gauges, records and reachability, for the shard, the
//! command line and tests.
//!
//! A *gauge* counts what the shard has now, and is computed by scanning the record table. So that
//! no single scan takes long, the ring is divided into equal ranges of positions, called
//! *segments*, which can be scanned one at a time. A key for which `is_name` holds belongs to a
//! named record (NAMES.md), such as a user's registrations, and is counted apart from calls.
//!
//! The table in `context/mod.rs` defines the predicates about members and the majority.

use crate::context::MemberShard;
use crate::context::stall::RECONNECT_TIME;
use crate::dispatch::Cluster;
use crate::owner::OwnedCall;
use crate::records::Role;
use crate::stats::Stats;
use crate::wire::{Members, Record};
use callring_base::ids::{Ballot, CallId, MemberId, NodeId, SHARED, SUBSCRIPTION, USER, Version};
use callring_base::time::{Duration, Instant};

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

/// The sizes of a shard's cluster tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableSizes {
    /// Records that are owned, claimed or replicated here.
    pub records: usize,
    /// Entries without a record, which hold only a promised ballot or the mark of a dropped
    /// replica.
    pub bare: usize,
    /// Lookups and cached routes.
    pub lookups: usize,
    /// Calls for which another member's claim waits until this member has checked the owner.
    pub claims: usize,
    /// Shards of other members that have yet to confirm a permission to drop a replica.
    pub releases: usize,
    /// Calls that wait for a member to respond.
    pub waits: usize,
}

impl<HeldOutput> Cluster<HeldOutput> {
    /// Returns the local status of the record of `key`.
    #[must_use]
    pub fn record_status(&self, key: CallId) -> Option<RecordStatus> {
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

    /// Returns the sizes of the tables.
    #[must_use]
    pub fn table_sizes(&self) -> TableSizes {
        let all = self.records.iter().count();
        let bare = self
            .records
            .iter()
            .filter(|(_, entry)| matches!(entry.role, Role::None))
            .count();

        TableSizes {
            records: all - bare,
            bare,
            lookups: self.lookups.len(),
            claims: self.deferred_claims.len(),
            releases: self.cx.streams.releases.due(self.cx.view()),
            waits: self.cx.waiters.count(|_| true),
        }
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.cx.stats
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
    pub fn keys_in(&self, segment: (u8, u8), names: bool) -> impl Iterator<Item = CallId> + '_ {
        let (index, count) = segment;
        self.records
            .segment(index, count)
            .map(|(key, _)| key)
            .filter(move |key| key.is_name() == names)
    }

    /// Returns every local record, and whether this member owns it.
    pub fn records(&self) -> impl Iterator<Item = (CallId, &Record, bool)> + '_ {
        self.records.iter().filter_map(|(key, entry)| {
            let owned = matches!(entry.role, Role::Owned(_));
            entry.record().map(|record| (key, record, owned))
        })
    }

    /// Returns the record of a call, and whether this member owns it.
    #[must_use]
    pub fn record(&self, key: CallId) -> Option<(&Record, bool)> {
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

    /// Returns the number of outputs held for all calls.
    #[must_use]
    pub fn held_total(&self) -> usize {
        self.cx.held_outputs
    }

    /// Returns whether the record's owner is unreachable, and this member is the first reachable
    /// replica, which should take over.
    #[must_use]
    pub fn is_successor_of(&self, key: CallId) -> bool {
        self.records.is_successor(key, &self.cx)
    }

    /// Returns whether more than half of the members respond, counting this one. The count uses the
    /// last view in which all members responded. One of two is enough. Without a majority no timer
    /// may end a call, because another member may have taken it over.
    #[must_use]
    pub fn holds_majority(&self, key: CallId) -> bool {
        self.cx.holds_majority(key)
    }

    /// Returns whether another member could replicate this member's calls and take them over.
    #[must_use]
    pub fn has_successors(&self) -> bool {
        self.cx.policy.copies > 1
            && self
                .cx
                .view()
                .live()
                .any(|info| info.id != self.cx.me() && info.takes_calls())
    }

    /// Returns whether too few members respond to act for the cluster, regardless of the call. One
    /// of two members is not in a minority in this sense; `may_be_split` covers that case.
    #[must_use]
    pub fn is_in_minority(&self) -> bool {
        self.cx.is_in_minority()
    }

    /// Returns whether this member has recently stalled or received nothing, and still gives the
    /// others time to respond before it takes them for failed (PROTOCOL.md rule 26).
    #[must_use]
    pub fn is_in_grace_period(&self) -> bool {
        self.cx.detector.is_in_grace_period()
    }

    /// Returns whether this member has just resumed after a stall so long that other members may
    /// have responded to the requests in its buffers (PROTOCOL.md rule 26).
    #[must_use]
    pub fn may_have_stale_requests(&self, now: Instant) -> bool {
        self.setup.has_resumed_within(RECONNECT_TIME, now) && self.cx.view().members().len() > 1
    }

    /// Returns the members that have a *silent* shard: one whose reply to this member is overdue.
    #[must_use]
    pub fn silent_members(&self) -> Vec<MemberId> {
        let mut members: Vec<MemberId> = self
            .cx
            .detector
            .silent()
            .map(|shard| shard.member)
            .collect();
        members.dedup();
        members
    }

    /// Returns each member's smoothed round-trip time in microseconds.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(MemberId, u64)> {
        let micros = |rtt: Duration| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
        let trip = |to: MemberShard| Some((to.member, micros(self.cx.detector.rtt(to)?)));
        let mut trips: Vec<_> = self.cx.streams.shards().filter_map(trip).collect();
        trips.dedup_by_key(|(member, _)| *member);
        trips
    }

    /// Returns the live member on `node`, if it responds on its link or through a third member.
    /// Both its first shard and the shard for `key` are checked, because the latter may be the only
    /// one that is being probed.
    #[must_use]
    pub fn reachable(&self, node: NodeId, key: Option<CallId>) -> Option<MemberId> {
        let member = self.cx.view().node(node)?.id;
        let first = MemberShard::first(member);
        let shard = key.map_or(first, |key| self.cx.topology.shard_of(member, key));

        let is_linked = self.cx.streams.session(first).is_some()
            || self.cx.paths.witness(shard, &self.cx.detector).is_some();
        let is_silent = self.cx.is_cut_off(first) || self.cx.is_cut_off(shard);

        (self.cx.view().is_live(member) && is_linked && !is_silent).then_some(member)
    }

    /// Pings a member, so that [`Cluster::reachable`] soon reflects a failure.
    pub fn ping(&mut self, node: NodeId, key: CallId, now: Instant) {
        if let Some(member) = self.reachable(node, Some(key)) {
            self.cx.ping_and_watch(member, key, now);
        }
    }
}
