//! Call setup (SIP.md S3): one INVITE creates one call with one To tag, whichever nodes receive its
//! retransmissions, CANCEL and ACK, and whichever node dies.

use callring_proto::base::ids::CallId;
use callring_proto::base::rng::from_seed;
use callring_proto::cluster::policy::{MergedPolicy, Replication};
use callring_proto::cluster::wire::{
    Frame, ReservationBatch, ReservationResult, Verdict, Verdicts, decode,
};
use callring_proto::io::Output;
use callring_proto::shard::Shard;
use callring_proto::sip::HeaderName;
use callring_proto::sip::locator::Locator;
use callring_testkit::{MS, SECOND, World, assert_has, sealer};

use crate::bodies::successor::{self, NOW, drain, frame, grant, link, member, shard, sip};

const RING: &str = "X-Ring: 3000\n";

fn frames_of(owner: &mut Shard) -> Vec<Frame> {
    let frames = drain(owner).into_iter().filter_map(|output| match output {
        Output::Frame { bytes, .. } => Some(decode(&bytes).expect("a frame").1),
        _ => None,
    });
    frames.collect()
}

fn has_record(frames: &[Frame]) -> bool {
    let mut frames = frames.iter();
    frames.any(|frame| matches!(frame, Frame::Batch(batch) if !batch.records.is_empty()))
}

/// Returns a member that has received an INVITE, and the reservation that it has sent to `other`.
fn reserving(name: &str, other: &str) -> (Shard, ReservationBatch) {
    let mut owner = shard(name);
    owner.handle(NOW, link(other));
    owner.handle(NOW, sip(name, &successor::request("INVITE", "one", "", 1)));
    let frames = frames_of(&mut owner);
    assert!(!has_record(&frames), "no arbiter has granted it");
    let reservations = frames.into_iter().find_map(|frame| match frame {
        Frame::Reservations(reservations) => Some(reservations),
        _ => None,
    });
    (owner, reservations.expect("a reservation"))
}

/// Otherwise a successor could answer an INVITE that belongs to another member's call.
#[test]
fn no_record_before_reservation_is_granted() {
    let (mut owner, reservations) = reserving("sip-1", "sip-2");
    owner.handle(NOW, grant("sip-2", &reservations));
    assert!(has_record(&frames_of(&mut owner)), "it is reserved");
}

/// The owner of the rejected call may have skipped the first arbiter, and be serving the INVITE.
#[test]
fn first_arbiter_does_not_overrule_its_witness() {
    // One of the two is the first arbiter.
    for (name, other) in [("sip-1", "sip-2"), ("sip-2", "sip-1")] {
        let (mut owner, mut rival) = reserving(name, other);
        let key = rival.reservations[0].key;
        rival.reservations[0].key.nonce ^= 1;
        let result = ReservationResult::Taken {
            key: rival.reservations[0].key,
            owner: member(other),
        };
        let verdicts = vec![Verdict { key, result }];
        for sent in [
            Frame::Reservations(rival),
            Frame::Verdicts(Verdicts { verdicts }),
        ] {
            owner.handle(NOW, frame(other, &sent));
        }
        assert!(!has_record(&frames_of(&mut owner)), "{name} answers");
    }
}

#[test]
fn one_invite_at_three_nodes_is_one_call() {
    // Each node receives it first once, which covers every order of arbiters.
    for first in 0..3 {
        for call in ["c1", "c2", "c3", "c4"] {
            let mut world = World::new(3);
            for step in 0..3 {
                world.send((first + step) % 3, "INVITE", call, 1, "i", RING);
            }
            let sent = world.advance(SECOND);
            assert!(sent.starts_with("180 INVITE"), "{sent}");
            assert!(!sent.contains("482"), "{sent}");
            assert_eq!(world.owners().len(), 1, "one owner");
            assert_eq!(world.tag_count(), 1, "one To tag");
        }
    }
}

#[test]
fn a_retransmission_elsewhere_finds_its_owner() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    assert_eq!(world.advance(500 * MS), "180 INVITE");
    for other in 1..4 {
        world.send(other, "INVITE", "c1", 1, "i", RING);
        assert_eq!(world.advance(100 * MS), "180 INVITE", "the same, repeated");
        assert_eq!(world.last_sent().node, other);
    }
    assert_eq!(world.owners(), [0]);
    assert_eq!(world.tag_count(), 1);
}

/// Each transaction goes to a different node, and responses leave from the node last used.
#[test]
fn a_180_and_its_200_leave_through_different_nodes() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    assert_eq!(world.advance(500 * MS), "180 INVITE");
    world.send(1, "INVITE", "c1", 1, "i", RING);
    assert_eq!(world.advance(100 * MS), "180 INVITE");
    assert_eq!(world.advance(2_600 * MS), "200 INVITE");
    let last = world.last_sent();
    assert_eq!(last.node, 1, "where the UA retransmitted to");
    assert_eq!(world.owners(), [0]);
    assert_eq!(world.tag_count(), 1);
    let tag = world.ack(2, "c1", "a");
    assert_eq!(world.advance(10 * SECOND), "", "acknowledged");
    world.send(3, "BYE", "c1", 2, "b", &tag);
    assert_eq!(world.advance(100 * MS), "200 BYE");
    assert_eq!(world.last_sent().node, 3);
}

#[test]
fn a_cancel_at_any_node_ends_the_call() {
    for at in 0..4 {
        let mut world = World::new(4);
        world.send(0, "INVITE", "c1", 1, "i", RING);
        world.advance(300 * MS);
        world.send(at, "CANCEL", "c1", 1, "i", "");
        let sent = world.advance(50 * MS);
        assert_has(&sent, &["200 CANCEL", "487 INVITE"]);
        world.ack((at + 1) % 4, "c1", "i");
        assert_eq!(world.advance(60 * SECOND), "", "acknowledged");
        assert!(world.owners().is_empty());
    }
}

#[test]
fn unknown_cancel_gets_481_and_unknown_ack_is_dropped() {
    let mut world = World::new(4);
    world.send(2, "CANCEL", "c1", 1, "i", "");
    assert_eq!(world.advance(SECOND), "481 CANCEL");
    world.send(2, "ACK", "c1", 1, "i", "");
    assert_eq!(world.advance(SECOND), "");
}

#[test]
fn retransmitted_invite_at_another_node_replays_200() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", "");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    world.send(3, "INVITE", "c1", 1, "i", "");
    assert_eq!(world.advance(100 * MS), "200 INVITE");
    assert_eq!((world.tag_count(), world.last_sent().node), (1, 3));
}

/// Answers an INVITE in a cluster of five while one member is away, for every such pair. Checks
/// that a retransmission to any other node creates no second call.
fn assert_single_call(answer: impl Fn(&mut World, usize, usize)) {
    for (away, at) in (0..5).flat_map(|away| (0..5).map(move |at| (away, at))) {
        for other in (0..5).filter(|other| *other != at && away != at) {
            let mut world = World::with_copies(5, 2);
            answer(&mut world, away, at);
            world.advance(500 * MS);
            world.send(other, "INVITE", "c1", 1, "i", "");
            world.advance(SECOND);
            let counts = (world.tag_count(), world.owners().len());
            assert_eq!(counts, (1, 1), "{away} away, {at} answered, {other} again");
        }
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn stalled_arbiter_learns_of_the_call() {
    assert_single_call(|world, away, at| {
        world.freeze(away);
        world.advance(400 * MS);
        world.thaw(away, (0, 1), |_| {});
        world.send(at, "INVITE", "c1", 1, "i", "");
    });
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn absent_arbiter_learns_of_the_call() {
    assert_single_call(|world, away, at| {
        world.kill(away);
        world.advance(SECOND);
        world.send(at, "INVITE", "c1", 1, "i", "");
        world.advance(SECOND);
        world.revive(away);
        world.advance(SECOND * 5);
    });
}

/// Two nodes relayed the INVITE to its owner, and only one saw the response. When the owner dies
/// after the call has ended, the other node must not resubmit its copy.
#[test]
fn invite_answered_via_another_ingress_is_not_resubmitted() {
    for span in [1, 20, 50, 100] {
        let mut world = World::new(4);
        world.send(0, "INVITE", "c1", 1, "i", "X-Ring: 1000\n");
        world.advance(300 * MS);
        for other in [1, 2] {
            world.send(other, "INVITE", "c1", 1, "i", "X-Ring: 1000\n");
            world.advance(100 * MS);
        }
        assert_eq!(world.advance(SECOND), "200 INVITE");
        let tag = world.ack(0, "c1", "a");
        world.send(0, "BYE", "c1", 2, "b", &tag);
        assert_eq!(world.advance(SECOND * span), "200 BYE");
        world.kill(0);
        assert_eq!(world.advance(SECOND * 20), "", "{span} s after its end");
    }
}

#[test]
fn merged_request_gets_482_at_any_node() {
    for other in 0..4 {
        let mut world = World::new(4);
        world.send(0, "INVITE", "c1", 1, "i", RING);
        world.advance(100 * MS);
        world.send(other, "INVITE", "c1", 1, "j", RING);
        assert_eq!(world.advance(500 * MS), "482 INVITE", "at {other}");
        assert_eq!(world.owners(), [0]);
    }
}

#[test]
fn merged_requests_can_be_accepted() {
    let policy = Replication {
        merged: MergedPolicy::Accept,
        ..Replication::default()
    };
    let mut world = World::with_policy(3, &policy);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    world.send(1, "INVITE", "c1", 1, "j", RING);
    assert_eq!(world.advance(500 * MS), "180 INVITE, 180 INVITE");
    assert_eq!(world.owners(), [0, 1]);
}

#[test]
fn rejected_caller_may_fail_over_or_retry() {
    // Failover with a new branch (RFC 3263 4.3), or a retry with a new CSeq (RFC 3261 22.2).
    for (cseq, status) in [(1, 503), (2, 401)] {
        let mut world = World::new(4);
        let refused = format!("X-Refuse: {status}\n");
        world.send(0, "INVITE", "c1", 1, "i", &refused);
        world.advance(2 * MS);
        while world.sent.is_empty() {
            world.advance(MS);
        }
        world.send(1, "INVITE", "c1", cseq, "j", RING);
        let sent = world.advance(400 * MS);
        assert!(sent.contains("180 INVITE"), "after {status}: {sent}");
        assert!(!sent.contains("482"), "after {status}: {sent}");
    }
}

#[test]
fn failing_over_from_a_dead_node_is_a_new_attempt() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    world.advance(100 * MS);
    world.kill(0);
    world.advance(300 * MS);
    world.send(1, "INVITE", "c1", 1, "j", RING);
    assert_eq!(world.advance(500 * MS), "180 INVITE");
    assert_eq!(world.owners(), [1]);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn caller_gets_500_when_owner_dies_during_setup() {
    // The caller has a 180 and does not retransmit. If the owner dies at once, the arbiters cannot
    // know that, and wait for retransmissions first.
    for (lived, within) in [(4, 33), (1_000, 5)] {
        for call in ["c1", "c2", "c3", "c4", "c5", "c6"] {
            let mut world = World::new(4);
            world.send(0, "INVITE", call, 1, "i", "X-Ring: 20000\n");
            world.advance(MS * lived);
            world.kill(0);
            let before = world.sent.len();
            let sent = world.advance(within * SECOND);
            assert!(sent.starts_with("500 INVITE"), "{call} {lived}: {sent}");
            world.advance(2 * SECOND);
            assert!(world.tag_count() == 1, "with the owner's tag");
            let by: Vec<usize> = world.sent[before..].iter().map(|sent| sent.node).collect();
            assert!(by.iter().all(|node| *node == by[0]), "one node sends it");
            assert_eq!(world.advance(60 * SECOND), "", "that was all");
        }
    }
}

/// The arbiters have the reservation, the caller has no response, and its retransmissions reach a
/// surviving node only after the address has moved.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn retransmitting_caller_is_served_however_late_the_address_moves() {
    for (nodes, is_down) in [(2, true), (3, false), (3, true), (5, true)] {
        for moved in [3, 15, 31] {
            let mut world = World::new(nodes);
            let start = world.now;
            world.send(0, "INVITE", "c1", 1, "i", "");
            world.advance(MS);
            world.kill(0);
            world.advance(SECOND);
            if is_down {
                world.declare_down(0);
            }
            for at in [3_500, 7_500, 15_500, 31_500, 32_000].map(|ms| start + MS * ms) {
                while world.sent.is_empty() && world.now < at {
                    world.advance(50 * MS);
                }
                if world.sent.is_empty() && at >= start + SECOND * moved {
                    world.send(1, "INVITE", "c1", 1, "i", "");
                }
            }
            world.ack(1, "c1", "a");
            world.advance(45 * SECOND);
            let what = format!("{nodes} nodes, {moved} s, {is_down}");
            assert_eq!(world.labels(), ["200 INVITE"], "{what}");
        }
    }
}

/// The owner runs, but has sent nothing because its reservation awaits the first arbiter.
#[test]
fn caller_without_a_response_gets_no_500_from_an_owner_that_ran_for_long() {
    let policy = Replication {
        silence: SECOND * 4,
        ..Replication::default()
    };
    let mut unanswered = 0;
    for call in ["c1", "c2", "c3", "c4", "c5", "c6"] {
        let mut world = World::with_policy(4, &policy);
        world.establish("");
        world.sent.clear();
        world.cut(1, 0);
        world.send(0, "INVITE", call, 1, "j", RING);
        if world.advance(3_500 * MS).is_empty() {
            unanswered += 1;
            world.remove(0);
            let sent = world.advance(15 * SECOND);
            assert!(!sent.contains("500"), "{call}: {sent}");
        }
    }
    assert!(unanswered > 0);
}

/// The owner gives the call up when it resumes, and relies on the arbiters' response.
#[test]
fn ringing_caller_gets_500_before_a_stalled_owner_gives_up() {
    for is_down in [false, true] {
        let mut world = World::new(3);
        world.send(0, "INVITE", "c1", 1, "i", RING);
        assert_eq!(world.advance(10 * MS), "180 INVITE");
        world.freeze(0);
        if is_down {
            world.declare_down(0);
        }
        assert_eq!(world.advance(32 * SECOND), "500 INVITE", "{is_down}");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn owner_unreachable_from_one_member_keeps_ringing() {
    // In some cases the isolated node holds the reservation. The link fails in one or both
    // directions.
    for call in ["c1", "c2", "c3"] {
        for (isolated, both) in [(1, false), (1, true), (2, false), (2, true)] {
            let mut world = World::new(3);
            world.send(0, "INVITE", call, 1, "i", "X-Ring: 20000\n");
            assert_eq!(world.advance(500 * MS), "180 INVITE");
            world.cut(0, isolated);
            if both {
                world.cut(isolated, 0);
            }
            assert_eq!(world.advance(15 * SECOND), "", "{call} {isolated}");
            assert_eq!(world.owners(), [0]);
        }
    }
}

#[test]
fn answered_call_gets_no_fallback_response() {
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", "");
    world.advance(20 * MS);
    world.kill(0);
    let sent = world.advance(10 * SECOND);
    assert!(!sent.contains("500"), "{sent}");
}

#[test]
fn a_retransmission_to_another_node_survives_the_owner() {
    // The ingress keeps the request that it relayed to the owner (SIP.md S3.6).
    let mut world = World::new(4);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    world.advance(100 * MS);
    world.send(1, "INVITE", "c1", 1, "i", RING);
    world.advance(900 * MS);
    world.kill(0);
    let sent = world.advance(4 * SECOND);
    assert!(sent.contains("180 INVITE, 200 INVITE"), "{sent}");
    assert!(!sent.contains("500"), "{sent}");
    assert_eq!(world.owners(), [1]);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn early_call_keeps_ringing_at_successor() {
    // The owner dies during ringing. The successor answers on time or handles the CANCEL.
    for cancel in [false, true] {
        let mut world = World::early(4);
        world.send(0, "INVITE", "c1", 1, "i", "X-Ring: 6000\n");
        assert_eq!(world.advance(SECOND), "180 INVITE");
        world.crash(0);
        if cancel {
            world.send(2, "CANCEL", "c1", 1, "i", "");
            let sent = world.advance(SECOND);
            assert!(sent.contains("200 CANCEL, 487 INVITE"), "{sent}");
        } else {
            let sent = world.advance(8 * SECOND);
            assert!(
                sent.contains("200 INVITE") && !sent.contains("500"),
                "{sent}"
            );
        }
        assert_eq!(world.tag_count(), 1);
        let tag = world.tag_line();
        if cancel {
            world.send(3, "ACK", "c1", 1, "i", &tag);
        } else {
            world.send(3, "ACK", "c1", 1, "a", &tag);
            world.advance(100 * MS);
            world.send(1, "BYE", "c1", 2, "b", &tag);
            assert_eq!(world.advance(100 * MS), "200 BYE");
        }
        world.advance(200 * SECOND);
        assert!(world.owners().is_empty());
        for node in 1..4 {
            let summary = world.summary(node);
            let left = (summary.calls_replica, summary.transactions);
            assert_eq!(left, (0, 0), "nothing is left at {node}");
        }
    }
}

#[test]
fn successor_does_not_answer_after_487() {
    // The owner sends 487 and dies, and the successor must not answer. So the 487 waits for
    // replication.
    let mut world = World::early(4);
    world.send(0, "INVITE", "c1", 1, "i", RING);
    world.advance(SECOND);
    world.send(0, "CANCEL", "c1", 1, "i", "");
    assert_eq!(world.advance(MS), "", "held");
    while !world.sent.iter().any(|sent| sent.label() == "487 INVITE") {
        world.advance(MS / 2);
    }
    world.remove(0);
    let sent = world.advance(30 * SECOND);
    assert!(!sent.contains("200 INVITE"), "{sent}");
}

#[test]
fn one_call_id_a_thousand_times_starves_nobody() {
    let mut world = World::new(3);
    for n in 0..1_000 {
        world.send(0, "INVITE", "same", n + 1, &format!("i{n}"), RING);
    }
    let sent = world.advance(200 * MS);
    assert_eq!(sent.matches("180 INVITE").count(), 64);
    assert_eq!(sent.matches("503 INVITE").count(), 936);
    world.send(0, "INVITE", "other", 1, "x", "");
    world.send(1, "INVITE", "another", 1, "y", "");
    let sent = world.advance(10 * MS);
    assert_eq!(sent.matches("200 INVITE").count(), 2, "{sent}");
    // Ended calls free their slots.
    let sent = world.advance(60 * SECOND);
    assert!(sent.contains("200 INVITE"));
    world.send(0, "INVITE", "same", 2_000, "late", RING);
    world.advance(100 * SECOND);
    world.send(0, "INVITE", "same", 2_001, "later", RING);
    assert!(world.advance(SECOND).contains("180 INVITE"));
}

#[test]
fn orphan_2xx_gets_ack_and_bye() {
    // SIP.md S3.4: the INVITE's sender died with its call, and only the branch remains.
    let call = CallId {
        position: sealer().position(b"ours"),
        nonce: 1_007,
    };
    let branch = sealer().seal_branch(b"ours", Locator { call, hint: 1 }, &mut from_seed([5; 32]));
    let text = |first: &str, branch: &str| {
        format!(
            "{first}\nVia: SIP/2.0/UDP 192.0.2.100:5060;branch={branch};rport\n\
             Record-Route: <sip:192.0.2.7;lr>, <sip:192.0.2.8;lr>\n\
             From: <sip:callring@192.0.2.1>;tag=ours\nTo: <sip:b@192.0.2.9>;tag=theirs\n\
             Call-ID: ours\nCSeq: 5 INVITE\nContact: <sip:b@192.0.2.9:5070>\n\
             Content-Length: 0\n\n"
        )
    };
    // With a virtual IP, the response to the BYE may arrive at another member.
    for (node, holder) in [(0, 0), (0, 1), (1, 1), (1, 2), (2, 2), (2, 0)] {
        let mut world = World::new(3);
        world.datagram(node, text("SIP/2.0 200 OK", &branch));
        assert_eq!(world.advance(100 * MS), "ACK, BYE");
        let mut sent = world.sent.iter().map(|sent| &sent.message);
        for (cseq, sent) in [5, 6].into_iter().zip(&mut sent) {
            assert_eq!(sent.request_uri(), "sip:b@192.0.2.9:5070");
            assert_eq!(sent.cseq_number(), cseq);
            assert_eq!(
                (sent.from_tag(), sent.to_tag()),
                (Some("ours"), Some("theirs"))
            );
            let routes: Vec<&str> = sent.values(HeaderName::Route).collect();
            assert_eq!(routes, ["<sip:192.0.2.8;lr>", "<sip:192.0.2.7;lr>"]);
        }
        // After the ACK the UA stops retransmitting, so the node must retransmit the BYE itself.
        assert_eq!(world.advance(SECOND), "BYE");
        let bye = world.last().clone();
        assert_eq!(bye.cseq_number(), 6);
        world.respond(holder, &bye, 200, "", "");
        assert_eq!(world.advance(SECOND * 40), "");
        // A rejection needs an ACK even if its call is gone (RFC 3261 17.1.1.3).
        world.datagram(node, text("SIP/2.0 486 Busy Here", &branch));
        assert_eq!(world.advance(SECOND), "ACK");
        // A response with a foreign branch is ignored.
        world.datagram(node, text("SIP/2.0 200 OK", "z9hG4bKforged"));
        assert_eq!(world.advance(SECOND), "");
    }
}

#[test]
fn reservations_expire() {
    let mut world = World::new(3);
    for n in 0..20 {
        let (call, branch) = (format!("c{n}"), format!("i{n}"));
        world.send(n % 3, "INVITE", &call, 1, &branch, "X-Refuse: 486\n");
    }
    world.advance(200 * SECOND);
    for node in 0..3 {
        let summary = world.summary(node);
        assert_eq!(summary.invite_reservations, 0, "reservations at {node}");
    }
}
