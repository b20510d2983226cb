//! Tests the filter in `deploy/fail2ban` on a node's log.

use std::fs;

use crate::harness::logging_node::LoggingNode;
use crate::harness::{Dir, stdout};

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
            "/../deploy/fail2ban/filter.d/callring.conf"
        );
        let mut fail2ban = std::process::Command::new("fail2ban-regex");
        let found = fail2ban.args(["--out", "ip", &node.log, filter]).output();
        let found = stdout(&found.expect("fail2ban is installed: cluster-tests/setup.sh"));
        let mut found: Vec<&str> = found.lines().collect();
        found.dedup();
        assert_eq!(found, ["127.0.9.1", "127.0.9.2", "127.0.9.3"], "{log}");
    }
}
