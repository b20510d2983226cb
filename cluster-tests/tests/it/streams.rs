//! Tests calls over TCP and TLS, both at a member and at an edge node that relays to the owner.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use callring::admin::Client;
use callring::admin::api::{Call, Draining, Reloaded};
use callring::tools::process::NodeProcess;
use callring_proto::io::CallState;
use cluster_tests::certificate;
use cluster_tests::namespace::{drop_tcp_from, heal, isolated};
use cluster_tests::sipp::over_tcp;
use cluster_tests::test_cluster::{NodeSpec, StopMode, TestCluster, start_standalone};
use cluster_tests::util::{TIMEOUT, eventually, wait_until};

/// The index of the edge node.
const EDGE: usize = 3;

/// Starts three members and an edge, each with an additional TCP listener.
fn start_with_edge() -> TestCluster {
    let member = NodeSpec::local(3).answer("ring_ms", 200);
    let member = member.listener("tcp://127.0.0.1:0");
    TestCluster::start([member.times(3), vec![member.edge()]].concat())
}

/// Starts a standalone node with a TLS listener. Also returns the directory of its certificate.
fn start_tls_node(test: &str) -> (PathBuf, NodeProcess) {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(test);
    let file = certificate::make(&dir, "sip.example.com");
    let tls = "[[sip.listener]]\nlisten = \"tls://127.0.0.1:0\"\n";
    let config = format!("{tls}[sip]\ncertificates = [{file:?}]\n");
    let node = start_standalone(&dir, &config);
    (dir, node)
}

/// Returns a command that connects to the node's TLS listener.
fn s_client(node: &NodeProcess) -> Command {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-servername", "sip.example.com", "-connect"]);
    command.arg(node.ready().sip[1].to_string());
    command
}

/// A minimal TCP user agent that never retransmits.
struct TcpUa {
    stream: BufReader<TcpStream>,
    /// The cluster's tag in the dialog.
    tag: String,
}

impl TcpUa {
    fn new(to: SocketAddr) -> Self {
        let stream = TcpStream::connect(to).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let (stream, tag) = (BufReader::new(stream), String::new());
        Self { stream, tag }
    }

    fn send(&mut self, method: &str, call: &str, cseq: u32) {
        let tag = match self.tag.as_str() {
            "" => String::new(),
            tag => format!(";tag={tag}"),
        };
        let at = self.stream.get_ref().local_addr().expect("bound");
        let request = format!(
            "{method} sip:b@127.0.0.1 SIP/2.0\r\n\
             Via: SIP/2.0/TCP {at};branch=z9hG4bK{call}{cseq}\r\n\
             From: <sip:{call}@h>;tag=1\r\nTo: <sip:b@h>{tag}\r\nCall-ID: {call}\r\n\
             CSeq: {cseq} {method}\r\nContact: <sip:{call}@{at};transport=tcp;ob>\r\n\
             Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
        );
        let stream = self.stream.get_mut();
        stream.write_all(request.as_bytes()).expect("a write");
    }

    /// Reads messages until a response with `status` arrives.
    fn expect_response(&mut self, status: &str) {
        let (mut line, mut length, mut found) = (String::new(), 0, false);
        loop {
            line.clear();
            assert_ne!(self.stream.read_line(&mut line).expect("in time"), 0);
            found |= line.starts_with(&format!("SIP/2.0 {status}"));
            if let Some((_, tag)) = line.split_once(";tag=").filter(|_| line.starts_with("To:")) {
                tag.trim().clone_into(&mut self.tag);
            }
            if let Some(("Content-Length", count)) = line.split_once(": ") {
                length = count.trim().parse().expect("a number");
            }
            if line == "\r\n" {
                let mut body = vec![0; length];
                self.stream.read_exact(&mut body).expect("in time");
                if found {
                    return;
                }
            }
        }
    }

    /// Waits until the node closes its side.
    fn expect_close(&mut self) {
        let mut rest = Vec::new();
        let read = self.stream.read_to_end(&mut rest).expect("in time");
        assert_eq!(read, 0, "{}", String::from_utf8_lossy(&rest));
    }
}

/// A draining member closes idle and busy connections, while calls continue and requests in flight
/// are still processed. One call sends its BYE over the half-closed connection, the other over a
/// new one.
#[test]
fn draining_member_closes_connections_and_keeps_calls() {
    let cluster = start_with_edge();
    let (first, second) = (cluster.second_sip(0), cluster.second_sip(1));
    let mut idle: Vec<TcpUa> = (0..20).map(|_| TcpUa::new(first)).collect();
    for (phone, name) in idle.iter_mut().zip(0..) {
        phone.send("OPTIONS", &format!("idle{name}"), 1);
        phone.expect_response("200");
    }
    let mut busy: Vec<TcpUa> = (0..2).map(|_| TcpUa::new(first)).collect();
    for (phone, call) in busy.iter_mut().zip(["late", "back"]) {
        phone.send("INVITE", call, 1);
        phone.expect_response("200");
        phone.send("ACK", call, 1);
    }
    let admin = cluster.admin(0);
    let state: Draining = admin.post("/v1/drain", "{}");
    assert!(state.draining);
    for phone in idle.iter_mut().chain(&mut busy) {
        phone.expect_close();
    }
    busy[0].send("BYE", "late", 2);
    let mut again = TcpUa::new(second);
    again.tag.clone_from(&busy[1].tag);
    again.send("BYE", "back", 2);
    again.expect_response("200");
    let over = || cluster.calls().is_empty().then_some(());
    wait_until(TIMEOUT, over).expect("both calls are over");
    let done = || {
        let state: Draining = admin.get("/v1/drain")?;
        (state.connections_left == 0 && state.calls_owned == 0).then_some(())
    };
    wait_until(TIMEOUT, done).expect("the drain completes");
    cluster.finish();
}

mod sipp {
    use super::*;

    /// SIPp fails a call on any unexpected message, including a retransmission.
    #[test]
    fn calls_over_tcp_are_served_wherever_they_are_owned() {
        let cluster = start_with_edge();
        for at in [0, EDGE] {
            let tcp = cluster.second_sip(at);
            for shared in [true, false] {
                over_tcp(tcp, (20, 500), shared, cluster.dir()).unwrap();
            }
        }
        cluster.finish();
    }

    /// The connection ends at an edge node, so the client does not notice that the owner is killed.
    #[test]
    fn a_call_over_tcp_outlives_its_owner() {
        let mut cluster = start_with_edge();
        let tcp = cluster.second_sip(EDGE);
        let dir = cluster.dir().to_owned();
        let phone = thread::spawn(move || over_tcp(tcp, (1, 6_000), true, &dir));
        let is_confirmed = |call: &Call| call.state == CallState::Confirmed;
        let established = eventually(TIMEOUT, || cluster.calls().iter().any(is_confirmed));
        assert!(established, "no call is confirmed");
        cluster.stop_owner(StopMode::Killed);
        phone.join().expect("SIPp runs").unwrap();
        cluster.finish();
    }
}

mod openssl {
    use super::*;

    /// `openssl s_client` verifies the certificate and gets a response, over TLS 1.2 and 1.3.
    #[test]
    fn openssl_is_answered_over_tls() {
        let (dir, node) = start_tls_node("over-tls");
        for version in ["-tls1_2", "-tls1_3"] {
            let mut client = s_client(&node)
                .arg("-quiet")
                .args(["-verify_return_error", "-CAfile", "sip.pem", version])
                .current_dir(&dir)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()
                .expect("openssl runs");
            let options = "OPTIONS sip:a@127.0.0.1 SIP/2.0\r\nVia: SIP/2.0/TLS h;branch=z9hG4bK1\r\n\
                       From: <sip:a@h>;tag=1\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 OPTIONS\r\n\
                       Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n";
            let mut stdin = client.stdin.take().expect("a pipe");
            stdin.write_all(options.as_bytes()).expect("a write");
            let mut answer = [0; 15];
            let mut stdout = client.stdout.take().expect("a pipe");
            std::io::Read::read_exact(&mut stdout, &mut answer).expect("a response");
            assert_eq!(&answer, b"SIP/2.0 200 OK\r", "{version}");
            drop(stdin);
            client.kill().and_then(|()| client.wait()).expect("a child");
        }
    }

    /// A reload switches to a renewed certificate, but never to an invalid one.
    #[test]
    fn renewed_certificate_is_served_after_reload() {
        let (dir, node) = start_tls_node("renewed");
        let serves_current = || {
            let client = s_client(&node).stdin(Stdio::null()).output();
            let output = client.expect("openssl runs").stdout;
            let pem = std::fs::read_to_string(dir.join("sip.pem")).expect("a file");
            String::from_utf8_lossy(&output).contains(pem.trim())
        };
        let client = Client::new(&node.ready().admin).expect("an admin URL");
        let reload = || client.post::<Reloaded>("/v1/reload", "{}".into());
        assert!(serves_current());
        let _ = certificate::make(&dir, "sip.example.com");
        assert!(!serves_current(), "no reload yet");
        let reloaded = reload().expect("a valid certificate");
        assert!((0..3 * 86_400).contains(&reloaded.certificates[0].expires_in_s));
        assert!(serves_current());

        let good = std::fs::read(dir.join("sip.key")).expect("a file");
        std::fs::write(dir.join("sip.key"), "no key").expect("a file");
        let refused = reload().expect_err("an invalid key");
        assert!(refused.to_string().contains("sip.pem"), "{refused}");
        assert!(serves_current(), "the old one stays");
        std::fs::write(dir.join("sip.key"), good).expect("a file");
    }
}

mod firewall {
    use super::*;

    /// If a member's host fails silently, the client's connection is reset as soon as there is a
    /// message for it (FLOWS.md F4.1). The test drops the dead member's TCP segments and then hangs
    /// up the call.
    #[test]
    fn connection_is_reset_after_silent_host_failure() {
        isolated(|| {
            let virtual_address = "kind = \"answer\"\n[[sip.listener]]\n\
                               listen = \"tcp://127.0.0.1:0\"\n\
                               advertise = \"sip.example.com:5060\"\nscope = \"cluster\"\n";
            let mut cluster = TestCluster::start(NodeSpec::local(3).app(virtual_address).times(3));
            let address = cluster.second_sip(0);
            let mut phone = TcpUa::new(address);
            phone.send("INVITE", "reset", 1);
            phone.expect_response("200");
            phone.send("ACK", "reset", 1);
            let copied = || {
                let calls = cluster.calls();
                let call = calls
                    .iter()
                    .find(|call| call.state == CallState::Confirmed)?;
                (call.replicas.len() == 2).then(|| call.key.clone())
            };
            let key = wait_until(TIMEOUT, copied).expect("the call has copies");
            // Unread data makes the kernel abort the connection with RST instead of closing it with
            // FIN.
            cluster.freeze(0);
            let stream = phone.stream.get_mut();
            stream.write_all(b"\r\n\r\n").expect("the data is sent");
            thread::sleep(Duration::from_millis(100));
            drop_tcp_from(address.port());
            cluster.kill(0);
            heal();
            cluster.admin(1).hang_up(&key);
            let error = phone.stream.read_line(&mut String::new());
            let error = error.expect_err("the connection is reset");
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
            cluster.finish();
        });
    }
}
