//! Requests of a callee in an early dialog.

use callring_apps::b2bua::B2bua;
use callring_proto::cluster::policy::Replication;
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, MS, OFFER, Request, SECOND, World, request, route,
};

/// RFC 3261 15 forbids a callee to send BYE in an early dialog. The call must move on regardless.
#[test]
fn bye_from_ringing_callee_tries_the_next_target() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    shard.respond(CALLEE, &invite, 180, "");
    let bye = Request::from_callee(CALLEE, &invite, "BYE", 1).contact("");
    let sent = shard.receive(CALLEE, bye.bytes());
    assert!(sent.contains("200 BYE to callee"), "{sent}");
    assert!(sent.contains("INVITE to other"), "{sent}");
}

/// One side of a partition has the answer, and the other relays an INFO in the early dialog.
#[test]
fn bye_that_a_request_in_the_early_dialog_has_overtaken_is_sent_again() {
    // The other side's call still rings at the heal, or has timed out.
    for heals_after in [SECOND, 25 * SECOND] {
        let mut world = World::with_apps(2, |_| B2bua::new(route).into());
        let (uri, contact) = (
            "sip:one@192.0.2.1",
            "To-tag: b\nContact: <sip:b@192.0.2.20>\n",
        );
        world.datagram(0, request("INVITE", "c", 1, "i", "").uri(uri).sdp(OFFER));
        world.advance(100 * MS);
        let invite = world.latest("INVITE");
        world.respond_on_flow(&invite, 180, contact, "");
        world.advance(SECOND);
        world.split(&[0]);
        world.respond_on_flow(&invite, 200, contact, ANSWER);
        world.advance(100 * MS);
        world.ack(0, "c", "a");
        let mut relay = |node, method, cseq, status| {
            let request = Request::from_callee(CALLEE, &invite.message, method, cseq);
            world.packet_from(CALLEE, node, request.bytes());
            world.advance(SECOND);
            let relayed = world.latest(method);
            world.respond_on_flow(&relayed, status, "", "");
            relayed.message.cseq_number()
        };
        let used = relay(1, "INFO", 1, 200);
        assert!(relay(0, "BYE", 2, 500) < used);
        world.advance(heals_after);
        world.heal();
        world.advance(5 * SECOND);
        let bye = world.latest("BYE").message;
        assert_eq!(bye.call_id(), "c");
        assert!(bye.cseq_number() > used, "{heals_after:?}");
    }
}

/// The former owner reports its state before it relays the 2xx, so no state can still want the leg.
#[test]
fn late_answer_to_a_node_that_has_returned_is_ended_at_once() {
    let mut world = World::new(3);
    world.start_with(&B2bua::new(route).into(), &Replication::default());
    world.advance(3 * SECOND);
    let contact = "To-tag: b\nContact: <sip:b@192.0.2.20>\n";
    let invite = request("INVITE", "c", 1, "i", "").uri("sip:one@192.0.2.1");
    world.datagram(0, invite.sdp(OFFER));
    world.advance(100 * MS);
    let first = world.latest("INVITE");
    world.respond_on_flow(&first, 180, contact, "");
    world.advance(SECOND);
    world.split(&[0]);
    world.advance(SECOND);
    let second = world.latest("INVITE");
    assert_ne!(second.message.call_id(), first.message.call_id());
    world.respond_on_flow(&second, 200, contact, ANSWER);
    world.advance(100 * MS);
    world.ack(second.node, "c", "a");
    world.advance(SECOND);
    world.heal();
    world.advance(SECOND);
    world.respond_on_flow(&first, 200, contact, ANSWER);
    let sent = world.advance(100 * MS);
    assert!(sent.starts_with("ACK, BYE"), "{sent}");
    assert_eq!(world.last().call_id(), first.message.call_id());
}
