//! Goal: what carriers and recorders say to each other gets through, though nobody here knows it.
//! Method: as in the file above; bodies and option tags that mean nothing to this program.

use callring_proto::app::{Message, Method};
use callring_proto::sip::ResponseBuilder;
use callring_proto::sip::dialog::sdp_of;

use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, SECOND};

const ISUP: &str = "application/isup;version=itu-t92+";

/// The callee answers with this body.
fn says(desk: &mut Desk, request: &Message, status: u16, extra: &str, kind: &str) -> String {
    let contact = format!("<sip:b@{CALLEE}>");
    let mut reply = ResponseBuilder::new(request, status)
        .to_tag("b")
        .contact(contact.as_str());
    if let Some((name, value)) = extra.split_once(": ") {
        reply = reply.header("Require", "100rel").header(name, value);
    }
    let body: &[u8] = if kind == ISUP {
        b"\x09\x14"
    } else {
        ANSWER.as_bytes()
    };
    let bytes = reply.body(kind, body).build().expect("a response");
    desk.receive(CALLEE, bytes)
}

/// The caller's INVITE with this body.
fn calls(desk: &mut Desk, extra: &str, body: &str) -> String {
    let invite = format!(
        "INVITE sip:ivr@192.0.2.1 SIP/2.0\r\nVia: SIP/2.0/UDP {CALLER};branch=z9hG4bK1\r\n\
         From: <sip:a@192.0.2.9>;tag=a\r\nTo: <sip:ivr@192.0.2.1>\r\nCall-ID: c\r\n\
         CSeq: 1 INVITE\r\nMax-Forwards: 70\r\nContact: <sip:a@{CALLER}>\r\n{extra}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    desk.receive(CALLER, invite.into())
}

#[test]
fn bodies_and_extensions_are_the_callees_to_know() {
    let mut desk = Desk::new();
    let extra = format!("Require: siprec, timer\r\nContent-Type: {ISUP}\r\n");
    assert_eq!(calls(&mut desk, &extra, "iam"), "INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(
        (invite.content_type(), invite.body()),
        (Some(ISUP), &b"iam"[..])
    );
    assert_eq!(invite.require().collect::<Vec<_>>(), ["siprec"]);
    assert_eq!(
        desk.answers(CALLEE, &invite, 200, OFFER),
        "200 INVITE to caller",
        "the caller has made no offer, and answers this one"
    );
    desk.caller("ACK", 1, "", ANSWER);
    // And inside the call: what the peer required at its beginning, and nothing else.
    let again = "Require: siprec\r\n";
    assert_eq!(desk.caller("INFO", 2, again, ""), "INFO to callee");
    let info = desk.asked(CALLEE, &Method::Info);
    assert_eq!(info.require().collect::<Vec<_>>(), ["siprec"]);
    let other = "Require: other\r\n";
    assert_eq!(desk.caller("INFO", 3, other, ""), "420 INFO to caller");
}

#[test]
fn an_answer_goes_beside_what_a_trunk_says() {
    for able in ["", "Supported: 100rel\r\n"] {
        let mut desk = Desk::new();
        desk.caller("INVITE", 1, able, OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        says(&mut desk, &invite, 183, "RSeq: 1", "application/sdp");
        let prack = desk.asked(CALLEE, &Method::Prack);
        desk.answers(CALLEE, &prack, 200, "");
        if !able.is_empty() {
            let rack = desk.newest().header_named("RSeq").map(str::to_owned);
            let rack = rack.or_else(|| {
                let sent = desk.said_to(CALLER);
                sent.iter()
                    .find_map(|one| one.header_named("RSeq").map(str::to_owned))
            });
            let rack = format!("RAck: {} 1 INVITE\r\n", rack.expect("a reliable 183"));
            assert_eq!(desk.caller("PRACK", 2, &rack, ""), "200 PRACK to caller");
        }
        says(&mut desk, &invite, 200, "", ISUP);
        let answers = desk.said_to(CALLER);
        let answer = answers.last().expect("a 200");
        assert_eq!(answer.status(), Some(200));
        if able.is_empty() {
            assert_eq!(sdp_of(answer), ANSWER.as_bytes());
            assert!(answer.body().windows(2).any(|part| part == b"\x09\x14"));
        } else {
            assert_eq!(
                (answer.content_type(), answer.body()),
                (Some(ISUP), &b"\x09\x14"[..])
            );
        }
    }
}

#[test]
fn a_release_reaches_the_other_trunk() {
    let mut desk = Desk::answered();
    let rest =
        format!("Reason: Q.850;cause=16\r\nContent-Type: {ISUP}\r\nContent-Length: 3\r\n\r\nrel");
    let said = desk.callee_says("BYE", 2, &rest);
    assert!(said.contains("BYE to caller"), "{said}");
    let bye = desk.asked(CALLER, &Method::Bye);
    assert_eq!((bye.content_type(), bye.body()), (Some(ISUP), &b"rel"[..]));
    assert_eq!(bye.header_named("Reason"), Some("Q.850;cause=16"));
}

/// Goal: the first reliable response to an INVITE without an offer has one (RFC 3261 13.2.1).
#[test]
fn who_wants_an_offer_in_what_is_reliable_hears_no_ringing_without_one() {
    for (extra, expected) in [
        ("Require: 100rel\r\n", ""),
        ("Supported: 100rel\r\n", "180 INVITE to caller"),
    ] {
        let mut desk = Desk::new();
        desk.caller("INVITE", 1, extra, "");
        let invite = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(desk.answers(CALLEE, &invite, 180, ""), expected);
        let said = desk.said_to(CALLER);
        assert!(said.iter().all(|one| one.header_named("RSeq").is_none()));
        let said = desk.answers(CALLEE, &invite, 200, OFFER);
        assert_eq!(said, "200 INVITE to caller");
    }
}

/// Goal: who refuses the other one's description is asked for its own; who is busy is told later.
#[test]
fn a_phone_that_would_not_be_told_is_asked() {
    for (status, expected) in [(488, "INVITE to callee"), (491, "")] {
        let mut desk = Desk::new();
        desk.caller(
            "INVITE",
            1,
            "Supported: 100rel\r\nAllow: INVITE, UPDATE\r\n",
            OFFER,
        );
        let invite = desk.asked(CALLEE, &Method::Invite);
        says(&mut desk, &invite, 183, "RSeq: 1", "application/sdp");
        let sent = desk.said_to(CALLER);
        let rseq = sent
            .iter()
            .find_map(|one| one.header_named("RSeq"))
            .expect("a reliable 183");
        let prack = desk.asked(CALLEE, &Method::Prack);
        desk.answers(CALLEE, &prack, 200, "");
        desk.caller("PRACK", 2, &format!("RAck: {rseq} 1 INVITE\r\n"), "");
        let other = ANSWER
            .replace("audio 6", "audio 7")
            .replace("b 5 1", "b 5 2");
        desk.answers(CALLEE, &invite, 200, &other);
        desk.caller("ACK", 1, "", "");
        desk.pass(SECOND / 100);
        let update = desk.asked(CALLER, &Method::Update);
        assert_eq!(desk.answers(CALLER, &update, status, ""), expected);
        assert_eq!(desk.caller("INFO", 3, "", ""), "INFO to callee");
        let info = desk.asked(CALLEE, &Method::Info);
        desk.answers(CALLEE, &info, 200, "");
        if status == 491 {
            assert_eq!(desk.pass(SECOND * 2), "");
            assert!(desk.pass(SECOND * 3).starts_with("UPDATE to caller"));
        }
    }
}
