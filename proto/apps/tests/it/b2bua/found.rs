//! What strangers found who tried real phones' habits: one test for each.

use callring_apps::B2bua;
use callring_proto::app::{Apps, Method};
use callring_proto::sip::ResponseBuilder;

use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, SECOND, route};

/// A phone repeats the refusal of an INVITE until its ACK comes, also when the call is over.
#[test]
fn an_invite_that_was_open_at_the_end_is_acknowledged() {
    for status in [200, 487] {
        let mut desk = Desk::answered();
        assert!(
            desk.caller("INVITE", 2, "", OFFER)
                .contains("INVITE to callee")
        );
        let invite = desk.asked(CALLEE, &Method::Invite);
        desk.caller("BYE", 3, "", "");
        let bye = desk.asked(CALLEE, &Method::Bye);
        desk.answers(CALLEE, &bye, 200, "");
        let body = if status == 200 { ANSWER } else { "" };
        let said = desk.answers(CALLEE, &invite, status, body);
        assert!(said.contains("ACK to callee"), "{status}: {said}");
        let ack = desk.asked(CALLEE, &Method::Ack);
        assert_eq!(ack.cseq_number(), invite.cseq_number());
    }
}

/// RFC 3311 5.2: a refused offer changes nothing, for nobody.
#[test]
fn an_offer_that_was_refused_is_not_told_on() {
    let other = ANSWER.replace("audio 6", "audio 41200");
    let mut desk = Desk::answered();
    desk.caller("INVITE", 2, "", &OFFER.replace("4000", "4444"));
    let invite = desk.asked(CALLEE, &Method::Invite);
    let said = desk.callee("UPDATE", 9, &other);
    assert!(
        said.contains("491 UPDATE") || said.contains("500 UPDATE"),
        "{said}"
    );
    let said = desk.answers(CALLEE, &invite, 488, "");
    assert!(said.contains("488 INVITE to caller"), "{said}");
    // Neither has anything to be told.
    desk.caller("ACK", 2, "", "");
    let said = desk.pass(SECOND * 20);
    assert!(
        !said.contains("UPDATE") && !said.contains("to callee"),
        "{said}"
    );
}

/// A caller without an offer answers the callee's by PRACK, and has nothing for its ACK.
#[test]
fn an_early_answer_is_the_callees_too() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "Supported: 100rel\r\n", "");
    let invite = desk.asked(CALLEE, &Method::Invite);
    let said = desk.answers(CALLEE, &invite, 183, ANSWER);
    assert!(said.contains("183 INVITE to caller"), "{said}");
    let rseq = desk
        .newest()
        .header_named("RSeq")
        .expect("it is reliable")
        .to_owned();
    desk.caller("PRACK", 2, &format!("RAck: {rseq} 1 INVITE\r\n"), OFFER);
    let said = desk.answers(CALLEE, &invite, 200, ANSWER);
    assert!(said.contains("ACK to callee"), "{said}");
    assert!(desk.asked(CALLEE, &Method::Ack).body().starts_with(b"v=0"));
}

/// Whoever refuses to agree anew is there all the same.
#[test]
fn a_phone_that_refuses_the_question_keeps_its_call() {
    let apps = Apps::from(B2bua::new(route)).session_expires(Some(90));
    let mut desk = Desk::running(apps);
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &invite, 200, ANSWER);
    desk.caller("ACK", 1, "", "");
    for _ in 0..5 {
        desk.pass(SECOND * 46);
        for who in [CALLER, CALLEE] {
            let asked = desk.asked(who, &Method::Invite);
            let said = desk.answers(who, &asked, 488, "");
            assert!(!said.contains("BYE"), "{said}");
        }
    }
    assert!(!desk.pass(SECOND * 5).contains("BYE"));
}

/// A phone that takes its question back can ask another one at once.
#[test]
fn a_reinvite_that_is_taken_back_is_taken_back_there_too() {
    let mut desk = Desk::answered();
    desk.caller("INVITE", 2, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    let said = desk.caller("CANCEL", 2, "", "");
    assert_eq!(said, "200 CANCEL to caller, 487 INVITE to caller");
    // RFC 3261 9.1: not before it was heard of.
    assert_eq!(desk.answers(CALLEE, &invite, 180, ""), "CANCEL to callee");
    let cancel = desk.asked(CALLEE, &Method::Cancel);
    assert_eq!(cancel.branch(), invite.branch());
    desk.answers(CALLEE, &cancel, 200, "");
    assert_eq!(desk.answers(CALLEE, &invite, 487, ""), "ACK to callee");
    let said = desk.caller("INVITE", 3, "", OFFER);
    assert!(said.contains("INVITE to callee"), "{said}");
}

/// A phone that hears of an INVITE when everybody has given it up does not ring for ever.
#[test]
fn who_rings_for_nobody_is_told_so() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    desk.caller("CANCEL", 1, "", "");
    desk.pass(SECOND * 70);
    let said = desk.answers(CALLEE, &invite, 180, "");
    assert_eq!(said, "CANCEL to callee");
    assert_eq!(desk.newest().branch(), invite.branch());
    assert_eq!(desk.answers(CALLEE, &invite, 487, ""), "ACK to callee");
}

/// Whatever a phone asks is answered before it gives up, also if the other one says nothing.
#[test]
fn a_question_that_is_ignored_has_an_answer() {
    let mut desk = Desk::answered();
    assert_eq!(desk.caller("INFO", 2, "", ""), "INFO to callee");
    let said = desk.pass(SECOND * 30);
    assert!(said.contains("504 INFO to caller"), "{said}");
}

/// Who is at the phone after a transfer is said by an UPDATE without a description.
#[test]
fn a_new_identity_is_told_on() {
    let who = "P-Asserted-Identity: <sip:carol@192.0.2.9>\r\n";
    let mut desk = super::identity::desk([true, true]);
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    let answer = ResponseBuilder::new(&invite, 200)
        .to_tag("b")
        .contact(format!("<sip:b@{CALLEE}>"))
        .header("Allow", "INVITE, ACK, BYE, CANCEL, UPDATE")
        .body("application/sdp", ANSWER.as_bytes());
    desk.receive(CALLEE, answer.build().expect("a response"));
    desk.caller("ACK", 1, "", "");
    assert_eq!(desk.caller("UPDATE", 2, who, ""), "UPDATE to callee");
    let update = desk.asked(CALLEE, &Method::Update);
    let told = update.header_named("P-Asserted-Identity");
    assert_eq!(told, Some("<sip:carol@192.0.2.9>"));
    assert_eq!(
        desk.answers(CALLEE, &update, 200, ""),
        "200 UPDATE to caller"
    );
    assert_eq!(desk.caller("UPDATE", 3, "", ""), "200 UPDATE to caller");
}

/// An offer that is answered for the callee while it rings is the callee's to know afterwards.
#[test]
fn an_early_change_is_told_when_the_callee_has_answered() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "Supported: 100rel\r\n", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &invite, 183, ANSWER);
    let rseq = desk
        .newest()
        .header_named("RSeq")
        .expect("it is reliable")
        .to_owned();
    desk.caller("PRACK", 2, &format!("RAck: {rseq} 1 INVITE\r\n"), "");
    let moved = OFFER.replace("1 1 IN", "1 2 IN").replace("4000", "40200");
    assert_eq!(desk.caller("UPDATE", 3, "", &moved), "200 UPDATE to caller");
    desk.answers(CALLEE, &invite, 200, "");
    desk.caller("ACK", 1, "", "");
    desk.pass(SECOND * 5);
    let told = desk.asked(CALLEE, &Method::Invite);
    assert_ne!(told.branch(), invite.branch());
    assert!(told.body().windows(5).any(|port| port == b"40200"));
}

#[test]
fn a_message_inside_a_call_is_passed_on() {
    let mut desk = Desk::answered();
    assert_eq!(desk.caller("MESSAGE", 2, "", "hello"), "MESSAGE to callee");
    let message = desk.asked(CALLEE, &Method::Message);
    assert_eq!(message.body(), b"hello");
    assert_eq!(
        desk.answers(CALLEE, &message, 200, ""),
        "200 MESSAGE to caller"
    );
}

/// A recorder's metadata (RFC 7866 9.1), to a phone that has not said what it allows.
#[test]
fn an_update_without_an_offer_stays_one() {
    let mut desk = Desk::answered();
    let rest = "Content-Type: application/rs-metadata+xml\r\nContent-Length: 4\r\n\r\n<r/>";
    assert_eq!(desk.callee_says("UPDATE", 9, rest), "UPDATE to caller");
    let update = desk.asked(CALLER, &Method::Update);
    assert_eq!(
        desk.answers(CALLER, &update, 200, ""),
        "200 UPDATE to callee"
    );
}
