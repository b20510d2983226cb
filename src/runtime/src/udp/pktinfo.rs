//! Receives and sends UDP datagrams with an explicit local address, for sockets bound to a wildcard
//! address (`IP_PKTINFO`, `IPV6_RECVPKTINFO`).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::cmsg_space;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};

/// Makes the kernel report the local address of each datagram.
pub(crate) fn enable(socket: &impl AsFd, ipv6: bool) -> io::Result<()> {
    if ipv6 {
        setsockopt(socket, Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(socket, Ipv4PacketInfo, &true)?;
    }
    Ok(())
}

/// Allocates a buffer for a datagram's control messages.
pub(crate) fn control() -> Vec<u8> {
    cmsg_space!(in6_pktinfo)
}

/// The length and the addresses of a received datagram.
pub(crate) struct DatagramInfo {
    pub(crate) length: usize,
    pub(crate) remote: SocketAddr,
    /// The local address to respond from. It is `None` for IPv6 multicast.
    pub(crate) local: Option<IpAddr>,
}

/// Receives one datagram into `buffer`. `control` is a buffer from [`control()`].
pub(crate) fn receive(
    socket: &impl AsRawFd,
    buffer: &mut [u8],
    control: &mut [u8],
) -> io::Result<DatagramInfo> {
    let mut parts = [IoSliceMut::new(buffer)];
    let fd = socket.as_raw_fd();
    let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(control), MsgFlags::empty())?;

    let remote = message
        .address
        .as_ref()
        .and_then(socket_addr)
        .ok_or_else(|| io::Error::other("received a datagram without a source address"))?;
    let local = message.cmsgs()?.find_map(|cmsg| match cmsg {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            // Not the IP header's destination, which may be a broadcast address.
            Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()))
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let local = local.filter(|local| !local.is_multicast() && !local.is_unspecified());
    Ok(DatagramInfo {
        length: message.bytes,
        remote,
        local,
    })
}

/// Sends a datagram from `local`, which must be of the same address family as `remote`.
pub(crate) fn send(
    socket: &impl AsRawFd,
    bytes: &[u8],
    remote: SocketAddr,
    local: IpAddr,
) -> io::Result<()> {
    let parts = [IoSlice::new(bytes)];
    let remote = SockaddrStorage::from(remote);

    let (v4, v6);
    let from = match local {
        IpAddr::V4(local) => {
            v4 = in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr {
                    s_addr: u32::from_ne_bytes(local.octets()),
                },
                ipi_addr: in_addr { s_addr: 0 },
            };
            ControlMessage::Ipv4PacketInfo(&v4)
        }
        IpAddr::V6(local) => {
            v6 = in6_pktinfo {
                ipi6_ifindex: 0,
                ipi6_addr: in6_addr {
                    s6_addr: local.octets(),
                },
            };
            ControlMessage::Ipv6PacketInfo(&v6)
        }
    };

    let fd = socket.as_raw_fd();
    sendmsg(fd, &parts, &[from], MsgFlags::empty(), Some(&remote))?;
    Ok(())
}

pub(crate) fn socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|address| SocketAddr::V4((*address).into()));
    let v6 = address
        .as_sockaddr_in6()
        .map(|address| SocketAddr::V6((*address).into()));
    v4.or(v6)
}
