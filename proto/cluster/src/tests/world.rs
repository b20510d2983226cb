//! The simulated cluster: its nodes, their clocks, and the event loop in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use callring_base::ids::{Ballot, CallId, Incarnation, MemberId, NodeId};
use callring_base::rng::{Rng, from_seed};
use callring_base::time::{Duration, Instant};

use super::checker::{Log, SafetyChecker, TestOutput};
use super::named_record::{ConfirmedRegistrations, message};
use super::net::{Packet, SimFabric};
use crate::context::MemberShard;
use crate::effect::Effect;
use crate::policy::{AckPolicy, Replication};
use crate::records::{RecordEntry, Replica, Role};
use crate::test_fixtures::alive;
use crate::view::{MemberInfo, MemberState, Metadata, View};
use crate::wire::{self, Ending, RelayPayload};
use crate::{Cluster, Sabotage};

/// The number of events from one check of the gauges to the next.
const GAUGE_CHECK_INTERVAL: u64 = 7;
/// Recounting a larger table that often would dominate its test.
const GAUGE_CHECK_RECORDS_MAX: usize = 100;
pub(super) const MS: Duration = Duration::from_millis(1);

/// A step that ends its call has this bit.
pub(super) const END: u64 = 1 << 63;

/// An input to a node.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Frame(Packet),
    LinkUp(MemberId, u64),
    LinkDown(MemberId, u64),
    /// Membership reports a member's state.
    Learn(MemberId, MemberState),
    /// A node starts or stops draining.
    Drains(NodeId, bool),
    /// A UA's message arrives.
    Message(CallId, u64, Option<u16>),
}

#[derive(Debug)]
pub(super) enum Scheduled {
    Node(usize, MemberId, Event),
    Link(usize, usize),
    Resume(usize, MemberId, Instant),
    Heal(usize, usize),
    Script(usize),
}

pub(super) struct Node {
    pub(super) member: MemberId,
    pub(super) cluster: Option<Cluster<TestOutput>>,
    pub(super) logs: BTreeMap<CallId, Log>,
    /// The offset of the node's clock from simulation time. Clocks are unrelated.
    pub(super) skew: Duration,
    pub(super) paused: bool,
    pub(super) paused_at: Instant,
    pub(super) backlog: Vec<Event>,
    pub(super) sessions: BTreeMap<MemberId, u64>,
    /// The members that it has ever had a link to.
    pub(super) met: BTreeSet<MemberId>,
    pub(super) members: BTreeMap<NodeId, (MemberId, MemberState)>,
    pub(super) drains: BTreeSet<NodeId>,
    /// The loads that members advertise.
    pub(super) loads: BTreeMap<NodeId, u32>,
    pub(super) epoch: u64,
    pub(super) silent: BTreeSet<MemberShard>,
    /// Until this time the node is or was recently paused, and suspecting it costs no fault budget.
    pub(super) excused_until: Instant,
}

/// The response that a UA received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Served,
    NotFound,
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    pub(super) net: SimFabric,
    pub(super) checker: SafetyChecker,
    pub(super) registrations: ConfirmedRegistrations,
    pub(super) policy: Replication,
    pub(super) sabotage: Sabotage,
    due: BTreeMap<(Instant, u64), Scheduled>,
    next_due: u64,
    /// Faults since everything was last repaired.
    pub(super) faults: BTreeSet<String>,
    /// The response to each step, and when it arrived.
    pub(super) responses: BTreeMap<u64, (Response, Instant)>,
    /// Calls that ended at a losing ballot, each with the node to notify.
    pub(super) ended_elsewhere: Vec<(CallId, usize)>,
    /// The CSeq number above which the latest new owner continues.
    pub(super) cseq_floor: u32,
    /// The script's timers that have fired.
    pub(super) woken: Vec<usize>,
    pub(super) verbose: bool,
    pub(super) trace: Vec<(Instant, Option<CallId>, String)>,
    pub(super) events: u64,
    same_instant: u32,
}

impl World {
    pub(super) fn new(count: usize, policy: Replication, seed: u64, sabotage: Sabotage) -> Self {
        let mut bytes = [7; 32];
        bytes[..8].copy_from_slice(&seed.to_be_bytes());
        let mut world = Self {
            now: Instant::START,
            rng: from_seed(bytes),
            nodes: Vec::new(),
            net: SimFabric::new(MS * 2, 30),
            checker: SafetyChecker::default(),
            registrations: ConfirmedRegistrations::default(),
            policy,
            sabotage,
            due: BTreeMap::new(),
            next_due: 0,
            faults: BTreeSet::new(),
            responses: BTreeMap::new(),
            ended_elsewhere: Vec::new(),
            cseq_floor: 0,
            woken: Vec::new(),
            verbose: false,
            trace: Vec::new(),
            events: 0,
            same_instant: 0,
        };
        for nth in 0..count {
            let member = MemberId {
                node: NodeId::of(&format!("node{nth}")),
                incarnation: Incarnation { number: 0, boot: 0 },
            };
            world.nodes.push(Node {
                member,
                cluster: None,
                logs: BTreeMap::new(),
                skew: Duration::ZERO,
                paused: false,
                paused_at: Instant::START,
                backlog: Vec::new(),
                sessions: BTreeMap::new(),
                met: BTreeSet::new(),
                members: BTreeMap::new(),
                drains: BTreeSet::new(),
                loads: BTreeMap::new(),
                epoch: 0,
                silent: BTreeSet::new(),
                excused_until: Instant::START,
            });
        }
        for nth in 0..count {
            world.start(nth, Duration::ZERO);
        }
        world.run_for(MS * 300);
        world
    }

    /// Returns how many concurrent faults the policy tolerates (PROTOCOL.md section 1).
    pub(super) fn budget(&self) -> usize {
        match self.policy.ack {
            AckPolicy::None => 0,
            AckPolicy::One | AckPolicy::Site => 1,
            AckPolicy::All => self.policy.copies - 1,
        }
    }

    // ---- time -----------------------------------------------------------------------------

    pub(super) fn at(&mut self, at: Instant, due: Scheduled) {
        self.next_due += 1;
        self.due.insert((at.max(self.now), self.next_due), due);
    }

    pub(super) fn event(&mut self, nth: usize, after: Duration, event: Event) {
        let member = self.nodes[nth].member;
        self.at(self.now + after, Scheduled::Node(nth, member, event));
    }

    pub(super) fn wake_script(&mut self, after: Duration, nth: usize) {
        self.at(self.now + after, Scheduled::Script(nth));
    }

    pub(super) fn node_now(&self, nth: usize) -> Instant {
        self.now + self.nodes[nth].skew
    }

    fn next_timeout(&self) -> Option<(Instant, usize)> {
        let nodes = self.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| !node.paused)
            .filter_map(|(nth, node)| {
                let deadline = node.cluster.as_ref()?.next_deadline()?;
                Some((deadline - node.skew, nth))
            })
            .min()
    }

    /// Runs the next event if it is due by `until`. Returns whether there was one.
    pub(super) fn step(&mut self, until: Instant) -> bool {
        let due = self.due.first_key_value().map(|((at, _), _)| *at);
        let timeout = self.next_timeout();
        let next = [due, timeout.map(|(at, _)| at)].into_iter().flatten().min();
        let Some(next) = next.filter(|next| *next <= until) else {
            return false;
        };
        if next > self.now {
            self.same_instant = 0;
            self.now = next;
        }
        self.same_instant += 1;
        assert!(
            self.same_instant < 5_000,
            "the cluster spins at {:?}",
            self.now
        );
        self.events += 1;
        match timeout {
            Some((at, nth)) if due.is_none_or(|due| at < due) => {
                let now = self.node_now(nth);
                if let Some(cluster) = &mut self.nodes[nth].cluster {
                    cluster.on_timeout(now);
                }
                self.drain(nth);
            }
            _ => {
                if let Some((_, due)) = self.due.pop_first() {
                    self.dispatch(due);
                }
            }
        }
        true
    }

    pub(super) fn run_for(&mut self, span: Duration) {
        let until = self.now + span;
        while self.step(until) {}
        self.now = until;
    }

    /// Runs until `done` holds, for at most `span`. Returns whether it holds.
    pub(super) fn run_until(&mut self, span: Duration, done: impl Fn(&Self) -> bool) -> bool {
        let until = self.now + span;
        loop {
            if done(self) {
                return true;
            }
            if !self.step(until) {
                self.now = until;
                return done(self);
            }
        }
    }

    fn dispatch(&mut self, due: Scheduled) {
        match due {
            Scheduled::Node(nth, member, event) => {
                let node = &mut self.nodes[nth];
                if node.member != member || node.cluster.is_none() {
                    if let Event::Message(..) = event {
                        self.note(None, || format!("node{nth} is down; a message is lost"));
                    }
                } else if node.paused {
                    node.backlog.push(event);
                } else {
                    self.deliver(nth, event);
                }
            }
            Scheduled::Link(one, other) => self.link(one, other),
            Scheduled::Resume(nth, member, since) => {
                let node = &self.nodes[nth];
                if (node.member, node.paused_at) == (member, since) {
                    self.resume(nth);
                }
            }
            Scheduled::Heal(from, to) => self.heal(from, to),
            Scheduled::Script(nth) => self.woken.push(nth),
        }
    }

    // ---- inputs of a node -----------------------------------------------------------------

    pub(super) fn deliver(&mut self, nth: usize, event: Event) {
        let now = self.node_now(nth);
        let node = &mut self.nodes[nth];
        let Some(cluster) = &mut node.cluster else {
            return;
        };
        match event {
            Event::Frame(packet) => {
                if node.sessions.get(&packet.from) != Some(&packet.session) {
                    let line = || format!("node{nth}: the link of {packet:?} is gone");
                    self.note(None, line);
                    return;
                }
                let (address, frame) = wire::decode(&packet.bytes).expect("a valid frame");
                if self.verbose {
                    let line = format!("node{nth} <- {:?} {frame:?}", packet.from);
                    let key = key_of(&frame);
                    self.trace.push((self.now, key, line));
                }
                cluster.on_frame(packet.from, packet.session, address, frame, now);
            }
            Event::LinkUp(member, session) => {
                node.sessions.insert(member, session);
                node.met.insert(member);
                cluster.on_link_up(member, session, 1, now);
            }
            Event::LinkDown(member, session) => {
                if node.sessions.get(&member) == Some(&session) {
                    node.sessions.remove(&member);
                }
                cluster.on_link_down(member, session, now);
            }
            Event::Learn(member, state) => {
                let known = node.members.get(&member.node).copied();
                let changed = known
                    .is_none_or(|(old, was)| (old.incarnation, was) < (member.incarnation, state));
                if !changed {
                    return;
                }
                node.members.insert(member.node, (member, state));
                node.publish_view(now);
            }
            Event::Drains(id, on) => {
                let changed = if on {
                    node.drains.insert(id)
                } else {
                    node.drains.remove(&id)
                };
                if changed {
                    node.publish_view(now);
                }
            }
            Event::Message(key, step, hint) => {
                let message = message(key, step, node.member);
                cluster.routing().route(key, hint, message, now);
                self.note(Some(key), || format!("node{nth}: routes step {step:x}"));
            }
        }
        self.drain(nth);
    }

    /// Executes a node's effects.
    pub(super) fn drain(&mut self, nth: usize) {
        let now = self.node_now(nth);
        self.count_suspicions(nth);
        while let Some(effect) = self.nodes[nth]
            .cluster
            .as_mut()
            .and_then(|cluster| cluster.poll_effect(now))
        {
            self.execute(nth, effect);
        }
        self.count_suspicions(nth);

        // The gauges that are kept between counts are exact under every fault.
        if self.events.is_multiple_of(GAUGE_CHECK_INTERVAL)
            && let Some(cluster) = &mut self.nodes[nth].cluster
            && cluster.records.len() <= GAUGE_CHECK_RECORDS_MAX
        {
            let expected = cluster.records().recount();
            assert_eq!(cluster.count_gauges(usize::MAX), Some(expected));
        }
    }

    fn execute(&mut self, nth: usize, effect: Effect<TestOutput>) {
        let node = &mut self.nodes[nth];
        let from = node.member;
        match effect {
            Effect::Frame { to, address, frame } => {
                self.send_frame(nth, to, address, frame);
            }
            Effect::Release { key, output, .. } => {
                self.note(Some(key), || format!("node{nth}: RELEASES {output:?}"));
                self.responses
                    .entry(output.step)
                    .or_insert((Response::Served, self.now));
                self.on_release(key, output);
            }
            Effect::Drop { key, output } => {
                self.note(Some(key), || format!("node{nth}: drops {output:?}"));
            }
            Effect::Deliver { key, message } if key.is_name() => self.register(nth, key, message),
            Effect::Activated { key, .. } if key.is_name() => {}
            Effect::Deliver { key, message } => {
                let RelayPayload::Signal { request_id, .. } = message else {
                    unreachable!("the harness sends signals only");
                };
                self.perform(nth, key, request_id);
            }
            Effect::Activated {
                key,
                record,
                cseq_floor,
                ..
            } => {
                self.cseq_floor = cseq_floor;
                assert_eq!(record.ballot.owner, from);
                let log = Log::from_bytes(&record.state);
                self.note(Some(key), || format!("node{nth}: ACTIVATED {record:?}"));
                self.checker.activated(key, record.ballot, &log);
                self.nodes[nth].logs.insert(key, log);
            }
            Effect::HandoverOffered(request) => {
                let now = self.node_now(nth);
                if let Some(cluster) = &mut self.nodes[nth].cluster {
                    cluster.routing().accept_handover(&request, now);
                }
            }
            Effect::Yielded { key } => {
                node.logs.remove(&key);
                self.note(Some(key), || format!("node{nth}: yields"));
            }
            Effect::NotFound { key, message, .. } => {
                let RelayPayload::Signal { request_id, .. } = message else {
                    unreachable!("the harness sends signals only");
                };
                self.note(Some(key), || format!("node{nth}: NOT FOUND {request_id:x}"));
                self.responses
                    .entry(request_id)
                    .or_insert((Response::NotFound, self.now));
                if self.checker.is_established(key) {
                    let what =
                        format!("node{nth} does not find a call that UAs consider established");
                    self.checker.report(key, what);
                }
            }
            Effect::EndedHere { key, ballot } => {
                self.note(Some(key), || {
                    format!("node{nth}: reports the end to {ballot:?}")
                });
                let winner = self
                    .nodes
                    .iter()
                    .position(|node| node.member == ballot.owner);
                self.ended_elsewhere
                    .extend(winner.map(|winner| (key, winner)));
            }
            _ => {} // Call setup has its own tests.
        }
    }

    /// A minimal application: each message is a step, which is applied once and answered through
    /// the gate.
    fn perform(&mut self, nth: usize, key: CallId, step: u64) {
        let now = self.node_now(nth);
        let node = &mut self.nodes[nth];
        let Some(cluster) = &mut node.cluster else {
            return;
        };
        let Some(log) = node.logs.get_mut(&key) else {
            self.checker.report(
                key,
                format!("delivered to node{nth}, which does not run the call"),
            );
            return;
        };
        if !log.ended && !log.steps.contains(&step) {
            log.steps.push(step);
            log.ended = step & END != 0;
            let end = if log.ended {
                Ending::ByEndpoint
            } else {
                Ending::No
            };
            cluster.owned_mut(key).replicate(log.to_bytes(), end, now);
        }
        let ballot = own_ballot(cluster, key);
        let output = TestOutput {
            ballot,
            step,
            log: log.clone(),
        };
        cluster.owned_mut(key).hold(output, false, now);
        self.note(Some(key), || format!("node{nth}: performs {step:x}"));
    }

    /// Starts a call on a node, with `step` as its first step.
    pub(super) fn start_call(&mut self, nth: usize, key: CallId, step: u64) {
        let now = self.node_now(nth);
        let node = &mut self.nodes[nth];
        let Some(cluster) = node.cluster.as_mut().filter(|_| !node.paused) else {
            return;
        };
        cluster.owned_mut(key).register(now);
        node.logs.insert(key, Log::default());
        self.note(Some(key), || format!("node{nth}: starts the call"));
        self.perform(nth, key, step);
        self.drain(nth);
    }

    // ---- the fabric -----------------------------------------------------------------------

    pub(super) fn post(&mut self, from: usize, to: usize, packet: Packet) {
        let arrivals = self
            .net
            .arrivals(from, to, &packet, self.now, &mut self.rng);
        for at in arrivals {
            let event = Event::Frame(packet.clone());
            self.at(at, Scheduled::Node(to, packet.to, event));
        }
    }

    fn link(&mut self, one: usize, other: usize) {
        let up = |node: &Node| node.cluster.is_some();
        if self.net.session(one, other).is_some()
            || !up(&self.nodes[one])
            || !up(&self.nodes[other])
        {
            return;
        }
        if self.net.is_cut(one, other) || self.net.is_cut(other, one) {
            self.at(self.now + MS * 20, Scheduled::Link(one, other));
            return;
        }
        let session = self.net.establish(one, other, self.now + MS);
        for (at, remote) in [(one, other), (other, one)] {
            let member = self.nodes[remote].member;
            self.event(at, MS, Event::LinkUp(member, session));
        }
    }

    // ---- direct manipulation ----

    /// Delivers a frame that no node sent.
    pub(super) fn inject(&mut self, to: usize, from: MemberId, session: u64, frame: &wire::Frame) {
        let (from_shard, to_shard) = (0, 0);
        let address = wire::Address {
            from_shard,
            to_shard,
        };
        let packet = Packet {
            from,
            to: self.nodes[to].member,
            session,
            bytes: wire::encode(address, frame),
        };
        self.deliver(to, Event::Frame(packet));
    }

    /// Gives a node a stale replica, as if it had missed all later changes.
    pub(super) fn restore(&mut self, nth: usize, record: wire::Record) {
        let at = self.node_now(nth);
        let cluster = self.cluster(nth);
        cluster.records.forget_marks();
        let mut entry = RecordEntry::new(at);
        entry.promised = record.ballot;
        let key = record.key;
        entry.role = Role::Replica(Box::new(Replica { record, at }));
        cluster.records.insert(key, entry);
    }

    /// Makes a node replace a replica as if it had found it silent.
    pub(super) fn replace(&mut self, nth: usize, key: CallId, replica: usize) {
        let now = self.node_now(nth);
        let member = self.nodes[replica].member;
        let cluster = self.cluster(nth);
        let shard = cluster.cx.topology.shard_of(member, key);
        cluster.cx.detector.set_silent(shard);
        let owned = cluster
            .records
            .owned_mut(key)
            .expect("this member owns the call");
        owned.repair(&mut cluster.cx, now);
        owned.advance(&mut cluster.cx, now);
        self.drain(nth);
    }
}

/// Returns the ballot at which `cluster` owns the call.
pub(super) fn own_ballot(cluster: &Cluster<TestOutput>, key: CallId) -> Ballot {
    let owned = cluster.records.owned(key);
    owned.map_or(Ballot::default(), |owned| owned.record().ballot)
}

pub(super) fn key_of(frame: &wire::Frame) -> Option<CallId> {
    use wire::Frame;
    match frame {
        Frame::Batch(batch) => batch.records.first().map(|record| record.key),
        Frame::Release(release) => Some(release.key),
        Frame::Locate(locate) => Some(locate.key),
        Frame::Located(located) => Some(located.key),
        Frame::TakeOver(take_over) => Some(take_over.key),
        Frame::Claim(claim) => Some(claim.key),
        Frame::Promise(promise) => Some(promise.key),
        Frame::ClaimRejection(refuse) => Some(refuse.key),
        Frame::HandoverRequest(invite) => Some(invite.key),
        Frame::AntiEntropySummary(_) | Frame::Gaps(_) => Some(CallId::default()),
        Frame::Relay(relay) => Some(relay.key),
        Frame::LateRelay(late) => Some(late.relay.key),
        Frame::NotOwner(not_owner) => Some(not_owner.key),
        // A default key keeps pings out of a call's trace.
        Frame::Ping(_) | Frame::Pong(_) => Some(CallId::default()),
        Frame::Ack(ack) if ack.rejected.is_empty() => Some(CallId::default()),
        Frame::Ack(ack) => ack.rejected.first().map(|refused| refused.key),
        _ => None,
    }
}

impl Node {
    /// Gives the node a new view of its members.
    pub(super) fn publish_view(&mut self, now: Instant) {
        self.epoch += 1;
        let view = Arc::new(view_of(self.epoch, self));
        if let Some(cluster) = self.cluster.as_mut() {
            cluster.on_view(view, now);
        }
    }
}

pub(super) fn view_of(epoch: u64, node: &Node) -> View {
    let members = node.members.values().map(|&(id, state)| {
        let meta = Metadata {
            draining: node.drains.contains(&id.node),
            load: node.loads.get(&id.node).copied().unwrap_or_default(),
            ..Metadata::default()
        };
        MemberInfo {
            state,
            ..alive(id, meta)
        }
    });
    View::new(epoch, node.member, members.collect())
}
