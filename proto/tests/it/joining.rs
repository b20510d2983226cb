//! A newly started node that knows of other members ignores SIP until it can query them about calls
//! of its previous incarnation.

use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::{Input, Output};
use callring_proto::shard::{Scope, Shard, ShardConfig};
use callring_testkit::{
    CALLER, MS, SECOND, address, cluster_config, link_up, member, member_info, request, udp_flow,
};

const NOW: Instant = Instant::from_nanos(5_000_000_000);

fn newcomer() -> Shard {
    Shard::new(ShardConfig {
        joined_by: Some(NOW + 2 * SECOND),
        move_rate: 200,
        ..cluster_config(0, Scope::Node, &[], &Replication::default())
    })
}

fn view(others: &[(usize, MemberState)]) -> Input {
    let mut members = vec![member_info(0, MemberState::Alive)];
    members.extend(
        others
            .iter()
            .map(|(index, state)| member_info(*index, *state)),
    );
    Input::View(View::new(2, member(0), members).into())
}

fn link(index: usize) -> Input {
    link_up(member(index), 1)
}

/// Whether an INVITE produces any SIP message or frame.
fn serves(shard: &mut Shard, now: Instant) -> bool {
    let call = format!("c{}", now.since(NOW).as_millis());
    let bytes = request("INVITE", &call, 1, &call, "").bytes();
    let mut flow = udp_flow(CALLER);
    (flow.ingress, flow.advertise) = (member(0).node, address(0).into());
    while shard.poll_output(now).is_some() {}
    shard.handle(now, Input::Sip { flow, bytes });
    let outputs: Vec<_> = std::iter::from_fn(|| shard.poll_output(now)).collect();
    let is_sent = |output: &Output| matches!(output, Output::Sip { .. } | Output::Frame { .. });
    outputs.iter().any(is_sent)
}

#[test]
fn sip_is_ignored_until_all_live_members_are_linked() {
    use MemberState::{Alive, Down};
    let mut shard = newcomer();
    assert!(!serves(&mut shard, NOW), "no member is known yet");
    shard.handle(NOW, view(&[(1, Alive), (2, Alive), (3, Down)]));
    assert!(!serves(&mut shard, NOW), "no member is linked yet");
    shard.handle(NOW, link(1));
    assert!(!serves(&mut shard, NOW + 100 * MS), "one is not linked yet");
    shard.handle(NOW, link(2));
    assert!(serves(&mut shard, NOW + 200 * MS));
}

#[test]
fn startup_hold_times_out() {
    let mut shard = newcomer();
    let end = NOW + 2 * SECOND;
    assert!(!serves(&mut shard, end - MS));
    assert!(serves(&mut shard, end));
}

#[test]
fn a_member_that_joins_later_is_not_waited_for() {
    let mut shard = newcomer();
    shard.handle(NOW, view(&[(1, MemberState::Alive)]));
    shard.handle(NOW, link(1));
    assert!(serves(&mut shard, NOW));
    let both = [(1, MemberState::Alive), (2, MemberState::Alive)];
    shard.handle(NOW, view(&both));
    assert!(serves(&mut shard, NOW + MS));
}

#[test]
fn standalone_node_serves_at_once() {
    let mut shard = Shard::new(cluster_config(0, Scope::Node, &[], &Replication::default()));
    assert!(serves(&mut shard, NOW));
}
