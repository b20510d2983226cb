//! Tasks and shared records.

use std::time::Duration;

use callring_proto::app::{Event, Reply, Task};
use callring_testkit::testing::{Cluster, kill_owner_at_every_step};

use crate::apps::{Handler, URI, answer};

const BALANCE: u16 = 1;
const CHARGE: u16 = 2;

/// Asks for the caller's credit in seconds, hangs up when that is spent, and charges it.
fn prepaid() -> Handler<u64> {
    Handler(|call, event| match event {
        Event::Request { initial: true, .. } => {
            let task = Task::get("http://billing/balance").header("X-Account", "7");
            call.run_task(BALANCE, task);
        }
        Event::Task {
            id: BALANCE,
            outcome: Ok(credit),
        } => {
            *call.state = serde_json::from_slice(&credit).unwrap();
            call.set_timer(1, Duration::from_secs(*call.state));
            answer(call);
        }
        Event::Task { id: BALANCE, .. } => {
            let (id, _) = call.open_invite().unwrap();
            call.respond(id, Reply::new(503));
        }
        Event::Timer(_) => call.hang_up(),
        Event::Ended { .. } if *call.state > 0 => {
            call.run_task(CHARGE, Task::post("http://billing/charge", call.state));
        }
        _ => {}
    })
}

#[test]
fn call_is_cut_on_time_and_charged_once() {
    kill_owner_at_every_step(prepaid, |cluster| {
        let caller = cluster.call(URI);
        cluster.expect_task("/balance").complete_json(&60);
        caller.expect_response(200);

        cluster.advance(Duration::from_secs(58));
        assert!(caller.is_connected());
        caller.expect_hang_up();
        assert!((59..=60).contains(&caller.duration().as_secs()));

        let charge = cluster.expect_task("/charge");
        assert_eq!(charge.json::<u64>(), 60);
        charge.complete("");
        cluster.advance(Duration::from_secs(10));
        assert_eq!(cluster.tasks("/charge").len(), 1);
    });
}

#[test]
fn failed_task_of_an_ended_call_is_expected_again() {
    kill_owner_at_every_step(prepaid, |cluster| {
        let caller = cluster.call(URI);
        cluster.expect_task("/balance").complete("60");
        caller.hang_up();

        let first = cluster.expect_task("/charge");
        first.fail("the service is down");
        let retry = cluster.expect_task("/charge");
        assert_eq!(retry.idempotency_key(), first.idempotency_key());
        retry.complete("");

        let runs = retry.runs();
        cluster.advance(Duration::from_mins(1));
        assert_eq!(retry.runs(), runs);
    });
}

#[test]
fn task_that_runs_again_is_the_same_task() {
    let cluster = Cluster::start(prepaid);
    let caller = cluster.call(URI);
    let balance = cluster.expect_task("/balance");

    let request = balance.http();
    assert_eq!(request.method, "GET");
    assert_eq!(request.header("X-Account"), Some("7"));
    let key = balance.idempotency_key();
    assert_eq!(request.header("Idempotency-Key"), Some(&*key));

    cluster.kill_owner(&caller);
    assert_eq!((balance.runs(), cluster.tasks("").len()), (2, 1));
    balance.complete("60");
    caller.expect_response(200);
}

#[test]
fn task_fails_or_times_out() {
    for fails in [true, false] {
        kill_owner_at_every_step(prepaid, |cluster| {
            let caller = cluster.call(URI);
            let balance = cluster.expect_task("/balance");
            if fails {
                balance.fail("the service is down");
            }
            caller.expect_response(503);
            assert_eq!(cluster.now() < Duration::from_secs(5), fails);
        });
    }
}

/// Admits one caller.
fn room() -> Handler<()> {
    Handler(|call, event| match event {
        Event::Request { initial: true, .. } => {
            let lasts = Duration::from_mins(1);
            call.shared("room").put_if(1, None, "taken", lasts);
        }
        Event::Shared { outcome, .. } if outcome.clone().unwrap().written => answer(call),
        Event::Shared { .. } => {
            let (id, _) = call.open_invite().unwrap();
            call.respond(id, Reply::new(486));
        }
        _ => {}
    })
}

#[test]
fn shared_record_survives_a_kill_at_every_step() {
    kill_owner_at_every_step(room, |cluster| {
        assert_eq!(cluster.shared("room"), None);
        cluster.call(URI).expect_response(200);
        cluster.call(URI).expect_response(486);
        assert_eq!(cluster.shared("room").unwrap(), "taken");

        cluster.advance(Duration::from_mins(1));
        assert_eq!(cluster.shared("room"), None);
    });
}
