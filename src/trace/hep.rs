//! Exports traced messages to a collector such as Homer, using HEP version 3 over UDP. Delivery is
//! best effort.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::{Instant, timeout};

use super::correlation::Correlations;
use super::entry::{Entry, EntryKind, Packet};
use crate::service_errors::{Service, ServiceErrors, ServiceKind};
use crate::util::octets;

/// The interval at which the collector's name is resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_mins(1);
/// The time limit for that lookup, during which entries queue up.
const DNS_TIMEOUT: Duration = Duration::from_millis(500);
/// UDP reports a closed port only to a later send, so the collector counts as working again when no
/// send has failed for this long.
const RECOVERY: Duration = Duration::from_secs(10);

/// The password that authenticates HEP packets. It is never printed.
#[derive(Clone)]
pub(crate) struct HepPassword(pub(super) Arc<str>);

impl fmt::Debug for HepPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A sender of HEP packets, which is idle without a collector.
#[derive(Debug, Default)]
pub(super) struct HepExporter {
    collector: Option<(String, u32)>,
    password: Option<HepPassword>,
    resolved_at: Option<Instant>,
    /// It is connected, so that ICMP errors are reported.
    socket: Option<(UdpSocket, Service)>,
    correlations: Correlations,
    errors: ServiceErrors,
}

impl HepExporter {
    pub(super) fn new(errors: ServiceErrors) -> Self {
        Self {
            errors,
            ..Self::default()
        }
    }

    /// Sets the collector, and resolves its name if that is due.
    pub(super) async fn set_collector(
        &mut self,
        collector: Option<(String, u32)>,
        password: Option<HepPassword>,
    ) {
        self.password = password;
        if collector != self.collector {
            (self.collector, self.resolved_at, self.socket) = (collector, None, None);
        }
        let is_due = self
            .resolved_at
            .is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL);
        let Some((collector, _)) = self.collector.as_ref().filter(|_| is_due) else {
            return;
        };
        self.resolved_at = Some(Instant::now());
        let service = Service::new(ServiceKind::Hep, collector);
        match open(collector).await {
            Ok(socket) => self.socket = Some((socket, service)),
            Err(error) => self.errors.report(&service, None, &error),
        }
    }

    /// Records legs of the call at `position`, whose messages may pass through other members.
    pub(super) fn add_legs(&mut self, position: u64, call_ids: &[String]) {
        for call_id in call_ids.iter().filter(|_| self.collector.is_some()) {
            self.correlations.add(position, call_id);
        }
    }

    pub(super) fn send(&mut self, entry: &Entry) {
        let (EntryKind::Message(packet), Some((socket, service)), Some((_, id))) =
            (&entry.what, &self.socket, &self.collector)
        else {
            return;
        };
        let correlation = self.correlations.add(entry.key.position, &packet.call_id);
        let agent = (*id, self.password.as_ref());
        let Some(bytes) = encode(entry, packet, agent, correlation) else {
            let error = "a message is too long for a HEP packet";
            return self.errors.report(service, None, &error);
        };
        if let Err(error) = socket.send(&bytes) {
            self.errors.report(service, None, &error);
            // The error may belong to an earlier packet, and this one has not been sent.
            let _ = socket.send(&bytes);
        } else if let Some(since) = Instant::now().checked_sub(RECOVERY) {
            self.errors.succeeded(service, since);
        }
    }
}

async fn open(collector: &str) -> io::Result<UdpSocket> {
    let to = timeout(DNS_TIMEOUT, lookup_host(collector)).await??.next();
    let to = to.ok_or(io::ErrorKind::NotFound)?;
    let socket = match to {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket.set_nonblocking(true)?;
    socket.connect(to)?;
    Ok(socket)
}

/// Encodes a HEP packet. Returns `None` if the message is too long.
fn encode(
    entry: &Entry,
    packet: &Packet,
    (id, password): (u32, Option<&HepPassword>),
    correlation: &str,
) -> Option<Vec<u8>> {
    let [from, to] = packet.ends();
    let (family, address) = if from.is_ipv4() { (2, 3) } else { (10, 5) };
    let protocol = if packet.transport == "udp" { 17 } else { 6 };
    let [seconds, micros] = [entry.at_us / 1_000_000, entry.at_us % 1_000_000].map(u32::try_from);
    let password = password.map_or("", |password| &password.0);
    // Some collectors require the first ten chunks in this order, and then the password.
    let chunks: [(u16, &[u8]); 14] = [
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
        (14, password.as_bytes()),
        (15, &packet.sip),
        (17, correlation.as_bytes()),
        (19, entry.member.as_bytes()),
    ];
    let mut body = Vec::new();
    for (kind, value) in chunks.into_iter().filter(|(_, value)| !value.is_empty()) {
        let length = u16::try_from(value.len() + 6).ok()?;
        body.extend([0, kind, length].map(u16::to_be_bytes).concat());
        body.extend_from_slice(value);
    }
    let length = u16::try_from(body.len() + 6).ok()?;
    Some([&b"HEP3"[..], &length.to_be_bytes(), &body].concat())
}
