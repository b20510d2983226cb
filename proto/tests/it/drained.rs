//! Goal: phones leave a member that drains, and take their calls with them (FLOWS.md F7). Method:
//! connections that stand idle, carry a call, or have a request open.

use callring_proto::cluster::policy::Replication;

use super::world::{Line, MS, SECOND, Sent, World, request};

/// Three nodes; node 0 has this many phones, and moves ten a second.
fn world(phones: u8) -> (World, Vec<Line>) {
    let mut world = World::new(3, &Replication::default(), |_, _| {});
    let lines = (1..=phones).map(|seed| world.connect(0, seed)).collect();
    (world, lines)
}

fn drain(world: &mut World, draining: bool) {
    world.change(0, |info| info.meta.draining = draining);
}

#[test]
fn idle_phones_go_first_and_at_a_pace() {
    let (mut world, mut lines) = world(25);
    world.write(&mut lines[0], &request("INVITE", "a", 1, "i", ""));
    world.pass(SECOND);
    let tag = world.tag_of("a");
    let tag = format!("To-tag: {tag}\n");
    world.write(&mut lines[0], &request("ACK", "a", 1, "k", &tag));
    drain(&mut world, true);
    world.pass(5 * SECOND - MS);
    assert_eq!(world.closed.len(), 0, "a balancer has not noticed yet");
    world.pass(SECOND + MS);
    assert!(
        (9..=11).contains(&world.closed.len()),
        "{}",
        world.closed.len()
    );
    world.pass(3 * SECOND);
    assert_eq!(world.closed.len(), 25);
    assert_eq!(
        world.closed.last(),
        Some(&lines[0].flow),
        "who has a call goes last"
    );

    // The call goes on by the phone's next connection.
    let mut line = world.connect(1, 99);
    let before = world.sent.len();
    world.write(&mut line, &request("BYE", "a", 2, "b", &tag));
    world.pass(SECOND);
    let said = world.sent[before..].iter().map(Sent::line);
    assert!(said.into_iter().any(|line| line == "200 BYE"));
}

#[test]
fn a_connection_with_an_open_request_stays() {
    let (mut world, mut lines) = world(1);
    // The application answers nobody who wants to wait.
    world.write(
        &mut lines[0],
        &request("INVITE", "a", 1, "i", "X-Ring: 20000\n"),
    );
    drain(&mut world, true);
    world.pass(10 * SECOND);
    assert_eq!(world.closed.len(), 0);
    world.pass(20 * SECOND);
    assert_eq!(world.closed.len(), 1);
}

#[test]
fn nobody_leaves_who_would_come_back() {
    let (mut world, _lines) = world(3);
    drain(&mut world, true);
    world.pass(SECOND);
    let late = world.connect(0, 50);
    world.pass(10 * SECOND);
    assert_eq!(world.closed.len(), 3);
    assert!(
        !world.closed.contains(&late.flow),
        "it has found no other way"
    );

    // Nor where all drain, or where that is taken back.
    let (mut world, _lines) = self::world(3);
    for node in 0..3 {
        world.change(node, |info| info.meta.draining = true);
    }
    world.pass(10 * SECOND);
    assert_eq!(world.closed.len(), 0);
    let (mut world, _lines) = self::world(3);
    drain(&mut world, true);
    world.pass(SECOND);
    drain(&mut world, false);
    world.pass(10 * SECOND);
    assert_eq!(world.closed.len(), 0);
}

/// A node that stopped as soon as it had closed its side would not hear a BYE that crosses that.
#[test]
fn a_connection_is_left_until_it_has_ended() {
    let (mut world, _lines) = world(1);
    drain(&mut world, true);
    world.pass(5 * SECOND);
    assert_eq!(world.closed.len(), 1);
    assert_eq!(world.summary(0).connections_left, 1);
    world.pass(SECOND);
    assert_eq!(world.summary(0).connections_left, 0);
}
