//! With thousands of calls, a shard does its scans incrementally, and they complete.

use std::ops::Range;

use callring_proto::io::{CallFilter, ControlRequest, ControlResponse};
use callring_testkit::{MS, SECOND, World};

const CALLS: usize = 5_000;

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn calls_are_counted_found_and_adopted_incrementally() {
    let mut world = World::with_copies(2, 2);
    let last = fill(&mut world);
    world.advance(20 * SECOND);

    world.ask(0, ControlRequest::Summary);
    assert!(world.answers.is_empty(), "not all in one turn");
    world.advance(MS);
    let Some(ControlResponse::Summary(summary)) = world.answers.pop_back() else {
        panic!("a response");
    };
    assert_eq!((summary.calls_owned, summary.uncovered), (CALLS as u64, 0));

    for (from, call_id, found) in [
        (Some("nobody"), None, 0),
        (None, Some("c500"), 1),
        (None, None, 10),
    ] {
        let filter = CallFilter {
            from: from.map(Into::into),
            call_id: call_id.map(Into::into),
            limit: 10,
            ..CallFilter::default()
        };
        world.ask(0, ControlRequest::Calls(filter.into()));
        world.advance(MS);
        let Some(ControlResponse::Calls(calls)) = world.answers.pop_back() else {
            panic!("a response");
        };
        assert_eq!(calls.len(), found);
    }

    world.close_port(0);
    world.remove(0);
    world.advance(10 * SECOND);
    assert_eq!(world.summary(1).calls_owned, CALLS as u64);
    let name = format!("c{}", CALLS - 1);
    world.send(1, "BYE", &name, 2, "bye", &last);
    assert!(world.advance(SECOND).ends_with("200 BYE"));
}

/// Establishes `CALLS` calls on node 0 and returns the last one's To-tag line.
fn fill(world: &mut World) -> String {
    fill_at(world, 0, 0..CALLS)
}

fn fill_at(world: &mut World, node: usize, numbers: Range<usize>) -> String {
    let mut last = String::new();
    for number in numbers {
        let name = format!("c{number}");
        world.send(node, "INVITE", &name, 1, &format!("i{name}"), "");
        world.advance(10 * MS);
        last = world.ack(node, &name, &format!("a{name}"));
    }
    last
}

/// Two of three members own thousands of calls and one dies. Adoption must not be slowed by the
/// other calls that had replicas there.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn adoption_does_not_wait_for_dead_member() {
    let mut world = World::with_copies(3, 2);
    fill_at(&mut world, 0, 0..2 * CALLS);
    fill_at(&mut world, 2, 2 * CALLS..3 * CALLS);
    world.advance(20 * SECOND);
    world.remove(2);
    world.advance(4 * SECOND);
    let (one, other) = (world.summary(0), world.summary(1));
    assert_eq!(one.calls_owned + other.calls_owned, 3 * CALLS as u64);
    assert_eq!(one.under_replicated + other.under_replicated, 0);
    assert_eq!(one.uncovered + other.uncovered, 0);
    world.advance(4 * SECOND);
    let waits = [0, 1].map(|node| world.shards(node)[0].table_sizes().cluster.waits);
    assert!(waits[0] + waits[1] < 10, "{waits:?} wait");
}

/// A summary stays cached for a multiple of the time it took, so frequent polling is cheap.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn expensive_summary_is_cached() {
    let mut world = World::new(1);
    fill(&mut world);
    world.ask(0, ControlRequest::Summary);
    assert!(world.answers.is_empty(), "not all in one turn");
    world.now += 20 * MS;
    world.advance(MS);
    assert!(world.answers.pop_back().is_some());

    fill_at(&mut world, 0, CALLS..CALLS + 1);
    assert_eq!(world.summary(0).calls_owned, CALLS as u64, "the same sums");
    world.advance(100 * MS);
    world.ask(0, ControlRequest::Summary);
    let Some(ControlResponse::Summary(summary)) = world.answers.pop_back() else {
        panic!("only the changed records are counted again, which takes one turn");
    };
    assert_eq!(summary.calls_owned, CALLS as u64 + 1);
}

/// All replicas on a partitioned member were replaced. On its return, updates are paced to its
/// link.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn a_member_that_comes_back_is_not_flooded() {
    let mut world = World::with_copies(3, 2);
    fill(&mut world);
    world.advance(20 * SECOND);
    let before = world.summary(1).calls_replica;
    assert!(before > 2_000, "{before}");
    world.split(&[1]);
    world.advance(20 * SECOND);
    assert_eq!(world.summary(0).under_replicated, 0);

    world.most_frames = 0;
    world.heal();
    world.advance(60 * SECOND);
    assert!(world.most_frames < 1_500, "{} at once", world.most_frames);
    let copies: u64 = (0..3).map(|node| world.summary(node).calls_replica).sum();
    assert_eq!(copies, CALLS as u64, "none is left behind");
}
