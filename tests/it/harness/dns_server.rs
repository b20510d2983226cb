//! A mock DNS server that encodes its own responses, and can truncate, refuse or drop them.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::thread;

/// The zone for the DNS tests and for `docs/cli.md`, as lines of `OWNER TYPE DATA`. In place of a
/// type, `refuse` yields REFUSED and `lost` yields no response.
pub(crate) const ZONE: &str = "\
example.com NAPTR 50 50 s SIPS+D2T _sips._tcp.example.com
example.com NAPTR 90 50 s SIP+D2U _sip._udp.example.com
_sips._tcp.example.com SRV 10 0 5061 sip1.example.com
_sips._tcp.example.com SRV 20 0 5061 sip2.example.com
_sip._udp.example.com SRV 10 0 5060 sip1.example.com
sip1.example.com A 192.0.2.1
sip1.example.com AAAA 2001:db8::1
sip2.example.com A 192.0.2.2
alias.example.com CNAME sip2.example.com
refused.example.com refuse
lost.example.com lost";

/// A mock DNS server on loopback, over UDP and TCP. It runs until the process exits.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
}

impl Server {
    pub(crate) fn start(zone: &str) -> Self {
        let zone: Arc<str> = Arc::from(zone);
        // Use one port for both. A free UDP port is usually free for TCP too.
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()) {
                break (udp, tcp);
            }
        };
        let address = udp.local_addr().unwrap();
        let other = zone.clone();
        thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut buffer) {
                let Some(answer) = respond(&buffer[..length], &zone) else {
                    continue;
                };
                // First send a response with a wrong ID, as a spoofer would.
                let mut forged = answer.clone();
                forged[0] ^= 1;
                let _ = udp.send_to(&forged, from);
                let mut answer = answer;
                if answer.len() > 512 {
                    answer.truncate(12);
                    answer[2] |= 2; // TC
                    answer[6..12].fill(0);
                    answer.extend_from_slice(&buffer[12..length]);
                }
                let _ = udp.send_to(&answer, from);
            }
        });
        thread::spawn(move || {
            for stream in tcp.incoming() {
                let mut stream = stream.unwrap();
                let mut length = [0; 2];
                stream.read_exact(&mut length).unwrap();
                let mut query = vec![0; u16::from_be_bytes(length).into()];
                stream.read_exact(&mut query).unwrap();
                if let Some(answer) = respond(&query, &other) {
                    let length = u16::try_from(answer.len()).unwrap();
                    let _ = stream.write_all(&[&length.to_be_bytes()[..], &answer].concat());
                }
            }
        });
        Self { address }
    }
}

fn wire_name(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in text.split('.').filter(|label| !label.is_empty()) {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.push(0);
    bytes
}

/// Encodes the type and data of a record (RFC 1035 3.3, RFC 2782, 3403, 3596).
fn wire_data(words: &[&str]) -> (u16, Vec<u8>) {
    let numbers = |words: &[&str]| -> Vec<u8> {
        let number = |word: &&str| word.parse::<u16>().unwrap().to_be_bytes();
        words.iter().flat_map(number).collect()
    };
    let text = |word: &str| {
        let length = [u8::try_from(word.len()).unwrap()];
        [&length[..], word.as_bytes()].concat()
    };
    match words {
        ["A", address] => (
            1,
            address
                .parse::<std::net::Ipv4Addr>()
                .unwrap()
                .octets()
                .into(),
        ),
        ["AAAA", address] => (
            28,
            address
                .parse::<std::net::Ipv6Addr>()
                .unwrap()
                .octets()
                .into(),
        ),
        ["CNAME", name] => (5, wire_name(name)),
        ["SRV", data @ .., name] => (33, [numbers(data), wire_name(name)].concat()),
        ["NAPTR", order, preference, flags, service, name] => {
            let numbers = numbers(&[*order, *preference]);
            let texts = [text(flags), text(service), text("")].concat();
            (35, [numbers, texts, wire_name(name)].concat())
        }
        other => panic!("{other:?}"),
    }
}

/// Encodes a resource record, and returns it with its type.
fn record(owner: &str, words: &[&str]) -> (u16, Vec<u8>) {
    let (kind, data) = wire_data(words);
    let length = u16::try_from(data.len()).unwrap().to_be_bytes();
    let class_and_ttl = [0, 1, 0, 0, 0, 60];
    let head = [&kind.to_be_bytes()[..], &class_and_ttl, &length].concat();
    (kind, [wire_name(owner), head, data].concat())
}

/// Builds the response to a query, or `None` if the zone says to drop it.
fn respond(query: &[u8], zone: &str) -> Option<Vec<u8>> {
    const CNAME: u16 = 5;
    let mut labels = Vec::new();
    let mut at = 12;
    while query[at] != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8(query[at + 1..end].to_vec()).unwrap());
        at = end;
    }
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let (mut code, mut records) = (3, Vec::new());
    let mut next = Some(labels.join("."));
    while let Some(owner) = next.take() {
        for line in zone.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                [name, ..] if name != owner => {}
                [_, "lost"] => return None,
                [_, "refuse"] => code = 5,
                [_, ..] => {
                    code = 0;
                    let (found, bytes) = record(&owner, &words[1..]);
                    if found == CNAME {
                        next = Some(words[2].to_owned());
                    }
                    if found == CNAME || found == kind {
                        records.push(bytes);
                    }
                }
                [] => {}
            }
        }
    }
    let count = u16::try_from(records.len()).unwrap().to_be_bytes();
    let head = [
        query[0],
        query[1],
        0x81,
        0x80 | code,
        0,
        1,
        count[0],
        count[1],
        0,
        0,
        0,
        0,
    ];
    Some([&head[..], &query[12..at + 5], &records.concat()].concat())
}
