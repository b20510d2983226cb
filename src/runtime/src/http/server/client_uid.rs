//! Finds the user that owns the client's end of a loopback connection, with sock_diag(7).
//! `SO_PEERCRED` does not work for TCP, and /proc/net/tcp lists every SIP connection too.
//!
//! The client's socket is on this host too, so the kernel can look it up by the connection's two
//! addresses and report its owner. The netlink messages are built and read by hand, in the layout
//! of the C structures.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::TcpStream;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const LOOPBACK_INTERFACE: u32 = 1;
const REQUEST_BYTES: u32 = 72;

/// Offsets in the response, which is an `nlmsghdr` and then an `nlmsgerr` or an `inet_diag_msg`.
const TYPE_OFFSET: usize = 4;
const ERRNO_OFFSET: usize = 16;
const STATE_OFFSET: usize = 17;
const UID_OFFSET: usize = 80;
const INODE_OFFSET: usize = 84;
const RESPONSE_BYTES: usize = 88;

/// Returns the user ID of the client of an accepted IPv4 connection. It does not block.
pub(super) fn client_uid(stream: &TcpStream) -> io::Result<u32> {
    let response = exchange(&request(stream.peer_addr()?, stream.local_addr()?)?)?;
    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|byte| response[at + byte]));
    if response[TYPE_OFFSET..].starts_with(&NLMSG_ERROR.to_ne_bytes()) {
        return Err(io::Error::from_raw_os_error(
            -word(ERRNO_OFFSET).cast_signed(),
        ));
    }

    // Two responses do not identify the client. A socket that the client has closed has no inode,
    // and is reported as root's. If the socket is gone, the kernel reports a listener on the same
    // port instead.
    if word(INODE_OFFSET) == 0 || response[STATE_OFFSET] == TCP_LISTEN {
        return Err(io::ErrorKind::NotConnected.into());
    }
    // This fails after a reset, when another user's connection may have taken the client's port.
    stream.peer_addr()?;
    Ok(word(UID_OFFSET))
}

/// Builds an `nlmsghdr` and an `inet_diag_req_v2` for the client's socket.
fn request(client: SocketAddr, server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut request = Vec::from(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]); // sequence number and port ID

    request.extend([AF_INET, IPPROTO_TCP, 0, 0]);
    request.extend([0xff; 4]); // any state
    request.extend(client.port().to_be_bytes());
    request.extend(server.port().to_be_bytes());
    for address in [client, server] {
        let IpAddr::V4(ip) = address.ip().to_canonical() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        request.extend(ip.octets());
        request.extend([0; 12]);
    }
    request.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    request.extend([0xff; 8]); // INET_DIAG_NOCOOKIE
    Ok(request)
}

#[cfg(target_os = "linux")]
fn exchange(request: &[u8]) -> io::Result<[u8; RESPONSE_BYTES]> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let protocol = SockProtocol::NetlinkSockDiag;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;

    // The kernel has queued its response when the write returns.
    rustix::io::write(&socket, request)?;
    let mut response = [0; RESPONSE_BYTES];
    rustix::io::read(&socket, &mut response)?;
    Ok(response)
}

#[cfg(not(target_os = "linux"))]
fn exchange(_: &[u8]) -> io::Result<[u8; RESPONSE_BYTES]> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn client_has_a_user_until_it_closes_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let own = rustix::process::geteuid().as_raw();
        assert_eq!(client_uid(&accepted).unwrap(), own);

        client.shutdown().await.unwrap();
        assert_eq!(client_uid(&accepted).unwrap(), own);

        drop(client);
        client_uid(&accepted).unwrap_err();
    }
}
