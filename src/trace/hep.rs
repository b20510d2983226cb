//! Exports traced messages to a collector such as Homer, using HEP version 3 over UDP. Delivery is
//! best effort.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use tokio::net::lookup_host;
use tokio::time::timeout;

use super::entry::{Entry, EntryKind, Packet};
use crate::util::octets;

/// The interval at which the collector's name is resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_mins(1);
/// The time limit for that lookup, during which entries queue up.
const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// A sender of HEP packets, which is idle without a collector.
#[derive(Debug, Default)]
pub(super) struct HepExporter {
    collector: Option<(String, u32)>,
    resolved_at: Option<Instant>,
    destination: Option<(UdpSocket, SocketAddr)>,
}

impl HepExporter {
    /// Sets the collector, and resolves its name if that is due.
    pub(super) async fn set_collector(&mut self, collector: Option<(String, u32)>) {
        if collector != self.collector {
            (self.collector, self.resolved_at, self.destination) = (collector, None, None);
        }
        let is_due = self
            .resolved_at
            .is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL);
        let Some((collector, _)) = self.collector.as_ref().filter(|_| is_due) else {
            return;
        };
        self.resolved_at = Some(Instant::now());
        match open(collector).await {
            Ok(destination) => self.destination = Some(destination),
            Err(error) => tracing::warn!(collector, %error, "cannot reach the HEP collector"),
        }
    }

    pub(super) fn send(&self, entry: &Entry) {
        if let (EntryKind::Message(packet), Some((socket, to)), Some((_, id))) =
            (&entry.what, &self.destination, &self.collector)
            && let Some(bytes) = encode(entry, packet, *id)
        {
            let _ = socket.send_to(&bytes, to); // best effort
        }
    }
}

async fn open(collector: &str) -> io::Result<(UdpSocket, SocketAddr)> {
    let to = timeout(DNS_TIMEOUT, lookup_host(collector)).await??.next();
    let to = to.ok_or(io::ErrorKind::NotFound)?;
    let socket = match to {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket.set_nonblocking(true)?;
    Ok((socket, to))
}

/// Encodes a HEP packet. Returns `None` if the message is too long.
fn encode(entry: &Entry, packet: &Packet, id: u32) -> Option<Vec<u8>> {
    let [from, to] = packet.ends();
    let (family, address) = if from.is_ipv4() { (2, 3) } else { (10, 5) };
    let protocol = if packet.transport == "udp" { 17 } else { 6 };
    let [seconds, micros] = [entry.at_us / 1_000_000, entry.at_us % 1_000_000].map(u32::try_from);
    // All legs of a call share this id, so Homer shows them together.
    let correlation = format!("{:016x}", entry.key.position);
    // Some collectors require the first ten chunks in this order.
    let chunks: [(u16, &[u8]); 13] = [
        (1, &[family]),
        (2, &[protocol]),
        (7, &from.port().to_be_bytes()),
        (8, &to.port().to_be_bytes()),
        (9, &seconds.ok()?.to_be_bytes()),
        (10, &micros.ok()?.to_be_bytes()),
        (11, &[1]), // SIP
        (12, &id.to_be_bytes()),
        (address, &octets(from.ip())),
        (address + 1, &octets(to.ip())),
        (15, &packet.sip),
        (17, correlation.as_bytes()),
        (19, entry.member.as_bytes()),
    ];
    let mut body = Vec::new();
    for (kind, value) in chunks {
        let length = u16::try_from(value.len() + 6).ok()?;
        body.extend([0, kind, length].map(u16::to_be_bytes).concat());
        body.extend_from_slice(value);
    }
    let length = u16::try_from(body.len() + 6).ok()?;
    Some([&b"HEP3"[..], &length.to_be_bytes(), &body].concat())
}
