//! The tasks of an ended call: they survive its owner, keep their idempotency key, and are retried
//! (PROTOCOL.md rule 24). The application does not linger, and the test plays the runtime.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{App, Apps, Call, Event, Reply, Task, TaskError, TaskRun};
use callring_proto::base::limits::FINAL_TASK_ATTEMPTS_MAX;
use callring_proto::base::task::Periodic;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{CallFilter, ControlRequest, ControlResponse, Input, Output, Step};
use callring_proto::sip::sdp::Media;
use callring_testkit::{MS, SECOND, World, shard_config};

const CHARGE_URL: &str = "http://billing/charge";
const DEBIT_URL: &str = "http://billing/debit";

/// Posts a charge from its last event, and logs the events that follow it.
#[derive(Clone, Default)]
struct Billing {
    late_events: Arc<Mutex<Vec<String>>>,
}

impl App for Billing {
    /// Whether the leg has ended.
    type State = bool;

    fn name(&self) -> &'static str {
        "billing"
    }

    fn on_event(&self, call: &mut Call<'_, bool>, event: Event) {
        if *call.state && !matches!(event, Event::Response { .. }) {
            self.late_events.lock().unwrap().push(format!("{event:?}"));
        }

        match event {
            Event::Request { id, message, .. } => match message.header_named("X-Status") {
                Some(status) => call.respond(id, Reply::new(status.parse().unwrap())),
                None => call.respond(id, Reply::accept(&message, &Media::silent())),
            },
            Event::Signal(body) => match &*body {
                b"debit" => call.run_task(2, Task::post(DEBIT_URL, &10)),
                b"look up" => call.run_task(3, Task::get("http://directory/").best_effort()),
                b"hang up" => call.hang_up(),
                _ => panic!("as requested"),
            },
            Event::Ended { .. } => {
                *call.state = true;
                call.set_timer(1, SECOND);
                call.run_task(1, Task::post(CHARGE_URL, &call.age().as_millis()));
            }
            _ => {}
        }
    }
}

fn cluster(apps: &Apps, count: usize) -> World {
    let mut world = World::new(count);
    world.start_with(apps, &Replication::default());
    world.advance(3 * SECOND);
    world
}

/// Returns a cluster of three with an established call at node 0, and the call's `To-tag` line.
fn answered(app: &Billing) -> (World, String) {
    let mut world = cluster(&Apps::from(app.clone()), 3);
    let tag = world.establish("");
    (world, tag)
}

fn runs(world: &World, url: &str) -> Vec<(usize, TaskRun)> {
    let has_url = |run: &TaskRun| run.http_request().is_some_and(|request| request.url == url);
    let runs = world.tasks.iter().filter(|(_, run)| has_url(run));
    runs.cloned().collect()
}

fn keys(world: &World, url: &str) -> BTreeSet<String> {
    let key = |(_, run): (usize, TaskRun)| {
        let request = run.http_request().unwrap();
        request.header("Idempotency-Key").unwrap().to_owned()
    };
    runs(world, url).into_iter().map(key).collect()
}

/// Advances time until a run for `url` starts that is not among the first `seen`.
#[track_caller]
fn next_run(world: &mut World, url: &str, seen: usize) -> (usize, TaskRun) {
    for _ in 0..1_000 {
        if let Some(run) = runs(world, url).into_iter().nth(seen) {
            return run;
        }
        world.advance(50 * MS);
    }
    panic!("no run {seen} for {url}: {:?}", world.tasks);
}

fn refused() -> Result<Bytes, TaskError> {
    Err(TaskError::Failed("connection refused".to_owned()))
}

fn crash(world: &mut World, node: usize) {
    world.kill(node);
    world.lose(node);
    world.advance(100 * MS);
    world.declare_down(node);
}

/// Asserts that no live node has a record, even a tombstone, after the usual retention.
#[track_caller]
fn assert_purged(world: &mut World) {
    let started = world.tasks.len();
    world.advance(45 * SECOND);
    assert_eq!(world.tasks.len(), started, "a finished task has run again");
    for node in world.live() {
        let key = world.tasks[0].1.key;
        let response = world.control(node, ControlRequest::Call(key));
        assert_eq!(response, ControlResponse::Call(None), "node {node}");
    }
}

#[test]
fn charge_survives_the_death_of_the_owner_at_every_step() {
    for step in 0..8 {
        let app = Billing::default();
        let (mut world, tag) = answered(&app);
        world.send(0, "BYE", "c", 2, "b", &tag);
        let is_confirmed = world.advance(step * MS / 2).contains("200 BYE");
        let seen = runs(&world, CHARGE_URL).len();
        crash(&mut world, 0);
        if !is_confirmed {
            world.send(1, "BYE", "c", 2, "b", &tag);
        }

        let run = next_run(&mut world, CHARGE_URL, seen);
        assert_ne!(run.0, 0, "step {step}");
        world.task_done(&run, Ok(Bytes::new()));
        world.advance(10 * SECOND);
        assert_eq!(runs(&world, CHARGE_URL).len(), seen + 1, "step {step}");
        assert_eq!(keys(&world, CHARGE_URL).len(), 1, "step {step}");
        assert_eq!(*app.late_events.lock().unwrap(), [""; 0]);
    }
}

#[test]
fn charge_is_durable_and_retried_however_the_call_ends() {
    type End = fn(&mut World);
    let ends: [(&str, End); 5] = [
        ("rejection", |world| {
            world.send(0, "INVITE", "c", 1, "i", "X-Status: 486\n");
        }),
        ("CANCEL", |world| {
            world.send(0, "INVITE", "c", 1, "i", "X-Status: 180\n");
            world.advance(SECOND);
            world.send(0, "CANCEL", "c", 1, "i", "");
        }),
        ("own hang-up", |world| {
            world.establish("");
            world.signal(0, "hang up");
        }),
        ("admin hang-up", |world| {
            world.establish("");
            world.signal(0, r#"{"hangup":{}}"#);
        }),
        ("session timer", |world| {
            world.establish("Supported: timer\nSession-Expires: 90;refresher=uac\n");
            world.advance(50 * SECOND);
        }),
    ];

    for (name, end) in ends {
        let app = Billing::default();
        let mut world = cluster(&Apps::from(app.clone()), 3);
        end(&mut world);
        assert_eq!(next_run(&mut world, CHARGE_URL, 0).0, 0, "{name}");

        // No run reports its outcome, until long after a tombstone is normally purged.
        world.advance(50 * SECOND);
        let seen = runs(&world, CHARGE_URL).len();
        assert!(seen > 1, "{name}");
        crash(&mut world, 0);
        assert_ne!(next_run(&mut world, CHARGE_URL, seen).0, 0, "{name}");
        assert_eq!(keys(&world, CHARGE_URL).len(), 1, "{name}");
        assert_eq!(world.ended.len(), 1, "{name}");
        assert_eq!(*app.late_events.lock().unwrap(), [""; 0], "{name}");
    }
}

#[test]
fn finished_charge_is_not_repeated_by_a_successor() {
    let (mut world, tag) = answered(&Billing::default());
    world.send(0, "BYE", "c", 2, "b", &tag);
    let run = next_run(&mut world, CHARGE_URL, 0);
    world.task_done(&run, Ok(Bytes::new()));
    world.advance(SECOND);
    crash(&mut world, 0);
    world.advance(10 * SECOND);
    assert_eq!(world.tasks.len(), 1);
}

#[test]
fn task_that_runs_when_the_call_ends_is_kept_unless_it_is_best_effort() {
    for end in ["hang up", "panic"] {
        let (mut world, _) = answered(&Billing::default());
        for body in ["debit", "look up", end] {
            world.signal(0, body);
            world.advance(20 * MS);
        }
        for run in world.tasks.clone() {
            world.task_done(&run, refused());
        }
        crash(&mut world, 0);

        let run = next_run(&mut world, DEBIT_URL, 1);
        assert_ne!(run.0, 0, "{end}");
        assert_eq!(keys(&world, DEBIT_URL).len(), 1, "{end}");
        world.advance(20 * SECOND);
        assert!(runs(&world, DEBIT_URL).len() > 2, "{end}");
        assert!(runs(&world, "http://directory/").len() <= 2, "{end}");
    }
}

#[test]
fn failing_charge_is_retried_for_an_hour_and_then_reported() {
    let (mut world, tag) = answered(&Billing::default());
    world.send(0, "BYE", "c", 2, "b", &tag);
    let ended_at = world.now;
    let attempts = FINAL_TASK_ATTEMPTS_MAX as usize;
    for seen in 0..attempts - 1 {
        let run = next_run(&mut world, CHARGE_URL, seen);
        world.task_done(&run, refused());
    }

    let (_, run) = next_run(&mut world, CHARGE_URL, attempts - 1);
    assert_eq!(world.now.since(ended_at).as_secs() / 60, 60);
    let (key, number, epoch) = (run.key, run.number, run.epoch);
    let done = Input::TaskDone {
        key,
        number,
        epoch,
        outcome: refused(),
    };
    let now = world.now;
    let shard = &mut world.shards_mut(0)[0];
    shard.handle(now, done);
    let Some(Output::Step(_, step)) = shard.poll_output(now) else {
        panic!("the failure is not reported");
    };
    let Step::TaskAbandoned { error, .. } = *step else {
        panic!("{step:?}");
    };
    assert!(error.contains(&run.idempotency_key()), "{error}");

    world.drain(0);
    assert_eq!(keys(&world, CHARGE_URL).len(), 1);
    assert_purged(&mut world);
}

#[test]
fn pending_charge_does_not_count_as_a_call() {
    let (mut world, tag) = answered(&Billing::default());
    world.send(0, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(50 * MS), "200 BYE");
    world.advance(40 * SECOND);

    assert_eq!(world.ended.len(), 1);
    assert_eq!(world.owners(), [0; 0]);
    assert_eq!(world.summary(0).outcomes.final_tasks_uncovered, 0);
    let filter = CallFilter {
        limit: 10,
        ..CallFilter::default()
    };
    let listed = world.control(0, ControlRequest::Calls(filter.into()));
    assert_eq!(listed, ControlResponse::Calls(Vec::new()));

    // If all members stop, each must wait for its own tasks.
    (0..3).for_each(|node| world.set_draining(node, true));
    assert_eq!(world.summary(0).outcomes.final_tasks_uncovered, 1);
}

#[test]
fn standalone_node_keeps_a_rejected_call_for_its_charge() {
    let config = shard_config(Apps::from(Billing::default()));
    let mut world = World::standalone(vec![config]).with_view();
    world.send(0, "INVITE", "c", 1, "i", "X-Status: 486\n");
    world.advance(100 * MS);
    world.ack(0, "c", "i");
    world.advance(60 * SECOND);
    assert_eq!(world.summary(0).outcomes.final_tasks_uncovered, 1);

    let seen = world.tasks.len();
    let run = next_run(&mut world, CHARGE_URL, seen);
    world.task_done(&run, Ok(Bytes::new()));
    assert_eq!(world.summary(0).outcomes.final_tasks_uncovered, 0);
    assert_purged(&mut world);
}

#[test]
fn charge_of_an_unplugged_owner_runs_at_its_successor() {
    for step in 0..8 {
        let (mut world, tag) = answered(&Billing::default());
        world.send(0, "BYE", "c", 2, "b", &tag);
        world.advance(step * MS / 2);
        world.split(&[0]);
        world.send(1, "BYE", "c", 2, "b", &tag);
        world.advance(20 * SECOND);
        assert!(runs(&world, CHARGE_URL).iter().any(|(node, _)| *node != 0));

        world.heal();
        world.advance(20 * SECOND);
        assert_eq!(keys(&world, CHARGE_URL).len(), 1, "step {step}");
    }
}

#[test]
fn sides_of_a_partition_agree_on_the_key_of_the_charge() {
    let mut world = cluster(&Apps::from(Billing::default()), 2);
    let tag = world.establish("");
    world.split(&[0]);
    world.advance(15 * SECOND);
    world.send(0, "OPTIONS", "c", 2, "o", &tag);
    world.signal(0, "debit");
    next_run(&mut world, DEBIT_URL, 0);

    for node in 0..2 {
        world.send(node, "BYE", "c", 3, "b", &tag);
        world.advance(5 * SECOND);
    }
    let charges = runs(&world, CHARGE_URL);
    let bodies = BTreeSet::from_iter(charges.iter().map(|(_, run)| &run.task.payload));
    assert_eq!(bodies.len(), 2, "each side has its own duration");
    assert_eq!(keys(&world, CHARGE_URL).len(), 1);
    assert!(keys(&world, CHARGE_URL).is_disjoint(&keys(&world, DEBIT_URL)));
}

#[test]
fn keys_differ_between_tasks_and_calls_and_survive_a_handover() {
    let (mut world, _) = answered(&Billing::default());
    for seen in 0..2 {
        world.signal(0, "debit");
        next_run(&mut world, DEBIT_URL, seen);
    }
    world.set_draining(0, true);
    assert_ne!(next_run(&mut world, DEBIT_URL, 2).0, 0);
    assert_eq!(keys(&world, DEBIT_URL).len(), 2);

    for (seen, call) in ["d", "e"].into_iter().enumerate() {
        world.send(1, "INVITE", call, 1, call, "X-Status: 486\n");
        next_run(&mut world, CHARGE_URL, seen);
    }
    assert_eq!(keys(&world, CHARGE_URL).len(), 2);
}

#[test]
fn periodic_run_keeps_its_key_at_a_successor() {
    let periodic = Periodic::new("sweep", Duration::from_secs(20), |run| {
        Task::post(DEBIT_URL, &run).timeout(Duration::from_secs(15))
    });
    let mut world = cluster(&Apps::from(Billing::default()).periodic(periodic), 3);
    let (node, _) = next_run(&mut world, DEBIT_URL, 0);
    crash(&mut world, node);
    let repeated = next_run(&mut world, DEBIT_URL, 1);
    assert_eq!(keys(&world, DEBIT_URL).len(), 1);

    world.task_done(&repeated, Ok(Bytes::new()));
    next_run(&mut world, DEBIT_URL, 2);
    assert_eq!(keys(&world, DEBIT_URL).len(), 2);
}
