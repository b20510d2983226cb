//! The transport of a test user agent: a UDP socket, or one TCP connection to a node.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
use callring_proto::base::time::Instant;
use callring_proto::sip::framing::{Framed, StreamFramer};
use callring_test_ua::UaAddresses;

/// Enough for a few thousand datagrams.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The timeout for connecting and for writing.
const TIMEOUT: Duration = Duration::from_secs(5);

/// An open socket.
#[derive(Debug)]
pub(super) enum UaSocket {
    Udp(UdpSocket),
    /// A connection and the node's address.
    Tcp(TcpStream, SocketAddr),
}

impl UaSocket {
    /// Binds a UDP socket to `local`.
    pub(super) fn bind(local: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(local)?;
        // Best effort: with thousands of calls, bursts overflow the default buffer.
        let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        Ok(Self::Udp(socket))
    }

    /// Opens a TCP connection to the node at `to`.
    pub(super) fn connect(to: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self::Tcp(stream, to))
    }

    /// Returns the local address and transport.
    pub(super) fn addresses(&self) -> io::Result<UaAddresses> {
        let (local, transport) = match self {
            Self::Udp(socket) => (socket.local_addr()?, Transport::Udp),
            Self::Tcp(stream, _) => (stream.local_addr()?, Transport::Tcp),
        };

        Ok(UaAddresses {
            local,
            transport,
            rtp_port: None,
        })
    }

    /// Sends a message. `to` is used only for UDP.
    pub(super) fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // Errors are ignored: a lost datagram is retransmitted, and the reader reports a closed
        // connection.
        let _ = match self {
            Self::Udp(socket) => socket.send_to(bytes, to).map(drop),
            Self::Tcp(stream, _) => (&*stream).write_all(bytes),
        };
    }
}

/// Reads whole SIP messages from a socket.
#[derive(Debug)]
pub(super) struct MessageReader {
    buffer: Vec<u8>,
    framing: StreamFramer,
}

impl MessageReader {
    pub(super) fn new() -> Self {
        Self {
            buffer: vec![0; SIP_MESSAGE_BYTES_MAX],
            framing: StreamFramer::new(Instant::START),
        }
    }

    /// Waits up to `timeout` and returns the messages received, with their sources. Fails if the
    /// connection has ended.
    pub(super) fn receive(
        &mut self,
        ua_socket: &UaSocket,
        timeout: Duration,
    ) -> io::Result<Vec<(SocketAddr, Bytes)>> {
        let (mut stream, node) = match ua_socket {
            UaSocket::Udp(socket) => {
                // Ignore errors, such as an ICMP port unreachable for an earlier datagram to a dead
                // node.
                let read = socket
                    .set_read_timeout(Some(timeout))
                    .and_then(|()| socket.recv_from(&mut self.buffer));
                let Ok((length, source)) = read else {
                    return Ok(Vec::new());
                };
                return Ok(vec![(
                    source,
                    Bytes::copy_from_slice(&self.buffer[..length]),
                )]);
            }
            UaSocket::Tcp(stream, node) => (stream, *node),
        };

        stream.set_read_timeout(Some(timeout))?;
        match stream.read(&mut self.buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => self.framing.push(&self.buffer[..length], Instant::START),
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock
                | io::ErrorKind::TimedOut
                | io::ErrorKind::Interrupted => {}
                _ => return Err(error),
            },
        }

        let mut messages = Vec::new();
        while let Some(framed) = self.framing.poll().map_err(io::Error::other)? {
            if let Framed::Message(bytes) = framed {
                messages.push((node, bytes));
            }
        }
        Ok(messages)
    }
}
