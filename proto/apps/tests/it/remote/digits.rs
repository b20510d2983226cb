//! Which digits reach a bridged leg, and in which form.

use callring_proto::app::Method::{Info, Invite};
use callring_testkit::{ANSWER, CALLEE, response};
use serde_json::json;

use super::fixture::{AppFixture, settings};

/// Dials a callee for the caller, which answers with this Allow and SDP.
fn bridge(app: &mut AppFixture, event: &str, allow: &str, sdp: &str) {
    let dial = json!({"to": format!("sip:b@{CALLEE}"), "join": "caller"});
    app.on(event, json!([{ "dial": dial }]));

    let invite = app.shard.last_request(CALLEE, &Invite);
    let fields = format!("To-tag: b\nContact: <sip:b@{CALLEE}>\nAllow: INVITE, BYE{allow}\n");
    app.shard
        .receive(CALLEE, response(&invite, 200, &fields, sdp));
    app.expect_event("answered");
}

fn bridged(allow: &str, sdp: &str) -> AppFixture {
    let mut app = AppFixture::up(settings(true), json!([{"answer": {}}]));
    app.signal("1");
    bridge(&mut app, "signal", allow, sdp);
    app.steps();
    app
}

#[test]
fn digit_by_info_is_sent_in_rtp_to_a_leg_without_info() {
    let mut app = bridged("", ANSWER);
    assert_eq!(app.press("5"), "200 INFO to caller");
    assert_eq!(app.steps(), "Part(1, 3) SendDigit(3, '5', 160) Join(1, 3)");
}

#[test]
fn digit_in_rtp_is_sent_by_info_only_to_a_leg_without_events() {
    let with_events = format!("{ANSWER}a=rtpmap:101 telephone-event/8000\r\n");
    assert_eq!(bridged(", INFO", &with_events).press_rtp('5', 1), "");
    assert_eq!(bridged("", ANSWER).press_rtp('5', 1), "");

    let mut app = bridged(", INFO", ANSWER);
    assert_eq!(app.press_rtp('#', 1), "INFO to callee");
    assert_eq!(app.shard.last_request(CALLEE, &Info).digit(), Some('#'));
}

#[test]
fn end_of_a_collected_digit_is_kept_from_a_callee_that_answers_at_once() {
    let mut app = AppFixture::up(settings(true), json!([{"collect": {"max": 1}}]));
    app.press_rtp('1', 1);
    bridge(&mut app, "digits digits=1", "", ANSWER);
    let steps = app.steps();
    assert!(steps.ends_with("Block(1) Join(1, 3)"), "{steps}");

    app.pass(1);
    assert_eq!(app.steps(), "Hide(1, false)");
}

#[test]
fn recording_loses_audio_for_a_secret_and_not_for_a_collected_digit() {
    let commands = json!([{"record": {}}, {"collect": {"max": 1}}]);
    let mut app = AppFixture::up(settings(true), commands);
    app.press_rtp('1', 1);
    bridge(&mut app, "digits digits=1", "", ANSWER);
    let steps = app.steps();
    assert!(steps.ends_with("Block(1) Join(1, 3)"), "{steps}");

    app.command(json!([{"collect": {"secret": true, "leg": "caller"}}]));
    assert_eq!(app.steps(), "Hide(1, false) Hide(1, true)");
}
