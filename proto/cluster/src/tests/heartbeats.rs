//! Tests of the pings on idle and interrupted links (PROTOCOL.md rules 6 and 38).

use super::scenario::{KEY, assert_answered, assert_soon, with_call};
use super::world::{MS, World};
use crate::policy::AckPolicy;
use callring_base::ids::CallId;
use callring_base::time::Duration;

const LONG: Duration = Duration::from_secs(600);

fn idle(offset_ms: u32) -> World {
    let (mut world, _) = with_call(3, 3, AckPolicy::One);
    world.run_for(MS * (1_000 + offset_ms));
    world
}

fn finds_silent(world: &World, nth: usize, subject: usize) -> bool {
    let detector = &world.nodes[nth].cluster.as_ref().unwrap().cx.detector;
    let member = world.nodes[subject].member;
    detector.silent().any(|shard| shard.member == member)
}

#[test]
fn one_end_of_an_idle_link_pings_at_half_the_rate_of_the_timer() {
    let mut world = idle(0);
    // The nodes have started together. Ends whose timers fire together would both ping.
    for (nth, delay) in [(1, MS * 10), (2, MS * 20)] {
        let due = world.cluster(nth).next_deadline().unwrap();
        let wait = due.since(world.node_now(nth));
        world.pause(nth, wait + delay);
        world.run_for(MS * 500);
    }
    world.trace.clear();
    world.run_for(Duration::from_secs(10));
    let lines = world.trace.iter();
    let pings = lines.filter(|(.., line)| line.contains("Ping(")).count();
    // Three links for ten seconds. Both ends at the rate of the timer would send 1,200.
    assert!((270..=400).contains(&pings), "{pings}");
}

#[test]
fn both_replicas_find_a_lost_owner_silent_within_four_times_silence() {
    for offset_ms in (0..100).step_by(7) {
        let mut world = idle(offset_ms);
        world.partition(&[0], LONG);
        let both = |world: &World| finds_silent(world, 1, 0) && finds_silent(world, 2, 0);
        assert_soon(&mut world, 180, both);
    }
}

#[test]
fn member_that_loses_all_links_finds_itself_isolated_and_no_other_silent() {
    for offset_ms in (0..100).step_by(7) {
        let mut world = idle(offset_ms);
        world.partition(&[0], LONG);
        let has_verdict = |world: &World| {
            let detector = &world.nodes[0].cluster.as_ref().unwrap().cx.detector;
            detector.is_isolated() || detector.silent().next().is_some()
        };
        assert_soon(&mut world, 180, has_verdict);
        assert!(world.cluster(0).cx.detector.is_isolated(), "{offset_ms}");
    }
}

#[test]
fn calls_with_old_acks_do_not_flood_a_flapping_link() {
    const CALLS: u64 = 100;
    let (mut world, _) = with_call(3, 3, AckPolicy::All);
    world.trace.clear();
    // Node 1's acks are delayed until they are too old, and so are the requests for new ones.
    world.cut(1, 0, MS * 40);
    for nonce in 2..=CALLS {
        world.start_call(0, CallId { nonce, ..KEY }, nonce);
    }
    world.run_for(MS * 10);
    world.cut(0, 1, MS * 70);
    for nonce in 1..=60 {
        world.start_call(0, CallId { nonce, position: 1 }, CALLS + nonce);
        world.run_for(MS);
    }
    (2..=CALLS).for_each(|step| assert_answered(&mut world, step, 100));
    world.run_for(MS * 50);
    let count = |text| {
        let lines = world.trace.iter();
        lines.filter(|(.., line)| line.contains(text)).count()
    };
    assert!(count("Ping(") <= 2, "{} pings", count("Ping("));
}
