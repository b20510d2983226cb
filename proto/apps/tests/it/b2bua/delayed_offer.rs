//! An INVITE without SDP whose callee makes its offer in a reliable provisional response, and the
//! conversion of an UPDATE without SDP.

use callring_apps::routing::{Plan, Router};
use callring_proto::app::{Message, Method, Reply, Source};
use callring_proto::sip::HeaderName;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, SECOND, response};

const TAG: &str = "To-tag: b\nContact: <sip:b@192.0.2.20:5080>\n";

#[test]
fn offer_in_a_reliable_183_is_answered_from_the_callers_prack() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("Supported: 100rel\r\n", "");
    assert!(invite.lists(HeaderName::Supported, "100rel"));
    let reliable = format!("{TAG}Require: 100rel\nRSeq: 1\n");
    let sent = shard.receive(CALLEE, response(&invite, 183, &reliable, OFFER));
    assert_eq!(sent, "183 INVITE to caller", "no PRACK without an answer");
    let rack = format!(
        "RAck: {} 1 INVITE\r\n",
        shard.last_sent().header_named("RSeq").unwrap()
    );
    assert!(!shard.advance(SECOND).contains("PRACK"));
    let sent = shard.caller("PRACK", 2, &rack, ANSWER);
    assert_eq!(sent, "200 PRACK to caller, PRACK to callee");
    assert_eq!(shard.last_sent().body(), ANSWER.as_bytes());
    shard.reply(CALLEE, &Method::Prack, 200, "");
    let sent = shard.respond(CALLEE, &invite, 200, OFFER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    assert_eq!(
        shard.caller("ACK", 1, "", "") + &shard.advance(SECOND * 5),
        ""
    );
}

struct Trusting;

impl Router for Trusting {
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        callring_testkit::route(invite, source)
    }

    fn trusts_caller(&self, _: &Message, _: Source<'_>) -> bool {
        true
    }

    fn trusts_target(&self, _: &str) -> bool {
        true
    }
}

#[test]
fn connected_line_update_reaches_a_phone_without_update() {
    let mut shard = B2buaFixture::with(Trusting);
    let invite = shard.dial("", OFFER);
    let extra = format!("{TAG}Allow: INVITE, ACK, BYE\n");
    shard.receive(CALLEE, response(&invite, 200, &extra, ANSWER));
    shard.caller("ACK", 1, "", "");
    let identity = "P-Asserted-Identity: <sip:122@example.com>\r\n";
    assert_eq!(shard.caller("UPDATE", 2, identity, ""), "INVITE to callee");
    let reinvite = shard.last_sent().clone();
    assert_eq!(reinvite.body(), OFFER.as_bytes());
    assert!(reinvite.header_named("P-Asserted-Identity").is_some());
    let sent = shard.respond(CALLEE, &reinvite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 UPDATE to caller");
    assert_eq!(shard.last_sent().body(), b"");
}
