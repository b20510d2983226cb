//! A caller whose bot is unreachable is not answered, and one whose bot is lost gets no silence.

use std::sync::Arc;

use callring_apps::media_commands::{CONNECT_BOT, RINGING, StreamPhase};
use callring_apps::remote::Remote;
use callring_testkit::{OFFER, route};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

/// Responds to a new call with these commands. Returns the call and the SIP messages sent.
fn called(commands: Value) -> (AppFixture, String) {
    let remote = Remote::new(settings(true), Arc::new(route)).connect_first(true);
    let mut app = AppFixture::running(remote.into());
    app.shard.caller("INVITE", 1, "", OFFER);
    let sent = app.on("incoming", commands);
    (app, sent)
}

fn connect(app: &mut AppFixture, result: Result<(), &str>) -> String {
    let run = app.take(CONNECT_BOT).expect("an attempt to connect");
    app.finish(&run, &result) + &app.run_engine()
}

#[test]
fn record_and_collect_wait_for_the_bot() {
    let (mut app, sent) = called(json!([{"record": {}}, {"stream": {}}, {"collect": {}}]));
    assert_eq!(sent, "");
    assert_eq!(connect(&mut app, Ok(())), "200 INVITE to caller");

    app.shard.caller("ACK", 1, "", "");
    assert!(app.steps().contains("Record"));
}

#[test]
fn command_that_needs_the_answer_opens_no_early_connection() {
    for command in [json!({"say": "Hi."}), json!({"conference": {"name": "r"}})] {
        let (mut app, sent) = called(json!([{"stream": {}}, command]));
        assert_eq!(sent, "200 INVITE to caller");
        assert!(app.take(CONNECT_BOT).is_none());
    }
}

#[test]
fn hangup_for_an_unreachable_bot_lets_the_carrier_fail_over() {
    let (mut app, _) = called(json!([{"stream": {}}]));
    assert_eq!(connect(&mut app, Err("refused")), "");
    let sent = app.on("streamed why=failed", json!([{"hangup": {}}]));
    assert_eq!(sent, "503 INVITE to caller");
}

#[test]
fn caller_gets_ringback_while_no_bot_is_connected() {
    let mut app = AppFixture::up(settings(true), json!([{"stream": {}}]));
    app.stream_enters(StreamPhase::Waiting);
    app.pass(1);
    assert!(!app.steps().contains("Play"));
    app.pass(1);
    assert_eq!(app.steps(), format!("Pause(1) Play(1, {RINGING})"));

    app.stream_enters(StreamPhase::Connected);
    assert!(app.steps().ends_with("Stop(1) Stream(1)"));
}

#[test]
fn call_ends_if_the_application_ignores_the_loss_of_its_bot() {
    for continues in [false, true] {
        let mut app = AppFixture::up(settings(true), json!([{"stream": {}}]));
        app.stream_enters(StreamPhase::Failed("no bot is reachable".into()));
        app.expect_event("streamed why=failed");
        assert_eq!(app.pass(19), "");

        if continues {
            app.command(json!([{"hold": {}}]));
        }
        assert_eq!(app.pass(1).starts_with("BYE to caller"), !continues);
    }
}
