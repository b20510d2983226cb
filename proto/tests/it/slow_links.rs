//! Takeovers and heals complete over links that are long, or whose receivers lack CPU time
//! (PROTOCOL.md rules 10, 15 and 22).

use std::collections::BTreeSet;
use std::ops::Range;

use callring_testkit::{MS, SECOND, World};

const CALLS: Range<usize> = 0..60;
/// When a client sends a request other than INVITE, in half seconds (RFC 3261 17.1.2.2).
const TRANSMISSIONS: [u32; 11] = [0, 1, 3, 7, 15, 23, 31, 39, 47, 55, 63];

fn send(world: &mut World, node: usize, (method, cseq): (&str, u32), call: &str) {
    let tag = format!("To-tag: {}\n", world.tag_of(call));
    world.send(node, method, call, cseq, &format!("{call}x{cseq}"), &tag);
}

/// Sends a request in each call, and checks that all get `status` before their transactions end.
#[track_caller]
fn assert_status(
    world: &mut World,
    node: usize,
    request: (&str, u32),
    calls: Range<usize>,
    status: u16,
) {
    let mut open: BTreeSet<String> = calls.map(|call| format!("c{call}")).collect();
    let label = format!("{status} {}", request.0);
    for tick in 0..64 {
        let before = world.sent.len();
        for call in open.iter().filter(|_| TRANSMISSIONS.contains(&tick)) {
            send(world, node, request, call);
        }
        world.advance(500 * MS);
        for sent in &world.sent[before..] {
            if sent.label() == label && sent.message.cseq_number() == request.1 {
                open.remove(sent.message.call_id());
            }
        }
        if open.is_empty() {
            return;
        }
    }
    let (nodes, links) = (world.live(), (world.links.delay, world.links.per_frame));
    panic!("{nodes:?} over {links:?}: no {label} in {open:?}");
}

/// A cluster in which node 1 owns all calls, and every node has a copy.
fn established(nodes: usize) -> World {
    let mut world = World::with_copies(nodes, nodes);
    for call in CALLS.map(|call| format!("c{call}")) {
        world.send(1, "INVITE", &call, 1, &call, "");
        assert_eq!(world.advance(20 * MS), "200 INVITE");
        send(&mut world, 1, ("ACK", 1), &call);
    }
    world.advance(SECOND);
    world
}

/// Both sides of a partition serve all calls, and node 0 then ends a third of them. That node is
/// killed after a heal over these links.
fn assert_heals(nodes: usize, delay_ms: u32, per_frame_ms: u32) {
    let (ended, running) = (0..CALLS.end / 3, CALLS.end / 3..CALLS.end);
    let mut world = established(nodes);
    world.split(&[1]);
    world.advance(12 * SECOND);
    assert_status(&mut world, 1, ("INFO", 2), CALLS, 200);
    assert_status(&mut world, 0, ("INFO", 3), CALLS, 200);
    assert_status(&mut world, 0, ("BYE", 4), ended.clone(), 200);
    (world.links.delay, world.links.per_frame) = (delay_ms * MS, per_frame_ms * MS);
    world.heal();
    world.advance(3 * SECOND);
    assert_status(&mut world, 1, ("INFO", 4), running.clone(), 200);
    assert_status(&mut world, 0, ("INFO", 5), running.clone(), 200);
    world.crash(0);
    assert_status(&mut world, 1, ("INFO", 6), ended, 481);
    assert_status(&mut world, 1, ("BYE", 6), running, 200);
}

/// The two owners claim the same epoch, and reject each other's claims at the same time.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn heal_completes_between_distant_sites() {
    for nodes in [2, 3, 4] {
        for delay_ms in [10, 40, 60, 100, 150] {
            assert_heals(nodes, delay_ms, 0);
        }
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn heal_completes_when_a_round_trip_has_grown_to_seconds() {
    for (nodes, delay_ms, per_frame_ms) in [
        (2, 500, 0),
        (3, 500, 0),
        (2, 1_500, 0),
        (3, 900, 3),
        (5, 600, 3),
        (3, 2_000, 0),
        (3, 2_000, 1),
    ] {
        assert_heals(nodes, delay_ms, per_frame_ms);
    }
}

/// Retransmitted claims and reports would arrive faster than the nodes handle them.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn heal_completes_while_nodes_handle_few_frames() {
    for (nodes, delay_ms) in [(2, 0), (3, 0), (2, 200), (3, 200)] {
        assert_heals(nodes, delay_ms, 10);
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn takeover_completes_over_slow_links() {
    for (delay_ms, per_frame_ms) in [(100, 0), (500, 0), (2_200, 0), (0, 20), (200, 10)] {
        let mut world = established(3);
        (world.links.delay, world.links.per_frame) = (delay_ms * MS, per_frame_ms * MS);
        world.crash(1);
        world.advance(3 * SECOND);
        assert_status(&mut world, 0, ("INFO", 2), CALLS, 200);
        assert_status(&mut world, 2, ("BYE", 3), CALLS, 200);
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn drain_completes_over_slow_links() {
    for delay_ms in [100, 300, 700] {
        let mut world = established(3);
        world.links.delay = delay_ms * MS;
        world.advance(20 * SECOND);
        assert!(world.owners().contains(&1), "{delay_ms} ms");
        world.set_draining(1, true);
        world.advance(20 * SECOND);
        assert!(!world.owners().contains(&1), "{delay_ms} ms");
        assert_status(&mut world, 0, ("BYE", 2), CALLS, 200);
    }
}
