//! Detects a dead member by the ICMP port unreachable from its cluster port.
//!
//! A host whose process has died sends that error; a partition or a powered-off host sends nothing.
//! Its calls are thus adopted at once, and the last surviving member need not wait (PROTOCOL.md
//! rules 26 and 34).
//!
//! The packets of a link cause the error. A member without a link is probed with one byte, which
//! QUIC discards. A port that another node has taken over counts as closed.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use callring_proto::base::ids::MemberId;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::fabric::{Fabric, FabricEvent};
use super::icmp::{self, ERRORS_MAX};
use crate::log;
use crate::runtime::shard_loop::{FabricInput, ShardPort};

/// How long to wait for the ICMP error.
const ICMP_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for a member's last frames to reach the shards. A later frame would revoke the report.
const REPORT_DELAY: Duration = Duration::from_millis(20);

/// Notifies the shards of each linked member whose address the endpoint's socket reports.
pub(super) async fn watch_links(fabric: Weak<Fabric>, mut closed: mpsc::Receiver<SocketAddr>) {
    let mut addresses = Vec::new();
    while closed.recv_many(&mut addresses, ERRORS_MAX).await > 0
        && let Some(fabric) = fabric.upgrade()
    {
        let mut members = Vec::new();
        for link in fabric.table().links.values() {
            if addresses.contains(&link.connection.remote_address()) {
                members.push(link.remote.member);
                note_stopped(&fabric, link.remote.member);
            }
        }
        addresses.clear();

        // The task must not keep a stopped node's socket open.
        let ports = fabric.ports.clone();
        drop(fabric);
        sleep(REPORT_DELAY).await;
        for member in members {
            report(&ports, member).await;
        }
    }
}

/// Notifies the shards if the member's port is closed, or if this or another node now has its
/// address.
pub(super) async fn run(fabric: Arc<Fabric>, address: SocketAddr, member: MemberId) {
    let is_displaced = address == fabric.address || fabric.table().displaced.contains(&member);
    if is_displaced || is_closed_at_host(address).await {
        note_stopped(&fabric, member);
        report(&fabric.ports, member).await;
    }
}

fn note_stopped(fabric: &Fabric, member: MemberId) {
    // The event only prevents a false report of a duplicate name, so it may be lost.
    let _ = fabric.events.try_send(FabricEvent::Stopped(member));
}

async fn report(ports: &[ShardPort], member: MemberId) {
    log::debug!(?member, "the member's cluster port is closed");
    for port in ports {
        // A shard never waits for the fabric, so this cannot deadlock.
        let _ = port.fabric.send(FabricInput::PortClosed(member)).await;
    }
}

/// Sends `datagram`, and returns whether the host or a firewall reports the port as unreachable.
pub async fn is_port_closed(address: SocketAddr, datagram: &[u8]) -> bool {
    refused_socket(address, datagram).await.is_some()
}

/// Returns whether the host itself reports a cluster port as unreachable.
async fn is_closed_at_host(address: SocketAddr) -> bool {
    let socket = refused_socket(address, &[0]).await;
    socket.is_some_and(|socket| !icmp::read_closed_ports(&socket).is_empty())
}

/// Sends `datagram` from a new socket, and returns that if an ICMP port unreachable arrives.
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

/// Returns whether the host refuses a TCP connection. The kernel accepts one for a stalled process.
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
