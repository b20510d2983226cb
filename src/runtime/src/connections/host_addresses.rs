//! Detects virtual IP addresses arriving at and leaving this host (FLOWS.md F2.3, F4.6).
//!
//! Notifications from rtnetlink(7) only trigger an earlier check, and are not parsed. Without them,
//! addresses are polled.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The kernel announces an address before it has installed its routes.
const ROUTE_DELAY: Duration = Duration::from_millis(2);

/// Returns true if `address` is not assigned to this host. With `ip_nonlocal_bind` it can still be
/// bound, so this also looks up a route from it. Nothing is sent.
pub fn is_unassigned(address: IpAddr) -> bool {
    // Connecting a UDP socket only looks up the route. Port 9 is the discard port.
    let routed = UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, 9)));
    let kind = routed.err().map(|error| error.kind());
    matches!(
        kind,
        Some(ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable)
    )
}

/// Notifies subscribers when any address is added to or removed from this host.
#[derive(Clone, Default)]
pub struct AddressWatcher(watch::Sender<()>);

impl AddressWatcher {
    /// Watches for changes for as long as it is polled.
    pub async fn listen(&self) {
        if let Err(error) = listen(&self.0).await {
            tracing::info!(
                %error,
                "cannot monitor address changes, so a moved virtual IP is noticed up to seconds \
                 later; allow AF_NETLINK (RestrictAddressFamilies in the systemd unit)"
            );
        }
    }

    /// Subscribes to future changes.
    pub fn changes(&self) -> AddressChanges {
        AddressChanges(self.0.subscribe())
    }

    /// Simulates a kernel notification.
    #[cfg(test)]
    pub(super) fn change(&self) {
        self.0.send_replace(());
    }
}

/// A subscription to address changes.
pub struct AddressChanges(watch::Receiver<()>);

impl AddressChanges {
    /// Waits for a change since the last call, or at most for `max_wait`.
    pub async fn wait(&mut self, max_wait: Duration) {
        // An error means that the watcher was dropped.
        if let Ok(Err(_)) = timeout(max_wait, self.0.changed()).await {
            sleep(max_wait).await;
        }
    }
}

#[cfg(target_os = "linux")]
async fn listen(notify: &watch::Sender<()>) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;

    use nix::libc::{ENOBUFS, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR};
    use nix::sys::socket::{
        AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
    };

    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let routing = SockProtocol::NetlinkRoute;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, routing)?;
    let groups = (RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR).cast_unsigned();
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;

    // tokio can treat it as an ordinary datagram socket.
    let socket = tokio::net::UdpSocket::from_std(socket.into())?;

    loop {
        socket.readable().await?;
        sleep(ROUTE_DELAY).await;
        // Empty the socket, so that a burst of messages causes one notification.
        loop {
            match socket.try_recv(&mut [0]) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The socket buffer overflowed.
                Err(error) if error.raw_os_error() == Some(ENOBUFS) => {}
                Err(error) => return Err(error),
            }
        }
        notify.send_replace(());
    }
}

#[cfg(not(target_os = "linux"))]
async fn listen(_: &watch::Sender<()>) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_ends_on_a_change_or_a_timeout() {
        let max_wait = Duration::from_secs(1);
        let addresses = AddressWatcher::default();
        let (mut changes, begun) = (addresses.changes(), Instant::now());
        addresses.change();
        changes.wait(max_wait).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        changes.wait(max_wait).await;
        assert_eq!(begun.elapsed(), max_wait);
        drop(addresses);
        changes.wait(max_wait).await;
        assert_eq!(begun.elapsed(), 2 * max_wait);
    }
}
