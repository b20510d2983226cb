//! Allocates ports for programs that need theirs before they start. The ports are below the
//! ephemeral range, so no other socket gets one by accident between our check and the program's
//! bind, and a retried TCP connect cannot connect to itself.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

/// The first port: above those of daemons, and below RTP (20,000) and the ephemeral range (32,768).
const FIRST: u16 = 10_000;
const COUNT: u16 = 9_000;

static NEXT: AtomicU16 = AtomicU16::new(0);

/// Returns a loopback address that is free for UDP and TCP and that this process has not handed out
/// before.
#[must_use]
pub fn free() -> SocketAddr {
    // Concurrent test processes start at different offsets.
    let offset = u16::try_from(std::process::id() % u32::from(COUNT)).unwrap_or_default();
    let mut candidates = (0..COUNT).map(|_| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed) % COUNT;
        SocketAddr::from((Ipv4Addr::LOCALHOST, FIRST + (offset + step) % COUNT))
    });

    let is_free = |at: &SocketAddr| UdpSocket::bind(at).is_ok() && TcpListener::bind(at).is_ok();
    candidates.find(is_free).expect("a port is free")
}

#[cfg(test)]
mod tests {
    use super::free;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn no_port_is_given_twice_or_while_it_is_taken() {
        let first = free();
        let after = |by: u16| (first.ip(), first.port() + by);
        let (_udp, _tcp) = (UdpSocket::bind(after(1)), TcpListener::bind(after(2)));
        let second = free();
        for by in 0..3 {
            assert_ne!(second.port(), first.port() + by);
        }
    }
}
