//! Exports traced messages to a collector such as Homer, using HEP version 3 over UDP. Delivery is
//! best effort.
//!
//! A packet is `HEP3` and its length, followed by chunks. Each chunk has a vendor (0 for the
//! generic chunks), a type, a length and a value. Both kinds of length include their header.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use callring_runtime::dns::lookup_host_and_port;
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::util::octets;
use tokio::time::{Instant, timeout};

use super::correlation::Correlations;
use super::entry::{Entry, EntryKind, Packet};

/// The interval at which the collector's name is resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_mins(1);
/// The time limit for that lookup, during which entries queue up.
const DNS_TIMEOUT: Duration = Duration::from_millis(500);
/// UDP reports a closed port only to a later send, so the collector counts as working again when no
/// send has failed for this long.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// The size of the header of a packet, and also of a chunk.
const HEADER_BYTES: usize = 6;
const FAMILY_IPV4: u8 = 2;
const FAMILY_IPV6: u8 = 10;
const PROTOCOL_TCP: u8 = 6;
const PROTOCOL_UDP: u8 = 17;
const PAYLOAD_SIP: u8 = 1;

/// The types of HEP's generic chunks.
mod chunk {
    pub(super) const IP_FAMILY: u16 = 1;
    pub(super) const IP_PROTOCOL: u16 = 2;
    pub(super) const IPV4_SOURCE: u16 = 3;
    pub(super) const IPV4_DESTINATION: u16 = 4;
    pub(super) const IPV6_SOURCE: u16 = 5;
    pub(super) const IPV6_DESTINATION: u16 = 6;
    pub(super) const SOURCE_PORT: u16 = 7;
    pub(super) const DESTINATION_PORT: u16 = 8;
    pub(super) const SECONDS: u16 = 9;
    pub(super) const MICROSECONDS: u16 = 10;
    pub(super) const PAYLOAD_TYPE: u16 = 11;
    pub(super) const AGENT_ID: u16 = 12;
    pub(super) const PASSWORD: u16 = 14;
    pub(super) const PAYLOAD: u16 = 15;
    pub(super) const CORRELATION_ID: u16 = 17;
    pub(super) const NODE_NAME: u16 = 19;
}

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
    /// The collector's `host:port`, and our capture agent id.
    collector: Option<(String, u32)>,
    password: Option<HepPassword>,
    /// When the collector's name was last looked up, successfully or not.
    resolved_at: Option<Instant>,
    /// The socket, and the service to which its errors are attributed. The socket is connected, so
    /// that ICMP errors are reported.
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
            self.collector = collector;
            self.resolved_at = None;
            self.socket = None;
        }

        let Some((collector, _)) = &self.collector else {
            return;
        };
        if self
            .resolved_at
            .is_some_and(|at| at.elapsed() < RESOLVE_INTERVAL)
        {
            return;
        }

        self.resolved_at = Some(Instant::now());
        let service = Service::new(ServiceKind::Hep, collector);
        match open(collector).await {
            Ok(socket) => self.socket = Some((socket, service)),
            Err(error) => self.errors.report(&service, None, &error),
        }
    }

    /// Records the Call-IDs of legs for correlation, because their messages may pass only through
    /// other members. `position` is the part of the call's key that all its legs share.
    pub(super) fn add_legs(&mut self, position: u64, call_ids: &[String]) {
        if self.collector.is_none() {
            return;
        }

        for call_id in call_ids {
            self.correlations.add(position, call_id);
        }
    }

    /// Sends an entry to the collector, if it is a SIP message.
    pub(super) fn send(&mut self, entry: &Entry) {
        let EntryKind::Message(packet) = &entry.what else {
            return;
        };
        let Some((_, agent_id)) = &self.collector else {
            return;
        };
        // There is no socket until the collector's name has been resolved.
        let Some((socket, service)) = &self.socket else {
            return;
        };

        let correlation = self.correlations.add(entry.key.position, &packet.call_id);
        let Some(bytes) = encode(
            entry,
            packet,
            *agent_id,
            self.password.as_ref(),
            correlation,
        ) else {
            let error = "a message is too long for a HEP packet";
            return self.errors.report(service, None, &error);
        };

        if let Err(error) = socket.send(&bytes) {
            self.errors.report(service, None, &error);
            // The error may have been caused by an earlier packet. This packet has then not been
            // sent, so it is sent again.
            let _ = socket.send(&bytes);
        } else if let Some(since) = Instant::now().checked_sub(RECOVERY_TIME) {
            self.errors.succeeded(service, since);
        }
    }
}

async fn open(collector: &str) -> io::Result<UdpSocket> {
    let address = timeout(DNS_TIMEOUT, lookup_host_and_port(collector))
        .await??
        .into_iter()
        .next()
        .ok_or(io::ErrorKind::NotFound)?;
    let socket = match address {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;

    socket.set_nonblocking(true)?;
    socket.connect(address)?;
    Ok(socket)
}

/// Encodes a HEP packet. Returns `None` if the message is too long.
fn encode(
    entry: &Entry,
    packet: &Packet,
    agent_id: u32,
    password: Option<&HepPassword>,
    correlation: &str,
) -> Option<Vec<u8>> {
    let [from, to] = packet.ends();
    let (family, source_chunk, destination_chunk) = if from.is_ipv4() {
        (FAMILY_IPV4, chunk::IPV4_SOURCE, chunk::IPV4_DESTINATION)
    } else {
        (FAMILY_IPV6, chunk::IPV6_SOURCE, chunk::IPV6_DESTINATION)
    };
    let protocol = if packet.transport == "udp" {
        PROTOCOL_UDP
    } else {
        PROTOCOL_TCP
    };
    let seconds = u32::try_from(entry.at_us / 1_000_000).ok()?;
    let micros = u32::try_from(entry.at_us % 1_000_000).ok()?;
    let password = password.map_or("", |password| &password.0);

    // Some collectors require the first ten chunks in this order, and then the password.
    let chunks: [(u16, &[u8]); 14] = [
        (chunk::IP_FAMILY, &[family]),
        (chunk::IP_PROTOCOL, &[protocol]),
        (chunk::SOURCE_PORT, &from.port().to_be_bytes()),
        (chunk::DESTINATION_PORT, &to.port().to_be_bytes()),
        (chunk::SECONDS, &seconds.to_be_bytes()),
        (chunk::MICROSECONDS, &micros.to_be_bytes()),
        (chunk::PAYLOAD_TYPE, &[PAYLOAD_SIP]),
        (chunk::AGENT_ID, &agent_id.to_be_bytes()),
        (source_chunk, &octets(from.ip())),
        (destination_chunk, &octets(to.ip())),
        (chunk::PASSWORD, password.as_bytes()),
        (chunk::PAYLOAD, &packet.sip),
        (chunk::CORRELATION_ID, correlation.as_bytes()),
        (chunk::NODE_NAME, entry.member.as_bytes()),
    ];

    let mut body = Vec::new();
    for (kind, value) in chunks.into_iter().filter(|(_, value)| !value.is_empty()) {
        let length = u16::try_from(value.len() + HEADER_BYTES).ok()?;
        body.extend([0, kind, length].map(u16::to_be_bytes).concat());
        body.extend_from_slice(value);
    }

    let length = u16::try_from(body.len() + HEADER_BYTES).ok()?;
    Some([&b"HEP3"[..], &length.to_be_bytes(), &body].concat())
}
