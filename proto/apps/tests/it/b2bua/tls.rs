//! A request for a `sips:` URI continues over TLS, or not at all.

use callring_apps::B2bua;
use callring_apps::routing::{DialPlan, Peer, RoutingConfig, Transfers};
use callring_proto::app::{Apps, Method};
use callring_proto::base::flow::{Flow, Transport};
use callring_testkit::{
    B2buaFixture, CALLEE, CALLER, OFFER, OTHER, Request, SECOND, request, response,
};

use super::peers::route_to;
use super::registered;
use crate::registrar_fixture::{REALM, with_registrar};

/// Returns a shard with one route to `targets`, which executes all transfers.
fn routed_to(targets: &[String]) -> B2buaFixture {
    let mut peer = Peer::default();
    peer.sources.push("192.0.2.0/24".parse().unwrap());
    peer.transfers = Transfers::Execute;
    let plan = DialPlan::new(RoutingConfig {
        routes: vec![route_to(targets.to_vec())],
        peers: vec![peer],
        domains: vec![REALM.to_owned()],
        ..RoutingConfig::default()
    });
    with_registrar(Apps::from(B2bua::new(plan.clone())).chosen_by(plan))
}

/// Returns a shard whose user has one phone on TCP at [`OTHER`], and optionally one on TLS at
/// [`CALLEE`].
fn with_phones(has_tls_phone: bool) -> B2buaFixture {
    let mut shard = routed_to(&[format!("registered:b@{REALM}")]);
    let plain = registered::connect(&mut shard, (1, 5060), Transport::Tcp, OTHER);
    registered::register(&mut shard, &plain, 0);
    if has_tls_phone {
        let secure = registered::connect(&mut shard, (2, 5061), Transport::Tls, CALLEE);
        registered::register_with(&mut shard, &secure, 10, |text| {
            text.replace("uuid:1", "uuid:2")
                .replace("ID: phone", "ID: secure")
        });
    }
    shard
}

fn send_secure(shard: &mut B2buaFixture, method: &str) -> String {
    let request = shard.request(method, 1, "").uri("sips:b@192.0.2.1");
    shard.receive(CALLER, request.sdp(OFFER).bytes()) + &shard.advance(SECOND / 10)
}

fn count(shard: &B2buaFixture, address: &str, method: &str) -> usize {
    let sent = shard.sent_to(address);
    let requests = sent.iter().filter(|message| message.status().is_none());
    requests
        .filter(|request| request.method().as_str() == method)
        .count()
}

#[test]
fn target_without_tls_is_not_reached() {
    for method in ["INVITE", "MESSAGE"] {
        for target in [CALLEE, "carrier.example:5060"] {
            let mut shard = routed_to(&[format!("sip:b@{target}")]);
            let sent = send_secure(&mut shard, method);
            assert_eq!(sent, format!("480 {method} to caller"));
        }
    }
}

#[test]
fn host_name_is_not_resolved_to_udp() {
    let mut shard = routed_to(&["sip:b@carrier.example".to_owned()]);
    // The shard has no TLS listener.
    assert_eq!(send_secure(&mut shard, "INVITE"), "503 INVITE to caller");
}

#[test]
fn only_phones_on_tls_are_reached() {
    for method in ["INVITE", "MESSAGE"] {
        let mut shard = with_phones(true);
        send_secure(&mut shard, method);
        let counts = [CALLEE, OTHER].map(|phone| count(&shard, phone, method));
        assert_eq!(counts, [1, 0], "{method}");

        let mut shard = with_phones(false);
        let sent = send_secure(&mut shard, method);
        assert_eq!(sent, format!("480 {method} to caller"));
    }
}

#[test]
fn transfer_to_a_sips_uri_requires_tls() {
    let mut shard = routed_to(&[format!("sip:b@{CALLEE}")]).established();
    shard.callee_with("REFER", 1, "Refer-To: <sips:c@192.0.2.1>\r\n", "");
    shard.reply(CALLEE, &Method::Notify, 200, "");
    shard.advance(SECOND / 10);

    assert_eq!(count(&shard, CALLEE, "INVITE"), 1);
    let outcome = shard.last_request(CALLEE, &Method::Notify);
    assert!(outcome.body().starts_with(b"SIP/2.0 480"));
}

/// Sends an INVITE over a connection.
fn invite_on(shard: &mut B2buaFixture, flow: &Flow, invite: Request) {
    let via = format!("/{} ", flow.transport().via_name());
    let text = invite.sdp(OFFER).to_string().replace("/UDP ", &via);
    registered::receive_on(shard, flow, text);
    shard.advance(SECOND / 10);
}

#[test]
fn sips_call_is_picked_up_only_over_tls() {
    for (transport, picked_up) in [(Transport::Tls, 1), (Transport::Tcp, 0)] {
        let mut shard = routed_to(&[format!("registered:b@{REALM}")]);
        let phone = registered::connect(&mut shard, (1, 5061), Transport::Tls, CALLEE);
        registered::register(&mut shard, &phone, 0);

        let caller = registered::connect(&mut shard, (2, 5061), Transport::Tls, CALLER);
        let invite = shard.request("INVITE", 1, "").uri("sips:b@192.0.2.1");
        invite_on(&mut shard, &caller, invite);
        let ringing = shard.last_request(CALLEE, &Method::Invite);
        let fields = format!("To-tag: b\nContact: <sip:b@{CALLEE}>\n");
        registered::receive_on(&mut shard, &phone, response(&ringing, 180, &fields, ""));

        let colleague = registered::connect(&mut shard, (3, 5061), transport, OTHER);
        let replaces = format!(
            "Replaces: {};to-tag={};from-tag=b;early-only\n",
            ringing.call_id(),
            ringing.from_tag().unwrap()
        );
        // This URI also makes the INVITE of the internal dialog a `sips:` request.
        let scheme = if transport.is_secure() { "sips" } else { "sip" };
        let pickup = request("INVITE", "pickup", 1, "pickup", &replaces).sent_by(OTHER);
        invite_on(
            &mut shard,
            &colleague,
            pickup.uri(&format!("{scheme}:b@192.0.2.1")),
        );
        assert_eq!(count(&shard, CALLEE, "CANCEL"), picked_up, "{transport:?}");
    }
}
