//! Tests on a cluster in memory, in virtual time. `cargo test --example prepaid` runs them.

use std::time::Duration;

use callring::apps::B2bua;
use callring::apps::b2bua::{HookedB2bua, HookedState};
use callring::testing::{Cluster, Endpoint, Invite, kill_owner_at_every_step};
use serde_json::{Value, json};

use super::app::{Prepaid, Session};

const NUMBER: &str = "sip:+4930123@example.com";
const SECOND: Duration = Duration::from_secs(1);

fn prepaid() -> HookedB2bua<Prepaid> {
    B2bua::with_hooks(Prepaid {
        switch: [192, 0, 2, 9].into(),
        carrier: "192.0.2.20".to_owned(),
        billing_url: "http://billing.example.com".to_owned(),
    })
}

/// Places a call with this credit, and returns its caller and its callee once it is answered.
fn connect(cluster: &Cluster, seconds: u64) -> (Endpoint, Endpoint) {
    let caller = cluster.call(NUMBER);
    let credit = cluster.expect_task("/credit");
    credit.complete_json(&json!({ "seconds": seconds }));

    let callee = cluster.expect_call();
    callee.answer();
    caller.expect_response(200);
    (caller, callee)
}

#[test]
fn call_is_cut_on_time_and_charged_once() {
    kill_owner_at_every_step(prepaid, |cluster| {
        let (caller, callee) = connect(cluster, 60);
        cluster.advance(58 * SECOND);
        assert!(caller.is_connected());

        cluster.advance(3 * SECOND);
        assert!(!caller.is_connected() && !callee.is_connected());

        let charge = cluster.expect_task("/charges");
        assert_eq!(charge.json::<Value>()["seconds"], 60);
        charge.complete("");
        cluster.advance(600 * SECOND);
        assert_eq!(cluster.tasks("/charges").len(), 1);
    });
}

#[test]
fn account_is_busy_until_its_call_has_been_charged() {
    kill_owner_at_every_step(prepaid, |cluster| {
        let (caller, _callee) = connect(cluster, 600);
        cluster.advance(20 * SECOND);
        caller.hang_up();

        let charge = cluster.expect_task("/charges");
        let seconds = charge.json::<Value>()["seconds"].as_u64();
        assert!(matches!(seconds, Some(20 | 21)), "{seconds:?}");
        cluster.call(NUMBER).expect_response(486);

        charge.complete("");
        cluster.advance(SECOND);
        connect(cluster, 580);
    });
}

#[test]
fn charge_is_repeated_if_the_billing_service_fails() {
    let cluster = Cluster::start(prepaid);
    let (caller, _callee) = connect(&cluster, 600);
    cluster.kill_owner(&caller);
    let session: HookedState<Session> = cluster.state(&caller);
    assert_eq!(session.credit_s, 600);

    caller.hang_up();
    let charge = cluster.expect_task("/charges");
    charge.fail("503 Service Unavailable");
    cluster.advance(10 * SECOND);
    assert!(charge.runs() > 1);
}

#[test]
fn call_without_credit_is_rejected_and_not_charged() {
    let cluster = Cluster::start(prepaid);
    let caller = cluster.call(NUMBER);
    cluster.expect_task("/credit").complete(r#"{"seconds": 0}"#);
    caller.expect_response(402);

    let unknown_caller = Invite::new(NUMBER).source(([198, 51, 100, 7], 5060).into());
    cluster.call(unknown_caller).expect_response(403);
    assert!(cluster.tasks("/charges").is_empty());
}
