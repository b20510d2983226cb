//! A member that was cut off does not serve an INVITE that it has held, because the caller may have
//! been served elsewhere (SIP.md S3.8).

use callring_proto::cluster::wire::{Frame, ReservationResult, Verdict, Verdicts};
use callring_testkit::{ANSWER, MS, OFFER, SECOND, UaConnection, World, member, request};

const DIAL: &str = "X-Dial: sip:b@192.0.2.20:5080\n";

/// Cuts node 0 off from the other members. The caller still reaches it.
fn isolate(world: &mut World) {
    for other in [1, 2] {
        world.cut(0, other);
        world.cut(other, 0);
    }
}

/// Returns the labels of the messages that node 0 has sent, other than its probes for contact.
fn sent_by_first(world: &World) -> Vec<String> {
    let sent = world.sent.iter().filter(|sent| sent.node == 0);
    let labels = sent.map(callring_testkit::Sent::label);
    labels.filter(|label| label != "OPTIONS").collect()
}

#[test]
fn invite_that_was_served_elsewhere_does_not_ring_again() {
    // The INVITE arrives early in the isolation, or shortly before the member continues alone.
    for (call, after) in [("c1", 0), ("c2", 1), ("c3", 9)] {
        let mut world = World::early(3);
        world.establish("");
        world.sent.clear();
        isolate(&mut world);
        world.advance(SECOND * after);
        world.send(0, "INVITE", call, 1, "j", DIAL);
        world.advance(500 * MS);
        world.send(1, "INVITE", call, 1, "j", DIAL);
        let sent = world.advance(SECOND * 20);
        assert!(sent.contains("100 INVITE"), "{call}: {sent}");
        assert_eq!(sent_by_first(&world), [""; 0], "{call}");
    }
}

#[test]
fn retransmission_is_served_once_the_member_continues_alone() {
    let mut world = World::new(3);
    world.kill(1);
    world.kill(2);
    for wait in [500, 1_000, 2_000, 4_000, 8_000] {
        world.send(0, "INVITE", "c1", 1, "i", "");
        assert_eq!(world.advance(MS * wait), "");
    }
    world.send(0, "INVITE", "c1", 1, "i", "");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
}

#[test]
fn held_invite_on_a_connection_gets_503() {
    let mut world = World::new(3);
    isolate(&mut world);
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    conn.write(&mut world, request("INVITE", "c1", 1, "i", ""));
    assert_eq!(world.advance(SECOND * 20), "503 INVITE");
}

#[test]
fn invite_is_served_after_a_short_isolation() {
    let mut world = World::new(3);
    isolate(&mut world);
    world.send(0, "INVITE", "c1", 1, "i", "");
    assert_eq!(world.advance(SECOND), "");
    world.heal();
    assert_eq!(world.advance(400 * MS), "200 INVITE");
}

#[test]
fn ringing_call_that_the_others_have_ended_is_not_answered() {
    let mut world = World::new(3);
    world.send(0, "INVITE", "c1", 1, "i", "X-Ring: 6000\n");
    assert_eq!(world.advance(SECOND), "180 INVITE");
    isolate(&mut world);
    let sent = world.advance(SECOND * 30);
    assert!(
        sent.starts_with("500 INVITE") && !sent.contains("200"),
        "{sent}"
    );
    assert_eq!(sent_by_first(&world), ["180 INVITE"]);
    assert_eq!(world.tag_count(), 1);
}

/// The replicas receive the record of the answer, and the owner never learns that (SIP.md S3.9).
#[test]
fn answer_of_the_other_side_outlasts_the_500_of_the_owner() {
    let mut world = World::new(3);
    world.send(0, "INVITE", "c", 1, "i", "X-Ring: 0\n");
    assert!((0..100).any(|_| world.advance(MS / 20) == "180 INVITE"));
    world.cut(1, 0);
    world.cut(2, 0);
    world.advance(20 * MS);
    isolate(&mut world);
    assert!((0..100).any(|_| world.advance(100 * MS).contains("200 INVITE")));
    let tag = world.ack(1, "c", "a");

    // Only contact after the owner's return counts (PROTOCOL.md rule 39).
    world.advance(SECOND * 10);
    assert!((0..200).any(|_| world.advance(100 * MS).contains("OPTIONS")));
    let probe = world.latest("OPTIONS");
    world.respond_on_flow(&probe, 200, "", "");
    world.advance(SECOND * 25);
    assert_eq!(sent_by_first(&world), ["180 INVITE", "500 INVITE"]);
    world.send(0, "ACK", "c", 1, "i", &tag);
    world.heal();
    assert!(!world.advance(SECOND * 5).contains("BYE"));
    assert_eq!(world.owners().len(), 1);
    world.send(0, "BYE", "c", 2, "b", &tag);
    assert!(world.advance(SECOND).contains("200 BYE"));
}

/// A standby member forwards new calls, and serves them itself only if no other member can.
#[test]
fn invite_that_could_not_be_forwarded_is_not_served() {
    let mut world = World::with_metadata(3, |at, meta| meta.admission_weight = [0, 100, 100][at]);
    isolate(&mut world);
    world.send(0, "INVITE", "c1", 1, "i", "");
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    conn.write(&mut world, request("INVITE", "c2", 1, "j", ""));
    world.advance(SECOND * 20);
    assert_eq!(sent_by_first(&world), ["503 INVITE"]);
    assert_eq!(world.last().call_id(), "c2");
}

/// The owner absorbs the copy without a response, so the ingress keeps it (SIP.md S3.6).
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn minority_starts_no_call_from_a_copy_that_it_has_relayed() {
    // The Call-ID determines whether the minority has a replica.
    for (nth, other) in (0..8).flat_map(|nth| (1..4).map(move |other| (nth, other))) {
        let (mut world, call) = (World::early(5), format!("c{nth}"));
        world.send(4, "INVITE", &call, 1, "i", "");
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        world.ack(4, &call, "a");
        world.advance(SECOND);
        world.send(0, "INVITE", &call, 1, "i", "");
        assert_eq!(world.advance(SECOND * 4), "");
        world.split(&[0, other]);
        world.advance(SECOND * 15);
        world.heal();
        world.advance(SECOND * 5);
        world.sent.retain(|sent| !sent.message.is_request());
        assert_eq!(world.tag_count(), 1, "{call} with node {other}");
    }
}

#[test]
fn cancel_that_reaches_the_other_side_takes_effect_after_the_heal() {
    for (nth, (owner, other)) in [(4, 0), (0, 4)].repeat(6).into_iter().enumerate() {
        let (mut world, call) = (World::early(5), format!("c{nth}"));
        world.split(&[0, 1]);
        world.advance(SECOND * 15);
        world.send(owner, "INVITE", &call, 1, "i", "X-Ring: 60000\n");
        assert_eq!(world.advance(SECOND), "180 INVITE");
        world.send(other, "CANCEL", &call, 1, "i", "");
        assert_eq!(world.advance(SECOND), "", "{call}");
        world.heal();
        world.advance(SECOND * 3);
        world.send(other, "CANCEL", &call, 1, "i", "");
        let sent = world.advance(100 * MS);
        assert!(sent.contains("487 INVITE"), "{call}: {sent}");
        world.send(other, "CANCEL", "unknown", 1, "j", "");
        assert_eq!(world.advance(100 * MS), "481 CANCEL");
    }
}

/// The other members have forgotten the reservation by the time that the INVITE is read.
#[test]
fn invite_in_the_buffer_of_a_long_stall_is_not_served() {
    for timers_after in [0, 100_000] {
        let mut world = World::new(3);
        world.freeze(0);
        world.send(0, "INVITE", "c", 1, "i", "");
        world.advance(500 * MS);
        world.send(1, "INVITE", "c", 1, "i", "");
        assert_eq!(world.advance(300 * MS), "200 INVITE");
        let tag = world.ack(1, "c", "a");
        world.send(1, "BYE", "c", 2, "b", &tag);
        assert_eq!(world.advance(SECOND * 70), "200 BYE");
        world.thaw(0, (timers_after, 1), |_| {});
        assert_eq!(world.advance(SECOND * 5), "");
    }
}

/// A proxy has tried another node with another branch, and that call has ended.
#[test]
fn invite_in_the_buffer_is_not_served_after_a_proxy_has_failed_over() {
    for timers_after in [0, 100_000] {
        let mut world = World::new(3);
        world.freeze(0);
        world.send(0, "INVITE", "c", 1, "first", "");
        world.advance(2 * SECOND);
        world.send(1, "INVITE", "c", 1, "second", "");
        assert_eq!(world.advance(300 * MS), "200 INVITE");
        let tag = world.ack(1, "c", "a");
        world.send(1, "BYE", "c", 2, "b", &tag);
        assert_eq!(world.advance(6 * SECOND), "200 BYE");

        world.thaw(0, (timers_after, 1), |_| {});
        assert_eq!(world.advance(5 * SECOND), "");
    }
}

/// An arbiter misses the outcome of a call, and the owner fails when the call is long forgotten.
#[test]
fn arbiter_that_was_cut_off_sends_no_500_for_a_forgotten_call() {
    for nodes in [2, 3] {
        let mut world = World::new(nodes);
        world.send(1, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
        // The owner must find node 0 silent before it answers, because the caller ignores probes.
        assert_eq!(world.advance(800 * MS), "180 INVITE");
        for other in 1..nodes {
            world.cut(0, other);
            world.cut(other, 0);
        }
        assert!((0..30).any(|_| world.advance(100 * MS).contains("200 INVITE")));
        let tag = world.ack(1, "c", "a");
        world.send(1, "BYE", "c", 2, "b", &tag);
        world.advance(SECOND);
        // The other members forget the transaction without a message to node 0.
        world.freeze(0);
        world.advance(SECOND * 40);
        world.thaw(0, (0, 1), |_| {});
        world.heal();
        world.advance(SECOND * 45);
        world.remove(1);
        let sent = world.advance(SECOND * 30);
        assert!(!sent.contains("500"), "{nodes} nodes: {sent}");
    }
}

/// One of two members loses its network before its 180 leaves, and the other serves the caller.
#[test]
fn ringing_call_that_was_replaced_is_not_answered_after_the_heal() {
    for away in [25, 60] {
        let mut world = World::new(2);
        let ring = "X-Ring: 65000\n";
        world.send(0, "INVITE", "c", 1, "i", ring);
        world.advance(10 * MS);
        world.split(&[0]);
        world.advance(SECOND * 12);
        world.send(1, "INVITE", "c", 1, "i", "");
        assert!((0..30).any(|_| world.advance(100 * MS).contains("200 INVITE")));
        world.ack(1, "c", "a");
        world.advance(SECOND * (away - 13));
        world.heal();
        world.advance(SECOND * 60);
        assert!(
            !sent_by_first(&world).contains(&"200 INVITE".into()),
            "{away}"
        );
        assert_eq!(world.owners().len(), 1, "{away}");
    }
}

/// The arbiter notices no gap, because it expects no reply while the outcome is lost.
#[test]
fn arbiter_that_lost_the_outcome_sends_no_500_for_a_forgotten_call() {
    let mut world = World::new(3);
    world.send(1, "INVITE", "c", 1, "i", "X-Ring: 1000\n");
    assert_eq!(world.advance(900 * MS), "180 INVITE");
    world.cut(1, 0);
    assert!((0..30).any(|_| world.advance(10 * MS).contains("200 INVITE")));
    let tag = world.ack(1, "c", "a");
    world.advance(100 * MS);
    world.heal();
    world.send(1, "BYE", "c", 2, "b", &tag);
    world.advance(SECOND * 80);
    world.remove(1);
    let sent = world.advance(SECOND * 30);
    assert!(!sent.contains("500"), "{sent}");
}

#[test]
fn caller_that_has_rung_for_long_gets_500_when_the_owner_fails() {
    let mut world = World::new(3);
    world.send(1, "INVITE", "c", 1, "i", "X-Ring: 65000\n");
    let before = world.advance(SECOND * 55);
    assert!(before.ends_with("180 INVITE"), "{before}");
    world.remove(1);
    let sent = world.advance(SECOND * 5);
    assert!(sent.contains("500 INVITE"), "{sent}");
}

#[test]
fn ringing_call_ends_when_its_caller_acknowledges_the_500_of_the_other_side() {
    for mut world in [World::new(2), World::early(2)] {
        world.send(0, "INVITE", "c", 1, "i", "X-Ring: 20000\n");
        assert_eq!(world.advance(SECOND), "180 INVITE");
        let tag = world.tag_line();
        world.split(&[0]);
        world.send(0, "ACK", "c", 1, "i", &tag);
        world.advance(SECOND);
        world.heal();
        world.advance(SECOND * 40);
        assert!(!sent_by_first(&world).contains(&"200 INVITE".into()));
    }
}

/// The INVITE may be the retransmission of one that the majority serves.
#[test]
fn minority_starts_no_call_while_its_links_flap() {
    let mut world = World::new(5);
    let cut = |world: &mut World| {
        for (one, other) in [0, 1]
            .into_iter()
            .flat_map(|from| (2..5).map(move |to| (from, to)))
        {
            world.cut(one, other);
            world.cut(other, one);
        }
        world.advance(SECOND * 3);
    };
    world.establish("");
    cut(&mut world);
    world.heal();
    world.advance(SECOND * 3);
    cut(&mut world);
    world.send(0, "INVITE", "dropped", 1, "j", "");
    assert_eq!(world.advance(SECOND), "");
    world.advance(SECOND * 10);
    world.send(0, "INVITE", "served", 1, "k", "");
    assert_eq!(world.advance(400 * MS), "200 INVITE");
}

/// Unlike an INVITE, a request in a dialog cannot start a second call.
#[test]
fn bye_that_arrives_during_a_short_isolation_is_relayed_without_a_retransmission() {
    let mut world = World::new(3);
    let tag = world.establish("");
    let ingress = (world.owners()[0] + 1) % 3;
    for other in (0..3).filter(|other| *other != ingress) {
        world.cut(ingress, other);
        world.cut(other, ingress);
    }
    world.advance(400 * MS);
    world.send(ingress, "BYE", "c", 2, "b", &tag);
    assert!(!world.advance(400 * MS).contains("BYE"));
    world.uncut();
    assert!(world.advance(SECOND * 2).contains("200 BYE"));
}

/// Lets node 1 object to a ringing call of node 0, in favour of a call of node `owner`. The callee
/// then answers. Returns what the endpoints are sent.
fn object_while_ringing(call: &str, owner: usize) -> String {
    let contact = "To-tag: b\nContact: <sip:b@192.0.2.20>\n";
    let mut world = World::early(2);
    world.datagram(0, request("INVITE", call, 1, "i", DIAL).sdp(OFFER));
    world.advance(100 * MS);
    let invite = world.latest("INVITE");
    world.respond_on_flow(&invite, 180, contact, "");
    world.advance(50 * MS);
    let key = world.key_of(call);
    let mut other = key;
    other.nonce ^= 1;
    let result = ReservationResult::Taken {
        key: other,
        owner: member(owner),
    };
    let verdicts = vec![Verdict { key, result }];
    world.inject(1, 0, &Frame::Verdicts(Verdicts { verdicts }));
    world.respond_on_flow(&invite, 200, contact, ANSWER);
    world.advance(100 * MS)
}

#[test]
fn late_objection_ends_the_callee_unless_it_names_a_withdrawn_call() {
    // Only the first arbiter can revoke a grant, and the Call-ID determines which node that is.
    let mut calls = (0..16).map(|nth| format!("c{nth}"));
    let revoked = calls.find(|call| !object_while_ringing(call, 1).contains("200 INVITE"));
    let call = revoked.expect("node 1 is the first arbiter of some call");
    assert_eq!(object_while_ringing(&call, 1), "CANCEL, ACK, BYE");
    assert!(object_while_ringing(&call, 0).contains("200 INVITE"));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn late_copy_starts_no_call_after_an_arbiter_has_joined() {
    // The Call-ID determines the arbiters. The copy reaches the former owner or another member.
    for (nth, ingress) in (0..24).flat_map(|nth| [(nth, 0), (nth, 1)]) {
        let (mut world, call) = (World::new(5), format!("c{nth}"));
        world.crash(4);
        world.send(0, "INVITE", &call, 1, "i", "");
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let tag = world.tag_line();
        world.ack(0, &call, "a");
        world.send(0, "BYE", &call, 2, "b", &tag);
        assert_eq!(world.advance(SECOND * 10), "200 BYE");
        world.revive(4);
        world.join(4);
        world.advance(SECOND * 10);
        // The former owner needs no objection. Another member needs it before the grant.
        if ingress == 1 {
            world.freeze(4);
        }
        world.send(ingress, "INVITE", &call, 1, "i", "");
        world.advance(5 * MS);
        if ingress == 1 {
            world.thaw(4, (0, 1), |_| ());
        }
        world.advance(SECOND);
        assert_eq!(world.tag_count(), 1, "{call} at {ingress}");
    }
}

/// The call has no owner yet that could send its reservation to the new arbiter.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn arbiter_that_joins_before_the_takeover_starts_no_second_call() {
    for (nth, ingress) in (0..8).flat_map(|nth| [(nth, 2), (nth, 3), (nth, 4)]) {
        let (mut world, call) = (World::new(5), format!("c{nth}"));
        world.crash(1);
        // Only a member with a call sends heartbeats, and finds the owner silent.
        world.send(ingress, "INVITE", "other", 1, "o", "");
        world.advance(100 * MS);
        world.ack(ingress, "other", "a");
        world.sent.clear();
        world.send(0, "INVITE", &call, 1, "i", "");
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        world.kill(0);
        world.revive(1);
        world.join(1);
        world.advance(700 * MS);
        // Another member's objection must arrive before the grant.
        world.freeze(1);
        world.send(ingress, "INVITE", &call, 1, "i", "");
        world.advance(5 * MS);
        world.thaw(1, (0, 1), |_| ());
        world.advance(SECOND * 5);
        assert_eq!(world.tag_count(), 1, "{call} at {ingress}");
    }
}
