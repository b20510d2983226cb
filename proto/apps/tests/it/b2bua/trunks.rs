//! Trunk interoperability: forwarding of ISUP, SIPREC and unknown option tags, offerless INVITEs
//! and rejected offers.

use callring_proto::app::{Message, Method};
use callring_proto::sip::dialog::sdp_of;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, SECOND, response};

const ISUP: &str = "application/isup;version=itu-t92+";

/// Responds from the callee with a body of this type.
fn respond(
    shard: &mut B2buaFixture,
    request: &Message,
    status: u16,
    extra: &str,
    kind: &str,
) -> String {
    let mut headers = format!("To-tag: b\nContact: <sip:b@{CALLEE}>\nContent-Type: {kind}\n");
    if !extra.is_empty() {
        headers += &format!("Require: 100rel\n{extra}");
    }
    let body = if kind == ISUP { "\x09\x14" } else { ANSWER };
    shard.receive(CALLEE, response(request, status, &headers, body))
}

/// The RAck line for the reliable response that the caller has received.
fn rack(shard: &B2buaFixture) -> String {
    let sent = shard.sent_to(CALLER);
    let rseq = sent.iter().find_map(|message| message.header_named("RSeq"));
    format!("RAck: {} 1 INVITE\r\n", rseq.expect("a reliable 183"))
}

#[test]
fn unknown_bodies_and_extensions_are_forwarded() {
    let mut shard = B2buaFixture::new();
    let extra = format!("Require: siprec, timer\r\nContent-Type: {ISUP}\r\n");
    let invite = shard.request("INVITE", 1, &extra).body("iam");
    assert_eq!(shard.receive(CALLER, invite.bytes()), "INVITE to callee");
    let invite = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(
        (invite.content_type(), invite.body()),
        (Some(ISUP), &b"iam"[..])
    );
    assert_eq!(invite.require().collect::<Vec<_>>(), ["siprec"]);
    assert_eq!(
        shard.respond(CALLEE, &invite, 200, OFFER),
        "200 INVITE to caller",
        "the caller has made no offer, and answers this one"
    );
    shard.caller("ACK", 1, "", ANSWER);
    // In-dialog requests may require only what the initial INVITE required.
    let again = "Require: siprec\r\n";
    assert_eq!(shard.caller("INFO", 2, again, ""), "INFO to callee");
    let info = shard.last_request(CALLEE, &Method::Info);
    assert_eq!(info.require().collect::<Vec<_>>(), ["siprec"]);
    let other = "Require: other\r\n";
    assert_eq!(shard.caller("INFO", 3, other, ""), "420 INFO to caller");
}

#[test]
fn sdp_answer_is_combined_with_an_isup_body() {
    for supported in ["", "Supported: 100rel\r\n"] {
        let mut shard = B2buaFixture::new();
        let invite = shard.dial(supported, OFFER);
        respond(&mut shard, &invite, 183, "RSeq: 1", "application/sdp");
        shard.reply(CALLEE, &Method::Prack, 200, "");
        if !supported.is_empty() {
            let rack = rack(&shard);
            assert_eq!(shard.caller("PRACK", 2, &rack, ""), "200 PRACK to caller");
        }
        respond(&mut shard, &invite, 200, "", ISUP);
        let answers = shard.sent_to(CALLER);
        let answer = answers.last().expect("a 200");
        assert_eq!(answer.status(), Some(200));
        if supported.is_empty() {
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
fn isup_release_is_forwarded_in_bye() {
    let mut shard = B2buaFixture::answered();
    let rest =
        format!("Reason: Q.850;cause=16\r\nContent-Type: {ISUP}\r\nContent-Length: 3\r\n\r\nrel");
    let sent = shard.callee_raw("BYE", 2, &rest);
    assert!(sent.contains("BYE to caller"), "{sent}");
    let bye = shard.last_request(CALLER, &Method::Bye);
    assert_eq!((bye.content_type(), bye.body()), (Some(ISUP), &b"rel"[..]));
    assert_eq!(bye.header_named("Reason"), Some("Q.850;cause=16"));
}

/// The first reliable response to an offerless INVITE must carry an offer (RFC 3261 13.2.1).
#[test]
fn offerless_invite_requiring_100rel_gets_no_180_without_sdp() {
    for (extra, expected) in [
        ("Require: 100rel\r\n", ""),
        ("Supported: 100rel\r\n", "180 INVITE to caller"),
    ] {
        let mut shard = B2buaFixture::new();
        let invite = shard.dial(extra, "");
        assert_eq!(shard.respond(CALLEE, &invite, 180, ""), expected);
        let sent = shard.sent_to(CALLER);
        assert!(
            sent.iter()
                .all(|message| message.header_named("RSeq").is_none())
        );
        let sent = shard.respond(CALLEE, &invite, 200, OFFER);
        assert_eq!(sent, "200 INVITE to caller");
    }
}

/// A 488 to our offer leads to a full renegotiation, and a 491 to a later retry.
#[test]
fn rejected_sdp_update_is_renegotiated_or_retried() {
    for (status, expected) in [(488, "INVITE to callee"), (491, "")] {
        let mut shard = B2buaFixture::new();
        let extra = "Supported: 100rel\r\nAllow: INVITE, UPDATE\r\n";
        let invite = shard.dial(extra, OFFER);
        respond(&mut shard, &invite, 183, "RSeq: 1", "application/sdp");
        let rack = rack(&shard);
        shard.reply(CALLEE, &Method::Prack, 200, "");
        shard.caller("PRACK", 2, &rack, "");
        let other = ANSWER
            .replace("audio 6", "audio 7")
            .replace("b 5 1", "b 5 2");
        shard.respond(CALLEE, &invite, 200, &other);
        shard.caller("ACK", 1, "", "");
        shard.advance(SECOND / 100);
        assert_eq!(shard.reply(CALLER, &Method::Update, status, ""), expected);
        assert_eq!(shard.caller("INFO", 3, "", ""), "INFO to callee");
        shard.reply(CALLEE, &Method::Info, 200, "");
        if status == 491 {
            assert_eq!(shard.advance(SECOND * 2), "");
            assert!(shard.advance(SECOND * 3).starts_with("UPDATE to caller"));
        }
    }
}
