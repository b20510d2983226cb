//! Writes traced messages as a libpcap file (raw IP) for Wireshark and sngrep. Every message
//! becomes one UDP datagram, even from TCP or TLS, so it appears whole and unencrypted.

use std::net::SocketAddr;

use super::entry::{Entry, EntryKind};
use crate::util::{self, octets};

const LINKTYPE_RAW: u32 = 101;
const UDP: u8 = 17;
const TTL: u8 = 64;
/// The largest UDP payload in IPv4.
const PAYLOAD_MAX: usize = 65_507;

/// Returns the file header.
#[must_use]
pub fn head() -> Vec<u8> {
    // Version 2.4, no time zone, packets of up to 256 KiB.
    let words = [0xa1b2_c3d4, 0x0002_0004, 0, 0, 1 << 18, LINKTYPE_RAW];
    words.map(u32::to_be_bytes).concat()
}

/// Returns an entry's packet record, which is empty unless the entry is a SIP message.
#[must_use]
pub fn record(entry: &Entry) -> Vec<u8> {
    let EntryKind::Message(packet) = &entry.what else {
        return Vec::new();
    };

    let payload = &packet.sip[..packet.sip.len().min(PAYLOAD_MAX)];
    let [from, to] = packet.ends();
    let datagram = datagram(from, to, payload);

    let seconds = entry.at_us / 1_000_000;
    let micros = entry.at_us % 1_000_000;
    let words = [
        seconds,
        micros,
        datagram.len() as u64,
        datagram.len() as u64,
    ];
    let words = words.map(|word| u32::try_from(word).unwrap_or(u32::MAX).to_be_bytes());
    [words.concat(), datagram].concat()
}

/// Builds the IP packet of a UDP datagram.
fn datagram(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let length = |headers: usize| u16::try_from(payload.len() + headers).unwrap_or(u16::MAX);
    let addresses = [octets(from.ip()), octets(to.ip())].concat();

    let mut udp = [from.port(), to.port(), length(8), 0]
        .map(u16::to_be_bytes)
        .concat();
    udp.extend_from_slice(payload);

    // The pseudo-header of RFC 768. IPv6 sums the same words (RFC 8200 8.1).
    let pseudo = [&addresses[..], &[0, UDP], &length(8).to_be_bytes(), &udp].concat();
    udp[6..8].copy_from_slice(&checksum(&pseudo));

    if from.is_ipv6() {
        let header = [&[0x60, 0, 0, 0][..], &length(8).to_be_bytes(), &[UDP, TTL]].concat();
        return [header, addresses, udp].concat();
    }

    let rest = [0, 0, 0, 0, TTL, UDP, 0, 0];
    let mut header = [&[0x45, 0][..], &length(28).to_be_bytes(), &rest, &addresses].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    [header, udp].concat()
}

/// The Internet checksum (RFC 1071). Never 0, which in UDP means that there is no checksum.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    match util::checksum(bytes) {
        0 => [0xff; 2],
        sum => sum.to_be_bytes(),
    }
}
