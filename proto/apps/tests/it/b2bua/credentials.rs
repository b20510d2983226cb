//! Credentials and challenges for our realm are never forwarded, so a callee cannot obtain or
//! solicit them. Those for other realms are forwarded, so a caller can authenticate to the callee.

use callring_apps::B2bua;
use callring_proto::app::{Apps, Method, Users};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, response, route};

const NAMES: [&str; 2] = ["Authorization", "Proxy-Authorization"];

fn setup() -> B2buaFixture {
    let secret = "0".repeat(32);
    let users = Users::read(
        &format!("a:example.com:{secret}"),
        &["example.com".to_owned()],
    );
    let apps = Apps::from(B2bua::new(route));
    B2buaFixture::running(apps.users(users.expect("valid users").into()))
}

fn authorization(realm: &str) -> String {
    format!("Digest username=\"a\", realm=\"{realm}\", nonce=\"n\", uri=\"sip:h\", response=\"r\"")
}

#[test]
fn credentials_for_our_realm_are_not_forwarded() {
    let mut shard = setup();
    let fields = NAMES.map(|name| {
        let values = ["example.com", "far.example"].map(authorization);
        values.map(|value| format!("{name}: {value}\r\n")).concat()
    });
    shard.caller_to("one", "INVITE", 1, &fields.concat(), OFFER);
    let invite = shard.last_request(CALLEE, &Method::Invite);
    shard.respond(CALLEE, &invite, 200, ANSWER);
    shard.caller("ACK", 1, "", "");
    shard.caller("BYE", 2, &fields.concat(), "");
    let bye = shard.last_request(CALLEE, &Method::Bye);
    for (request, name) in [invite, bye]
        .iter()
        .flat_map(|request| NAMES.map(|name| (request, name)))
    {
        let named = request.fields().filter(|field| field.name_text == name);
        let values: Vec<&str> = named.map(|field| field.value).collect();
        assert_eq!(values, [authorization("far.example")], "{name} {request:?}");
    }
}

#[test]
fn challenge_for_our_realm_is_not_forwarded() {
    for (realm, expected) in [("Example.com", 403), ("far.example", 407)] {
        let mut shard = setup();
        shard.caller_to("one", "INVITE", 1, "", OFFER);
        let invite = shard.last_request(CALLEE, &Method::Invite);
        let challenge = format!("Digest realm=\"{realm}\", nonce=\"n\", stale=true");
        let extra = format!("To-tag: b\nProxy-Authenticate: {challenge}");
        shard.receive(CALLEE, response(&invite, 407, &extra, ""));
        let response = shard.last_sent();
        assert_eq!(response.status(), Some(expected), "{realm}");
        let forwarded = response.header_named("Proxy-Authenticate");
        assert_eq!(forwarded.is_some(), expected == 407, "{realm}");
    }
}
