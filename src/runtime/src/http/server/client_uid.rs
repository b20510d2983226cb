//! Finds the user that owns the client's end of a loopback connection, with sock_diag(7).
//! `SO_PEERCRED` does not work for TCP, and /proc/net/tcp lists every SIP connection too, so it is
//! read only if the kernel or a sandbox does not offer sock_diag.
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
const AF_INET6: u8 = 10;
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

/// Returns the user ID of the client of an accepted connection.
pub(super) fn client_uid(stream: &TcpStream) -> io::Result<u32> {
    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let client = canonical(stream.peer_addr()?);
    let server = canonical(stream.local_addr()?);

    let uid = match uid_by_netlink(client, server) {
        Err(error) if error.kind() != io::ErrorKind::NotConnected => {
            // A client that has gone is not worth reading the whole table.
            stream.peer_addr()?;
            uid_by_proc(client, server).ok_or(error)?
        }
        found => found?,
    };
    // This fails after a reset, when another user's connection may have taken the client's port.
    stream.peer_addr()?;
    Ok(uid)
}

/// Finds the client's socket in /proc/net/tcp or tcp6, whose columns proc_net(5) describes.
fn uid_by_proc(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let column = |address: SocketAddr| {
        let octets = octets_of(address.ip());
        let (words, _) = octets.as_chunks::<4>();
        let words = words
            .iter()
            .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!(
            "{}:{:04X}",
            words.collect::<Vec<_>>().concat(),
            address.port()
        )
    };
    let table = if client.is_ipv4() {
        "/proc/net/tcp"
    } else {
        "/proc/net/tcp6"
    };
    let wanted = (column(client), column(server));

    let table = std::fs::read_to_string(table).ok()?;
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = columns[..] else {
            return None;
        };
        let is_client = local == wanted.0 && remote == wanted.1 && inode != "0";
        is_client.then(|| uid.parse().ok())?
    })
}

fn octets_of(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Asks the kernel for the client's socket. It does not block.
fn uid_by_netlink(client: SocketAddr, server: SocketAddr) -> io::Result<u32> {
    let response = exchange(&request(client, server))?;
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
    Ok(word(UID_OFFSET))
}

/// Builds an `nlmsghdr` and an `inet_diag_req_v2` for the client's socket.
fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let mut request = Vec::from(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]); // sequence number and port ID

    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    request.extend([family, IPPROTO_TCP, 0, 0]);
    request.extend([0xff; 4]); // any state
    request.extend(client.port().to_be_bytes());
    request.extend(server.port().to_be_bytes());
    for address in [client, server] {
        let mut octets = octets_of(address.ip());
        octets.resize(16, 0);
        request.extend(octets);
    }
    request.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    request.extend([0xff; 8]); // INET_DIAG_NOCOOKIE
    request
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
        check_client_of(TcpListener::bind("127.0.0.1:0").await.unwrap()).await;
        // Some containers have no IPv6.
        if let Ok(listener) = TcpListener::bind("[::1]:0").await {
            check_client_of(listener).await;
        }
    }

    async fn check_client_of(listener: TcpListener) {
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (accepted, remote) = listener.accept().await.unwrap();
        let own = rustix::process::geteuid().as_raw();
        assert_eq!(uid_by_netlink(remote, address).unwrap(), own);
        assert_eq!(uid_by_proc(remote, address), Some(own));
        assert_eq!(client_uid(&accepted).unwrap(), own);

        client.shutdown().await.unwrap();
        assert_eq!(client_uid(&accepted).unwrap(), own);

        drop(client);
        client_uid(&accepted).unwrap_err();
    }
}
