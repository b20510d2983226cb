//! A simulated network of membership instances, with a virtual clock and one seed.
//!
//! It uses only the public API of membership. Datagrams can be lost or delayed, and nodes can crash
//! or stall.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::rng::{Rng, fork};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::{
    Identity, Membership, MembershipConfig, MembershipEffect,
};
use callring_proto::cluster::view::{MemberState, View};
use rand::RngExt as _;

use crate::queue::EventQueue;
use crate::random::seeded;

/// The overhead of a datagram: IPv4 and UDP headers, QUIC's short header, the frame header and the
/// AEAD tag.
const OVERHEAD_BYTES: u64 = 28 + 1 + 8 + 2 + 3 + 16;

/// The minimum and maximum delay of a datagram.
pub type Delay = (Duration, Duration);

/// The total traffic that all nodes have sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of datagrams.
    pub datagrams: u64,
    /// The bytes on the wire, including per-datagram overhead.
    pub bytes: u64,
}

enum Event {
    Datagram(usize, NodeId, Bytes),
    Timer(usize),
}

struct Node {
    id: NodeId,
    /// `None` if the node has crashed.
    membership: Option<Membership>,
    stalled_until: Instant,
    /// The earliest scheduled timer event.
    due: Option<Instant>,
    /// The members that this node has declared down, and when.
    down: Vec<(Instant, MemberId)>,
    known_down: BTreeSet<MemberId>,
    rejoins: u32,
}

/// The simulated network and its nodes.
pub struct SwimNetwork {
    now: Instant,
    config: MembershipConfig,
    delay: Delay,
    loss_percent: u32,
    nodes: Vec<Node>,
    events: EventQueue<Event>,
    traffic: Traffic,
    rng: Rng,
}

fn name(nth: usize) -> String {
    format!("node{nth:04}")
}

fn addr(nth: usize) -> SocketAddr {
    let nth = u16::try_from(nth).expect("fewer nodes than addresses");
    let [high, low] = nth.to_be_bytes();
    ([10, 0, high, low], 7000).into()
}

fn nth_at(addr: SocketAddr) -> usize {
    let SocketAddr::V4(addr) = addr else {
        unreachable!("all addresses here are IPv4")
    };
    let [_, _, high, low] = addr.ip().octets();
    usize::from(u16::from_be_bytes([high, low]))
}

/// The number of nodes that act as seeds.
const SEEDS: usize = 3;
/// The interval between node starts.
const START_SPACING: Duration = Duration::from_millis(10);

impl SwimNetwork {
    /// Starts `count` nodes that join through the first three, without loss.
    #[must_use]
    pub fn new(count: usize, config: MembershipConfig, delay: Delay, seed: u64) -> Self {
        let mut net = Self {
            now: Instant::START + Duration::from_secs(1),
            config,
            delay,
            loss_percent: 0,
            nodes: Vec::new(),
            events: EventQueue::new(),
            traffic: Traffic::default(),
            rng: seeded(seed, 0, 0),
        };

        for nth in 0..count {
            net.start(nth);
            net.run_for(START_SPACING);
        }
        net
    }

    fn start(&mut self, nth: usize) {
        let incarnation = Incarnation {
            number: 1,
            boot: self.rng.random(),
        };
        let me = Identity {
            name: name(nth).into(),
            addr: addr(nth),
            incarnation,
        };
        let id = me.member().node;
        let mut membership = Membership::new(me, self.config, fork(&mut self.rng), self.now);
        let seeds: Vec<SocketAddr> = (0..SEEDS).map(addr).collect();

        membership.join(&seeds, self.now);
        self.nodes.push(Node {
            id,
            membership: Some(membership),
            stalled_until: Instant::START,
            due: None,
            down: Vec::new(),
            known_down: BTreeSet::new(),
            rejoins: 0,
        });
        self.drain(nth);
    }

    /// Sets the datagram loss in per cent.
    pub fn set_loss(&mut self, percent: u32) {
        self.loss_percent = percent;
    }

    /// Crashes a node without a leave message.
    pub fn crash(&mut self, nth: usize) {
        self.nodes[nth].membership = None;
    }

    /// Stalls a node for `span`. Its inputs are queued meanwhile.
    pub fn stall(&mut self, nth: usize, span: Duration) {
        self.nodes[nth].stalled_until = self.now + span;
    }

    /// Advances the simulation by `span`.
    pub fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some((at, event)) = self.events.pop_until(end) {
            self.now = at.max(self.now);
            self.dispatch(event);
        }
        self.now = end;
    }

    fn dispatch(&mut self, event: Event) {
        let (Event::Datagram(nth, ..) | Event::Timer(nth)) = event;
        let now = self.now;
        let Some(node) = self.nodes.get_mut(nth) else {
            return; // not started yet
        };
        if node.stalled_until > now {
            // A node that resumes handles its timers before its sockets.
            let late = Duration::from_nanos(u64::from(matches!(event, Event::Datagram(..))));
            let until = node.stalled_until + late;
            self.events.push(until, event);
            return;
        }

        let Some(membership) = &mut node.membership else {
            return;
        };

        match event {
            Event::Datagram(_, from, bytes) => membership.handle_gossip(from, &bytes, now),
            Event::Timer(_) => {
                node.due = None;
                if membership.next_deadline().is_some_and(|due| due <= now) {
                    membership.handle_timeout(now);
                }
            }
        }
        self.drain(nth);
    }

    fn drain(&mut self, nth: usize) {
        let from = self.nodes[nth].id;
        while let Some(effect) = self.nodes[nth]
            .membership
            .as_mut()
            .and_then(Membership::poll)
        {
            match effect {
                MembershipEffect::Send { to, bytes } => self.send(from, to, bytes),
                MembershipEffect::View(view) => self.record_downs(nth, &view),
                MembershipEffect::Renamed(_) => self.nodes[nth].rejoins += 1,
            }
        }

        let node = &mut self.nodes[nth];
        let due = node.membership.as_ref().and_then(Membership::next_deadline);
        if let Some(due) = due
            && node.due.is_none_or(|earlier| due < earlier)
        {
            node.due = Some(due);
            self.events.push(due, Event::Timer(nth));
        }
    }

    fn send(&mut self, from: NodeId, to: SocketAddr, bytes: Bytes) {
        self.traffic.datagrams += 1;
        self.traffic.bytes += bytes.len() as u64 + OVERHEAD_BYTES;
        if self.rng.random_ratio(self.loss_percent, 100) {
            return;
        }

        let (shortest, longest) = self.delay;
        let nanos = self
            .rng
            .random_range(shortest.as_nanos() as u64..longest.as_nanos() as u64);
        let at = self.now + Duration::from_nanos(nanos);
        self.events
            .push(at, Event::Datagram(nth_at(to), from, bytes));
    }

    fn record_downs(&mut self, nth: usize, view: &View) {
        let now = self.now;
        let node = &mut self.nodes[nth];
        for member in view.members() {
            if member.state == MemberState::Down && node.known_down.insert(member.id) {
                node.down.push((now, member.id));
            }
        }
    }

    fn running(&self) -> impl Iterator<Item = (&Node, &Membership)> {
        let running = self.nodes.iter();
        running.filter_map(|node| Some((node, node.membership.as_ref()?)))
    }

    /// Returns the node's current member id, or `None` if it has crashed.
    #[must_use]
    pub fn member(&self, nth: usize) -> Option<MemberId> {
        let membership = self.nodes[nth].membership.as_ref()?;
        Some(membership.identity().member())
    }

    /// Whether every running node's view has as many live members as there are running nodes.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        let count = self.running().count();
        self.running()
            .all(|(_, membership)| membership.view().live().count() == count)
    }

    /// Runs until all views have converged. Returns whether they did within `timeout`.
    pub fn converge(&mut self, timeout: Duration) -> bool {
        let end = self.now + timeout;
        while !self.is_converged() && self.now < end {
            self.run_for(Duration::from_millis(500));
        }
        self.is_converged()
    }

    /// Returns how long after `since` each running node declared `member` down, sorted. Nodes that
    /// have not done so are omitted.
    #[must_use]
    pub fn detection_times(&self, member: MemberId, since: Instant) -> Vec<Duration> {
        let times = self.running().filter_map(|(node, _)| {
            let (at, _) = node.down.iter().find(|(_, id)| *id == member)?;
            Some(at.since(since))
        });
        let mut times: Vec<Duration> = times.collect();
        times.sort_unstable();
        times
    }

    /// Counts the Down verdicts since `since` on members other than those in `dead`.
    #[must_use]
    pub fn false_downs(&self, since: Instant, dead: &[MemberId]) -> usize {
        let all = self.nodes.iter().flat_map(|node| &node.down);
        all.filter(|(at, id)| *at >= since && !dead.contains(id))
            .count()
    }

    /// Counts how often a node took a new incarnation because it was declared down.
    #[must_use]
    pub fn rejoins(&self) -> u32 {
        self.nodes.iter().map(|node| node.rejoins).sum()
    }

    /// Returns the traffic so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Returns the simulation time.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.now
    }
}
