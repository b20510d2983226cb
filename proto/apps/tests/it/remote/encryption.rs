//! An application's legs honour `media_profile = "srtp"`, and keep a `sips:` call on TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_apps::media_commands::MediaProfile;
use callring_apps::remote::Remote;
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::Method::Invite;
use callring_proto::base::flow::Transport;
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER};
use serde_json::json;

use super::fixture::{AppFixture, settings};
use crate::b2bua::registered;
use crate::registrar_fixture::REALM;

/// Returns an application for which the UA at `address` is a peer that requires SRTP.
fn with_srtp_peer(address: &str) -> AppFixture {
    let mut peer = Peer::default();
    peer.rules.name = "secure".to_owned();
    peer.media_profile = Some(MediaProfile::Srtp);
    let address: SocketAddr = address.parse().unwrap();
    peer.sources.push(address.ip().into());

    let routes = RoutingConfig {
        peers: vec![peer],
        ..RoutingConfig::default()
    };
    let plan = DialPlan::new(routes);
    AppFixture::running(Remote::new(settings(true), Arc::new(plan)).into())
}

#[test]
fn peer_is_offered_srtp_and_its_plain_answer_leads_to_the_next_target() {
    let mut app = with_srtp_peer(CALLEE);
    app.shard.caller("INVITE", 1, "", OFFER);
    let to = [CALLEE, OTHER].map(|host| format!("sip:b@{host}"));
    app.on("incoming", json!([{"dial": {"to": to, "media": "rtp"}}]));
    assert!(app.steps().ends_with("Srtp)"));

    let sent = app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert!(sent.contains("BYE to callee"), "{sent}");
    assert!(app.steps().contains(", Rtp)"));
    assert_eq!(app.shard.sent_to(OTHER).len(), 1);
}

#[test]
fn peers_own_sdp_must_not_permit_plain_rtp() {
    let mut app = with_srtp_peer(CALLER);
    let sent = app.shard.caller("INVITE", 1, "", OFFER);
    assert_eq!(sent, "488 INVITE to caller");
    app.shard.is_empty();

    let mut app = with_srtp_peer(CALLER);
    let offer = OFFER.replace("AVP", "SAVP");
    app.shard.caller("INVITE", 1, "", &offer);
    app.on("incoming", json!([{"answer": {}}]));
    app.shard.caller("ACK", 1, "", "");
    let sent = app.shard.caller("INVITE", 2, "", OFFER);
    assert_eq!(sent, "488 INVITE to caller");
}

#[test]
fn peer_without_an_offer_is_offered_srtp() {
    let mut app = with_srtp_peer(CALLER);
    app.shard.caller("INVITE", 1, "", "");
    app.on("incoming", json!([{"answer": {}}]));
    assert!(app.steps().ends_with("Srtp)"));

    let sent = app.shard.caller("ACK", 1, "", ANSWER);
    assert_eq!(sent, "BYE to caller");
}

#[test]
fn sips_call_is_not_dialled_on_without_tls() {
    let mut app = AppFixture::idle(settings(false));
    let invite = app.shard.request("INVITE", 1, "").uri("sips:a@192.0.2.1");
    app.shard.receive(CALLER, invite.sdp(OFFER).bytes());
    app.on(
        "incoming",
        json!([{"dial": {"to": format!("sip:b@{CALLEE}")}}]),
    );
    assert!(app.shard.sent_to(CALLEE).is_empty());
    assert_eq!(app.event()["status"], 480);
}

#[test]
fn user_dialled_by_a_sips_uri_is_reached_only_over_tls() {
    for (transport, is_reached) in [(Transport::Tcp, false), (Transport::Tls, true)] {
        let mut app = AppFixture::idle(settings(false));
        let flow = registered::connect(&mut app.shard, (1, 5060), transport, CALLEE);
        registered::register(&mut app.shard, &flow, 0);

        app.shard.caller("INVITE", 1, "", OFFER);
        let sent = app.on(
            "incoming",
            json!([{"dial": {"to": format!("sips:b@{REALM}")}}]),
        );
        assert_eq!(sent.contains("INVITE to callee"), is_reached, "{sent}");
    }
}
