//! Idempotent originate: one call per id, whichever member is asked and whichever dies (PROTOCOL.md
//! rule 30).

use std::collections::BTreeSet;

use callring_proto::app::OriginateError;
use callring_proto::cluster::view::Role;
use callring_proto::io::Input;
use callring_proto::shard::originate_once;

use super::*;

fn originate(world: &mut World, node: usize, commands: &'static str) {
    let request = originate_once(&sealer(), "diary", "id", commands.into());
    let id = world.now.as_nanos();
    world.input(node, Input::Control { id, request });
}

/// For each response so far, whether it created a new call.
fn results(world: &mut World) -> Vec<Result<bool, OriginateError>> {
    let new = |answer| match answer {
        ControlResponse::OriginatedOnce(begun) => begun.map(|(_, new)| new),
        other => panic!("{other:?}"),
    };
    let mut outcomes: Vec<_> = world.answers.drain(..).map(new).collect();
    outcomes.sort_by_key(|new| new.clone().ok());
    outcomes
}

fn originate_and_wait(
    world: &mut World,
    node: usize,
    commands: &'static str,
) -> Result<bool, OriginateError> {
    originate(world, node, commands);
    world.advance(6 * SECOND);
    results(world).pop().expect("an answer")
}

#[test]
fn three_members_at_once_begin_one_call() {
    for edge in 0..4 {
        let world = &mut world_with(|_| {});
        if edge < 3 {
            world.change(edge, |info| info.meta.role = Role::Edge);
        }
        (0..3).for_each(|node| originate(world, node, "dial"));
        assert_eq!(world.advance(100 * MS), "INVITE");
        assert_eq!(results(world), [Ok(false), Ok(false), Ok(true)]);
        assert_ne!(owner(world), edge);
        assert_eq!(callee(world, 0, "INVITE", 200), "ACK");
    }
}

#[test]
fn one_call_despite_any_node_failure() {
    for (dead, after) in (0..3).flat_map(|dead| (0..10).map(move |after| (dead, after))) {
        let world = &mut world_with(|_| {});
        originate(world, 0, "stay task");
        world.advance(after * MS);
        world.kill(dead);
        world.advance(MS);
        (0..3).for_each(|node| originate(world, node, "stay task"));
        world.advance(2 * SECOND);
        let outcomes = results(world);
        let case = format!("{dead} dies after {after} ms: {outcomes:?}");
        assert!(
            outcomes.len() >= 2 && outcomes.iter().all(Result::is_ok),
            "{case}"
        );
        assert!(
            outcomes.iter().filter(|new| **new == Ok(true)).count() <= 1,
            "{case}"
        );
        let tasks: BTreeSet<_> = world.tasks.iter().map(|(_, run)| run.number).collect();
        assert_eq!((world.owners().len(), tasks.len()), (1, 1), "{case}");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn id_is_remembered_for_an_hour_across_takeover() {
    let world = &mut world_with(|_| {});
    assert_eq!(
        originate_and_wait(world, 0, ""),
        Err(OriginateError::Rejected("empty".into()))
    );
    assert_eq!(originate_and_wait(world, 0, "nothing"), Ok(true));
    let first = (0..3).find(|node| world.ended[0].owner.to_string() == format!("n{node}"));
    let first = first.expect("a final result");
    world.advance(600 * SECOND);
    assert!(crate::hibernate::ages(world, first).is_empty());
    world.remove(first);
    world.advance(2_900 * SECOND);
    assert_eq!(
        originate_and_wait(world, (first + 1) % 3, "stay"),
        Ok(false)
    );
    world.advance(200 * SECOND);
    assert_eq!(originate_and_wait(world, (first + 1) % 3, "stay"), Ok(true));
    owner(world);
}

#[test]
fn partitioned_member_originates_nothing() {
    let world = &mut world_with(|_| {});
    world.split(&[0]);
    world.advance(15 * SECOND);
    assert_eq!(
        originate_and_wait(world, 0, "stay"),
        Err(OriginateError::NotReplicated)
    );
    assert_eq!(originate_and_wait(world, 1, "stay"), Ok(true));
    world.heal();
    assert_eq!(originate_and_wait(world, 0, "stay"), Ok(false));
}
