//! An anycast address. Each endpoint is routed to one of the nodes that announce it, and the routes
//! follow a node's health after a delay.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::ops::Range;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;

use crate::random::{random_ms, seeded};

/// The time in which the routes converge, in milliseconds.
const CONVERGENCE_MS: Range<u64> = 200..3_000;

pub(crate) struct Anycast {
    seed: u64,
    rng: Rng,
    /// The nodes to which the network routes.
    announced: Vec<usize>,
    /// When the routes will follow the nodes' health.
    converges_at: Option<Instant>,
}

impl Anycast {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            rng: seeded(seed, 10, 10),
            announced: Vec::new(),
            converges_at: Some(Instant::START),
        }
    }

    /// Runs a health check, which the nodes in `ready` pass.
    pub(crate) fn check(&mut self, ready: &[usize], now: Instant) {
        if self.converges_at.take_if(|at| *at <= now).is_some() {
            self.announced = ready.to_vec();
        } else if self.announced != ready && self.converges_at.is_none() {
            self.converges_at = Some(now + random_ms(&mut self.rng, CONVERGENCE_MS));
        }
    }

    /// Returns the node that receives the datagrams of an endpoint.
    pub(crate) fn route(&self, from: SocketAddr) -> Option<usize> {
        self.announced.iter().copied().min_by_key(|node| {
            let mut hasher = DefaultHasher::new();
            (self.seed, from, node).hash(&mut hasher);
            hasher.finish()
        })
    }
}
