//! Writes traced messages as a libpcap file (raw IP) for Wireshark and sngrep. Every message
//! becomes one UDP datagram, even from TCP or TLS, so it appears whole and unencrypted.

use std::net::SocketAddr;
use std::ops::Range;

use callring_runtime::util::{self, octets};

use super::entry::{Entry, EntryKind};

const LINKTYPE_RAW: u32 = 101;
const UDP: u8 = 17;
const TTL: u8 = 64;
const UDP_HEADER_BYTES: usize = 8;
const IPV4_HEADER_BYTES: usize = 20;
/// The place of the checksum in a UDP header.
const UDP_CHECKSUM: Range<usize> = 6..8;
/// The place of the checksum in an IPv4 header.
const IPV4_CHECKSUM: Range<usize> = 10..12;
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
    // The record's header: its time, the captured length and the original length.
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

    let udp_length = length(UDP_HEADER_BYTES);

    // Each checksum is 0 until it has been computed.
    let mut udp = [from.port(), to.port(), udp_length, 0]
        .map(u16::to_be_bytes)
        .concat();
    udp.extend_from_slice(payload);

    // The pseudo-header of RFC 768. IPv6 sums the same words (RFC 8200 8.1).
    let pseudo = [&addresses[..], &[0, UDP], &udp_length.to_be_bytes(), &udp].concat();
    udp[UDP_CHECKSUM].copy_from_slice(&checksum(&pseudo));

    if from.is_ipv6() {
        // Version 6, without a traffic class or a flow label (RFC 8200 3).
        let header = [&[0x60, 0, 0, 0][..], &udp_length.to_be_bytes(), &[UDP, TTL]].concat();
        return [header, addresses, udp].concat();
    }

    // Version 4 with a header of five words, and no identification or fragmentation (RFC 791 3.1).
    let total_length = length(IPV4_HEADER_BYTES + UDP_HEADER_BYTES);
    let rest = [0, 0, 0, 0, TTL, UDP, 0, 0];
    let mut header = [
        &[0x45, 0][..],
        &total_length.to_be_bytes(),
        &rest,
        &addresses,
    ]
    .concat();
    let sum = checksum(&header);
    header[IPV4_CHECKSUM].copy_from_slice(&sum);
    [header, udp].concat()
}

/// The Internet checksum (RFC 1071). Never 0, which in UDP means that there is no checksum.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    match util::checksum(bytes) {
        0 => [0xff; 2],
        sum => sum.to_be_bytes(),
    }
}
