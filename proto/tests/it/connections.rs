//! Each message is written to a connection once, even if frames between its member and the call's
//! owner are lost (FLOWS.md F1.2). UAs connect to an edge, and their streams are split at random
//! points.

use callring_proto::cluster::view::{Metadata, Role};
use callring_proto::sip::Message;
use callring_testkit::{MS, SECOND, UaConnection, World, request};

fn edge(index: usize, meta: &mut Metadata) {
    if index == 0 {
        meta.role = Role::Edge;
    }
}

/// A UA that has just written its INVITE to the edge. `seed` determines where its stream is split.
fn invited(seed: u8, extra: &str) -> (World, UaConnection) {
    let mut world = World::with_metadata(4, edge);
    let mut conn = UaConnection::tcp(&mut world, 0, seed);
    conn.write(&mut world, request("INVITE", "c1", 1, "i", extra));
    (world, conn)
}

/// A UA that has just written its ACK, and the `To-tag` line of its dialog.
fn established(extra: &str) -> (World, UaConnection, String) {
    let (mut world, mut conn) = invited(1, extra);
    world.advance(100 * MS);
    let tag = world.tag_line();
    conn.write(&mut world, request("ACK", "c1", 1, "a", &tag));
    (world, conn, tag)
}

fn field<'m>(message: &'m Message, name: &str) -> &'m str {
    message.header_named(name).expect("the header exists")
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn a_call_over_tcp_is_answered_and_ended() {
    for seed in 0..50 {
        let (mut world, mut conn) = invited(seed, "");
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let answer = world.last();
        assert!(field(answer, "Via").starts_with("SIP/2.0/TCP "));
        let contact = "<sip:192.0.2.100:5060;transport=tcp>";
        assert_eq!(field(answer, "Contact"), contact, "the edge's, with TCP");
        let tag = world.tag_line();
        // Pipelined requests: each waits for the response to the previous one.
        let methods = (1..).zip(["ACK", "INFO", "INFO", "BYE"]);
        let inside =
            methods.map(|(cseq, method)| request(method, "c1", cseq, &format!("p{cseq}"), &tag));
        conn.write(
            &mut world,
            inside.map(|it| it.to_string()).collect::<String>(),
        );
        let sent = world.advance(SECOND);
        assert_eq!(sent, "200 INFO, 200 INFO, 200 BYE", "{seed}");
        assert_eq!(world.advance(100 * SECOND), "", "nothing is sent twice");
    }
}

#[test]
fn lost_frames_are_relayed_again() {
    let (mut world, mut conn) = invited(1, "");
    world.lose(0);
    assert_eq!(world.advance(SECOND), "200 INVITE", "the UA sent it once");
    let tag = world.tag_line();
    conn.write(&mut world, request("ACK", "c1", 1, "a", &tag));
    world.advance(100 * MS);
    conn.write(&mut world, request("BYE", "c1", 2, "b", &tag));
    // A lookup tries other members for a while; those frames are lost too.
    for _ in 0..300 {
        world.lose(0);
        assert_eq!(world.advance(MS), "");
        world.lose(0);
    }
    assert_eq!(world.advance(SECOND), "200 BYE");
    assert!(world.owners().is_empty());
}

/// A BYE takes effect even if the UA closes its connection right after it.
#[test]
fn bye_before_close_is_processed() {
    let (mut world, mut conn, tag) = established("");
    world.advance(100 * MS);
    conn.write(&mut world, request("BYE", "c1", 2, "b", &tag));
    world.lose(0);
    conn.close(&mut world);
    assert_eq!(world.advance(2 * SECOND), "", "the connection is closed");
    assert!(world.owners().is_empty(), "the call has ended");
    let lost = world.summary(0).sip_rejected;
    assert!(lost.contains(&("flow_lost".into(), 1)), "{lost:?}");
}

/// Our request is retransmitted inside the cluster until its response arrives, but written once.
#[test]
fn lost_response_is_relayed_again() {
    let (mut world, mut conn, _) = established("X-Hang-Up: 1000\n");
    assert_eq!(world.advance(1_100 * MS), "BYE");
    conn.respond(&mut world, 200, "");
    world.lose(0);
    let sent = world.advance(100 * SECOND);
    assert_eq!(sent, "", "the BYE is not written again");
    assert!(world.owners().is_empty());
}

/// A rejection is retransmitted inside the cluster until its ACK arrives, but written once.
#[test]
fn rejection_is_written_once() {
    for lose in [false, true] {
        let (mut world, mut conn) = invited(1, "X-Refuse: 486\n");
        assert_eq!(world.advance(100 * MS), "486 INVITE");
        let tag = world.tag_line();
        assert_eq!(world.advance(3 * SECOND), "", "no ACK yet");
        conn.write(&mut world, request("ACK", "c1", 1, "i", &tag));
        if lose {
            world.lose(0);
        }
        assert_eq!(world.advance(7 * SECOND), "");
        let open: u64 = (0..4).map(|node| world.summary(node).transactions).sum();
        assert_eq!(open, 0, "the ACK has come through, lost at first: {lose}");
    }
}

/// A UA that retransmits on a stream gets the response again.
#[test]
fn retransmission_on_stream_gets_response_again() {
    let (mut world, mut conn, tag) = established("");
    for _ in 0..3 {
        conn.write(&mut world, request("INFO", "c1", 2, "b", &tag));
        assert_eq!(world.advance(SECOND), "200 INFO");
    }
}

/// A call survives the end of the caller's connection.
#[test]
fn the_call_goes_on_over_another_connection() {
    let (mut world, conn, tag) = established("");
    world.advance(100 * MS);
    conn.close(&mut world);
    let mut next = UaConnection::tcp(&mut world, 1, 2);
    next.write(&mut world, request("INFO", "c1", 2, "b", &tag));
    assert_eq!(world.advance(SECOND), "200 INFO");
    assert_eq!(world.last_sent().node, 1);
    // Our requests use the new connection.
    world.signal(1, "INFO");
    assert_eq!(world.advance(100 * MS), "INFO");
    assert_eq!(world.last_sent().node, 1);
    let via = field(world.last(), "Via").to_owned();
    assert!(via.starts_with("SIP/2.0/TCP 192.0.2.101:5060;"), "{via}");
}

/// A request waits indefinitely for the UA's next connection without ending the call (FLOWS.md
/// F4.4). The connection closes or its member dies, with the call active or hibernated.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn request_waits_for_next_connection() {
    for case in 0..4 {
        let (mut world, conn, tag) = established("");
        world.advance(if case % 2 == 0 { 100 * MS } else { 60 * SECOND });
        if case < 2 {
            conn.close(&mut world);
        } else {
            world.crash(0);
        }
        world.signal(1, "UPDATE");
        assert_eq!(world.advance(200 * SECOND), "", "{case}");
        let mut next = UaConnection::tcp(&mut world, 1, 2);
        next.write(&mut world, request("INFO", "c1", 2, "b", &tag));
        let sent = world.advance(SECOND);
        assert!(
            sent.contains("200 INFO") && sent.contains("UPDATE"),
            "{case} {sent}"
        );
        next.respond(&mut world, 200, "");
        assert_eq!(world.advance(100 * SECOND), "", "{case}");
        next.write(&mut world, request("BYE", "c1", 3, "c", &tag));
        assert_eq!(world.advance(SECOND), "200 BYE");
    }
}

/// An INFO that may have been delivered is not re-sent (FLOWS.md F5.2). Its outcome is reported as
/// unknown, and the call stays up.
#[test]
fn non_idempotent_request_is_not_resent() {
    let (mut world, conn, tag) = established("");
    world.advance(100 * MS);
    world.signal(1, "INFO");
    assert_eq!(world.advance(100 * MS), "INFO");
    conn.close(&mut world);
    world.advance(SECOND);
    let mut next = UaConnection::tcp(&mut world, 1, 2);
    next.write(&mut world, request("INFO", "c1", 2, "b", &tag));
    assert_eq!(world.advance(100 * SECOND), "200 INFO");
    assert_eq!(world.owners().len(), 1);
}

/// A caller that disconnects before the answer gets a short time to return (FLOWS.md F5.3).
#[test]
fn disconnected_caller_stops_ringing() {
    let (mut world, conn) = invited(1, "X-Ring: 59000\n");
    assert_eq!(world.advance(SECOND), "180 INVITE");
    conn.close(&mut world);
    world.advance(9 * SECOND);
    assert_eq!(world.owners().len(), 1);
    // The wait for the ACK of the 487 times out.
    world.advance(36 * SECOND);
    assert!(world.owners().is_empty());
}
