//! Tests of indirect paths (PROTOCOL.md rule 35). Nodes 0 and 1 are one site, 2 and 3 the other,
//! and node 4 reaches both.

use callring_base::time::Duration;

use super::scenario::{KEY, assert_answered, assert_safe, inject_frame, policy, send_step};
use super::world::{MS, World};
use crate::Sabotage;
use crate::policy::AckPolicy;
use crate::sabotage::Break;
use crate::wire::{Address, Batch, Forwarded, Frame, Locate, Relay, RelayPayload};

const WITNESS: usize = 4;
const LONG: Duration = Duration::from_secs(600);

/// Returns a cluster with a call on node 0, whose only replica is on node 2.
fn with_call(nodes: usize, seed: u64, sabotage: Sabotage) -> World {
    let mut world = World::new(nodes, policy(2, AckPolicy::All), seed, sabotage);
    world.start_call(0, KEY, 1);
    assert_answered(&mut world, 1, 50);
    move_replica(&mut world, 2);
    world
}

fn move_replica(world: &mut World, to: usize) {
    if world.replicas(KEY) != [to] {
        world.replace(0, KEY, to);
    }
    world.run_for(MS * 20);
    assert_eq!(world.replicas(KEY), [to]);
}

fn cut_sites(world: &mut World, span: Duration) {
    for (west, east) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        world.cut(west, east, span);
        world.cut(east, west, span);
    }
}

fn epoch(world: &mut World, nth: usize) -> u32 {
    world
        .cluster(nth)
        .records()
        .get(KEY)
        .unwrap()
        .0
        .ballot
        .epoch
}

#[test]
fn rule_35_owner_keeps_a_call_whenever_a_message_arrives() {
    for (seed, delay) in (0..).zip([0, 10, 30, 49, 60, 90, 200, 3_000]) {
        let mut world = with_call(5, seed, Sabotage::default());
        cut_sites(&mut world, Duration::from_secs(5));
        world.run_for(MS * delay);
        for (step, ingress) in (2..).zip([2, 3, WITNESS, 1, 2]) {
            send_step(&mut world, ingress, step);
            assert_answered(&mut world, step, 300);
        }
        world.run_for(Duration::from_secs(6));
        assert_eq!((world.owners(KEY), epoch(&mut world, 0)), (vec![0], 1));
        for nth in 0..5 {
            let owner = world.nodes[0].member;
            assert_eq!(world.cluster(nth).cx.witness(owner, KEY), None);
        }
        assert_safe(&world);
    }
}

#[test]
fn rule_35_reverted_leaves_two_owners() {
    let mut world = with_call(5, 1, Sabotage::breaking(Break::NoWitnesses));
    cut_sites(&mut world, LONG);
    world.run_for(MS * 10);
    send_step(&mut world, 2, 2);
    world.run_for(MS * 500);
    assert_eq!(world.owners(KEY), [0, 2]);
}

#[test]
fn rule_35_covers_a_link_that_fails_in_one_direction() {
    for (from, to) in [(0, 2), (2, 0)] {
        let mut world = with_call(3, 1, Sabotage::default());
        world.cut(from, to, LONG);
        for step in 2..6 {
            send_step(&mut world, 2, step);
            assert_answered(&mut world, step, 500);
        }
        assert_eq!((world.owners(KEY), epoch(&mut world, 0)), (vec![0], 1));
        assert_safe(&world);
    }
}

#[test]
fn rule_35_finds_the_only_witness_among_many() {
    let mut world = with_call(12, 1, Sabotage::default());
    for other in 1..11 {
        world.cut(0, other, LONG);
        world.cut(other, 0, LONG);
    }
    world.run_for(MS * 1_000);
    send_step(&mut world, 2, 2);
    assert_answered(&mut world, 2, 1_000);
    world.run_for(Duration::from_secs(3));
    assert_eq!((world.owners(KEY), epoch(&mut world, 0)), (vec![0], 1));
    let now = world.node_now(0);
    assert!(world.cluster(0).cx.may_act(KEY, now), "it has the majority");
}

#[test]
fn rule_35_short_stall_of_the_witness_causes_no_takeover() {
    let mut world = with_call(5, 1, Sabotage::default());
    cut_sites(&mut world, LONG);
    world.run_for(MS * 500);
    world.pause(WITNESS, MS * 150);
    send_step(&mut world, 2, 2);
    assert_answered(&mut world, 2, 1_000);
    assert_eq!(world.owners(KEY), [0]);
}

#[test]
fn rule_35_lost_witness_blocks_no_takeover() {
    let mut world = with_call(5, 1, Sabotage::default());
    cut_sites(&mut world, LONG);
    world.run_for(MS * 500);
    world.pause(WITNESS, LONG);
    world.crash(0, LONG);
    send_step(&mut world, 2, 2);
    // Two of five members are left, which wait for 2 s (rule 36).
    assert_answered(&mut world, 2, 2_500);
    assert_eq!(world.owners(KEY), [2]);
}

#[test]
fn rule_35_does_not_delay_a_takeover_after_a_crash() {
    let time = |seed, sabotage, is_stalled| {
        let mut world = with_call(5, seed, sabotage);
        world.net.delay_max = Duration::ZERO;
        if is_stalled {
            world.pause(WITNESS, LONG);
        }
        world.crash(0, LONG);
        let crashed = world.now;
        send_step(&mut world, 2, 2);
        assert_answered(&mut world, 2, 200);
        world.now.since(crashed)
    };
    for (seed, is_stalled) in (0..8).flat_map(|seed| [(seed, false), (seed, true)]) {
        let without = time(seed, Sabotage::breaking(Break::NoWitnesses), is_stalled);
        let with = time(seed, Sabotage::default(), is_stalled);
        assert!(with <= without, "{with:?} > {without:?}");
    }
}

/// The owner has replaced the replica on node 2, which still has its outdated copy.
#[test]
fn rule_35_claim_reads_the_replicas_of_the_other_site() {
    let mut world = with_call(5, 1, Sabotage::default());
    cut_sites(&mut world, LONG);
    world.run_for(MS * 500);
    move_replica(&mut world, 1);
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 50);
    world.crash(0, MS * 500);
    for (step, ingress) in (3..).zip([2, 1, 3]) {
        send_step(&mut world, ingress, step);
        assert_answered(&mut world, step, 1_000);
    }
    world.run_for(Duration::from_secs(10));
    let owners = world.owners(KEY);
    assert_eq!(owners.len(), 1);
    let settled = epoch(&mut world, owners[0]);
    world.run_for(Duration::from_secs(10));
    assert_eq!(epoch(&mut world, owners[0]), settled, "no repeated claims");
    assert_safe(&world);
}

#[test]
fn invalid_forwarded_frames_are_dropped() {
    let mut world = with_call(5, 1, Sabotage::default());
    let address = Address {
        from_shard: 0,
        to_shard: 0,
    };
    let wrap = |from: usize, to: usize, frame: &Frame| {
        let from = world.nodes[from].member;
        let to = world.nodes[to].member;
        let forwarded = Forwarded::new(from, to, address, false, frame);
        forwarded.to_frame()
    };
    let locate = Frame::Locate(Locate { key: KEY });
    let batch = Frame::Batch(Batch {
        session: 0,
        stamp: 0,
        first: 0,
        records: Vec::new(),
    });
    let empty = Frame::Relay(Relay {
        key: Forwarded::KEY,
        hops: 0,
        message: RelayPayload::Signal {
            requester: world.nodes[1].member,
            shard: 0,
            request_id: 0,
            body: bytes::Bytes::new(),
        },
    });
    let second_hop = wrap(1, 3, &locate);
    let nested = wrap(1, 2, &wrap(1, 2, &locate));
    for (count, frame) in (1..).zip([empty, wrap(1, 2, &batch), second_hop, nested]) {
        inject_frame(&mut world, WITNESS, 2, frame);
        assert_eq!(world.cluster(2).stats().dropped, count);
    }
    assert_safe(&world);
}
