//! Claims that compete with each other (PROTOCOL.md rule 15), or with the other traffic of a link.

use callring_base::ids::CallId;

use super::scenario::{KEY, assert_answered, is_answered, policy, send_step};
use super::world::{Event, MS, World};
use crate::Sabotage;
use crate::policy::AckPolicy;
use crate::view::MemberState;

/// Gives every node a new incarnation, as the end of a partition does.
fn rejoin_all(world: &mut World) {
    let count = world.nodes.len();
    for nth in 0..count {
        let now = world.node_now(nth);
        let node = &mut world.nodes[nth];
        for other in 0..count {
            world.net.reset(nth, other);
            world.net.establish(nth, other, world.now);
        }
        node.member.incarnation.number += 1;
        let member = node.member;
        world.cluster(nth).on_renamed(member, now);
        world.deliver(nth, Event::Learn(member, MemberState::Alive));
        for other in (0..count).filter(|other| *other != nth) {
            let after = world.net.delay(&mut world.rng);
            world.event(other, after, Event::Learn(member, MemberState::Alive));
        }
    }
    for one in 0..count {
        (0..one).for_each(|other| world.reset(one, other));
    }
}

/// Without a backoff, the former owners supersede each other's claims while the load lasts.
#[test]
fn competing_claims_settle_while_replies_are_slow() {
    for seed in 0..40 {
        let mut world = World::new(3, policy(3, AckPolicy::One), seed, Sabotage::default());
        world.start_call(0, KEY, 1);
        assert_answered(&mut world, 1, 50);
        world.run_for(MS * 50);
        world.partition(&[0], MS * 3_000);
        world.declare_down(&[0]);
        world.run_for(MS * 3_100);
        world.net.delay_max = MS * 200;
        rejoin_all(&mut world);
        let steps = 2..140;
        for (step, at) in steps.clone().zip((0..3).cycle().skip(2)) {
            for nth in 0..3 {
                let pause = 2 * world.net.delay(&mut world.rng);
                if !world.nodes[nth].paused {
                    world.pause(nth, pause);
                }
                world.run_for(MS * 5);
            }
            send_step(&mut world, at, step);
            world.run_for(MS * 100);
        }
        // The first 18 fall into the 2 s for which a member waits after a minority (rule 36).
        let served = steps
            .skip(18)
            .filter(|step| is_answered(&mut world, *step, 0))
            .count();
        assert!(
            served >= 90,
            "seed {seed}: {served} of 120 requests were served"
        );
    }
}

const CALLS: u64 = 3_000;

fn nth_key(nth: u64) -> CallId {
    let (position, nonce) = (nth.wrapping_mul(0x9e37_79b9_7f4a_7c15), 1_000 + nth);
    CallId { position, nonce }
}

/// Starts `CALLS` calls on node 0.
fn start_calls(world: &mut World) {
    for step in 1..=CALLS {
        world.start_call(0, nth_key(step), step);
        world.run_for(MS / 10);
    }
    world.run_for(MS * 100);
}

/// With three nodes, the new member causes a repair. With four, it causes a rebalance.
#[test]
fn calls_commit_while_a_new_member_gets_its_replicas() {
    for (nodes, least_copied) in [(3, CALLS), (4, CALLS * 2 / 3)] {
        let mut world = World::new(nodes, policy(3, AckPolicy::One), 1, Sabotage::default());
        world.crash(2, MS * 100);
        world.run_for(MS * 500);
        start_calls(&mut world);
        world.net.byte_time = MS / 250;
        world.start(2, MS);
        let mut longest = MS;
        for step in CALLS + 1..CALLS + 500 {
            let since = world.now;
            world.start_call(0, nth_key(step), step);
            assert!(is_answered(&mut world, step, 10_000));
            longest = longest.max(world.now.since(since));
            world.run_for(MS * 10);
        }
        let has_replica = |nth: &u64| world.cluster(2).records().get(nth_key(*nth)).is_some();
        let copied = (1..=CALLS).filter(has_replica).count() as u64;
        assert!(longest < MS * 50, "{nodes} nodes: {longest:?}");
        assert!(copied >= least_copied, "{nodes} nodes: {copied}");
    }
}

/// A new call queues behind the calls that wait for members, so adoption must keep those few.
#[test]
fn adoption_keeps_few_calls_waiting() {
    let mut world = World::new(3, policy(3, AckPolicy::One), 1, Sabotage::default());
    start_calls(&mut world);
    world.net.delay_max = MS * 10;
    world.crash(0, MS * 100);
    let (mut longest, until) = (0, world.now + MS * 5_000);
    while world.step(until) {
        let waits = [1, 2].map(|nth| world.cluster(nth).cx.active_waits());
        longest = longest.max(waits[0]).max(waits[1]);
    }
    let adopted = [1, 2].map(|nth| world.nodes[nth].logs.len() as u64);
    assert_eq!(adopted[0] + adopted[1], CALLS);
    assert!(longest < 900, "{longest}");
}
