//! All endpoints of a run, their sockets, and the observer that they feed.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bytes::Bytes;
use callring_observer::{Event, Observer, Settings, Tap, by_from_user};
use callring_proto::sip::Message;
use callring_proto::sip::digest::Login;
use callring_test_ua::{Agent, Outgoing};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::call::{Call, CallPlan};
use super::cdr_files::CdrFile;
use super::tap::{NodeTap, ProcessState};
use crate::domain::PASSWORD;
use crate::test_cluster::{SIP_PORT, Switch};

/// The address of the cluster that endpoints know.
pub(super) const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Switch::VIRTUAL_IP), SIP_PORT);
/// The users that register while there is traffic.
pub(super) const USERS: [&str; 8] = ["u0", "u1", "u2", "u3", "u4", "u5", "u6", "u7"];
/// How often timers are checked and CDR files are read.
const TICK: Duration = Duration::from_millis(20);

/// One end of a call. All endpoints of a side share a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Caller,
    Callee,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::Caller, Self::Callee];

    pub(super) const fn address(self) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(Switch::ENDPOINTS), 5070 + self as u16)
    }

    pub(super) fn random(rng: &mut ChaCha8Rng) -> Self {
        Self::BOTH[rng.random_range(0..2)]
    }
}

/// A stream of new calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallRate {
    pub(super) per_second: f64,
    pub(super) longest_hold: Duration,
}

/// The latest REGISTER of one user.
#[derive(Debug, Default)]
struct Registration {
    agent: Option<Agent>,
    refresh_at: Duration,
}

/// The endpoints. [`Phones::poll`] drives them.
#[derive(Debug)]
pub(super) struct Phones {
    started: Instant,
    rng: ChaCha8Rng,
    sockets: [UdpSocket; 2],
    /// The nodes that each side's packets go to, as with anycast. Without any, they go to the
    /// virtual IP.
    pub(super) routes: [Vec<usize>; 2],
    pub(super) rate: Option<CallRate>,
    pub(super) calls: BTreeMap<usize, Call>,
    placed: usize,
    by_call_id: HashMap<String, usize>,
    registrations: [Registration; USERS.len()],
    taps: Vec<NodeTap>,
    /// The node that sent each message which has not arrived yet.
    senders: HashMap<Bytes, usize>,
    cdr_files: Vec<CdrFile>,
    pub(super) observer: Observer,
    last_tick: Duration,
    /// The longest time by which a tick was late. It limits the accuracy of all recorded times.
    pub(super) longest_delay: Duration,
}

impl Phones {
    pub(super) fn new(
        switch: &Switch,
        cdr_files: Vec<CdrFile>,
        seed: u64,
        is_one_fault: bool,
    ) -> Self {
        let bind = |side: Side| {
            let socket = UdpSocket::bind(side.address()).expect("the port is free");
            socket.set_nonblocking(true).expect("a socket option");
            socket
        };
        Self {
            started: Instant::now(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            sockets: switch.endpoints().enter(|| Side::BOTH.map(bind)),
            routes: Default::default(),
            rate: None,
            calls: BTreeMap::new(),
            placed: 0,
            by_call_id: HashMap::new(),
            registrations: Default::default(),
            taps: (0..cdr_files.len())
                .map(|node| NodeTap::open(switch, node))
                .collect(),
            senders: HashMap::new(),
            cdr_files,
            observer: Observer::new(Settings {
                call_name: by_from_user,
                cdrs: true,
                relays_info: true,
                is_one_fault,
                ..Settings::default()
            }),
            last_tick: Duration::ZERO,
            longest_delay: Duration::ZERO,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns handles of the sockets, to wait for them.
    pub(super) fn sockets(&self) -> [UdpSocket; 2] {
        self.sockets
            .each_ref()
            .map(|socket| socket.try_clone().expect("a descriptor"))
    }

    pub(super) fn record(&mut self, event: Event) {
        self.read_taps();
        self.observer.record(self.now(), event);
    }

    pub(super) fn set_process_state(&mut self, node: usize, state: ProcessState) {
        self.read_taps();
        self.taps[node].state = state;
        self.read_taps();
    }

    /// Places a call and returns its number.
    pub(super) fn place(&mut self, plan: CallPlan) -> usize {
        let number = self.placed;
        let name = format!("c{number}");
        self.placed += 1;

        self.by_call_id.insert(name.clone(), number);
        self.calls
            .insert(number, Call::place(self.now(), name, plan));
        self.advance(number);
        number
    }

    /// Handles the datagrams that have arrived, and the timers that are due.
    pub(super) fn poll(&mut self) {
        let mut buffer = [0; 2048];
        for side in Side::BOTH {
            while let Ok((length, source)) = self.sockets[side as usize].recv_from(&mut buffer) {
                self.on_datagram(side, source, Bytes::copy_from_slice(&buffer[..length]));
            }
        }
        self.read_taps();

        let now = self.now();
        let Some(delay) = now.checked_sub(self.last_tick + TICK) else {
            return;
        };
        self.longest_delay = self.longest_delay.max(delay);
        self.last_tick = now;

        self.calls.retain(|_, call| !call.can_be_forgotten(now));
        for number in Vec::from_iter(self.calls.keys().copied()) {
            self.advance(number);
        }
        self.register(now);
        self.place_random_call(TICK + delay);
        for cdr in self.cdr_files.iter_mut().flat_map(CdrFile::read_new) {
            self.observer.record(now, Event::Cdr(cdr));
        }
    }

    fn read_taps(&mut self) {
        for (tap, bytes) in self.taps.iter_mut().flat_map(NodeTap::read_new) {
            if let Tap::NodeSent(node) = tap {
                self.senders.insert(bytes.clone(), node);
            }
            self.observer
                .record(self.started.elapsed(), Event::Sip { tap, bytes });
        }
    }

    fn on_datagram(&mut self, side: Side, source: SocketAddr, bytes: Bytes) {
        self.read_taps();
        let now = self.now();
        let tap = Tap::EndpointReceived(self.senders.remove(&bytes));
        let Ok(message) = Message::parse(bytes.clone()) else {
            return;
        };
        self.observer.record_message(now, tap, &message);

        let named = || by_from_user(&message).and_then(|name| self.by_call_id.get(&name));
        let number = self
            .by_call_id
            .get(message.call_id())
            .or_else(named)
            .copied();

        if let Some(number) = number
            && let Some(call) = self.calls.get_mut(&number)
            && call.on_message(now, source, &message)
        {
            self.by_call_id.insert(message.call_id().to_owned(), number);
            self.advance(number);
        } else if message.is_request() {
            // A user agent without calls responds with 481.
            let mut agent = Agent::new(side.address(), "unknown");
            agent.on_datagram(now, source, bytes);
            if let Some(response) = agent.poll_send() {
                self.send(side, response);
            }
        } else {
            for agent in self
                .registrations
                .iter_mut()
                .flat_map(|registration| &mut registration.agent)
            {
                agent.on_datagram(now, source, bytes.clone());
            }
        }
    }

    fn advance(&mut self, number: usize) {
        let now = self.now();
        let call = self.calls.get_mut(&number).expect("a known call");
        call.on_time(now, &mut self.rng);
        for (side, datagram) in Vec::from_iter(std::iter::from_fn(|| call.poll_send())) {
            self.send(side, datagram);
        }
    }

    fn register(&mut self, now: Duration) {
        let mut datagrams = Vec::new();
        for (user, registration) in USERS.into_iter().zip(&mut self.registrations) {
            if self.rate.is_some() && registration.refresh_at <= now {
                let seed = format!("{user}r{}", now.as_millis());
                let agent = registration
                    .agent
                    .insert(Agent::new(Side::Callee.address(), &seed));
                let login = Login::new(user, PASSWORD).expect("a plain name");
                agent.register(now, SERVICE, login, "example.com");
                registration.refresh_at = now + Duration::from_secs(self.rng.random_range(35..120));
            }
            if let Some(agent) = &mut registration.agent {
                agent.on_time(now);
                datagrams.extend(std::iter::from_fn(|| agent.poll_send()));
            }
        }

        for datagram in datagrams {
            self.send(Side::Callee, datagram);
        }
    }

    fn place_random_call(&mut self, elapsed: Duration) {
        let rng = &mut self.rng;
        let Some(rate) = self.rate else {
            return;
        };
        if !rng.random_bool((rate.per_second * elapsed.as_secs_f64()).min(1.0)) {
            return;
        }

        let registered = USERS.choose(rng).filter(|_| rng.random_ratio(1, 3));
        let ring = [0, 0, 50, 500, 3_000, 8_000][rng.random_range(0..6)];
        // Some calls are idle, because a takeover without a request takes other paths.
        let gap = [None, Some(1_000), Some(4_000), Some(4_000)][rng.random_range(0..4)];

        let plan = CallPlan {
            callee: (*registered.unwrap_or(&"callee")).to_owned(),
            ring: Duration::from_millis(ring).min(rate.longest_hold / 4),
            gap: gap.map(Duration::from_millis),
            hold: Some(
                rate.longest_hold
                    .mul_f64(rng.random_range(0.1..1.0_f64).powi(2)),
            ),
        };
        self.place(plan);
    }

    fn send(&mut self, side: Side, datagram: Outgoing) {
        let Outgoing { to, bytes, .. } = datagram;
        let route = &self.routes[side as usize];
        let is_routed = route.iter().any(|node| to.ip() == Switch::address(*node));
        let node = route.choose(&mut self.rng).filter(|_| !is_routed);
        let to = node.map_or(to, |node| (Switch::address(*node), SIP_PORT).into());

        let event = Event::Sip {
            tap: Tap::EndpointSent,
            bytes: bytes.clone(),
        };
        self.observer.record(self.now(), event);

        // A datagram that cannot be sent counts as lost.
        let _ = self.sockets[side as usize].send_to(&bytes, to);
    }
}
