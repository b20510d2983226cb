//! Goal: a phone that takes part in two calls can have the others talk to each other, though each
//! knows another name of the dialog that is to be replaced (RFC 3891). Method: a standing call, and
//! a third phone that is sent into it.

use callring_apps::b2bua::{Plan, Router};
use callring_proto::app::{Message, Method, Reply, Source};
use callring_proto::sip::HeaderName;

use callring_testkit::{ANSWER, CALLEE, Desk, OFFER, OTHER, SECOND};

fn tag<'m>(message: &'m Message, field: &str) -> &'m str {
    let value = message.header_named(field).expect("it is there");
    value.split_once(";tag=").expect("it has a tag").1
}

/// The dialog of a standing call as the callee knows it, and as the caller names it to others.
fn names(desk: &Desk) -> (String, String) {
    let ack = desk.asked(CALLEE, &Method::Ack);
    let callee = format!("{};to-tag=b;from-tag={}", ack.call_id(), tag(&ack, "From"));
    let caller = format!("c;to-tag={};from-tag=a", desk.tag_of_caller());
    (callee, caller)
}

fn comes(desk: &mut Desk, to: &str, replaces: &str) -> String {
    let text = format!(
        "INVITE sip:{to} SIP/2.0\r\nVia: SIP/2.0/UDP {OTHER};branch=z9hG4bKother\r\n\
         From: <sip:d@{OTHER}>;tag=d\r\nTo: <sip:{to}>\r\nCall-ID: third\r\nCSeq: 1 INVITE\r\n\
         Contact: <sip:d@{OTHER}>\r\nMax-Forwards: 70\r\nRequire: replaces\r\n\
         Replaces: {replaces}\r\nContent-Type: application/sdp\r\n\
         Content-Length: {}\r\n\r\n{OFFER}",
        OFFER.len()
    );
    desk.receive(OTHER, text.into())
}

fn refer_to(name: &str) -> String {
    let name = name.replace(';', "%3B").replace('=', "%3D");
    format!("<sip:b@{CALLEE}?Replaces={name}&Require=replaces>")
}

/// The caller names his call in a REFER.
fn sends(desk: &mut Desk) {
    let extra = format!("Refer-To: {}\r\n", refer_to(&names(desk).1));
    assert_eq!(desk.caller("REFER", 2, &extra, ""), "REFER to callee");
    desk.answers(CALLEE, &desk.asked(CALLEE, &Method::Refer), 202, "");
}

/// Who has overheard its name can't tell the call from one that is over.
#[test]
fn a_stranger_whom_nobody_has_sent_finds_no_call() {
    for long_ago in [false, true] {
        for by_callee_name in [false, true] {
            let mut desk = Desk::answered();
            let (callee, caller) = names(&desk);
            if long_ago {
                sends(&mut desk);
                desk.pass(SECOND * 33);
            }
            let named = if by_callee_name { &callee } else { &caller };
            assert_eq!(
                comes(&mut desk, "one@192.0.2.1", named),
                "481 INVITE to other"
            );
            assert_eq!(desk.caller("INFO", 3, "", ""), "INFO to callee");
        }
    }
}

#[test]
fn a_peer_need_not_be_sent() {
    struct Peers;
    impl Router for Peers {
        fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
            callring_testkit::route(invite, source)
        }

        fn peer_from<'a>(&'a self, _: Source<'a>) -> Option<&'a str> {
            Some("exchange")
        }
    }
    let mut desk = Desk::with(Peers);
    desk.caller("INVITE", 1, "", OFFER);
    desk.answers(CALLEE, &desk.asked(CALLEE, &Method::Invite), 200, ANSWER);
    let (_, caller) = names(&desk);
    assert_eq!(comes(&mut desk, "192.0.2.1", &caller), "INVITE to callee");
}

#[test]
fn who_takes_a_phones_place_reaches_the_other_phone() {
    for by_callee_name in [false, true] {
        let mut desk = Desk::answered();
        let (callee, caller) = names(&desk);
        let named = if by_callee_name { &callee } else { &caller };
        sends(&mut desk);
        // No route leads to the address that our Contact names.
        assert_eq!(comes(&mut desk, "192.0.2.1", named), "INVITE to callee");
        let invite = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(invite.header_named("Replaces"), Some(callee.as_str()));
        assert_eq!(invite.header_named("Require"), Some("replaces"));
        assert_eq!(invite.request_uri(), format!("sip:b@{CALLEE}"));
        let said = desk.answers(CALLEE, &invite, 200, ANSWER);
        assert_eq!(said, "ACK to callee, 200 INVITE to other");
    }
}

#[test]
fn a_call_that_is_over_is_not_replaced() {
    let mut desk = Desk::answered();
    let (_, caller) = names(&desk);
    desk.caller("BYE", 2, "", "");
    let bye = desk.asked(CALLEE, &Method::Bye);
    desk.answers(CALLEE, &bye, 200, "");
    let mut said = comes(&mut desk, "192.0.2.1", &caller);
    said += &desk.pass(SECOND * 6);
    assert!(said.contains("481 INVITE to other"), "{said}");
    // Another system's dialog is for whoever is called to judge.
    let mut desk = Desk::new();
    let foreign = "x@192.0.2.77;to-tag=1;from-tag=2;early-only";
    assert_eq!(
        comes(&mut desk, "one@192.0.2.1", foreign),
        "INVITE to callee"
    );
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(invite.header_named("Replaces"), Some(foreign));
}

#[test]
fn a_refer_names_the_dialog_that_its_target_has() {
    let mut desk = Desk::answered();
    let (callee, _) = names(&desk);
    sends(&mut desk);
    let refer = desk.asked(CALLEE, &Method::Refer);
    assert_eq!(
        refer.header_named("Refer-To"),
        Some(refer_to(&callee).as_str())
    );
}

#[test]
fn who_can_be_transferred_is_known_to_the_other() {
    for (said, expected) in [("100rel, replaces", true), ("100rel", false)] {
        let mut desk = Desk::new();
        desk.caller("INVITE", 1, &format!("Supported: {said}\r\n"), OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(invite.lists(HeaderName::Supported, "replaces"), expected);
    }
}

/// RFC 5589 7.3: who is transferred calls our Contact, which names no user.
#[test]
fn a_transfer_needs_no_user() {
    let route = |invite: &Message, source: Source<'_>| {
        callring_testkit::route(invite, source).map_err(|_| Reply::new(484))
    };
    let mut desk = Desk::with(route);
    desk.caller("INVITE", 1, "", OFFER);
    desk.answers(CALLEE, &desk.asked(CALLEE, &Method::Invite), 200, ANSWER);
    desk.caller("ACK", 1, "", "");
    let (_, caller) = names(&desk);
    sends(&mut desk);
    assert_eq!(comes(&mut desk, "192.0.2.1", &caller), "INVITE to callee");
}
