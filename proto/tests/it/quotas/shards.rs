//! A small call limit applies to the node as a whole, tested with eight shards.

use callring_proto::base::quota::Quotas;
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::Input;
use callring_proto::shard::{Scope, Shard};
use callring_testkit::{CALLER, SECOND, World, cluster_config, request, shard_config};

use super::ATTACKER;

/// Sends a request for each of these calls and returns the node's call count.
fn after(world: &mut World, from: &str, method: &str, calls: std::ops::Range<u32>) -> u32 {
    for call in calls.map(|number| format!("c{number}")) {
        let bytes = request(method, &call, 1, &call, "X-Ring: 60000\n").bytes();
        let flow = world.flow(0, from);
        world.input(0, Input::Sip { flow, bytes });
    }
    world.shards(0).iter().map(Shard::load).sum()
}

#[test]
fn small_limit_is_exact_across_shards() {
    let mut quotas = Quotas::default();
    (quotas.calls, quotas.calls_per_source) = (Some(9), Some(6));
    let shard = |number: u8| {
        let apps = cluster_config(0, Scope::Node, &[], &Replication::default()).apps;
        let mut config = shard_config(apps.quotas(quotas.clone()));
        (config.shard, config.shards, config.seed) = (number.into(), 8, [number; 32]);
        config
    };
    let world = &mut World::standalone((0..8).map(shard).collect()).with_view();
    assert_eq!(after(world, ATTACKER, "INVITE", 0..6), 6, "no fewer");
    assert_eq!(after(world, ATTACKER, "INVITE", 6..30), 6, "and no more");
    assert_eq!(after(world, CALLER, "INVITE", 30..60), 9);
    assert_eq!(after(world, ATTACKER, "CANCEL", 0..6), 3);
    assert_eq!(after(world, ATTACKER, "INVITE", 60..66), 9);

    world.drops_counts = true;
    assert_eq!(after(world, ATTACKER, "CANCEL", 60..66), 3);
    (world.drops_counts, world.now) = (false, Instant::START + 5 * SECOND);
    world.drain(0);
    assert_eq!(
        after(world, ATTACKER, "INVITE", 70..76),
        9,
        "counts are re-sent"
    );
}
