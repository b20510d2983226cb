//! The environment of a run: the event queue, clock, random generator, network, nodes and checker
//! that the cluster and its workload share.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::fmt::Arguments;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use callring_observer::{Exemption, Tap};
use callring_proto::app::MinorityPolicy;
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;
use callring_proto::cluster::Sabotage;
use callring_proto::cluster::view::SharedIp;
use callring_proto::cluster::wire::{Frame, PromiseRecord};
use callring_proto::sip::Message;
use callring_proto::sip::locator::Sealer;
use rand::RngExt as _;

use super::nodes::Nodes;
use crate::anycast::Anycast;
use crate::combined::observation::Observation;
use crate::exercise::Exercise;
use crate::invariants::Invariant;
use crate::invariants::checker::{Checker, Emitter};
use crate::invariants::reference::remote_tag;
use crate::log::{eprintln_line, first_line};
use crate::net::Net;
use crate::node::{Inbound, NodeInstance, name, sealer, udp_input};
use crate::plan::{CALLS_START, CrashTrigger, Fault, FaultBudget, Plan};
use crate::queue::EventQueue;
use crate::random::{choose, random_us, seeded};
use crate::ua::UaContext;
use crate::virtual_ip::{Addressing, VirtualIp};

pub(crate) enum Event {
    Node(usize, MemberId, Box<Inbound>),
    /// An input that a slow node processes late.
    Late(usize, MemberId, Box<Inbound>),
    /// A datagram from this node for the UA with this address.
    ToUa(usize, SocketAddr, Box<Message>),
    UaTimer(usize),
    LinkUp(MemberId, MemberId),
    LinkDown(MemberId, MemberId, u64),
    /// The metadata of the first member reaches the second, if there is a path between them.
    Metadata((usize, MemberId), (usize, MemberId)),
    /// A node checks the port of a crashed node, whose host is up.
    PortCheck((usize, MemberId), (usize, MemberId)),
    Fault(Fault),
    /// The fault with this number ends, for the endpoint checker.
    FaultEnded(u64),
    Undrain(usize),
    Restart(usize),
    Resume(usize, MemberId),
    /// The recovery tick of the node's process with this boot number.
    Recover(usize, u32),
    /// That process writes its changes to its store.
    Write(usize, u32),
    /// The write that a process with this boot number waits for becomes durable.
    Flushed(usize, u32),
    /// The health check that moves the virtual IP or the anycast routes.
    CheckHealth,
    /// All faults end.
    EndFaults,
    Audit,
}

pub(crate) struct Env {
    pub(crate) plan: Plan,
    pub(crate) sabotage: Sabotage,
    pub(crate) now: Instant,
    pub(crate) queue: EventQueue<Event>,
    pub(crate) rng: Rng,
    pub(crate) net: Net,
    pub(crate) sealer: Arc<Sealer>,
    pub(crate) nodes: Nodes,
    pub(crate) virtual_ip: Option<VirtualIp>,
    pub(crate) anycast: Option<Anycast>,
    /// The endpoint checker of a combined run.
    pub(crate) observation: Observation,
    /// The plan's crash trigger, until it fires or the faults end. Its `nth` counts down.
    pub(crate) trigger: Option<CrashTrigger>,
    pub(crate) checker: Checker,
    pub(crate) trace: DefaultHasher,
    pub(crate) exercise: Exercise,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// The number of in-dialog requests that were rejected temporarily.
    pub(crate) rejected: u32,
    /// The number of control requests so far.
    asks: u64,
    verbose: bool,
}

impl Env {
    pub(crate) fn new(plan: Plan, sabotage: Sabotage, verbose: bool) -> Self {
        let mut virtual_ip = VirtualIp::new(plan.addressing, plan.seed);
        if let Some(virtual_ip) = &mut virtual_ip {
            virtual_ip.is_restless = plan.is_address_restless;
        }

        Self {
            sabotage,
            now: Instant::START,
            queue: EventQueue::new(),
            rng: seeded(plan.seed, 2, 0),
            net: Net::new(&plan),
            sealer: sealer(),
            nodes: Nodes::new(&plan),
            virtual_ip,
            anycast: (plan.addressing == Addressing::Anycast).then(|| Anycast::new(plan.seed)),
            observation: Observation::default(),
            trigger: plan.trigger,
            checker: Checker::new(&plan),
            trace: DefaultHasher::new(),
            exercise: Exercise::default(),
            counts: BTreeMap::new(),
            rejected: 0,
            asks: 0,
            verbose,
            plan,
        }
    }

    pub(crate) fn push(&mut self, at: Instant, event: Event) {
        self.queue.push(at.max(self.now), event);
    }

    /// Schedules an input for a node. It is dropped if the node is no longer `member` by then.
    pub(crate) fn push_input(&mut self, at: Instant, to: (usize, MemberId), inbound: Inbound) {
        let (node, member) = to;
        self.push(at, Event::Node(node, member, Box::new(inbound)));
    }

    /// Returns a random time, this many microseconds from now.
    pub(crate) fn after_us(&mut self, range: Range<u64>) -> Instant {
        self.now + random_us(&mut self.rng, range)
    }

    pub(crate) fn is_due(&self, deadline: Option<Instant>) -> bool {
        deadline.is_some_and(|at| at <= self.now)
    }

    pub(crate) fn set_ua_timer(&mut self, index: usize, deadline: Option<Instant>) {
        if let Some(at) = deadline {
            self.push(at, Event::UaTimer(index));
        }
    }

    /// Returns the number of a new control request.
    pub(crate) fn next_ask(&mut self) -> u64 {
        self.asks += 1;
        self.asks
    }

    pub(crate) fn count(&mut self, label: &'static str, number: u64) {
        *self.counts.entry(label).or_default() += number;
    }

    pub(crate) fn log(&self, line: impl FnOnce() -> String) {
        if self.verbose {
            eprintln_line(&format!("{:?} {}", self.now, line()));
        }
    }

    pub(crate) fn report(&mut self, invariant: Invariant, violation: String) {
        self.checker.report(self.now, invariant, violation);
    }

    /// Reports a violation in the call that has a leg with this Call-ID, unless the call is exempt.
    pub(crate) fn report_for_leg(
        &mut self,
        call_id: &str,
        invariant: Invariant,
        violation: String,
    ) {
        let exemption = self.checker.exemption(call_id);
        self.report_unless(exemption, invariant, violation);
    }

    /// Reports a violation, or counts the exemption that covers it.
    pub(crate) fn report_unless(
        &mut self,
        exemption: Option<Exemption>,
        invariant: Invariant,
        violation: String,
    ) {
        if let Some(exemption) = exemption
            && (!self.plan.is_one_fault || exemption.applies_to_one_fault())
        {
            self.log(|| format!("exempt as {exemption:?}: {invariant:?}: {violation}"));
        }
        self.checker
            .report_unless(exemption, self.now, invariant, violation);
    }

    /// Whether the node reaches the UAs and the services outside the cluster.
    pub(crate) fn reaches_endpoints(&self, node: usize) -> bool {
        !self.net.is_unplugged(node, self.now)
    }

    /// Returns the members that pass a health check, because `/readyz` would return 200.
    pub(crate) fn ready_nodes(&self) -> Vec<usize> {
        // The virtual IP must not leave its planned holder while that waits for a first member.
        let is_forming = self.plan.minority == MinorityPolicy::Wait && self.now < CALLS_START;
        let is_ready = |node: &usize| {
            let is_running =
                is_forming || self.nodes.get(*node).is_some_and(NodeInstance::is_serving);
            let is_reached = self.reaches_endpoints(*node) && !self.plan.is_edge(*node);
            let metadata = &self.nodes.all[*node].metadata;
            is_running && is_reached && !metadata.draining && !metadata.recovery.is_waiting()
        };
        Vec::from_iter((0..self.plan.nodes).filter(is_ready))
    }

    /// Returns what a node reports of its shared address.
    pub(crate) fn shared_ips(&self, node: usize) -> Vec<SharedIp> {
        let is_held = self.virtual_ip.as_ref().is_none_or(|ip| ip.holder == node);
        let shared = self.plan.addressing.shared_address();
        Vec::from_iter(shared.map(|shared| SharedIp {
            address: shared.ip,
            is_held,
        }))
    }

    /// Returns the address to which a UA sends a request outside a dialog.
    pub(crate) fn entry_address(&mut self) -> SocketAddr {
        let node = match self.plan.addressing {
            Addressing::PerNode => {
                let ready = self.ready_nodes();
                choose(&mut self.rng, &ready).unwrap_or(0)
            }
            Addressing::Edge => self.plan.edges.trailing_zeros() as usize,
            Addressing::VirtualIp | Addressing::Anycast => 0,
        };
        self.plan.addressing.address(node)
    }

    pub(crate) fn ua_context(&mut self) -> UaContext<'_> {
        UaContext {
            now: self.now,
            live: self.nodes.live().map(|(node, _)| node).collect(),
            rng: &mut self.rng,
            violations: Vec::new(),
        }
    }

    /// Returns the node that receives a UA's datagram for `node`. It is another node if the address
    /// is shared.
    fn receiver(&self, from: SocketAddr, node: usize) -> usize {
        let holder = self.virtual_ip.as_ref().map(|ip| ip.holder);
        let routed = || self.anycast.as_ref()?.route(from);
        holder.or_else(routed).unwrap_or(node)
    }

    /// Sends a datagram from a UA to a node's address. It arrives at a random shard.
    pub(crate) fn send_to_node(&mut self, from: SocketAddr, node: usize, bytes: &Bytes) {
        let node = self.receiver(from, node);
        self.observation.on_sip(self.now, Tap::EndpointSent, bytes);
        if !self.reaches_endpoints(node) {
            return;
        }

        for at in self.net.datagram(self.now, &mut self.rng) {
            if let Some(member) = self.nodes.member(node) {
                let shard = self.rng.random_range(0..self.plan.shards);
                let input = udp_input(self.plan.addressing, from, node, bytes.clone());
                self.push_input(at, (node, member), Inbound::Shard(shard, input));
            }
        }
    }

    /// Like [`Self::send_to_node`], and logs the message under the name `ua`.
    pub(crate) fn send_logged(
        &mut self,
        ua: Arguments<'_>,
        from: SocketAddr,
        node: usize,
        bytes: &Bytes,
    ) {
        self.log(|| {
            let message = Message::parse(bytes.clone()).expect("a UA's own message can be parsed");
            format!(
                "{ua} -> {} of {} to {}",
                first_line(&message),
                message.call_id(),
                name(self.receiver(from, node))
            )
        });
        self.send_to_node(from, node, bytes);
    }

    /// Like [`Self::send_logged`], for the node that has the address `to`.
    pub(crate) fn send_to_address(
        &mut self,
        ua: Arguments<'_>,
        from: SocketAddr,
        to: SocketAddr,
        bytes: &Bytes,
    ) {
        let node = (0..self.plan.nodes).find(|node| self.plan.addressing.address(*node) == to);
        self.send_logged(ua, from, node.expect("UAs send only to nodes"), bytes);
    }

    /// Sends a datagram from a node to a UA. Returns whether it will arrive.
    pub(crate) fn send_to_ua(&mut self, node: usize, to: SocketAddr, message: &Message) -> bool {
        self.observation
            .on_sip(self.now, Tap::NodeSent(node), message.bytes());
        if !self.reaches_endpoints(node) {
            return false;
        }

        let arrivals = self.net.datagram(self.now, &mut self.rng);
        for at in &arrivals {
            self.push(*at, Event::ToUa(node, to, Box::new(message.clone())));
        }
        !arrivals.is_empty()
    }

    /// Returns the call whose token is in the local tag of a node's message.
    pub(crate) fn call_of(&self, message: &Message) -> Option<CallId> {
        let tag = match message.is_request() {
            true => message.from_tag()?,
            false => message.to_tag()?,
        };
        Some(
            self.sealer
                .open_tag(message.call_id().as_bytes(), tag)?
                .call,
        )
    }

    /// Whether the call was lost in a way that PROTOCOL.md section 4 permits: as many members
    /// crashed as it had copies (one, if it was served degraded), and no record is left.
    pub(crate) fn is_lost(&self, key: CallId) -> bool {
        let history = self.checker.histories.get(&key);
        let alone = history.is_some_and(|history| history.degraded);
        let copies = if alone { 1 } else { self.plan.copies as u64 };
        let is_gone = self.nodes.holdings(key).next().is_none();
        self.plan.budget != FaultBudget::Within && self.exercise.crashes >= copies && is_gone
    }

    /// Notes a SIP message that a node receives. During a split, the owner on its side serves the
    /// call even if it sends nothing, as for an ACK.
    pub(super) fn on_received(&mut self, node: usize, bytes: &Bytes) {
        let now = self.now;
        self.observation.on_sip(now, Tap::NodeReceived(node), bytes);
        if self.checker.may_be_split(now)
            && let Ok(message) = Message::parse(bytes.clone())
            && let Some(tag) = remote_tag(&message)
            && let Some(locator) = self.sealer.open_tag(message.call_id().as_bytes(), tag)
        {
            for (other, holding) in self.nodes.holdings(locator.call) {
                if holding.owned && !self.net.is_cut(node, other, now) {
                    self.checker.on_served(locator.call, holding.ballot.owner);
                }
            }
        }
    }

    /// Parses and checks a SIP message that a node emits, directly or through another node.
    pub(super) fn check_emission(&mut self, node: usize, bytes: &Bytes) -> Message {
        let message = Message::parse(bytes.clone()).expect("a node's own message can be read");
        let (Some(key), Some(instance)) = (self.call_of(&message), self.nodes.get(node)) else {
            return message;
        };

        let holding = self.nodes.holding(node, key);
        if let Some(owner) = holding.as_ref().filter(|holding| holding.owned) {
            self.log(|| {
                let line = first_line(&message);
                let epoch = owner.ballot.epoch;
                format!(
                    "{} emits {line} of {} {key:?} at epoch {epoch}",
                    name(node),
                    message.call_id()
                )
            });
        }

        if !self.reaches_endpoints(node) {
            self.checker.on_lost_emission(key, &message);
            return message;
        }

        let checker = &mut self.checker;
        let now = self.now;
        let state = instance.probe_leg(key, &message);
        let emitter = Emitter {
            member: instance.me,
            shard: key.shard(self.plan.shards).into(),
            holding: holding.as_ref(),
            leg: state.as_ref(),
        };

        let elsewhere = || self.nodes.probe_others(node, key, &message, now);
        let replayed = checker.on_emission(key, &message, emitter, now, elsewhere);
        // In a combined run, the endpoint checker judges the final responses to an INVITE.
        if self.plan.combination.is_none() {
            checker.on_message(&message, now);
        }
        self.exercise.replayed += u64::from(replayed);
        message
    }

    /// Checks an outgoing frame against the invariants, including the SIP message in an egress
    /// frame.
    pub(super) fn check_frame(&mut self, node: usize, me: MemberId, frame: &Frame) {
        match frame.forwarded_from(me).as_ref().unwrap_or(frame) {
            Frame::Egress(egress) => _ = self.check_emission(node, &egress.bytes),
            Frame::Promise(promise) => {
                let here = self.nodes.holding(node, promise.key);
                let owner = match &promise.record {
                    PromiseRecord::Known(record) => self.nodes.node_of(record.ballot.owner),
                    PromiseRecord::Unknown | PromiseRecord::Released { .. } => None,
                };
                let there = owner.and_then(|owner| self.nodes.holding(owner, promise.key));
                self.checker
                    .on_promise(me, promise, here.as_ref(), there.as_ref(), self.now);
            }
            Frame::Claim(claim) => self.checker.on_claim(me, claim, self.now),
            Frame::Batch(batch) => {
                for record in &batch.records {
                    let holding = self.nodes.holding(node, record.key);
                    self.checker.on_record(record, holding.as_ref(), self.now);
                }
            }
            _ => {}
        }
    }
}
