//! Edges and draining members forward new calls to members that accept them, and every request gets
//! a response (SIP.md S3.6, S6). The first two nodes are the edges.

use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::{Metadata, Role};
use callring_proto::shard::Scope;
use callring_testkit::{MS, SECOND, World, assert_has, replication};

const RING: &str = "X-Ring: 3000\n";

fn edges(index: usize, meta: &mut Metadata) {
    if index < 2 {
        meta.role = Role::Edge;
    }
}

/// Two edges that share one address.
fn pair(index: usize, meta: &mut Metadata) {
    edges(index, meta);
    if index < 2 {
        meta.sip = vec!["udp://192.0.2.50:5060".into()];
    }
}

#[test]
fn two_edges_pick_one_owner_and_relay_its_responses() {
    let mut counts = [0; 5];
    for n in 0..40 {
        let mut world = World::with_metadata(5, edges);
        let call = format!("c{n}");
        world.send(0, "INVITE", &call, 1, &call, RING);
        world.send(1, "INVITE", &call, 1, &call, RING);
        let sent = world.advance(SECOND);
        assert!(!sent.contains("482"), "{sent}");
        assert!(world.sent.iter().all(|sent| sent.node < 2), "by an edge");
        let owners = world.owners();
        assert_eq!((owners.len(), world.tag_count()), (1, 1));
        assert!(owners[0] >= 2, "an edge owns nothing");
        counts[owners[0]] += 1;
        world.send(1, "CANCEL", &call, 1, &call, "");
        let sent = world.advance(SECOND / 10);
        assert_has(&sent, &["200 CANCEL", "487 INVITE"]);
    }
    assert!(
        counts[2..].iter().all(|share| *share >= 5),
        "each gets its share: {counts:?}"
    );
}

#[test]
fn a_call_is_carried_on_through_either_edge() {
    let mut world = World::with_metadata(5, edges);
    world.send(0, "INVITE", "c1", 1, "c1", "");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    let contact = world.last().header_named("Contact").unwrap();
    assert!(contact.contains("192.0.2.100"), "the edge's: {contact}");
    let tag = world.ack(1, "c1", "a");
    world.send(1, "INFO", "c1", 2, "b", &tag);
    assert_eq!(world.advance(100 * MS), "200 INFO");
    assert_eq!(world.last_sent().node, 1);
    world.send(0, "BYE", "c1", 3, "c", &tag);
    assert_eq!(world.advance(100 * MS), "200 BYE");
    for edge in 0..2 {
        let summary = world.summary(edge);
        let has = (
            summary.calls_owned,
            summary.calls_replica,
            summary.invite_reservations,
        );
        assert_eq!(has, (0, 0, 0), "edge {edge}");
    }
}

#[test]
fn request_does_not_use_an_address_that_the_edge_no_longer_has() {
    let mut world = World::with_metadata(5, edges);
    world.send(0, "INVITE", "c1", 1, "c1", "");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    world.ack(0, "c1", "a");
    world.advance(100 * MS);
    world.change(0, |info| {
        info.meta.sip = vec!["udp://192.0.2.100:5070".into()];
    });
    let (owner, key) = (world.owners()[0], world.key_of("c1"));
    world.signal_call(owner, key, r#"{"hangup":{}}"#);
    world.advance(100 * MS);
    assert_eq!(world.latest("BYE").node, owner);
}

#[test]
fn unanswered_invite_is_resubmitted() {
    for lived in [0, 10, 1_000] {
        let mut world = World::with_metadata(5, edges);
        world.send(0, "INVITE", "c1", 1, "c1", RING);
        world.advance(MS * 3);
        let first = world.owners()[0];
        world.advance(MS * lived);
        world.kill(first);
        let sent = world.advance(5 * SECOND);
        assert!(sent.contains("200 INVITE"), "after {lived} ms: {sent}");
        assert!(!sent.contains("500"), "after {lived} ms: {sent}");
        assert!(world.total(|it| it.resubmitted_total) > 0);
        assert_ne!(world.owners(), [first]);
    }
}

#[test]
fn early_call_behind_edge_moves_to_successor() {
    let policy = replication(3, ReplicateFrom::Early);
    let mut world = World::cluster(5, Scope::Cluster, &policy, edges);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    world.advance(SECOND);
    let first = world.owners()[0];
    world.kill(first);
    let sent = world.advance(4 * SECOND);
    assert!(sent.contains("200 INVITE"), "{sent}");
    assert_eq!(world.tag_count(), 1, "the same call, not another");
}

#[test]
fn a_draining_member_takes_no_new_calls_and_keeps_its_own() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "old", 1, "old", RING);
    world.advance(SECOND);
    world.set_draining(0, true);
    world.send(0, "INVITE", "new", 1, "new", "X-Ring: 30000\n");
    let sent = world.advance(SECOND);
    assert!(sent.starts_with("180 INVITE"), "{sent}");
    assert_eq!(world.last_sent().node, 0, "by the way it came");
    assert_eq!(world.summary(0).submitted_total, 1);
    let sent = world.advance(2 * SECOND);
    assert!(sent.contains("200 INVITE"), "the old one goes on: {sent}");
    assert_eq!(world.owners().len(), 2, "at its current owner");
}

#[test]
fn new_call_gets_503_when_all_members_drain() {
    let mut world = World::new(3);
    world.set_draining(0, true);
    world.send(0, "INVITE", "new", 1, "new", RING);
    assert_eq!(world.advance(SECOND), "180 INVITE");
    assert_ne!(world.owners(), [0], "another member takes it");
    world.set_draining(1, true);
    world.set_draining(2, true);
    world.send(0, "INVITE", "newer", 1, "newer", RING);
    assert_eq!(world.advance(SECOND), "503 INVITE");
}

#[test]
fn edge_without_members_sends_503() {
    let mut world = World::with_metadata(3, edges);
    world.advance(3 * SECOND); // a new edge first waits for members
    world.set_draining(2, true);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    assert_eq!(world.advance(SECOND), "503 INVITE");
    let pause = world.last().header_named("Retry-After");
    let pause: u32 = pause.unwrap().parse().unwrap();
    assert!((5..15).contains(&pause), "{pause}");
    // The last member dies. The forwarded INVITE is rejected once it is declared down.
    world.set_draining(2, false);
    world.kill(2);
    world.send(1, "INVITE", "c2", 1, "c2", RING);
    assert_eq!(world.advance(2 * SECOND), "", "it may still answer");
    world.declare_down(2);
    let sent = world.advance(2 * SECOND);
    assert_eq!(sent, "503 INVITE", "submitted in vain");
    world.send(1, "CANCEL", "c2", 1, "c2", "");
    assert_eq!(world.advance(2 * SECOND), "", "it may only be cut off");
    world.close_port(2);
    world.send(1, "CANCEL", "c2", 1, "c2", "");
    assert_eq!(world.advance(2 * SECOND), "481 CANCEL");
}

#[test]
fn owner_sends_via_edge_that_took_over_the_address() {
    let mut world = World::with_metadata(5, pair);
    world.send(0, "INVITE", "c1", 1, "c1", "X-Hang-Up: 5000\n");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    let tag = world.ack(0, "c1", "a");
    world.advance(SECOND);
    world.kill(0);
    // The address has moved to the other edge.
    world.send(1, "INFO", "c1", 2, "b", &tag);
    assert_eq!(world.advance(SECOND), "200 INFO");
    let sent = world.advance(4 * SECOND);
    assert!(sent.starts_with("BYE"), "{sent}");
    let bye = world.last_sent();
    assert_eq!(bye.node, 1, "from the address the phone knows");
    let via = bye.message.header_named("Via").unwrap();
    assert!(via.contains("192.0.2.50:5060"), "{via}");
}

#[test]
fn responses_for_dead_edge_leave_via_the_other() {
    let mut world = World::with_metadata(5, pair);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    assert_eq!(world.advance(SECOND), "180 INVITE");
    world.kill(0);
    let sent = world.advance(3 * SECOND);
    assert!(sent.starts_with("200 INVITE"), "{sent}");
    assert_eq!(world.last_sent().node, 1);
}

#[test]
fn new_edge_does_not_reject_calls() {
    // The edge sees a member but has no metadata for it yet, so it lets the caller retransmit.
    let mut world = World::with_metadata(3, edges);
    world.change(2, |info| info.known = false);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    assert_eq!(world.advance(SECOND / 2), "", "no 503");
    world.change(2, |info| info.known = true);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    assert!(world.advance(SECOND).starts_with("180 INVITE"));
}

#[test]
fn a_member_that_falls_silent_for_a_moment_still_answers() {
    // The only member stalls during ringing, long enough to count as silent. No 503 may precede
    // its 200.
    let mut world = World::with_metadata(3, edges);
    world.send(0, "INVITE", "c1", 1, "c1", RING);
    assert_eq!(world.advance(SECOND), "180 INVITE");
    world.kill(2);
    for _ in 0..2 {
        world.send(0, "INVITE", "c1", 1, "c1", RING);
        assert_eq!(world.advance(SECOND / 2), "");
    }
    world.revive(2);
    let sent = world.advance(4 * SECOND);
    assert!(sent.starts_with("200 INVITE"), "{sent}");
}
