//! The cluster: nodes that crash, start and recover, the links between them, and their outputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::app::Apps;
use callring_proto::base::ids::{CallId, Incarnation, MemberId, NodeId};
use callring_proto::base::rng::{Rng, from_seed};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::cold_start::ColdStartState;
use callring_proto::cluster::membership::{Membership, MembershipConfig, MembershipEffect};
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::recovery::{Evidence, missing_nodes, others_serve};
use callring_proto::cluster::view::Metadata;
use callring_proto::io::{ControlRequest, ControlResponse, Input, Output, UserFilter};
use callring_proto::shard::{Shard, ShardConfig};
use callring_proto::wire;
use rand::RngExt as _;

use super::plan::{Fault, Mutation, Plan, STORE_WAIT};
use super::store::{Node, Process, Recovery};
use crate::clock::{Clock, NOMINAL_PPM};
use crate::log::eprintln_line;
use crate::net::IDLE;
use crate::node::{
    Inbound, JOIN_TIMEOUT, NodeInstance, NodeOutput, fabric_addr, identity, metadata, name,
    shard_config,
};
use crate::queue::EventQueue;
use crate::random::{choose, random_ms, random_us, seeded};
use crate::virtual_ip::{Addressing, VirtualIp};

/// The delay before changes are written, as in the runtime.
const WRITE_DELAY: Duration = Duration::from_millis(50);
/// The interval at which a node advances its recovery and tracks the members.
const RECOVERY_TICK: Duration = Duration::from_millis(250);

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Descriptions of the violations.
    pub violations: Vec<String>,
    /// Event counts by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Outcome {
    pub(super) fn count(&mut self, what: &'static str, number: u64) {
        *self.counts.entry(what).or_default() += number;
    }
}

pub(super) enum Event {
    Node(usize, MemberId, Box<Inbound>),
    /// The metadata of the second node reaches the first.
    Metadata(usize, usize),
    Link(usize, usize),
    Write(usize),
    Recover(usize, u32),
    /// The power comes back at a node after this cut, and its process starts.
    Boot(usize, usize),
    Start(usize, usize),
    Crash(usize),
    Backup(usize),
    Full(usize, bool),
    Cut(usize),
    Caller(usize),
    ToCaller(SocketAddr, usize, Bytes),
}

pub(super) struct Cluster {
    pub(super) plan: Plan,
    pub(super) addressing: Addressing,
    virtual_ip: Option<VirtualIp>,
    mutation: Option<Mutation>,
    pub(super) outcome: Outcome,
    pub(super) now: Instant,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    /// The queue's serial number also numbers the sessions.
    pub(super) events: EventQueue<Event>,
    /// When each effect of a call last happened: its tasks by number, and 0 for its CDR.
    pub(super) effects: BTreeMap<(CallId, u8), Instant>,
    pub(super) crashes: Vec<Instant>,
    /// The users that have a binding, and the keys of their records.
    pub(super) registered: BTreeMap<String, CallId>,
    verbose: bool,
    apps: Apps,
    /// The number of cuts so far.
    cuts: usize,
    /// The arrival time of the last frame, for each sender and receiver.
    last_arrival: BTreeMap<(usize, usize), Instant>,
}

impl Cluster {
    pub(super) fn new(
        (plan, addressing): (Plan, Addressing),
        apps: Apps,
        mutation: Option<Mutation>,
        verbose: bool,
    ) -> Self {
        Self {
            nodes: plan.faults.iter().map(|_| Node::default()).collect(),
            rng: seeded(plan.seed, 32, 32),
            addressing,
            virtual_ip: VirtualIp::new(addressing, plan.seed),
            plan,
            mutation,
            outcome: Outcome::default(),
            now: Instant::START,
            events: EventQueue::new(),
            effects: BTreeMap::new(),
            crashes: Vec::new(),
            registered: BTreeMap::new(),
            verbose,
            apps,
            cuts: 0,
            last_arrival: BTreeMap::new(),
        }
    }

    /// Schedules the start of the nodes, their faults and the power cuts.
    pub(super) fn schedule_plan(&mut self) {
        self.log(|| format!("{:#?}", self.plan));
        for (index, fault) in self.plan.faults.clone().into_iter().enumerate() {
            self.schedule(self.now, Event::Start(index, 0));
            let Some(fault) = fault else { continue };
            self.outcome.count(fault.name(), 1);
            match fault {
                Fault::Stale(at) => self.schedule(at, Event::Backup(index)),
                Fault::Full(at) => self.schedule(at, Event::Full(index, true)),
                Fault::CrashesEarly(at) => self.schedule(at, Event::Crash(index)),
                Fault::Clock {
                    offset_s,
                    always: true,
                } => self.nodes[index].clock_offset_s = offset_s,
                _ => {}
            }
        }
        for (number, (at, _)) in self.plan.cuts.clone().into_iter().enumerate() {
            self.schedule(at, Event::Cut(number));
        }
    }

    pub(super) fn schedule(&mut self, at: Instant, event: Event) {
        self.events.push(at.max(self.now), event);
    }

    fn schedule_after(&mut self, range: std::ops::Range<u64>, event: Event) {
        let at = self.now + random_ms(&mut self.rng, range);
        self.schedule(at, event);
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if self.verbose {
            eprintln_line(&format!("{:?} {}", self.now, line()));
        }
    }

    fn process(&self, index: usize) -> &Process {
        self.nodes[index].process.as_ref().expect("the node runs")
    }

    fn process_mut(&mut self, index: usize) -> &mut Process {
        self.nodes[index].process.as_mut().expect("the node runs")
    }

    fn member(&self, index: usize) -> Option<MemberId> {
        Some(self.nodes[index].process.as_ref()?.instance.me)
    }

    fn running(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|index| self.member(*index).is_some()).collect()
    }

    /// Passes something to a node after the network's delay. Messages between two nodes keep their
    /// order.
    pub(super) fn send(&mut self, from: Option<usize>, to: usize, inbound: Inbound) {
        let mut at = self.now + random_us(&mut self.rng, 100..3_000);
        if let Some(from) = from {
            let last = self.last_arrival.entry((from, to)).or_insert(at);
            at = at.max(*last);
            *last = at;
        }
        if let Some(member) = self.member(to) {
            self.schedule(at, Event::Node(to, member, Box::new(inbound)));
        }
    }

    /// Handles an event that does not involve the callers.
    pub(super) fn dispatch(&mut self, event: Event) {
        let now = self.now;
        let boot_of = |index| self.member(index).map(|me| me.incarnation.boot);
        match event {
            Event::Node(index, member, inbound) if self.member(index) == Some(member) => {
                let instance = &mut self.process_mut(index).instance;
                if matches!(*inbound, Inbound::Tick)
                    && instance.tick.take_if(|at| *at == now).is_none()
                {
                    return;
                }
                instance.handle(*inbound, now);
                self.drain(index);
            }
            Event::Metadata(to, from) => self.deliver_metadata(to, from),
            Event::Link(one, other) => self.link(one, other),
            Event::Write(index) => {
                if let Some(process) = &mut self.nodes[index].process {
                    process.is_write_due = false;
                }
                self.nodes[index].write(now, false);
            }
            Event::Recover(index, boot) if boot_of(index) == Some(boot) => {
                self.recover(index);
                self.nodes[index].write(now, true);
                self.drain(index);
                self.schedule(now + RECOVERY_TICK, Event::Recover(index, boot));
            }
            Event::Boot(index, cuts) if cuts == self.cuts => {
                // The runtime waits for its store before it joins.
                let readable_at = self.nodes[index].store.readable_at;
                let at = readable_at.map_or(now, |at| at.min(now + STORE_WAIT));
                self.schedule(at, Event::Start(index, cuts));
            }
            Event::Start(index, cuts) if cuts == self.cuts => self.start(index),
            Event::Backup(index) => {
                let store = &mut self.nodes[index].store;
                store.backup = Some(store.entries.clone());
            }
            Event::Full(index, is_full) => self.nodes[index].store.is_full = is_full,
            _ => {} // Outdated by a crash or a power cut.
        }
    }

    /// Returns whether the node was running.
    pub(super) fn crash(&mut self, index: usize) -> bool {
        let Some(process) = self.nodes[index].process.take() else {
            return false;
        };
        self.log(|| format!("{} crashes", name(index)));
        for other in self.running() {
            let (me, member) = (self.process(other).instance.me, process.instance.me);
            let session = process.instance.links.get(&me).copied().unwrap_or_default();
            for shard in 0..self.plan.shards {
                let inbound = Inbound::Shard(shard, Input::LinkDown { member, session });
                self.schedule(self.now + IDLE, Event::Node(other, me, Box::new(inbound)));
            }
        }
        true
    }

    /// Begins a power cut. Returns the nodes that lose their power.
    pub(super) fn begin_cut(&mut self, number: usize) -> Vec<usize> {
        self.cuts = number + 1;
        self.outcome.count("power cuts", 1);
        let is_hit = |index: &usize| self.plan.faults[*index] != Some(Fault::Survives);
        (0..self.nodes.len()).filter(is_hit).collect()
    }

    /// Applies a node's fault during a power cut, and schedules the return of its power.
    pub(super) fn schedule_boot(&mut self, index: usize, cut: usize) {
        let (rng, node) = (&mut self.rng, &mut self.nodes[index]);
        let mut back = self.now + self.plan.cuts[cut].1 + random_ms(rng, 0..1_500);
        let store = &mut node.store;
        match self.plan.faults[index] {
            Some(Fault::NodeLate(delay)) => back += delay,
            Some(Fault::StoreLate(delay)) => store.readable_at = Some(back + delay),
            _ if cut > 0 => {}
            Some(Fault::Stale(_)) => store.entries = store.backup.take().unwrap_or_default(),
            Some(Fault::Unreadable) => store.entries.clear(),
            Some(Fault::Torn) => store.entries.retain(|_, _| rng.random_range(0..3) > 0),
            Some(Fault::Clock { offset_s, .. }) => node.clock_offset_s = offset_s,
            Some(Fault::Full(_)) => {
                let freed = back + random_ms(rng, 0..10_000);
                self.schedule(freed, Event::Full(index, false));
            }
            _ => {}
        }
        self.schedule(back, Event::Boot(index, cut + 1));
    }

    fn shard(&mut self, node: (usize, MemberId), shard: u16, joined_by: Instant) -> Shard {
        let (shard, apps) = ((shard, self.plan.shards), self.apps.clone());
        let mut shard = Shard::new(ShardConfig {
            replication: Replication {
                copies: self.plan.copies,
                // Pings are most of a run's work.
                silence: Duration::from_millis(400),
                ..Replication::default()
            },
            joined_by: Some(joined_by),
            ..shard_config(self.addressing, node, shard, apps, &mut self.rng)
        });
        shard.tell_ends();
        shard.store_all();
        shard
    }

    fn start(&mut self, index: usize) {
        let (now, others, mut recovery) = (self.now, self.running(), Recovery::default());
        if Some(now) >= self.nodes[index].store.readable_at {
            recovery.read(&self.nodes[index].store, now + STORE_WAIT);
        }
        let unloaded = recovery.unloaded.as_ref();
        let head = unloaded.and_then(|(contents, _)| contents.head.clone());
        let last = head.unwrap_or_default().members;
        let known = others.iter().map(|other| &self.process(*other).instance);
        let known = known.map(|one| one.membership.highest_incarnation(&name(index)));
        let number = known.fold(last.me.incarnation.number, u32::max) + 1;
        let boot = self.rng.random();
        let identity = identity(index, Incarnation { number, boot });
        let me = identity.member();
        let first = Instant::START + Duration::from_nanos(self.rng.random_range(1 << 50..1 << 52));
        self.log(|| format!("{} starts as {me:?}", name(index)));
        let rng = from_seed(self.rng.random());
        let membership = Membership::new(identity, MembershipConfig::lan(), rng, first);
        let shards = 0..self.plan.shards;
        let shards = shards.map(|shard| self.shard((index, me), shard, first + JOIN_TIMEOUT));
        let clock = Clock::new(now, first, NOMINAL_PPM);
        let mut instance = NodeInstance::from_parts(me, (clock, now), membership, shards.collect());
        instance.join_others(index, self.nodes.len(), now);
        self.nodes[index].process = Some(Process {
            instance,
            recovery,
            state: ColdStartState::None,
            joined_at: now + Duration::from_millis(if others.is_empty() { 0 } else { 100 }),
            is_write_due: false,
        });
        self.publish(index, ColdStartState::Waits(last.lives.into()));
        self.connect_to_peers(index);
        self.schedule_after(1..250, Event::Recover(index, boot));
    }

    /// Takes the next step of recovery, if one is due.
    fn recover(&mut self, index: usize) {
        let (now, node) = (self.now, &mut self.nodes[index]);
        let Some(process) = &mut node.process else {
            return;
        };
        let recovery = &mut process.recovery;
        if recovery.unloaded.is_none() && recovery.pins.is_none() {
            if Some(now) < node.store.readable_at {
                return self.publish(index, ColdStartState::store_unread());
            }
            recovery.read(&node.store, now + STORE_WAIT);
        }
        let Some((contents, until)) = &recovery.unloaded else {
            return;
        };
        let last = contents.head.clone().unwrap_or_default().members;
        let view = process.instance.membership.view();
        let is_complete = missing_nodes(&last, view).is_empty() || others_serve(&last, view);
        // The runtime waits for a seed's members, and for the report of each.
        let has_met = view.live().all(|one| one.known) && now >= process.joined_at;
        let may_wait = process.state.waits() && now < *until;
        if (is_complete || !may_wait) && (has_met || now >= *until) {
            let (evidence, mutation) = (self.evidence(index), self.mutation);
            let times = (now, self.nodes[index].wall(now));
            for outdated in self.process_mut(index).load(&evidence, times, mutation) {
                self.outcome.count("records loaded", 1);
                self.outcome.count("records outdated", outdated.into());
            }
            self.nodes[index].write(now, true);
            self.publish(index, ColdStartState::Woke(last.lives.into()));
        }
    }

    fn evidence(&self, index: usize) -> Evidence {
        let (mut evidence, wall) = (Evidence::default(), self.nodes[index].wall(self.now));
        let view = self.process(index).instance.membership.view();
        for (other, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else {
                continue;
            };
            let id = NodeId::of(&name(other));
            let report = process.recovery.activity.report(node.wall(self.now));
            if other == index {
                evidence.add_own(id, report);
            } else if view.is_live(process.instance.me) {
                evidence.add(id, report, wall);
            }
        }
        evidence
    }

    fn connect_to_peers(&mut self, index: usize) {
        for other in self.running().into_iter().filter(|other| *other != index) {
            self.schedule_after(5..40, Event::Link(index, other));
            self.schedule_after(50..400, Event::Metadata(index, other));
        }
    }

    fn link(&mut self, one: usize, other: usize) {
        let (session, shards, now) = (self.events.serial, self.plan.shards, self.now);
        let (Some(first), Some(second)) = (self.member(one), self.member(other)) else {
            return;
        };
        for (index, member) in [(one, second), (other, first)] {
            let instance = &mut self.process_mut(index).instance;
            if instance.links.contains_key(&member) {
                return;
            }
            instance.links.insert(member, session);
            let input = Input::LinkUp {
                member,
                session,
                shards,
                wire: wire::VERSION,
            };
            instance.notify_shards(&input, now);
        }
        self.drain(one);
        self.drain(other);
    }

    /// Sets the recovery state in a node's metadata.
    fn publish(&mut self, index: usize, state: ColdStartState) {
        let process = self.process_mut(index);
        if std::mem::replace(&mut process.state, state) == process.state {
            return;
        }
        self.log(|| format!("{} is {:?}", name(index), self.process(index).state));
        self.deliver_metadata(index, index);
        for other in self.running() {
            self.schedule_after(50..400, Event::Metadata(other, index));
        }
    }

    fn deliver_metadata(&mut self, to: usize, from: usize) {
        let Some(sender) = &self.nodes[from].process else {
            return;
        };
        let (member, night) = (sender.instance.me, sender.state.clone());
        let metadata = Metadata {
            night,
            ..metadata(self.addressing, from, self.plan.shards)
        };
        if let Some(process) = &mut self.nodes[to].process {
            process.instance.membership.set_metadata(member, metadata);
            self.drain(to);
        }
    }

    /// Executes all pending outputs of a node.
    fn drain(&mut self, index: usize) {
        let (now, mut outputs) = (self.now, Vec::new());
        while let Some(process) = &mut self.nodes[index].process {
            match process.instance.poll(now) {
                Some(NodeOutput::Membership(effect)) => self.on_membership(index, effect),
                Some(NodeOutput::Shard(_, Output::Forward { shard, input, .. })) => {
                    process.instance.handle(Inbound::Shard(shard, input), now);
                }
                Some(NodeOutput::Shard(_, output)) => outputs.push(output),
                None => break,
            }
        }
        if self.plan.synchronous && !outputs.is_empty() {
            self.nodes[index].write(now, false);
        }
        for output in outputs {
            match output {
                Output::Frame { to, bytes } => self.send_frame(index, to, bytes),
                output => self.on_effect(index, output),
            }
        }
        let Some(process) = &mut self.nodes[index].process else {
            return;
        };
        let instance = &mut process.instance;
        let (me, tick) = (instance.me, instance.arm_tick(now));
        if instance.shards.iter().any(Shard::has_unstored)
            && !std::mem::replace(&mut process.is_write_due, true)
        {
            self.schedule(now + WRITE_DELAY, Event::Write(index));
        }
        if let Some(at) = tick {
            self.schedule(at, Event::Node(index, me, Box::new(Inbound::Tick)));
        }
    }

    fn send_frame(&mut self, index: usize, to: MemberId, bytes: Bytes) {
        let instance = &self.process(index).instance;
        let target = (0..self.nodes.len()).find(|other| self.member(*other) == Some(to));
        if let (Some(target), Some(&session)) = (target, instance.links.get(&to)) {
            let (address, frame) = wire::decode(&bytes, wire::VERSION).expect("a valid frame");
            self.log(|| format!("{} -> {}: {frame:?}", name(index), name(target)));
            let input = Input::Frame {
                from: instance.me,
                session,
                bytes,
            };
            self.send(Some(index), target, Inbound::Shard(address.to_shard, input));
        }
    }

    fn on_membership(&mut self, index: usize, effect: MembershipEffect) {
        let (now, process) = (self.now, self.process_mut(index));
        match effect {
            MembershipEffect::Send { to, bytes } => {
                let gossip = Inbound::Gossip(NodeId::of(&name(index)), bytes);
                if let Some(target) = (0..self.nodes.len()).find(|one| fabric_addr(*one) == to) {
                    self.send(None, target, gossip);
                }
            }
            MembershipEffect::View(view) => process.instance.notify_shards(&Input::View(view), now),
            MembershipEffect::Renamed(me) => {
                (process.instance.me, process.instance.tick) = (me, None);
                process.instance.links.clear();
                process.instance.notify_shards(&Input::Renamed(me), now);
                for other in self.running() {
                    self.schedule_after(0..400, Event::Metadata(other, index));
                }
                self.connect_to_peers(index);
            }
        }
    }

    /// Handles an output that is not a frame.
    fn on_effect(&mut self, node: usize, output: Output) {
        match output {
            Output::Sip { flow, bytes } => {
                let at = self.now + Duration::from_millis(1);
                self.schedule(at, Event::ToCaller(flow.remote, node, bytes));
            }
            Output::Task(run) => {
                let (key, number, epoch) = (run.key, run.number, run.epoch);
                self.record_effect(key, run.task.payload[0]);
                let done = Input::TaskDone {
                    key,
                    number,
                    epoch,
                    outcome: Ok(Bytes::new()),
                };
                let shard = key.shard(self.plan.shards);
                self.send(None, node, Inbound::Shard(shard, done));
            }
            Output::Ended(end) => self.record_effect(end.key, 0),
            Output::Answer {
                answer: ControlResponse::Users(users),
                ..
            } => {
                let bound = users.into_iter().filter(|user| !user.phones.is_empty());
                self.registered.extend(bound.map(|one| (one.user, one.key)));
            }
            _ => {}
        }
    }

    fn record_effect(&mut self, key: CallId, effect: u8) {
        self.log(|| format!("{key:?} has effect {effect}"));
        let Some(before) = self.effects.insert((key, effect), self.now) else {
            return;
        };
        // A task runs at least once (rule 24): its completion may not have been written yet.
        let mut crashes = self.crashes.iter();
        if crashes.any(|crash| *crash >= before && crash.since(before) <= 2 * WRITE_DELAY) {
            self.outcome
                .count("effects repeated from the last 100 ms before a crash", 1);
        } else if self.plan.has_evidence() {
            let now = self.now;
            let what = format!("{key:?} repeats effect {effect} of {before:?} at {now:?}");
            self.outcome.violations.push(what);
        } else {
            self.outcome
                .count("effects repeated after several faults", 1);
        }
    }

    /// Picks a node that is ready to serve, as a load balancer would.
    pub(super) fn ready_node(&mut self) -> Option<usize> {
        let mut ready = self.running();
        ready.retain(|index| !self.process(*index).state.waits());
        if let Some(virtual_ip) = &mut self.virtual_ip {
            let has_moved = virtual_ip.check(&ready, self.now).is_some();
            self.outcome
                .count("moves of the virtual IP", has_moved.into());
        }
        choose(&mut self.rng, &ready)
    }

    /// Returns the node that receives a datagram for `node`: the holder of the virtual IP, if there
    /// is one.
    pub(super) fn receiver(&self, node: usize) -> usize {
        self.virtual_ip.as_ref().map_or(node, |ip| ip.holder)
    }

    /// Queries every shard for its registered users.
    pub(super) fn list_registrations(&mut self, limit: usize) {
        for index in self.running() {
            let request = ControlRequest::Users(Box::new(UserFilter {
                limit,
                ..UserFilter::default()
            }));
            let (now, instance) = (self.now, &mut self.process_mut(index).instance);
            instance.notify_shards(&Input::Ask { ask: 0, request }, now);
            self.drain(index);
        }
    }
}
