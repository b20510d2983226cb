//! Network partitions: no node sends 481 while unreachable members may have the call, because a 481
//! ends it irrevocably. An isolated member does not take over a call from a live owner.

use callring_testkit::{MS, SECOND, World, request};

/// Establishes a call. Also returns the nodes that have its record, those that do not, and its tag.
fn established() -> (World, Vec<usize>, Vec<usize>, String) {
    let mut world = World::new(5);
    let tag = world.establish("");
    let (with, without): (Vec<usize>, Vec<usize>) = (0..5).partition(|node| {
        let summary = world.summary(*node);
        summary.calls_owned + summary.calls_replica > 0
    });
    assert_eq!(without.len(), 2);
    (world, with, without, tag)
}

#[test]
fn node_partitioned_from_the_call_sends_503() {
    let (mut world, with, without, tag) = established();
    let info = |number, branch| request("INFO", "c", number, branch, &tag);
    for node in &without {
        for other in &with {
            world.cut(*node, *other);
            world.cut(*other, *node);
        }
    }
    world.datagram(without[0], info(2, "one"));
    assert_eq!(world.advance(SECOND * 3), "", "the links may recover");
    world.split(&without);
    world.advance(SECOND * 10);
    world.datagram(without[1], info(3, "two"));
    assert_eq!(world.advance(SECOND * 3), "503 INFO");
    world.datagram(with[1], info(4, "three"));
    assert_eq!(world.advance(SECOND), "200 INFO");
}

#[test]
fn ended_call_gets_481_only_once_silent_members_are_down() {
    let (mut world, with, without, tag) = established();
    world.send(0, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(SECOND * 100), "200 BYE");
    let late = |branch| request("INFO", "c", 3, branch, &tag);
    world.datagram(without[0], late("early"));
    assert_eq!(world.advance(SECOND), "481 INFO", "no member has the call");
    world.advance(SECOND * 10);
    world.kill(with[2]);
    world.datagram(without[0], late("late"));
    assert_eq!(world.advance(SECOND * 3), "", "one has not responded");
    world.declare_down(with[2]);
    assert_eq!(world.advance(SECOND), "481 INFO");
}

/// Isolates the only replica from all members, from `last` slightly later than from the rest.
fn isolate_replica(last: usize) {
    let mut world = World::with_copies(6, 2);
    let tag = world.establish("");
    let replica = (1..6).find(|node| world.summary(*node).calls_replica > 0);
    let replica = replica.expect("a copy");
    for other in (0..6).filter(|other| ![replica, last].contains(other)) {
        world.cut(other, replica);
    }
    world.advance(300 * MS);
    world.cut(last, replica);
    world.send(replica, "INFO", "c", 2, "info", &tag);
    for _ in 0..300 {
        world.advance(10 * MS);
        assert_eq!(world.summary(replica).calls_owned, 0, "last {last}");
    }
    world.send(0, "INFO", "c", 2, "info", &tag);
    let sent = world.advance(SECOND);
    let without_probes = sent.split(", ").filter(|label| *label != "OPTIONS");
    assert_eq!(Vec::from_iter(without_probes), ["200 INFO"]);
}

#[test]
fn isolated_replica_does_not_take_over() {
    (0..6).for_each(isolate_replica);
}
