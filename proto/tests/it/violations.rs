//! The test kit's protocol checks detect violations.

use bytes::Bytes;
use callring_proto::sip::Message;
use callring_testkit::{SECOND, StrictUa, World, assert_has, request, response};

// The observer's own tests cover each rule.
#[test]
fn a_world_reports_its_traffic_to_the_observer() {
    let mut world = World::new(1);
    let tag = world.establish("");
    world.assert_conforms();

    world.send(0, "ACK", "c", 7, "stray", &tag);
    assert_has(&world.violations().concat(), &["AckCSeqWrong"]);
}

/// Adds a message to what node 0 has sent.
fn forge(world: &mut World, bytes: Bytes) {
    let mut sent = world.last_sent().clone();
    sent.message = Message::parse(bytes).unwrap();
    world.sent.push(sent);
}

// The node is dead, and the test writes its messages.
#[test]
fn strict_ua_detects_each_violation() {
    let check = |fault: &str, requests: &[(&str, u32)], status: Option<u16>| {
        let mut world = World::new(1);
        world.establish("");
        world.kill(0);
        let mut ua = StrictUa::new(&world);
        for (method, cseq) in requests {
            let request = request(method, "c", *cseq, &cseq.to_string(), "To-tag: fc\n");
            let bytes = request.tag(world.tag_of("c")).bytes();
            forge(&mut world, bytes);
        }
        if requests.is_empty() {
            ua.send(&mut world, "UPDATE", "", "");
        }
        if let Some(status) = status {
            let update = request("UPDATE", "c", 2, "ua2", &world.tag_line()).parsed();
            forge(&mut world, response(&update, status, "", ""));
        }
        ua.run(&mut world, 33 * SECOND);
        assert_has(&ua.violations(&world).concat(), &[fault]);
    };
    check("acknowledges no INVITE", &[("ACK", 9)], None);
    check("out of order", &[("INFO", 9), ("INFO", 8)], None);
    check("follows the end", &[("BYE", 8), ("INFO", 9)], None);
    check("precedes an ACK", &[("INVITE", 8), ("INVITE", 9)], None);
    check("got no ACK", &[("INVITE", 8)], None);
    check("got no response", &[], None);
    check("has no Retry-After", &[], Some(500));
    check("is unexpected", &[], Some(481));
}
