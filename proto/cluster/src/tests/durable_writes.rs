//! Tests of what waits for a store: commits under `ack = disk` (PROTOCOL.md rule 31h), and
//! otherwise the release of a replica (rule 18). Each test decides when a write begins and ends.

use callring_base::time::Duration;

use super::scenario::{
    KEY, assert_answered, assert_safe, assert_soon, assert_unanswered, record_at, send_step,
    with_call,
};
use super::world::{MS, World};
use crate::policy::AckPolicy;

/// Returns a cluster with a call on node 0, and its replica. Both wait for their stores.
fn with_stores() -> (World, usize) {
    let (mut world, replicas) = with_call(3, 2, AckPolicy::One);
    for nth in [0, replicas[0]] {
        let now = world.node_now(nth);
        world.cluster(nth).store().store_all();
        world.cluster(nth).store().wait_for_store(true, now);
    }
    (world, replicas[0])
}

/// Begins a write, and returns the number of its changes.
fn begin(world: &mut World, nth: usize) -> Option<usize> {
    let now = world.node_now(nth);
    let changes = world.cluster(nth).store().begin_durable_write(now);
    changes.map(|changes| changes.len())
}

fn end(world: &mut World, nth: usize) {
    let now = world.node_now(nth);
    world.cluster(nth).store().end_durable_write(now);
    world.drain(nth);
}

#[test]
fn output_waits_for_both_stores_in_either_order() {
    for is_owner_first in [true, false] {
        let (mut world, replica) = with_stores();
        send_step(&mut world, 0, 2);
        assert_unanswered(&mut world, 2, 10);
        assert_eq!([0, replica].map(|nth| begin(&mut world, nth)), [Some(1); 2]);
        let [first, second] = [[replica, 0], [0, replica]][usize::from(is_owner_first)];
        end(&mut world, first);
        assert_unanswered(&mut world, 2, 5);
        end(&mut world, second);
        assert_answered(&mut world, 2, 5);
        assert_safe(&world);
    }
}

#[test]
fn slow_replica_is_not_replaced_and_its_ack_is_valid() {
    let (mut world, replica) = with_stores();
    send_step(&mut world, 0, 2);
    assert_unanswered(&mut world, 2, 10);
    begin(&mut world, 0);
    end(&mut world, 0);
    begin(&mut world, replica);
    assert_unanswered(&mut world, 2, 1_500);
    assert_eq!(world.replicas(KEY), [replica]);
    // A record that was sent again would wait for a further write.
    end(&mut world, replica);
    assert_answered(&mut world, 2, 10);
}

#[test]
fn version_that_follows_the_start_of_a_write_needs_the_next() {
    let (mut world, replica) = with_stores();
    let now = world.node_now(replica);
    world.cluster(replica).store().wait_for_store(false, now);
    send_step(&mut world, 0, 2);
    assert_unanswered(&mut world, 2, 5);
    begin(&mut world, 0);
    send_step(&mut world, 0, 3);
    assert_unanswered(&mut world, 3, 5);
    assert_eq!(begin(&mut world, 0), None, "one write at a time");
    end(&mut world, 0);
    assert_answered(&mut world, 2, 1);
    assert_unanswered(&mut world, 3, 5);
    assert_eq!(begin(&mut world, 0), Some(1));
    end(&mut world, 0);
    assert_answered(&mut world, 3, 1);
}

#[test]
fn hung_store_delays_only_a_changed_call_and_only_until_it_is_given_up() {
    let (mut world, replica) = with_stores();
    world.responses.clear();
    // Step 1 is a retransmission, and changes nothing.
    send_step(&mut world, 0, 1);
    assert_answered(&mut world, 1, 1);
    send_step(&mut world, 0, 2);
    assert_unanswered(&mut world, 2, 2_000);
    assert_eq!(record_at(&mut world, 0).ballot.epoch, 1);
    for nth in [0, replica] {
        let now = world.node_now(nth);
        world.cluster(nth).store().wait_for_store(false, now);
        world.drain(nth);
    }
    assert_answered(&mut world, 2, 10);
}

#[test]
fn owner_that_is_replaced_during_its_write_releases_nothing() {
    let (mut world, replica) = with_stores();
    let now = world.node_now(replica);
    world.cluster(replica).store().wait_for_store(false, now);
    send_step(&mut world, 0, 2);
    assert_unanswered(&mut world, 2, 10);
    begin(&mut world, 0);
    world.partition(&[0], Duration::from_secs(5));
    send_step(&mut world, replica, 3);
    assert_answered(&mut world, 3, 500);
    end(&mut world, 0);
    world.run_for(MS * 500);
    assert!(!world.responses.contains_key(&2));
    assert_safe(&world);
}

#[test]
fn moved_replica_is_kept_until_its_successor_can_have_stored_the_record() {
    for has_store in [true, false] {
        let (mut world, replicas) = with_call(3, 2, AckPolicy::One);
        let former = replicas[0];
        if has_store {
            world.cluster(0).store().store_all();
        }
        world.run_for(MS * 5_000);
        let long_ago = world.node_now(0);
        world.drain_node(former, true);
        assert_soon(&mut world, 3_000, |world| world.replicas(KEY) != [former]);

        // Anti-entropy finds a replica that the record no longer lists. Each backdated start makes
        // it compare the next of the ring's 32 segments at once.
        for _ in 0..40 {
            let cluster = world.cluster(0);
            cluster.maintenance().start_anti_entropy_catch_up(long_ago);
            world.run_for(MS * 10);
        }

        let has_record = |world: &World| {
            let cluster = world.nodes[former].cluster.as_ref().unwrap();
            cluster.records.record(KEY).is_some()
        };
        assert_eq!(has_record(&world), has_store);
        assert_soon(&mut world, 400, |world| !has_record(world));
        assert_safe(&world);
    }
}
