//! A timestamped record of the datagrams that a test user agent sent and received. Protocol checks
//! use it as their input.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use callring_test_ua::CallNo;

/// The direction of a datagram, from the user agent's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// From the user agent to a node.
    Sent,
    /// From a node to the user agent.
    Received,
}

/// One captured datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The time since [`Capture::epoch`].
    pub at: Duration,
    /// Whether it was sent or received.
    pub direction: Direction,
    /// The user agent's address.
    pub local: SocketAddr,
    /// The destination of a sent datagram, or the source of a received one.
    pub remote: SocketAddr,
    /// The payload.
    pub bytes: Bytes,
    /// The call that it belongs to, if the user agent could match it.
    pub call: Option<CallNo>,
}

/// All datagrams that one user agent sent or received, in order.
#[derive(Clone, Debug)]
pub struct Capture {
    /// The origin of the packets' timestamps. It allows captures within one process to be aligned.
    pub epoch: Instant,
    /// The datagrams, oldest first.
    pub packets: Vec<Packet>,
}

impl Capture {
    /// Creates an empty capture whose epoch is the current time.
    #[must_use]
    pub fn new() -> Self {
        Self {
            epoch: Instant::now(),
            packets: Vec::new(),
        }
    }

    /// Returns the packets of one call.
    pub fn of_call(&self, call: CallNo) -> impl Iterator<Item = &Packet> {
        self.packets
            .iter()
            .filter(move |packet| packet.call == Some(call))
    }
}

impl Default for Capture {
    fn default() -> Self {
        Self::new()
    }
}
