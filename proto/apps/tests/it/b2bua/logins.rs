//! Goal: what a caller shows to us reaches nobody else, and nobody else gets him to show it, while
//! he may still prove himself to whoever he calls. Method: fields for our realm and for another
//! one, from either side.

use callring_apps::B2bua;
use callring_proto::app::{Apps, Method, Users};
use callring_proto::sip::ResponseBuilder;

use callring_testkit::{ANSWER, CALLEE, Desk, OFFER, route};

const NAMES: [&str; 2] = ["Authorization", "Proxy-Authorization"];

fn desk() -> Desk {
    let secret = "0".repeat(32);
    let users = Users::read(
        &format!("a:example.com:{secret}"),
        &["example.com".to_owned()],
    );
    let apps = Apps::from(B2bua::new(route));
    Desk::running(apps.users(users.expect("they are right").into()))
}

fn shown(realm: &str) -> String {
    format!("Digest username=\"a\", realm=\"{realm}\", nonce=\"n\", uri=\"sip:h\", response=\"r\"")
}

#[test]
fn a_password_of_ours_stays_here() {
    let mut desk = desk();
    let fields = NAMES.map(|name| {
        let values = ["example.com", "far.example"].map(shown);
        values.map(|value| format!("{name}: {value}\r\n")).concat()
    });
    desk.caller_of("one", "INVITE", 1, &fields.concat(), OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &invite, 200, ANSWER);
    desk.caller("ACK", 1, "", "");
    desk.caller("BYE", 2, &fields.concat(), "");
    let bye = desk.asked(CALLEE, &Method::Bye);
    for (request, name) in [invite, bye]
        .iter()
        .flat_map(|one| NAMES.map(|name| (one, name)))
    {
        let named = request.fields().filter(|field| field.name_text == name);
        let values: Vec<&str> = named.map(|field| field.value).collect();
        assert_eq!(values, [shown("far.example")], "{name} {request:?}");
    }
}

#[test]
fn nobody_asks_in_our_name() {
    for (realm, expected) in [("Example.com", 403), ("far.example", 407)] {
        let mut desk = desk();
        desk.caller_of("one", "INVITE", 1, "", OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        let asks = format!("Digest realm=\"{realm}\", nonce=\"n\", stale=true");
        let reply = ResponseBuilder::new(&invite, 407).to_tag("b");
        let reply = reply.header("Proxy-Authenticate", asks.as_str());
        desk.receive(CALLEE, reply.build().expect("a response"));
        let answer = desk.newest();
        assert_eq!(answer.status(), Some(expected), "{realm}");
        let asked = answer.header_named("Proxy-Authenticate");
        assert_eq!(asked.is_some(), expected == 407, "{realm}");
    }
}
