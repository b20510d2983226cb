//! The CDR of a webhook application's call describes the caller's leg, however long the call
//! outlives it.

use callring_apps::remote::task_payloads::DeliveryOutcome;
use callring_proto::app::{EndedBy, Method, Reason};
use callring_testkit::{ANSWER, CALLEE, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

fn incoming(commands: Value) -> AppFixture {
    let mut app = AppFixture::with_cdrs(settings(false));
    app.shard.caller("INVITE", 1, "", OFFER);
    app.on("incoming", commands);
    app
}

/// Accepts the remaining events.
fn finish(app: &mut AppFixture) {
    while app.event()["event"] != "over" {
        app.app_responds("{}");
    }
    app.app_responds("{}");
}

#[test]
fn billable_time_excludes_the_downtime_of_the_application() {
    let mut app = incoming(json!([{"answer": {}}]));
    app.shard.caller("ACK", 1, "", "");
    app.pass(3);
    app.bye();
    app.complete_delivery(DeliveryOutcome::Later(20_000));
    app.pass(21);
    app.expect_event("left");
    assert_eq!(app.event()["cdr"]["ms"].as_u64().unwrap() / 1_000, 3);
    finish(&mut app);
    let cdr = app.shard.cdr();
    assert_eq!(cdr.outcome, Reason::Hangup.by(EndedBy::Caller));
    assert_eq!((cdr.ended_ms - cdr.answered_ms.unwrap()) / 1_000, 3);
}

#[test]
fn joined_callee_and_application_are_named() {
    let to = format!("sip:b@{CALLEE}");
    let mut app = incoming(json!([{"dial": {"to": to, "join": "caller"}}]));
    app.shard.reply(CALLEE, &Method::Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app.shard.callee("BYE", 2, "");
    finish(&mut app);
    assert_eq!(app.shard.outcome(), "200 hangup callee");
    assert_eq!(app.shard.cdr().outgoing.unwrap().uri, Some(to));

    let mut app = incoming(json!([{"reject": {"status": 486}}]));
    finish(&mut app);
    assert_eq!(app.shard.outcome(), "486 rejected application");
}

#[test]
fn unresponsive_application_is_the_reason() {
    let mut app = AppFixture::with_cdrs(settings(false));
    app.shard.caller("INVITE", 1, "", OFFER);
    app.pass(4_000);
    assert_eq!(app.shard.outcome(), "503 application_failed callring");
}

#[test]
fn busy_callee_is_the_reason_of_a_later_rejection_with_its_status() {
    let mut app = incoming(json!([{"dial": {"to": format!("sip:b@{CALLEE}"), "join": "caller"}}]));
    app.shard.reply(CALLEE, &Method::Invite, 486, "");
    app.on("failed", json!([{"reject": {"status": 486}}]));
    finish(&mut app);
    assert_eq!(app.shard.outcome(), "486 busy callee");
}

#[test]
fn failed_application_is_the_reason_of_a_hang_up_after_the_prompt_of_its_fallback() {
    let fallback = json!([{"play": "sorry.wav"}, {"hangup": {}}]);
    let mut app = AppFixture::with_cdrs(super::with_fallback(true, &fallback));
    app.shard.caller("INVITE", 1, "", OFFER);
    let is_answered = (0..30).any(|_| app.pass(1).contains("200 INVITE"));
    assert!(is_answered);
    app.shard.caller("ACK", 1, "", "");
    app.pass(4_000);
    assert_eq!(app.shard.outcome(), "200 application_failed callring");
}
