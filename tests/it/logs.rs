//! Tests a node's log: one line per ended call, rate limiting, and no log injection through SIP
//! messages.

mod outcomes;

use std::fs;
use std::net::{SocketAddr, UdpSocket};

use callring::demo::process::ReadyLine;

use crate::harness::{Dir, LOOPBACK, Process, TIMEOUT, callring, command_line, stdout, wait_for};

/// A standalone node that logs to a file.
struct LoggingNode {
    process: Process,
    ready: ReadyLine,
    log: String,
}

impl LoggingNode {
    fn start(dir: &Dir, extra_args: &[&str]) -> Self {
        let log = dir.path("log");
        let mut command = command_line(&format!("node --shards 1 {LOOPBACK}"));
        let file = fs::File::create(&log).unwrap();
        let process = Process::start(command.args(extra_args).stderr(file));
        Self {
            ready: process.ready(),
            process,
            log,
        }
    }

    /// Waits until the log contains `text`, and returns the log.
    fn wait_for_log(&self, text: &str) -> String {
        wait_for(|| match fs::read_to_string(&self.log).unwrap() {
            log if log.contains(text) => Ok(log),
            log => Err(format!("no {text} in {log}")),
        })
    }

    /// Returns a socket on the local address `ip` that is connected to the node.
    fn connect(&self, ip: [u8; 4]) -> UdpSocket {
        let socket = UdpSocket::bind(SocketAddr::from((ip, 0))).unwrap();
        socket.connect(self.ready.sip[0]).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }
}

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
    let made = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(made.unwrap().success());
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

/// Sends a request from 127.0.9.`host` and returns the response.
fn request_from(node: &LoggingNode, host: u8, method: &str, fields: &str) -> String {
    let socket = node.connect([127, 0, 9, host]);
    let at = socket.local_addr().unwrap();
    let text = format!(
        "{method} sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP {at};branch=z9hG4bK1\r\n\
         From: <sip:a@example.com>;tag=1\r\nCall-ID: c\r\nCSeq: 1 {method}\r\n{fields}\r\n\r\n"
    );
    socket.send(text.as_bytes()).unwrap();
    let mut response = [0; 2_048];
    let length = socket.recv(&mut response).unwrap();
    String::from_utf8_lossy(&response[..length]).into_owned()
}

/// fail2ban finds every rejected source, even during another source's flood, and no address that a
/// message merely names.
#[test]
fn fail2ban_reads_the_log() {
    for format in ["text", "json"] {
        let dir = Dir::new();
        let (config, users) = (dir.path("callring.toml"), dir.path("users"));
        fs::write(&users, format!("a:example.com:{}\n", "0".repeat(32))).unwrap();
        fs::set_permissions(&users, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let text = format!("[registrar]\ndomains = [\"example.com\"]\nusers = {users:?}\n");
        fs::write(&config, text).unwrap();
        let node = LoggingNode::start(&dir, &["--config", &config, "--log-format", format]);
        for host in [1; 100].into_iter().chain([2]) {
            request_from(&node, host, "REGISTER", "To: <sip:a@elsewhere.example>");
        }
        let to = "To: <sip:a@example.com>";
        request_from(&node, 4, "REGISTER", to); // a challenge is not a failure
        let challenge = request_from(&node, 3, "REGISTER", to);
        let nonce = challenge
            .split("nonce=\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next());
        let wrong = format!(
            "{to}\r\nAuthorization: Digest username=\"x source=9.9.9.9:1 \", nonce=\"{}\", \
             realm=\"example.com\", uri=\"sip:example.com\", response=\"{}\"",
            nonce.expect(&challenge),
            "1".repeat(32)
        );
        request_from(&node, 3, "REGISTER", &wrong);
        let log = node.wait_for_log("a login failed");
        let filter = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/deploy/fail2ban/filter.d/callring.conf"
        );
        let mut fail2ban = std::process::Command::new("fail2ban-regex");
        let found = fail2ban.args(["--out", "ip", &node.log, filter]).output();
        let found = stdout(&found.expect("fail2ban is installed: cluster-tests/setup.sh"));
        let mut found: Vec<&str> = found.lines().collect();
        found.dedup();
        assert_eq!(found, ["127.0.9.1", "127.0.9.2", "127.0.9.3"], "{log}");
    }
}
