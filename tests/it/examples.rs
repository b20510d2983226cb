//! Runs each program in `examples/` as a process and calls it over UDP.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use callring::tools::cluster::{Cluster, Plan};
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring_proto::sip::{Message, Method};

use crate::harness::examples::{example, start};
use crate::harness::{LOOPBACK, Process, TIMEOUT, invite, new_phone, stderr, wait_for};

/// Starts three nodes that run an example. Also returns their SIP addresses.
fn start_cluster(name: &str) -> (Cluster, [SocketAddr; 3]) {
    let mut plan = Plan::new(example(name));
    plan.own_app = true;
    let cluster = Cluster::start(plan, 3).expect("a cluster");
    let sip = [0, 1, 2].map(|at| cluster.node(at).sip());
    (cluster, sip)
}

/// Sends an in-dialog request and returns the final response.
fn request(phone: &Phone, call: CallNo, method: Method, to: SocketAddr) -> Message {
    let response = phone.wait_final(phone.request(call, method, to), TIMEOUT);
    response.expect("a response").message
}

/// Sets up and ends a call, and returns the INVITE's final status.
fn call(phone: &Phone, to: SocketAddr, user: &str) -> u16 {
    let (call, response) = invite(phone, to, user, AckRule::Same);
    assert!(response.message.to_tag().is_some(), "{response:?}");
    if response.status == 200 {
        assert!(response.message.body().starts_with(b"v=0"), "{response:?}");
        assert_eq!(request(phone, call, Method::Bye, to).status(), Some(200));
    }
    for packet in phone.capture().packets {
        Message::parse(packet.bytes).expect("a valid message");
    }
    response.status
}

#[test]
fn b2bua_example_routes_to_uas_example() {
    let (_uas, uas) = start("uas", &[]);
    let phone = new_phone();
    assert_eq!(call(&phone, uas, "anybody"), 200);
    let callee = uas.to_string();
    let (_b2bua, b2bua) = start("b2bua", &[&callee]);
    assert_eq!(call(&phone, b2bua, "sales"), 200);
    assert_eq!(call(&phone, b2bua, "nobody"), 404);
}

/// Starts an HTTP server that admits only calls to the user `friend`, and returns its URL.
fn directory() -> String {
    let socket = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = socket.local_addr().expect("bound");
    std::thread::spawn(move || {
        for stream in socket.incoming() {
            let mut stream = stream.expect("a connection");
            let (mut request, mut part) = (Vec::new(), [0; 4096]);
            while !request.ends_with(b"}") {
                let length = stream.read(&mut part).expect("a request");
                request.extend_from_slice(&part[..length]);
            }
            let known = String::from_utf8_lossy(&request).contains("sip:friend@");
            let body = format!("{{\"welcome\": {known}}}");
            let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
            let _ = write!(stream, "{head}: {}\r\n\r\n{body}", body.len());
        }
    });
    format!("http://{address}/who")
}

/// The documentation shows the program that the next test runs.
#[test]
fn the_manual_shows_a_program_that_runs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |file: &str| std::fs::read_to_string(root.join(file)).expect("the file exists");
    let shown = format!("```rust\n{}```\n", read("examples/digits.rs"));
    assert!(
        read("docs/embedding.md").contains(&shown),
        "the program in docs/embedding.md differs from examples/digits.rs"
    );
}

/// Three nodes run the example and the call's owner is killed. The digit count must continue.
#[test]
fn digit_count_survives_owner_failure() {
    let (mut cluster, sip) = start_cluster("digits");
    let phone = new_phone();
    let (call, response) = invite(&phone, sip[0], "ivr", AckRule::Same);
    assert!(response.message.body().starts_with(b"v=0"), "{response:?}");
    let press = |at: usize| {
        let response = request(&phone, call, Method::Info, sip[at]);
        response.header_named("X-Digits").map(str::to_owned)
    };
    assert_eq!(press(0).as_deref(), Some("1"));
    assert_eq!(press(1).as_deref(), Some("2"));
    cluster.node_mut(0).kill().expect("killed");
    assert_eq!(press(1).as_deref(), Some("3"));
    assert_eq!(press(2).as_deref(), Some("4"));
    let ended = request(&phone, call, Method::Bye, sip[2]);
    assert_eq!(ended.status(), Some(200));
    // The takeover is logged with the failed node's name.
    let line = "took over calls=1 of=\"n1\"";
    let logged = || (1..3).any(|at| cluster.node(at).log().contains(line));
    wait_for(|| logged().then_some(()).ok_or_else(|| cluster.node(1).log()));
}

/// A room stays occupied at every node after a failure, and is released when its call ends.
#[test]
fn a_room_stays_taken_when_a_node_dies() {
    let (mut cluster, sip) = start_cluster("rooms");
    let (guest, other) = (new_phone(), new_phone());
    let (stay, response) = invite(&guest, sip[0], "blue", AckRule::Same);
    assert_eq!(response.status, 200);
    assert_eq!(call(&other, sip[1], "blue"), 486);
    assert_eq!(call(&other, sip[1], "green"), 200);
    cluster.node_mut(0).kill().expect("killed");
    assert_eq!(call(&other, sip[2], "blue"), 486);
    let ended = request(&guest, stay, Method::Bye, sip[1]);
    assert_eq!(ended.status(), Some(200));
    wait_for(|| match call(&other, sip[2], "blue") {
        200 => Ok(()),
        status => Err(format!("the room is not free: {status}")),
    });
}

#[test]
fn limits_apply_to_embedded_applications() {
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("one-call.toml");
    let text = "limits.calls = 1\nadmin.listen = \"127.0.0.1:0\"";
    std::fs::write(&file, text).expect("a file");
    let mut command = Command::new(example("digits"));
    command.args(["--sip", "udp://127.0.0.1:0", "--shards", "1", "--config"]);
    let node = Process::start(command.arg(file));
    let sip = node.ready().sip[0];
    let status = |user| invite(&new_phone(), sip, user, AckRule::Wait).1.status;
    assert_eq!(["one", "two"].map(status), [200, 503]);
}

/// A program with its own application rejects the settings of the built-in ones.
/// Without one, the call of an endpoint that vanishes would never end.
#[test]
fn embedded_applications_have_a_session_timer() {
    let (_node, sip) = start("uas", &[]);
    let (_, response) = invite(&new_phone(), sip, "anybody", AckRule::Same);
    let timer = response.message.header_named("Session-Expires");
    assert_eq!(timer, Some("1800;refresher=uas"));
}

#[test]
fn settings_of_another_application_are_refused() {
    let mut program = Command::new(example("digits"));
    program.args(LOOPBACK.split(' '));
    let output = program
        .args(["--app", "answer"])
        .output()
        .expect("the program runs");
    let error = stderr(&output);
    assert_eq!(output.status.code(), Some(1));
    assert!(error.contains("--app does not apply"), "{error}");
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("of-another-application.toml");
    // If the setting were accepted, the unusable address would stop the node with another error.
    let text = "[sip]\nsession_expires_s = 90\n[[sip.listener]]\nlisten = \"udp://192.0.2.1:5060\"";
    std::fs::write(&file, text).expect("a file");
    let output = Command::new(example("digits"))
        .arg("--config")
        .arg(file)
        .output();
    let error = stderr(&output.expect("the program runs"));
    assert!(
        error.contains("session_expires_s does not apply"),
        "{error}"
    );
}

#[test]
fn lookup_decides_which_calls_are_accepted() {
    let url = directory();
    let (_server, server) = start("lookup", &[&url]);
    let phone = new_phone();
    assert_eq!(call(&phone, server, "friend"), 200);
    assert_eq!(call(&phone, server, "unknown"), 603);
    let (_unsure, unsure) = start("lookup", &["http://127.0.0.1:1/"]);
    assert_eq!(call(&phone, unsure, "unknown"), 200);
}

#[test]
fn uac_dials_and_reports_the_outcome() {
    let (_uas, uas) = start("uas", &[]);
    let target = format!("sip:anybody@{uas}");
    let (uac, _) = start("dial", &[&target, "tel:+4930"]);
    let (mut lines, mut key) = (Vec::new(), String::new());
    while lines.len() < 4 {
        let line = uac.line();
        match line.split_once(' ') {
            Some((of, what)) if of.len() > 30 => {
                key = of.to_owned();
                lines.push(what.to_owned());
            }
            _ => lines.push(line),
        }
    }
    assert!(!key.is_empty(), "{lines:?}");
    let calling = format!("calling {target}");
    let refused = "cannot call tel:+4930: `tel:+4930` is not a sip: or sips: URI";
    for expected in [&*calling, refused, "answered 200", "ended: OwnBye"] {
        assert!(lines.iter().any(|line| line == expected), "{lines:?}");
    }
}
