//! Tests in which the third of three members sends false gossip about the first.

use foca::{Header, Message};

use super::net::addr;
use super::*;

fn identity(net: &GossipNetwork, nth: usize) -> Identity {
    net.nodes[nth]
        .membership
        .as_ref()
        .unwrap()
        .identity()
        .clone()
}

fn inject(
    net: &mut GossipNetwork,
    to: usize,
    message: Message<Identity>,
    entries: &[Member<Identity>],
) {
    let (src, dst) = (identity(net, 2), identity(net, to));
    let from = src.member().node;
    let header = Header {
        src,
        src_incarnation: 0,
        dst,
        message,
    };
    let mut bytes = postcard::to_vec(&header).unwrap();
    bytes.extend(u16::try_from(entries.len()).unwrap().to_be_bytes());
    bytes.extend(
        entries
            .iter()
            .flat_map(|forged| postcard::to_vec(forged).unwrap()),
    );
    net.with(to, |node, now| {
        node.handle_gossip(from, &datagram(KIND_SWIM, &bytes), now);
    });
}

#[test]
fn jumps_and_other_addresses_change_nothing() {
    let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), 1);
    let victim = identity(&net, 0);
    let moved = Identity {
        addr: addr(2),
        ..victim.clone()
    };
    for forged in [victim.raised_to(u32::MAX), victim.raised_to(1_000), moved] {
        for to in [0, 1] {
            let entries = [Member::alive(forged.clone()), Member::down(forged.clone())];
            inject(&mut net, to, Message::Gossip, &entries);
        }
        net.run_for(secs(10));
        assert!(net.converged(), "{:#?}", net.describe());
        assert_eq!((net.renamed(), net.gone_seen()), (0, 0));
    }
    assert_eq!(
        net.nodes[1]
            .membership
            .as_ref()
            .unwrap()
            .counts()
            .implausible,
        6
    );
}

#[test]
fn only_a_responsive_member_changes_its_incarnation() {
    let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), 1);
    let victim = identity(&net, 0);
    let next = victim.raised_to(2);
    net.with(1, |node, now| {
        node.on_frame_from_member(victim.member(), now);
    });
    inject(&mut net, 1, Message::Gossip, &[Member::alive(next.clone())]);
    assert!(net.view(1).is_live(victim.member()));
    net.with(1, |node, now| node.set_linked(next.clone(), now));
    assert!(net.view(1).is_live(next.member()));
}

#[test]
fn genuine_jump_is_accepted_from_the_member() {
    let mut net = GossipNetwork::joined(8, MembershipConfig::lan(), 1);
    net.start(3, 5_000);
    net.converges_within(secs(2));
}

/// The attacker raises the victim's number as far as it can, by every means, and then stops.
#[test]
fn victim_can_always_take_a_higher_incarnation() {
    for seed in 0..10 {
        let mut net = GossipNetwork::joined(3, MembershipConfig::lan(), seed);
        let raise = |net: &mut GossipNetwork, ceiling| {
            (0..3).for_each(|nth| net.with(nth, |node, _| node.set_ceiling(ceiling)));
        };
        raise(&mut net, 100);
        for number in 1..300 {
            let victim = identity(&net, 0);
            inject(
                &mut net,
                1,
                Message::Gossip,
                &[Member::down(victim.raised_to(number))],
            );
            let next = (victim.incarnation.number..).take(20);
            let next: Vec<_> = next
                .map(|number| Member::down(victim.raised_to(number)))
                .collect();
            inject(&mut net, 0, Message::Gossip, &next);
            inject(&mut net, 0, Message::TurnUndead, &[]);
        }
        net.crash(2);
        raise(&mut net, 110);
        net.converges_within(secs(60));
    }
}
