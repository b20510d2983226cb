//! Fuzzes every port of running nodes with seeded mutations of real messages, in an isolated
//! network namespace.
//!
//! The inputs are SIP from the torture corpus and from a call, frames and packets for the cluster
//! port, and HTTP for the admin port. An established call must survive, new calls must work
//! afterwards, and memory use must stay about the same.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use callring::tools::capture::Direction;
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::namespace::isolated;
use cluster_tests::test_cluster::{TestCluster, start_standalone};
use cluster_tests::util::{TIMEOUT, memory_kib, new_phone, print_note};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::scanners::{assert_calls_work, two};

const SEED: u64 = 20;
const MESSAGES: usize = 10_000;
/// The number of messages after which the test waits for the node to catch up.
const BURST: usize = 50;
const PACKETS: usize = 10_000;
const REQUESTS: usize = 10_000;
/// The allowed growth of a node's resident memory, in MiB.
const GROWTH_MAX: u64 = 16;

/// Byte sequences that often break parsers.
const PIECES: [&[u8]; 12] = [
    b"\r\n",
    b"\r\n ",
    b"\0",
    b"\"",
    b"<",
    b">",
    b";",
    b",",
    b"@",
    b"[",
    b"\xff",
    b"99999999999",
];

/// Applies one to five mutations: deletion, duplication, insertion or a bit flip.
fn mutate(seed: &[u8], rng: &mut ChaCha8Rng) -> Vec<u8> {
    let mut bytes = seed.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let at = rng.random_range(0..=bytes.len());
        let to = (at + rng.random_range(0..12)).min(bytes.len());
        let piece = PIECES[rng.random_range(0..PIECES.len())];
        match rng.random_range(0..4) {
            0 => drop(bytes.drain(at..to)),
            1 => {
                let again = bytes[at..to].to_vec();
                bytes.splice(to..to, again);
            }
            2 => drop(bytes.splice(at..to, piece.iter().copied())),
            _ => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << rng.random_range(0..8);
                }
            }
        }
    }
    bytes
}

/// Reads every `.dat` and `.bin` file below `folder` in the core's test directory.
fn files(folder: &str) -> Vec<Vec<u8>> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/tests");
    let mut open = vec![tests.join(folder)];
    let mut found = Vec::new();
    while let Some(folder) = open.pop() {
        for entry in std::fs::read_dir(folder).expect("a test directory") {
            let path = entry.expect("an entry").path();
            let ending = path.extension().and_then(|ending| ending.to_str());
            if path.is_dir() {
                open.push(path);
            } else if matches!(ending, Some("dat" | "bin")) {
                found.push(std::fs::read(path).expect("a file"));
            }
        }
    }
    assert!(found.len() > 20, "{folder} has moved");
    found
}

/// Returns the messages that the phone sends in this call, plus a fabricated BYE.
fn sent_messages(phone: &Phone, call: CallNo, cluster: &TestCluster) -> Vec<Vec<u8>> {
    for method in [Method::Info, Method::Update, Method::Options] {
        let request = phone.request(call, method, cluster.sip(0));
        assert!(phone.wait_final(request, TIMEOUT).is_some());
    }
    let packets = phone.capture().packets.into_iter();
    let sent = packets.filter(|packet| packet.direction == Direction::Sent);
    let mut messages: Vec<Vec<u8>> = sent.map(|packet| packet.bytes.to_vec()).collect();
    let info = messages.iter().find(|bytes| bytes.starts_with(b"INFO"));
    let info = String::from_utf8_lossy(info.expect("an INFO was sent")).into_owned();
    messages.push(info.replace("INFO", "BYE").into_bytes());
    messages
}

/// Returns the first datagrams that a starting member sends to its seed.
fn handshake_datagrams(dir: &Path) -> Vec<Vec<u8>> {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
    let (seed, pki) = (socket.local_addr().expect("bound"), dir.join("pki"));
    let config =
        format!("[cluster]\nlisten = \"127.0.0.1:0\"\nseeds = [\"{seed}\"]\npki = {pki:?}\n");
    drop(start_standalone(dir, &config));
    let pause = Some(Duration::from_millis(20));
    socket.set_read_timeout(pause).expect("a timeout");
    let mut buffer = [0; 2_048];
    let mut datagrams = Vec::new();
    while let Ok(length) = socket.recv(&mut buffer) {
        datagrams.push(buffer[..length].to_vec());
    }
    assert!(!datagrams.is_empty(), "the node sent nothing to its seed");
    datagrams
}

fn fuzz_sip(cluster: &TestCluster, rng: &mut ChaCha8Rng) {
    let phone = new_phone();
    let (call, invite) = phone.invite(cluster.sip(0), AckRule::Same);
    assert!(phone.wait_final(invite, TIMEOUT).is_some());
    let seeds = [files("torture"), sent_messages(&phone, call, cluster)];
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
    for burst in 0..MESSAGES / BURST {
        let to = cluster.sip(burst % 2);
        for _ in 0..BURST {
            let seeds = &seeds[rng.random_range(0..2)];
            let seed = &seeds[rng.random_range(0..seeds.len())];
            // Sending fails for messages that exceed the datagram size.
            let _ = socket.send_to(&mutate(seed, rng), to);
        }
        let mut ua = ManualUa::new();
        ua.send_request(to, "OPTIONS", &format!("o{burst}"), 1, "o", "");
        ua.expect("200 OPTIONS", TIMEOUT);
    }
    // The phone's own BYE could be rejected, because a mutated request may have raised the CSeq.
    let call_id = phone.call(call).call_id;
    let mut calls = cluster.calls().into_iter();
    let established = calls.find(|it| it.call_id == call_id && it.state == CallState::Confirmed);
    if let Some(call) = established {
        // Send it to the owner, because relaying to a single call is rate-limited.
        let owner = usize::from(call.owner == "n2");
        cluster.admin(owner).hang_up(&call.key);
    }
}

fn fuzz_cluster_port(cluster: &TestCluster, rng: &mut ChaCha8Rng) {
    let seeds = [files("golden"), handshake_datagrams(cluster.dir())].concat();
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
    for at in 0..PACKETS {
        let to = cluster.node(at % 2).ready().cluster.expect("a member");
        let seed = &seeds[rng.random_range(0..seeds.len())];
        // Replay some packets unmodified.
        let packet = if at % 8 == 0 {
            seed.clone()
        } else {
            mutate(seed, rng)
        };
        let _ = socket.send_to(&packet, to);
    }
}

fn fuzz_http(cluster: &TestCluster, rng: &mut ChaCha8Rng) {
    let seeds: [&[u8]; 4] = [
        b"GET /v1/status HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /v1/calls?limit=10&state=early HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
        b"POST /v1/calls/00/hangup HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}",
        b"GET /metrics HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nff\r\n",
    ];
    let mut open = Vec::new();
    for at in 0..REQUESTS {
        let url = &cluster.node(at % 2).ready().admin;
        let address = url.trim_start_matches("http://").parse::<SocketAddr>();
        let mut stream = TcpStream::connect(address.expect("a URL")).expect("a connection");
        // It may have closed the connection already.
        let _ = stream.write_all(&mutate(seeds[at % seeds.len()], rng));
        if at % 10 == 0 {
            open.push(stream); // leave the connection idle
        } else {
            let pause = Some(Duration::from_millis(1));
            stream.set_read_timeout(pause).expect("a timeout");
            let _ = stream.read(&mut [0; 512]);
        }
    }
}

#[test]
fn mutated_input_at_every_port_is_harmless() {
    isolated(|| {
        let cluster = two();
        let phone = new_phone();
        let (established, invite) = phone.invite(cluster.sip(0), AckRule::Same);
        assert!(phone.wait_final(invite, TIMEOUT).is_some());
        let resident = |pid| memory_kib(pid, "VmRSS").expect("the node runs") / 1_024;
        let memory = || [0, 1].map(|at| resident(cluster.node(at).pid()));
        let before = memory();
        let mut rng = ChaCha8Rng::seed_from_u64(SEED);
        fuzz_sip(&cluster, &mut rng);
        let after_sip = memory();
        fuzz_cluster_port(&cluster, &mut rng);
        fuzz_http(&cluster, &mut rng);
        let after = memory();
        print_note(&format!(
            "MiB: {before:?}, after SIP {after_sip:?}, after all {after:?}"
        ));
        print_note(&format!("{} calls", cluster.calls().len()));
        let response = cluster.request(&phone, established, Method::Bye, 1);
        assert_eq!(response.status, 200, "the established call");
        assert_calls_work(&cluster);
        let after = memory();
        print_note(&format!("MiB: {after:?}"));
        for (before, after) in before.iter().zip(after) {
            assert!(after < before + GROWTH_MAX, "{before} MiB became {after}");
        }
        cluster.finish();
    });
}
