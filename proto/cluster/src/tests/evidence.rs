//! Tests of which evidence about another member counts, and of what happens without any.

use callring_base::ids::{Ballot, MemberId};
use callring_base::time::Duration;

use super::scenario::{
    KEY, assert_answered, assert_safe, ballot_of, inject_frame, is_answered, promised, send_step,
    with_call,
};
use super::world::{MS, World};
use crate::effect::Effect;
use crate::policy::AckPolicy;
use crate::records::Role;
use crate::wire::{
    Address, Claim, Frame, LocateResult, Located, Promise, PromiseRecord, SilenceQuery,
};

/// Rule 11: an owner's reply that it lacks the call counts only if it has released that ballot. The
/// test injects a late reply, from before it owned the call, while a claim waits for the real one.
#[test]
fn rule_11_stale_owner_reply_allows_no_promise() {
    for released in [None, Some(0), Some(1)] {
        let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
        let (claimant, holder) = (replicas[0], replicas[1]);
        let owner = world.nodes[0].member;
        let had = released == Some(1);
        let released = released.map(|epoch| Ballot { epoch, owner });
        let ballot = ballot_of(&world, claimant, 2);
        let result = LocateResult::Unknown { released };
        let key = KEY;
        for (from, frame) in [
            (claimant, Frame::Claim(Claim { key, ballot })),
            (0, Frame::Located(Located { key, result })),
        ] {
            inject_frame(&mut world, from, holder, frame);
        }
        let epoch = promised(&mut world, holder).epoch;
        assert_eq!(epoch, if had { 2 } else { 1 });
        if !had {
            world.run_for(MS * 50);
            let epoch = promised(&mut world, holder).epoch;
            assert_eq!(epoch, 1, "the owner replied that it has the call");
            assert_safe(&world);
        }
    }
}

/// Returns a node's reply to the query whether a shard of `member` is responsive, if it replies.
fn query_witness(world: &mut World, nth: usize, member: MemberId, shard: u16) -> Option<bool> {
    let requester = world.nodes[2].member;
    let session = world.net.session(2, nth).expect("a link");
    let now = world.node_now(nth);
    let address = Address {
        from_shard: 0,
        to_shard: 0,
    };
    let cluster = world.cluster(nth);
    let query = Frame::SilenceQuery(SilenceQuery { member, shard });
    cluster.on_frame(requester, session, address, query, now);
    std::iter::from_fn(|| cluster.poll_effect(now)).find_map(|effect| match effect {
        Effect::Frame {
            frame: Frame::SilenceReply(reply),
            ..
        } => Some(reply.is_responsive),
        _ => None,
    })
}

/// SIP.md S3.3: a witness that has never received from a shard replies only after its own timeout.
#[test]
fn witness_needs_its_own_evidence() {
    let (mut world, _) = with_call(3, 3, AckPolicy::One);
    let owner = world.nodes[0].member;
    assert_eq!(query_witness(&mut world, 1, owner, 0), Some(true));
    assert_eq!(query_witness(&mut world, 1, owner, 9), None);
    world.run_for(MS * 900);
    assert_eq!(query_witness(&mut world, 1, owner, 9), None);
    world.run_for(MS * 200);
    assert_eq!(query_witness(&mut world, 1, owner, 9), Some(false));
}

/// A node without links must not report a call as not found.
#[test]
fn no_verdict_without_evidence() {
    let (mut world, _) = with_call(3, 3, AckPolicy::One);
    world.crash(2, Duration::from_secs(5));
    world.cut(0, 2, MS * 1_500);
    world.cut(1, 2, MS * 1_500);
    world.start(2, MS);
    world.run_for(MS * 2);
    send_step(&mut world, 2, 2);
    assert_answered(&mut world, 2, 3_000);
    assert_safe(&world);
}

/// A promise for another claim than the current one is ignored.
#[test]
fn rule_12_promises_name_their_claim() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let (successor, other) = (replicas[0], replicas[1]);
    world.crash(0, Duration::from_secs(5));
    world.run_for(MS * 300);
    world.cut(other, successor, MS * 40);
    send_step(&mut world, successor, 2);
    world.run_for(MS * 5);
    let ballot = ballot_of(&world, successor, 9);
    let record = PromiseRecord::Unknown;
    let promise = Promise {
        key: KEY,
        ballot,
        record,
    };
    inject_frame(&mut world, other, successor, Frame::Promise(promise));
    let claiming = |world: &mut World| {
        let role = world
            .cluster(successor)
            .records
            .get(KEY)
            .map(|entry| &entry.role);
        matches!(role, Some(Role::Claiming(_)))
    };
    assert!(claiming(&mut world), "{}", world.trace_of(None));
    assert!(is_answered(&mut world, 2, 200));
    assert_safe(&world);
}

/// If all members are isolated at once, they resume when the links return, without waiting for the
/// isolation timeout.
#[test]
fn rule_26_cluster_recovers_from_total_isolation() {
    let (mut world, _) = with_call(3, 3, AckPolicy::One);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        world.cut(one, other, MS * 300);
        world.cut(other, one, MS * 300);
    }
    world.run_for(MS * 299);
    for nth in 0..3 {
        assert!(world.cluster(nth).cx.detector.is_isolated());
    }
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        world.reset(one, other); // This drops the blocked frames.
    }
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 500);
}
