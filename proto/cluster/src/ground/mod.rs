//! The ground that every part of the room stands on: who this member is, whom it sees and hears,
//! what it sends and when it wants to be woken. To it a call is a name, a place on the ring, and
//! somebody who waits.
//!
//! | file | what |
//! |---|---|
//! | here | who is where and whether he is there, sending, deadlines |
//! | `links` | links come and go, and what is said on them |
//! | `lane` | the replication log to one shard of a member |
//! | `batch` | what lanes carry, formed at the last moment |
//! | `release` | copies that may go: it is said until it has been heard |
//! | `evidence` | signs of life are asked for, and calls wait for them |
//! | `waiting` | which calls wait for whom, and which are looked at next |
//! | `liveness` | silence: who has owed an answer for too long |
//! | `missed` | holders say when they have found us silent |
//! | `doubt` | standstills: when nothing is known of others |
//! | `majority` | whether those that are heard are most |
//! | `partition_ends` | ended calls that an unreachable member may still have |
//! | `taken` | whose calls were taken over, as a line in the log |

mod batch;
pub(super) mod doubt;
mod evidence;
pub(super) mod lane;
mod links;
pub(super) mod liveness;
mod majority;
mod missed;
mod partition_ends;
pub(super) mod release;
mod taken;
mod waiting;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::lane::{Applied, Lane};
use self::liveness::{Liveness, Seat};
use super::effect::Effect;
use super::entry::{Brought, Queue};
use super::names::Kinds;
use super::policy::Replication;
use super::sabotage::{Break, Sabotage};
use super::stats::Stats;
use super::view::View;
use super::work::{Agenda, Work};
use crate::wire::{Address, Ending, Frame, Members};
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::rng::Rng;
use callring_base::time::{Duration, Instant};

/// A deadline of the room. Stale ones are harmless: whoever wakes looks again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wake {
    /// Look at a call again: claim, look-up, orphaned promise.
    Key(CallId),
    /// A tombstone may go.
    Purge(CallId),
    /// Go on repairing replicas.
    Sweep,
    /// Keep the evidence about members warm.
    Pings,
    /// Go on handing calls over.
    HandOver,
    /// Go on adopting orphans.
    Adopt,
    /// Compare the next stretch of the ring with those that hold copies.
    Digest,
    /// Go on moving copies to where the ring wants them.
    Rebalance,
    /// Some calls are offered to members that own few.
    Balance,
    /// Look after births and what belongs to them.
    Births,
    /// Say whose calls were taken over.
    Taken,
    /// Go on sending what newly linked members lack.
    Resend,
    /// Go on looking at calls that have waited for members.
    Roused,
    /// Go on offering what copies of names have.
    Offers,
    /// Look for names in which nothing lives.
    Fade,
    /// Ask what look-ups have gathered.
    Questions,
    /// Query the members about records from the store.
    Recovery,
    /// Report ended calls to members that have returned from a partition.
    PartitionEnds,
}

/// What has changed with a view.
#[derive(Debug)]
pub(super) struct Change {
    /// Somebody has come.
    pub(super) came: bool,
    /// Positions lie with other members than before.
    pub(super) moved: bool,
    /// Members that are gone, and had links.
    pub(super) gone: BTreeSet<MemberId>,
}

/// What every part of the room stands on. `H` is whatever the caller holds at the gate.
#[derive(Debug)]
pub(super) struct Ground<H> {
    me: MemberId,
    shard: u16,
    policy: Replication,
    /// What names say.
    kinds: &'static dyn Kinds,
    sabotage: Sabotage,
    view: Arc<View>,
    previous: Arc<View>,
    shards: BTreeMap<MemberId, u16>,
    settled: majority::Settled,
    /// Members whose port was found closed since they were last heard.
    port_closed: BTreeSet<MemberId>,
    partition_ends: partition_ends::PartitionEnds,
    /// When membership last declared us down while we lived: copies from before may be stale.
    renamed_at: Option<Instant>,
    /// Since when no other member is known.
    lonely_since: Option<Instant>,
    liveness: Liveness,
    trusts: missed::Trusts,
    /// When anything here ran last.
    ran_at: Instant,
    lanes: BTreeMap<Seat, Lane>,
    /// When the first of them is due that has only records which nobody waits for.
    lingering: Option<Instant>,
    applied: BTreeMap<Seat, Applied>,
    releases: release::Releases,
    /// Calls to look at again when a seat is heard or falls silent.
    watch: waiting::Waiting,
    wakes: BTreeSet<(Instant, Wake)>,
    /// Turns that are due.
    armed: BTreeSet<Wake>,
    agenda: Agenda,
    effects: VecDeque<Effect<H>>,
    taken: taken::Taken,
    /// Outputs that all gates hold.
    pub(super) held: usize,
    /// Somebody wants to hear of [`Effect::Outbid`].
    pub(super) tells_outbid: bool,
    pub(super) stats: Stats,
    pub(super) rng: Rng,
}

impl<H> Ground<H> {
    /// A shard that knows only itself.
    pub(super) fn new(
        (view, shard): (Arc<View>, u16),
        policy: Replication,
        kinds: &'static dyn Kinds,
        rng: Rng,
    ) -> Self {
        Self {
            me: view.me,
            shard,
            liveness: Liveness::new(policy.silence),
            trusts: missed::Trusts::new(),
            policy,
            kinds,
            sabotage: Sabotage::default(),
            previous: Arc::clone(&view),
            view,
            shards: BTreeMap::new(),
            settled: majority::Settled::default(),
            port_closed: BTreeSet::new(),
            partition_ends: partition_ends::PartitionEnds::default(),
            renamed_at: None,
            lonely_since: None,
            ran_at: Instant::START,
            lanes: BTreeMap::new(),
            lingering: None,
            applied: BTreeMap::new(),
            releases: release::Releases::default(),
            watch: waiting::Waiting::default(),
            wakes: BTreeSet::new(),
            armed: BTreeSet::new(),
            agenda: Agenda::default(),
            effects: VecDeque::new(),
            taken: taken::Taken::default(),
            held: 0,
            tells_outbid: false,
            stats: Stats::default(),
            rng,
        }
    }

    pub(super) fn sabotage(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Whether a test has broken this rule.
    pub(super) fn breaks(&self, rule: Break) -> bool {
        self.sabotage.breaks(rule)
    }

    /// This member.
    pub(super) fn me(&self) -> MemberId {
        self.me
    }

    pub(super) fn policy(&self) -> &Replication {
        &self.policy
    }

    /// What names say.
    pub(super) fn kinds(&self) -> &'static dyn Kinds {
        self.kinds
    }

    pub(super) fn view(&self) -> &View {
        &self.view
    }

    /// The view before the present one: some may still go by it.
    pub(super) fn previous(&self) -> &View {
        &self.previous
    }

    /// What is known of who is silent.
    pub(super) fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    #[cfg(test)]
    pub(super) fn liveness_mut(&mut self) -> &mut Liveness {
        &mut self.liveness
    }

    /// Since when no other member is known.
    pub(super) fn lonely_since(&self) -> Option<Instant> {
        self.lonely_since
    }

    /// Membership or metadata changed.
    pub(super) fn look_around(&mut self, view: Arc<View>, now: Instant) -> Change {
        self.previous = std::mem::replace(&mut self.view, view);
        self.port_closed
            .retain(|one| self.view.member(*one).is_some());
        let known = |member| self.previous.is_live(member);
        let came = !self.view.live().all(|info| known(info.id));
        self.lonely_since = if self.view.live().all(|info| info.id == self.me) {
            self.lonely_since.or(Some(now))
        } else {
            None
        };
        let linked = self.lanes.keys().map(|seat| seat.member);
        Change {
            came,
            // Most views only tell somebody's load: they move nothing and must cost nothing.
            moved: places(&self.view) != places(&self.previous),
            gone: linked.filter(|one| self.view.is_gone(*one)).collect(),
        }
    }

    // ---- other lives ----------------------------------------------------------------------

    /// Membership gave this member up while it lived: it goes on under this name.
    pub(super) fn rename(&mut self, me: MemberId, now: Instant) {
        self.me = me;
        self.renamed_at = Some(now);
    }

    /// Rule 22: whether what came to lie here at this time may have missed anything, for we have
    /// been given up for dead since.
    pub(super) fn may_be_stale(&self, at: Instant) -> bool {
        self.renamed_at.is_some_and(|renamed| at <= renamed)
    }

    /// This member, for an earlier life of its node: records may list that one, and its copies are
    /// ours.
    pub(super) fn living(&self, member: MemberId) -> MemberId {
        let ours = self.renamed_at.is_some() && member.node == self.me.node;
        if ours { self.me } else { member }
    }

    // ---- who is where, and there ----------------------------------------------------------

    /// The shard of `member` that has to do with `key`.
    pub(super) fn seat(&self, member: MemberId, key: CallId) -> Seat {
        let known = self.shards.get(&member).copied();
        let shards = known.or_else(|| self.view.member(member).map(|info| info.meta.shards));
        Seat {
            member,
            shard: key.shard(shards.unwrap_or(1)),
        }
    }

    /// Gone for good by membership's word, or silent by our own evidence.
    pub(super) fn is_absent(&self, member: MemberId, key: CallId) -> bool {
        self.view.is_gone(member) || self.liveness.is_silent(self.seat(member, key))
    }

    /// Linked, and not silent.
    pub(super) fn is_present(&self, member: MemberId, key: CallId) -> bool {
        self.session(member, key).is_some() && !self.is_absent(member, key)
    }

    /// Whether `member` may well live, though nothing is heard of it yet: it is waited for.
    pub(super) fn is_awaited(&self, member: MemberId, key: CallId) -> bool {
        !self.view.is_gone(member) && self.liveness.is_doubted(self.seat(member, key))
    }

    /// Present, or waited for.
    pub(super) fn may_answer(&self, member: MemberId, key: CallId) -> bool {
        self.is_present(member, key) || self.is_awaited(member, key)
    }

    /// By membership's word, or membership has forgotten it.
    pub(super) fn is_gone_for_good(&self, seat: Seat) -> bool {
        let linked = self.session_with(seat).is_some();
        let forgotten = self.view.node(seat.member.node).is_none() && !linked;
        forgotten || self.view.is_gone(seat.member)
    }

    /// Rule 3: the ring only proposes. Those of `keep` that are present stay.
    pub(super) fn propose(&self, key: CallId, keep: &Members) -> Members {
        let count = self.policy.copies.saturating_sub(1);
        let mut members: Members = keep
            .iter()
            .copied()
            .filter(|member| !self.is_absent(*member, key))
            .collect();
        members.truncate(count);
        let missing = count.saturating_sub(members.len());
        let avoid = |member| members.contains(&member) || self.is_absent(member, key);
        let fresh = self.proposed(key, missing, avoid);
        members.extend(fresh);
        // Last: the ring proposes one abroad first, whoever is listed, and that would make two.
        if let Some(abroad) = self.lacking_abroad(key, &members) {
            members.insert(0, abroad);
            members.truncate(count);
        }
        members
    }

    /// Rule 32: who could hold a copy in another site, if none of these members is in one. Names
    /// lie where the ring has them, which is in several.
    pub(super) fn lacking_abroad(&self, key: CallId, members: &Members) -> Option<MemberId> {
        let is_abroad = |member: &MemberId| self.view.is_abroad(*member);
        if !self.view.has_sites() || key.is_name() || members.iter().any(is_abroad) {
            return None;
        }
        let avoid = |member| !is_abroad(&member) || self.is_absent(member, key);
        self.proposed(key, 1, avoid).first().copied()
    }

    /// Rule 2: ballot before version.
    pub(super) fn is_newer(&self, one: (Ballot, Version), other: (Ballot, Version)) -> bool {
        if self.breaks(Break::VersionBeforeBallot) {
            return (one.1, one.0) > (other.1, other.0);
        }
        one > other
    }

    /// How long whoever fenced us off may take until its record shows (rule 15).
    pub(super) fn orphan_after(&self) -> Duration {
        self.policy.silence * 2
    }

    // ---- what follows ---------------------------------------------------------------------

    /// Leaves something to another part of the room.
    pub(super) fn then(&mut self, work: Work) {
        self.agenda.add(work);
    }

    /// Leaves messages to be brought to the owner of a call.
    pub(super) fn bring_all(&mut self, key: CallId, queue: Vec<Brought>) {
        for brought in queue {
            self.then(Work::Bring {
                key,
                hint: None,
                brought,
                paced: false,
            });
        }
    }

    /// Leaves a call to be claimed that nobody has asked for.
    pub(super) fn claim(&mut self, key: CallId, invited_by: Option<MemberId>) {
        self.then(Work::Claim {
            key,
            queue: Queue::default(),
            invited_by,
        });
    }

    /// What is to be done next.
    pub(super) fn next_work(&mut self) -> Option<Work> {
        self.agenda.next()
    }

    // ---- out ------------------------------------------------------------------------------

    pub(super) fn effect(&mut self, effect: Effect<H>) {
        self.effects.push_back(effect);
    }

    /// Takes back what [`Ground::wake_at`] was told.
    pub(super) fn call_off(&mut self, at: Instant, wake: Wake) {
        self.wakes.remove(&(at, wake));
    }

    /// Rule 22: an end on a phone's word, at a ballot that lost, is news for the one that won. What
    /// only time ended is forgotten.
    pub(super) fn say_ended(&mut self, key: CallId, ending: Ending, ballot: Ballot) {
        if ending == Ending::ByPhone && ballot.owner != self.me {
            self.effect(Effect::EndedHere { key, ballot });
        }
    }

    /// Rule 29: a record goes for what is owned at `ballot`.
    pub(super) fn say_outbid(&mut self, former: &crate::wire::Record, ballot: Ballot) {
        if self.tells_outbid && former.ballot < ballot && !former.key.is_name() {
            let former = Box::new(former.clone());
            self.effect(Effect::Outbid { former, ballot });
        }
    }

    pub(super) fn poll_effect(&mut self) -> Option<Effect<H>> {
        self.effects.pop_front()
    }

    /// Whether all effects have been taken.
    pub(super) fn is_drained(&self) -> bool {
        self.effects.is_empty()
    }

    /// Sends a frame about `key` to the shard of `to` that has to do with it.
    pub(super) fn send(&mut self, to: MemberId, key: CallId, frame: Frame) {
        self.send_shard(self.seat(to, key), frame);
    }

    pub(super) fn send_shard(&mut self, to: Seat, frame: Frame) {
        // Rule 26: the others are to go on without one that hears nobody.
        if !self.liveness.is_deaf() {
            self.send_anyway(to, frame);
        }
    }

    fn send_anyway(&mut self, to: Seat, frame: Frame) {
        let address = Address {
            from_shard: self.shard,
            to_shard: to.shard,
        };
        self.effect(Effect::Frame {
            to: to.member,
            address,
            frame,
        });
    }

    // ---- time -----------------------------------------------------------------------------

    pub(super) fn wake_at(&mut self, at: Instant, wake: Wake) {
        self.wakes.insert((at, wake));
    }

    /// The same, of something that goes on in turns: the next one stands, whenever it is. Whether
    /// there was none.
    pub(super) fn arm(&mut self, at: Instant, turn: Wake) -> bool {
        let first = self.armed.insert(turn);
        if first {
            self.wake_at(at, turn);
        }
        first
    }

    /// What is due, one after another.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<Wake> {
        let (at, _) = self.wakes.first()?;
        if *at > now {
            return None;
        }
        let (_, wake) = self.wakes.pop_first()?;
        self.armed.remove(&wake);
        Some(wake)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let wake = self.wakes.first().map(|(at, _)| *at);
        let silence = self.liveness.next_deadline();
        // A last look before somebody is found silent: whoever misses it stood still himself.
        let look = silence.map(|at| at - self.policy.silence / 4);
        let look = look.filter(|at| *at > self.ran_at);
        // Who hears nobody says nothing.
        let lingering = self.lingering.filter(|_| !self.liveness.is_deaf());
        [wake, silence, look, lingering].into_iter().flatten().min()
    }
}

/// All of a view that decides where positions lie.
fn places(view: &View) -> Vec<impl PartialEq + '_> {
    let members = view.live().map(|info| {
        let meta = &info.meta;
        (
            info.id,
            meta.weight,
            meta.role,
            meta.draining,
            info.known,
            [&*meta.site, &*meta.zone],
        )
    });
    members.collect()
}
