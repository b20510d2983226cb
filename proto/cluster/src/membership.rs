//! Cluster membership by SWIM (Das, Gupta, Motivala 2002), implemented with foca.
//!
//! The *fabric* is the set of links between the nodes. Membership knows nothing of calls or
//! records, and only passes members' metadata on. It declares a member `Down`, which is final for
//! that incarnation if this node reaches a majority; see `verdict`. Each shard also has a much
//! faster failure detector of its own, which does not depend on this module.
//!
//! ```text
//!  Alive --no reply---> Suspect --suspicion over, fabric silent too--> Down
//!    ^                     |                                            |
//!    +------refuted--------+     Alive as a new incarnation <--rejoined-+
//! ```

mod absentees;
mod config;
mod identity;
mod outbox;
mod roster;
#[cfg(test)]
mod tests;
mod validate;
mod verdict;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use bytes::Bytes;
use callring_base::ids::{Incarnation, MemberId, NodeId};
use callring_base::rng::Rng;
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};
use foca::{Foca, Member, NoCustomBroadcast, State, Timer};

pub use self::config::{GOSSIP_BYTES_MAX, MembershipConfig};
use self::identity::GossipCodec;
pub use self::identity::{Identity, NAME_BYTES_MAX};
use self::outbox::{KIND_ABSENTEES, KIND_LEAVING, KIND_SWIM, Outbox, datagram};
use self::roster::{Collision, Roster};
use super::context::stall::RECONNECT_TIME;
use super::sabotage::Sabotage;
use super::view::{MemberState, Metadata, View};

/// The maximum number of bytes that foca may put in a datagram.
const SWIM_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(GOSSIP_BYTES_MAX - 1).unwrap();
/// How often old entries are removed from the roster.
const SWEEP_PERIOD: Duration = Duration::from_secs(600);
/// How many Down members are contacted per attempt while this node is alone.
const CONTACTS_WHILE_ALONE: usize = 4;

/// An output of `Membership`.
#[derive(Clone, Debug)]
pub enum MembershipEffect {
    /// Send a datagram. It may be lost, but must not wait for a connection.
    Send {
        /// The fabric address of the receiver.
        to: SocketAddr,
        /// At most [`GOSSIP_BYTES_MAX`].
        bytes: Bytes,
    },
    /// The membership has changed to this view.
    View(Arc<View>),
    /// This node continues as a new incarnation, because it was declared Down while alive or its
    /// name had a higher number than it knew. The others treat its calls as those of a member that
    /// is gone.
    Renamed(MemberId),
}

/// Counters, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipCounts {
    /// Datagrams that were malformed or had a false sender.
    pub refused: u64,
    /// Gossip about incarnations that was ignored as implausible.
    pub implausible: u64,
    /// Names rejected because another name has the same ID.
    pub collisions: u64,
    /// Times that Down was postponed, for example because the member was responding on the fabric.
    pub postponed: u64,
    /// Times that this node had to take a new incarnation number.
    pub renamed: u64,
    /// Errors from foca that its documentation describes as impossible.
    pub faults: u64,
}

/// A timer of membership. `Timer` is the name of foca's own.
#[derive(Clone, Debug)]
enum Alarm {
    Swim(Timer<Identity>),
    /// Contact the seeds, and Down members while this node is alone.
    Join,
    /// Forget members that have long been gone.
    Sweep,
}

/// SWIM membership as a sans-IO state machine over foca. Feed it datagrams and time;
/// [`Membership::poll`] yields datagrams to send and new views.
pub struct Membership {
    foca: Foca<Identity, GossipCodec, Rng, NoCustomBroadcast>,
    config: MembershipConfig,
    roster: Roster,
    /// foca's members, in its order, as last compared with the roster. Most datagrams change
    /// nothing. Cleared when the roster changes in another way.
    last_compared: Vec<Member<Identity>>,
    seeds: Vec<SocketAddr>,
    /// The highest incarnation number accepted from gossip; see [`Membership::set_ceiling`].
    ceiling: u32,
    /// The incarnation in which each node last responded on its link to this node, and when.
    linked: BTreeMap<NodeId, (Incarnation, Instant)>,
    /// This node has left, and ignores all input.
    has_left: bool,
    /// When this node last revoked the Down states that held only in its own view.
    revoked_at: Option<Instant>,
    /// Breaks a rule on purpose in tests.
    sabotage: Sabotage,
    outbox: Outbox,
    /// The alarms, by their time and the order in which they were set.
    alarms: BTreeMap<(Instant, u64), Alarm>,
    /// The number of alarms that have ever been set.
    alarms_set: u64,
    view: Arc<View>,
    effects: VecDeque<MembershipEffect>,
    counts: MembershipCounts,
}

impl Membership {
    /// Creates a node that knows no others. The first effect is a view with only itself.
    #[must_use]
    pub fn new(me: Identity, config: MembershipConfig, rng: Rng, now: Instant) -> Self {
        let roster = Roster::new(me.clone(), now);
        let view = Arc::new(roster.view(1));
        let codec = GossipCodec {
            name: me.name.clone(),
        };

        let mut membership = Self {
            foca: Foca::new(me, config.to_foca(SWIM_BYTES_MAX), rng, codec),
            config,
            roster,
            last_compared: Vec::new(),
            seeds: Vec::new(),
            ceiling: u32::MAX / 2,
            linked: BTreeMap::new(),
            has_left: false,
            revoked_at: None,
            sabotage: Sabotage::default(),
            outbox: Outbox::default(),
            alarms: BTreeMap::new(),
            alarms_set: 0,
            view: view.clone(),
            effects: VecDeque::from([MembershipEffect::View(view)]),
            counts: MembershipCounts::default(),
        };

        membership.set_alarm(now + SWEEP_PERIOD, Alarm::Sweep);
        membership.set_alarm(now + config.join_period, Alarm::Join);
        membership
    }

    /// Breaks a protocol rule on purpose, to check that the tests detect it.
    pub fn sabotage(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Contacts the seeds at once, and again for as long as no member has their address.
    pub fn join(&mut self, seeds: &[SocketAddr], now: Instant) {
        self.seeds = seeds.to_vec();
        if !self.has_left {
            self.contact_seeds();
            self.sync_from_foca(now);
        }
    }

    /// Handles a datagram. `from` is the node that the connection's certificate identifies.
    pub fn handle_gossip(&mut self, from: NodeId, bytes: &[u8], now: Instant) {
        if self.has_left {
            return;
        }

        let accepted = match bytes.split_first() {
            Some((&KIND_SWIM, message)) => self.on_swim(from, message, now),
            Some((&KIND_LEAVING, identity)) => self.on_leaving(from, identity),
            Some((&KIND_ABSENTEES, report)) => self.on_absentees(report, now),
            _ => false,
        };

        self.roster.note_contact(now);
        self.counts.refused += u64::from(!accepted);
        self.sync_from_foca(now);
        if accepted {
            self.revoke_if_marked_down(from, now);
            self.renew_suspicion(from, now);
        }
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.extend_suspicions_after_stall(now);

        // Take the alarms up to and including `now`.
        let later = self.alarms.split_off(&(now + Duration::from_nanos(1), 0));
        let due = std::mem::replace(&mut self.alarms, later);

        let mut timers = Vec::new();
        for alarm in due.into_values() {
            match alarm {
                Alarm::Swim(timer) => timers.push(timer),
                Alarm::Join => self.on_join(now),
                Alarm::Sweep => self.on_sweep(now),
            }
        }

        // foca requires late timers in its own order. The stable sort keeps equal ones in deadline
        // order.
        timers.dyn_sort();
        for timer in timers {
            self.on_timer(timer, now);
        }

        self.sync_from_foca(now);
    }

    /// Returns when [`Membership::handle_timeout`] must next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.alarms.keys().next().map(|(at, _)| *at)
    }

    /// Leaves the cluster gracefully. Only the remaining effects need to be drained afterwards.
    pub fn leave(&mut self, now: Instant) {
        if self.has_left {
            return;
        }
        self.has_left = true;

        let me = self.foca.identity().clone();
        let body = postcard::to_vec(&me).expect("writing to a Vec cannot fail");
        let bytes = datagram(KIND_LEAVING, &body);
        for other in self.roster.live_others() {
            self.outbox.sends.push((other.addr, bytes.clone()));
        }

        let result = self.foca.leave_cluster(&mut self.outbox);
        self.note_fault(result);
        self.drain_outbox(now);

        self.alarms.clear();
        self.roster.set_me(me, MemberState::Left, now);
        self.publish();
    }

    /// Treats a member that is down as one that has left, so that it no longer counts towards the
    /// majority. Returns whether the node is down or has left. It may still rejoin.
    pub fn mark_left(&mut self, node: NodeId, now: Instant) -> bool {
        if self.roster.remove_absentee(node) {
            self.publish();
            return true;
        }

        let is_gone = self
            .view
            .node(node)
            .is_some_and(|info| !info.state.is_live());
        if !is_gone {
            return false;
        }
        let Some(identity) = self.roster.identity(node).cloned() else {
            return false;
        };

        self.roster.set_leaving(&identity);
        if let Ok(true) = self.roster.observe(&identity, MemberState::Down, now) {
            self.publish();
        }
        self.finalise_down(identity);
        true
    }

    /// Sets a member's metadata, as received by gossip. Also used for this node's own.
    pub fn set_metadata(&mut self, member: MemberId, meta: Metadata) {
        if self.roster.set_metadata(member, meta) {
            self.publish();
        }
    }

    /// Notes a frame from `node` on the fabric, which postpones declaring it Down.
    pub fn on_frame_from_node(&mut self, node: NodeId, at: Instant) {
        self.roster.set_received(node, at);
        self.revoke_if_marked_down(node, at);
    }

    /// Returns the highest incarnation number known for `name`, or 0. A joining node requests it to
    /// choose its own.
    #[must_use]
    pub fn highest_incarnation(&self, name: &str) -> u32 {
        self.roster.highest_incarnation(name)
    }

    /// Returns this node's identity in gossip.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns the counters since the start.
    #[must_use]
    pub fn counts(&self) -> MembershipCounts {
        self.counts
    }

    /// Returns the next effect. Drain the effects after every input.
    pub fn poll(&mut self) -> Option<MembershipEffect> {
        self.effects.pop_front()
    }

    /// Passes a timer to foca, unless it would declare a member Down without sufficient evidence.
    fn on_timer(&mut self, timer: Timer<Identity>, now: Instant) {
        if let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = &timer
        {
            // Drop the timer if the member has refuted this suspicion. foca 2.0 would make it take
            // a new identity regardless.
            let suspect = Member::new(member_id.clone(), *incarnation, State::Suspect);
            if !self.foca.iter_members().any(|member| *member == suspect) {
                return;
            }

            if self.may_be_alive(member_id, now) || self.has_just_revoked(now) {
                self.counts.postponed += 1;
                return self.postpone_down(timer, now);
            }
            // Without a majority, this node may be the one that is cut off. The member is then Down
            // only in this view, and foca keeps it as a suspect (PROTOCOL.md rule 37).
            if !self.has_majority(now) {
                self.mark_down(member_id, now);
                return self.postpone_down(timer, now);
            }
        }

        let result = self.foca.handle_timer(timer, &mut self.outbox);
        self.note_fault(result);
    }

    /// Returns whether the suspect has responded on the fabric recently, or this node seems to be
    /// the one that is cut off.
    fn may_be_alive(&self, suspect: &Identity, now: Instant) -> bool {
        let window = self.config.contact_window();
        let received = self.roster.received(suspect.member().node);
        received.is_some_and(|at| now.since(at) <= window)
            || self.roster.seems_isolated(window, now)
    }

    /// Sets a suspicion timer again, for one probe period.
    fn postpone_down(&mut self, timer: Timer<Identity>, now: Instant) {
        let is_duplicate = |alarm: &Alarm| matches!(alarm, Alarm::Swim(other) if *other == timer);
        if !self.alarms.values().any(is_duplicate) {
            self.set_alarm(now + self.config.probe_period, Alarm::Swim(timer));
        }
    }

    /// Extends suspicion timers after a local stall, during which refutations were missed.
    fn extend_suspicions_after_stall(&mut self, now: Instant) {
        let due = self.next_deadline().unwrap_or(now);
        if now.since(due) < self.config.probe_rtt {
            return;
        }

        // Links may have been lost, and more refutations with them (PROTOCOL.md rule 26).
        let missed = now.since(due) + now.since(due).min(RECONNECT_TIME);
        self.alarms = std::mem::take(&mut self.alarms)
            .into_iter()
            .map(|((at, sequence), alarm)| {
                let is_suspicion = matches!(alarm, Alarm::Swim(Timer::ChangeSuspectToDown { .. }));
                let delay = if is_suspicion { missed } else { Duration::ZERO };
                ((at + delay, sequence), alarm)
            })
            .collect();
    }

    /// Contacts the seeds and, while no other member is live, the most recent Down members.
    fn on_join(&mut self, now: Instant) {
        self.contact_seeds();

        let is_alone = self.roster.live_others().next().is_none();
        if is_alone {
            // With no live member foca stops its timers, including the one that contacts Down
            // members.
            for down in self
                .roster
                .down_latest_first()
                .into_iter()
                .take(CONTACTS_WHILE_ALONE)
            {
                self.announce_to(down);
            }
        }

        let period = if is_alone {
            self.config.join_period
        } else {
            self.config.announce_period
        };
        self.set_alarm(now + period, Alarm::Join);
    }

    /// Announces this node to each seed that is not a live member.
    fn contact_seeds(&mut self) {
        let me = self.foca.identity().addr;
        let is_member =
            |seed: SocketAddr| self.roster.live_others().any(|other| other.addr == seed);
        let unknown: Vec<SocketAddr> = self
            .seeds
            .iter()
            .copied()
            .filter(|&seed| seed != me && !is_member(seed))
            .collect();

        for seed in unknown {
            self.announce_to(Identity::anonymous(seed));
        }
    }

    fn announce_to(&mut self, other: Identity) {
        let result = self.foca.announce(other, &mut self.outbox);
        self.note_fault(result);
    }

    fn on_sweep(&mut self, now: Instant) {
        self.forget(now);
        self.publish();
        self.set_alarm(now + SWEEP_PERIOD, Alarm::Sweep);
    }

    /// Removes the nodes that have long been gone, from both the roster and foca.
    fn forget(&mut self, now: Instant) {
        self.last_compared.clear();
        for gone in self.roster.forget(now) {
            self.linked.remove(&gone.member().node);
            self.finalise_down(gone.clone());
            let result = self
                .foca
                .handle_timer(Timer::RemoveDown(gone), &mut self.outbox);
            self.note_fault(result);
        }
    }

    /// Copies foca's changes into the roster, the alarms and the effects. It compares all members,
    /// because foca's notifications omit suspicion and do not always cover a change of identity.
    fn sync_from_foca(&mut self, now: Instant) {
        if self.has_left {
            return;
        }

        let mut changed = self.update_incarnation(now);
        let mut collisions = 0;
        let mut has_returned = false;
        for (index, member) in self.foca.iter_membership_state().enumerate() {
            // Skip the members that have not changed since the last comparison.
            match self.last_compared.get_mut(index) {
                Some(compared) if compared == member => continue,
                Some(compared) => compared.clone_from(member),
                None => self.last_compared.push(member.clone()),
            }

            if member.id().name == self.foca.identity().name {
                continue;
            }
            let state = match member.state() {
                State::Alive => MemberState::Alive,
                State::Suspect => MemberState::Suspect,
                State::Down => MemberState::Down,
            };
            has_returned |= state == MemberState::Alive && self.roster.has_returned(member.id());
            match self.roster.observe(member.id(), state, now) {
                Ok(is_change) => changed |= is_change,
                Err(Collision(accepted)) => {
                    collisions += 1;
                    let refused = &member.id().name;
                    tracing::warn!(
                        %refused,
                        by = %accepted,
                        "two node names hash to the same ID; rename one of the nodes"
                    );
                }
            }
        }

        self.counts.collisions += collisions;
        if has_returned {
            self.revoked_at = Some(now);
            self.revoke_verdicts(now);
        }
        if changed {
            self.forget(now);
            self.publish();
        }

        self.drain_outbox(now);
    }

    /// Moves to a higher incarnation if the others know one, and reports a change of identity,
    /// which foca also makes when this node is declared Down. Returns whether there was one.
    fn update_incarnation(&mut self, now: Instant) -> bool {
        let me = self.foca.identity().clone();
        let highest = self
            .foca
            .iter_membership_state()
            .filter(|member| member.id().name == me.name)
            .map(|member| member.id().incarnation)
            .max();
        // The others remember a higher incarnation of this name, and would ignore this one.
        if let Some(highest) = highest
            && highest > me.incarnation
            && let Some(number) = highest.number.checked_add(1)
        {
            let result = self
                .foca
                .change_identity(me.raised_to(number), &mut self.outbox);
            self.note_fault(result);
        }

        let me = self.foca.identity().clone();
        if me.member() == self.view.me {
            return false;
        }

        // foca treats a changed identity as disconnected until the next message. This makes it
        // check again.
        let broadcast = true;
        let result = self
            .foca
            .apply_many(std::iter::empty(), broadcast, &mut self.outbox);
        self.note_fault(result);

        self.counts.renamed += 1;
        tracing::info!(
            incarnation = me.incarnation.number,
            "continuing with a new incarnation"
        );
        self.effects
            .push_back(MembershipEffect::Renamed(me.member()));

        self.last_compared.clear();
        self.revoke_verdicts(now);
        self.roster.set_me(me, MemberState::Alive, now);
        true
    }

    /// Builds a new view and emits it, replacing one that has not been polled yet.
    fn publish(&mut self) {
        self.view = Arc::new(self.roster.view(self.view.epoch + 1));
        if matches!(self.effects.back(), Some(MembershipEffect::View(_))) {
            self.effects.pop_back();
        }
        self.effects
            .push_back(MembershipEffect::View(self.view.clone()));
    }

    /// Turns foca's buffered datagrams into effects, and its timers into alarms.
    fn drain_outbox(&mut self, now: Instant) {
        let me = self.foca.identity().addr;
        for (to, bytes) in std::mem::take(&mut self.outbox.sends) {
            // foca remembers this node's earlier incarnations as Down, and tries to contact them.
            if to != me {
                self.effects.push_back(MembershipEffect::Send { to, bytes });
            }
        }
        for (after, timer) in std::mem::take(&mut self.outbox.timers) {
            self.set_alarm(now + after, Alarm::Swim(timer));
        }
    }

    fn set_alarm(&mut self, at: Instant, alarm: Alarm) {
        self.alarms_set += 1;
        self.alarms.insert((at, self.alarms_set), alarm);
    }

    /// Passes a member's new state to foca, which gossips it to the others.
    fn gossip_state(&mut self, member: Member<Identity>) {
        let broadcast = true;
        let result = self
            .foca
            .apply_many(std::iter::once(member), broadcast, &mut self.outbox);
        self.note_fault(result);
    }

    /// Counts and logs an error from foca.
    fn note_fault(&mut self, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            self.counts.faults += 1;
            tracing::warn!(%error, "cannot apply a membership update; ignoring it");
        }
    }
}
