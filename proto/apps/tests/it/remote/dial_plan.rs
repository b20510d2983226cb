//! The numbers that an application dials through the dial plan.

use std::sync::Arc;

use callring_apps::remote::Remote;
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::{Method, PeerRules};
use callring_testkit::{CALLEE, OFFER, OTHER};
use serde_json::json;

use super::fixture::{AppFixture, settings};
use crate::b2bua::peers::route_to;

/// Starts a call that dials a number. The only route is for the application `caller`, and leads to
/// two servers of a carrier whose only channel the call's own caller occupies if `is_full`.
fn dial(caller: &str, is_emergency: bool, is_full: bool) -> AppFixture {
    let targets = [CALLEE, OTHER].map(|server| format!("sip:+4930123456@{server}"));
    let mut route = route_to(targets.into());
    route.matches.app = Some(caller.to_owned());
    route.is_emergency = is_emergency;
    let carrier = Peer {
        rules: PeerRules {
            name: "carrier".to_owned(),
            max_calls: is_full.then_some(1),
            ..PeerRules::default()
        },
        sources: vec!["192.0.2.0/24".parse().unwrap()],
        ..Peer::default()
    };

    let table = RoutingConfig {
        routes: vec![route],
        peers: vec![carrier],
        ..RoutingConfig::default()
    };
    let plan = DialPlan::new(table);

    let mut app = AppFixture::running(Remote::new(settings(false), Arc::new(plan)).into());
    app.shard.caller("INVITE", 1, "", OFFER);
    let dial = json!({"to": "route:+4930123456", "join": "caller"});
    app.on("incoming", json!([{ "dial": dial }]));
    app
}

#[test]
fn route_serves_only_the_application_that_it_names() {
    assert_eq!(dial("menu", false, false).shard.sent_to(CALLEE).len(), 1);
    assert!(dial("shop", false, false).shard.sent_to(CALLEE).is_empty());
}

#[test]
fn callee_that_has_rung_rings_again_only_after_a_5xx() {
    for (provisional, status, is_retried) in [(180, 480, false), (180, 503, true), (100, 480, true)]
    {
        let mut app = dial("menu", false, false);
        app.shard.reply(CALLEE, &Method::Invite, provisional, "");
        app.shard.reply(CALLEE, &Method::Invite, status, "");
        let has_retried = !app.shard.sent_to(OTHER).is_empty();
        assert_eq!(has_retried, is_retried, "{provisional} {status}");
    }
}

#[test]
fn emergency_call_passes_a_full_trunk_and_keeps_ringing() {
    assert!(dial("menu", false, true).shard.sent_to(CALLEE).is_empty());

    let mut app = dial("menu", true, true);
    app.shard.reply(CALLEE, &Method::Invite, 180, "");
    app.expect_event("ringing");
    assert!(!app.pass(600).contains("CANCEL"));
}
