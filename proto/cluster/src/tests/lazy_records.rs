//! Tests of when a record is sent if no output waits for it.

use callring_base::ids::CallId;

use super::scenario::{KEY, assert_answered, record_at, send_step, with_call};
use super::world::{MS, World};
use crate::policy::AckPolicy;
use crate::wire::Ending;

/// Returns a cluster whose node 0 has sent a batch every 10 ms, as at some tens of calls a second.
fn busy() -> World {
    let (mut world, _) = with_call(2, 2, AckPolicy::One);
    for nonce in 2..50 {
        world.start_call(0, CallId { nonce, ..KEY }, nonce);
        world.run_for(MS * 10);
    }
    world
}

/// Writes a version of the call that holds no output, and lets any frame arrive.
fn change(world: &mut World, end: Ending) {
    let (state, now) = (record_at(world, 0).state, world.node_now(0));
    world.cluster(0).owned_mut(KEY).replicate(state, end, now);
    world.drain(0);
    world.run_for(MS * 3);
}

fn is_replicated(world: &mut World) -> bool {
    record_at(world, 0).version == record_at(world, 1).version
}

#[test]
fn record_travels_with_the_next_urgent_one() {
    let mut world = busy();
    change(&mut world, Ending::No);
    assert!(!is_replicated(&mut world));

    world.start_call(0, CallId { nonce: 99, ..KEY }, 99);
    assert_answered(&mut world, 99, 3);
    assert!(is_replicated(&mut world));
}

#[test]
fn output_does_not_wait_behind_a_lazy_record_of_its_call() {
    let mut world = busy();
    change(&mut world, Ending::No);
    send_step(&mut world, 0, 99);
    assert_answered(&mut world, 99, 3);
}

#[test]
fn end_of_a_call_is_sent_at_once_and_a_later_version_within_25_ms() {
    let mut world = busy();
    change(&mut world, Ending::ByEndpoint);
    assert!(is_replicated(&mut world));

    change(&mut world, Ending::ByEndpoint);
    assert!(!is_replicated(&mut world));
    world.run_for(MS * 25);
    assert!(is_replicated(&mut world));
}
