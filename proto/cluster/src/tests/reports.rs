//! Tests that the reports of rules 22 and 29 reach their call's owner.

use bytes::Bytes;
use callring_base::ids::MemberId;
use callring_base::time::Instant;

use super::scenario::{
    KEY, assert_answered, assert_unanswered, ballot_of, bystander, send_step, with_call,
};
use super::world::{Event, MS, World};
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::policy::AckPolicy;
use crate::view::MemberState;
use crate::wire::RelayPayload;

fn send_report(world: &mut World, nth: usize, request_id: u64) {
    let report = RelayPayload::Signal {
        requester: world.nodes[nth].member,
        shard: 0,
        request_id,
        body: Bytes::from_static(RelayPayload::SUPERSEDED),
    };
    let (ballot, now) = (ballot_of(world, 0, 1), world.node_now(nth));
    world
        .cluster(nth)
        .routing()
        .route_to(KEY, ballot, report, now);
    world.drain(nth);
}

#[test]
fn report_takes_a_route_that_was_cached_long_ago() {
    let (mut world, replicas) = with_call(4, 3, AckPolicy::One);
    let ingress = bystander(&world, &replicas);
    send_step(&mut world, ingress, 2);
    assert_answered(&mut world, 2, 50);
    world.run_for(MS * 10_000);
    send_report(&mut world, ingress, 3);
    assert_answered(&mut world, 3, 100);
}

#[test]
fn report_that_is_sent_once_waits_while_its_member_may_not_claim() {
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let side = [replicas[0], bystander(&world, &replicas)];
    world.partition(&side, MS * 3_000);
    world.run_for(MS * 1_500);
    send_report(&mut world, side[0], 0);
    assert_unanswered(&mut world, 0, 1_000);
    assert_answered(&mut world, 0, 5_000);
}

/// Rule 22: the owner expects a report for 5 s after a holder's return, whatever the others do.
#[test]
fn report_of_a_returned_holder_is_awaited_although_another_has_stopped() {
    let awaits_report = |world: &mut World| {
        let now = world.node_now(0);
        world.cluster(0).owned(KEY).awaits_report(now)
    };
    let (mut world, replicas) = with_call(5, 3, AckPolicy::One);
    let (returning, stopping) = (replicas[0], replicas[1]);
    let stopped = world.nodes[stopping].member;
    world.pause(returning, MS * 1_000);
    world.crash(stopping, MS * 200);
    send_step(&mut world, 0, 2);
    assert_answered(&mut world, 2, 900);
    world.run_for(MS * 2_000);

    world.deliver(0, Event::Learn(stopped, MemberState::Left));
    send_step(&mut world, 0, 3);
    assert_answered(&mut world, 3, 100);
    assert!(awaits_report(&mut world), "{}", world.trace_of(None));

    world.run_for(MS * 5_000);
    assert!(!awaits_report(&mut world), "{}", world.trace_of(None));
}

#[test]
fn copies_of_a_report_take_one_place_in_a_queue() {
    let report = |request_id, age: u8| RelayPayload::Signal {
        requester: MemberId::DARK,
        shard: 0,
        request_id,
        body: [RelayPayload::SUPERSEDED, &[age]].concat().into(),
    };
    let mut queue = MessageQueue::default();
    let others = [report(2, 0), report(0, 0), report(0, 1)];
    for message in (0..=100).map(|age| report(1, age)).chain(others.clone()) {
        assert!(queue.push(RoutedMessage::local(message, Instant::START)));
    }
    let queued: Vec<_> = queue
        .take()
        .into_iter()
        .map(|routed| routed.message)
        .collect();
    assert_eq!((&queued[0], &queued[1..]), (&report(1, 100), &others[..]));
}
