//! Scenarios for handover, adoption, rebalancing and the majority rule (PROTOCOL.md rules 16, 17
//! and 19).

use callring_base::ids::CallId;
use callring_base::time::Duration;

use super::checker::TestOutput;
use super::scenario::{
    KEY, assert_answered, assert_safe, assert_soon, assert_unanswered, bystander, record_at,
    send_step, with_call,
};
use super::world::{END, Event, MS, World};
use crate::policy::AckPolicy;
use crate::view::MemberState;

/// The successor claims with all promises, and the next message reaches it through any node.
#[test]
fn rule_16_a_draining_owner_hands_over() {
    for (copies, ack) in [
        (2, AckPolicy::One),
        (3, AckPolicy::One),
        (3, AckPolicy::All),
    ] {
        let (mut world, replicas) = with_call(4, copies, ack);
        world.drain_node(0, true);
        assert!(
            world.run_until(MS * 300, |world| world.owners(KEY) == [replicas[0]]),
            "{copies} {ack:?}: {}",
            world.trace_of(None)
        );
        send_step(&mut world, 0, 2);
        assert_answered(&mut world, 2, 50);
        assert_eq!(world.owners(KEY), [replicas[0]]);
        // The drained node's replica moves to another node too.
        assert_soon(&mut world, 3_000, |world| {
            !world.replicas(KEY).contains(&0) && world.is_settled(KEY)
        });
        assert_eq!(world.cluster(0).records().recount().owned, 0);
        assert_safe(&world);
    }
}

#[test]
fn rule_16_unanswered_handover_changes_nothing() {
    let (mut world, replicas) = with_call(3, 2, AckPolicy::One);
    let successor = replicas[0];
    world.pause(successor, MS * 30);
    world.drain_node(0, true);
    world.run_for(MS * 10);
    assert_eq!(world.owners(KEY), [0]);
    world.drain_node(0, false);
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 100);
    assert_safe(&world);
}

#[test]
fn rule_16_owner_rejects_an_unrequested_claim() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    world.claim(replicas[1], KEY);
    world.run_for(MS * 300);
    assert_eq!(world.owners(KEY), [0]);
    assert_safe(&world);
}

/// Rule 15, applied early: the owner supersedes rejected claims, however often they are repeated.
#[test]
fn rule_15_repeated_claims_are_superseded() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let mut risen = false;
    for _ in 0..40 {
        world.claim(replicas[1], KEY);
        world.run_for(MS * 20);
        // Either of two colliding claims may win.
        risen |= (0..4).any(|nth| {
            let owned = world.cluster(nth).records.owned(KEY);
            owned.is_some_and(|owned| owned.record().ballot.epoch > 1)
        });
    }
    assert!(risen, "{}", world.trace_of(None));
    assert!(world.run_until(MS * 2_000, |world| world.is_settled(KEY)));
    assert_safe(&world);
}

/// The successor adopts the call once, without any message for it.
#[test]
fn rule_19_orphans_are_adopted() {
    for copies in [2, 3] {
        let (mut world, replicas) = with_call(4, copies, AckPolicy::One);
        world.crash(0, MS * 300);
        assert_soon(&mut world, 2_000, |world| {
            world.owners(KEY) == [replicas[0]]
        });
        assert!(world.run_until(MS * 2_000, |world| world.is_settled(KEY)));
        assert_safe(&world);
    }
}

/// A new incarnation proves that the old one is gone, so adoption does not wait for `Down`.
#[test]
fn rule_19_a_restart_frees_the_old_calls() {
    let (mut world, replicas) = with_call(4, 2, AckPolicy::One);
    world.crash(0, Duration::from_secs(60));
    world.run_for(MS * 100);
    world.start(0, MS * 20);
    let successor = replicas[0];
    assert_soon(&mut world, 1_000, |world| world.owners(KEY) == [successor]);
    assert_safe(&world);
}

/// The isolated successor sees all others as `Down`, but lacks a majority of the last settled view.
#[test]
fn a_minority_adopts_nothing() {
    let (mut world, replicas) = with_call(5, 2, AckPolicy::One);
    let successor = replicas[0];
    let minority: Vec<usize> = vec![successor];
    world.partition(&minority, Duration::from_secs(20));
    world.declare_down(&minority);
    world.run_for(MS * 4_000);
    assert_eq!(world.owners(KEY), [0], "{}", world.trace_of(None));
    assert_safe(&world);
}

/// Two of five see two others go Down first. The third must not seem to respond after a stall, or
/// they would settle on three members and be the majority of those.
#[test]
fn stalls_do_not_turn_a_minority_into_a_majority() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let far: Vec<usize> = (1..5).filter(|nth| *nth != replicas[0]).collect();
    world.partition(&far, Duration::from_secs(60));
    world.run_for(MS * 2_000);
    for nth in &far[..2] {
        let down = Event::Learn(world.nodes[*nth].member, MemberState::Down);
        world.event(0, Duration::ZERO, down);
    }
    world.pause(0, MS * 1_200);
    world.run_for(MS * 1_210);
    for _ in 0..60 {
        world.pause(0, MS * 120);
        world.run_for(MS * 125);
        assert!(!world.cluster(0).connectivity().holds_majority(KEY));
    }
}

/// A member without records sends no heartbeats, so only membership tells it of the partition.
#[test]
fn idle_minority_does_not_settle_on_a_suspect_member() {
    let (mut world, replicas) = with_call(5, 2, AckPolicy::One);
    let idle = bystander(&world, &replicas);
    let far: Vec<usize> = (0..5).filter(|nth| *nth != idle).take(3).collect();
    world.partition(&far, Duration::from_secs(60));
    for state in [MemberState::Suspect, MemberState::Down] {
        for nth in &far {
            world.event(idle, MS, Event::Learn(world.nodes[*nth].member, state));
            world.run_for(MS * 5);
        }
    }
    world.run_for(MS * 3_000);
    assert!(!world.cluster(idle).connectivity().holds_majority(KEY));
}

/// A minority holds the outputs of its timers. Forgetting the dead members restores the majority
/// without any frame arriving, and must release them too.
#[test]
fn forgetting_dead_members_releases_timer_outputs() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::All);
    for replica in &replicas {
        world.crash(*replica, MS * 100);
    }
    world.run_for(MS * 15_000);
    let output = TestOutput {
        ballot: world
            .cluster(0)
            .records()
            .get(KEY)
            .expect("a call")
            .0
            .ballot,
        step: 1,
        log: world.nodes[0].logs[&KEY].clone(),
    };
    let now = world.node_now(0);
    world.cluster(0).owned_mut(KEY).hold(output, true, now);
    world.drain(0);
    world.run_for(MS * 5_000);
    assert_eq!(world.cluster(0).cx.held_outputs, 1);
    for replica in replicas {
        let forgotten = Event::Learn(world.nodes[replica].member, MemberState::Left);
        world.event(0, Duration::ZERO, forgotten);
    }
    world.run_for(MS * 1_000);
    assert_eq!(world.cluster(0).cx.held_outputs, 0);
}

/// Half of the cluster is lost, including the owner. No member adopts the call until a replacement
/// starts.
#[test]
fn new_member_restores_a_lost_majority() {
    let (mut world, replicas) = with_call(5, 2, AckPolicy::One);
    let spare = bystander(&world, &replicas);
    world.crash(spare, MS * 100);
    world.run_for(MS * 2_000);
    let successor = replicas[0];
    let other = (1..5).find(|nth| *nth != spare && *nth != successor);
    world.crash(other.expect("five nodes"), MS * 100);
    world.crash(0, MS * 100);
    world.run_for(MS * 10_000);
    assert!(world.owners(KEY).is_empty(), "{}", world.trace_of(None));
    assert!(world.cluster(successor).connectivity().is_in_minority());
    world.start(spare, MS * 20);
    world.run_for(MS * 5_000);
    assert_eq!(world.owners(KEY), [successor], "{}", world.trace_of(None));
    assert!(!world.cluster(successor).connectivity().is_in_minority());
    assert_safe(&world);
}

/// A lost replica is sent again, a stray one is released, and nothing else changes.
#[test]
fn rule_21_anti_entropy_repairs_replicas() {
    let (mut world, replicas) = with_call(4, 2, AckPolicy::One);
    let (holder, at) = (replicas[0], bystander(&world, &replicas));
    world.run_for(Duration::from_secs(70));
    let version = record_at(&mut world, 0).version;
    let stray = record_at(&mut world, holder);
    assert_eq!(world.cluster(0).stats().gaps, 0);
    world.cluster(holder).records.remove(KEY);
    world.restore(at, stray);
    world.run_for(Duration::from_secs(70));
    let has = |world: &mut World, nth| world.cluster(nth).records().get(KEY).is_some();
    assert!(has(&mut world, holder), "the lost replica is resent");
    assert!(!has(&mut world, at), "the stray replica is released");
    assert_eq!(world.cluster(0).stats().gaps, 1);
    let after = record_at(&mut world, 0).version;
    assert_eq!((world.owners(KEY), after), (vec![0], version));
    assert_safe(&world);
}

/// A stale replica must not resurrect a purged call. The release mark of an end counts from any
/// member, listed or not.
#[test]
fn rule_13_a_purged_end_stays_ended() {
    let (mut world, replicas) = with_call(4, 2, AckPolicy::One);
    let at = bystander(&world, &replicas);
    let mut stale = record_at(&mut world, replicas[0]);
    stale.members = std::iter::once(world.nodes[at].member).collect();
    send_step(&mut world, 0, END | 2);
    assert_answered(&mut world, END | 2, 50);
    world.run_for(Duration::from_secs(80));
    assert_eq!(world.holders(KEY), 0, "{}", world.describe(KEY));
    world.restore(at, stale);
    world.crash(0, MS * 100);
    world.run_for(Duration::from_secs(5));
    assert!(world.owners(KEY).is_empty(), "{}", world.trace_of(None));
    assert_eq!(world.holders(KEY), 0, "{}", world.describe(KEY));
}

/// A release makes earlier versions obsolete (rule 13), so the remaining replicas must have the
/// change first.
#[test]
fn rule_17_release_waits_for_remaining_replicas() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let (slow, leaving) = (replicas[0], replicas[1]);
    world.cut(0, slow, MS * 40);
    world.replace(0, KEY, leaving);
    world.run_for(MS * 25);
    let record = world.cluster(leaving).records().get(KEY);
    assert!(record.is_some(), "{}", world.describe(KEY));
    world.run_for(MS * 400);
    assert_eq!(world.holders(KEY), 3, "{}", world.describe(KEY));
    assert!(world.is_settled(KEY), "{}", world.describe(KEY));
    assert_safe(&world);
}

/// A member that missed a change finds its replica obsolete by the mark of one that left. That must
/// not affect a later version on another member.
#[test]
fn rule_13_obsolete_replica_spares_later_versions() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let (late, leaving) = (replicas[0], replicas[1]);
    let before = record_at(&mut world, late);
    world.pause(leaving, MS * 100);
    world.run_for(MS * 5);
    world.replace(0, KEY, leaving);
    world.run_for(MS * 400);
    assert!(
        world.cluster(leaving).records().get(KEY).is_none(),
        "it has left"
    );
    let replicas = world.replicas(KEY);
    let fresh = replicas.into_iter().find(|nth| *nth != late);
    let fresh = fresh.expect("a replacement");
    // The owner died just after the change completed, and one of the two replicas had missed it.
    let mut change = record_at(&mut world, fresh);
    change.version -= 1;
    change.old = before.members.clone();
    world.restore(fresh, change);
    world.restore(late, before);
    world.cut(fresh, late, MS * 250);
    world.crash(0, MS * 100);
    world.run_for(MS * 400);
    send_step(&mut world, late, 2);
    assert_answered(&mut world, 2, 500);
}

/// Both sides of a partition serve. The losing ballot ends the call, and the winner is notified.
#[test]
fn rule_22_an_end_is_not_lost_at_heal() {
    let (mut world, replicas) = with_call(4, 2, AckPolicy::One);
    let successor = replicas[0];
    world.partition(&[0], Duration::from_secs(14));
    world.run_for(MS * 200);
    send_step(&mut world, successor, 2);
    assert_answered(&mut world, 2, 500);
    send_step(&mut world, 0, END | 3);
    // Rule 26: the owner is isolated, and assumes that the fault is its own.
    assert_unanswered(&mut world, END | 3, 9_000);
    assert_answered(&mut world, END | 3, 2_000);
    assert_eq!(world.owners(KEY).len(), 2, "both sides serve");
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.owners(KEY), [successor]);
    assert_eq!(
        world.ended_elsewhere,
        [(KEY, successor)],
        "{}",
        world.trace_of(None)
    );
}

/// Starts calls on the first `nodes` nodes, spread over the ring.
fn start_calls(world: &mut World, calls: u64, nodes: usize) -> Vec<CallId> {
    let spread = (0..calls).map(|nth| CallId {
        position: nth.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        nonce: 1_000 + nth,
    });
    let keys: Vec<CallId> = spread.collect();
    for (nth, (key, step)) in keys.iter().zip(100..).enumerate() {
        world.start_call(nth % nodes, *key, step);
        world.run_for(MS);
    }
    world.run_for(MS * 100);
    keys
}

/// Only the replicas that the ring assigns to the new member move, and no output waits for that.
#[test]
fn rule_17_a_joining_member_gets_its_share() {
    let (mut world, _) = with_call(5, 2, AckPolicy::One);
    world.crash(4, MS * 100);
    world.run_for(MS * 1_500);
    let keys = start_calls(&mut world, 200, 1);
    let before: Vec<Vec<usize>> = keys.iter().map(|key| world.replicas(*key)).collect();
    world.start(4, MS * 20);
    for _ in 0..20 {
        // Views that do not change the ring arrive all the time.
        world.refresh_views();
        world.run_for(MS * 300);
    }
    let after: Vec<Vec<usize>> = keys.iter().map(|key| world.replicas(*key)).collect();
    let moved = before.iter().zip(&after).filter(|(old, new)| old != new);
    assert!(moved.clone().all(|(_, new)| new == &[4]));
    let moved = moved.count();
    // One of four candidates gets a quarter, 50. The ring deviates by up to a fifth.
    assert!((30..=60).contains(&moved), "{moved} of 200 moved");
    assert!(keys.iter().all(|key| world.is_settled(*key)));
    assert_safe(&world);
}

/// A returning member gets about its share from overloaded members, and each call keeps one owner.
#[test]
fn rule_16_ownership_is_rebalanced() {
    let (mut world, _) = with_call(5, 2, AckPolicy::One);
    world.crash(4, MS * 100);
    world.run_for(MS * 1_500);
    let keys = start_calls(&mut world, 400, 4);
    world.start(4, MS * 20);
    for _ in 0..40 {
        world.publish_loads();
        world.run_for(MS * 300);
    }
    let owners: Vec<Vec<usize>> = keys.iter().map(|key| world.owners(*key)).collect();
    let of = |nth: usize| owners.iter().filter(|owner| **owner == [nth]).count();
    // A fifth of 400 is 80, but only calls that it replicates can move.
    assert!((50..=80).contains(&of(4)), "{} owned", of(4));
    assert!((0..4).all(|nth| of(nth) >= 70), "{owners:?}");
    assert!(keys.iter().all(|key| world.is_settled(*key)));
    assert_safe(&world);
}

/// A successor may list more replicas than needed. One that is gone is then removed without
/// replacement, and not waited for again.
#[test]
fn rule_17_surplus_dead_replica_is_unlisted() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let spare = bystander(&world, &replicas);
    let members = [replicas[0], replicas[1], spare].map(|nth| world.cluster(nth).cx.me());
    let now = world.node_now(0);
    let cluster = world.cluster(0);
    let owned = cluster
        .records
        .owned_mut(KEY)
        .expect("this member owns the call");
    owned.change_members(&mut cluster.cx, members.as_slice().into(), now);
    owned.advance(&mut cluster.cx, now);
    world.drain(0);
    world.run_for(MS * 200);
    assert_eq!(world.replicas(KEY).len(), 3, "{}", world.describe(KEY));
    world.crash(replicas[0], Duration::from_secs(1));
    let left = |world: &World| {
        let mut left = world.replicas(KEY);
        left.sort_unstable();
        left
    };
    let mut wanted = [replicas[1], spare];
    wanted.sort_unstable();
    assert_soon(&mut world, 5_000, |world| left(world) == wanted);
    world.run_for(MS * 200);
    assert!(world.is_settled(KEY), "{}", world.describe(KEY));
    assert_safe(&world);
}

/// Rule 15 waits longer for a responsive successor. Otherwise a drain over slow links would never
/// end.
#[test]
fn rule_16_slow_successor_keeps_the_call() {
    let (mut world, _) = with_call(3, 2, AckPolicy::One);
    for step in 1..=30 {
        world.net.delay_max = MS * 10 * step;
        world.run_for(MS * 1_000);
    }
    world.drain_node(0, true);
    world.run_for(MS * 10_000);
    assert_eq!(world.cluster(0).cx.stats.claimed, 0);
    assert_eq!(world.cluster(0).records().recount().owned, 0);
    assert_safe(&world);
}
