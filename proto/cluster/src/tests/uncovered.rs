//! Tests of the gauge of calls that would be lost with this member (PROTOCOL.md rule 25).

use callring_base::ids::CallId;
use callring_base::time::Instant;

use super::scenario::{KEY, assert_soon, policy};
use super::world::{MS, World};
use crate::Sabotage;
use crate::policy::AckPolicy;

/// Returns a cluster with one answered, fully replicated call on node 0, and the index of a
/// replica.
fn settled(nodes: usize, copies: usize) -> (World, usize) {
    let policy = policy(copies, AckPolicy::One);
    let mut world = World::new(nodes, policy, 1, Sabotage::default());
    world.start_call(0, KEY, 1);
    assert!(world.run_until(MS * 300, |world| world.is_settled(KEY)));
    let replica = world.replicas(KEY)[0];
    (world, replica)
}

fn uncovered(world: &mut World, nth: usize) -> u64 {
    world.cluster(nth).records().recount().uncovered
}

/// The only replica pauses, resumes, and then outlives the owner.
#[test]
fn call_is_uncovered_without_a_present_replica() {
    let (mut world, replica) = settled(2, 2);
    assert_eq!(uncovered(&mut world, 0), 0);
    assert_eq!(uncovered(&mut world, replica), 0);

    world.pause(replica, MS * 1_000);
    for (within, count) in [(500, 1), (2_000, 0)] {
        assert_soon(&mut world, within, |world| {
            let cluster = world.nodes[0].cluster.as_ref();
            cluster.is_some_and(|cluster| cluster.records().recount().uncovered == count)
        });
    }

    world.crash(0, MS * 50);
    world.run_for(MS * 500);
    assert_eq!(uncovered(&mut world, replica), 1);
}

#[test]
fn second_replica_covers_an_orphan() {
    let (mut world, replica) = settled(3, 3);
    world.crash(0, MS * 50);
    world.run_for(MS * 500);
    assert_eq!(uncovered(&mut world, replica), 0);
}

/// An unanswered call has no guarantee, and is counted separately.
#[test]
fn a_call_in_set_up_is_not_uncovered() {
    let (mut world, _) = settled(2, 2);
    let other = CallId {
        nonce: 1_008,
        ..KEY
    };
    let cluster = world.cluster(0);
    cluster.owned_mut(other).register(Instant::START);
    let gauges = cluster.records().recount();
    assert_eq!((gauges.owned, gauges.in_setup, gauges.uncovered), (2, 1, 0));
}

#[test]
fn count_visits_only_the_records_that_have_changed() {
    let (mut world, _) = settled(2, 2);
    let cluster = world.cluster(0);
    let key = |nonce| CallId { nonce, ..KEY };
    for index in 1..=5_000 {
        let call = key(KEY.nonce + index * 16);
        cluster.owned_mut(call).register(Instant::START);
    }

    assert_eq!(cluster.count_gauges(10), None);
    assert_eq!(cluster.count_gauges(usize::MAX).unwrap().owned, 5_001);

    let call = key(KEY.nonce + 16 * 5_001);
    cluster.owned_mut(call).register(Instant::START);
    assert_eq!(cluster.count_gauges(10).unwrap().owned, 5_002);
}
