//! Goal: peers with a name have no more calls than they may, and targets that do not answer are
//! left out. Method: as in the file above; the other members are what the test says they tell.

use std::time::Duration;

use callring_apps::b2bua::Rules;
use callring_apps::b2bua::routes::{Matches, Peer, Route, Routes};
use callring_proto::app::{Method, PeerName, PeerRules};
use callring_proto::base::peer::{PeerNews, PeersNews};

use callring_testkit::{ANSWER, CALLEE, Desk, OFFER, OTHER, SECOND, invite_to};

/// The caller is the office; the first target is the carrier's, the second nobody's.
fn desk(office: PeerRules, carrier: PeerRules) -> Desk {
    let peer = |name: &str, source: &str, rules: PeerRules| Peer {
        rules: PeerRules {
            name: name.to_owned(),
            ..rules
        },
        sources: vec![source.parse().expect("a network")],
        ..Peer::default()
    };
    let to = vec![format!("sip:ivr@{CALLEE}"), format!("sip:ivr@{OTHER}")];
    let office = peer("office", "192.0.2.9/32", office);
    let carrier = peer("carrier", "192.0.2.20/32", carrier);
    table(to, vec![office, carrier])
}

fn table(to: Vec<String>, peers: Vec<Peer>) -> Desk {
    Desk::with(Routes {
        routes: vec![Route {
            redirects: callring_apps::b2bua::Redirects::Pass,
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
        peers,
        ..Routes::default()
    })
}

fn calls(max_calls: u32) -> PeerRules {
    PeerRules {
        max_calls: Some(max_calls),
        ..PeerRules::default()
    }
}

/// An INVITE of the caller's that begins the call `name`.
fn invite(desk: &mut Desk, name: &str) -> String {
    invite_to(desk, "ivr", name)
}

/// What the office and the carrier are said to have.
fn said(desk: &mut Desk) -> [u32; 2] {
    desk.pass(SECOND);
    ["office", "carrier"].map(|name| desk.said.get(name).map_or(0, |peer| peer.calls))
}

fn elsewhere(name: &str, calls: u32) -> PeersNews {
    let news = PeerNews {
        calls,
        ..PeerNews::default()
    };
    PeersNews::from([(name.to_owned(), news)])
}

#[test]
fn a_caller_with_enough_calls_is_refused_until_one_ends() {
    let mut desk = desk(calls(2), PeerRules::default());
    assert_eq!(invite(&mut desk, "one"), "INVITE to callee");
    assert_eq!(said(&mut desk), [1, 1]);
    desk.hear(elsewhere("office", 1));
    assert_eq!(invite(&mut desk, "two"), "503 INVITE to caller");
    let refusal = desk.newest();
    assert_eq!(refusal.header_named("Reason"), Some("Q.850;cause=34"));
    assert_eq!(refusal.header_named("Retry-After"), None);
    assert_eq!(said(&mut desk), [1, 1], "what was refused does not count");
    // The other members have none left, or the one that had is dead.
    desk.hear(PeersNews::new());
    assert_eq!(invite(&mut desk, "three"), "INVITE to callee");
    assert_eq!(invite(&mut desk, "four"), "503 INVITE to caller");
    let ringing = desk.asked(CALLEE, &Method::Invite);
    let told = desk.answers(CALLEE, &ringing, 486, "");
    assert_eq!(told, "ACK to callee, 486 INVITE to caller");
    assert_eq!(said(&mut desk), [1, 1]);
    assert_eq!(invite(&mut desk, "five"), "INVITE to callee");
}

#[test]
fn a_target_whose_peer_has_enough_calls_is_passed_over() {
    let mut desk = desk(PeerRules::default(), calls(1));
    assert_eq!(invite(&mut desk, "one"), "INVITE to callee");
    assert_eq!(invite(&mut desk, "two"), "INVITE to other");
    assert_eq!(said(&mut desk), [2, 1]);
    let elsewhere = desk.asked(OTHER, &Method::Invite);
    let told = desk.answers(OTHER, &elsewhere, 503, "");
    assert_eq!(told, "ACK to other, 503 INVITE to caller");
    // The first target fails, and counts no more while the next is tried.
    let first = desk.asked(CALLEE, &Method::Invite);
    let told = desk.answers(CALLEE, &first, 500, "");
    assert_eq!(told, "ACK to callee, INVITE to other");
    assert_eq!(said(&mut desk), [1, 0]);
}

#[test]
fn a_call_counts_until_it_ends() {
    let mut desk = desk(calls(1), calls(1));
    desk.caller("INVITE", 1, "", OFFER);
    let ringing = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &ringing, 200, ANSWER);
    desk.caller("ACK", 1, "", "");
    assert_eq!(said(&mut desk), [1, 1]);
    desk.caller("BYE", 2, "", "");
    let bye = desk.asked(CALLEE, &Method::Bye);
    desk.answers(CALLEE, &bye, 200, "");
    assert_eq!(said(&mut desk), [0, 0]);
    desk.is_empty();
}

#[test]
fn calls_that_begin_too_fast_are_told_to_come_again() {
    let office = PeerRules {
        max_cps: Some(2),
        ..PeerRules::default()
    };
    let mut desk = desk(office, PeerRules::default());
    assert_eq!(invite(&mut desk, "one"), "INVITE to callee");
    assert_eq!(invite(&mut desk, "two"), "INVITE to callee");
    assert_eq!(invite(&mut desk, "three"), "503 INVITE to caller");
    assert_eq!(desk.newest().header_named("Retry-After"), Some("1"));
    desk.pass(SECOND);
    assert!(invite(&mut desk, "four").contains("INVITE to callee"));
}

/// Lets time pass; how often the callee was asked, and whether it is said not to answer.
fn questions(desk: &mut Desk, span: Duration) -> (usize, bool) {
    let sent = desk.pass(span);
    let down = desk.said["carrier"].down.as_ref().expect("it asks");
    (sent.matches("OPTIONS to callee").count(), !down.is_empty())
}

#[test]
fn a_target_that_does_not_answer_is_left_out_until_it_does() {
    let carrier = PeerRules {
        addresses: vec![CALLEE.parse().expect("an address")],
        options_interval: Some(SECOND * 10),
        ..PeerRules::default()
    };
    let mut desk = desk(PeerRules::default(), carrier);
    assert_eq!(
        questions(&mut desk, SECOND),
        (2, false),
        "asked, and asked again"
    );
    let question = desk.asked(CALLEE, &Method::Options);
    assert_eq!(question.request_uri(), format!("sip:{CALLEE}"));
    desk.answers(CALLEE, &question, 404, "");
    assert_eq!(
        questions(&mut desk, SECOND * 8),
        (0, false),
        "any answer will do"
    );
    // Three questions of four seconds, each sent four times.
    let (asked, down) = questions(&mut desk, SECOND * 14);
    assert_eq!((asked, down), (12, true));
    assert_eq!(invite(&mut desk, "one"), "INVITE to other");
    let elsewhere = desk.asked(OTHER, &Method::Invite);
    let told = desk.answers(OTHER, &elsewhere, 503, "");
    assert_eq!(told, "ACK to other, INVITE to callee", "it is tried last");
    // Asked every ten seconds, next in five: who says 503 stays out, who says 200 is back.
    for (status, pause, first) in [(503, 6, "INVITE to other"), (200, 10, "INVITE to callee")] {
        desk.pass(SECOND * pause);
        let question = desk.asked(CALLEE, &Method::Options);
        desk.answers(CALLEE, &question, status, "");
        let told = invite(&mut desk, &format!("after{status}"));
        assert!(told.ends_with(first), "{status}: {told}");
    }
}

#[test]
fn where_another_member_asks_its_word_counts() {
    let carrier = PeerRules {
        addresses: vec![CALLEE.parse().expect("an address")],
        ..PeerRules::default()
    };
    let mut desk = desk(PeerRules::default(), carrier);
    let down = |down: &[&str]| {
        let down = down.iter().map(|one| one.parse().expect("an address"));
        let news = PeerNews {
            down: Some(down.collect()),
            ..PeerNews::default()
        };
        PeersNews::from([("carrier".to_owned(), news)])
    };
    desk.hear(down(&[CALLEE]));
    assert_eq!(invite(&mut desk, "one"), "INVITE to other");
    // Who asked is gone, and nobody has asked since.
    desk.hear(PeersNews::new());
    assert_eq!(invite(&mut desk, "two"), "INVITE to other");
    desk.hear(down(&[]));
    assert_eq!(invite(&mut desk, "three"), "INVITE to callee");
}

/// Peers that are known by names alone: the office calls, the carrier is called and asked.
fn named(office: &str) -> Desk {
    let peer = |name: &str, uri: &str, called: bool| Peer {
        rules: PeerRules {
            name: name.to_owned(),
            names: vec![PeerName {
                uri: uri.to_owned(),
                called,
            }],
            options_interval: called.then_some(SECOND * 10),
            ..PeerRules::default()
        },
        ..Peer::default()
    };
    let office = peer("office", office, false);
    let carrier = peer("carrier", "sip:carrier.example:5080", true);
    table(
        vec!["sip:ivr@carrier.example:5080".to_owned()],
        vec![office, carrier],
    )
}

#[test]
fn a_peer_may_be_known_by_its_name() {
    let mut desk = named("sip:office.example");
    let said_first = desk.pass(SECOND * 6);
    for who in ["callee", "other"] {
        assert!(
            said_first.contains(&format!("OPTIONS to {who}")),
            "{said_first}"
        );
    }
    let told = invite(&mut desk, "one");
    assert!(told.starts_with("INVITE to "), "{told}");
    assert_eq!(said(&mut desk), [1, 1]);
    // One of the carrier's two addresses answers: it is the first for all that follow.
    let question = desk.asked("192.0.2.30:5080", &Method::Options);
    desk.answers("192.0.2.30:5080", &question, 200, "");
    desk.pass(SECOND * 13);
    for name in ["two", "three", "four", "five"] {
        let told = invite(&mut desk, name);
        assert!(told.ends_with("INVITE to other"), "{told}");
    }
    let mut strange = named("sip:nobody.example");
    strange.pass(SECOND);
    assert_eq!(invite(&mut strange, "one"), "403 INVITE to caller");
}
