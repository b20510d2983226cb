//! A single-threaded UDP relay on loopback that delays, drops and partitions traffic between nodes,
//! using a seeded random generator. Unlike the [`Switch`](super::Switch), it needs no privileges,
//! and it can delay traffic on a kernel without netem.
//!
//! Each node advertises a relay address, its front, instead of its own. The relay opens one socket
//! per pair of sender and front, so that replies take the reverse path with the same impairment.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The longest poll timeout, which bounds the time until a new front is served.
const POLL_MAX: Duration = Duration::from_millis(5);
/// The maximum number of datagrams read from one socket in a row.
const BURST: usize = 64;

/// The delay and loss applied to relayed datagrams.
#[derive(Clone, Copy, Debug, Default)]
pub struct Impairment {
    /// The fixed one-way delay.
    pub delay: Duration,
    /// The largest additional random delay.
    pub jitter: Duration,
    /// The number of datagrams dropped per thousand.
    pub loss_per_mille: u32,
}

impl Impairment {
    /// Creates an impairment without jitter.
    #[must_use]
    pub const fn new(delay_ms: u64, loss_percent: u32) -> Self {
        Self {
            delay: Duration::from_millis(delay_ms),
            jitter: Duration::ZERO,
            loss_per_mille: loss_percent * 10,
        }
    }
}

/// A running relay. Dropping it stops its thread.
#[derive(Debug)]
pub(super) struct LossyRelay {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    rules: Mutex<Rules>,
    stop: AtomicBool,
}

#[derive(Debug, Default)]
struct Rules {
    impairment: Impairment,
    /// The percentage of datagrams that is dropped on each link (from, to).
    link_losses: HashMap<(IpAddr, IpAddr), u8>,
    sites: HashMap<IpAddr, &'static str>,
    /// Fronts that the relay thread has not picked up yet.
    new: Vec<Port>,
    forwarded: u64,
    lost: u64,
}

/// A relay socket and the route of the datagrams it receives.
#[derive(Debug)]
struct Port {
    socket: UdpSocket,
    route: Route,
}

#[derive(Clone, Copy, Debug)]
enum Route {
    /// Forwards to the node at this address, through one socket per sender.
    In(SocketAddr),
    /// Forwards the node's replies to the sender, from the front with this index.
    Back {
        node: SocketAddr,
        sender: SocketAddr,
        front: usize,
    },
}

/// A delayed datagram: deadline, arrival order, outgoing socket, destination and payload.
type Delayed = Reverse<(Instant, u64, usize, SocketAddr, Vec<u8>)>;

impl LossyRelay {
    /// Starts a relay without fronts or impairment.
    ///
    /// # Errors
    /// If its thread cannot be started.
    pub(super) fn start(seed: u64) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let inner = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("relay".into())
            .spawn(move || Worker::new(inner, seed).run())?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Forwards datagrams received on `front` to the node at `home`.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub(super) fn add(&self, front: SocketAddr, home: SocketAddr) -> io::Result<()> {
        let socket = open(front)?;
        let route = Route::In(home);
        self.rules().new.push(Port { socket, route });
        Ok(())
    }

    /// Sets the impairment for all later datagrams.
    pub(super) fn set_impairment(&self, impairment: Impairment) {
        self.rules().impairment = impairment;
    }

    /// Assigns a node to a site. Traffic within a site is not impaired. An empty name is ignored.
    pub(super) fn set_site(&self, node: IpAddr, site: &'static str) {
        if !site.is_empty() {
            self.rules().sites.insert(node, site);
        }
    }

    /// Drops `percent` of the traffic on each link (from, to), in addition to the impairment.
    pub(super) fn impair(&self, links: impl IntoIterator<Item = (IpAddr, IpAddr)>, percent: u8) {
        let losses = links.into_iter().map(|link| (link, percent));
        self.rules().link_losses.extend(losses);
    }

    /// Undoes all calls of [`LossyRelay::impair`].
    pub(super) fn heal(&self) {
        self.rules().link_losses.clear();
    }

    /// Returns the numbers of forwarded and dropped datagrams.
    #[cfg(test)]
    fn counts(&self) -> (u64, u64) {
        let rules = self.rules();
        (rules.forwarded, rules.lost)
    }

    fn rules(&self) -> MutexGuard<'_, Rules> {
        lock(&self.shared.rules)
    }
}

impl Drop for LossyRelay {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, its message has already been printed.
            let _ = thread.join();
        }
    }
}

fn lock(rules: &Mutex<Rules>) -> MutexGuard<'_, Rules> {
    rules.lock().unwrap_or_else(PoisonError::into_inner)
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    // Best effort: room for a burst of a few thousand datagrams.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20);
    Ok(socket)
}

/// The state of the relay thread.
struct Worker {
    shared: Arc<Shared>,
    ports: Vec<Port>,
    /// The index of the forwarding socket for each sender and front.
    routes: HashMap<(SocketAddr, usize), usize>,
    waiting: BinaryHeap<Delayed>,
    order: u64,
    rng: ChaCha8Rng,
}

impl Worker {
    fn new(shared: Arc<Shared>, seed: u64) -> Self {
        Self {
            shared,
            ports: Vec::new(),
            routes: HashMap::new(),
            waiting: BinaryHeap::new(),
            order: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    fn run(mut self) {
        let mut buffer = vec![0; 65_535];
        while !self.shared.stop.load(Ordering::Relaxed) {
            self.ports.append(&mut lock(&self.shared.rules).new);
            for at in self.readable() {
                for _ in 0..BURST {
                    let Ok((length, from)) = self.ports[at].socket.recv_from(&mut buffer) else {
                        break;
                    };
                    self.on_datagram(at, from, &buffer[..length]);
                }
            }
            self.send_due();
        }
    }

    /// Waits until a socket is readable or a datagram is due, and returns the readable sockets.
    fn readable(&self) -> Vec<usize> {
        let now = Instant::now();
        let due = self.waiting.peek().map(|Reverse((due, ..))| *due);
        let timeout = due.map_or(POLL_MAX, |due| {
            due.saturating_duration_since(now).min(POLL_MAX)
        });
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: timeout.subsec_nanos().into(),
        };
        let ports = self.ports.iter();
        let mut polled: Vec<PollFd<'_>> = ports
            .map(|port| PollFd::new(&port.socket, PollFlags::IN))
            .collect();
        if poll(&mut polled, Some(&timeout)).is_err() {
            return Vec::new();
        }
        let ready = polled.iter().enumerate();
        let ready = ready.filter(|(_, fd)| !fd.revents().is_empty());
        ready.map(|(at, _)| at).collect()
    }

    fn on_datagram(&mut self, at: usize, from: SocketAddr, bytes: &[u8]) {
        let (pair, out, to) = match self.ports[at].route {
            Route::In(node) => {
                let Ok(out) = self.socket_for(at, from, node) else {
                    return;
                };
                ((from.ip(), node.ip()), out, node)
            }
            Route::Back {
                node,
                sender,
                front,
            } => ((node.ip(), sender.ip()), front, sender),
        };
        let mut rules = lock(&self.shared.rules);
        let [one, other] = [pair.0, pair.1].map(|node| rules.sites.get(&node));
        let is_near = one.is_some() && one == other;
        let impairment = if is_near {
            Impairment::default()
        } else {
            rules.impairment
        };
        let lost = self.rng.random_range(0..1_000) < impairment.loss_per_mille;
        let link_loss = rules.link_losses.get(&pair);
        if lost || link_loss.is_some_and(|percent| self.rng.random_range(0..100) < *percent) {
            rules.lost += 1;
            return;
        }
        rules.forwarded += 1;
        drop(rules);
        let jitter = impairment.jitter.mul_f64(self.rng.random_range(0.0..1.0));
        let due = Instant::now() + impairment.delay + jitter;
        self.order += 1;
        let waiting = (due, self.order, out, to, bytes.to_vec());
        self.waiting.push(Reverse(waiting));
    }

    /// Returns the socket through which `sender` reaches the node behind `front`, opening it if
    /// necessary.
    fn socket_for(
        &mut self,
        front: usize,
        sender: SocketAddr,
        node: SocketAddr,
    ) -> io::Result<usize> {
        if let Some(known) = self.routes.get(&(sender, front)) {
            return Ok(*known);
        }
        let home = self.ports[front].socket.local_addr()?.ip();
        let route = Route::Back {
            node,
            sender,
            front,
        };
        let socket = open(SocketAddr::new(home, 0))?;
        self.ports.push(Port { socket, route });
        self.routes.insert((sender, front), self.ports.len() - 1);
        Ok(self.ports.len() - 1)
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        while let Some(Reverse((due, ..))) = self.waiting.peek()
            && *due <= now
            && let Some(Reverse((_, _, out, to, bytes))) = self.waiting.pop()
        {
            // A failed send counts as packet loss.
            let _ = self.ports[out].socket.send_to(&bytes, to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_relayed_and_cuts_drop_traffic() {
        let relay = LossyRelay::start(1).unwrap();
        let bind = |ip: &str| UdpSocket::bind((ip.parse::<IpAddr>().unwrap(), 0)).unwrap();
        let (client, node) = (bind("127.0.0.1"), bind("127.0.0.2"));
        let front = bind("127.0.0.3").local_addr().unwrap();
        relay.add(front, node.local_addr().unwrap()).unwrap();
        relay.set_impairment(Impairment::new(20, 0));
        let long = Some(Duration::from_secs(10));
        client.set_read_timeout(long).unwrap();
        node.set_read_timeout(long).unwrap();
        let mut buffer = [0; 100];
        let started = Instant::now();
        client.send_to(b"question", front).unwrap();
        let (_, from) = node.recv_from(&mut buffer).unwrap();
        node.send_to(b"answer", from).unwrap();
        let (length, from) = client.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from), (&b"answer"[..], front));
        assert!(started.elapsed() >= Duration::from_millis(40));
        let [from, to] = [&client, &node].map(|socket| socket.local_addr().unwrap().ip());
        relay.impair([(from, to)], 100);
        client.send_to(b"lost", front).unwrap();
        while relay.counts() != (2, 1) {
            std::thread::yield_now();
        }
        relay.heal();
        client.send_to(b"heard", front).unwrap();
        let (length, _) = node.recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"heard");
    }
}
