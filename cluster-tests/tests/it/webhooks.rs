//! Tests the webhooks of the `b2bua` and `answer` applications and of periodic tasks. The test acts
//! as both the HTTP server and the endpoints.

mod cdr;
mod errors;
mod exports;
mod node;
mod requests;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, StopMode, TestCluster};
use cluster_tests::util::wait_until;

const SOON: Duration = Duration::from_secs(5);
/// Long enough for failure detection and adoption of the call.
const LONG: Duration = Duration::from_secs(30);

/// An HTTP server that passes each request to the test, which may or may not respond.
pub(super) struct WebhookServer {
    pub(super) local: SocketAddr,
    requests: Receiver<(String, TcpStream)>,
}

/// Reads one HTTP request with its headers. Returns `None` if the client disconnects first.
fn read_request(stream: &mut impl Read) -> Option<String> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4_096];
    loop {
        let length = stream.read(&mut buffer).ok().filter(|length| *length > 0)?;
        bytes.extend_from_slice(&buffer[..length]);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let head = head.to_ascii_lowercase();
        let length_header = head.split("content-length: ").nth(1);
        let wanted = length_header.and_then(|rest| rest.lines().next()?.parse::<usize>().ok());
        if wanted.is_none_or(|wanted| body.len() >= wanted) {
            return Some(text);
        }
    }
}

impl WebhookServer {
    pub(super) fn new() -> Self {
        let socket = TcpListener::bind("127.0.0.1:0").expect("a port");
        let local = socket.local_addr().expect("bound");
        let (sender, requests): (Sender<_>, _) = channel();
        std::thread::spawn(move || {
            for stream in socket.incoming() {
                let Ok(mut stream) = stream else { return };
                let request = read_request(&mut stream);
                if request.is_some_and(|text| sender.send((text, stream)).is_err()) {
                    return; // the test is over
                }
            }
        });
        Self { local, requests }
    }

    /// Responds to every further request with `json`.
    pub(super) fn always(self, json: String) {
        let requests = self.requests.into_iter();
        std::thread::spawn(move || {
            requests.for_each(|(_, stream)| respond(stream, "200 OK", &json));
        });
    }

    pub(super) fn next(&self) -> (String, TcpStream) {
        self.requests.recv_timeout(LONG).expect("a webhook request")
    }
}

pub(super) fn respond(stream: TcpStream, status: &str, json: &str) {
    respond_with(stream, status, json.as_bytes());
}

/// Responds and closes the connection. `status` may be followed by header lines.
fn respond_with(mut stream: impl Write, status: &str, body: &[u8]) {
    let length = body.len();
    let head =
        format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let _ = stream.write_all(&[head.as_bytes(), body].concat()); // the client may have been killed
}

fn start_cluster(webhook: &WebhookServer, to: &str) -> TestCluster {
    let url = webhook.local;
    let app = format!(
        "{B2BUA}[[route]]\nurl = \"http://{url}/route\"\n\
         url_timeout_ms = 20000\nto = [{to}]\n"
    );
    TestCluster::start(NodeSpec::local(2).app(app).times(3))
}

/// Acknowledges the 200 and ends the call via the node at `sip`.
fn end(caller: &mut ManualUa, callee: &mut ManualUa, sip: SocketAddr) {
    caller.expect("200 INVITE", LONG);
    let tag = caller.tags().remove(0);
    caller.send_request(sip, "ACK", "asked", 1, "a", &tag);
    callee.expect("ACK", SOON);
    caller.send_request(sip, "BYE", "asked", 2, "b", &tag);
    caller.expect("200 BYE", SOON);
    callee.expect("BYE", SOON);
    callee.respond("BYE", 200, "");
}

#[test]
fn successor_repeats_webhook_request_and_dials_once() {
    let webhook = WebhookServer::new();
    let mut cluster = start_cluster(&webhook, "");
    let (mut caller, mut callee) = (ManualUa::new(), ManualUa::new());
    let invite = caller.request("INVITE", "asked", 1, "i", "");
    caller.send(cluster.sip(0), &invite);
    let (first, unanswered) = webhook.next();
    assert!(first.starts_with("POST /route HTTP/1.1\r\n"), "{first}");
    assert!(first.contains(r#""uri":"sip:answer@127.0.0.1""#), "{first}");
    let owner = cluster.stop_owner(StopMode::Killed);
    let next = (owner + 1) % 3;
    caller.send(cluster.sip(next), &invite);
    let (second, stream) = webhook.next();
    let body = |text: &str| text.split_once("\r\n\r\n").expect("a body").1.to_owned();
    assert_eq!(body(&first), body(&second));
    let route = format!(r#"{{"to":["sip:bob@{}"]}}"#, callee.local());
    respond(stream, "200 OK", &route);
    respond(unanswered, "200 OK", &route);
    callee.expect("INVITE", SOON);
    callee.respond("INVITE", 200, "");
    end(&mut caller, &mut callee, cluster.sip(next));
    assert_eq!(callee.count("INVITE"), 1, "{:?}", callee.summaries());
    let more = webhook.requests.try_recv();
    assert!(more.is_err(), "one request per owner: {more:?}");
    cluster.finish();
}

#[test]
fn webhook_rejection_reaches_caller_and_error_uses_static_route() {
    let webhook = WebhookServer::new();
    let (mut caller, mut callee) = (ManualUa::new(), ManualUa::new());
    let cluster = start_cluster(&webhook, &format!("\"sip:bob@{}\"", callee.local()));
    let invite = caller.request("INVITE", "refused", 1, "r", "");
    caller.send(cluster.sip(0), &invite);
    let json = r#"{"refuse":480,"reason":"Gone Fishing"}"#;
    respond(webhook.next().1, "200 OK", json);
    caller.expect("480 INVITE", SOON);
    let (_, refused) = caller.received.last().expect("a response");
    assert_eq!(refused.reason(), "Gone Fishing");
    caller.received.clear();
    caller.send_request(cluster.sip(1), "INVITE", "asked", 1, "i", "");
    respond(webhook.next().1, "500 Oops", "");
    callee.expect("INVITE", SOON);
    callee.respond("INVITE", 200, "");
    end(&mut caller, &mut callee, cluster.sip(2));
    cluster.wait_idle(LONG);
    cluster.finish();
}

// The owner is killed before the webhook returns the call's duration.
#[test]
fn successor_requests_call_duration_and_signal_overrides_it() {
    let webhook = WebhookServer::new();
    let url = webhook.local;
    let app = format!("kind = \"answer\"\nhangup_url = \"http://{url}/lasts\"\n");
    let mut cluster = TestCluster::start(NodeSpec::local(2).cluster_scope().app(app).times(3));
    let mut caller = ManualUa::new();
    let invite = caller.request("INVITE", "lasts", 1, "i", "");
    caller.send(cluster.sip(0), &invite);
    caller.expect("200 INVITE", SOON);
    let tag = caller.tags().remove(0);
    caller.send_request(cluster.sip(0), "ACK", "lasts", 1, "a", &tag);
    let (first, _unanswered) = webhook.next();
    assert!(first.contains(r#""call_id":"lasts""#), "{first}");
    let owner = cluster.stop_owner(StopMode::Killed);
    respond(webhook.next().1, "200 OK", r#"{"hangup_after_s":3600}"#);
    let key = cluster.calls().remove(0).key;
    let other = (owner + 1) % 3;
    cluster.admin(other).signal(&key, r#"{"hangup_after_s":0}"#);
    caller.expect("BYE", SOON);
    caller.respond("BYE", 200, "");
    cluster.finish();
}

/// A `[[task]]` continues when its member is killed during a run, and again when the next member
/// leaves. The test responds to runs until one matches the member that `duties` reports.
#[test]
fn periodic_task_survives_member_failure_and_leave() {
    let webhook = WebhookServer::new();
    let app = format!(
        "kind = \"answer\"\n[[task]]\nname = \"bill\"\nevery_s = 1\nurl = \"http://{}/bill\"\n",
        webhook.local
    );
    let mut cluster = TestCluster::start(NodeSpec::local(3).app(app).times(3));
    let next = || {
        let (text, stream) = webhook.next();
        assert!(text.contains(r#"{"name":"bill","#), "{text}");
        let field = |name: &str| {
            let (_, rest) = text.split_once(&format!("\"{name}\":"))?;
            rest.split([',', '}']).next()?.parse::<u64>().ok()
        };
        let run = ["series", "epoch", "number"].map(|name| field(name).expect(name));
        (run, stream)
    };
    for how in [StopMode::Killed, StopMode::Leaves] {
        let found = wait_until(LONG, || {
            let (run, stream) = next();
            if let [duty] = &cluster.any_admin().duties()[..]
                && [duty.epoch, duty.number].map(|number| number.map_or(0, u64::from)) == run[1..]
                && (&*duty.name, &*duty.state) == ("task:bill", "done")
            {
                return Some((cluster.by_name(duty.owner.as_ref()?)?, run, stream));
            }
            respond(stream, "200 OK", "");
            None
        });
        let (owner, [series, epoch, number], _unanswered) = found.expect("one member runs it");
        cluster.stop(owner, how);
        let (again, stream) = next();
        assert_eq!((again[0], again[2]), (series, number));
        assert!(again[1] > epoch, "{again:?}");
        respond(stream, "200 OK", "");
    }
    cluster.finish();
}
