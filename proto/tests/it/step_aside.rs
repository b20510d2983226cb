//! A member that is cut off from most others leaves the endpoints to them (PROTOCOL.md rule 39).

use std::sync::Arc;

use callring_proto::app::MinorityPolicy;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{FormerMember, MemberState, SharedIp, View};
use callring_proto::io::Input;
use callring_proto::shard::{Scope, ShardConfig};
use callring_testkit::{MS, SECOND, World, cluster_config, member, member_info};

fn aside(world: &World) -> Vec<usize> {
    let mut nodes = world.live();
    nodes.retain(|node| world.shards(*node)[0].is_cut_off());
    nodes
}

fn ping(world: &mut World, node: usize) -> String {
    world.send(node, "OPTIONS", "ping", 1, "ping", "");
    world.advance(10 * MS)
}

fn waiting_cluster(nodes: usize) -> World {
    World::with_apps(nodes, |apps| apps.minority(MinorityPolicy::Wait))
}

/// The address of cluster scope that a node is bound to.
type Binding = fn(usize) -> Vec<SharedIp>;

fn bound_to(host: usize, is_held: bool) -> Vec<SharedIp> {
    let address = [192, 0, 2, u8::try_from(host).unwrap()].into();
    vec![SharedIp { address, is_held }]
}

const PROXY: Binding = |_| Vec::new();
const DNS_SRV: Binding = |node| bound_to(node, true);
const ANYCAST: Binding = |_| bound_to(100, true);
const VIRTUAL_IP: Binding = |node| bound_to(100, node == 0);

/// Returns a cluster with the default settings.
fn cluster_behind(nodes: usize, binding: Binding) -> World {
    World::with_metadata(nodes, |node, meta| meta.shared_ips = binding(node))
}

#[test]
fn side_without_the_majority_stays_out_by_default() {
    for binding in [PROXY, DNS_SRV, ANYCAST] {
        for (nodes, side) in [(3, &[0][..]), (5, &[0, 1])] {
            let mut world = cluster_behind(nodes, binding);
            world.split(side);
            world.advance(60 * SECOND);
            assert_eq!(aside(&world), side);
            assert_eq!(ping(&mut world, 0), "503 OPTIONS");

            world.heal();
            world.advance(SECOND);
            assert_eq!(aside(&world), [0; 0]);
        }
    }
}

#[test]
fn anycast_address_that_is_withdrawn_is_no_virtual_ip() {
    // The first member to be ready is the only holder for a while.
    let mut world = cluster_behind(3, VIRTUAL_IP);
    for node in 1..3 {
        world.change(node, |info| info.meta.shared_ips = bound_to(100, true));
    }
    world.advance(2 * SECOND);

    world.cut_off(&[0]);
    world.advance(2 * SECOND);
    world.change_unseen(0, |info| info.meta.shared_ips = bound_to(100, false));
    world.advance(60 * SECOND);
    assert_eq!(aside(&world), [0]);
}

#[test]
fn survivor_that_takes_the_virtual_ip_of_a_failed_holder_serves() {
    let mut world = cluster_behind(3, VIRTUAL_IP);
    world.kill(0);
    world.advance(SECOND);
    world.change(2, |info| info.meta.shared_ips = bound_to(100, true));
    world.advance(SECOND);

    world.kill(1);
    world.advance(15 * SECOND);
    assert_eq!(aside(&world), [0; 0]);
}

#[test]
fn last_survivor_serves_once_the_others_are_stopped_or_forgotten() {
    type Remedy = fn(&mut World, usize);
    let forget: Remedy = |world, node| world.change(node, |info| info.state = MemberState::Left);
    for remedy in [World::close_port, forget] {
        let mut world = cluster_behind(3, DNS_SRV);
        let tag = world.establish("");
        (0..2).for_each(|node| world.kill(node));
        world.advance(5 * SECOND);
        (0..2).for_each(|node| world.declare_down(node));
        world.advance(60 * SECOND);
        assert_eq!(aside(&world), [2]);

        (0..2).for_each(|node| remedy(&mut world, node));
        world.advance(SECOND);
        world.send(2, "BYE", "c", 2, "bye", &tag);
        assert!(world.advance(SECOND).contains("200 BYE"));
    }
}

#[test]
fn member_that_may_be_the_last_needs_no_majority() {
    type Inject = fn(&mut World);
    let faults: [(usize, Inject); 3] = [
        (2, |world| world.cut_off(&[0])),
        (3, |world| (1..3).for_each(|node| world.close_port(node))),
        // One member has left for a rolling restart, and another fails.
        (3, |world| {
            world.change(1, |info| info.state = MemberState::Left);
            (1..3).for_each(|node| world.kill(node));
        }),
    ];
    for (nodes, inject) in faults {
        let mut world = cluster_behind(nodes, DNS_SRV);
        world.establish("");
        inject(&mut world);

        for _ in 0..20 {
            world.advance(200 * MS);
            assert_eq!(aside(&world), [0; 0], "{nodes} nodes");
        }
    }
}

#[test]
fn restarted_member_awaits_its_former_members_unless_it_has_a_virtual_ip() {
    for (binding, stays_out) in [(DNS_SRV, true), (ANYCAST, true), (VIRTUAL_IP, false)] {
        let mut own = member_info(1, MemberState::Alive);
        own.meta.shared_ips = binding(1);
        let config = ShardConfig {
            view: Arc::new(View::new(0, member(1), Vec::new())),
            ..cluster_config(1, Scope::Cluster, &[], &Replication::default())
        };
        let mut world = World::standalone(vec![config]);

        let former = [0, 2].map(|node| FormerMember {
            id: member(node),
            name: format!("n{node}"),
            cluster_addr: own.cluster_addr,
            shared_ips: binding(node),
        });
        let view = View::new(1, member(1), vec![own.clone()]).with_awaited(former.into());
        world.input(0, Input::View(Arc::new(view)));
        for span in [MS, 60 * SECOND] {
            world.advance(span);
            assert_eq!(world.shards(0)[0].is_cut_off(), stays_out);
        }

        let view = View::new(2, member(1), vec![own]);
        world.input(0, Input::View(Arc::new(view)));
        world.advance(SECOND);
        assert!(!world.shards(0)[0].is_cut_off());
    }
}

#[test]
fn idle_member_steps_aside_within_two_seconds_and_returns_after_ten() {
    let mut world = World::new(3);
    world.advance(SECOND);
    world.cut_off(&[0]);
    world.advance(2 * SECOND);
    assert_eq!(aside(&world), [0]);
    assert_eq!(ping(&mut world, 0), "503 OPTIONS");
    assert_eq!(ping(&mut world, 1), "200 OPTIONS");

    world.advance(7 * SECOND);
    assert_eq!(aside(&world), [0]);

    world.advance(2 * SECOND);
    assert_eq!(ping(&mut world, 0), "200 OPTIONS");
}

#[test]
fn member_steps_aside_if_its_links_fail_in_one_direction() {
    for links in [[(0, 1), (0, 2)], [(1, 0), (2, 0)]] {
        let mut world = World::new(3);
        world.establish("");
        for (from, to) in links {
            world.cut(from, to);
        }

        for span in [2 * SECOND, 7 * SECOND] {
            world.advance(span);
            assert_eq!(aside(&world), [0], "{links:?}");
        }
    }
}

#[test]
fn member_steps_aside_if_it_loses_its_witness() {
    let mut world = World::new(3);
    world.establish("");
    world.cut(0, 1);
    world.cut(1, 0);
    world.advance(3 * SECOND);

    world.cut_off(&[0]);
    world.advance(2 * SECOND);
    assert_eq!(aside(&world), [0]);
}

#[test]
fn member_stays_ready_unless_it_is_alone_against_a_majority() {
    type Inject = fn(&mut World);
    let faults: [(usize, Inject); 5] = [
        (2, |world| world.cut_off(&[0])),
        (4, |world| world.cut_off(&[0, 1])),
        (5, |world| world.cut_off(&[0, 1])),
        (3, |world| world.cut(0, 1)),
        (3, |world| (1..3).for_each(|node| world.close_port(node))),
    ];
    for (nodes, inject) in faults {
        let mut world = World::new(nodes);
        world.establish("");
        inject(&mut world);

        for _ in 0..20 {
            world.advance(200 * MS);
            assert_eq!(aside(&world), [0; 0], "{nodes} nodes");
        }
    }
}

#[test]
fn request_that_another_member_has_served_is_not_served_again() {
    // Node 0 is the owner, and node 2 has a replica.
    for (node, delay) in [(0, 300), (0, 4_000), (2, 300), (2, 4_000), (2, 9_000)] {
        let mut world = World::new(3);
        let tag = world.establish("");
        world.cut_off(&[node]);
        world.advance(delay * MS);
        for receiver in [node, 1] {
            world.send(receiver, "BYE", "c", 2, "bye", &tag);
            world.advance(500 * MS);
        }

        // Another call reaches the member after its return.
        world.advance(12 * SECOND);
        world.send(node, "INVITE", "other", 1, "other", "");
        world.advance(20 * SECOND);

        let responses = world.sent.iter().filter(|sent| sent.label() == "200 BYE");
        let senders = Vec::from_iter(responses.map(|sent| sent.node));
        assert_eq!(senders, [1], "node {node} after {delay} ms");
    }
}

#[test]
fn last_survivor_serves_the_retransmission_that_follows_its_return() {
    for survivor in [0, 2] {
        let mut world = World::new(3);
        let tag = world.establish("");
        for node in (0..3).filter(|node| *node != survivor) {
            world.kill(node);
        }
        world.advance(2 * SECOND);
        world.send(survivor, "BYE", "c", 2, "bye", &tag);
        assert!(!world.advance(12 * SECOND).contains("BYE"));

        world.send(survivor, "BYE", "c", 2, "bye", &tag);
        assert!(world.advance(SECOND).contains("200 BYE"), "{survivor}");
    }
}

#[test]
fn waiting_members_stay_out_until_the_heal() {
    for (nodes, side) in [(3, &[0][..]), (5, &[0, 1])] {
        let mut world = waiting_cluster(nodes);
        let tag = world.establish("");
        world.split(side);
        world.advance(60 * SECOND);
        assert_eq!(aside(&world), side);
        world.send(0, "BYE", "c", 2, "bye", &tag);
        assert!(!world.advance(SECOND).contains("BYE"));

        world.heal();
        world.advance(SECOND);
        assert_eq!(aside(&world), [0; 0]);
        world.send(0, "BYE", "c", 2, "bye", &tag);
        assert!(world.advance(3 * SECOND).contains("200 BYE"));
    }
}

#[test]
fn waiting_member_serves_once_the_others_are_forgotten() {
    let mut world = waiting_cluster(3);
    let tag = world.establish("");
    // A firewall that rejects packets also reports closed ports.
    (0..2).for_each(|node| world.close_port(node));
    world.advance(5 * SECOND);
    for node in 0..2 {
        world.close_port(node);
        world.declare_down(node);
    }
    world.advance(60 * SECOND);
    assert_eq!(aside(&world), [2]);

    for node in 0..2 {
        world.change(node, |info| info.state = MemberState::Left);
    }
    world.advance(SECOND);
    world.send(2, "BYE", "c", 2, "bye", &tag);
    assert!(world.advance(SECOND).contains("200 BYE"));
}

/// VRRP gives the address to a node of higher priority that has become a master while unplugged.
#[test]
fn replugged_member_does_not_reject_requests_before_its_links_return() {
    let mut world = World::new(3);
    world.establish("");
    world.split(&[0]);
    world.advance(30 * SECOND);
    world.send(1, "INVITE", "later", 1, "later", "");
    world.advance(100 * MS);
    let tag = world.ack(1, "later", "ack");

    world.send(0, "BYE", "later", 2, "bye", &tag);
    assert!(!world.advance(500 * MS).contains("BYE"));

    world.heal();
    world.advance(SECOND);
    world.send(0, "BYE", "later", 2, "bye", &tag);
    assert!(world.advance(2 * SECOND).contains("200 BYE"));
}
