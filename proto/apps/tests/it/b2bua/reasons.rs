//! Each way in which a call can end gives its own reason code, the same in the CDR and the metrics.

use callring_apps::B2bua;
use callring_apps::routing::{DialPlan, Peer, Plan, RoutingConfig};
use callring_proto::app::{Apps, CdrSink, Message, Method, PeerRules, Source, TaskError};
use callring_testkit::{B2buaFixture, CALLEE, OFFER, OTHER, SECOND, route};

use super::peers::route_to;
use crate::registrar_fixture::with_registrar;

fn fixture() -> B2buaFixture {
    B2buaFixture::running(Apps::from(B2bua::new(route)).cdrs([CdrSink::File]))
}

fn calling(user: &str) -> B2buaFixture {
    let mut shard = fixture();
    shard.caller_to(user, "INVITE", 1, "", OFFER);
    shard
}

#[test]
fn answered_call_names_the_party_that_hung_up() {
    let mut shard = fixture().established();
    shard.caller("BYE", 2, "", "");
    assert_eq!(shard.outcome(), "200 hangup caller");
    let mut shard = fixture().established();
    shard.callee("BYE", 2, "");
    assert_eq!(shard.outcome(), "200 hangup callee");
    let mut shard = fixture().established();
    shard.signal(r#"{"hangup":{}}"#);
    assert_eq!(shard.outcome(), "200 hangup operator");
}

#[test]
fn answered_call_names_the_fault_that_ended_it() {
    let mut shard = fixture().established();
    shard.caller("INFO", 2, "", "");
    shard.reply(CALLEE, &Method::Info, 481, "");
    assert_eq!(shard.outcome(), "200 dialog_lost callee");
    let mut shard = calling("one");
    shard.reply(CALLEE, &Method::Invite, 200, OFFER);
    assert_eq!(shard.outcome(), "200 no_ack callring");
    let mut shard = fixture();
    let timer = "Supported: timer\nSession-Expires: 90;refresher=uac\n";
    shard.caller("INVITE", 1, timer, OFFER);
    shard.reply(CALLEE, &Method::Invite, 200, OFFER);
    shard.caller("ACK", 1, "", "");
    assert_eq!(shard.outcome(), "200 session_expired callring");
}

#[test]
fn callee_rejections_are_distinguished() {
    for (status, expected) in [
        (486, "486 busy callee"),
        (603, "603 declined callee"),
        (407, "407 peer_auth_failed callee"),
        (404, "404 rejected callee"),
        (503, "503 rejected callee"),
    ] {
        let mut shard = calling("one");
        shard.reply(CALLEE, &Method::Invite, status, "");
        assert_eq!(shard.outcome(), expected);
    }
}

#[test]
fn timeouts_are_distinguished_from_rejections_and_cancel() {
    assert_eq!(calling("one").outcome(), "408 no_response callring");
    let mut shard = calling("one");
    shard.reply(CALLEE, &Method::Invite, 180, "");
    assert_eq!(shard.outcome(), "408 no_answer callring");
    let mut shard = calling("ivr");
    shard.reply(CALLEE, &Method::Invite, 180, "");
    shard.caller("CANCEL", 1, "", "");
    assert_eq!(shard.outcome(), "487 cancelled caller");
}

#[test]
fn routing_failures_are_distinguished() {
    assert_eq!(calling("nobody").outcome(), "404 no_route callring");
    for (target, expected) in [
        ("registered:zed@example.com", "404 unknown_user callring"),
        ("registered:b@example.com", "480 not_registered callring"),
        ("sip:b@somewhere.example", "503 unreachable callring"),
    ] {
        let to = move |_: &Message, _: Source<'_>| Ok(Plan::to(target));
        let mut shard = with_registrar(Apps::from(B2bua::new(to)).cdrs([CdrSink::File]));
        shard.caller("INVITE", 1, "", OFFER);
        assert_eq!(shard.outcome(), expected);
    }
    let webhook_only = |invite: &Message, source: Source<'_>| {
        let targets = Vec::new();
        route(invite, source).map(|plan| Plan { targets, ..plan })
    };
    let mut shard =
        B2buaFixture::running(Apps::from(B2bua::new(webhook_only)).cdrs([CdrSink::File]));
    shard.caller_to("asked", "INVITE", 1, "", OFFER);
    shard.complete_task(Err(TaskError::TimedOut));
    assert_eq!(shard.outcome(), "480 route_webhook_failed callring");
}

#[test]
fn peer_that_is_down_or_at_its_limit_is_the_reason() {
    for (max_calls, expected) in [
        (0, "503 peer_limit callring"),
        (9, "503 peer_down callring"),
    ] {
        let rules = PeerRules {
            name: "carrier".to_owned(),
            max_calls: Some(max_calls),
            addresses: vec![CALLEE.parse().unwrap()],
            options_interval: (max_calls > 0).then_some(SECOND),
            ..PeerRules::default()
        };
        let routes = DialPlan::new(RoutingConfig {
            routes: vec![route_to(vec![format!("sip:b@{CALLEE}")])],
            peers: vec![Peer {
                rules,
                ..Peer::default()
            }],
            open: true,
            ..RoutingConfig::default()
        });
        let mut shard = B2buaFixture::running(Apps::from(B2bua::new(routes)).cdrs([CdrSink::File]));
        shard.advance(60 * SECOND);
        shard.caller("INVITE", 1, "", OFFER);
        assert_eq!(shard.outcome(), expected);
    }
}

#[test]
fn reason_belongs_to_the_response_that_the_caller_receives() {
    let mut shard = calling("ivr");
    shard.advance(40 * SECOND);
    shard.reply(OTHER, &Method::Invite, 500, "");
    assert_eq!(shard.outcome(), "408 no_response callring");
}

#[test]
fn cdr_has_the_target_that_answered() {
    let mut shard = calling("ivr");
    shard.reply(CALLEE, &Method::Invite, 503, "");
    shard.advance(2 * SECOND);
    shard.reply(OTHER, &Method::Invite, 200, OFFER);
    shard.caller("ACK", 1, "", "");
    shard.advance(100 * SECOND);
    shard.caller("BYE", 2, "", "");
    let cdr = shard.cdr();
    let (incoming, outgoing) = (cdr.incoming.unwrap(), cdr.outgoing.unwrap());
    assert_eq!(incoming.uri.as_deref(), Some("sip:ivr@192.0.2.1"));
    assert_eq!(outgoing.uri, Some(format!("sip:ivr@{OTHER}")));
    assert_eq!(outgoing.address, OTHER.parse().ok());
    let invite = shard.last_request(OTHER, &Method::Invite);
    assert_eq!(outgoing.call_id, invite.call_id());
    let seconds = [cdr.answered_ms.unwrap(), cdr.ended_ms].map(|ms| ms / 1_000);
    assert_eq!(seconds, [2, 102]);
}
