//! Goal: two legs are one call: answers, refusals, requests and ends pass from one to the other,
//! and targets are tried in turn. Method: one shard without sockets; this test is both phones.

mod early;
mod found;
mod identity;
mod logins;
mod peers;
mod redirects;
pub(crate) mod registered;
mod reinvite;
mod relayed;
mod transfer;
mod trunks;
mod vanished;

use callring_proto::app::{Message, Method, TaskError, TaskOutcome};
use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, OTHER, SECOND};

#[test]
fn what_is_the_calls_passes_and_what_is_the_legs_does_not() {
    let mut desk = Desk::new();
    let extra = "X-Account: 7\r\nRecord-Route: <sip:p;lr>\r\nSupported: 100rel, foo\r\n";
    let said = desk.caller("INVITE", 1, extra, OFFER);
    assert_eq!(said, "INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(invite.header_named("X-Account"), Some("7"));
    assert_eq!(
        invite.header_named("From").unwrap().split(';').next(),
        Some("\"A\" <sip:a@192.0.2.9>")
    );
    assert_eq!(invite.header_named("To"), Some("<sip:ivr@192.0.2.1>"));
    assert_eq!(invite.header_named("Max-Forwards"), Some("69"));
    assert_eq!(invite.header_named("Record-Route"), None);
    assert_ne!(invite.header_named("Supported"), Some("100rel, foo"));
    assert_eq!(invite.body(), OFFER.as_bytes());
    let said = desk.answers(CALLEE, &invite, 183, ANSWER);
    assert!(said.starts_with("183 INVITE to caller"), "{said}");
    // Early media goes reliably where the caller can.
    let ringing = desk.newest();
    assert_eq!(ringing.header_named("X-Said"), Some("by the callee"));
    assert_eq!(ringing.header_named("Require"), Some("100rel"));
    assert_ne!(
        ringing.header_named("Contact"),
        Some("<sip:b@192.0.2.20:5080>")
    );
}

#[test]
fn a_route_says_which_fields_pass() {
    let mut desk = Desk::new();
    let extra = "X-Secret-Id: 7\r\nx-secret: 8\r\ns: hush\r\nX-Trunk: one\r\nX-Sec: 9\r\n";
    desk.caller("INVITE", 1, extra, OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    for (name, expected) in [
        ("X-Secret-Id", None),
        ("X-Secret", None),
        ("Subject", None),
        ("X-Sec", Some("9")),
        ("X-Trunk", Some("seven")),
    ] {
        assert_eq!(invite.header_named(name), expected, "{name}");
    }
    let trunks = invite.fields().filter(|one| one.name_text == "X-Trunk");
    assert_eq!(
        trunks.count(),
        1,
        "what is added takes the place of what came"
    );
}

/// Goal: a call that a route sends back here is refused the second time, not the seventieth.
/// Method: what leaves for the node's own address comes in there.
#[test]
fn who_is_called_back_here_hears_of_the_loop() {
    let mut desk = Desk::new();
    desk.caller_of("me", "INVITE", 1, "", OFFER);
    let here = "192.0.2.1:5060";
    let invite = desk.asked(here, &Method::Invite);
    assert_eq!(invite.request_uri(), "sip:me@192.0.2.1");
    let said = desk.receive(here, invite.bytes().clone());
    assert_eq!(said, "482 INVITE to other");
    let refusal = desk.newest();
    let said = desk.receive(here, refusal.bytes().clone());
    assert_eq!(said, "ACK to other, 482 INVITE to caller");
}

#[test]
fn one_side_ends_what_both_have() {
    let mut desk = Desk::answered();
    assert_eq!(
        desk.caller("BYE", 2, "", ""),
        "200 BYE to caller, BYE to callee"
    );
    let bye = desk.asked(CALLEE, &Method::Bye);
    desk.answers(CALLEE, &bye, 200, "");
    desk.is_empty();
    let mut desk = Desk::answered();
    assert_eq!(
        desk.callee("BYE", 1, ""),
        "200 BYE to callee, BYE to caller"
    );
    let bye = desk.asked(CALLER, &Method::Bye);
    desk.answers(CALLER, &bye, 200, "");
    desk.is_empty();
}

#[test]
fn a_target_that_fails_is_followed_by_the_next() {
    for (status, goes_on) in [
        (503, true),
        (500, true),
        (480, true),
        (486, false),
        (603, false),
    ] {
        let mut desk = Desk::new();
        desk.caller("INVITE", 1, "", OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        let said = desk.answers(CALLEE, &invite, status, "");
        let expected = if goes_on {
            "ACK to callee, INVITE to other".to_owned()
        } else {
            format!("ACK to callee, {status} INVITE to caller")
        };
        assert_eq!(said, expected);
        if goes_on {
            let invite = desk.asked(OTHER, &Method::Invite);
            assert_eq!(invite.request_uri(), format!("sip:ivr@{OTHER}"));
            let said = desk.answers(OTHER, &invite, 200, ANSWER);
            assert_eq!(said, "ACK to other, 200 INVITE to caller");
        }
    }
}

/// Goal: a target that is silent costs the caller seconds, and its phone does not ring on once
/// another one is called. Method: the first says nothing for 4 seconds, then 180.
#[test]
fn a_silent_target_is_followed_by_the_next() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    let said = desk.pass(SECOND * 9 / 2);
    assert!(said.ends_with("INVITE to other"), "{said}");
    assert_eq!(desk.answers(CALLEE, &invite, 180, ""), "CANCEL to callee");
    let cancel = desk.asked(CALLEE, &Method::Cancel);
    desk.answers(CALLEE, &cancel, 200, "");
    desk.answers(CALLEE, &invite, 487, "");
    let invite = desk.asked(OTHER, &Method::Invite);
    let said = desk.answers(OTHER, &invite, 200, ANSWER);
    assert_eq!(said, "ACK to other, 200 INVITE to caller");
}

#[test]
fn a_dead_target_is_followed_by_the_next_and_the_caller_is_told_the_best_refusal() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    // It rings for twenty seconds, dead or not.
    let said = desk.pass(SECOND * 21);
    assert!(said.ends_with("INVITE to other"), "{said}");
    let invite = desk.asked(OTHER, &Method::Invite);
    let said = desk.answers(OTHER, &invite, 503, "");
    assert_eq!(said, "ACK to other, 408 INVITE to caller"); // RFC 3261 16.7
    // The dead one wakes up: it is told that nobody wants it any more.
    let late = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(desk.answers(CALLEE, &late, 180, ""), "CANCEL to callee");
    assert_eq!(
        desk.answers(CALLEE, &late, 200, ANSWER),
        "ACK to callee, BYE to callee"
    );
    // After the ACK it says nothing more by itself: the BYE must not be lost.
    assert!(desk.pass(SECOND).contains("BYE to callee"));
    let bye = desk.asked(CALLEE, &Method::Bye);
    assert_eq!(desk.answers(CALLEE, &bye, 200, ""), "");
    assert!(!desk.pass(SECOND * 10).contains("BYE"));
    desk.is_empty();
}

/// A call whose route is asked for, and what became of it.
fn asked(outcome: TaskOutcome) -> (Desk, String) {
    let mut desk = Desk::new();
    let said = desk.caller_of("asked", "INVITE", 1, "X-Account: 7\r\n", OFFER);
    assert_eq!(said, "", "it waits for the answer");
    let said = desk.outside(outcome);
    (desk, said)
}

#[test]
fn a_route_that_lies_elsewhere_is_asked_for() {
    let answer = |text: &str| Ok(text.to_owned().into());
    let check = |outcome: TaskOutcome, expected: &str| {
        let shown = format!("{outcome:?}");
        assert_eq!(asked(outcome).1, expected, "{shown}");
    };
    let other = format!(r#"{{"to":["sip:x@{OTHER}"],"ring_timeout_s":3}}"#);
    check(answer(&other), "INVITE to other");
    check(answer(r#"{"refuse":486}"#), "486 INVITE to caller");
    // What says nothing leaves it to the route.
    check(answer("{}"), "INVITE to callee");
    check(answer("[1"), "INVITE to callee");
    check(answer(r#"{"refuse":200}"#), "INVITE to callee");
    check(answer(r#"{"two":["sip:x@192.0.2.1"]}"#), "INVITE to callee");
    check(Err(TaskError::TimedOut), "INVITE to callee");

    let (mut desk, _) = asked(answer(&other));
    assert_eq!(
        desk.asked(OTHER, &Method::Invite).request_uri(),
        format!("sip:x@{OTHER}")
    );
    let said = desk.pass(SECOND * 4);
    assert!(
        said.contains("408 INVITE to caller"),
        "it rings for three seconds: {said}"
    );
    let (desk, _) = asked(answer(r#"{"refuse":480,"reason":"Gone Fishing"}"#));
    assert_eq!(desk.newest().reason(), "Gone Fishing");
    let payload = &desk.tasks[0].task.payload;
    let json = payload.iter().position(|byte| *byte == b'{').expect("JSON");
    let question: serde_json::Value = serde_json::from_slice(&payload[json..]).expect("JSON");
    let expected = serde_json::json!({
        "method": "INVITE",
        "uri": "sip:asked@192.0.2.1",
        "from": "sip:a@192.0.2.9",
        "to": "sip:asked@192.0.2.1",
        "call_id": "c",
        "source": "192.0.2.9",
        "peer": "carrier",
        "headers": [["Contact", "<sip:a@192.0.2.9:5070>"], ["X-Account", "7"]],
    });
    assert_eq!(question, expected);
}

#[test]
fn a_caller_that_hangs_up_while_its_route_is_asked_for_is_not_dialled_for() {
    let mut desk = Desk::new();
    desk.caller_of("asked", "INVITE", 1, "", OFFER);
    let said = desk.caller_of("asked", "CANCEL", 1, "", "");
    assert_eq!(said, "200 CANCEL to caller, 487 INVITE to caller");
    assert_eq!(desk.outside(Ok("{}".into())), "");
    desk.caller_of("asked", "ACK", 1, "", "");
    desk.is_empty();
}

#[test]
fn a_target_without_an_address_is_passed_over() {
    let mut desk = Desk::new();
    let said = desk.caller_of("name", "INVITE", 1, "", OFFER);
    assert_eq!(said, "INVITE to callee");
}

#[test]
fn who_may_not_is_told_at_once() {
    let mut desk = Desk::new();
    assert_eq!(
        desk.caller_of("nobody", "INVITE", 1, "", OFFER),
        "404 INVITE to caller"
    );
}

#[test]
fn a_caller_that_hangs_up_before_the_answer_takes_the_callee_along() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(
        desk.answers(CALLEE, &invite, 180, ""),
        "180 INVITE to caller"
    );
    let said = desk.caller("CANCEL", 1, "", "");
    assert_eq!(
        said,
        "200 CANCEL to caller, 487 INVITE to caller, CANCEL to callee"
    );
    let cancel = desk.asked(CALLEE, &Method::Cancel);
    desk.answers(CALLEE, &cancel, 200, "");
    assert_eq!(desk.answers(CALLEE, &invite, 487, ""), "ACK to callee");
    desk.is_empty();
}

#[test]
fn what_one_asks_the_other_is_asked_once() {
    let mut desk = Desk::answered();
    let hold = OFFER.replace("m=audio 4000", "m=audio 4002");
    assert_eq!(desk.caller("INVITE", 2, "", &hold), "INVITE to callee");
    let asked = desk.asked(CALLEE, &Method::Invite);
    let port = |one: &Message| String::from_utf8_lossy(one.body()).contains("m=audio 4002");
    assert!(port(&asked) && asked.to_tag() == Some("b"));
    // Repeated, it is not asked again.
    assert_eq!(desk.caller("INVITE", 2, "", &hold), "");
    let said = desk.answers(CALLEE, &asked, 200, &ANSWER.replace("audio 6", "audio 8"));
    assert_eq!(said, "ACK to callee, 200 INVITE to caller");
    assert!(String::from_utf8_lossy(desk.newest().body()).contains("audio 8"));
    desk.caller("ACK", 2, "", "");
    // The other way round, and one that is refused: both sides stay as they were.
    assert_eq!(desk.callee("INFO", 1, ""), "INFO to caller");
    let info = desk.asked(CALLER, &Method::Info);
    assert_eq!(desk.answers(CALLER, &info, 200, ""), "200 INFO to callee");
    assert_eq!(desk.callee("INVITE", 2, &hold), "INVITE to caller");
    let asked = desk.asked(CALLER, &Method::Invite);
    let said = desk.answers(CALLER, &asked, 488, "");
    assert_eq!(said, "ACK to caller, 488 INVITE to callee");
    assert_eq!(
        desk.caller("BYE", 3, "", ""),
        "200 BYE to caller, BYE to callee"
    );
}

/// What the callee tells of the REFER it was sent last.
fn notify(desk: &mut Desk, cseq: u32, state: &str, line: &str) -> String {
    let refer = desk.asked(CALLEE, &Method::Refer).cseq_number();
    let fields = format!(
        "Event: refer;id={refer}\r\nSubscription-State: {state}\r\n\
         Content-Type: message/sipfrag\r\nContent-Length: {}\r\n\r\n{line}",
        line.len()
    );
    desk.callee_says("NOTIFY", cseq, &fields)
}

/// The newest NOTIFY to the caller, answered: its state and its line.
fn told(desk: &mut Desk) -> (String, String) {
    let notify = desk.asked(CALLER, &Method::Notify);
    desk.answers(CALLER, &notify, 200, "");
    let state = notify
        .header_named("Subscription-State")
        .unwrap_or_default();
    let state = state.split(';').next().unwrap_or_default().to_owned();
    let line = String::from_utf8_lossy(notify.body()).trim().to_owned();
    (state, line)
}

// Method: the caller refers the callee; its NOTIFYs come back, the last of another REFER even
// before that REFER's answer.
#[test]
fn a_refer_passes_and_its_outcome_comes_back() {
    let mut desk = Desk::answered();
    let refer = "Refer-To: <sip:c@192.0.2.77>\r\nReferred-By: <sip:a@192.0.2.9>\r\n";
    assert_eq!(desk.caller("REFER", 2, refer, ""), "REFER to callee");
    let asked = desk.asked(CALLEE, &Method::Refer);
    assert_eq!(asked.header_named("Refer-To"), Some("<sip:c@192.0.2.77>"));
    assert_eq!(asked.header_named("Referred-By"), Some("<sip:a@192.0.2.9>"));
    let said = desk.answers(CALLEE, &asked, 202, "");
    assert_eq!(said, "202 REFER to caller, NOTIFY to caller");
    let trying = ("active".to_owned(), "SIP/2.0 100 Trying".to_owned());
    assert_eq!(told(&mut desk), trying);
    let said = notify(&mut desk, 1, "active;expires=60", "SIP/2.0 100 Trying");
    assert_eq!(said, "200 NOTIFY to callee");
    let said = notify(
        &mut desk,
        2,
        "terminated;reason=noresource",
        "SIP/2.0 200 OK",
    );
    assert_eq!(said, "200 NOTIFY to callee, NOTIFY to caller");
    let ok = ("terminated".to_owned(), "SIP/2.0 200 OK".to_owned());
    assert_eq!(told(&mut desk), ok);
    // One that is refused, and one whose end is known first.
    assert_eq!(desk.caller("REFER", 3, refer, ""), "REFER to callee");
    let asked = desk.asked(CALLEE, &Method::Refer);
    assert_eq!(desk.answers(CALLEE, &asked, 603, ""), "603 REFER to caller");
    assert_eq!(desk.caller("REFER", 4, refer, ""), "REFER to callee");
    let asked = desk.asked(CALLEE, &Method::Refer);
    let said = notify(
        &mut desk,
        3,
        "terminated;reason=noresource",
        "SIP/2.0 486 Busy",
    );
    assert_eq!(said, "200 NOTIFY to callee");
    desk.answers(CALLEE, &asked, 202, "");
    desk.pass(SECOND);
    let busy = ("terminated".to_owned(), "SIP/2.0 486 Busy".to_owned());
    assert_eq!(told(&mut desk), busy);
    desk.caller("BYE", 5, "", "");
    let bye = desk.asked(CALLEE, &Method::Bye);
    desk.answers(CALLEE, &bye, 200, "");
    desk.is_empty();
}

// Method: neither the first INVITE nor a later one has a description; the offers are in the 200s.
#[test]
fn an_offer_in_a_200_is_answered_by_the_others_ack() {
    let mut desk = Desk::new();
    assert!(
        desk.caller("INVITE", 1, "", "")
            .ends_with("INVITE to callee")
    );
    let asked = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(asked.body(), b"");
    // An offer in a reliable 183 would want its answer before the caller has one.
    assert_eq!(asked.header_named("Supported"), Some("timer"));
    let said = desk.answers(CALLEE, &asked, 200, OFFER);
    assert_eq!(said, "200 INVITE to caller", "no ACK without an answer");
    assert_eq!(desk.newest().body(), OFFER.as_bytes());
    assert_eq!(
        desk.answers(CALLEE, &asked, 200, OFFER),
        "",
        "nor at a repetition"
    );
    assert_eq!(desk.caller("ACK", 1, "", ANSWER), "ACK to callee");
    assert_eq!(desk.asked(CALLEE, &Method::Ack).body(), ANSWER.as_bytes());
    assert_eq!(desk.answers(CALLEE, &asked, 200, OFFER), "ACK to callee");
    let said = desk.callee("INVITE", 1, "");
    assert_eq!(said, "INVITE to caller");
    let asked = desk.asked(CALLER, &Method::Invite);
    let again = OFFER.replace("m=audio 4000", "m=audio 4002");
    let said = desk.answers(CALLER, &asked, 200, &again);
    assert_eq!(said, "200 INVITE to callee");
    let answer = ANSWER.replace("m=audio 6", "m=audio 8");
    assert_eq!(desk.callee("ACK", 1, &answer), "ACK to caller");
    let ack = desk.asked(CALLER, &Method::Ack);
    assert!(String::from_utf8_lossy(ack.body()).contains("m=audio 8"));
    assert_eq!(
        desk.caller("BYE", 2, "", ""),
        "200 BYE to caller, BYE to callee"
    );
    let bye = desk.asked(CALLEE, &Method::Bye);
    desk.answers(CALLEE, &bye, 200, "");
    desk.is_empty();
}

// Method: the caller says nothing any more once it was answered.
#[test]
fn a_callee_whose_offer_nobody_answers_is_let_go() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", "");
    let asked = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &asked, 200, OFFER);
    let said = desk.pass(SECOND * 33);
    let at = |what: &str| said.find(what).unwrap_or_else(|| panic!("{what}: {said}"));
    assert!(at("ACK to callee") < at("BYE to callee"));
    at("BYE to caller");
    desk.is_empty();
}

/// Goal: why a call ended is told on: a phone that shows missed calls goes by it (RFC 3326).
#[test]
fn the_last_words_of_one_phone_reach_the_other() {
    const REASON: &str = "SIP;cause=200;text=\"Call completed elsewhere\"";
    let extra = format!("Reason: {REASON}\r\nX-Secret: 7\r\n");
    let said = |message: &Message| {
        assert_eq!(message.header_named("Reason"), Some(REASON));
        assert_eq!(message.header_named("X-Secret"), None);
    };
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    // RFC 3261 9.1: the CANCEL waits until something was heard.
    assert_eq!(
        desk.caller("CANCEL", 1, &extra, ""),
        "200 CANCEL to caller, 487 INVITE to caller"
    );
    assert_eq!(desk.answers(CALLEE, &invite, 180, ""), "CANCEL to callee");
    said(&desk.asked(CALLEE, &Method::Cancel));
    let mut desk = Desk::answered();
    desk.caller("BYE", 2, &extra, "");
    said(&desk.asked(CALLEE, &Method::Bye));
    let mut desk = Desk::answered();
    desk.callee_says("BYE", 1, &format!("{extra}Content-Length: 0\r\n\r\n"));
    said(&desk.asked(CALLER, &Method::Bye));
}
