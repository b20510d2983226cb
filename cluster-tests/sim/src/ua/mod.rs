//! The parts that the simulated user agents share: dialogs, transactions over UDP (RFC 3261) and
//! the context in which a UA handles an event. Each scenario adds its own behaviour and checks.

pub(crate) mod dialog;
pub(crate) mod transaction;

use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;

use crate::invariants::Invariant;
use crate::random::choose;

/// The port of the first UA on each host. The others use consecutive ports.
const FIRST_PORT: u16 = 10_000;

/// The last octet of the address of each kind of UA.
#[derive(Clone, Copy)]
pub(crate) enum Host {
    Callers = 1,
    Callees,
    Registrants,
    Customers,
    Carrier,
    Servers,
}

impl Host {
    /// Returns the address of UA `index` on this host.
    pub(crate) fn address(self, index: usize) -> SocketAddr {
        let port = FIRST_PORT + u16::try_from(index).expect("a few hundred UAs");
        SocketAddr::from(([192, 0, 2, self as u8], port))
    }

    pub(crate) fn has(self, address: SocketAddr) -> bool {
        address.ip() == self.address(0).ip() && address.port() >= FIRST_PORT
    }
}

/// Returns the index of the UA with this address on its host.
pub(crate) fn index_of(address: SocketAddr) -> usize {
    usize::from(address.port() - FIRST_PORT)
}

/// What a UA produced while it handled one event.
#[derive(Default)]
pub(crate) struct UaOutput {
    /// The messages to send, each with its destination node.
    pub(crate) messages: Vec<(usize, Bytes)>,
    pub(crate) violations: Vec<(Invariant, String)>,
}

/// The context in which a UA handles one event.
pub(crate) struct UaContext<'a> {
    pub(crate) now: Instant,
    /// The live nodes.
    pub(crate) live: Vec<usize>,
    pub(crate) rng: &'a mut Rng,
    pub(crate) output: UaOutput,
}

impl UaContext<'_> {
    /// Picks a random live node.
    pub(crate) fn pick_node(&mut self) -> usize {
        choose(self.rng, &self.live).unwrap_or(0)
    }

    pub(crate) fn send(&mut self, node: usize, bytes: Bytes) {
        self.output.messages.push((node, bytes));
    }

    pub(crate) fn send_to_any(&mut self, bytes: Bytes) {
        let node = self.pick_node();
        self.send(node, bytes);
    }

    pub(crate) fn report(&mut self, invariant: Invariant, what: impl Into<String>) {
        self.output.violations.push((invariant, what.into()));
    }
}
