//! Rule 30: one call for an id, whoever is asked, and whoever dies.

use std::collections::BTreeSet;

use callring_proto::app::BeginError;
use callring_proto::cluster::view::Role;
use callring_proto::io::Input;
use callring_proto::shard::order_once;

use super::*;

fn order(world: &mut World, node: usize, words: &'static str) {
    let request = order_once(&sealer(), "diary", "id", words.into());
    let ask = world.now.as_nanos();
    world.give(node, Input::Ask { ask, request });
}

/// Whether the call was new, for each answer so far.
fn news(world: &mut World) -> Vec<Result<bool, BeginError>> {
    let new = |answer| match answer {
        Answer::BegunOnce(begun) => begun.map(|(_, new)| new),
        other => panic!("{other:?}"),
    };
    let mut news: Vec<_> = world.answers.drain(..).map(new).collect();
    news.sort_by_key(|new| new.clone().ok());
    news
}

fn ordered(world: &mut World, node: usize, words: &'static str) -> Result<bool, BeginError> {
    order(world, node, words);
    world.pass(6 * SECOND);
    news(world).pop().expect("an answer")
}

#[test]
fn three_members_at_once_begin_one_call() {
    for edge in 0..4 {
        let world = &mut world_with(|_| {});
        if edge < 3 {
            world.change(edge, |info| info.meta.role = Role::Edge);
        }
        (0..3).for_each(|node| order(world, node, "dial"));
        assert_eq!(world.pass(100 * MS), "INVITE");
        assert_eq!(news(world), [Ok(false), Ok(false), Ok(true)]);
        assert_ne!(owner(world), edge);
        assert_eq!(callee(world, 0, "INVITE", 200), "ACK");
    }
}

#[test]
fn whoever_dies_whenever_there_is_one_call() {
    for (dead, after) in (0..3).flat_map(|dead| (0..10).map(move |after| (dead, after))) {
        let world = &mut world_with(|_| {});
        order(world, 0, "stay task");
        world.pass(after * MS);
        world.kill(dead);
        world.pass(MS);
        (0..3).for_each(|node| order(world, node, "stay task"));
        world.pass(2 * SECOND);
        let news = news(world);
        let case = format!("{dead} dies after {after} ms: {news:?}");
        assert!(news.len() >= 2 && news.iter().all(Result::is_ok), "{case}");
        assert!(
            news.iter().filter(|new| **new == Ok(true)).count() <= 1,
            "{case}"
        );
        let tasks: BTreeSet<_> = world.tasks.iter().map(|(_, run)| run.number).collect();
        assert_eq!((world.owners().len(), tasks.len()), (1, 1), "{case}");
    }
}

#[test]
fn its_end_is_remembered_for_an_hour_also_by_an_heir() {
    let world = &mut world_with(|_| {});
    assert_eq!(
        ordered(world, 0, ""),
        Err(BeginError::Order("empty".into()))
    );
    assert_eq!(ordered(world, 0, "nothing"), Ok(true));
    let first = (0..3).find(|node| world.ended[0].owner.to_string() == format!("n{node}"));
    let first = first.expect("it has ended");
    world.pass(600 * SECOND);
    assert!(world.ages(first).is_empty());
    bury(world, first);
    world.pass(2_900 * SECOND);
    assert_eq!(ordered(world, (first + 1) % 3, "stay"), Ok(false));
    world.pass(200 * SECOND);
    assert_eq!(ordered(world, (first + 1) % 3, "stay"), Ok(true));
    owner(world);
}

#[test]
fn who_is_cut_off_begins_none() {
    let world = &mut world_with(|_| {});
    world.split(&[0]);
    world.pass(15 * SECOND);
    assert_eq!(ordered(world, 0, "stay"), Err(BeginError::Unsure));
    assert_eq!(ordered(world, 1, "stay"), Ok(true));
    world.heal();
    assert_eq!(ordered(world, 0, "stay"), Ok(false));
}
