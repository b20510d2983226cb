//! Asserted identity is accepted from and sent to trusted peers only, and privacy requests are
//! honoured. Each pairing of trust levels is tested with every kind of forwarded message.

use callring_apps::routing::{AddressField, DialPlan, Peer, RoutingConfig};
use callring_proto::app::{Choose as _, Message, Method, PeerRules, Source};
use callring_proto::sip::stateless_proxy::forward_response;
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, Request, request, response,
};

use super::peers::route_to;

const NAMES: [&str; 5] = [
    "P-Asserted-Identity",
    "p-preferred-identity",
    "Remote-Party-ID",
    "Diversion",
    "History-Info",
];
const BOSS: &str = "<sip:boss@example.com>";

fn routes([caller, callee]: [bool; 2], to: Vec<String>) -> RoutingConfig {
    let peer = |source: &str, trusted| Peer {
        rules: PeerRules {
            name: source.to_owned(),
            ..PeerRules::default()
        },
        sources: vec![source.parse().expect("a network")],
        trusted,
        ..Peer::default()
    };
    RoutingConfig {
        routes: vec![route_to(to)],
        peers: vec![peer("192.0.2.9/32", caller), peer("192.0.2.20/32", callee)],
        domains: vec!["example.com".to_owned()],
        ..RoutingConfig::default()
    }
}

/// Creates a shard on which caller and callee are trusted as given. The second target is no peer.
pub(super) fn setup(trusted: [bool; 2]) -> B2buaFixture {
    B2buaFixture::with(DialPlan::new(routes(
        trusted,
        [CALLEE, OTHER].map(|at| format!("sip:ivr@{at}")).into(),
    )))
}

fn identity_headers() -> String {
    NAMES.map(|name| format!("{name}: {BOSS}\r\n")).concat()
}

fn count(message: &Message) -> usize {
    message.fields().filter(|field| field.value == BOSS).count()
}

fn from_host(method: &str, host: &str, extra: &str) -> Request {
    let from = format!("A <sip:7@{host};user=phone>");
    let request = request(method, "c", 1, "1", extra).from(&from);
    request.tag("a").to("<sip:ivr@sbc.lan>")
}

fn from(message: &Message) -> &str {
    let value = message.header_named("From").unwrap();
    value.split(";tag").next().unwrap()
}

/// Responds from the callee with identity headers, and returns the response that the caller gets.
fn respond(shard: &mut B2buaFixture, request: &Message, status: u16) -> Message {
    let extra = format!(
        "To-tag: b\nContact: <sip:b@{CALLEE}>\n{}",
        identity_headers()
    );
    let answers = status == 200 && *request.method() == Method::Invite;
    let body = if answers { ANSWER } else { "" };
    shard.receive(CALLEE, response(request, status, &extra, body));
    let got = shard
        .sent_to(CALLER)
        .pop()
        .expect("the message is forwarded");
    assert_eq!(
        (got.status(), got.method()),
        (Some(status), request.method())
    );
    got
}

#[test]
fn identity_is_forwarded_only_between_trusted_peers() {
    for trusted in [[true, true], [true, false], [false, true], [false, false]] {
        let mut shard = setup(trusted);
        let invite = shard.dial(&identity_headers(), OFFER);
        let mut passed = Vec::from([180, 200].map(|status| respond(&mut shard, &invite, status)));
        shard.caller("ACK", 1, "", "");
        shard.caller("INFO", 2, &identity_headers(), "");
        let info = shard.last_request(CALLEE, &Method::Info);
        passed.push(respond(&mut shard, &info, 200));
        shard.callee_with("BYE", 1, &identity_headers(), "");
        passed.extend([invite, info, shard.last_request(CALLER, &Method::Bye)]);
        let expected = if trusted == [true; 2] { NAMES.len() } else { 0 };
        for message in passed {
            assert_eq!(count(&message), expected, "{trusted:?} {message:?}");
        }
    }
}

#[test]
fn privacy_is_applied_per_target() {
    for privacy in ["id", "User", "critical; header"] {
        let mut shard = setup([true, true]);
        let extra = format!("{}Privacy: {privacy}\r\ns: {BOSS}\r\n", identity_headers());
        let first = shard.dial(&extra, OFFER);
        assert_eq!(
            (from(&first), count(&first)),
            ("\"A\" <sip:a@192.0.2.9>", 6)
        );
        assert_eq!(first.header_named("Privacy"), Some(privacy));
        shard.respond(CALLEE, &first, 503, "");
        let second = shard.last_request(OTHER, &Method::Invite);
        shard.respond(OTHER, &second, 200, ANSWER);
        shard.caller("ACK", 1, "", "");
        shard.caller("BYE", 2, &format!("Reply-To: {BOSS}\r\n"), "");
        for message in [second, shard.last_request(OTHER, &Method::Bye)] {
            let anonymous = "\"Anonymous\" <sip:anonymous@anonymous.invalid>";
            assert_eq!(
                (from(&message), count(&message)),
                (anonymous, 0),
                "{privacy}"
            );
        }
    }
}

#[test]
fn anonymous_from_neither_evades_the_route_nor_reveals_the_number() {
    let anonymous = "\"Anonymous\" <sip:anonymous@anonymous.invalid>";
    let (chosen, own) = (
        "Bank <sip:+4989@anonymous.invalid>",
        "<sip:+4930@example.com>",
    );
    let rpid = "Remote-Party-ID: <sip:1@h>;privacy=full\r\n";
    for (trusted, sender, extra, drop, expected) in [
        (true, chosen, "", "", (anonymous, 1, Some("id"))),
        (
            true,
            chosen,
            "Privacy: none\r\n",
            "",
            (anonymous, 1, Some("none")),
        ),
        (
            true,
            chosen,
            "Privacy: history\r\n",
            "",
            (anonymous, 1, Some("history;id")),
        ),
        (true, chosen, "", "Privacy", (anonymous, 1, None)),
        (false, chosen, "", "", (anonymous, 0, None)),
        (true, "<sip:a@h>", rpid, "", (own, 1, Some("id"))),
        (true, "<sip:a@h>", "", "", (own, 1, None)),
    ] {
        let mut routes = routes([false, trusted], vec![format!("sip:ivr@{CALLEE}")]);
        let rules = &mut routes.routes[0].header_policy;
        rules.add.push(("P-Asserted-Identity".into(), BOSS.into()));
        rules.drop.push(drop.into());
        rules.set_address(AddressField::From, own);
        let mut shard = B2buaFixture::with(DialPlan::new(routes));
        let invite = request("INVITE", "c", 1, "1", extra).from(sender).tag("a");
        shard.receive(CALLER, invite.bytes());
        let sent = shard.last_request(CALLEE, &Method::Invite);
        let found = (from(&sent), count(&sent), sent.header_named("Privacy"));
        assert_eq!(found, expected, "{trusted} {sender} {extra}");
    }
}

#[test]
fn internal_host_names_are_hidden() {
    for (trusted, host, expected_host) in [
        ([false, false], "pbx7.corp.example.com", "192.0.2.1"),
        ([false, false], "pbx7:5062", "192.0.2.1"),
        ([false, false], "[fd00::7]", "192.0.2.1"),
        ([false, false], "home.example", "home.example"),
        ([true, false], "pbx7.example.com", "192.0.2.1"),
        ([true, true], "10.0.0.7", "192.0.2.1"),
        ([true, true], "example.com", "example.com"),
    ] {
        let mut shard = setup(trusted);
        let extra = "Call-Info: <http://pbx7.local/a>\r\nError-Info: <http://example.com/a>\r\n";
        shard.receive(CALLER, from_host("INVITE", host, extra).bytes());
        let invite = shard.last_request(CALLEE, &Method::Invite);
        assert_eq!(
            from(&invite).replace('"', ""),
            format!("A <sip:7@{expected_host};user=phone>")
        );
        assert_eq!(invite.header_named("To"), Some("<sip:ivr@192.0.2.20>"));
        assert_eq!(invite.header_named("Call-Info").is_some(), trusted[1]);
        assert!(invite.header_named("Error-Info").is_some());
    }
}

/// Uses MESSAGE, whose fields are filtered like those of an INVITE.
#[test]
fn users_are_asserted_and_receive_public_identities() {
    let passed = |to: &str, user: Option<&str>, extra: &str| {
        let routes = DialPlan::new(routes([user.is_none(), true], vec![to.to_owned()]));
        let message = from_host("MESSAGE", "example.com", extra).parsed();
        let source = Source {
            user,
            ..std::net::IpAddr::from([192, 0, 2, 9]).into()
        };
        let fields = routes
            .route_message(&message, source)
            .unwrap()
            .headers
            .into_iter();
        let fields = fields.filter(|(name, _)| name != "Privacy");
        fields.map(|(_, value)| value).collect::<Vec<_>>().join(" ")
    };
    let headers = "P-Asserted-Identity: <tel:1>\r\nDiversion: <tel:2>;privacy=off\r\n\
                History-Info: <sip:3@h?Privacy=history>\r\nP-Charge-Info: <tel:4>\r\n";
    let ann = Some("ann@example.com");
    assert_eq!(passed("registered", ann, ""), "");
    for (to, user, privacy, expected) in [
        ("registered", None, "none", "<tel:1> <tel:2>;privacy=off"),
        ("registered", None, "id", "<tel:2>;privacy=off"),
        ("registered", None, "history", "<tel:1>"),
        ("registered", None, "header", ""),
        ("registered", ann, "none", "<sip:ann@example.com>"),
        ("registered", ann, "id", ""),
        ("sip:192.0.2.20", ann, "id", "<sip:ann@example.com>"),
        ("sip:192.0.2.30", ann, "none", ""),
    ] {
        let extra = format!("{headers}Privacy: {privacy}\r\n");
        assert_eq!(
            passed(to, user, &extra),
            expected,
            "{to} {user:?} {privacy}"
        );
    }
}

#[test]
fn response_to_message_asserts_no_identity() {
    let second = format!("Via: SIP/2.0/UDP {OTHER};branch=z9hG4bK2\r\n");
    let message = from_host("MESSAGE", "h", &second).parsed();
    let reply = response(
        &message,
        200,
        &format!("To-tag: b\n{}: {BOSS}", NAMES[0]),
        "",
    );
    let (_, passed) = forward_response(&Message::parse(reply).unwrap()).unwrap();
    assert_eq!(count(&Message::parse(passed).unwrap()), 0);
}
