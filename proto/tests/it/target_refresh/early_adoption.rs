//! Idle calls are adopted before membership reports their owner Down (PROTOCOL.md rule 34).

use callring_proto::cluster::policy::Replication;
use callring_proto::io::Input;
use callring_proto::shard::Scope;
use callring_testkit::{MS, SECOND, World};

use super::{ALLOW_UPDATE, CONTACT};

/// Returns a cluster in which node 0 owns this many calls of one UA.
fn cluster(nodes: usize, calls: usize) -> World {
    let mut world = World::cluster(nodes, Scope::Node, &Replication::default(), |_, _| ());
    for call in (0..calls).map(|at| format!("c{at}")) {
        world.send(0, "INVITE", &call, 1, &call, ALLOW_UPDATE);
        assert!(world.advance(20 * MS).ends_with("200 INVITE"));
        world.ack(0, &call, "a");
    }
    assert_eq!(world.advance(SECOND), "");
    assert_eq!(world.owners(), [0]);
    world
}

fn report_closed_port(world: &mut World, to: usize) {
    world.input(to, Input::PortClosed(world.shards(0)[0].me()));
}

#[test]
fn closed_port_at_any_member_starts_adoption() {
    for (nodes, reporter) in [(2, 1), (3, 1), (3, 2), (5, 4)] {
        let mut world = cluster(nodes, 1);
        world.kill(0);
        report_closed_port(&mut world, reporter);
        assert_eq!(world.advance(450 * MS), "UPDATE", "{nodes} {reporter}");
    }
}

#[test]
fn silence_to_a_majority_starts_adoption() {
    for nodes in [3, 4, 9] {
        let mut world = cluster(nodes, 1);
        world.kill(0);
        assert_eq!(world.advance(SECOND), "");
        assert_eq!(world.advance(500 * MS), "UPDATE", "{nodes}");
    }
}

#[test]
fn repeated_pauses_move_no_call() {
    for pause in [200 * MS, 700 * MS] {
        let mut world = cluster(3, 10);
        for _ in 0..20 {
            world.freeze(0);
            assert_eq!(world.advance(pause), "");
            world.thaw(0, (0, 1), |_| ());
            assert_eq!(world.advance(50 * MS), "");
            assert_eq!(world.owners(), [0]);
        }
    }
}

#[test]
fn silence_to_half_of_the_members_moves_no_call() {
    for nodes in 2..=5 {
        let mut world = cluster(nodes, 10);
        for other in 1..=nodes / 2 {
            world.cut(0, other);
            world.cut(other, 0);
        }
        // Each of two members probes whether it still reaches endpoints.
        let probes = if nodes == 2 { "OPTIONS, OPTIONS" } else { "" };
        assert_eq!(world.advance(5 * SECOND), probes, "{nodes}");
        assert_eq!(world.owners(), [0]);
    }
}

#[test]
fn forged_icmp_errors_move_no_call() {
    let mut world = cluster(3, 10);
    for _ in 0..50 {
        for to in [1, 1, 2, 2] {
            report_closed_port(&mut world, to);
        }
        assert_eq!(world.advance(77 * MS), "");
    }
    assert_eq!(world.owners(), [0]);
}

#[test]
fn refreshes_follow_the_responses() {
    let mut world = cluster(2, 320);
    let mut answered = world.sent.len();
    world.kill(0);
    report_closed_port(&mut world, 1);
    world.advance(400 * MS);
    for round in 0..10 {
        if round == 3 {
            world.declare_down(0); // The queued legs keep their places.
        }
        let requests = world.sent[answered..].to_vec();
        assert_eq!(requests.len(), 32);
        answered += requests.len();
        for request in &requests {
            world.respond_on_flow(request, 200, CONTACT, "");
        }
        world.advance(10 * MS);
    }
    assert_eq!(world.advance(10 * SECOND), "");
}
