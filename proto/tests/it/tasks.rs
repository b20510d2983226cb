//! A durable task starts once its record is replicated, is restarted by the next owner, and has its
//! outcome applied once (PROTOCOL.md rule 24). The test plays the runtime that executes tasks.

use bytes::Bytes;
use callring_proto::app::TaskError;
use callring_proto::base::limits::{TASK_BYTES_MAX, TASKS_PER_CALL_MAX};
use callring_proto::shard::TaskRight;
use callring_testkit::{MS, SECOND, World};

const DONE: Bytes = Bytes::from_static(b"done");

/// An established call without tasks.
fn answered() -> World {
    let mut world = World::new(3);
    world.establish("");
    world
}

/// Sends a signal to the call and lets it take effect.
fn signal(world: &mut World, text: &str) {
    world.signal(0, text);
    world.advance(20 * MS);
}

/// Advances time until `count` tasks have started in total.
fn until_started(world: &mut World, count: usize) {
    for _ in 0..100 {
        if world.tasks.len() >= count {
            return;
        }
        world.advance(50 * MS);
    }
    panic!("not begun: {:?}", world.tasks);
}

/// The task outcomes that the application reported, without duplicates.
fn outcomes(world: &World) -> Vec<String> {
    let mut reported: Vec<(u32, String)> = Vec::new();
    for sent in &world.sent {
        let message = &sent.message;
        if let Some(text) = message.header_named("X-Outcome") {
            let one = (message.cseq_number(), text.to_owned());
            if !reported.contains(&one) {
                reported.push(one);
            }
        }
    }
    reported.into_iter().map(|(_, text)| text).collect()
}

#[test]
fn task_starts_after_replication() {
    let mut world = World::new(3);
    world.freeze(1);
    world.freeze(2);
    world.send(0, "INVITE", "c", 1, "i", "X-Task: route\n");
    world.advance(20 * MS);
    assert_eq!(world.tasks, [], "not replicated yet");
    world.thaw(1, (0, 1), |_| {});
    world.thaw(2, (0, 1), |_| {});
    world.advance(20 * MS);
    let [run] = &world.tasks[..] else {
        panic!("one, begun once: {:?}", world.tasks);
    };
    assert_eq!((run.0, run.1.number, run.1.epoch), (0, 0, 1));
    assert_eq!(
        (&*run.1.task.name, &*run.1.task.payload),
        ("route", &b"who?"[..])
    );
    let run = run.clone();
    world.task_done(&run, Ok(DONE));
    assert!(world.advance(SECOND).contains("200 INVITE"));
}

#[test]
fn successor_restarts_task_and_outcome_counts_once() {
    let mut world = World::new(3);
    world.send(0, "INVITE", "c", 1, "i", "X-Task: route\n");
    world.advance(20 * MS);
    world.kill(0);
    world.lose(0);
    world.send(1, "INVITE", "c", 1, "i", "X-Task: route\n");
    until_started(&mut world, 2);
    let [first, second] = &world.tasks.clone()[..] else {
        panic!("once at each owner: {:?}", world.tasks);
    };
    assert_eq!((first.0, second.0), (0, 1));
    assert_eq!(first.1.number, second.1.number);
    assert!(first.1.epoch < second.1.epoch);
    world.revive(0);
    world.task_done(first, Ok(DONE)); // a stale owner
    world.advance(50 * MS);
    world.task_done(second, Ok(DONE));
    world.task_done(second, Ok(DONE));
    world.advance(SECOND);
    assert_eq!(world.owners(), [1]);
    let finals = world
        .sent
        .iter()
        .filter(|sent| sent.label() == "200 INVITE");
    let mut finals: Vec<_> = finals.map(|sent| sent.message.bytes().clone()).collect();
    finals.dedup();
    assert_eq!(finals.len(), 1, "one answer, however often it is sent");
}

#[test]
fn fenced_owners_outcome_is_ignored() {
    let mut world = answered();
    signal(&mut world, "task 1 look-up 3");
    let first = world.tasks[0].clone();
    world.freeze(0);
    let tag = world.tag_line();
    world.send(1, "OPTIONS", "c", 2, "o", &tag);
    until_started(&mut world, 2);
    world.thaw(0, (0, 1), |_| {});
    world.advance(SECOND);
    assert_eq!(world.owners(), [1]);
    world.task_done(&first, Ok(Bytes::from_static(b"old")));
    world.advance(SECOND);
    assert_eq!(outcomes(&world), [""; 0]);
    let second = world.tasks[1].clone();
    world.task_done(&second, Ok(Bytes::from_static(b"new")));
    world.advance(SECOND);
    assert_eq!(outcomes(&world), ["1 new"]);
}

#[test]
fn task_without_result_times_out() {
    let mut world = World::new(3);
    world.send(0, "INVITE", "c", 1, "i", "X-Task: route\n");
    world.advance(20 * MS);
    let run = world.tasks[0].clone();
    assert!(!world.advance(2 * SECOND).contains("503"));
    assert!(world.advance(2 * SECOND).contains("503 INVITE"));
    world.task_done(&run, Ok(DONE));
    world.advance(SECOND);
    assert!(!world.sent.iter().any(|sent| sent.label() == "200 INVITE"));
}

#[test]
fn failure_reports_reason() {
    let check = |why: TaskError, text: &str| {
        let mut world = answered();
        signal(&mut world, "task 7 look-up 3");
        world.task_done(&world.tasks[0].clone(), Err(why));
        world.advance(SECOND);
        assert_eq!(outcomes(&world), [format!("7 {text}")]);
    };
    check(TaskError::Failed("no".into()), "no");
    check(TaskError::TimedOut, "timed out");
    check(
        TaskError::Unknown,
        "no task function of that name is registered on this node",
    );
    check(TaskError::Busy, "the node is running too many tasks");
}

#[test]
fn task_over_limit_fails_at_once() {
    let mut world = answered();
    signal(&mut world, &format!("task 1 look-up {TASK_BYTES_MAX}"));
    assert_eq!(
        outcomes(&world),
        ["1 task or result exceeds 16384 bytes (65536 if built from the call's state)"]
    );
    for id in 0..=TASKS_PER_CALL_MAX {
        signal(&mut world, &format!("task {id} look-up 1"));
    }
    assert_eq!(world.tasks.len(), TASKS_PER_CALL_MAX);
    let expected = format!("{TASKS_PER_CALL_MAX} the call already has {TASKS_PER_CALL_MAX} tasks");
    assert_eq!(outcomes(&world)[1], expected);
    world.task_done(
        &world.tasks[0].clone(),
        Ok(vec![0; TASK_BYTES_MAX + 1].into()),
    );
    world.advance(SECOND);
    assert_eq!(
        outcomes(&world)[2],
        "0 task or result exceeds 16384 bytes (65536 if built from the call's state)"
    );
}

#[test]
fn cancelled_or_replaced_task_has_no_outcome() {
    let mut world = answered();
    for text in ["task 1 one 1", "task 2 two 1", "leave 1", "task 2 other 1"] {
        signal(&mut world, text);
    }
    for run in world.tasks.clone() {
        let name = run.1.task.name.clone();
        world.task_done(&run, Ok(name.into_bytes().into()));
        world.advance(20 * MS);
    }
    assert_eq!(outcomes(&world), ["2 other"]);
    let numbers: Vec<u32> = world.tasks.iter().map(|(_, run)| run.number).collect();
    assert_eq!(numbers, [0, 1, 2]);
}

#[test]
fn the_end_of_the_call_is_not_delayed_by_a_task() {
    let mut world = answered();
    signal(&mut world, "task 1 look-up 1");
    let tag = world.tag_line();
    world.send(0, "BYE", "c", 2, "b", &tag);
    assert!(world.advance(50 * MS).contains("200 BYE"));
    world.task_done(&world.tasks[0].clone(), Ok(DONE));
    world.advance(120 * SECOND);
    assert_eq!(outcomes(&world), [""; 0]);
    let summary = world.summary(0);
    assert_eq!((summary.calls_owned, summary.held), (0, 0));
}

#[test]
fn handover_waits_for_an_open_task() {
    let mut world = answered();
    signal(&mut world, "task 1 look-up 30");
    world.set_draining(0, true);
    world.advance(1_500 * MS);
    assert_eq!(world.owners(), [0]);
    world.task_done(&world.tasks[0].clone(), Ok(DONE));
    world.advance(5 * SECOND);
    assert_ne!(world.owners(), [0]);
    assert_eq!(world.tasks.len(), 1, "the task is not repeated");
}

#[test]
fn handover_waits_for_an_open_request_for_a_limited_time() {
    let mut world = answered();
    // The application reports the outcome in an INFO request, which gets no response.
    signal(&mut world, "task 1 look-up 30");
    world.task_done(&world.tasks[0].clone(), Ok(DONE));
    world.advance(20 * MS);
    world.set_draining(0, true);
    world.advance(900 * MS);
    assert_eq!(world.owners(), [0]);
    world.advance(5 * SECOND);
    assert_ne!(world.owners(), [0]);
}

/// Asks for the right of the first run every 50 ms, as the runtime does, and returns the last.
fn right_after(world: &mut World, seconds: u32) -> TaskRight {
    let (node, run) = world.tasks[0].clone();
    let mut right = TaskRight::Granted;
    for _ in 0..seconds * 20 {
        world.advance(50 * MS);
        let now = world.now;
        right = world.shards_mut(node)[0].task_right(&run, now);
    }
    right
}

#[test]
fn run_of_a_cut_off_owner_waits_despite_contact_and_ends_at_the_heal() {
    let mut world = answered();
    signal(&mut world, "task 1 look-up 3");
    assert_eq!(right_after(&mut world, 1), TaskRight::Granted);

    world.cut_off(&[0]);
    assert_eq!(right_after(&mut world, 1), TaskRight::Suspended);
    world.send(0, "INVITE", "other", 1, "j", "");
    assert_eq!(right_after(&mut world, 30), TaskRight::Suspended);

    world.heal();
    assert_eq!(right_after(&mut world, 1), TaskRight::Revoked);
}

#[test]
fn run_of_a_last_survivor_resumes_when_it_serves_the_call() {
    let mut world = answered();
    let tag = world.tag_line();
    signal(&mut world, "task 1 look-up 3");
    world.kill(1);
    world.kill(2);
    assert_eq!(right_after(&mut world, 12), TaskRight::Suspended);

    world.send(0, "OPTIONS", "c", 2, "o", &tag);
    assert_eq!(right_after(&mut world, 14), TaskRight::Granted);
}

#[test]
fn run_for_an_unanswered_call_resumes_when_the_shared_address_is_back() {
    let mut world = World::early(3);
    world.send(0, "INVITE", "c", 1, "i", "X-Ring: 60000\n");
    world.advance(SECOND);
    signal(&mut world, "task 1 look-up 3");
    world.kill(1);
    world.kill(2);
    assert_eq!(right_after(&mut world, 14), TaskRight::Suspended);

    world.respond_on_flow(&world.latest("OPTIONS"), 200, "", "");
    assert_eq!(right_after(&mut world, 4), TaskRight::Granted);
}

#[test]
fn suspended_run_does_not_time_out() {
    let mut world = answered();
    signal(&mut world, "task 1 look-up 3");
    world.cut_off(&[0]);
    world.cut_off(&[1]);
    assert_eq!(right_after(&mut world, 8), TaskRight::Suspended);

    world.heal();
    assert_eq!(right_after(&mut world, 3), TaskRight::Granted);
    world.task_done(&world.tasks[0].clone(), Ok(DONE));
    world.advance(SECOND);
    assert_eq!(outcomes(&world), ["1 done"]);
}

#[test]
fn path_through_a_lost_witness_grants_no_run() {
    for delay in 0..10_u32 {
        let mut world = answered();
        signal(&mut world, "task 1 look-up 3");
        world.cut(0, 1);
        world.cut(1, 0);
        world.advance(500 * MS + delay * 10 * MS);
        world.cut_off(&[0]);
        world.advance(SECOND);

        let run = world.tasks[0].1.clone();
        for _ in 0..240 {
            world.advance(50 * MS);
            let now = world.now;
            assert_eq!(
                world.shards_mut(0)[0].task_right(&run, now),
                TaskRight::Suspended
            );
        }
    }
}
