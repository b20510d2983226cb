//! Reads the ICMP errors of a UDP socket from its error queue (`IP_RECVERR`).
//!
//! The kernel normally reports ICMP errors only on a connected socket, and without their source.
//! The error queue has the destination of the failed datagram and the address that sent the error.
//! Comparing the two shows whether the destination's own host has reported the closed port.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::libc::ECONNREFUSED;
use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt};

use crate::udp::pktinfo::socket_addr;

/// The most errors that one call reads. It is also the capacity of the queue of closed ports,
/// beyond which reports are dropped.
pub(super) const ERRORS_MAX: usize = 256;

/// Makes the kernel queue the errors of a socket that has the family of `address`.
pub(super) fn enable(socket: &impl AsFd, address: SocketAddr) -> nix::Result<()> {
    match address {
        SocketAddr::V4(_) => setsockopt(socket, Ipv4RecvErr, &true),
        SocketAddr::V6(_) => setsockopt(socket, Ipv6RecvErr, &true),
    }
}

/// Returns the destinations whose own hosts have reported the port as unreachable.
///
/// A firewall on this host or on the path sends the same error from another address, although the
/// destination's process may be running.
pub(super) fn read_closed_ports(socket: &impl AsRawFd) -> Vec<SocketAddr> {
    let fd = socket.as_raw_fd();
    let flags = MsgFlags::MSG_ERRQUEUE;
    let mut control = vec![0; 512];
    let mut closed = Vec::new();
    for _ in 0..ERRORS_MAX {
        let Ok(message) = recvmsg::<SockaddrStorage>(fd, &mut [], Some(&mut control), flags) else {
            break;
        };

        let reporter = message
            .cmsgs()
            .into_iter()
            .flatten()
            .find_map(|error| reporter_of_closed_port(&error));
        if let Some(destination) = message.address.as_ref().and_then(socket_addr)
            && reporter == Some(destination.ip().to_canonical())
        {
            closed.push(destination);
        }
    }
    closed
}

/// Returns the source of an ICMP port unreachable, or `None` for any other message.
fn reporter_of_closed_port(message: &ControlMessageOwned) -> Option<IpAddr> {
    let (error, source): (_, IpAddr) = match message {
        ControlMessageOwned::Ipv4RecvErr(error, Some(source)) => (
            error,
            Ipv4Addr::from(u32::from_be(source.sin_addr.s_addr)).into(),
        ),
        ControlMessageOwned::Ipv6RecvErr(error, Some(source)) => {
            (error, source.sin6_addr.s6_addr.into())
        }
        _ => return None,
    };

    (error.ee_errno == ECONNREFUSED.unsigned_abs()).then(|| source.to_canonical())
}
