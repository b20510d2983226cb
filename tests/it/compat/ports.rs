//! Replaces the ports in golden files with free ones.
//!
//! The files name ports such as 5060 on 127.47.0.0/24. A program that listens on all addresses
//! would keep a test from binding them, or would receive its traffic.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::{Range, RangeInclusive};

/// The ports of a media engine, SIP, the cluster, the admin and API listeners, and a webhook.
const GOLDEN_PORTS: [u16; 7] = [2223, 2224, 5060, 7060, 8060, 8443, 9000];
/// The last octets of the golden addresses.
const HOSTS: RangeInclusive<u8> = 1..=5;
/// These are as long as the golden ports, both as text and as varints, so no stored length changes.
const CANDIDATES: Range<u16> = 9100..10_000;
/// Only reservations use this address.
const RESERVATIONS: Ipv4Addr = Ipv4Addr::new(127, 47, 0, 254);

/// While its sockets are bound, no other test selects the port, in any process, and no program can
/// listen on it on all addresses.
struct Reservation {
    port: u16,
    _tcp: TcpListener,
    _udp: UdpSocket,
}

impl Reservation {
    fn new(port: u16) -> Option<Self> {
        Some(Self {
            port,
            _tcp: TcpListener::bind((RESERVATIONS, port)).ok()?,
            _udp: UdpSocket::bind((RESERVATIONS, port)).ok()?,
        })
    }
}

/// A reserved port for each of [`GOLDEN_PORTS`].
pub(super) struct Ports([Reservation; GOLDEN_PORTS.len()]);

impl Ports {
    pub(super) fn reserve() -> Self {
        // A random start avoids the ports of a test that has just ended, or whose node outlived it.
        let start = RandomState::new().hash_one(()) as usize % CANDIDATES.len();
        let candidates = CANDIDATES.cycle().skip(start).take(CANDIDATES.len());
        let mut free = candidates.filter_map(Reservation::new);
        Self(GOLDEN_PORTS.map(|_| free.next().expect("a free port")))
    }

    /// Replaces the ports in text. A quoted URI of the callee without a port gets one.
    pub(super) fn map(&self, text: &str) -> String {
        let text = text.replace("@127.47.0.3\"", "@127.47.0.3:5060\"");
        let mut bytes = text.into_bytes();
        self.map_bytes(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    /// Replaces the port of each address that is encoded as text or with postcard.
    pub(super) fn map_bytes(&self, bytes: &mut [u8]) {
        for ip in HOSTS.map(|host| Ipv4Addr::new(127, 47, 0, host)) {
            let text = |port: u16| format!("{ip}:{port}").into_bytes();
            let binary = |port: u16| postcard::to_vec(&(ip.octets(), port)).unwrap();
            for (golden, reserved) in GOLDEN_PORTS.into_iter().zip(&self.0) {
                replace(bytes, &text(golden), &text(reserved.port));
                replace(bytes, &binary(golden), &binary(reserved.port));
            }
        }
    }
}

fn replace(bytes: &mut [u8], old: &[u8], new: &[u8]) {
    for start in 0..bytes.len() {
        if bytes[start] == old[0] && bytes[start..].starts_with(old) {
            bytes[start..start + old.len()].copy_from_slice(new);
        }
    }
}
