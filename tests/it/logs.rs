//! Tests a node's log: one line per ended call, rate limiting, and no log injection through SIP
//! messages.

mod outcomes;

use std::fs;
use std::net::UdpSocket;

use rustix::fs::{CWD, Mode, mkfifoat};

use crate::harness::logging_node::LoggingNode;
use crate::harness::{Dir, callring, stdout};

/// Builds a request with hostile header values. `from` is the From URI, and `to` is the To tag
/// parameter, if any.
fn request(phone: &UdpSocket, method: &str, cseq: u32, from: &str, to: &str) -> Vec<u8> {
    let at = phone.local_addr().unwrap();
    let call_id = if from.contains('\u{1b}') {
        "two\u{1b}[31m"
    } else {
        "one"
    };
    let lines = [
        &format!("{method} sip:bob@127.0.0.1 SIP/2.0"),
        &format!("Via: SIP/2.0/UDP {at};branch=z9hG4bK{cseq}{method}"),
        &format!("From: \"\u{1b}[2J\" <{from}>;tag=1"),
        &format!("To: <sip:bob@127.0.0.1>{to}"),
        &format!("Call-ID: {call_id}"),
        &format!("CSeq: {cseq} {method}"),
        &format!("Contact: <sip:alice@{at}>"),
        "Max-Forwards: 70",
        "User-Agent: x\u{1b}]0;owned\u{7}\r\n 2026-01-01 ERROR forged",
        "Content-Length: 0\r\n\r\n",
    ];
    lines.join("\r\n").into_bytes()
}

/// Asserts that every line starts with a timestamp and has no control characters.
fn check_lines(log: &str) {
    for line in log.lines() {
        assert!(
            line.starts_with("2") && line.get(10..11) == Some("T"),
            "{line:?}"
        );
        assert!(!line.contains(char::is_control), "{line:?}");
    }
    assert!(!log.contains('\r'), "{log:?}");
}

/// An ended call is logged as one line. Line breaks and escape sequences in its messages are
/// escaped.
#[test]
fn a_call_is_one_line() {
    let dir = Dir::new();
    let node = LoggingNode::start(&dir, &[]);
    let phone = node.connect([127, 0, 0, 1]);
    let hostile = request(&phone, "INVITE", 9, "sip:a\u{1b}[31m\r@b\u{9b}", "");
    phone.send(&hostile).unwrap();
    let from = "sip:alice%0d%0a2026-01-01@127.0.0.1";
    phone.send(&request(&phone, "INVITE", 1, from, "")).unwrap();
    let mut buffer = [0; 4_096];
    let tag = loop {
        let length = phone.recv(&mut buffer).unwrap();
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        if text.starts_with("SIP/2.0 200") && text.contains("CSeq: 1 ") {
            let to = text.lines().find(|line| line.starts_with("To:")).unwrap();
            break to[to.find(";tag=").unwrap()..].trim().to_owned();
        }
    };
    phone.send(&request(&phone, "ACK", 1, from, &tag)).unwrap();
    phone.send(&request(&phone, "BYE", 2, from, &tag)).unwrap();
    let log = node.wait_for_log("call ended");
    check_lines(&log);
    let lines: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("call ended"))
        .collect();
    let [line] = lines[..] else {
        panic!("{log}");
    };
    for field in [
        " INFO callring::calls: ",
        " call_id=one ",
        &format!(" from={from} to=sip:bob@127.0.0.1 status=200 "),
        " reason=hangup ended_by=caller why=\"the call was hung up\" duration_ms=",
        " owner=standalone takeovers=0 app=answer",
    ] {
        assert!(line.contains(field), "{field} in {line}");
    }
}

/// The log states why a caller that is not a peer is rejected.
#[test]
fn a_refused_caller_has_its_reason_in_the_log() {
    let dir = Dir::new();
    let config = dir.path("callring.toml");
    let text = "[[peer]]\nname = 'carrier'\nsources = ['192.0.2.0/24']\n\
                [[route]]\napp = 'b2bua'\nto = ['sip:a@192.0.2.10']\n";
    fs::write(&config, text).unwrap();
    let node = LoggingNode::start(&dir, &["--config", &config]);
    let phone = node.connect([127, 0, 0, 1]);
    phone
        .send(&request(&phone, "INVITE", 1, "sip:a@127.0.0.1", ""))
        .unwrap();
    let log = node.wait_for_log("request refused");
    let line = log.lines().find(|line| line.contains("request refused"));
    let source = format!("source={}", phone.local_addr().unwrap());
    for field in [
        " callring::refused: ",
        "method=INVITE",
        &source,
        "status=403",
        "not a known [[peer]]",
    ] {
        assert!(line.unwrap().contains(field), "{field} in {line:?}");
    }
}

/// The configuration may be a pipe, as with `<(..)`. `config show` still reports the settings in
/// effect.
#[test]
fn a_configuration_is_read_once() {
    let dir = Dir::new();
    let pipe = dir.path("config");
    mkfifoat(CWD, &pipe, Mode::RUSR | Mode::WUSR).unwrap();
    let writer = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::write(pipe, "[replication]\ncopies = 5\n").unwrap()
    });
    let node = LoggingNode::start(&dir, &["--config", &pipe]);
    writer.join().unwrap();
    let shown = callring(&["config", "show", "--admin", &node.ready.admin]).output();
    assert!(stdout(&shown.unwrap()).contains("copies = 5 "));
}

/// Ten thousand malformed datagrams yield a few dozen lines at most, and a count of the rest.
#[test]
fn a_flood_is_a_few_lines() {
    let dir = Dir::new();
    let node = LoggingNode::start(&dir, &[]);
    let phone = node.connect([127, 0, 0, 1]);
    for _ in 0..10_000 {
        phone.send(b"INVITE \x1b[2J\r\n\r\n").unwrap();
    }
    let log = node.wait_for_log("log lines suppressed");
    check_lines(&log);
    let count = |text: &str| log.lines().filter(|line| line.contains(text)).count();
    let refused = count("SIP message refused source=");
    assert!((20..=60).contains(&refused), "{log}");
    assert!(log.lines().count() <= refused + 10, "{log}");
}
