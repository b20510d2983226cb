//! The cores of a capture's members, and a good network between them. What they want of the world
//! outside is given back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use callring::MembershipPreset;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::rng::{Rng, from_seed};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::{
    Identity, Membership, MembershipConfig, MembershipEffect,
};
use callring_proto::cluster::view::View;
use callring_proto::io::{Input, Output};
use callring_proto::shard::{Listener, Shard, ShardConfig};
use callring_proto::wire;
use rand::{RngExt as _, SeedableRng as _};

use super::members::{Deed, Fate, Setup};
use callring_sim::clock::{Clock, EVEN};
use callring_sim::net::micros;
use callring_sim::node::{Inbound, Life, Wanted, fabric_addr, sealer};

/// As in the shell: how long a link outlives its other end, or a good-bye, and an era lasts.
const FLUSH: Duration = Duration::from_millis(50);
const LINK_LASTS: Duration = Duration::from_secs(2);
const ERA: Duration = Duration::from_secs(15);

struct Node {
    name: String,
    setup: Option<Setup>,
    life: Option<Life>,
    is_cut_off: bool,
    /// When the last frame for it arrives.
    busy_until: Instant,
}

enum Event {
    At(usize, Box<Inbound>),
    /// It has been given something.
    Speaks(usize),
    Resumes(usize),
    /// The link of a node with a member, in a session, ends.
    Unlink(usize, MemberId, u64),
    Era(u32),
}

/// See the file's head.
pub(super) struct Nodes {
    now: Instant,
    all: Vec<Node>,
    queue: BTreeMap<(Instant, u64), Event>,
    /// Of events and sessions so far.
    count: u64,
    era: u32,
    rng: Rng,
    wanted: VecDeque<(String, Output)>,
}

impl Nodes {
    /// None of them has begun yet.
    pub(super) fn new(names: Vec<String>, seed: u64) -> Self {
        let node = |name| Node {
            name,
            setup: None,
            life: None,
            is_cut_off: false,
            busy_until: Instant::START,
        };
        let mut nodes = Self {
            now: Instant::START,
            all: names.into_iter().map(node).collect(),
            queue: BTreeMap::new(),
            count: 0,
            era: 0,
            rng: Rng::seed_from_u64(seed),
            wanted: VecDeque::new(),
        };
        nodes.push(Instant::START, Event::Era(1));
        nodes
    }

    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    fn push(&mut self, at: Instant, event: Event) {
        self.count += 1;
        self.queue.insert((at, self.count), event);
    }

    fn place(&self, node: NodeId) -> Option<usize> {
        self.all
            .iter()
            .position(|one| NodeId::of(&one.name) == node)
    }

    fn lives(&self) -> Vec<(usize, MemberId)> {
        let all = self.all.iter().enumerate();
        all.filter_map(|(at, one)| Some((at, one.life.as_ref()?.me)))
            .collect()
    }

    /// Hands something to the shard of a member that `which` chooses by their number.
    pub(super) fn give(&mut self, member: &str, which: impl FnOnce(u16) -> u16, input: Input) {
        let node = self.place(NodeId::of(member));
        let shards = node.and_then(|node| Some(self.all[node].setup.as_ref()?.meta.shards));
        if let Some((node, shards)) = node.zip(shards) {
            self.arrive(node, Inbound::Shard(which(shards.max(1)), input));
        }
    }

    /// The same to each.
    pub(super) fn give_all(&mut self, member: &str, input: &Input) {
        if let Some(node) = self.place(NodeId::of(member)) {
            self.tell(node, input);
        }
    }

    /// The same to the shard that what comes by `flow` goes to.
    pub(super) fn give_by(&mut self, flow: &Flow, input: Input) {
        let Some(node) = self.place(flow.ingress) else {
            return;
        };
        let which = |shards| match &flow.connection {
            Some(connection) => connection.shard(shards),
            None => flow.remote.port() % shards,
        };
        self.give(&self.all[node].name.clone(), which, input);
    }

    /// The name of the member that a flow is of.
    pub(super) fn name_of(&self, flow: &Flow) -> &str {
        self.place(flow.ingress).map_or("", |at| &self.all[at].name)
    }

    /// A flow of the capture as it is now: a member may have been renamed since it was made.
    pub(super) fn own(&self, mut flow: Flow) -> Flow {
        let life = self.place(flow.ingress);
        let life = life.and_then(|at| self.all[at].life.as_ref());
        if let Some((connection, life)) = flow.connection.as_mut().zip(life) {
            Arc::make_mut(connection).life = life.me.incarnation;
        }
        flow
    }

    /// Lets time pass until then, or until a member wants something of the world outside.
    pub(super) fn run_until(&mut self, until: Instant) -> Option<(String, Output)> {
        while self.wanted.is_empty() {
            let due = |(at, node): (usize, &Node)| {
                let life = node.life.as_ref().filter(|life| life.paused.is_none())?;
                Some((life.next_deadline()?, Some(at)))
            };
            let event = self.queue.first_key_value().map(|((at, _), _)| (*at, None));
            let next = self
                .all
                .iter()
                .enumerate()
                .filter_map(due)
                .chain(event)
                .min();
            let Some((at, node)) = next.filter(|(at, _)| *at <= until) else {
                self.now = self.now.max(until);
                return None;
            };
            self.now = self.now.max(at);
            if let Some(node) = node {
                self.arrive(node, Inbound::Tick);
            } else if let Some((_, event)) = self.queue.pop_first() {
                self.happen(event);
            }
        }
        self.wanted.pop_front()
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::At(node, inbound) => self.arrive(node, *inbound),
            Event::Speaks(node) => self.drain(node),
            Event::Resumes(node) => {
                let Some(life) = &mut self.all[node].life else {
                    return;
                };
                life.paused = None;
                let waited = std::mem::take(&mut life.backlog);
                for inbound in [Inbound::Tick].into_iter().chain(waited) {
                    self.arrive(node, inbound);
                }
            }
            Event::Unlink(node, member, session) => self.unlink(node, member, session),
            Event::Era(era) => {
                self.era = era;
                for (node, _) in self.lives() {
                    self.tell(node, &Input::Era(era));
                }
                self.push(self.now + ERA, Event::Era(era + 1));
            }
        }
    }

    fn tell(&mut self, node: usize, input: &Input) {
        let shards = self.all[node].life.as_ref().map(|life| life.shards.len());
        for (shard, _) in (0..).zip(0..shards.unwrap_or_default()) {
            self.arrive(node, Inbound::Shard(shard, input.clone()));
        }
    }

    fn arrive(&mut self, node: usize, inbound: Inbound) {
        let Some(life) = &mut self.all[node].life else {
            return;
        };
        if life.paused.is_some() {
            return life.backlog.push_back(inbound);
        }
        if let Inbound::Shard(_, Input::Frame { from, session, .. }) = &inbound
            && life.links.get(from) != Some(session)
        {
            return;
        }
        life.take(inbound, self.now);
        self.push(self.now, Event::Speaks(node));
    }

    /// Carries out all that a node wants.
    fn drain(&mut self, node: usize) {
        while let Some(life) = &mut self.all[node].life {
            let (me, now) = (life.me, self.now);
            match life.poll(now) {
                None => break,
                Some(Wanted::Shard(Output::Forward { shard, input, .. })) => {
                    life.take(Inbound::Shard(shard, input), now);
                }
                Some(Wanted::Shard(Output::Frame { to, bytes })) => {
                    let header = wire::decode(&bytes, wire::VERSION);
                    let (address, _) = header.expect("a node's own frame can be read");
                    if let Some(&session) = life.links.get(&to) {
                        let input = Input::Frame {
                            from: me,
                            session,
                            bytes,
                        };
                        let inbound = Inbound::Shard(address.to_shard, input);
                        self.send(node, self.place(to.node), inbound);
                    }
                }
                Some(Wanted::Shard(output)) => {
                    let name = self.all[node].name.clone();
                    self.wanted.push_back((name, output));
                }
                Some(Wanted::Membership(MembershipEffect::Send { to, bytes })) => {
                    let to = (0..self.all.len()).find(|other| fabric_addr(*other) == to);
                    self.send(node, to, Inbound::Gossip(me.node, bytes));
                }
                Some(Wanted::Membership(MembershipEffect::View(view))) => {
                    life.tell_shards(&Input::View(view), now);
                }
                Some(Wanted::Membership(MembershipEffect::Renamed(me))) => {
                    life.me = me;
                    life.tell_shards(&Input::Renamed(me), now);
                    self.meet(node);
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
            self.push(at, Event::At(to, inbound.into()));
        }
    }

    fn unlink(&mut self, node: usize, member: MemberId, session: u64) {
        let life = self.all[node].life.as_mut();
        if let Some(life) = life.filter(|life| life.links.get(&member) == Some(&session)) {
            life.links.remove(&member);
            self.tell(node, &Input::LinkDown { member, session });
        }
    }

    /// Each link of a node and each with it: who has it, with whom, in which session.
    fn links_of(&self, node: usize) -> Vec<(usize, MemberId, u64)> {
        let (mut all, id) = (Vec::new(), NodeId::of(&self.all[node].name));
        for (at, one) in self.all.iter().enumerate() {
            let links = one.life.iter().flat_map(|life| &life.links);
            let links = links.filter(|(member, _)| at == node || member.node == id);
            all.extend(links.map(|(member, session)| (at, *member, *session)));
        }
        all
    }

    /// Those end after so long.
    fn end_links(&mut self, node: usize, after: Duration) {
        for (at, member, session) in self.links_of(node) {
            self.push(self.now + after, Event::Unlink(at, member, session));
        }
    }

    /// A node is linked anew with all others, and they know what each is.
    fn meet(&mut self, node: usize) {
        for (at, member, session) in self.links_of(node) {
            self.unlink(at, member, session);
        }
        self.count += 1;
        let (session, lives) = (self.count, self.lives());
        let pairs = lives
            .iter()
            .flat_map(|one| lives.iter().map(move |other| (one, other)));
        for (&(at, _), &(other, member)) in pairs {
            let is_cut = self.all[at].is_cut_off || self.all[other].is_cut_off;
            let meta = self.all[other].setup.as_ref().map(|one| one.meta.clone());
            let Some(meta) = meta.filter(|_| (at == node || other == node) && !is_cut) else {
                continue;
            };
            if let Some(life) = self.all[at].life.as_mut().filter(|_| at != other) {
                life.links.insert(member, session);
                let (shards, wire) = (meta.shards, meta.wire);
                let input = Input::LinkUp {
                    member,
                    session,
                    shards,
                    wire,
                };
                self.tell(at, &input);
            }
            self.arrive(at, Inbound::Metadata(member, meta.into()));
        }
    }

    pub(super) fn undergo(&mut self, Deed { member, fate, .. }: Deed) {
        let Some(node) = self.place(NodeId::of(&member)) else {
            return;
        };
        let one = &mut self.all[node];
        match fate {
            Fate::Begins(setup) => self.begin(node, *setup),
            Fate::Says(meta) => {
                one.setup
                    .iter_mut()
                    .for_each(|setup| setup.meta = (*meta).clone());
                let Some(me) = one.life.as_ref().map(|life| life.me) else {
                    return;
                };
                for (other, _) in self.lives() {
                    self.arrive(other, Inbound::Metadata(me, meta.clone()));
                }
            }
            Fate::StandsUntil(until) => {
                one.life
                    .iter_mut()
                    .for_each(|life| life.paused = Some(until));
                self.push(until, Event::Resumes(node));
            }
            Fate::CutOff(false) if std::mem::take(&mut one.is_cut_off) => self.meet(node),
            Fate::CutOff(false) => {}
            Fate::CutOff(true) | Fate::Dies => {
                one.is_cut_off = true;
                one.life.take_if(|_| matches!(fate, Fate::Dies));
                self.end_links(node, LINK_LASTS);
            }
            Fate::Leaves => {
                one.life.iter_mut().for_each(|life| life.leave(self.now));
                self.drain(node);
                self.all[node].life = None;
                self.end_links(node, FLUSH);
            }
            Fate::Refused(gone) => {
                let gone = self.place(gone).map(|gone| &self.all[gone]);
                let gone = gone.filter(|gone| gone.life.is_none());
                if let Some(gone) = gone.and_then(|gone| gone.setup.as_ref()) {
                    self.tell(node, &Input::Refused(gone.id));
                }
            }
        }
    }

    fn begin(&mut self, node: usize, setup: Setup) {
        let (me, clock) = (setup.id, Clock::new(self.now, Instant::START, EVEN));
        let identity = Identity {
            name: self.all[node].name.as_str().into(),
            addr: fabric_addr(node),
            incarnation: me.incarnation,
        };
        let patience = match setup.config.cluster.as_ref().map(|one| one.membership) {
            Some(MembershipPreset::Local) => MembershipConfig::local(),
            Some(MembershipPreset::Wan) => MembershipConfig::wan(),
            _ => MembershipConfig::lan(),
        };
        let rng = from_seed(self.rng.random());
        let membership = Membership::new(identity, patience, rng, Instant::START);
        let shards = (0..setup.meta.shards.max(1)).map(|shard| {
            let config = core(&setup, shard, self.rng.random());
            Shard::new(config)
        });
        let mut life = Life::of(me, (clock, self.now), membership, shards.collect());
        let others = (0..self.all.len()).filter(|other| *other != node);
        life.join(&others.map(fabric_addr).collect::<Vec<_>>(), self.now);
        let one = &mut self.all[node];
        (one.life, one.setup, one.is_cut_off) = (Some(life), Some(setup), false);
        self.tell(node, &Input::Era(self.era));
        self.meet(node);
    }
}

/// What the shell would have told a shard.
fn core(setup: &Setup, shard: u16, seed: [u8; 32]) -> ShardConfig {
    let Setup { config, meta, .. } = setup;
    let listener = |(one, url): (&callring::SipListener, &Arc<str>)| Listener {
        transport: one.transport,
        advertise: url.rsplit("://").next().unwrap_or_default().into(),
        scope: one.scope,
    };
    let mut replication = config.replication.clone();
    if config.cluster.is_none() {
        replication.copies = 1;
    }
    ShardConfig {
        shard,
        shards: meta.shards.max(1),
        listeners: config.sip.iter().zip(&meta.sip).map(listener).collect(),
        replication,
        sealer: sealer(),
        apps: setup.apps.clone(),
        view: Arc::new(View::new(0, setup.id, Vec::new())),
        seed,
        wire_max: meta.wire.min(wire::VERSION),
        joined_by: None,
        move_rate: config.limits.move_rate / u32::from(meta.shards.max(1)),
    }
}
