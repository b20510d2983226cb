//! Neither the fallback nor a response to an outdated event ends or interrupts a conversation.

use callring_apps::remote::task_payloads::{DeliveryOutcome, REFRESH_EVENT};
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, OTHER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;
use super::with_fallback;

#[test]
fn fallback_spares_a_bridge_and_a_stream() {
    let fallback = json!([
        {"play": "sorry"}, {"hold": {"leg": "caller"}}, {"stop": {"leg": "caller"}}, {"hangup": {}},
    ]);
    for service in [dial_for_caller(&[CALLEE]), json!({"stream": {}})] {
        let expert = json!({"dial": {"to": format!("sip:{OTHER}"), "as": "expert"}});
        let commands = json!([{"answer": {}}, service, expert]);
        let mut app = AppFixture::up(with_fallback(true, &fallback), commands);
        if service["dial"].is_object() {
            app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        }
        app.ua_responds(OTHER, &Invite, 200, ANSWER);
        app.steps();
        let sent = app.pass(60);
        assert!(sent.starts_with("BYE to other"), "{sent}");
        assert!(!sent.contains("to calle"), "{sent}");
        let steps = app.steps();
        assert!(steps.contains("sorry") && !steps.contains("(1"), "{steps}");
    }
}

/// Returns a call whose `timer` event was sent just before its callee answered.
fn crossed() -> AppFixture {
    let commands = json!([{"answer": {}}, dial_for_caller(&[CALLEE]), {"timer": {"late": 1}}]);
    let mut app = AppFixture::up(settings(true), commands);
    app.pass(1);
    assert!(app.take(REFRESH_EVENT).is_none());
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert!(app.steps().ends_with("Join(1, 3)"));
    assert_eq!(app.event()["legs"]["callee"], "dialing");
    app
}

#[test]
fn response_that_crosses_an_answer_keeps_the_bridge() {
    let other = json!({"to": format!("sip:{OTHER}"), "join": "caller"});
    for commands in [
        json!([{"hold": {}}, {"hangup": {"leg": "callee"}}, {"play": "a"}, {"record": {}}]),
        json!([{"say": "Goodbye."}, {"hangup": {}}]),
        json!([{"reject": {}}, {"stream": {}}, {"transfer": {"to": "sip:a@b"}}]),
        json!([{"record": {}}, {"hangup": {"leg": "callee"}}]),
        json!([{"dial": other}]),
    ] {
        let mut app = crossed();
        assert_eq!(app.on("timer", commands) + &app.pass(5), "");
        assert_eq!(app.steps(), "");
        app.expect_event(r#"answered bridged={"callee":"caller","caller":"callee"}"#);
        assert_eq!(app.event(), Value::Null);
    }
}

#[test]
fn crossing_commands_that_interrupt_nothing_are_executed() {
    let mut app = crossed();
    app.on("timer", json!([{"hold": {}}, {"record": {}}]));
    assert!(app.steps().starts_with("Record"));
    let sent = app.on("answered", json!([{"hangup": {}}]));
    assert!(sent.contains("BYE to callee"), "{sent}");
}

#[test]
fn retry_has_the_current_legs_and_its_response_is_obeyed() {
    let mut app = crossed();
    assert!(app.take(REFRESH_EVENT).is_some());
    app.complete_delivery(DeliveryOutcome::Later(0));
    app.pass(0);
    assert_eq!(app.event()["bridged"]["caller"], "callee");
    let sent = app.on("timer", json!([{"hangup": {}}]));
    assert!(sent.contains("BYE to callee"), "{sent}");
}
