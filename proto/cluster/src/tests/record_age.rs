//! A successor knows the age of a record, however long the record has waited on its way (rule 24).
//! Billed time and timers depend on that age.

use callring_base::time::{Duration, Instant, millis};

use super::scenario::{KEY, assert_answered, assert_soon, record_at, send_step, with_call};
use super::world::{MS, World};
use crate::policy::AckPolicy;
use crate::wire::Ending;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test, so that membership declares no member down.
const NEVER: Duration = Duration::from_secs(600);

/// Changes the call at node 0, and returns the time.
fn change(world: &mut World) -> Instant {
    let written = world.now;
    send_step(world, 0, 2);
    world.run_for(MS / 100);
    written
}

/// Crashes `owner`, and lets `successor` take over without changing the state.
fn take_over(world: &mut World, owner: usize, successor: usize) {
    world.crash(owner, NEVER);
    send_step(world, successor, 1);
    assert_soon(world, 15_000, |world| !world.owners(KEY).is_empty());
}

#[track_caller]
fn assert_age(world: &mut World, nth: usize, written: Instant) {
    let (now, expected) = (world.node_now(nth), millis(world.now.since(written)));
    let age = world.cluster(nth).records().state_age_ms(KEY, now);
    assert!(age.abs_diff(expected) < 50, "{age} ms, not {expected}");
}

#[test]
fn record_ages_while_its_only_replica_is_paused() {
    let (mut world, _) = with_call(2, 2, AckPolicy::One);
    world.pause(1, SECOND * 4);
    let written = change(&mut world);
    world.run_for(SECOND * 6);
    take_over(&mut world, 0, 1);
    assert_age(&mut world, 1, written);
}

#[test]
fn record_ages_on_a_delayed_link() {
    for is_reset in [false, true] {
        let (mut world, _) = with_call(2, 2, AckPolicy::One);
        if is_reset {
            world.reset(0, 1);
            world.run_for(MS * 20);
        }
        world.cut(0, 1, SECOND * 3);
        let written = change(&mut world);
        world.run_for(SECOND * 4);
        assert_age(&mut world, 1, written);
    }
}

#[test]
fn record_ages_while_its_owner_is_paused() {
    let (mut world, _) = with_call(2, 2, AckPolicy::One);
    let (written, now) = (world.now, world.node_now(0));
    world
        .cluster(0)
        .owned_mut(KEY)
        .replicate("new".into(), Ending::No, now);
    world.pause(0, SECOND * 3);
    world.run_for(SECOND * 4);
    assert_eq!(record_at(&mut world, 1).state, "new");
    assert_age(&mut world, 1, written);
}

/// The allowance for drift must not grow while no call causes pings.
#[test]
fn first_record_after_a_long_idle_time_ages() {
    let policy = super::scenario::policy(2, AckPolicy::One);
    let mut world = World::new(2, policy, 1, crate::Sabotage::default());
    world.run_for(SECOND * 300);
    world.pause(1, SECOND * 4);
    let written = world.now;
    world.start_call(0, KEY, 1);
    world.run_for(SECOND * 5);
    assert_age(&mut world, 1, written);
}

/// The successor lacks the last version, and the promise that has it waits in its buffer.
#[test]
fn promise_that_waited_for_a_paused_claimant_is_requested_again() {
    let (mut world, replicas) = with_call(3, 3, AckPolicy::One);
    let successor = replicas[0];
    world.cut(0, successor, NEVER);
    let written = change(&mut world);
    assert_answered(&mut world, 2, 100);
    world.crash(0, NEVER);
    world.run_for(MS * 300);
    send_step(&mut world, successor, 1);
    assert_soon(&mut world, 100, |world| {
        let cluster = world.nodes[successor].cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.records.claiming(KEY).is_some())
    });
    world.pause(successor, SECOND * 3);
    assert_soon(&mut world, 15_000, |world| world.owners(KEY) == [successor]);
    assert_eq!(world.nodes[successor].logs[&KEY].steps, [1, 2]);
    assert_age(&mut world, successor, written);
}

/// Each successor gets the record of the previous takeover late.
#[test]
fn errors_do_not_add_up_over_takeovers() {
    let (mut world, _) = with_call(9, 5, AckPolicy::One);
    let (written, mut owner) = (change(&mut world), 0);
    world.run_for(MS * 100);
    for _ in 0..4 {
        let replicas = world.replicas(KEY);
        world.cut(replicas[0], replicas[1], SECOND);
        take_over(&mut world, owner, replicas[0]);
        world.run_for(SECOND * 3);
        owner = world.owners(KEY)[0];
        for nth in world.replicas(KEY) {
            assert_age(&mut world, nth, written);
        }
    }
}
