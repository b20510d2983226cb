//! A stream gets exactly the steps that commands, signals and failures require.

use callring_apps::media_commands::{CONNECT_BOT, MediaEvent, StreamPhase};
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;
use super::with_fallback;

fn streaming() -> AppFixture {
    let settings = with_fallback(true, &json!([{"hangup": {}}]));
    let mut app = AppFixture::up(settings, json!([{"stream": {}}]));
    assert_eq!(app.steps(), "Answer(1) Stream(1)");
    app
}

#[test]
fn stream_starts_after_a_prompt_and_pauses_for_later_ones() {
    let mut app = AppFixture::up(settings(true), json!([{"play": "a"}, {"stream": {}}]));
    assert_eq!(app.steps(), "Answer(1) Play(1, a)");
    app.pass(2);
    app.on("played", json!([{"play": "b"}]));
    app.pass(2);
    assert_eq!(
        app.steps(),
        "Stop(1) Stream(1) Pause(1) Play(1, b) Stop(1) Stream(1)"
    );
}

#[test]
fn hold_plays_while_no_bot_is_connected() {
    let mut app = streaming();
    app.stream_enters(StreamPhase::Waiting);
    assert_eq!(app.steps(), "Stream(1) Pause(1) Play(1, hold)");
    app.stream_enters(StreamPhase::Connected);
    assert_eq!(app.steps(), "Pause(1) Stop(1) Stream(1)");
    assert_eq!(app.event(), Value::Null);
}

#[test]
fn signal_of_another_host_only_causes_a_check_of_the_engine() {
    let mut app = streaming();
    app.signal_stream(99);
    assert_eq!(
        (app.steps(), app.event()),
        ("Reclaim(1)".into(), Value::Null)
    );
}

#[test]
fn error_names_the_invalid_argument() {
    for (arguments, reason) in [
        (json!({"url": []}), "stream: url: expected a string"),
        (
            json!({"parameters": {"n": 1}}),
            "stream: parameters.n: invalid type",
        ),
    ] {
        let mut app = AppFixture::called(settings(true));
        app.app_responds(&json!({"do": [{"stream": arguments}]}).to_string());
        app.pass(1);
        let again = app.event();
        assert!(
            again["refused"].as_str().unwrap().contains(reason),
            "{again}"
        );
    }
}

#[test]
fn unresponsive_application_does_not_interrupt_the_bot() {
    let mut app = streaming();
    app.press("5");
    assert_eq!(app.pass(25), "");
    assert_eq!(app.steps(), "Stream(1)5");
}

#[test]
fn secret_digits_do_not_reach_the_bot() {
    let commands = json!([{"stream": {}}, {"collect": {"secret": true}}]);
    let mut app = AppFixture::up(settings(true), commands);
    app.steps();
    app.press("12");
    assert_eq!(app.steps(), "");
}

#[test]
fn stream_is_attached_to_the_next_engine_without_being_closed() {
    let mut app = streaming();
    app.engines.live = 2;
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert_eq!(app.steps(), "Move Stream(1) Accept(1)");
    app.engines.live = 0;
    app.bye();
    app.expect_event("streamed why=left");
    app.expect_event("left");
    app.over();
}

#[test]
fn caller_stays_with_the_bot_until_the_callee_answers() {
    let mut app = streaming();
    app.shard.signal("1");
    app.on("signal", json!([dial_for_caller(&[CALLEE])]));
    app.ua_responds(CALLEE, &Invite, 183, ANSWER);
    assert_eq!(app.steps(), "Offer(3, Rtp) Accept(3)");
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(app.steps(), "CloseStream(1) Accept(3) Join(1, 3)");
}

#[test]
fn stream_fails_without_an_engine() {
    let mut app = AppFixture::called(settings(false));
    app.on("incoming", json!([{"stream": {}}]));
    app.expect_event("streamed why=failed");
}

#[test]
fn stream_that_its_bot_has_ended_is_not_resumed() {
    for has_ended in [false, true] {
        let mut app = streaming();
        app.report.has_ended = has_ended;
        app.stream_enters(StreamPhase::Connected);
        assert_eq!(app.event(), Value::Null);
        app.lose_stream();
        assert_eq!(app.event()["why"] == "closed", has_ended);
    }
}

#[test]
fn call_is_answered_only_if_a_bot_accepts() {
    for (result, sent) in [(Ok(()), "200 INVITE to caller"), (Err("refused"), "")] {
        let mut app = AppFixture::called(settings(true));
        assert_eq!(
            app.on("incoming", json!([{"stream": {"connect_first": true}}])),
            ""
        );
        let run = app.take(CONNECT_BOT).unwrap();
        assert_eq!(app.finish(&run, &result) + &app.run_engine(), sent);
        if result.is_err() {
            app.expect_event(r#"streamed why=failed error=refused legs={"caller":"ringing"}"#);
        }
    }
}
