//! A second refresh detects a UA that sent its BYE to the failed address (SIP.md S1.2).

use callring_proto::cluster::policy::Replication;

use super::*;

/// Checks that nothing is sent while a BYE that starts now is retransmitted, and returns the first
/// messages after that.
#[track_caller]
pub(super) fn after_timer_f(world: &mut World) -> String {
    assert_eq!(world.advance(SECOND * 32), "");
    let mut steps = (0..40).map(|_| world.advance(100 * MS));
    steps.find(|sent| !sent.is_empty()).unwrap_or_default()
}

/// A call whose UA has just accepted the successor's first UPDATE.
fn refreshed() -> World {
    let mut world = orphan(Scope::Node, ALLOW_UPDATE);
    assert_eq!(world.advance(400 * MS), "UPDATE");
    respond(&mut world, 200);
    world
}

#[track_caller]
fn assert_481_ends_call(world: &mut World) {
    assert_eq!(after_timer_f(world), "UPDATE");
    respond(world, 481);
    world.advance(SECOND * 40);
    assert_eq!(world.owners(), Vec::<usize>::new());
}

#[test]
fn bye_to_failed_address_is_detected() {
    assert_481_ends_call(&mut refreshed());
}

// The UA uses the failed address until it accepts a refresh.
#[test]
fn timer_starts_when_first_refresh_finishes() {
    let mut world = orphan(Scope::Node, ALLOW_UPDATE);
    assert!(world.advance(SECOND * 20).starts_with("UPDATE, UPDATE"));
    respond(&mut world, 200);
    assert_481_ends_call(&mut world);
}

#[test]
fn next_successor_sends_its_own_second_refresh() {
    let mut world = refreshed();
    world.advance(SECOND * 10);
    let successor = world.last_sent().node;
    world.close_port(successor);
    world.crash(successor);
    assert_eq!(world.advance(400 * MS), "UPDATE");
    respond(&mut world, 200);
    assert_481_ends_call(&mut world);
}

#[test]
fn address_that_fails_without_a_takeover_is_covered() {
    let mut world = established(Scope::Node, ALLOW_UPDATE);
    world.change_unseen(0, |info| info.meta.draining = true);
    assert_eq!(world.advance(SECOND), "");
    world.change_unseen(0, |info| info.meta.draining = false);
    world.crash(0);
    assert_eq!(world.advance(400 * MS), "UPDATE");
    respond(&mut world, 200);
    assert_481_ends_call(&mut world);
}

#[test]
fn timeout_keeps_call_and_is_not_retried() {
    let mut world = refreshed();
    assert_eq!(after_timer_f(&mut world), "UPDATE");
    assert!(!world.advance(SECOND * 33).contains("BYE"));
    assert_eq!(world.advance(SECOND * 120), "");
    assert_eq!(world.owners().len(), 1);
}

#[test]
fn ended_call_is_not_refreshed() {
    let mut world = refreshed();
    world.advance(SECOND * 30);
    let tag = world.tag_line();
    world.send(world.last_sent().node, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(SECOND * 120), "200 BYE");
}

// The UA reacts to the re-INVITE with a BYE, and only then responds to it.
#[test]
fn bye_may_cross_the_refresh() {
    for status in [200, 481, 487] {
        let mut world = orphan(Scope::Node, "");
        assert_eq!(world.advance(400 * MS), "INVITE");
        let successor = respond(&mut world, 200);
        assert_eq!(world.advance(100 * MS), "ACK");
        assert_eq!(after_timer_f(&mut world), "INVITE");
        let (invite, tag) = (world.last().clone(), world.tag_line());
        world.send(successor, "BYE", "c", 2, "b", &tag);
        assert_eq!(world.advance(100 * MS), "200 BYE");
        world.respond(successor, &invite, status, "", "");
        assert_eq!(world.advance(SECOND * 120), "ACK");
        assert_eq!(world.owners(), Vec::<usize>::new());
    }
}

// All first refreshes are accepted at the same moment.
#[test]
fn second_refreshes_are_paced() {
    const CALLS: usize = 50;
    let mut world = World::cluster(2, Scope::Node, &Replication::default(), |_, _| ());
    for call in (0..CALLS).map(|number| format!("c{number}")) {
        world.send(0, "INVITE", &call, 1, &call, ALLOW_UPDATE);
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let tag = format!("To-tag: {}\n", world.tag_of(&call));
        world.send(0, "ACK", &call, 1, "a", &tag);
    }
    assert_eq!(world.advance(SECOND), "");
    let before = world.sent.len();
    world.close_port(0);
    world.crash(0);
    assert_eq!(world.advance(600 * MS).matches("UPDATE").count(), CALLS);
    for index in before..world.sent.len() {
        let Sent { node, message, .. } = world.sent[index].clone();
        world.respond(node, &message, 200, CONTACT, "");
    }
    assert_eq!(world.advance(SECOND * 34), "");
    let step = |_| world.advance(5 * MS).matches("UPDATE").count();
    let counts: Vec<usize> = (0..120).map(step).collect();
    let bursts = Vec::from_iter(counts.into_iter().filter(|count| *count > 0));
    assert_eq!(bursts, [32, CALLS - 32], "the UA does not respond");
}
