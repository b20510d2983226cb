//! The exports of traced calls: HEP correlation and password, and OTLP retries.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use callring::tools::cluster::TempDir;
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::B2BUA;

use super::node::{Standalone, header, write_secret};
use super::{LONG, WebhookServer, respond};

/// Receives a HEP 3 packet, and returns its chunks by type.
fn receive_hep(socket: &UdpSocket) -> BTreeMap<u8, String> {
    let mut buffer = vec![0; 65_535];
    let length = socket.recv(&mut buffer).expect("a HEP packet");
    assert_eq!(&buffer[..4], b"HEP3");
    let (mut rest, mut chunks) = (&buffer[6..length], BTreeMap::new());
    while let [0, 0, 0, kind, high, low, ..] = *rest {
        let chunk;
        (chunk, rest) = rest.split_at(u16::from_be_bytes([high, low]).into());
        chunks.insert(kind, String::from_utf8_lossy(&chunk[6..]).into_owned());
    }
    assert!(rest.is_empty());
    chunks
}

#[test]
fn hep_has_the_password_and_the_call_id_of_the_other_leg() {
    const PASSWORD: u8 = 14;
    const PAYLOAD: u8 = 15;
    const CORRELATION: u8 = 17;
    let collector = UdpSocket::bind("127.0.0.1:0").expect("a port");
    collector.set_read_timeout(Some(LONG)).expect("a timeout");
    let (mut callee, dir) = (ManualUa::new(), TempDir::new().expect("a directory"));
    write_secret(dir.path(), "password", "hunter2\r\n");
    let settings = format!(
        "[app]\n{B2BUA}[[route]]\nto = ['sip:far@{}']\n\
         [trace]\none_in = 1\nhep = '{}'\nhep_password_file = 'password'\n",
        callee.local(),
        collector.local_addr().expect("bound"),
    );
    let node = Standalone::start_in(dir, &settings, &[]);
    let _caller = node.invite("first");
    callee.expect("INVITE", LONG);
    let second = callee.respond("INVITE", 486, "").call_id().to_owned();
    let mut correlations = BTreeMap::new();
    while correlations.len() < 2 {
        let chunks = receive_hep(&collector);
        assert_eq!(chunks[&PASSWORD], "hunter2");
        if chunks[&PAYLOAD].starts_with("SIP/2.0 486") {
            let call_id = header(&chunks[&PAYLOAD], "call-id").expect("a Call-ID");
            correlations.insert(call_id.to_owned(), chunks[&CORRELATION].clone());
        }
    }
    assert_eq!(correlations["first"], second);
    assert_eq!(correlations[&second], "first");
}

#[test]
fn closed_hep_port_is_reported() {
    let closed = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = closed.local_addr().expect("bound");
    // It keeps its port, but now rejects the packets of other sources.
    closed.connect(address).expect("a connection");
    let node = Standalone::start(&format!("[trace]\none_in = 1\nhep = '{address}'\n"));
    node.hang_up(&mut node.invite("one"), "one");
    let text = format!("the HEP export failed: {address}: Connection refused");
    node.expect_error("hep", None, &text);
}

fn export_a_call() -> (Standalone, WebhookServer) {
    let collector = WebhookServer::new();
    let url = format!("http://{}/v1/traces", collector.local);
    let node = Standalone::start(&format!("[trace]\none_in = 1\notlp = '{url}'\n"));
    node.hang_up(&mut node.invite("one"), "one");
    (node, collector)
}

#[test]
fn otlp_batch_is_retried_after_retry_after_and_a_disconnect() {
    let (node, collector) = export_a_call();
    let (first, stream) = collector.next();
    let rejected_at = Instant::now();
    respond(stream, "503 Busy\r\nRetry-After: 2", "starting");
    assert_eq!(collector.next().0, first);
    assert!(rejected_at.elapsed() >= Duration::from_secs(2));
    let (third, stream) = collector.next();
    assert_eq!(third, first);
    respond(stream, "200 OK", "{}");
    collector.always("{}".to_owned());
    node.expect_recovery("OTLP");
    assert!(
        node.log()
            .contains("503 Service Unavailable: starting; retrying")
    );
    assert_eq!(node.errors("otlp"), 2);
}

#[test]
fn otlp_batch_is_not_retried_after_500_or_a_partial_success() {
    let (node, collector) = export_a_call();
    let (first, stream) = collector.next();
    respond(stream, "500 Oops", "");
    node.expect_error("otlp", None, "500 Internal Server Error;");
    node.hang_up(&mut node.invite("two"), "two");
    let (second, stream) = collector.next();
    let partial = r#"{"partialSuccess": {"rejectedSpans": "1", "errorMessage": "too old"}}"#;
    respond(stream, "200 OK", partial);
    node.expect_error("otlp", None, "the collector rejected 1 spans: too old");
    node.hang_up(&mut node.invite("three"), "three");
    let (third, _) = collector.next();
    assert!(first != second && second != third);
}
