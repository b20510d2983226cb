//! The UDP socket of the QUIC endpoint. Unlike quinn's own, it reports closed ports.
//!
//! When a member's process dies, its host responds to this node's next packet with an ICMP port
//! unreachable. That reveals the failure much sooner than a timeout would.
//!
//! The error must be read on this socket. A Linux host sends only six ICMP errors to an address in
//! a burst, and then one per second. The QUIC packets to the dead member use those up, so a
//! separate probe would get no error.
//!
//! With `IP_RECVERR`, such an error makes the next send or receive fail. The socket then reads the
//! error queue, reports the closed ports and repeats the operation, so quinn never sees the error.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use super::icmp::{self, ERRORS_MAX};

/// An ICMP error fails the next send to any address, so a datagram is tried this many times.
const SEND_TRIES: usize = 4;

/// A socket that reads its error queue (`IP_RECVERR`) whenever an operation fails.
#[derive(Debug)]
pub(super) struct FabricSocket {
    io: UdpSocket,
    state: UdpSocketState,
    closed_ports: mpsc::Sender<SocketAddr>,
}

impl FabricSocket {
    /// Registers `socket` with the current runtime. The receiver yields each address that has
    /// responded with an ICMP port unreachable.
    pub(super) fn new(
        socket: std::net::UdpSocket,
    ) -> io::Result<(Arc<Self>, mpsc::Receiver<SocketAddr>)> {
        if let Err(error) = icmp::enable(&socket, socket.local_addr()?) {
            tracing::warn!(%error, "cannot receive ICMP errors, so a failover takes longer");
        }

        let (closed_ports, receiver) = mpsc::channel(ERRORS_MAX);
        let socket = Self {
            state: UdpSocketState::new((&socket).into())?,
            io: UdpSocket::from_std(socket)?,
            closed_ports,
        };
        Ok((Arc::new(socket), receiver))
    }

    fn read_errors(&self) {
        for address in icmp::read_closed_ports(&self.io) {
            let _ = self.closed_ports.try_send(address);
        }
    }

    /// Returns the result of an operation that has succeeded or would block. After any other error,
    /// reads the error queue instead and returns `None`, so that the caller repeats it.
    fn result_or_read_errors<T>(&self, result: io::Result<T>) -> Option<io::Result<T>> {
        match result {
            Err(error) if error.kind() != ErrorKind::WouldBlock => {
                self.read_errors();
                None
            }
            result => Some(result),
        }
    }
}

impl AsyncUdpSocket for FabricSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.io.try_io(Interest::WRITABLE, || {
            for _ in 1..SEND_TRIES {
                if let Some(result) =
                    self.result_or_read_errors(self.state.try_send((&self.io).into(), transmit))
                {
                    return result;
                }
            }

            // This variant logs the error, and treats the datagram as lost.
            let result = self.state.send((&self.io).into(), transmit);
            self.read_errors();
            result
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let receive = || self.state.recv((&self.io).into(), buffers, meta);
            if let Some(Ok(count)) =
                self.result_or_read_errors(self.io.try_io(Interest::READABLE, receive))
            {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Lets one connection wait for space in the send buffer. `poll_send_ready` would wake only the
/// last connection that has called it.
struct WritablePoller {
    socket: Arc<FabricSocket>,
    waiting: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl std::fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WritablePoller")
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, waiting } = self.get_mut();
        if waiting.is_none() && socket.io.try_io(Interest::WRITABLE, || Ok(())).is_ok() {
            return Poll::Ready(Ok(()));
        }

        let socket = socket.clone();
        let writable = async move { socket.io.writable().await };
        let future = waiting.get_or_insert_with(|| Box::pin(writable));
        let result = ready!(future.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn closed_port_is_reported_and_the_next_datagram_is_not_lost() {
        let bind = || std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let (socket, mut reports) = FabricSocket::new(bind()).unwrap();
        let open = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let closed = bind().local_addr().unwrap();
        let mut poller = socket.clone().create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx))
            .await
            .unwrap();
        let exchange = async {
            while reports.is_empty() {
                for destination in [closed, open.local_addr().unwrap()] {
                    let transmit = Transmit {
                        destination,
                        ecn: None,
                        contents: b"data",
                        segment_size: None,
                        src_ip: None,
                    };
                    socket.try_send(&transmit).unwrap();
                }
                assert_eq!(open.recv(&mut [0; 8]).await.unwrap(), 4);
            }
        };
        let limit = std::time::Duration::from_secs(60);
        tokio::time::timeout(limit, exchange).await.unwrap();
        assert_eq!(reports.recv().await, Some(closed));
    }
}
