//! Tests that each request is served by the application that its route names, and that unknown
//! sources are rejected.

use callring::config::{Config, Env, Flags};
use callring_proto::app::Method;
use callring_proto::sip::HeaderName;

use callring_testkit::invite_to;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER};

/// Starts a shard with this configuration.
pub(super) fn start_shard(text: &str) -> B2buaFixture {
    let config = Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default());
    let config = config.unwrap_or_else(|problems| panic!("{:?}", problems.0));
    B2buaFixture::running(config.node(None).unwrap().apps)
}

const ROUTES: &str = r#"
[app]
kind = "answer"
[[peer]]
name = "office"
sources = ["192.0.2.9"]
[[route]]
match = { uri = "^sip:greeting" }
app = "answer"
[[route]]
match = { uri = "^sip:ivr" }
app = "b2bua"
to = ["sip:ivr@192.0.2.20:5080"]
"#;

#[test]
fn a_route_names_its_application() {
    let mut shard = start_shard(ROUTES);
    let sent = shard.caller_to("greeting", "INVITE", 1, "", OFFER);
    assert_eq!(sent, "180 INVITE to caller, 200 INVITE to caller");
    let mut shard = start_shard(ROUTES);
    assert_eq!(shard.caller("INVITE", 1, "", OFFER), "INVITE to callee");
    let invite = shard.last_request(CALLEE, &Method::Invite);
    let sent = shard.respond(CALLEE, &invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    // A call that matches no route goes to the default application.
    let mut shard = start_shard(ROUTES);
    let sent = shard.caller_to("nobody", "INVITE", 1, "", OFFER);
    assert_eq!(sent, "180 INVITE to caller, 200 INVITE to caller");
}

#[test]
fn subscriptions_skip_b2bua_routes() {
    let event = "Event: message-summary\r\n";
    let mut shard = start_shard(ROUTES);
    let sent = shard.caller("SUBSCRIBE", 1, event, "");
    assert_eq!(sent, "200 SUBSCRIBE to caller, NOTIFY to caller");
    let joins = ROUTES.replace("kind = \"answer\"", "kind = \"b2bua\"");
    let mut shard = start_shard(&joins);
    assert_eq!(
        shard.caller("SUBSCRIBE", 1, event, ""),
        "489 SUBSCRIBE to caller"
    );
    let answers = "[[route]]\napp = \"answer\"\nmatch = { method = \"SUBSCRIBE\" }\n";
    let mut shard = start_shard(&(joins + answers));
    let sent = shard.caller("SUBSCRIBE", 1, event, "");
    assert_eq!(sent, "200 SUBSCRIBE to caller, NOTIFY to caller");
}

#[test]
fn peer_call_limit_spans_applications() {
    let limited = ROUTES.replace("sources", "max_calls = 1\nsources");
    for (first, second) in [("greeting", "ivr"), ("ivr", "greeting")] {
        let mut shard = start_shard(&limited);
        invite_to(&mut shard, first, "one");
        let sent = invite_to(&mut shard, second, "two");
        assert!(sent.contains("503 INVITE"), "{first}, {second}: {sent}");
    }
}

#[test]
fn unknown_source_is_rejected_on_every_route() {
    let elsewhere = ROUTES.replace("192.0.2.9", "192.0.2.8");
    for user in ["greeting", "ivr", "nobody"] {
        let mut shard = start_shard(&elsewhere);
        let sent = shard.caller_to(user, "INVITE", 1, "", OFFER);
        assert_eq!(sent, "403 INVITE to caller");
        shard.is_empty();
    }
}

#[test]
fn closed_node_without_peers_rejects_every_caller() {
    let mut shard = start_shard("[app]\nopen = false\n");
    assert_eq!(shard.caller("INVITE", 1, "", OFFER), "403 INVITE to caller");
}

/// A MESSAGE and its response are proxied statelessly (RFC 3428).
#[test]
fn out_of_dialog_message_is_proxied() {
    let mut shard = start_shard(ROUTES);
    let extra = "X-Note: 7\r\nRoute: <sip:192.0.2.1;lr>\r\n";
    assert_eq!(
        shard.caller("MESSAGE", 1, extra, "hello"),
        "MESSAGE to callee"
    );
    let message = shard.last_request(CALLEE, &Method::Message);
    assert_eq!(message.request_uri(), "sip:ivr@192.0.2.20:5080");
    assert_eq!(message.body(), b"hello");
    assert_eq!(message.header_named("X-Note"), Some("7"));
    assert_eq!(message.header_named("Route"), None);
    assert_eq!(message.header_named("Max-Forwards"), Some("69"));
    let again = shard.caller("MESSAGE", 1, extra, "hello");
    assert_eq!(again, "MESSAGE to callee");
    let retransmitted = shard.last_request(CALLEE, &Method::Message);
    assert_eq!(
        retransmitted.bytes(),
        message.bytes(),
        "a repetition is one there too"
    );
    let sent = shard.respond(CALLEE, &message, 202, "");
    assert_eq!(sent, "202 MESSAGE to caller");
    let vias = shard.last_sent().values(HeaderName::Via).count();
    assert_eq!((vias, shard.last_sent().branch()), (1, Some("z9hG4bK1")));
    assert_eq!(
        shard.last_sent().header_named("X-Said"),
        Some("by the callee")
    );
    // A request that has already passed this node is a loop.
    let sent = shard.receive("192.0.2.1:5060", message.bytes().clone());
    assert_eq!(sent, "482 MESSAGE to other");
    let mut shard = start_shard(ROUTES);
    let sent = shard.caller_to("nobody", "MESSAGE", 1, "", "hello");
    assert_eq!(sent, "404 MESSAGE to caller");
    let mut shard = start_shard(ROUTES);
    let sent = shard.caller("MESSAGE", 2, "Require: x, 100rel\r\n", "hello");
    assert_eq!(sent, "420 MESSAGE to caller");
    assert_eq!(shard.last_sent().header_named("Unsupported"), Some("x"));
    shard.is_empty();
}

#[test]
fn a_peer_may_require_what_it_is_allowed_to() {
    for (source, required, status) in [
        ("192.0.2.9", "siprec", 200),
        ("192.0.2.9", "siprec, magic", 420),
        ("192.0.2.77", "siprec", 420),
    ] {
        let peer = format!("name = \"sbc\"\nsources = [\"{source}\"]\naccept = [\"siprec\"]");
        let mut shard = start_shard(&format!("[app]\nopen = true\n[[peer]]\n{peer}\n"));
        shard.caller("INVITE", 1, &format!("Require: {required}\r\n"), OFFER);
        assert_eq!(
            shard.last_sent().status(),
            Some(status),
            "{source} {required}"
        );
    }
}
