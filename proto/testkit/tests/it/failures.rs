//! Faulty applications fail their tests, with a message that shows why.

use std::sync::Mutex;

use callring_proto::app::{App, Call, Event, Task};
use callring_testkit::testing::{Cluster, Invite, kill_owner_at_every_step};

use crate::apps::{Handler, URI, accept, digits};
use crate::{assert_has, failure_of};

/// Charges one unit for each digit, but keeps what it has spent outside its state.
#[derive(Default)]
struct LocalBalance {
    spent: Mutex<u32>,
}

impl App for LocalBalance {
    type State = ();

    fn name(&self) -> &'static str {
        "local-balance"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        if let Event::Request { id, message, .. } = event {
            let mut spent = self.spent.lock().unwrap();
            *spent += u32::from(message.digit().is_some());
            let balance = (10 - *spent).to_string();
            call.respond(id, accept(&message).header("X-Balance", &balance));
        }
    }
}

#[test]
fn balance_outside_the_state_fails_at_a_named_step() {
    let scenario = |cluster: &Cluster| {
        let caller = cluster.call(URI);
        caller.expect_response(200);
        caller.dtmf('1');
        assert_eq!(caller.dtmf('2').header_named("X-Balance"), Some("8"));
    };
    scenario(&Cluster::start(LocalBalance::default));

    let failure = failure_of(|| kill_owner_at_every_step(LocalBalance::default, scenario));
    let expected = [
        "the scenario fails if the owner is killed at step ",
        "during `dtmf` at proto/testkit/tests/it/failures.rs:",
        "left: Some(\"9\")",
        "node 0 is killed",
        "200 INFO (CSeq 3)",
    ];
    assert_has(&failure, &expected);
}

#[test]
fn unexpected_response_shows_the_message_flow() {
    let cluster = Cluster::start(digits);
    let failure = failure_of(|| cluster.call(URI).expect_response(486));
    let expected = [
        "`expect_response` failed: expected 486, but got 200 INVITE",
        "node 0 <- 192.0.2.9:5060  INVITE sip:service@example.com",
    ];
    assert_has(&failure, &expected);
}

#[test]
fn mistake_in_a_test_fails_it() {
    let cluster = Cluster::start(digits);
    let caller = cluster.call(URI);

    let failure = failure_of(|| cluster.expect_task("lookup"));
    assert_has(&failure, &["waited 60s for a task with \"lookup\""]);
    let failure = failure_of(|| cluster.state::<u8>(&caller));
    assert_has(&failure, &["the call's state is not a u8"]);
    let failure = failure_of(|| cluster.call(Invite::new(URI).header("Max-Forwards", "5")));
    assert_has(&failure, &["the test's message is malformed"]);
}

#[test]
fn panic_after_a_takeover_fails_the_test() {
    let app = || {
        Handler::<()>(|call, event| match event {
            Event::Request { id, message, .. } => call.respond(id, accept(&message)),
            Event::Adopted => panic!("this application cannot be taken over"),
            _ => {}
        })
    };

    let failure = failure_of(|| kill_owner_at_every_step(app, |cluster| drop(cluster.call(URI))));
    assert_has(
        &failure,
        &["killed at step", "the application has panicked"],
    );
}

#[test]
fn state_that_cannot_be_deserialised_fails_the_test() {
    let app = || {
        Handler::<serde_json::Value>(|call, event| {
            if let Event::Request { id, message, .. } = event {
                call.respond(id, accept(&message));
            }
        })
    };

    let failure = failure_of(|| Cluster::start(app).call(URI));
    assert_has(&failure, &["cannot decode the application's state"]);
}

#[test]
fn task_that_cannot_start_is_explained() {
    let bad_header = || {
        Handler::<()>(|call, event| {
            if let Event::Request { .. } = event {
                call.run_task(1, Task::get("http://billing/").header("X-Key", "k\n"));
            }
        })
    };
    let cluster = Cluster::start(bad_header);
    cluster.call(URI);
    let failure = failure_of(|| cluster.expect_task("billing"));
    assert_has(&failure, &["could not start", "not printable ASCII"]);

    let bad_url = || Handler::<()>(|call, _| call.run_task(1, Task::get("billing/credit")));
    let failure = failure_of(|| Cluster::start(bad_url).call(URI));
    assert_has(&failure, &["lacks http://"]);
}
