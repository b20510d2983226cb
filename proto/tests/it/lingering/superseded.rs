//! After a partition heals, the UAs and the winning owner agree on which legs exist (PROTOCOL.md
//! rule 29).

use super::*;

/// A call with two owners, of which node 0 will be superseded.
fn split_brain() -> (World, CallId) {
    let mut world = world_with(|_| {});
    let key = answered(&mut world);
    let mut phone = StrictUa::new(&world);
    phone.node = 1;
    world.split(&[0]);
    phone.run(&mut world, 2 * SECOND); // it may get a target refresh
    // Any new request shows node 0 that it still reaches endpoints.
    world.send(0, "SUBSCRIBE", "other", 1, "s", "");
    phone.run(&mut world, 16 * SECOND);
    assert_eq!(world.owners().len(), 2);
    (world, key)
}

/// Heals the partition and returns the first messages sent.
fn heal(world: &mut World) -> String {
    world.heal();
    let sent = (0..100)
        .map(|_| world.advance(100 * MS))
        .find(|sent| !sent.is_empty());
    assert_ne!(owner(world), 0);
    sent.unwrap_or_default()
}

#[test]
fn bye_at_superseded_owner_ends_only_that_leg() {
    let (mut world, key) = split_brain();
    let world = &mut world;
    assert_eq!(caller(world, 0, "BYE", 2), "200 BYE");
    signal(world, 1, key, "dial");
    callee(world, 1, "INVITE", 200);
    world.advance(60 * SECOND);
    assert_eq!(heal(world), "");
    let call = detail(world, key);
    assert_eq!(call.app_state, r#"["adopted", "adopted", "PeerBye"]"#);
    assert_eq!(call.summary.legs, 1);
}

#[test]
fn legs_of_superseded_owner_are_ended() {
    for (status, end) in [(200, "BYE"), (180, "CANCEL")] {
        let (mut world, key) = split_brain();
        let world = &mut world;
        assert_eq!(signal(world, 0, key, "dial"), "INVITE");
        callee(world, 0, "INVITE", status);
        let invite = world.latest("INVITE").message;
        for cseq in 2..9 {
            assert_eq!(caller(world, 1, "INFO", cseq), "200 INFO");
        }
        world.advance(40 * SECOND);
        assert_eq!(heal(world), end);
        assert_eq!(world.latest(end).message.call_id(), invite.call_id());
        callee(world, 1, end, 200);
        assert!(!world.advance(5 * SECOND).contains(end));
        assert_eq!(caller(world, 0, "INFO", 9), "200 INFO");
    }
}

#[test]
fn legs_of_the_only_owner_that_has_served_are_kept() {
    let (mut world, key) = split_brain();
    let world = &mut world;
    assert_eq!(signal(world, 0, key, "dial"), "INVITE");
    callee(world, 0, "INVITE", 200);
    world.advance(40 * SECOND);
    assert!(!heal(world).contains("BYE"));
    assert_eq!(detail(world, key).summary.legs, 2);
}

#[test]
fn two_owners_draw_different_numbers() {
    let (mut world, key) = split_brain();
    let drawn = world.owners().into_iter().map(|node| {
        world.signal_call(node, key, "draw");
        detail_at(&mut world, node, key)
            .app_state
            .replace(|character: char| !character.is_ascii_digit(), "")
    });
    let drawn: Vec<_> = drawn.collect();
    assert_ne!(drawn[0], drawn[1]);
}

#[test]
fn answer_prevails_over_the_side_that_has_lost_the_callers_connection() {
    use callring_proto::app::{CdrSink, Reason};
    use callring_testkit::UaConnection;

    let mut world = World::new(3);
    let apps = Apps::from(LoggingApp).cdrs([CdrSink::File]);
    world.start_with(&apps, &Replication::default());
    world.advance(5 * SECOND);
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    conn.write(&mut world, request("INVITE", "c", 1, "i", ""));
    assert_eq!(world.advance(SECOND), "180 INVITE");
    let (key, tag) = (world.key_of("c"), world.tag_line());
    world.split(&[0]);
    conn.write(&mut world, request("INFO", "c", 2, "n", &tag));
    world.signal_call(0, key, "200");
    assert!(world.advance(15 * SECOND).contains("200 INVITE"));
    conn.write(&mut world, request("ACK", "c", 1, "a", &tag));
    world.advance(20 * SECOND);
    world.heal();
    world.advance(5 * SECOND);
    conn.write(&mut world, request("BYE", "c", 3, "o", &tag));
    assert!(world.advance(SECOND).contains("200 BYE"));
    world.signal_call(0, key, str::from_utf8(Signal::HANG_UP).unwrap());
    world.advance(40 * SECOND);
    assert_eq!(world.ended.last().unwrap().outcome.reason, Reason::Hangup);
}
