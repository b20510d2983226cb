//! A shard reports a member's outage, by which the hosts of audio streams fail (SIP.md S12).

use callring_proto::cluster::Outage;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_testkit::{MS, SECOND, World, member};

/// Returns a cluster whose members have a call, and therefore send heartbeats.
fn busy_cluster() -> World {
    let mut world = World::with_copies(3, 3);
    world.establish("");
    world.advance(SECOND);
    world
}

/// Returns what node 1 knows of node 0.
fn outage(world: &mut World) -> Option<Outage> {
    match world.control(1, ControlRequest::Outage(member(0).node)) {
        ControlResponse::Outage(outage) => outage,
        other => panic!("unexpected response: {other:?}"),
    }
}

#[test]
fn outage_counts_the_silence_before_the_first_query() {
    let mut world = busy_cluster();
    assert_eq!(outage(&mut world), None);

    world.kill(0);
    world.advance(600 * MS);
    let found = outage(&mut world).unwrap();
    assert!((450 * MS..=600 * MS).contains(&found.duration), "{found:?}");
    assert!(!found.is_port_closed);

    world.close_port(0);
    assert!(outage(&mut world).unwrap().is_port_closed);
}

#[test]
fn member_that_responds_through_a_witness_has_no_outage() {
    let mut world = busy_cluster();
    world.cut(0, 1);
    world.cut(1, 0);
    world.advance(SECOND);
    assert_eq!(outage(&mut world), None);
}
