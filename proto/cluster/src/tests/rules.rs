//! One scenario per rule of PROTOCOL.md, each replaying the trace that motivated the rule.

use callring_base::time::Duration;

use super::checker::Log;
use super::scenario::{
    KEY, assert_answered, assert_safe, assert_soon, assert_unanswered, ballot_of, bystander,
    inject_frame, is_answered, promised, record_at, send_step, with_call,
};
use super::world::{END, MS, Response, World};
use crate::policy::AckPolicy;
use crate::wire::{Claim, Frame, Release};

fn log(world: &World, nth: usize) -> Vec<u64> {
    let log = world.nodes[nth].logs.get(&KEY).cloned();
    log.unwrap_or_else(Log::default).steps
}

/// After a promise, a record of a lower ballot is rejected and its owner releases nothing.
#[test]
fn rule_04_a_promise_fences_lower_ballots() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::All);
    let claimant = replicas[0];
    let ballot = ballot_of(&world, claimant, 2);
    let entry = world.cluster(replicas[1]).records.get_mut(KEY);
    entry.expect("a replica").promised = ballot;
    send_step(&mut world, 0, 2);
    world.run_for(MS * 20);
    assert!(!world.responses.contains_key(&2));
    assert!(
        world.owners(KEY).is_empty(),
        "the fenced owner yields at once (rule 8)"
    );
    assert_eq!(log(&world, 0), [0; 0]);
    // Rule 15: the owner reclaims above the promise, and serves the UA's retransmission.
    assert!(world.run_until(MS * 400, |world| !world.owners(KEY).is_empty()));
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 100);
    assert_safe(&world);
}

/// No output is released before the acks that the policy requires.
#[test]
fn rule_06_release_waits_for_the_policy() {
    for (ack, cut) in [(AckPolicy::One, 2), (AckPolicy::All, 1)] {
        let (mut world, replicas) = with_call(4, 3, ack);
        for replica in replicas.iter().take(cut) {
            world.cut(0, *replica, MS * 30);
        }
        send_step(&mut world, 0, 2);
        assert!(
            !is_answered(&mut world, 2, 25),
            "{ack:?}: answered with {cut} replicas cut off"
        );
        assert!(
            is_answered(&mut world, 2, 60),
            "{ack:?}: {}",
            world.trace_of(None)
        );
        let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
        world.cut(0, replicas[0], MS * 30);
        send_step(&mut world, 0, 2);
        assert!(is_answered(&mut world, 2, 10), "one of two is enough");
    }
}

/// The owner stalls with acks in its socket buffer, and reads them after a takeover.
#[test]
fn rule_06_a_late_ack_releases_nothing() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::All);
    let successor = replicas[0];
    send_step(&mut world, 0, 2);
    world.run_for(MS / 20);
    world.pause(0, MS * 250);
    world.run_for(MS * 100);
    send_step(&mut world, successor, 3);
    assert_answered(&mut world, 3, 140);
    world.run_for(MS * 300);
    assert_eq!(world.owners(KEY), [successor]);
    assert!(
        !world.responses.contains_key(&2),
        "a former owner released the answer"
    );
    assert_safe(&world);
}

/// Time alone releases nothing while a slow replica is still responsive.
#[test]
fn rule_07_a_slow_replica_is_waited_for() {
    let (mut world, replicas) = with_call(2, 2, AckPolicy::One);
    world.net.delay_max = MS * 20;
    let before = world.now;
    send_step(&mut world, 0, 2);
    assert!(is_answered(&mut world, 2, 100));
    let version = record_at(&mut world, replicas[0]).version;
    assert_eq!(version, 2, "after {:?}", world.now.since(before));
}

/// On proof of a higher ballot, the owner drops its held outputs in the same step.
#[test]
fn rule_08_yielding_drops_what_is_held() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
    let successor = replicas[0];
    let ballot = ballot_of(&world, successor, 2);
    for replica in &replicas {
        world.cut(0, *replica, MS * 40);
    }
    send_step(&mut world, 0, 2);
    world.run_for(MS * 5);
    assert_eq!(world.cluster(0).owned(KEY).held(), 1);
    let version = 9;
    let release = Release {
        key: KEY,
        ballot,
        version,
    };
    inject_frame(&mut world, successor, 0, Frame::Release(release));
    assert_eq!(world.cluster(0).owned(KEY).held(), 0);
    assert!(!world.cluster(0).owned(KEY).is_active());
    assert!(!world.responses.contains_key(&2));
}

/// The first listed member that is not silent takes over, never one without a replica.
#[test]
fn rule_09_the_successor_takes_over() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let at = bystander(&world, &replicas);
    world.crash(0, Duration::from_secs(5));
    send_step(&mut world, at, 2);
    assert_answered(&mut world, 2, 500);
    assert_eq!(world.owners(KEY), [replicas[0]]);
    assert_eq!(log(&world, replicas[0]), [1, 2]);
    assert_safe(&world);
}

/// A replica that can reach the owner rejects the claim, and relays the message to the owner.
#[test]
fn rule_11_replica_in_contact_with_the_owner_rejects() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
    let successor = replicas[0];
    // The successor receives nothing from the owner for a while.
    world.cut(0, successor, MS * 400);
    world.run_for(MS * 120);
    send_step(&mut world, successor, 2);
    assert_answered(&mut world, 2, 250);
    assert_eq!(world.owners(KEY), [0], "{}", world.trace_of(None));
    assert_safe(&world);
}

/// A version that only one replica has survives the takeover.
#[test]
fn rule_12_a_claim_reads_all_listed_replicas() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let (successor, other) = (replicas[0], replicas[1]);
    world.cut(0, successor, MS * 30);
    send_step(&mut world, 0, 2);
    assert!(is_answered(&mut world, 2, 20), "the other replica has it");
    assert_eq!(log(&world, 0), [1, 2]);
    world.crash(0, Duration::from_secs(5));
    send_step(&mut world, other, 3);
    assert_answered(&mut world, 3, 500);
    assert_eq!(log(&world, successor), [1, 2, 3]);
    assert_safe(&world);
}

/// A replica that missed the release is never claimed from.
#[test]
fn rule_13_stale_replica_is_not_resurrected() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let (holder, other) = (replicas[0], replicas[1]);
    let stale = record_at(&mut world, holder);
    send_step(&mut world, 0, END | 2);
    assert!(is_answered(&mut world, END | 2, 50));
    world.run_for(Duration::from_secs(50));
    assert_eq!(world.holders(KEY), 0, "purged everywhere");
    // This replica missed the end and the release, and the former owner is gone.
    world.restore(holder, stale);
    world.crash(0, MS * 100);
    world.run_for(MS * 500);
    send_step(&mut world, other, 3);
    send_step(&mut world, holder, 4);
    world.run_for(Duration::from_secs(3));
    for step in [3, 4] {
        let answer = world.responses.get(&step).map(|(answer, _)| *answer);
        assert_eq!(answer, Some(Response::NotFound), "{}", world.trace_of(None));
    }
    assert_eq!(world.holders(KEY), 0);
    assert_safe(&world);
}

/// Even with `ack = one`, a new ballot releases outputs only when all live listed members have it.
#[test]
fn rule_14_activation_waits_for_all() {
    let (mut world, replicas) = with_call(5, 4, AckPolicy::One);
    let (successor, other) = (replicas[0], replicas[1]);
    world.crash(0, Duration::from_secs(5));
    send_step(&mut world, successor, 2);
    // The other replica promises, and then receives nothing of the new ballot for a while.
    let granted = |world: &World| {
        let entry = world.nodes[other]
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.records.get(KEY));
        entry.is_some_and(|entry| entry.promised.epoch == 2)
    };
    assert_soon(&mut world, 300, granted);
    world.cut(successor, other, MS * 30);
    assert_unanswered(&mut world, 2, 25);
    assert_answered(&mut world, 2, 300);
    assert_safe(&world);
}

/// A former owner that was fenced by a failed claim reclaims at a higher ballot.
#[test]
fn rule_15_an_orphaned_promise_is_overcome() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
    let successor = replicas[0];
    let ballot = ballot_of(&world, successor, 5);
    for replica in &replicas {
        let entry = world.cluster(*replica).records.get_mut(KEY);
        entry.expect("a replica").promised = ballot;
    }
    send_step(&mut world, 0, 2);
    world.run_for(MS * 20);
    assert!(world.owners(KEY).is_empty());
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 500);
    assert_eq!(world.owners(KEY), [0]);
    assert!(promised(&mut world, 0) > ballot);
    assert_safe(&world);
}

/// A version with both lists replaces the replica. The old list goes once that is committed, and
/// the replaced member drops its replica when it responds again.
#[test]
fn rule_17_a_silent_replica_is_replaced() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let (paused, at) = (replicas[1], bystander(&world, &replicas));
    world.pause(paused, MS * 500);
    send_step(&mut world, 0, 2);
    assert!(is_answered(&mut world, 2, 100));
    world.run_for(MS * 300);
    let now = world.replicas(KEY);
    assert!(
        now.contains(&at) && !now.contains(&paused),
        "{}",
        world.describe(KEY)
    );
    world.run_for(MS * 600);
    assert_eq!(world.holders(KEY), 3, "{}", world.describe(KEY));
    assert!(world.is_settled(KEY));
    assert_safe(&world);
}

/// The old replicas stay until the new ones have the change, even if they respond again meanwhile.
#[test]
fn rule_17_old_replicas_stay_until_commit() {
    let (mut world, replicas) = with_call(3, 2, AckPolicy::One);
    let (paused, at) = (replicas[0], bystander(&world, &replicas));
    world.cut(0, at, MS * 45);
    world.run_for(MS * 5);
    world.pause(paused, MS * 10);
    // Force the replacement, so that the change starts while the new replica is cut off.
    world.replace(0, KEY, paused);
    world.run_for(MS * 25);
    assert!(!record_at(&mut world, 0).old.is_empty());
    assert!(
        world.cluster(paused).records().get(KEY).is_some(),
        "it may be the only replica"
    );
    world.run_for(MS * 200);
    assert!(world.is_settled(KEY), "{}", world.describe(KEY));
    assert_safe(&world);
}

/// A release drops only replicas at or below its mark.
#[test]
fn rule_18_release_is_positional() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::All);
    let replica = replicas[0];
    send_step(&mut world, 0, 2);
    assert!(is_answered(&mut world, 2, 50));
    let ballot = ballot_of(&world, 0, 1);
    for (version, kept) in [(1, true), (2, false)] {
        let release = Release {
            key: KEY,
            ballot,
            version,
        };
        inject_frame(&mut world, 0, replica, Frame::Release(release));
        let has_replica = world.cluster(replica).records().get(KEY).is_some();
        assert_eq!(has_replica, kept, "released up to {version}");
    }
    // Nor does a resent record recreate it.
    world.reset(0, replica);
    world.run_for(MS * 50);
    assert!(world.cluster(replica).records().get(KEY).is_none());
}

/// The successor takes over, and the restarted owner does not resume its calls.
#[test]
fn rule_19_a_restart_is_a_different_member() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    world.crash(0, Duration::from_secs(5));
    world.start(0, MS * 10);
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 1_000);
    assert_eq!(world.owners(KEY), [replicas[0]]);
    assert!(world.run_until(Duration::from_secs(3), |world| world.is_settled(KEY)));
    assert_safe(&world);
}

/// A tombstone is kept for 64*T1 and until all replicas have it, and is then purged everywhere.
#[test]
fn rule_20_tombstones_stay_until_all_know() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    world.cut(0, replicas[1], Duration::from_secs(60));
    send_step(&mut world, 0, END | 2);
    assert!(is_answered(&mut world, END | 2, 200));
    world.run_for(Duration::from_secs(31));
    // The owner dies. Its successor must know that the call has ended.
    world.crash(0, Duration::from_secs(2));
    send_step(&mut world, replicas[1], 3);
    world.run_for(Duration::from_secs(2));
    assert_eq!(
        world.responses.get(&3).map(|(answer, _)| *answer),
        Some(Response::Served)
    );
    assert_safe(&world);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.holders(KEY), 0, "{}", world.describe(KEY));
}

/// The owner keeps the tombstone while a listed member has not acknowledged it.
#[test]
fn rule_20_tombstone_waits_for_a_lagging_replica() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
    world.pause(replicas[1], Duration::from_secs(60));
    send_step(&mut world, 0, END | 2);
    assert!(is_answered(&mut world, END | 2, 200));
    world.run_for(Duration::from_secs(50));
    let has_ended = record_at(&mut world, 0).has_ended();
    assert!(has_ended, "a replica has not acknowledged the end");
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.holders(KEY), 0, "{}", world.describe(KEY));
    assert_safe(&world);
}

/// Acks that have merely aged are not refreshed while no output waits.
#[test]
fn idle_call_is_not_resent() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    world.run_for(MS * 500);
    let batches = |world: &World| world.trace_of(Some(KEY)).matches("Batch(").count();
    let before = batches(&world);
    // Any member that becomes silent triggers a scan of all calls.
    let at = bystander(&world, &replicas);
    world.pause(at, MS * 200);
    world.run_for(Duration::from_secs(5));
    assert_eq!(batches(&world), before, "{}", world.trace_of(Some(KEY)));
}

/// Rules 10 and 12: a replica cannot promise two claims at one epoch.
#[test]
fn rule_10_one_promise_per_epoch() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    world.crash(0, Duration::from_secs(5));
    world.run_for(MS * 300);
    let at = bystander(&world, &replicas);
    let replica = replicas[0];
    for (claimant, granted) in [(replicas[1], true), (at, false)] {
        let ballot = ballot_of(&world, claimant, 2);
        let claim = Claim { key: KEY, ballot };
        inject_frame(&mut world, claimant, replica, Frame::Claim(claim));
        assert_eq!(promised(&mut world, replica) == ballot, granted);
    }
}

/// A further block of CSeq numbers waits for every live replica, although one commits the version.
#[test]
fn rule_23_a_further_block_waits_for_all_live_replicas() {
    for is_followed_by_a_change in [true, false] {
        let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
        let (first, known) = world.cluster(0).owned(KEY).lease();
        assert!(known);
        world.cut(0, replicas[1], MS * 30);
        world.cluster(0).owned_mut(KEY).extend_lease();
        if is_followed_by_a_change {
            send_step(&mut world, 0, 2);
            assert_answered(&mut world, 2, 10);
        }
        world.run_for(MS * 10);
        let (second, known) = world.cluster(0).owned(KEY).lease();
        assert!(second > first && !known);
        world.run_for(MS * 100);
        assert_eq!(world.cluster(0).owned(KEY).lease(), (second, true));
        assert_eq!(record_at(&mut world, replicas[1]).lease, second);
    }
}
