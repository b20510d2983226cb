//! The end of each leg reaches the application and the storage, however slow they are.

use std::collections::BTreeSet;

use callring_apps::remote::Settings;
use callring_proto::app::Method;
use callring_testkit::{CALLEE, SECOND};
use serde_json::json;

use super::fixture::{AppFixture, settings};
use super::twiml_call::TwimlCall;

/// Starts a call that rings ten agents again and again.
fn hunt_group() -> TwimlCall {
    let events = "initiated ringing answered completed";
    let agents = (0..10).map(|agent| {
        format!(
            "<Sip statusCallback='/leg' statusCallbackEvent='{events}'>sip:{agent}@{CALLEE}</Sip>"
        )
    });
    let verbs = format!("<Dial action='/voice'>{}</Dial>", String::from_iter(agents));
    let settings = Settings {
        legless: SECOND * 3_600,
        ..settings(true)
    };
    TwimlCall::incoming_with(settings, &verbs)
}

/// Lets all ringing agents reject the call, and returns their number.
fn reject_all(call: &mut TwimlCall) -> usize {
    call.pass(8);
    let count = call.ringing.len();
    for _ in 0..count {
        call.callee_responds(486);
    }
    count
}

/// Ends the call with its current `Dial`.
fn end(call: &mut TwimlCall) -> usize {
    call.pass(8);
    call.pages.insert("/voice".into(), "<Hangup/>".into());
    let count = reject_all(call);
    call.pass(2);
    assert!(call.has_ended());
    count
}

#[track_caller]
fn assert_ends_are_reported(call: &TwimlCall, legs: usize) {
    let ends = call
        .callbacks
        .iter()
        .filter(|(path, params)| path == "/leg" && params["CallStatus"] == "busy");
    let sids = Vec::from_iter(ends.map(|(_, params)| &params["CallSid"]));
    assert_eq!((sids.len(), BTreeSet::from_iter(sids).len()), (legs, legs));
    assert_eq!(call.reported("/status", "CallStatus"), ["completed"]);
}

#[track_caller]
fn assert_legs_are_stored(call: &TwimlCall, legs: usize) {
    let sids = BTreeSet::from_iter(call.stored.iter().map(|leg| leg["sid"].as_str()));
    assert_eq!((call.stored.len(), sids.len()), (legs + 1, legs + 1));
}

#[test]
fn slow_handler_gets_every_callback_of_a_hunt_group() {
    let mut call = hunt_group();
    call.are_callbacks_slow = true;
    let legs = reject_all(&mut call) + end(&mut call);
    assert_eq!(legs, 20);

    call.are_callbacks_slow = false;
    call.settle();
    assert_ends_are_reported(&call, legs);
    assert_eq!(call.reported("/leg", "CallSid").len(), 3 * legs);
    call.app.shard.is_empty();
}

#[test]
fn dial_waits_instead_of_losing_final_callbacks() {
    let mut call = hunt_group();
    let mut legs = 0;
    for _ in 0..40 {
        // The handler takes one callback in each round.
        call.are_callbacks_slow = false;
        while !call.run_effect() && call.step() {}
        call.are_callbacks_slow = true;
        legs += reject_all(&mut call);
    }
    assert!((70..400).contains(&legs), "{legs}");

    call.are_callbacks_slow = false;
    let last_round = end(&mut call);
    assert_eq!(last_round, 10);
    assert_ends_are_reported(&call, legs + last_round);
    assert_legs_are_stored(&call, legs + last_round);
}

#[test]
fn ended_legs_wait_in_their_call_while_the_storage_is_down() {
    let mut call = hunt_group();
    call.is_storage_down = true;
    let legs = (0..14).map(|_| reject_all(&mut call)).sum::<usize>() + end(&mut call);
    assert_eq!(legs, 150);
    assert_ends_are_reported(&call, legs);
    assert_eq!(call.cdrs, 1, "the CDR does not wait for the storage");

    call.pass(400);
    assert!(call.stored.is_empty());
    call.is_storage_down = false;
    call.pass(16);
    assert_legs_are_stored(&call, legs);
    assert_eq!(call.cdrs, 1);
    call.app.shard.is_empty();
}

#[test]
fn slow_webhook_gets_the_end_of_every_leg() {
    let mut app = AppFixture::up(settings(false), json!([{"answer": {}}]));
    let dial = json!({"dial": {"to": format!("sip:{CALLEE}")}});
    app.command(json!(vec![dial; 32]));

    // The application responds to no event until all legs have ended.
    for status in [180, 486] {
        for invite in app.shard.sent_to(CALLEE) {
            if *invite.method() == Method::Invite {
                app.shard.respond(CALLEE, &invite, status, "");
            }
        }
    }
    app.bye();

    for kind in ["ringing", "failed"] {
        for _ in 0..32 {
            app.expect_event(kind);
        }
    }
    app.expect_event("left");
    app.over();
}
