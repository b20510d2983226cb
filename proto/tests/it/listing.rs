//! A member lists its newest calls, and a call stays in the lists while it changes its owner.

use callring_proto::io::{CallFilter, ControlRequest, ControlResponse};
use callring_testkit::{MS, SECOND, World};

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

/// Returns the Call-IDs of the three newest calls of an application.
fn newest(world: &mut World, app: &str) -> Vec<String> {
    let filter = CallFilter {
        limit: 3,
        app: Some(app.to_owned()),
        ..CallFilter::default()
    };
    match world.control(0, ControlRequest::Calls(filter.into())) {
        ControlResponse::Calls(calls) => calls.into_iter().map(|call| call.call_id).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn full_list_has_the_newest_calls_although_older_ones_have_changed_since() {
    let mut world = World::new(2);
    let mut tags = Vec::new();
    for number in 0..20 {
        let name = format!("c{number}");
        world.send(0, "INVITE", &name, 1, &format!("i{name}"), "");
        world.advance(100 * MS);
        tags.push((world.ack(0, &name, &format!("a{name}")), name));
        world.advance(2 * SECOND);
    }
    for (tag, name) in &tags[..5] {
        world.send(0, "UPDATE", name, 2, &format!("u{name}"), tag);
        assert_eq!(world.advance(100 * MS), "200 UPDATE");
    }

    assert_eq!(newest(&mut world, "ring"), ["c19", "c18", "c17"]);
    assert!(newest(&mut world, "another").is_empty());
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
