//! Runs the node cores of a replay over a lossless simulated network, and passes their external
//! outputs to the caller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use callring::node::{LEAVE_FLUSH, NONCE_EPOCH};
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::rng::{Rng, from_seed};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::{Identity, Membership, MembershipEffect};
use callring_proto::cluster::view::View;
use callring_proto::io::{Input, Output};
use callring_proto::shard::{Listener, Shard, ShardConfig};
use callring_proto::wire;
use callring_sim::clock::{Clock, NOMINAL_PPM};
use callring_sim::net::micros;
use callring_sim::node::{Inbound, NodeInstance, NodeOutput, fabric_addr, sealer};
use rand::{RngExt as _, SeedableRng as _};

use super::members::{MemberChange, MemberEvent, MemberSetup};

/// How long a link outlives a crash, as in the real runtime.
const LINK_TIMEOUT: Duration = Duration::from_secs(2);

struct Node {
    name: String,
    setup: Option<MemberSetup>,
    instance: Option<NodeInstance>,
    is_cut_off: bool,
    /// The arrival time of the last frame queued for this node. It keeps frames in order.
    busy_until: Instant,
}

enum Event {
    Deliver(usize, Box<Inbound>),
    /// The node has received input and must be polled.
    Poll(usize),
    Resume(usize),
    /// Closes a node's link to a member, if it is still in this session.
    Unlink(usize, MemberId, u64),
    NonceEpoch(u32),
}

/// The simulated nodes of a replay, with their clock and event queue.
pub(super) struct ReplayCluster {
    now: Instant,
    all: Vec<Node>,
    queue: BTreeMap<(Instant, u64), Event>,
    /// The counter that numbers events and link sessions.
    count: u64,
    epoch: u32,
    rng: Rng,
    outputs: VecDeque<(String, Output)>,
}

impl ReplayCluster {
    /// Creates the named nodes without starting them.
    pub(super) fn new(names: Vec<String>, seed: u64) -> Self {
        let node = |name| Node {
            name,
            setup: None,
            instance: None,
            is_cut_off: false,
            busy_until: Instant::START,
        };
        let mut nodes = Self {
            now: Instant::START,
            all: names.into_iter().map(node).collect(),
            queue: BTreeMap::new(),
            count: 0,
            epoch: 0,
            rng: Rng::seed_from_u64(seed),
            outputs: VecDeque::new(),
        };
        nodes.push(Instant::START, Event::NonceEpoch(1));
        nodes
    }

    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    fn push(&mut self, at: Instant, event: Event) {
        self.count += 1;
        self.queue.insert((at, self.count), event);
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.all
            .iter()
            .position(|one| NodeId::of(&one.name) == node)
    }

    fn live_members(&self) -> Vec<(usize, MemberId)> {
        let all = self.all.iter().enumerate();
        all.filter_map(|(at, one)| Some((at, one.instance.as_ref()?.me)))
            .collect()
    }

    /// Delivers `input` to one shard of a member. `which` selects the shard, given the number of
    /// shards.
    pub(super) fn deliver(&mut self, member: &str, which: impl FnOnce(u16) -> u16, input: Input) {
        let node = self.index_of(NodeId::of(member));
        let shards = node.and_then(|node| Some(self.all[node].setup.as_ref()?.meta.shards));
        if let Some((node, shards)) = node.zip(shards) {
            self.arrive(node, Inbound::Shard(which(shards.max(1)), input));
        }
    }

    /// Delivers `input` to every shard of a member.
    pub(super) fn deliver_all(&mut self, member: &str, input: &Input) {
        if let Some(node) = self.index_of(NodeId::of(member)) {
            self.broadcast(node, input);
        }
    }

    /// Delivers `input` to the shard that handles `flow`.
    pub(super) fn deliver_on_flow(&mut self, flow: &Flow, input: Input) {
        let Some(node) = self.index_of(flow.ingress) else {
            return;
        };
        let which = |shards| match &flow.connection {
            Some(connection) => connection.shard(shards),
            None => flow.remote.port() % shards,
        };
        self.deliver(&self.all[node].name.clone(), which, input);
    }

    /// Returns the name of the member that `flow` ends at.
    pub(super) fn name_of(&self, flow: &Flow) -> &str {
        self.index_of(flow.ingress)
            .map_or("", |at| &self.all[at].name)
    }

    /// Updates a captured flow to its member's current incarnation, which may have changed since
    /// the flow was opened.
    pub(super) fn current_flow(&self, mut flow: Flow) -> Flow {
        let instance = self.index_of(flow.ingress);
        let instance = instance.and_then(|at| self.all[at].instance.as_ref());
        if let Some((connection, instance)) = flow.connection.as_mut().zip(instance) {
            Arc::make_mut(connection).life = instance.me.incarnation;
        }
        flow
    }

    /// Advances time to `until`. Stops early and returns the output if a member produces an
    /// external one.
    pub(super) fn run_until(&mut self, until: Instant) -> Option<(String, Output)> {
        while self.outputs.is_empty() {
            let due = |(at, node): (usize, &Node)| {
                let instance = node.instance.as_ref().filter(|one| one.paused.is_none())?;
                Some((instance.next_deadline()?, Some(at)))
            };
            let event = self.queue.first_key_value().map(|((at, _), _)| (*at, None));
            let deadlines = self.all.iter().enumerate().filter_map(due);
            let next = deadlines.chain(event).min();
            let Some((at, node)) = next.filter(|(at, _)| *at <= until) else {
                self.now = self.now.max(until);
                return None;
            };
            self.now = self.now.max(at);
            if let Some(node) = node {
                self.arrive(node, Inbound::Tick);
            } else if let Some((_, event)) = self.queue.pop_first() {
                self.handle(event);
            }
        }
        self.outputs.pop_front()
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver(node, inbound) => self.arrive(node, *inbound),
            Event::Poll(node) => self.drain(node),
            Event::Resume(node) => {
                let Some(instance) = &mut self.all[node].instance else {
                    return;
                };
                instance.paused = None;
                let waited = std::mem::take(&mut instance.backlog);
                for inbound in [Inbound::Tick].into_iter().chain(waited) {
                    self.arrive(node, inbound);
                }
            }
            Event::Unlink(node, member, session) => self.unlink(node, member, session),
            Event::NonceEpoch(epoch) => {
                self.epoch = epoch;
                for (node, _) in self.live_members() {
                    self.broadcast(node, &Input::Era(epoch));
                }
                self.push(self.now + NONCE_EPOCH, Event::NonceEpoch(epoch + 1));
            }
        }
    }

    fn broadcast(&mut self, node: usize, input: &Input) {
        let shards = self.all[node].instance.as_ref().map(|one| one.shards.len());
        for (shard, _) in (0..).zip(0..shards.unwrap_or_default()) {
            self.arrive(node, Inbound::Shard(shard, input.clone()));
        }
    }

    fn arrive(&mut self, node: usize, inbound: Inbound) {
        let Some(instance) = &mut self.all[node].instance else {
            return;
        };
        if instance.paused.is_some() {
            return instance.backlog.push_back(inbound);
        }
        if let Inbound::Shard(_, Input::Frame { from, session, .. }) = &inbound
            && instance.links.get(from) != Some(session)
        {
            return;
        }
        instance.handle(inbound, self.now);
        self.push(self.now, Event::Poll(node));
    }

    /// Polls a node and executes its outputs until it has none left.
    fn drain(&mut self, node: usize) {
        while let Some(instance) = &mut self.all[node].instance {
            let (me, now) = (instance.me, self.now);
            match instance.poll(now) {
                None => break,
                Some(NodeOutput::Shard(_, Output::Forward { shard, input, .. })) => {
                    instance.handle(Inbound::Shard(shard, input), now);
                }
                Some(NodeOutput::Shard(_, Output::Frame { to, bytes })) => {
                    let header = wire::decode(&bytes, wire::VERSION);
                    let (address, _) = header.expect("a node's own frame can be read");
                    if let Some(&session) = instance.links.get(&to) {
                        let input = Input::Frame {
                            from: me,
                            session,
                            bytes,
                        };
                        let inbound = Inbound::Shard(address.to_shard, input);
                        self.send(node, self.index_of(to.node), inbound);
                    }
                }
                Some(NodeOutput::Shard(_, output)) => {
                    let name = self.all[node].name.clone();
                    self.outputs.push_back((name, output));
                }
                Some(NodeOutput::Membership(MembershipEffect::Send { to, bytes })) => {
                    let to = (0..self.all.len()).find(|other| fabric_addr(*other) == to);
                    self.send(node, to, Inbound::Gossip(me.node, bytes));
                }
                Some(NodeOutput::Membership(MembershipEffect::View(view))) => {
                    instance.notify_shards(&Input::View(view), now);
                }
                Some(NodeOutput::Membership(MembershipEffect::Renamed(me))) => {
                    instance.me = me;
                    instance.notify_shards(&Input::Renamed(me), now);
                    self.reconnect(node);
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: Option<usize>, inbound: Inbound) {
        let is_open = |to: &usize| !self.all[from].is_cut_off && !self.all[*to].is_cut_off;
        if let Some(to) = to.filter(is_open) {
            let at = self.now + micros(self.rng.random_range(50..400));
            let at = at.max(self.all[to].busy_until);
            self.all[to].busy_until = at;
            self.push(at, Event::Deliver(to, inbound.into()));
        }
    }

    fn unlink(&mut self, node: usize, member: MemberId, session: u64) {
        let instance = self.all[node].instance.as_mut();
        if let Some(instance) = instance.filter(|one| one.links.get(&member) == Some(&session)) {
            instance.links.remove(&member);
            self.broadcast(node, &Input::LinkDown { member, session });
        }
    }

    /// Returns all links from and to a node, as the index of the local end, the remote member and
    /// the session.
    fn links_of(&self, node: usize) -> Vec<(usize, MemberId, u64)> {
        let (mut all, id) = (Vec::new(), NodeId::of(&self.all[node].name));
        for (at, one) in self.all.iter().enumerate() {
            let links = one.instance.iter().flat_map(|instance| &instance.links);
            let links = links.filter(|(member, _)| at == node || member.node == id);
            all.extend(links.map(|(member, session)| (at, *member, *session)));
        }
        all
    }

    /// Schedules all links of a node to close after the delay `after`.
    fn end_links(&mut self, node: usize, after: Duration) {
        for (at, member, session) in self.links_of(node) {
            self.push(self.now + after, Event::Unlink(at, member, session));
        }
    }

    /// Reconnects a node to all others in a new session and exchanges their metadata.
    fn reconnect(&mut self, node: usize) {
        for (at, member, session) in self.links_of(node) {
            self.unlink(at, member, session);
        }
        self.count += 1;
        let (session, live) = (self.count, self.live_members());
        let pairs = live
            .iter()
            .flat_map(|one| live.iter().map(move |other| (one, other)));
        for (&(at, _), &(other, member)) in pairs {
            let is_cut = self.all[at].is_cut_off || self.all[other].is_cut_off;
            let meta = self.all[other].setup.as_ref().map(|one| one.meta.clone());
            let Some(meta) = meta.filter(|_| (at == node || other == node) && !is_cut) else {
                continue;
            };
            if let Some(instance) = self.all[at].instance.as_mut().filter(|_| at != other) {
                instance.links.insert(member, session);
                let (shards, wire) = (meta.shards, meta.wire);
                let input = Input::LinkUp {
                    member,
                    session,
                    shards,
                    wire,
                };
                self.broadcast(at, &input);
            }
            self.arrive(at, Inbound::Metadata(member, meta.into()));
        }
    }

    pub(super) fn apply(&mut self, MemberEvent { member, change, .. }: MemberEvent) {
        let Some(node) = self.index_of(NodeId::of(&member)) else {
            return;
        };
        let one = &mut self.all[node];
        match change {
            MemberChange::Starts(setup) => self.start_node(node, *setup),
            MemberChange::Advertises(meta) => {
                if let Some(setup) = &mut one.setup {
                    setup.meta = (*meta).clone();
                }
                let Some(me) = one.instance.as_ref().map(|one| one.me) else {
                    return;
                };
                for (other, _) in self.live_members() {
                    self.arrive(other, Inbound::Metadata(me, meta.clone()));
                }
            }
            MemberChange::StallsUntil(until) => {
                if let Some(instance) = &mut one.instance {
                    instance.paused = Some(until);
                }
                self.push(until, Event::Resume(node));
            }
            MemberChange::CutOff(false) if std::mem::take(&mut one.is_cut_off) => {
                self.reconnect(node);
            }
            MemberChange::CutOff(false) => {}
            MemberChange::CutOff(true) | MemberChange::Dies => {
                one.is_cut_off = true;
                one.instance
                    .take_if(|_| matches!(change, MemberChange::Dies));
                self.end_links(node, LINK_TIMEOUT);
            }
            MemberChange::Leaves => {
                one.instance.iter_mut().for_each(|one| one.leave(self.now));
                self.drain(node);
                self.all[node].instance = None;
                self.end_links(node, LEAVE_FLUSH);
            }
            MemberChange::Refused(gone) => {
                let gone = self.index_of(gone).map(|gone| &self.all[gone]);
                let gone = gone.filter(|gone| gone.instance.is_none());
                if let Some(gone) = gone.and_then(|gone| gone.setup.as_ref()) {
                    self.broadcast(node, &Input::Refused(gone.id));
                }
            }
        }
    }

    fn start_node(&mut self, node: usize, setup: MemberSetup) {
        let (me, clock) = (setup.id, Clock::new(self.now, Instant::START, NOMINAL_PPM));
        let identity = Identity {
            name: self.all[node].name.as_str().into(),
            addr: fabric_addr(node),
            incarnation: me.incarnation,
        };
        let preset = setup.config.cluster.as_ref().map(|one| one.membership);
        let timing = preset.unwrap_or_default().timing();
        let rng = from_seed(self.rng.random());
        let membership = Membership::new(identity, timing, rng, Instant::START);
        let shards = (0..setup.meta.shards.max(1)).map(|shard| {
            let config = shard_config(&setup, shard, self.rng.random());
            Shard::new(config)
        });
        let mut instance =
            NodeInstance::from_parts(me, (clock, self.now), membership, shards.collect());
        let others = (0..self.all.len()).filter(|other| *other != node);
        instance.join(&others.map(fabric_addr).collect::<Vec<_>>(), self.now);
        let one = &mut self.all[node];
        (one.instance, one.setup, one.is_cut_off) = (Some(instance), Some(setup), false);
        self.broadcast(node, &Input::Era(self.epoch));
        self.reconnect(node);
    }
}

/// Builds the shard configuration that the real runtime would have used.
fn shard_config(setup: &MemberSetup, shard: u16, seed: [u8; 32]) -> ShardConfig {
    let MemberSetup { config, meta, .. } = setup;
    let listener = |(one, url): (&callring::SipListener, &Arc<str>)| Listener {
        transport: one.transport,
        advertise: url.rsplit("://").next().unwrap_or_default().into(),
        scope: one.scope,
    };

    ShardConfig {
        shard,
        shards: meta.shards.max(1),
        listeners: config.sip.iter().zip(&meta.sip).map(listener).collect(),
        replication: config.effective_replication(),
        sealer: sealer(),
        apps: setup.apps.clone(),
        view: Arc::new(View::new(0, setup.id, Vec::new())),
        seed,
        wire_max: meta.wire.min(wire::VERSION),
        joined_by: None,
        move_rate: config.limits.move_rate / u32::from(meta.shards.max(1)),
    }
}
