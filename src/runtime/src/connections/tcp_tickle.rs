//! TCP tickle: makes a UA notice that its connection died with another machine (FLOWS.md F4.1).
//!
//! After a virtual IP moves here, this node sends the UA an out-of-window segment. The UA replies
//! with an ACK that carries the right sequence numbers. Our kernel has no such connection and sends
//! RST, so the UA reconnects at once.
//!
//! The window is unknown, but at most one of four widely spaced numbers can be inside it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::flow::Flow;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until};

use super::ConnectionCounters;
use super::host_addresses::{AddressChanges, AddressWatcher, is_unassigned};
use crate::util::{self, HandleExt as _, locked, octets};

/// The polling intervals, in seconds, while waiting for the address to arrive.
const POLL_INTERVALS_S: [u64; 16] = [1, 1, 1, 1, 1, 1, 1, 4, 4, 8, 8, 30, 30, 30, 30, 30];
/// The delay before a second tickle. The router may have sent the first reply to the dead machine.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of pending tickles.
const PENDING_MAX: usize = 100_000;
/// Four numbers spaced evenly over the sequence space.
const QUARTERS: [u32; 4] = [0, 1 << 30, 2 << 30, 3 << 30];
/// The length of a TCP header without options.
const HEADER_BYTES: usize = 20;

/// The local and the remote address of a connection.
type AddressPair = (SocketAddr, SocketAddr);

/// Sends TCP tickles at a limited rate.
#[derive(Clone)]
pub(crate) struct TcpTickler {
    runtime: Handle,
    counters: Arc<ConnectionCounters>,
    addresses: AddressWatcher,
    /// The time between two tickles, which limits the rate at which UAs reconnect.
    interval: Duration,
    /// When the next tickle may be sent.
    next_send_at: Arc<Mutex<Instant>>,
    /// The connections whose tickle is scheduled or under way. Each gets only one task.
    pending: Arc<Mutex<BTreeSet<AddressPair>>>,
    /// Whether the lack of `CAP_NET_RAW` has been logged.
    warned: Arc<AtomicBool>,
}

impl TcpTickler {
    /// Creates a tickler on the current tokio runtime that sends `rate` tickles per second.
    pub(super) fn new(
        counters: Arc<ConnectionCounters>,
        addresses: AddressWatcher,
        rate: u32,
    ) -> Self {
        Self {
            runtime: Handle::current(),
            counters,
            addresses,
            interval: Duration::from_secs(1) / rate.max(1),
            next_send_at: Arc::new(Mutex::new(Instant::now())),
            pending: Arc::default(),
            warned: Arc::default(),
        }
    }

    /// Schedules a tickle for the flow's connection.
    pub(crate) fn tickle(&self, flow: &Flow) {
        let Some(connection) = flow.connection.as_ref() else {
            return;
        };

        let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
        let local = canonical(connection.local);
        let remote = canonical(flow.remote);
        let mut pending = locked(&self.pending);
        if pending.len() >= PENDING_MAX || !pending.insert((local, remote)) {
            return;
        }
        drop(pending);

        let tickler = self.clone();
        self.runtime.spawn_boxed(async move {
            tickler.tickle_when_assigned(local, remote).await;
            locked(&tickler.pending).remove(&(local, remote));
        });
    }

    /// Reserves a send time. Call it only once the address is here, because waiting for that can
    /// take minutes and may fail.
    fn reserve_send_time(&self) -> Instant {
        let mut next = locked(&self.next_send_at);
        let send_at = Instant::now().max(*next);
        *next = send_at + self.interval;
        send_at
    }

    async fn tickle_when_assigned(&self, local: SocketAddr, remote: SocketAddr) {
        if !wait_for_address(self.addresses.changes(), || !is_unassigned(local.ip())).await {
            return;
        }

        sleep_until(self.reserve_send_time()).await;
        match send_tickle(local, remote) {
            Ok(()) => {
                tracing::debug!(%remote, "sent a TCP tickle to reset a dead connection");
                self.counters.count_tickle();
                sleep(REPEAT_AFTER).await;
                let _ = send_tickle(local, remote); // fails if the address has moved again
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "cannot reset the TCP connections that endpoints had to a failed member; \
                         this process needs CAP_NET_RAW (AmbientCapabilities in the systemd unit)"
                    );
                }
            }
            Err(error) => tracing::trace!(
                %local,
                %error,
                "cannot send a TCP tickle; the address may have moved"
            ),
        }
    }
}

/// Waits for an address to arrive, checking on each address change and periodically. Returns false
/// on timeout.
async fn wait_for_address(mut changes: AddressChanges, is_here: impl Fn() -> bool) -> bool {
    let mut pauses = POLL_INTERVALS_S.into_iter();
    let mut due = Instant::now();
    while !is_here() {
        let now = Instant::now();
        if due <= now {
            let Some(pause) = pauses.next() else {
                return false;
            };
            due = now + Duration::from_secs(pause);
        }
        changes.wait(due - now).await;
    }
    true
}

/// Returns true if this process may open raw sockets.
#[cfg(feature = "server")]
pub fn can_tickle() -> bool {
    Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)).is_ok()
}

/// Sends ACK segments with every combination of the four sequence and acknowledgement numbers.
fn send_tickle(local: SocketAddr, remote: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(remote), Type::RAW, Some(Protocol::TCP))?;
    // This fails if the address is not assigned to this host.
    socket.bind(&SocketAddr::new(local.ip(), 0).into())?;

    let to = SocketAddr::new(remote.ip(), 0).into();
    for sequence in QUARTERS {
        for acknowledged in QUARTERS {
            let segment = segment(local, remote, sequence, acknowledged);
            socket.send_to(&segment, &to)?;
        }
    }
    Ok(())
}

/// A bare ACK (RFC 9293 3.1).
fn segment(local: SocketAddr, remote: SocketAddr, sequence: u32, acknowledged: u32) -> Vec<u8> {
    const ACK: u8 = 0x10;
    // The header has five 32-bit words.
    const DATA_OFFSET: u8 = 5 << 4;

    let write = |checksum: u16| {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.extend(local.port().to_be_bytes());
        header.extend(remote.port().to_be_bytes());
        header.extend(sequence.to_be_bytes());
        header.extend(acknowledged.to_be_bytes());
        header.extend([DATA_OFFSET, ACK]);
        header.extend(u16::MAX.to_be_bytes()); // window
        header.extend(checksum.to_be_bytes());
        header.extend([0, 0]); // urgent pointer
        header
    };
    write(checksum(local.ip(), remote.ip(), &write(0)))
}

/// The TCP checksum, including the pseudo-header (RFC 9293 3.1, RFC 8200 8.1).
fn checksum(from: IpAddr, to: IpAddr, segment: &[u8]) -> u16 {
    const TCP: u16 = 6;
    let length = u16::try_from(segment.len()).expect("a tickle has only a header");
    let rest = [TCP, length].map(u16::to_be_bytes).concat();
    util::checksum(&[octets(from), octets(to), rest, segment.to_vec()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tickle does not wait for the next poll, and changes of other addresses do not use up its
    /// attempts.
    #[tokio::test(start_paused = true)]
    async fn wait_ends_as_soon_as_the_address_arrives() {
        let (addresses, tick) = (AddressWatcher::default(), Duration::from_millis(100));
        let all = Duration::from_secs(POLL_INTERVALS_S.iter().sum());
        for (after, over) in [(tick * 405, tick * 405), (all + tick, all)] {
            let begun = Instant::now();
            let others = async {
                loop {
                    sleep(tick).await;
                    addresses.change();
                }
            };
            let arrived = tokio::select! {
                arrived = wait_for_address(addresses.changes(), || begun.elapsed() >= after) => arrived,
                never = others => never,
            };
            assert_eq!((arrived, begun.elapsed()), (after == over, over));
        }
    }

    /// A segment that includes its correct checksum sums to zero.
    #[test]
    fn segment_checksum_is_valid() {
        for (local, remote) in [
            ("192.0.2.1:5060", "198.51.100.7:40000"),
            ("[2001:db8::1]:5061", "[2001:db8::2]:40001"),
        ] {
            let (local, remote): AddressPair = (local.parse().unwrap(), remote.parse().unwrap());
            let segment = segment(local, remote, 1 << 30, 7);
            assert_eq!(segment.len(), HEADER_BYTES);
            assert_eq!(checksum(local.ip(), remote.ip(), &segment), 0);
        }
    }
}
