//! A signal reaches its call exactly once, whichever node it is sent to.

use std::collections::BTreeSet;

use callring_proto::io::ControlResponse;
use callring_proto::sip::Message;
use callring_testkit::{MS, SECOND, World};

/// A call established at node 0.
fn answered() -> World {
    let mut world = World::new(3);
    world.establish("");
    assert_eq!(world.owners(), [0]);
    world
}

#[test]
fn each_of_many_signals_in_a_row_reaches_its_call() {
    let mut world = answered();
    for count in 0..60 {
        world.signal(1, &format!("task 1 look-{count} 1"));
        world.advance(10 * MS);
        assert_eq!(world.tasks.len(), count + 1, "each begins a task");
    }
}

#[test]
fn completed_signal_is_not_redelivered_to_successor() {
    let mut world = answered();
    world.signal(1, "INFO");
    assert_eq!(world.advance(20 * MS), "INFO");
    world.respond(0, &world.latest("INFO").message, 200, "", "");
    world.advance(20 * MS);
    world.remove(0);
    world.advance(20 * SECOND);
    assert_ne!(world.owners(), [0]);
    let requests = world.sent.iter().map(|sent| &sent.message);
    let requests = requests.filter(|message| message.method().as_str() == "INFO");
    let numbers: BTreeSet<u32> = requests.map(Message::cseq_number).collect();
    assert_eq!(numbers.len(), 1, "one INFO: {numbers:?}");
}

/// Asserts that the signal has been acknowledged, and has started the call's first task. A second
/// copy would replace that task.
#[track_caller]
fn assert_delivered_once(world: &mut World, case: &str) {
    world.advance(5 * SECOND);
    let numbers = BTreeSet::from_iter(world.tasks.iter().map(|(_, run)| run.number));
    assert_eq!(numbers, BTreeSet::from([0]), "{case}");
    let answer = world.answers.pop_back();
    let is_accepted = matches!(answer, Some(ControlResponse::Signal(Ok(()))));
    assert!(is_accepted, "{case}: {answer:?}");
}

#[test]
fn signal_to_a_stalled_owner_is_delivered_once() {
    for stall_ms in (25..600).step_by(25) {
        for steps in [0, 4, 8] {
            let mut world = answered();
            world.signal(1, "task 1 look 1");
            for _ in 0..steps {
                world.step(world.now + 10 * MS);
            }
            world.freeze(0);
            world.advance(stall_ms * MS);
            world.thaw(0, (0, 1), |_| {});
            assert_delivered_once(&mut world, &format!("{stall_ms} ms after {steps} steps"));
        }
    }
}

#[test]
fn signal_whose_reply_is_lost_with_a_link_is_delivered_once() {
    let mut world = answered();
    world.cut(0, 1);
    world.signal(1, "task 1 look 1");
    assert_delivered_once(&mut world, "cut");
}

#[test]
fn signal_whose_owner_dies_before_the_reply_is_delivered_once() {
    for steps in 0..20 {
        let mut world = answered();
        world.signal(1, "task 1 look 1");
        for _ in 0..steps {
            world.step(world.now + 10 * MS);
        }
        world.crash(0);
        assert_delivered_once(&mut world, &format!("{steps} steps"));
    }
}
