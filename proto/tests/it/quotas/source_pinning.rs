//! Source pinning: captured tags cannot hijack a call, but a UA that has moved keeps its call.

use callring_proto::base::quota::{Quotas, SourcePinning};
use callring_testkit::{CALLER, SECOND, request, response};

use super::{ATTACKER, CARRIER, exchange, hang_up, in_dialog, try_call, world};

#[test]
fn a_request_from_elsewhere_is_served_only_if_the_old_address_is_silent() {
    for (answers, want) in [
        (true, "403 INFO"),
        (false, "OPTIONS, OPTIONS, OPTIONS, 200 INFO"),
    ] {
        let mut world = world(3, |_| {});
        assert!(try_call(&mut world, (CALLER, 0), "c"));
        world.advance(60 * SECOND);
        let stolen = in_dialog(&world, "INFO", "c", 1_000_000);
        assert_eq!(exchange(&mut world, (ATTACKER, 1), &stolen), "OPTIONS");
        let req = world.latest("OPTIONS");
        assert_eq!(req.to, CALLER.parse().unwrap());
        if answers {
            world.respond(2, &req.message, 405, "To-tag: t", "");
        }
        assert_eq!(world.advance(3 * SECOND), want);
        hang_up(&mut world, (CALLER, 0), "c"); // with a lower CSeq than the attacker's
    }
}

#[test]
fn pinning_policy_decides_allowed_sources() {
    type Change = fn(&mut Quotas);
    let other = "100.2.2.2:5070";
    let unpinned: Change = |it| it.unpinned.push(0);
    let anywhere: Change = |it| it.pins.push(("carrier".into(), SourcePinning::None));
    let pinned: Change = |it| it.pins.push(("carrier".into(), SourcePinning::Source));
    let table: [(&str, &str, Change, &str); 6] = [
        (CALLER, "192.0.2.9:6000", |_| {}, "200 INFO"),
        (CALLER, ATTACKER, unpinned, "200 INFO"),
        (CARRIER, other, |_| {}, "200 INFO"),
        (CARRIER, ATTACKER, |_| {}, "403 INFO"),
        (CARRIER, ATTACKER, anywhere, "200 INFO"),
        (CARRIER, other, pinned, "OPTIONS"),
    ];
    for (first, then, change, want) in table {
        let mut world = world(1, change);
        assert!(try_call(&mut world, (first, 0), "c"));
        let info = in_dialog(&world, "INFO", "c", 2);
        let sent = exchange(&mut world, (then, 0), &info);
        assert_eq!(sent, want, "{first} {then}");
    }
}

#[test]
fn replay_or_ack_from_elsewhere_does_not_redirect() {
    for caller in [CALLER, CARRIER] {
        let mut world = world(1, |_| {});
        let invite = request("INVITE", "c", 1, "b;rport", "X-Ring: 1000\n").sent_by(caller);
        assert_eq!(exchange(&mut world, (caller, 0), &invite), "180 INVITE");
        world.packet_from(ATTACKER, 0, invite.bytes());
        assert_eq!(world.advance(SECOND / 10), "OPTIONS");
        let answer = response(&world.sent[1].message, 200, "To-tag: t", "");
        world.packet_from(caller, 0, answer);
        assert_eq!(world.advance(SECOND), "200 INVITE");
        let ack = in_dialog(&world, "ACK", "c", 1).sdp("v=0\r\n");
        exchange(&mut world, (ATTACKER, 0), &ack);
        let sent = world.advance(SECOND);
        assert_eq!(sent, "200 INVITE", "it still waits for its ACK");
        assert!(world.sent.iter().all(|sent| sent.to.to_string() == caller));
    }
}
