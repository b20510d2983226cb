//! Callees that don't answer as they should.

use callring_proto::app::Method;

use callring_testkit::{CALLEE, Desk, OFFER};

/// Goal: nobody rings for ever, whatever a callee does. Method: one that hangs up instead of
/// answering, which RFC 3261 15 forbids it.
#[test]
fn a_callee_that_hangs_up_while_it_rings_is_followed_by_the_next() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &invite, 180, "");
    let field = |name| invite.header_named(name).expect("it is there");
    let (from, to, call_id) = (field("To"), field("From"), field("Call-ID"));
    let bye = format!(
        "BYE sip:192.0.2.1 SIP/2.0\r\nVia: SIP/2.0/UDP {CALLEE};branch=z9hG4bKearly\r\n\
         From: {from};tag=b\r\nTo: {to}\r\nCall-ID: {call_id}\r\nCSeq: 1 BYE\r\n\
         Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    );
    let said = desk.receive(CALLEE, bye.into());
    assert!(said.contains("200 BYE to callee"), "{said}");
    assert!(said.contains("INVITE to other"), "{said}");
}
