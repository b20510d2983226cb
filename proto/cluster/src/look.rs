//! Looking in from outside: gauges and records, for the command line and for tests. Reads only.

use super::engine::Cluster;
use super::entry::{Entry, Role};
use super::owner::Owned;
use super::stats::Stats;
use super::upkeep::is_heir;
use crate::wire::{Egress, Frame, Members, Record};
use callring_base::ids::{Ballot, CallId, MemberId, NodeId, SHARED, USER, Version};
use callring_base::time::{Duration, Instant};

/// Present values of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Calls owned, ended ones not counted.
    pub owned: u64,
    /// Copies held for others, ended ones not counted.
    pub copies: u64,
    /// Owned calls with fewer live copies than the policy asks for.
    pub under_replicated: u64,
    /// Owned calls that are not answered yet: nobody else has them.
    pub in_setup: u64,
    /// Answered calls that would be lost if this member ended just now: owned ones of which no
    /// other present member has acknowledged all that was told, and copies of an absent owner's
    /// calls that no other present member is listed for.
    pub uncovered: u64,
    /// Outputs at the gate.
    pub held: u64,
    /// Names of users owned.
    pub names: u64,
    /// Those names, and copies of such, that would be lost if this member ended just now.
    pub names_uncovered: u64,
    /// The same two of shared records.
    pub shared: u64,
    /// See above.
    pub shared_uncovered: u64,
}

impl Gauges {
    /// Those of other calls as well.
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
    }
}

/// How a record lies here: what the simulator's judges compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// Whether this member owns the call.
    pub owned: bool,
    /// Whether it is owned and may speak: activated, with a copy to answer for.
    pub active: bool,
    /// The record's ballot.
    pub ballot: Ballot,
    /// The highest ballot promised here.
    pub promised: Ballot,
    /// The record's version.
    pub version: Version,
    /// At its owner: up to where it may be told.
    pub committed: Version,
    /// Who should hold copies.
    pub members: Members,
    /// Who held them before the present change.
    pub old: Members,
    /// The record says that the call has ended.
    pub ended: bool,
    /// The record's owner is gone, or silent to this member.
    pub owner_absent: bool,
    /// Owned, and no other listed member is present.
    pub alone: bool,
}

/// How much a shard's cluster room keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// Calls that are owned or claimed here, or held as copies.
    pub records: usize,
    /// Bare promises and marks.
    pub bare: usize,
    /// Look-ups and routes.
    pub lookups: usize,
    /// Claims that wait for evidence.
    pub claims: usize,
    /// Members with releases that they have not heard for sure.
    pub releases: usize,
    /// Calls that wait for a word of members.
    pub waits: usize,
}

impl<H> Cluster<H> {
    /// How the record of `key` lies here.
    #[must_use]
    pub fn holding(&self, key: CallId) -> Option<Holding> {
        let entry = self.calls.get(key)?;
        let record = entry.record()?;
        let owned = self.calls.owned(key);
        Some(Holding {
            owned: owned.is_some(),
            active: owned.is_some_and(Owned::is_active),
            ballot: record.ballot,
            promised: entry.promised,
            version: record.version,
            committed: owned.map_or(0, Owned::committed),
            members: record.members.clone(),
            old: record.old.clone(),
            ended: record.has_ended(),
            owner_absent: self.ground.is_absent(record.ballot.owner, key),
            alone: owned.is_some_and(|owned| self.has_nobody_else(owned.record())),
        })
    }

    fn has_nobody_else(&self, record: &Record) -> bool {
        let mut others = record.listed().filter(|member| *member != self.ground.me());
        others.all(|member| self.ground.is_absent(member, record.key))
    }

    /// How much is kept here.
    #[must_use]
    pub fn kept(&self) -> Kept {
        let all = self.calls.iter().count();
        let bare = |(_, entry): &(CallId, &Entry<H>)| matches!(entry.role, Role::None);
        let bare = self.calls.iter().filter(bare).count();
        Kept {
            records: all - bare,
            bare,
            lookups: self.lookups.len(),
            claims: self.waiting.len(),
            releases: self.ground.releases_due(),
            waits: self.ground.waits(),
        }
    }

    /// Counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.ground.stats
    }

    /// Present values of the calls in one of so many stretches of the ring, and how many entries
    /// were looked at for them.
    #[must_use]
    pub fn gauges_in(&self, stretch: u8, of: u8) -> (Gauges, usize) {
        let (mut gauges, mut looks) = (Gauges::default(), 0);
        for (key, entry) in self.calls.stretch(stretch, of) {
            looks += 1;
            if !key.is_name() {
                self.gauge(&entry.role, &mut gauges);
            } else if let Some(kind @ (USER | SHARED)) = key.kind() {
                let mut name = Gauges::default();
                self.gauge(&entry.role, &mut name);
                let (owned, uncovered) = match kind {
                    USER => (&mut gauges.names, &mut gauges.names_uncovered),
                    _ => (&mut gauges.shared, &mut gauges.shared_uncovered),
                };
                *owned += name.owned;
                *uncovered += name.uncovered;
            }
        }
        (gauges, looks)
    }

    fn gauge(&self, role: &Role<H>, gauges: &mut Gauges) {
        match role {
            Role::Owned(owned) => self.gauge_owned(owned, gauges),
            Role::Copy(copy) => self.gauge_copy(&copy.record, gauges),
            Role::Claiming(claiming) if claiming.best().is_nothing() => {}
            Role::Claiming(claiming) => self.gauge_copy(claiming.best(), gauges),
            Role::None => {}
        }
    }

    fn gauge_owned(&self, owned: &Owned<H>, gauges: &mut Gauges) {
        let record = owned.record();
        gauges.held += owned.held() as u64;
        if record.has_ended() {
            return;
        }
        gauges.owned += 1;
        // Nobody was told of an answer yet, so none can be lost.
        let unborn = record.key.is_name() && record.state.is_empty();
        let untold = unborn || (owned.is_active() && owned.committed() == 0);
        let early = owned.is_early() && !owned.is_unshared();
        gauges.in_setup += u64::from(untold || early);
        if early {
            return;
        }
        let is_present = |member: &&MemberId| !self.ground.is_absent(**member, record.key);
        let copies = record.members.iter().filter(is_present).count();
        gauges.under_replicated += u64::from(copies + 1 < self.ground.policy().copies);
        let covered = record.listed().any(|member| {
            let has_told = owned.acked(member) >= Some(owned.committed().max(1));
            member != self.ground.me() && has_told && is_present(&&member)
        });
        gauges.uncovered += u64::from(!covered && !untold);
    }

    fn gauge_copy(&self, record: &Record, gauges: &mut Gauges) {
        if record.has_ended() {
            return;
        }
        gauges.copies += 1;
        let orphaned = self.ground.is_absent(record.ballot.owner, record.key);
        let last = || {
            let mut others = record.listed().filter(|member| *member != self.ground.me());
            others.all(|member| self.ground.is_absent(member, record.key))
        };
        gauges.uncovered += u64::from(orphaned && last());
    }

    /// The calls, or the `names`, in one of so many stretches of the ring.
    pub fn keys_in(
        &self,
        (stretch, of): (u8, u8),
        names: bool,
    ) -> impl Iterator<Item = CallId> + '_ {
        let keys = self.calls.stretch(stretch, of).map(|(key, _)| key);
        keys.filter(move |key| key.is_name() == names)
    }

    /// Every record here, and whether it is owned here.
    pub fn records(&self) -> impl Iterator<Item = (CallId, &Record, bool)> + '_ {
        self.calls.iter().filter_map(|(key, entry)| {
            let owned = matches!(entry.role, Role::Owned(_));
            entry.record().map(|record| (key, record, owned))
        })
    }

    /// The record of one call, and whether it is owned here.
    #[must_use]
    pub fn record(&self, key: CallId) -> Option<(&Record, bool)> {
        let entry = self.calls.get(key)?;
        let owned = matches!(entry.role, Role::Owned(_));
        entry.record().map(|record| (record, owned))
    }

    /// Milliseconds since the state that lies here of a call was written.
    #[must_use]
    pub fn state_age_ms(&self, key: CallId, now: Instant) -> u32 {
        match self.calls.role(key) {
            Some(Role::Copy(copy)) => copy.aged(now).age_ms,
            Some(Role::Owned(owned)) => owned.age_ms(now),
            _ => 0,
        }
    }

    /// Outputs that wait for replicas, of all calls.
    #[must_use]
    pub fn held_in_all(&self) -> usize {
        self.ground.held
    }

    /// Whether a copy's owner is absent and this member is first in line for it.
    #[must_use]
    pub fn is_orphan_of_ours(&self, key: CallId) -> bool {
        is_heir(&self.ground, &self.calls, key)
    }

    /// Whether more than half of the last settled view can be heard, this member included. Of two,
    /// one will do. Elsewhere nothing may end for time alone: the others may have taken the call
    /// over, and then their timer is the one that counts.
    #[must_use]
    pub fn holds_majority(&self, key: CallId) -> bool {
        self.ground.holds_majority(key)
    }

    /// Whether another member could get copies of what this one owns, and take it over.
    #[must_use]
    pub fn has_heirs(&self) -> bool {
        let mut members = self.ground.view().live();
        self.ground.policy().copies > 1
            && members.any(|info| info.id != self.ground.me() && info.takes_calls())
    }

    /// Whether too few can be heard to act for the cluster, whichever call it is about.
    #[must_use]
    pub fn is_in_minority(&self) -> bool {
        self.ground.is_in_minority()
    }

    /// Whether this member stood still, or hears nobody, and knows nothing of others yet.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.ground.liveness().is_in_doubt()
    }

    /// Members with a silent shard.
    #[must_use]
    pub fn silent_members(&self) -> Vec<MemberId> {
        let silent = self.ground.liveness().silent();
        let mut members: Vec<MemberId> = silent.map(|seat| seat.member).collect();
        members.dedup();
        members
    }

    /// Smoothed round-trip times, microseconds.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(MemberId, u64)> {
        let micros = |rtt: Duration| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
        let trips = self.ground.round_trips();
        let mut trips: Vec<_> = trips.map(|(member, rtt)| (member, micros(rtt))).collect();
        trips.dedup_by_key(|(member, _)| *member);
        trips
    }

    /// The live member with this node id, if it is linked and not silent: neither its first shard
    /// nor the one that has to do with `key`, which may be the only one that is listened for.
    #[must_use]
    pub fn reachable(&self, node: NodeId, key: Option<CallId>) -> Option<MemberId> {
        let member = self.ground.view().node(node)?.id;
        let first = super::ground::liveness::Seat { member, shard: 0 };
        let linked = self.ground.session_with(first).is_some();
        let seat = key.map_or(first, |key| self.ground.seat(member, key));
        let liveness = self.ground.liveness();
        let silent = liveness.is_silent(first) || liveness.is_silent(seat);
        (self.ground.view().is_live(member) && linked && !silent).then_some(member)
    }

    /// Asks a member for a sign of life, so that [`Cluster::reachable`] soon knows of its death.
    pub fn sound(&mut self, node: NodeId, key: CallId, now: Instant) {
        let member = self.reachable(node, Some(key));
        if let Some(member) = member.filter(|member| *member != self.ground.me()) {
            self.ground.ask_life(member, key, now);
        }
    }

    /// Lets a SIP message leave from another member's socket. It goes to the shard that has to do
    /// with `key`: that one may have brought the request.
    pub fn send_egress(&mut self, member: MemberId, key: Option<CallId>, egress: Egress) {
        let first = super::ground::liveness::Seat { member, shard: 0 };
        let seat = key.map_or(first, |key| self.ground.seat(member, key));
        self.ground.send_shard(seat, Frame::Egress(egress));
    }
}
