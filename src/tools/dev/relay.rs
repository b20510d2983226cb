//! Relays the audio of the browser phone to a media engine on loopback, because Firefox sends no
//! media to a loopback address.
//!
//! The page sends its packets to this machine's network address instead, at the engine's port. A
//! relay listens there, and forwards them to the same port on loopback.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use callring_runtime::util::spawn;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::tools::rtp_ua::host_towards;

/// An address for documentation (RFC 5737). It selects the default route, and gets no packet.
const OUTSIDE: ([u8; 4], u16) = ([192, 0, 2, 1], 9);
/// A relay ends after this long without a packet. While the call lasts, the browser sends a consent
/// check every five seconds (RFC 7675).
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Relays packets between the browser and the engine, and drops those of other machines.
async fn forward(socket: UdpSocket) -> io::Result<()> {
    let own = socket.local_addr()?;
    let engine = SocketAddr::from((Ipv4Addr::LOCALHOST, own.port()));
    let mut packet = [0; 2_048];
    let mut browser = None;

    loop {
        let (length, source) = timeout(IDLE_MAX, socket.recv_from(&mut packet)).await??;
        if source.ip() == own.ip() {
            browser = Some(source);
            socket.send_to(&packet[..length], engine).await?;
        } else if source == engine
            && let Some(browser) = browser
        {
            socket.send_to(&packet[..length], browser).await?;
        }
    }
}

/// Returns this machine's network address, whose `port` now leads to the same one on loopback.
pub(super) async fn open(port: u16) -> io::Result<IpAddr> {
    let host = host_towards(OUTSIDE.into())?;
    match UdpSocket::bind((host, port)).await {
        Ok(socket) => drop(spawn(forward(socket))),
        // A re-INVITE keeps its port.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(error) => return Err(error),
    }
    Ok(host)
}
