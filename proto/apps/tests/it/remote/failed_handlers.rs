//! After a failed handler, a leg that has nothing to do is hung up, and any other continues.

use callring_apps::media_commands::StreamPhase;
use callring_apps::remote::task_payloads::DeliveryOutcome;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, OTHER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::{collect_one, with_fallback};

/// Lets the handler of the event in flight fail for good.
fn fail(app: &mut AppFixture, event: &str) -> String {
    assert_eq!(app.event()["event"], event);
    app.complete_delivery(DeliveryOutcome::Bug("404".into()))
}

fn dial(address: &str, name: &str, join: &str) -> Value {
    json!({"dial": {"to": format!("sip:{address}"), "as": name, "join": join, "keep": join}})
}

fn bridged() -> AppFixture {
    let commands = json!([{"answer": {}}, dial(CALLEE, "agent", "caller")]);
    let mut app = AppFixture::up(settings(true), commands);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app
}

#[test]
fn idle_leg_is_hung_up_when_its_event_is_skipped() {
    let collect = json!({"collect": {"max": 1}});
    for commands in [
        json!([collect]),
        json!([{"record": {}}, collect]),
        json!([{"hold": {}}, {"timer": {"late": 5}}, collect]),
    ] {
        let mut app = AppFixture::up(settings(true), commands);
        app.press("1");
        assert_eq!(fail(&mut app, "digits"), "BYE to caller");
    }
}

#[test]
fn idle_leg_is_hung_up_after_patience_s() {
    let mut app = AppFixture::up(settings(true), collect_one());
    app.press("1");
    assert_eq!(app.pass(19), "");
    assert!(app.pass(1).starts_with("BYE to caller"));

    app.expect_event("digits fallback=true");
    app.expect_event("left cause=hangup");
    assert_eq!(app.over()["fallbacks"], 1);
}

#[test]
fn idle_leg_is_hung_up_after_five_invalid_responses() {
    let mut app = AppFixture::up(settings(true), collect_one());
    app.press("1");
    for _ in 0..4 {
        assert_eq!(app.on("digits", json!([{"sing": {}}])) + &app.pass(2), "");
    }
    assert_eq!(app.on("digits", json!([{"sing": {}}])), "BYE to caller");
}

#[test]
fn running_command_ends_before_its_leg_is_hung_up() {
    for (command, event) in [
        (json!({"play": "a"}), "played"),
        (json!({"collect": {"first_s": 2}}), "digits"),
        (json!({"record": {"max_s": 2}}), "recorded"),
    ] {
        let mut app = AppFixture::up(settings(true), json!([command]));
        app.signal("1");
        assert_eq!(fail(&mut app, "signal") + &app.pass(2), "");
        assert_eq!(fail(&mut app, event), "BYE to caller");
    }
}

#[test]
fn queued_event_decides_whether_the_leg_continues() {
    for (commands, sent) in [(json!([{"play": "a"}]), ""), (json!([]), "BYE to caller")] {
        let mut app = AppFixture::up(settings(true), collect_one());
        app.press("12");
        assert_eq!(fail(&mut app, "digits"), "");
        assert_eq!(app.on("request", commands), sent);
    }
}

#[test]
fn bridged_leg_continues_until_its_partner_has_left() {
    let mut app = bridged();
    assert_eq!(fail(&mut app, "answered") + &app.pass(60), "");
    app.shard.callee("BYE", 1, "");
    assert_eq!(fail(&mut app, "left"), "BYE to caller");

    let mut app = bridged();
    assert_eq!(app.pass(60), "");
    app.shard.callee("BYE", 1, "");
    assert!(app.pass(20).starts_with("BYE to caller"));
}

#[test]
fn leg_continues_until_its_bot_or_its_room_has_ended() {
    for command in [json!({"stream": {}}), json!({"conference": {"name": "r"}})] {
        let mut app = AppFixture::up(settings(true), json!([command]));
        app.signal("1");
        assert_eq!(app.pass(60), "");

        app.end_room("r");
        app.stream_enters(StreamPhase::Closed);
        assert!(app.pass(20).starts_with("BYE to caller"));
    }
}

#[test]
fn held_leg_waits_for_the_end_of_a_consultation() {
    let mut app = bridged();
    let consult = json!([{"hold": {"leg": "caller"}}, dial(OTHER, "expert", "agent")]);
    app.on("answered", consult);
    app.ua_responds(OTHER, &Invite, 200, ANSWER);
    assert_eq!(fail(&mut app, "answered") + &app.pass(60), "");

    app.shard.callee("BYE", 1, "");
    assert_eq!(fail(&mut app, "left"), "");
    assert_eq!(fail(&mut app, "left"), "BYE to caller");
}

#[test]
fn leg_that_the_fallback_leaves_idle_is_hung_up() {
    let busy = json!([{"reject": {"status": 486}}]);
    let mut app = AppFixture::up(with_fallback(true, &busy), collect_one());
    app.press("1");
    assert_eq!(fail(&mut app, "digits"), "BYE to caller");

    let mut app = AppFixture::up(with_fallback(true, &busy), collect_one());
    app.press("1");
    assert_eq!(app.pass(21), "");
    let late = app.on("digits fallback=true", json!([{"play": "a"}]));
    assert_eq!(late, "BYE to caller");
}

#[test]
fn fallback_can_keep_a_leg() {
    for fallback in [json!([{"hold": {}}]), json!([{"timer": {"again": 90}}])] {
        let mut app = AppFixture::up(with_fallback(true, &fallback), collect_one());
        app.press("1");
        assert_eq!(fail(&mut app, "digits") + &app.pass(60), "");
    }
}
