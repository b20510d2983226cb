//! A call stays in the members' lists while it changes its owner.

use callring_proto::io::{CallFilter, ControlRequest, ControlResponse};
use callring_testkit::{MS, World};

/// Returns the number of entries in the lists of the running nodes.
fn entries(world: &mut World) -> usize {
    let nodes = world.live();
    let owners = nodes.iter().map(|node| world.shards(*node)[0].me());
    let filter = CallFilter {
        limit: 10,
        listing_owners: Some(owners.collect()),
        ..CallFilter::default()
    };

    let count = |node| match world.control(node, ControlRequest::Calls(filter.clone().into())) {
        ControlResponse::Calls(calls) => calls.len(),
        other => panic!("{other:?}"),
    };
    nodes.into_iter().map(count).sum()
}

#[test]
fn replica_lists_a_call_before_its_owner_is_found_silent() {
    let mut world = World::new(3);
    world.establish("");
    assert_eq!(entries(&mut world), 1);

    world.kill(0);
    assert!(entries(&mut world) > 0);
}

#[test]
fn call_is_listed_throughout_a_handover() {
    let mut world = World::new(3);
    world.establish("");
    world.set_draining(0, true);
    for _ in 0..1_000 {
        assert!(entries(&mut world) > 0);
        assert!(world.total(|summary| summary.calls_owned + summary.ownerless) > 0);
        world.advance(MS / 4);
    }

    assert!(world.summary(0).yielded_ms.is_some());
    assert_eq!(entries(&mut world), 1);
}
