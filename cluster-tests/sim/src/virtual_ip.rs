//! A virtual IP that is managed as keepalived would. Every node can send from the address, and
//! only its holder receives.

use std::net::SocketAddr;
use std::ops::Range;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::shard::{Scope, SharedAddress};

use crate::node::sip_addr;
use crate::random::{choose, random_ms, seeded};

/// The time for which the address stays at a holder that has failed, in milliseconds.
const FAILOVER_MS: Range<u64> = 200..2_500;
/// The time between two moves that no failure has caused, in milliseconds.
const TENURE_MS: Range<u64> = 500..6_000;
/// The time within which every node learns of a move, if there are no faults.
const GOSSIP_TIME: Duration = Duration::from_secs(1);

/// The addresses at which the nodes receive SIP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Addressing {
    /// Each node has its own address, and UAs send to any live node.
    #[default]
    PerNode,
    /// The only listener of every node is a virtual IP, which moves.
    VirtualIp,
    /// The only listener of every node is an anycast address.
    Anycast,
    /// Each node has its own address, and UAs send to that of the edge.
    Edge,
}

impl Addressing {
    /// Returns the address that a node advertises and sends from.
    pub(crate) fn address(self, node: usize) -> SocketAddr {
        match self {
            Self::PerNode | Self::Edge => sip_addr(node),
            Self::VirtualIp | Self::Anycast => SocketAddr::from(([10, 0, 0, 100], 5060)),
        }
    }

    /// Returns the address that all nodes listen on, if there is one.
    pub(crate) fn shared_address(self) -> Option<SharedAddress> {
        matches!(self, Self::VirtualIp | Self::Anycast).then(|| SharedAddress {
            ip: self.address(0).ip(),
            is_declared_virtual: self == Self::VirtualIp,
            routes: Vec::new(),
        })
    }

    pub(crate) const fn scope(self) -> Scope {
        match self {
            Self::PerNode | Self::Edge => Scope::Node,
            Self::VirtualIp | Self::Anycast => Scope::Cluster,
        }
    }
}

/// The holder of the address. It has its own generator, so a seed draws the same plan with either
/// [`Addressing`].
pub(crate) struct VirtualIp {
    pub(crate) holder: usize,
    rng: Rng,
    /// When the holder received the address.
    moved_at: Instant,
    /// When the address next moves.
    moves_at: Instant,
    /// Whether the holder has failed its health check since it received the address.
    has_failed: bool,
    /// Whether the address also moves without a failure.
    pub(crate) is_restless: bool,
}

impl VirtualIp {
    /// Creates the address at node 0, if the run has one.
    pub(crate) fn new(addressing: Addressing, seed: u64) -> Option<Self> {
        (addressing == Addressing::VirtualIp).then(|| Self {
            holder: 0,
            rng: seeded(seed, 9, 9),
            moved_at: Instant::START,
            moves_at: Instant::START,
            has_failed: false,
            is_restless: true,
        })
    }

    /// Runs a health check, which the nodes in `ready` pass. Returns the new holder if the address
    /// has moved.
    pub(crate) fn check(&mut self, ready: &[usize], now: Instant) -> Option<usize> {
        if !ready.contains(&self.holder) && !std::mem::replace(&mut self.has_failed, true) {
            self.moves_at = now + random_ms(&mut self.rng, FAILOVER_MS);
        }
        if now < self.moves_at || !(self.is_restless || self.has_failed) {
            return None;
        }

        let others = ready.iter().copied().filter(|node| *node != self.holder);
        self.holder = choose(&mut self.rng, &Vec::from_iter(others))?;
        self.moves_at = now + random_ms(&mut self.rng, TENURE_MS);
        self.moved_at = now;
        self.has_failed = false;
        Some(self.holder)
    }

    /// Returns the holder, if it has had the address for long enough that every node knows.
    pub(crate) fn settled_holder(&self, now: Instant) -> Option<usize> {
        (now >= self.moved_at + GOSSIP_TIME && !self.has_failed).then_some(self.holder)
    }
}
