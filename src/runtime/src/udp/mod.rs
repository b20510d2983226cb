//! SIP over UDP: one socket per listener and shard, with all of a listener's sockets on one port.
//!
//! A wildcard socket learns each datagram's local address and responds from it (SIP.md S1.3).
//!
//! Several shards share the port with `SO_REUSEPORT`, and the kernel spreads the senders over them.
//! Sending never blocks: if the socket buffer is full, a datagram waits in a bounded queue that the
//! shard's loop flushes.

pub(crate) mod local_addresses;
pub(crate) mod pktinfo;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use self::local_addresses::LocalAddresses;
use self::pktinfo::DatagramInfo;
use crate::stats::NodeCounters;

/// The requested socket buffer size, enough for a burst of 4,000 datagrams of 1 kB. Best effort.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The capacity of a socket's send queue. Further datagrams are dropped and counted, and SIP
/// retransmits them.
const UNSENT_DATAGRAMS_MAX: usize = 1_024;
/// The maximum number of datagrams discarded in one call. It exceeds what the socket buffer holds.
const DISCARD_MAX: usize = 65_536;
/// The number of failed receives after which a socket is left until the next pass of the shard's
/// loop.
const RECEIVE_ATTEMPTS: usize = 4;

/// Binds one socket per shard, and returns them with the bound address.
pub(crate) fn bind(
    listen: SocketAddr,
    shards: u16,
) -> io::Result<(SocketAddr, Vec<std::net::UdpSocket>)> {
    let shared = shards > 1;
    // `SO_REUSEPORT` would silently share the port with another process of the same user, so first
    // bind it exclusively.
    let (exclusive, is_assigned) = match open(listen, BindOptions::default()) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            tracing::warn!(
                address = %listen,
                "the address is not assigned to this host yet; SIP is served on it once it is"
            );
            (open(listen, BindOptions::default().with_freebind()), false)
        }
        outcome => (outcome, true),
    };
    let exclusive = exclusive?;
    let address = exclusive.local_addr()?;

    let sockets = if shared {
        drop(exclusive);
        let bind = BindOptions {
            reuse_port: true,
            freebind: !is_assigned,
        };
        (0..shards)
            .map(|_| open(address, bind))
            .collect::<io::Result<Vec<_>>>()?
    } else {
        vec![exclusive]
    };

    if address.ip().is_unspecified() {
        for socket in &sockets {
            pktinfo::enable(socket, address.is_ipv6())?;
        }
    } else if !address.ip().is_loopback() {
        let allowed = sockets
            .iter()
            .try_for_each(|socket| allow_nonlocal_source(socket, address));
        if allowed.is_err() && !is_assigned {
            tracing::warn!(
                %address,
                "calls that this node takes over cannot send requests while another host has the \
                 address; this process needs CAP_NET_RAW (AmbientCapabilities in the systemd unit)"
            );
        }
    }

    Ok((address, sockets))
}

/// Lets a socket send while its address is assigned to another host. Any member may own a call, but
/// only one has the virtual IP. Responses arrive there and are routed to the owner.
fn allow_nonlocal_source(socket: &std::net::UdpSocket, address: SocketAddr) -> io::Result<()> {
    let socket = SockRef::from(socket);
    match address {
        SocketAddr::V4(_) => socket.set_ip_transparent_v4(true),
        SocketAddr::V6(_) => socket.set_freebind_v6(true),
    }
}

/// Options for binding a UDP socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct BindOptions {
    /// Sets `SO_REUSEPORT`.
    pub(crate) reuse_port: bool,
    /// Allows an address that is not assigned to this host yet.
    pub(crate) freebind: bool,
}

impl BindOptions {
    fn with_freebind(self) -> Self {
        Self {
            freebind: true,
            ..self
        }
    }
}

/// Binds a non-blocking socket with large buffers.
pub fn open(address: SocketAddr, bind: BindOptions) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    if bind.reuse_port {
        socket.set_reuse_port(true)?;
    }
    if bind.freebind && address.is_ipv6() {
        socket.set_freebind_v6(true)?;
    } else if bind.freebind {
        socket.set_freebind_v4(true)?;
    }

    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::from(address))?;
    Ok(socket.into())
}

/// An outgoing datagram.
#[derive(Clone, Debug)]
pub(crate) struct Datagram {
    pub(crate) remote: SocketAddr,
    pub(crate) bytes: Bytes,
    /// The source address. With `None`, it is the bound address or the kernel's choice.
    pub(crate) local: Option<IpAddr>,
}

/// A datagram that has been read into a buffer.
pub(crate) struct Received {
    pub(crate) remote: SocketAddr,
    pub(crate) length: usize,
    /// The listener's index or, on a wildcard socket, the number that [`LocalAddresses`] has given
    /// to the datagram's local address. It becomes `Flow::listener`.
    pub(crate) listener: u16,
}

/// The result of one attempt to send a datagram.
#[derive(PartialEq, Eq)]
enum SendAttempt {
    /// The datagram was sent, or was dropped after an error.
    Finished,
    /// The socket buffer is full, so the datagram must be tried again later.
    Blocked,
}

/// The extra state of a socket that is bound to a wildcard address.
struct WildcardState {
    local_addresses: Arc<LocalAddresses>,
    /// The buffer for the control message that has a datagram's local address.
    control: Vec<u8>,
    /// A cache of `local_addresses` that needs no lock.
    numbers: HashMap<IpAddr, u16>,
}

/// One shard's UDP socket for one listener.
pub(crate) struct SipSocket {
    socket: UdpSocket,
    /// The listener's index.
    listener: u16,
    is_ipv4: bool,
    wildcard: Option<WildcardState>,
    /// The address used in Contact and Via.
    pub(crate) advertise: Arc<str>,
    /// The datagrams that wait for space in the socket buffer, oldest first.
    unsent: VecDeque<Datagram>,
}

impl SipSocket {
    /// Registers the socket with the calling thread's runtime.
    pub(crate) fn new(
        socket: std::net::UdpSocket,
        listener: u16,
        advertise: Arc<str>,
        local_addresses: &Arc<LocalAddresses>,
    ) -> io::Result<Self> {
        let address = socket.local_addr()?;
        let is_wildcard = address.ip().is_unspecified();
        Ok(Self {
            socket: UdpSocket::from_std(socket)?,
            listener,
            is_ipv4: address.is_ipv4(),
            wildcard: is_wildcard.then(|| WildcardState {
                local_addresses: local_addresses.clone(),
                control: pktinfo::control(),
                numbers: HashMap::new(),
            }),
            advertise,
            unsent: VecDeque::new(),
        })
    }

    /// Moves the socket's registration to the calling thread's runtime.
    pub(crate) fn move_here(self) -> io::Result<Self> {
        let socket = UdpSocket::from_std(self.socket.into_std()?)?;
        Ok(Self { socket, ..self })
    }

    pub(crate) const fn belongs_to(&self, listener: u16) -> bool {
        self.listener == listener
    }

    /// Returns true if `remote` has this socket's address family.
    pub(crate) const fn has_family_of(&self, remote: SocketAddr) -> bool {
        self.is_ipv4 == remote.is_ipv4()
    }

    /// Ready when a datagram can be received, or a queued one can be sent.
    pub(crate) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        let receive = self.socket.poll_recv_ready(cx).is_ready();
        let send = !self.unsent.is_empty() && self.socket.poll_send_ready(cx).is_ready();
        if receive || send {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Receives one datagram into `scratch`, if available.
    pub(crate) fn receive(
        &mut self,
        scratch: &mut [u8],
        counters: &NodeCounters,
    ) -> Option<Received> {
        // An ICMP error from an earlier send is reported here once. A few of them must not end the
        // burst.
        for _ in 0..RECEIVE_ATTEMPTS {
            match self.try_receive(scratch) {
                Ok(received) => {
                    counters.datagrams_in.increment();
                    return Some(received);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(_) => counters.receive_errors.increment(),
            }
        }
        None
    }

    /// Discards all received datagrams and returns their number.
    pub(crate) fn discard(&mut self) -> usize {
        // Bypass tokio, which learns of readiness only at its next poll.
        let socket = SockRef::from(&self.socket);
        // Reading one byte is enough to discard a whole datagram.
        let mut start = [MaybeUninit::uninit()];

        let mut discarded = 0;
        for _ in 0..DISCARD_MAX {
            match socket.recv(&mut start) {
                Ok(_) => discarded += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {}
            }
        }
        discarded
    }

    fn try_receive(&mut self, scratch: &mut [u8]) -> io::Result<Received> {
        let Some(wildcard) = &mut self.wildcard else {
            let (length, remote) = self.socket.try_recv_from(scratch)?;
            return Ok(Received {
                remote,
                length,
                listener: self.listener,
            });
        };

        let socket = &self.socket;
        let control = &mut wildcard.control;
        let DatagramInfo {
            length,
            remote,
            local,
        } = socket.try_io(Interest::READABLE, || {
            pktinfo::receive(socket, scratch, control)
        })?;

        let listener = match local {
            None => self.listener,
            Some(local) => wildcard.number(self.listener, local),
        };
        Ok(Received {
            remote,
            length,
            listener,
        })
    }

    /// Sends a datagram, or queues it if the socket buffer is full.
    pub(crate) fn send(&mut self, datagram: Datagram, counters: &NodeCounters) {
        if self.unsent.is_empty() && self.try_send(&datagram, counters) == SendAttempt::Finished {
            return;
        }
        if self.unsent.len() >= UNSENT_DATAGRAMS_MAX {
            counters.datagrams_unsent.increment();
            return;
        }
        self.unsent.push_back(datagram);
    }

    /// Sends queued datagrams until the socket buffer is full.
    pub(crate) fn flush(&mut self, counters: &NodeCounters) {
        while let Some(datagram) = self.unsent.pop_front() {
            if self.try_send(&datagram, counters) == SendAttempt::Blocked {
                self.unsent.push_front(datagram);
                break;
            }
        }
    }

    fn try_send(&self, datagram: &Datagram, counters: &NodeCounters) -> SendAttempt {
        match self.send_from(datagram) {
            Ok(()) => counters.datagrams_out.increment(),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return SendAttempt::Blocked,
            Err(error) => {
                // Treat it as packet loss: too large, no route, or port closed.
                let remote = datagram.remote;
                let bytes = datagram.bytes.len();
                tracing::debug!(%remote, %error, bytes, "datagram not sent");
                counters.datagrams_unsent.increment();
            }
        }
        SendAttempt::Finished
    }

    fn send_from(&self, datagram: &Datagram) -> io::Result<()> {
        let Datagram {
            remote,
            bytes,
            local,
        } = datagram;

        if let Some(local) = *local
            && local.is_ipv4() == remote.is_ipv4()
            && self.wildcard.is_some()
        {
            let sent = self.socket.try_io(Interest::WRITABLE, || {
                pktinfo::send(&self.socket, bytes, *remote, local)
            });
            match sent {
                // The address has left this host. Sending from another is better than not sending.
                Err(error) if is_source_address_gone(&error) => {}
                outcome => return outcome,
            }
        }
        self.socket.try_send_to(bytes, *remote).map(drop)
    }
}

impl WildcardState {
    /// Returns the number of a local address, for `Flow::listener`.
    fn number(&mut self, listener: u16, local: IpAddr) -> u16 {
        if let Some(number) = self.numbers.get(&local) {
            return *number;
        }
        let number = self.local_addresses.number(listener, local);
        if number != listener {
            // The cache is bounded by the numbers that `local_addresses` assigns.
            self.numbers.insert(local, number);
        }
        number
    }
}

fn is_source_address_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    matches!(
        error.kind(),
        AddrNotAvailable | InvalidInput | NetworkUnreachable
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Datagrams that arrive after the discard are still received.
    #[tokio::test]
    async fn queued_datagrams_can_be_discarded() {
        let bound = || std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let (socket, client) = (bound(), bound());
        socket.set_nonblocking(true).unwrap();
        let address = socket.local_addr().unwrap();
        let local_addresses = Arc::new(LocalAddresses::new(1));
        let mut socket = SipSocket::new(socket, 0, "here".into(), &local_addresses).unwrap();
        let counters = NodeCounters::default();
        let mut scratch = [0; 64];
        let readable = async |socket: &SipSocket| socket.socket.readable().await.unwrap();
        for _ in 0..20 {
            client.send_to(b"old", address).unwrap();
        }
        assert_eq!(socket.discard(), 20);
        client.send_to(b"fresh", address).unwrap();
        readable(&socket).await;
        let received = socket.receive(&mut scratch, &counters);
        assert_eq!(received.map(|received| received.length), Some(5));
    }
}
