//! Tests of membership in a small, deterministic, simulated network.

mod false_gossip;
mod net;

use std::hash::Hasher as _;

use self::net::{GossipNetwork, name, secs};
use super::outbox::{KIND_LEAVING, datagram};
use super::*;

/// The seed starts first or last. Until then, each node has a view of only itself.
#[test]
fn five_nodes_join_through_one_seed() {
    for seed in 0..20 {
        let mut net = GossipNetwork::new(5, MembershipConfig::lan(), seed);
        net.converges_within(secs(5));
        let mut net = GossipNetwork::new(5, MembershipConfig::lan(), seed);
        net.crash(0);
        net.wire.clear();
        net.run_for(secs(20));
        assert_eq!(net.view(1).live().count(), 1);
        net.start(0, 1);
        net.converges_within(secs(5));
        assert_eq!((net.gone_seen(), net.faults()), (0, 0));
    }
}

/// All nodes see Down within the preset's bound, but not before five probe periods.
#[test]
fn crash_is_detected_within_bounds() {
    for (config, least, most) in [
        (MembershipConfig::lan(), secs(5), secs(8)),
        (
            MembershipConfig::local(),
            Duration::from_millis(1_500),
            Duration::from_millis(2_900),
        ),
    ] {
        for seed in 0..20 {
            let mut net = GossipNetwork::joined(5, config, seed);
            let (crashed, victim) = (net.now, net.view(3).me);
            net.crash(3);
            net.run_for(most);
            assert!(net.converged(), "{:#?}", net.describe());
            for nth in net.running() {
                let [(at, id, MemberState::Down)] = net.nodes[nth].gone[..] else {
                    panic!()
                };
                assert!(id == victim && at.since(crashed) >= least);
                assert!(net.view(nth).is_gone(victim));
            }
            assert_eq!(net.faults(), 0);
        }
    }
}

/// This holds whether the node restarts before or after it is declared Down.
#[test]
fn a_restart_is_a_new_member() {
    for (seed, away) in (0..20).zip([0, 3, 20, 60].into_iter().cycle()) {
        let mut net = GossipNetwork::joined(5, MembershipConfig::lan(), seed);
        let old = net.view(2).me;
        net.crash(2);
        net.run_for(secs(away));
        let number = net.nodes[1]
            .membership
            .as_ref()
            .unwrap()
            .highest_incarnation(&name(2));
        assert_eq!(number, 1);
        net.start(2, number + 1);
        net.converges_within(secs(15));
        for nth in net.running() {
            assert!(net.view(nth).is_gone(old) && !net.view(nth).is_live(old));
            assert_eq!(
                net.view(nth).node(old.node).unwrap().id.incarnation.number,
                2
            );
        }
        assert_eq!((net.faults(), net.nodes[2].renamed), (0, 0));
    }
}

#[test]
fn restarted_node_raises_a_low_incarnation() {
    for seed in 0..20 {
        let mut net = GossipNetwork::joined(4, MembershipConfig::lan(), seed);
        net.crash(2);
        net.start(2, 9);
        net.converges_within(secs(15));
        net.crash(2);
        net.run_for(secs(u64::from(seed)));
        net.start(2, 1);
        net.converges_within(secs(20));
        assert!(
            net.view(0)
                .node(NodeId::of(&name(2)))
                .unwrap()
                .id
                .incarnation
                .number
                >= 9
        );
        assert_eq!(net.faults(), 0);
    }
}

/// Each side has declared the others Down. Covers sides of every size, including single nodes.
#[test]
fn a_healed_partition_merges_again() {
    for sides in [
        vec![0, 1],
        vec![0, 0, 1],
        vec![0, 0, 1, 1],
        vec![0, 0, 0, 1, 1],
        vec![0, 1, 2, 2, 1],
    ] {
        for seed in 0..10 {
            let mut net = GossipNetwork::joined(sides.len(), MembershipConfig::lan(), seed);
            let others = |net: &GossipNetwork, nth: usize| net.view(nth).live().count() - 1;
            net.sides.clone_from(&sides);
            net.run_for(secs(40));
            for (nth, side) in sides.iter().enumerate() {
                let beside = sides.iter().filter(|&other| other == side).count() - 1;
                assert_eq!(others(&net, nth), beside, "{sides:?} {:#?}", net.describe());
            }
            net.sides.fill(0);
            net.converges_within(secs(60));
            // Rule 37: only a majority's verdicts change incarnations.
            let size = |side: &u8| sides.iter().filter(|other| *other == side).count();
            let has_majority = |side: &u8| size(side) * 2 > sides.len();
            for (node, side) in net.nodes.iter().zip(&sides) {
                let is_outvoted = sides.iter().any(has_majority) && !has_majority(side);
                assert_eq!(node.renamed > 0, is_outvoted, "{sides:?} {seed}");
            }
            assert_eq!(net.faults(), 0);
        }
    }
}

/// Two isolated nodes find each other again although their seed is gone.
#[test]
fn a_partition_heals_without_the_seed() {
    for seed in 0..10 {
        let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), seed);
        net.crash(0);
        net.run_for(secs(20));
        net.sides = vec![0, 1, 2];
        net.run_for(secs(20));
        assert_eq!(
            (net.view(1).live().count(), net.view(2).live().count()),
            (1, 1)
        );
        net.sides.fill(0);
        net.converges_within(secs(20));
        assert_eq!(net.faults(), 0);
    }
}

/// At 10 % loss for two minutes, no node is declared Down or changes incarnation. At 30 %, false
/// verdicts may occur but are repaired.
#[test]
fn packet_loss_causes_no_false_down() {
    for seed in 0..10 {
        let mut net = GossipNetwork::joined(5, MembershipConfig::lan(), seed);
        net.loss_percent = 10;
        net.run_for(secs(120));
        assert_eq!(
            (net.gone_seen(), net.renamed(), net.faults()),
            (0, 0, 0),
            "seed {seed}"
        );
        net.loss_percent = 30;
        net.run_for(secs(120));
        net.loss_percent = 0;
        net.converges_within(secs(40));
    }
}

/// A node survives a two-second pause. After a long pause it is Down, but does not declare the
/// others Down.
#[test]
fn long_pause_affects_only_the_paused_node() {
    for seed in 0..20 {
        let mut net = GossipNetwork::joined(5, MembershipConfig::lan(), seed);
        net.nodes[4].paused_until = net.now + secs(2);
        net.run_for(secs(30));
        assert!(net.converged(), "{:#?}", net.describe());
        assert_eq!((net.gone_seen(), net.renamed()), (0, 0), "seed {seed}");
        let paused = net.view(4).me;
        net.nodes[4].paused_until = net.now + secs(20);
        net.converges_within(secs(60));
        net.run_for(secs(60));
        let gone = net.nodes.iter().flat_map(|node| &node.gone);
        assert!(gone.clone().count() > 0 && gone.clone().all(|&(_, id, _)| id == paused));
        assert!(net.converged(), "{:#?}", net.describe());
        assert_eq!(
            (net.renamed(), net.nodes[4].renamed, net.faults()),
            (1, 1, 0),
            "seed {seed}"
        );
    }
}

/// A node that stalls while it suspects another does not count the stall against the suspect.
#[test]
fn stall_extends_suspicion_timers() {
    for seed in 0..20 {
        let mut net = GossipNetwork::joined(5, MembershipConfig::lan(), seed);
        let suspect = net.view(3).me;
        net.nodes[3].paused_until = net.now + secs(4);
        while net.view(4).member(suspect).unwrap().state != MemberState::Suspect {
            net.run_for(Duration::from_millis(10));
        }
        net.nodes[4].paused_until = net.now + secs(15);
        net.run_for(secs(60));
        let gone = net.nodes.iter().flat_map(|node| &node.gone);
        assert!(gone.clone().all(|&(_, id, _)| id != suspect), "seed {seed}");
        assert!(net.converged() && net.faults() == 0);
    }
}

/// A suspect is declared Down only once it is silent on the fabric too.
#[test]
fn fabric_traffic_postpones_down() {
    let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), 1);
    let victim = net.view(2).me;
    net.crash(2);
    for _ in 0..60 {
        for nth in 0..2 {
            net.with(nth, |membership, now| {
                membership.on_frame_from_node(victim.node, now);
            });
        }
        net.run_for(Duration::from_millis(500));
    }
    let state = |net: &GossipNetwork| net.view(0).member(victim).unwrap().state;
    assert_eq!((state(&net), net.gone_seen()), (MemberState::Suspect, 0));
    let alarms = net.nodes[0].membership.as_ref().unwrap().alarms.len();
    assert!(alarms < 20, "{alarms} alarms pile up");
    net.run_for(secs(4));
    assert_eq!((state(&net), net.gone_seen()), (MemberState::Down, 2));
}

/// A leaving node is Left at once, sends nothing more, and can return as a new incarnation.
#[test]
fn graceful_leave_is_distinct_from_a_crash() {
    for seed in 0..10 {
        let mut net = GossipNetwork::joined(5, MembershipConfig::lan(), seed);
        let leaver = net.view(3).me;
        net.with(3, Membership::leave);
        assert_eq!(net.view(3).member(leaver).unwrap().state, MemberState::Left);
        net.run_for(Duration::from_millis(100));
        for nth in 0..5 {
            assert_eq!(
                net.view(nth).member(leaver).unwrap().state,
                MemberState::Left
            );
        }
        net.run_for(secs(30));
        let silent = net.nodes[3].membership.as_ref().unwrap();
        assert_eq!((silent.next_deadline(), net.nodes[3].renamed), (None, 0));
        net.start(3, 2);
        net.converges_within(secs(15));
        assert_eq!(net.faults(), 0);
    }
}

#[test]
fn spoofed_and_malformed_gossip_is_rejected() {
    let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), 1);
    let victim = net.nodes[1].membership.as_ref().unwrap().identity().clone();
    let leaving = datagram(KIND_LEAVING, &postcard::to_vec(&victim).unwrap());
    let noise = [
        &b""[..],
        b"\x01",
        b"\x02",
        b"\x09later",
        &[1; 2_000],
        &leaving,
    ];
    for bytes in noise {
        net.with(0, |membership, now| {
            membership.handle_gossip(NodeId::of(&name(2)), bytes, now);
        });
    }
    let counts = net.nodes[0].membership.as_ref().unwrap().counts();
    assert_eq!(counts.refused, u64::try_from(noise.len()).unwrap());
    assert!(net.converged() && counts.faults == 0);
}

/// Metadata, including a node's own, reaches the view and makes members eligible as replicas.
#[test]
fn metadata_makes_candidates() {
    let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), 1);
    let me = net.view(0).me;
    let candidates = |net: &GossipNetwork| net.view(0).replicas(7, 9, |_| false, me).len();
    assert_eq!((candidates(&net), net.view(0).holders(7, 9).len()), (0, 0));
    for nth in 0..3 {
        let member = net.view(nth).me;
        let epoch = net.view(0).epoch;
        net.with(0, |membership, _| {
            membership.set_metadata(member, Metadata::default());
        });
        assert_eq!(net.view(0).epoch, epoch + 1);
    }
    assert_eq!((candidates(&net), net.view(0).holders(7, 9).len()), (2, 3));
}

/// Forty members do not fit into one message.
#[test]
fn forty_nodes_converge() {
    let mut net = GossipNetwork::new(40, MembershipConfig::local(), 3);
    net.converges_within(secs(15));
    assert_eq!((net.gone_seen(), net.faults()), (0, 0));
}

#[test]
fn runs_are_deterministic_per_seed() {
    let run = |seed| {
        let mut net = GossipNetwork::new(5, MembershipConfig::lan(), seed);
        net.loss_percent = 20;
        net.run_for(secs(20));
        net.crash(1);
        net.run_for(secs(20));
        net.start(1, 2);
        net.run_for(secs(20));
        net.trace.finish()
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

/// The runtime may run membership on any thread.
#[test]
fn membership_is_send() {
    fn movable<T: Send>() {}
    movable::<Membership>();
    movable::<MembershipEffect>();
}

#[test]
fn down_node_is_remembered_through_a_rolling_restart() {
    for seed in 0..10 {
        let mut net = GossipNetwork::joined(4, MembershipConfig::lan(), seed);
        let down = net.view(3).me.node;
        net.crash(3);
        net.run_for(secs(60));
        for nth in 0..3 {
            net.crash(nth);
            net.start(nth, 2);
            net.converges_within(secs(60));
            net.run_for(secs(2));
            assert_eq!(net.view(nth).absentees, [down]);
        }
        let membership = net.nodes[0].membership.as_mut().unwrap();
        assert!(membership.mark_left(down, net.now));
        assert_eq!(membership.view().absentees, []);
        net.start(3, 2);
        net.converges_within(secs(60));
        assert!((0..4).all(|nth| net.view(nth).absentees.is_empty()));
    }
}
