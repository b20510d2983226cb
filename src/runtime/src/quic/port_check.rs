//! Detects a dead member by the ICMP port unreachable from its cluster port.
//!
//! A host whose process has died sends that error; a partition or a powered-off host sends nothing.
//! The error lets other members take over the dead member's calls before the membership protocol
//! has declared it down (PROTOCOL.md rule 34). It also shows a node that receives nothing from any
//! member that they have died, and that it is not merely cut off (rule 26).
//!
//! If this node has a link (a QUIC connection, held by the [`Fabric`]) to the member, that link's
//! own packets cause the error. Otherwise the member is probed with one byte, which QUIC discards.
//! A port that another node has taken over counts as closed.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use callring_proto::base::ids::MemberId;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::FabricInput;
use super::fabric::{Fabric, FabricEvent};
use super::icmp::{self, ERRORS_MAX};

/// How long to wait for the ICMP error.
const ICMP_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay of a report, which lets the member's last messages reach the shards first. A message
/// that arrived after the report would count as a sign of life and cancel it.
const REPORT_DELAY: Duration = Duration::from_millis(20);

/// Receives the closed ports that the QUIC endpoint's socket has found, and notifies the shards of
/// each linked member at one of those addresses.
pub(super) async fn watch_links(fabric: Weak<Fabric>, mut closed: mpsc::Receiver<SocketAddr>) {
    let mut addresses = Vec::new();
    while closed.recv_many(&mut addresses, ERRORS_MAX).await > 0
        && let Some(fabric) = fabric.upgrade()
    {
        let mut members = Vec::new();
        for link in fabric.table().links.values() {
            if addresses.contains(&link.connection.remote_address()) {
                members.push(link.remote.member);
                notify_control_task(&fabric, link.remote.member);
            }
        }
        addresses.clear();

        // The task must not keep a stopped node's socket open.
        let inboxes = fabric.inboxes.clone();
        drop(fabric);
        sleep(REPORT_DELAY).await;
        for member in members {
            notify_shards(&inboxes, member).await;
        }
    }
}

/// Notifies the shards if the member's port is closed, or if this or another node now has its
/// address.
pub(super) async fn run(fabric: Arc<Fabric>, address: SocketAddr, member: MemberId) {
    let is_displaced = address == fabric.address || fabric.table().displaced.contains(&member);
    if is_displaced || is_closed_at_host(address).await {
        notify_control_task(&fabric, member);
        notify_shards(&fabric.inboxes, member).await;
    }
}

fn notify_control_task(fabric: &Fabric, member: MemberId) {
    // The control task uses this only to tell a restarted node from a second node with the same
    // name, so it may be lost.
    let _ = fabric.events.try_send(FabricEvent::Stopped(member));
}

async fn notify_shards(inboxes: &[mpsc::Sender<FabricInput>], member: MemberId) {
    tracing::debug!(?member, "the member's cluster port is closed");
    for inbox in inboxes {
        // A shard never waits for the fabric, so this cannot deadlock.
        let _ = inbox.send(FabricInput::PortClosed(member)).await;
    }
}

/// Sends `datagram`, and returns whether the host or a firewall reports the port as unreachable.
pub(crate) async fn is_port_closed(address: SocketAddr, datagram: &[u8]) -> bool {
    refused_socket(address, datagram).await.is_some()
}

/// Like [`is_port_closed`] for a cluster port, but only a report from the host itself counts. A
/// firewall may reject packets to a process that is running.
pub(crate) async fn is_closed_at_host(address: SocketAddr) -> bool {
    let socket = refused_socket(address, &[0]).await;
    socket.is_some_and(|socket| !icmp::read_closed_ports(&socket).is_empty())
}

/// Sends `datagram` from a new socket, and returns the socket if an ICMP port unreachable arrives.
async fn refused_socket(address: SocketAddr, datagram: &[u8]) -> Option<UdpSocket> {
    let any: SocketAddr = if address.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(any).await.ok()?;
    // The fabric's socket has logged it if the kernel lacks this option.
    let _ = icmp::enable(&socket, address);

    let probe = async {
        socket.connect(address).await?;
        socket.send(datagram).await?;
        socket.recv(&mut [0]).await
    };
    match timeout(ICMP_TIMEOUT, probe).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Some(socket),
        _ => None,
    }
}

/// Returns whether the host refuses a TCP connection. A process that has only stalled is not
/// reported, because its kernel still accepts connections.
pub(crate) async fn is_tcp_port_closed(address: SocketAddr) -> bool {
    let result = timeout(ICMP_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
    matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tcp_port_is_open_although_its_process_accepts_nothing() {
        let open = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(!is_tcp_port_closed(open.local_addr().unwrap()).await);

        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert!(is_tcp_port_closed(closed.local_addr().unwrap()).await);
    }

    #[tokio::test]
    async fn only_a_closed_port_is_reported_closed() {
        let open = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = open.local_addr().unwrap();
        assert!(!is_port_closed(address, &[0]).await);
        drop(open);
        assert!(is_port_closed(address, &[0]).await);
        assert!(is_closed_at_host(address).await);
    }
}
