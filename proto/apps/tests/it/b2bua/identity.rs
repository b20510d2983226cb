//! Goal: who calls is believed of trusted peers only and told to them only, and who wants to be
//! unknown is. Method: each pairing of trust, in every kind of message that passes.

use callring_apps::b2bua::routes::{Matches, Peer, Route, Routes};
use callring_apps::b2bua::{B2bua, Redirects, Rules, State};
use callring_proto::app::{App as _, Choose as _, Message, Method, PeerRules, Source};
use callring_proto::sip::ResponseBuilder;
use callring_proto::sip::passing::back;

use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, OTHER, SECOND};

const NAMES: [&str; 5] = [
    "P-Asserted-Identity",
    "p-preferred-identity",
    "Remote-Party-ID",
    "Diversion",
    "History-Info",
];
const BOSS: &str = "<sip:boss@example.com>";

fn routes([caller, callee]: [bool; 2], to: Vec<String>) -> Routes {
    let peer = |source: &str, trusted| Peer {
        rules: PeerRules {
            name: source.to_owned(),
            ..PeerRules::default()
        },
        sources: vec![source.parse().expect("a network")],
        trusted,
        ..Peer::default()
    };
    Routes {
        routes: vec![Route {
            redirects: Redirects::Pass,
            matches: Matches::default(),
            to,
            ring_timeout: SECOND * 20,
            weights: Vec::new(),
            rules: Rules::default(),
            ask: None,
            app: None,
            early: None,
            wish: callring_apps::b2bua::placing::Wish::default(),
        }],
        peers: vec![peer("192.0.2.9/32", caller), peer("192.0.2.20/32", callee)],
        domains: vec!["example.com".to_owned()],
        ..Routes::default()
    }
}

/// Whether caller and callee are trusted; the second target is nobody's.
pub(super) fn desk(trusted: [bool; 2]) -> Desk {
    Desk::with(routes(
        trusted,
        [CALLEE, OTHER].map(|at| format!("sip:ivr@{at}")).into(),
    ))
}

fn claims() -> String {
    NAMES.map(|name| format!("{name}: {BOSS}\r\n")).concat()
}

fn count(message: &Message) -> usize {
    message.fields().filter(|field| field.value == BOSS).count()
}

fn request(method: &str, host: &str, extra: &str) -> String {
    format!(
        "{method} sip:ivr@192.0.2.1 SIP/2.0\r\nVia: SIP/2.0/UDP {CALLER};branch=z9hG4bK1\r\n\
         From: A <sip:7@{host};user=phone>;tag=a\r\nTo: <sip:ivr@sbc.lan>\r\nCall-ID: c\r\n\
         CSeq: 1 {method}\r\nMax-Forwards: 70\r\nContact: <sip:a@{CALLER}>\r\n\
         {extra}Content-Length: 0\r\n\r\n"
    )
}

fn from(message: &Message) -> &str {
    message
        .header_named("From")
        .unwrap()
        .split(";tag")
        .next()
        .unwrap()
}

/// The callee answers, with claims; what the caller gets.
fn answer(desk: &mut Desk, request: &Message, status: u16) -> Message {
    let mut reply = ResponseBuilder::new(request, status).to_tag("b");
    reply = reply.contact(format!("<sip:b@{CALLEE}>"));
    for name in NAMES {
        reply = reply.header(name, BOSS);
    }
    if status == 200 && *request.method() == Method::Invite {
        reply = reply.body("application/sdp", ANSWER.as_bytes());
    }
    desk.receive(CALLEE, reply.build().expect("a response"));
    let got = desk.said_to(CALLER).pop().expect("it is passed on");
    assert_eq!(
        (got.status(), got.method()),
        (Some(status), request.method())
    );
    got
}

#[test]
fn claims_pass_between_the_trusted_alone() {
    for trusted in [[true, true], [true, false], [false, true], [false, false]] {
        let mut desk = desk(trusted);
        desk.caller("INVITE", 1, &claims(), OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        let mut passed = Vec::from([180, 200].map(|status| answer(&mut desk, &invite, status)));
        desk.caller("ACK", 1, "", "");
        desk.caller("INFO", 2, &claims(), "");
        let info = desk.asked(CALLEE, &Method::Info);
        passed.push(answer(&mut desk, &info, 200));
        desk.callee_says("BYE", 1, &format!("{}Content-Length: 0\r\n\r\n", claims()));
        passed.extend([invite, info, desk.asked(CALLER, &Method::Bye)]);
        let expected = if trusted == [true; 2] { NAMES.len() } else { 0 };
        for message in passed {
            assert_eq!(count(&message), expected, "{trusted:?} {message:?}");
        }
    }
}

#[test]
fn each_target_is_told_what_it_may_know() {
    for wish in ["id", "User", "critical; header"] {
        let mut desk = desk([true, true]);
        let extra = format!("{}Privacy: {wish}\r\ns: {BOSS}\r\n", claims());
        desk.caller("INVITE", 1, &extra, OFFER);
        let first = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(
            (from(&first), count(&first)),
            ("\"A\" <sip:a@192.0.2.9>", 6)
        );
        assert_eq!(first.header_named("Privacy"), Some(wish));
        desk.answers(CALLEE, &first, 503, "");
        let second = desk.asked(OTHER, &Method::Invite);
        desk.answers(OTHER, &second, 200, ANSWER);
        desk.caller("ACK", 1, "", "");
        desk.caller("BYE", 2, &format!("Reply-To: {BOSS}\r\n"), "");
        for message in [second, desk.asked(OTHER, &Method::Bye)] {
            let nobody = "\"Anonymous\" <sip:anonymous@anonymous.invalid>";
            assert_eq!((from(&message), count(&message)), (nobody, 0), "{wish}");
        }
    }
}

#[test]
fn internal_hosts_stay_inside() {
    for (trusted, host, shown) in [
        ([false, false], "pbx7.corp.example.com", "192.0.2.1"),
        ([false, false], "pbx7:5062", "192.0.2.1"),
        ([false, false], "[fd00::7]", "192.0.2.1"),
        ([false, false], "home.example", "home.example"),
        ([true, false], "pbx7.example.com", "192.0.2.1"),
        ([true, true], "10.0.0.7", "192.0.2.1"),
        ([true, true], "example.com", "example.com"),
    ] {
        let mut desk = desk(trusted);
        let extra = "Call-Info: <http://pbx7.local/a>\r\nAlert-Info: <http://example.com/a>\r\n";
        desk.receive(CALLER, request("INVITE", host, extra).into());
        let invite = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(
            from(&invite).replace('"', ""),
            format!("A <sip:7@{shown};user=phone>")
        );
        assert_eq!(invite.header_named("To"), Some("<sip:ivr@192.0.2.20>"));
        assert_eq!(invite.header_named("Call-Info").is_some(), trusted[1]);
        assert!(invite.header_named("Alert-Info").is_some());
    }
}

/// By MESSAGEs, whose fields pass as an INVITE's do.
#[test]
fn users_are_vouched_for_and_told_what_is_not_private() {
    let passed = |to: &str, user: Option<&str>, extra: &str| {
        let routes = routes([user.is_none(), true], vec![to.to_owned()]);
        let message = Message::parse(request("MESSAGE", "example.com", extra).into()).unwrap();
        let source = Source {
            user,
            ..std::net::IpAddr::from([192, 0, 2, 9]).into()
        };
        let fields = routes.pass(&message, source).unwrap().headers.into_iter();
        let fields = fields.filter(|(name, _)| name != "Privacy");
        fields.map(|(_, value)| value).collect::<Vec<_>>().join(" ")
    };
    let said = "P-Asserted-Identity: <tel:1>\r\nDiversion: <tel:2>;privacy=off\r\n\
                History-Info: <sip:3@h?Privacy=history>\r\nP-Charge-Info: <tel:4>\r\n";
    let ann = Some("ann@example.com");
    assert_eq!(passed("registered", ann, ""), "");
    for (to, user, wish, expected) in [
        ("registered", None, "none", "<tel:1> <tel:2>;privacy=off"),
        ("registered", None, "id", "<tel:2>;privacy=off"),
        ("registered", None, "history", "<tel:1>"),
        ("registered", None, "header", ""),
        ("registered", ann, "none", "<sip:ann@example.com>"),
        ("registered", ann, "id", ""),
        ("sip:192.0.2.20", ann, "id", "<sip:ann@example.com>"),
        ("sip:192.0.2.30", ann, "none", ""),
    ] {
        let extra = format!("{said}Privacy: {wish}\r\n");
        assert_eq!(passed(to, user, &extra), expected, "{to} {user:?} {wish}");
    }
}

#[test]
fn the_answer_to_a_message_vouches_for_nobody() {
    let second = format!("Via: SIP/2.0/UDP {OTHER};branch=z9hG4bK2\r\n");
    let message = Message::parse(request("MESSAGE", "h", &second).into()).unwrap();
    let reply = ResponseBuilder::new(&message, 200)
        .to_tag("b")
        .header(NAMES[0], BOSS);
    let (_, passed) = back(&Message::parse(reply.build().unwrap()).unwrap()).unwrap();
    assert_eq!(count(&Message::parse(passed).unwrap()), 0);
}

#[test]
fn calls_of_the_build_before_go_on_between_strangers() {
    let state = postcard::to_stdvec(&State::default()).unwrap();
    assert_eq!(
        B2bua::upgrade(3, &state[..state.len() - 6]),
        Some(State::default())
    );
}
