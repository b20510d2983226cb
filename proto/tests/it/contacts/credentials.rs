//! A host name in a callee's Contact neither loses nor gains a trunk's credentials.

use std::sync::Arc;

use callring_proto::app::Login;
use callring_testkit::{CALLER, MS, OFFER, SECOND, World, Zone, request};

const ZONE: &str = "\
carrier.example A 192.0.2.21
sbc.example A 192.0.2.22
phone.example A 192.0.2.30";

/// Returns whether a challenged session refresh to the carrier's SBC is repeated with credentials.
fn refresh_authenticates(dialled: &str, fails_over: bool) -> bool {
    let mut world = World::with_apps(3, |apps| {
        let login = Arc::new(Login::new("office", "secret").unwrap());
        apps.logins(move |source| {
            source
                .address
                .to_string()
                .starts_with("192.0.2.2")
                .then(|| login.clone())
        })
    });
    world.zone = Zone::new(ZONE);
    let fields = format!("X-Dial: sip:b@{dialled}:5060\nX-Session: 200\n");
    world.packet_from(
        CALLER,
        0,
        request("INVITE", "a", 1, "i", &fields).sdp(OFFER).bytes(),
    );
    world.advance(100 * MS);

    let fields = "To-tag: peer\nContact: <sip:b@sbc.example:5060>\n\
                  Allow: UPDATE\nSession-Expires: 200;refresher=uac";
    world.respond_on_flow(&world.latest("INVITE"), 200, fields, OFFER);
    world.advance(100 * MS);
    world.ack(0, "a", "k");
    world.advance(SECOND);
    if fails_over {
        let owner = world.owners()[0];
        world.crash(owner);
    }
    let sent = world.advance(100 * SECOND);

    let refresh = world.latest("UPDATE");
    assert_eq!(
        refresh.to.to_string(),
        "192.0.2.22:5060",
        "{dialled}, {fails_over}: {sent}"
    );
    let challenge = "WWW-Authenticate: Digest realm=\"carrier\", nonce=\"1\"\n";
    world.respond_on_flow(&refresh, 401, challenge, "");
    world.advance(100 * MS);
    world
        .latest("UPDATE")
        .message
        .header_named("Authorization")
        .is_some()
}

#[test]
fn carrier_that_moves_its_dialog_gets_its_credentials() {
    for fails_over in [false, true] {
        assert!(refresh_authenticates("carrier.example", fails_over));
        assert!(refresh_authenticates("192.0.2.21", fails_over));
    }
}

#[test]
fn endpoint_that_names_the_carrier_gets_no_credentials() {
    for fails_over in [false, true] {
        assert!(!refresh_authenticates("phone.example", fails_over));
        assert!(!refresh_authenticates("192.0.2.30", fails_over));
    }
}
