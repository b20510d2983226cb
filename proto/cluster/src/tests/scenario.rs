//! Helpers for scenarios about one call.

use callring_base::ids::{Ballot, CallId};
use callring_base::time::Duration;

use super::world::{Event, MS, Response, World};
use crate::Sabotage;
use crate::policy::{AckPolicy, Replication};
use crate::wire::{Frame, Record};

pub(super) const KEY: CallId = CallId {
    position: 0x1234_5678_9abc_def0,
    nonce: 1_007,
};

pub(super) fn policy(copies: usize, ack: AckPolicy) -> Replication {
    Replication {
        copies,
        ack,
        ..Replication::default()
    }
}

/// Returns a cluster with one answered call on node 0, and its replicas in the record's order.
pub(super) fn with_call(nodes: usize, copies: usize, ack: AckPolicy) -> (World, Vec<usize>) {
    let mut world = World::new(nodes, policy(copies, ack), 1, Sabotage::default());
    world.verbose = true;
    world.start_call(0, KEY, 1);
    assert_answered(&mut world, 1, 50);
    let replicas = world.replicas(KEY);
    assert_eq!(replicas.len(), copies - 1);
    world.run_for(MS * 5);
    (world, replicas)
}

/// Runs for up to `within` milliseconds, and returns whether `step` was answered.
pub(super) fn is_answered(world: &mut World, step: u64, within: u32) -> bool {
    let done = |world: &World| world.responses.contains_key(&step);
    world.run_until(MS * within, done)
        && matches!(world.responses.get(&step), Some((Response::Served, _)))
}

/// Runs for up to `within` milliseconds, and asserts that `step` was answered.
#[track_caller]
pub(super) fn assert_answered(world: &mut World, step: u64, within: u32) {
    assert!(is_answered(world, step, within), "{}", world.trace_of(None));
}

/// Runs for up to `within` milliseconds, and asserts that `step` was not answered.
#[track_caller]
pub(super) fn assert_unanswered(world: &mut World, step: u64, within: u32) {
    let is_answered = is_answered(world, step, within);
    assert!(!is_answered, "{}", world.trace_of(None));
}

/// Runs until `done` holds, and asserts that it does within `within` milliseconds.
#[track_caller]
pub(super) fn assert_soon(world: &mut World, within: u32, done: impl Fn(&World) -> bool) {
    let is_done = world.run_until(MS * within, done);
    assert!(is_done, "{}{}", world.trace_of(None), world.describe(KEY));
}

/// Returns the record that a node has.
#[track_caller]
pub(super) fn record_at(world: &mut World, nth: usize) -> Record {
    world
        .cluster(nth)
        .records()
        .get(KEY)
        .expect("a record")
        .0
        .clone()
}

pub(super) fn ballot_of(world: &World, nth: usize, epoch: u32) -> Ballot {
    let owner = world.nodes[nth].member;
    Ballot { epoch, owner }
}

pub(super) fn send_step(world: &mut World, at: usize, step: u64) {
    world.event(at, Duration::ZERO, Event::Message(KEY, step, None));
}

/// Returns a node that is neither owner nor replica.
pub(super) fn bystander(world: &World, replicas: &[usize]) -> usize {
    let mut nodes = 1..world.nodes.len();
    nodes
        .find(|nth| !replicas.contains(nth))
        .expect("more nodes than copies")
}

pub(super) fn assert_safe(world: &World) {
    assert_eq!(world.checker.violations, vec![], "{}", world.trace_of(None));
}

/// Injects a frame into `to` as if `from` had sent it.
pub(super) fn inject_frame(world: &mut World, from: usize, to: usize, frame: Frame) {
    let session = world.net.session(from, to).expect("a link");
    let from = world.nodes[from].member;
    world.inject(to, from, session, &frame);
}

/// Returns the highest ballot that a node has promised.
pub(super) fn promised(world: &mut World, nth: usize) -> Ballot {
    let entry = world.cluster(nth).records.get(KEY);
    entry.map_or(Ballot::default(), |entry| entry.promised)
}
