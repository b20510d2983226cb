//! Tests that new calls and moving calls pass over a full rtpengine, and get 503 if all are full.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;

use callring::tools::phone::{AckRule, CallNo, End};
use callring::tools::rtp_ua::Caller;
use callring::tools::rtpengine::Engine;
use callring::tools::tones::NOTES;
use callring_proto::sip::Method;
use cluster_tests::binary;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually};

const NO_SESSIONS: &[&str] = &["--max-sessions=0"];
const NO_PORTS: &[&str] = &["--port-min=30000", "--port-max=30001"];
/// The users whose calls go to an application and to a relayed route.
const USERS: [&str; 2] = ["app", "relay"];

/// Starts a webhook application that answers each call.
fn start_application() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut reader = BufReader::new(stream.unwrap());
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head = lines.take_while(|line| !line.is_empty());
            let length = head.filter_map(|line| {
                let line = line.to_lowercase();
                line.strip_prefix("content-length: ")?.parse::<u64>().ok()
            });
            let length: u64 = length.sum();
            let event = std::io::read_to_string(reader.by_ref().take(length)).unwrap();
            let body = match event.contains(r#""incoming""#) {
                true => r#"{"do": [{"answer": {}}]}"#,
                false => "{}",
            };
            let head = format!("Connection: close\r\nContent-Length: {}", body.len());
            let _ = write!(reader.get_mut(), "HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}");
        }
    });
    address
}

/// One node with a route for each of [`USERS`].
struct Fixture {
    cluster: TestCluster,
    engines: Vec<Engine>,
    caller: Caller,
    _callee: Caller,
}

impl Fixture {
    /// Starts an engine for each list of options.
    fn start(options: &[&[&str]]) -> Self {
        let mut cluster = TestCluster::start([]);
        let [caller, callee] =
            [0, 1].map(|at| Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[at]).unwrap());
        callee.phone().accept_calls();
        let engines = Vec::from_iter(options.iter().map(|flags| cluster.start_engine_with(flags)));
        cluster.add(NodeSpec::default().app(format!(
            "{B2BUA}[app.m]\nurl = \"http://{}/\"\n\
             [[route]]\nmatch = {{ uri = \"^sip:app@\" }}\napp = \"m\"\n\
             [[route]]\nto = [\"sip:b@{}\"]\nmedia = \"relay\"\n{}",
            start_application(),
            callee.phone().local(),
            engines.iter().map(Engine::table).collect::<String>()
        )));
        Self {
            cluster,
            engines,
            caller,
            _callee: callee,
        }
    }

    /// Calls this user and checks the final response.
    fn invite(&self, user: &str, expected: u16) -> CallNo {
        let (phone, uri) = (self.caller.phone(), format!("sip:{user}@example.com"));
        let (call, invite) = phone.invite_uri(&uri, self.cluster.sip(0), AckRule::Same);
        let status = phone
            .wait_final(invite, TIMEOUT)
            .map(|response| response.status);
        assert_eq!(status, Some(expected), "{user}");
        call
    }

    fn call(&self, user: &str) -> CallNo {
        self.invite(user, 200)
    }

    fn expect_503(&self) {
        for user in USERS {
            self.invite(user, 503);
        }
    }

    fn cli(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(binary::callring());
        command.args(arguments);
        let admin = &self.cluster.node(0).ready().admin;
        let output = command.args(["--admin", admin]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn set(&self, action: &str, engine: usize) {
        self.cli(&["media", action, &self.engines[engine].address.to_string()]);
    }

    /// Waits until `callring media` shows this state and number of calls for each engine.
    fn expect_states(&self, expected: &[&str]) {
        let states = || {
            let table = self.cli(&["media"]);
            let columns = |row: &str| Vec::from_iter(row.split_whitespace())[1..3].join(" ");
            Vec::from_iter(table.lines().skip(1).map(columns))
        };
        let is_shown = eventually(TIMEOUT, || states() == expected);
        assert!(is_shown, "{:?} is not {expected:?}", states());
    }
}

#[test]
fn new_call_passes_over_full_engines() {
    for user in USERS {
        let fixture = Fixture::start(&[NO_SESSIONS, NO_PORTS, &[]]);
        // A draining engine is tried last.
        fixture.set("drain", 2);
        fixture.call(user);
        fixture.expect_states(&["draining 0", "full 0", "draining 1"]);
        fixture.cluster.finish();
    }
}

#[test]
fn moving_calls_pass_over_full_engines() {
    let mut fixture = Fixture::start(&[NO_SESSIONS, NO_PORTS, &[], &[]]);
    for engine in [0, 1, 3] {
        fixture.set("drain", engine);
    }
    for user in USERS {
        fixture.call(user);
    }
    fixture.expect_states(&["draining 0", "draining 0", "up 2", "draining 0"]);
    for engine in [0, 1] {
        fixture.set("undrain", engine);
    }
    fixture.engines.remove(2);
    fixture.expect_states(&["draining 0", "full 0", "dead 0", "draining 2"]);
    assert_eq!(fixture.engines[2].calls().unwrap(), 2);
    fixture.engines.remove(2);
    fixture.expect_503();
    fixture.cluster.finish();
}

/// Waits until the node has deleted the session with which it tests the engine's DTMF reports.
fn await_dtmf_test(engine: &Engine) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut attempts = 0;
    let has_deleted = || {
        attempts += 1;
        let cookie = format!("statistics{attempts} ");
        let request = format!(r#"{cookie}{{"command":"statistics"}}"#);
        socket.send_to(request.as_bytes(), engine.address).unwrap();

        let mut response = vec![0; 65_536];
        let length = socket.recv(&mut response).unwrap();
        let response: serde_json::Value =
            serde_json::from_slice(&response[cookie.len()..length]).unwrap();
        response["statistics"]["controlstatistics"]["totaldeletecount"] != 0
    };
    assert!(eventually(TIMEOUT, has_deleted));
}

#[test]
fn engine_at_its_session_limit_keeps_its_call_and_recovers() {
    let fixture = Fixture::start(&[&["--max-sessions=1"]]);
    await_dtmf_test(&fixture.engines[0]);
    let (phone, call) = (fixture.caller.phone(), fixture.call("app"));
    fixture.expect_503();
    fixture.expect_states(&["full 1"]);
    let status = fixture.cli(&["status", "--json"]);
    assert!(
        status.contains("is full: new calls with media get 503"),
        "{status}"
    );
    phone.request(call, Method::Bye, fixture.cluster.sip(0));
    assert_eq!(phone.wait_end(call, TIMEOUT), Some(End::Local));
    fixture.expect_states(&["up 0"]);
    fixture.call("relay");
    fixture.cluster.finish();
}
