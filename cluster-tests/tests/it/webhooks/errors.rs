//! A failure of each kind of webhook appears in the log, `why`, the status and the metric.

use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, TestCluster};
use cluster_tests::util::eventually;
use serde_json::Value;

use super::node::{BUSY, Standalone, application, wait_for_text};
use super::{LONG, WebhookServer, respond};

#[test]
fn failing_application_degrades_the_status_until_it_responds() {
    let server = WebhookServer::new();
    let url = format!("http://{}/menu", server.local);
    let node = Standalone::start(&application(&format!("{url}?key=hunter2")));
    let mut caller = node.invite("one");
    let page = format!("no\r\n\u{1b}[2J /menu?key=hunter2 {}", "x".repeat(100_000));
    for _ in 0..5 {
        respond(server.next().1, "502 Bad Gateway", &page);
    }
    let (_, pending) = server.next();
    let text = format!(r"{url} returned 502 Bad Gateway: no \u{{1b}}[2J /menu?[redacted] xxx");
    node.expect_error("application", Some("one"), &text);
    assert_eq!(node.errors("application"), 5);
    assert!(node.command(&["status"]).contains("degraded"));
    let why = node.command(&["why", "--call-id", "one"]);
    assert!(why.contains("n1 reported 5 times that event delivery failed"));
    assert!(why.len() < 1_000, "{why}");
    respond(pending, "200 OK", BUSY);
    caller.expect("486 INVITE", LONG);
    node.expect_recovery("returned 502");
    assert!(!node.log().contains("hunter2"));
}

#[test]
fn routing_error_and_invalid_route_are_reported() {
    let server = WebhookServer::new();
    let url = format!("http://{}/route", server.local);
    let settings = format!("[app]\n{B2BUA}[[route]]\nurl = '{url}'\nurl_timeout_ms = 20000\n");
    let node = Standalone::start(&settings);
    let _caller = node.invite("one");
    respond(server.next().1, "401 Unauthorized", "who?");
    let text = format!("the routing webhook failed: {url} returned 401 Unauthorized: who?");
    node.expect_error("routing", Some("one"), &text);
    let _caller = node.invite("two");
    respond(server.next().1, "200 OK", "<html>");
    let text = format!(
        "{url} returned an invalid response: expected value at line 1 column 1; the body begins: \
         <html>"
    );
    node.expect_error("routing", Some("two"), &text);
    assert_eq!(node.errors("routing"), 2);
    assert!(
        !node
            .command(&["why", "--call-id", "one"])
            .contains("<html>")
    );
}

#[test]
fn users_directory_is_reported_without_its_password_hash() {
    let server = WebhookServer::new();
    let url = format!("http://{}/users", server.local);
    let node = Standalone::start(&format!(
        "[registrar]\ndomains = ['127.0.0.1']\nurl = '{url}'\n"
    ));
    // The user is looked up when a request answers a challenge, with any digest.
    let register = |call_id: &str| {
        let mut phone = ManualUa::new();
        phone.send_request(node.sip(), "REGISTER", call_id, 1, "first", "");
        phone.expect("401 REGISTER", LONG);
        let (_, challenge) = phone.latest("401 REGISTER");
        let challenge = challenge
            .header_named("WWW-Authenticate")
            .expect("a challenge");
        let (_, nonce) = challenge.split_once("nonce=\"").expect("a nonce");
        let (nonce, _) = nonce.split_once('"').expect("a quoted nonce");
        let credentials = format!(
            "Authorization: Digest username=\"answer\", realm=\"127.0.0.1\", nonce=\"{nonce}\", \
             uri=\"sip:answer@127.0.0.1\", qop=auth, nc=00000001, cnonce=\"a\", \
             response=\"{:032}\"\r\nContact:",
            0
        );
        let request = phone.request("REGISTER", call_id, 2, "second", "");
        phone.send(node.sip(), &request.replace("Contact:", &credentials));
    };
    register("one");
    respond(server.next().1, "500 Oops", "no database");
    let text = format!("the user lookup failed: {url} returned 500 Internal Server Error: no data");
    node.expect_error("users", None, &text);
    register("two");
    respond(server.next().1, "200 OK", r#"{"ha1": "hunter2"}"#);
    let text = format!("{url} returned an invalid response: ha1 needs 32");
    node.expect_error("users", None, &text);
    assert!(!(node.log() + &node.command(&["status"])).contains("hunter2"));
}

#[test]
fn periodic_task_is_reported_until_it_succeeds() {
    let server = WebhookServer::new();
    let url = format!("http://{}/bill", server.local);
    let settings =
        format!("[[task]]\nname = 'bill'\nevery_s = 1\ntimeout_s = 600\nurl = '{url}'\n");
    let node = Standalone::start(&settings);
    respond(server.next().1, "404 Not Found", "no such job");
    let text = format!("the periodic task failed: {url} returned 404 Not Found: no such job");
    node.expect_error("periodic_task", None, &text);
    server.always(String::new());
    node.expect_recovery("no such job");
    wait_for_text("service works again", || node.log());
}

#[test]
fn rejected_cdr_is_reported_for_its_call() {
    let server = WebhookServer::new();
    let url = format!("http://{}/cdr", server.local);
    let node = Standalone::start(&format!("[cdr]\nurl = '{url}'\n"));
    node.hang_up(&mut node.invite("one"), "one");
    respond(server.next().1, "400 Bad Request", "unknown field");
    let text = format!("{url} returned 400 Bad Request: unknown field");
    node.expect_error("cdr", Some("one"), &text);
}

#[test]
fn every_member_shows_the_errors_of_another() {
    let server = WebhookServer::new();
    let app = format!(
        "{B2BUA}[[route]]\nurl = 'http://{}/'\nurl_timeout_ms = 20000\n",
        server.local
    );
    let cluster = TestCluster::start(NodeSpec::local(2).app(app).times(2));
    let mut caller = ManualUa::new();
    caller.send_request(cluster.sip(0), "INVITE", "one", 1, "i", "");
    respond(server.next().1, "404 Not Found", "no such number");
    caller.expect("480 INVITE", LONG);
    let tag = caller.tags().remove(0);
    caller.send_request(cluster.sip(0), "ACK", "one", 1, "i", &tag);
    for admin in [cluster.admin(0), cluster.admin(1)] {
        let why = || {
            admin
                .get::<Value>("/v1/why?call_id=one")
                .expect("a response")
        };
        let error = || why()["calls"][0]["errors"][0].clone();
        assert!(eventually(LONG, || error().is_object()), "{}", why());
        assert_eq!(error()["service"], "routing");
        let member = error()["member"].as_str().expect("a name").to_owned();
        let advice = admin.status().expect("a status").advice.join("\n");
        let expected = format!(
            "{member}: the routing webhook failed: http://{}/",
            server.local
        );
        assert!(advice.contains(&expected), "{advice}");
    }
    cluster.finish();
}
