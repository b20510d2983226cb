//! Speech, DTMF and announcements are prompts, and the application learns when one fails.

use callring_apps::media_commands::MediaEvent;
use callring_apps::remote::check_commands;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;
use super::with_fallback;

#[test]
fn join_waits_for_a_prompt_in_the_same_response() {
    let commands = json!([{"play": "notice"}, dial_for_caller(&[CALLEE])]);
    let mut app = AppFixture::up(settings(true), commands);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.expect_event("answered");
    app.pass(1);
    let steps = "Answer(1) Offer(3, Rtp) Play(1, notice) Accept(3)";
    assert_eq!(app.steps(), steps);
    app.pass(1);
    assert_eq!(app.steps(), "Stop(1) Join(1, 3)");
    app.expect_event("played name=notice ms=2000 why=end");
}

#[test]
fn answer_interrupts_a_prompt_from_a_later_response() {
    let commands = json!([{"play": "notice"}, dial_for_caller(&[CALLEE])]);
    let mut app = AppFixture::up(settings(true), commands);
    app.ua_responds(CALLEE, &Invite, 180, "");
    app.on("ringing", json!([{"play": "music"}]));
    app.pass(1);
    app.steps();
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(app.steps(), "Stop(1) Accept(3) Join(1, 3)");
}

#[test]
fn say_is_a_prompt_with_barge_in_and_works_in_the_fallback() {
    let fallback = json!([{"say": "Sorry."}, {"hangup": {}}]);
    let commands = json!([{"say": ["One.", "Two."]}, {"collect": {"max": 1}}]);
    let mut app = AppFixture::up(with_fallback(true, &fallback), commands);
    app.pass(2);
    app.press("1");
    let steps = "Answer(1) Play(1, say:One.) Play(1, say:Two.) Stop(1)";
    assert_eq!(app.steps(), steps);
    app.pass(20);
    assert!(app.steps().ends_with("Play(1, say:Sorry.)"));
}

#[test]
fn text_and_digits_are_validated_in_every_form() {
    for (command, reason) in [
        (json!({"say": "é".repeat(501)}), "1 to 1000 bytes"),
        (json!({"say": " "}), "1 to 1000 bytes"),
        (json!({"say": "a\u{0}"}), "control character"),
        (json!({"play": ["a", "say:"]}), "1 to 1000 bytes"),
        (json!({"play": "dtmf:é"}), "DTMF digits"),
    ] {
        let error = check_commands(&json!([command]).to_string()).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn digits_are_paced_and_continue_on_another_engine() {
    let mut app = AppFixture::up(settings(true), json!([{"play": "long"}]));
    app.shard.signal("1");
    app.steps();
    app.on("signal", json!([{"dtmf": "1ww23"}, {"hangup": {}}]));
    assert_eq!(app.steps(), "Stop(1) SendDigit(1, '1', 160)");
    app.pass(1);
    assert_eq!(app.steps(), "");
    app.engines.live = 2;
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert!(app.pass(2).contains("BYE to caller"));
    let steps = "Move Accept(1) SendDigit(1, '2', 160) SendDigit(1, '3', 160) Free";
    assert_eq!(app.steps(), steps);
}

#[test]
fn bridge_is_interrupted_for_digits() {
    let commands = json!([{"answer": {}}, dial_for_caller(&[CALLEE])]);
    let mut app = AppFixture::up(settings(true), commands);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.steps();
    app.on("answered", json!([{"dtmf": "#"}]));
    app.pass(1);
    assert_eq!(app.steps(), "Part(1, 3) SendDigit(3, '#', 160) Join(1, 3)");
    app.expect_event("played leg=callee name=dtmf ms=300");
}

#[test]
fn failed_prompt_is_reported_once_with_its_cause() {
    let commands = json!([{"play": "missing"}, {"collect": {"max": 1}}]);
    for (media, error) in [
        (true, "no such file"),
        (false, "no [[media]] engine is configured"),
    ] {
        let mut app = AppFixture::up(settings(media), commands.clone());
        assert_eq!(app.event(), Value::Null);
        app.press("1");
        let failure = json!({"name": "missing", "error": error});
        assert_eq!(app.event()["prompt_failed"], failure);
        app.expect_event("digits");
        app.bye();
        assert_eq!(app.event().get("prompt_failed"), None);
        app.expect_event("left");
        app.over();
    }
}

#[test]
fn answer_cuts_a_prompt_in_the_same_response_on_request() {
    let mut dial = dial_for_caller(&[CALLEE]);
    dial["dial"]["cut_prompt"] = json!(true);
    let mut app = AppFixture::up(settings(true), json!([{"play": "music"}, dial]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.expect_event("answered");
    app.pass(1);
    let steps = app.steps();
    assert!(steps.ends_with("Join(1, 3)"), "{steps}");
    let unjoined = json!([{"dial": {"to": "sip:a@b", "cut_prompt": true}}]);
    let error = check_commands(&unjoined.to_string()).unwrap_err();
    assert!(error.contains("cut_prompt requires join"), "{error}");
}

#[test]
fn application_setting_cuts_prompts_unless_the_command_overrides_it() {
    for (option, is_cut) in [(None, true), (Some(false), false)] {
        let mut dial = dial_for_caller(&[CALLEE]);
        if let Some(option) = option {
            dial["dial"]["cut_prompt"] = json!(option);
        }
        let mut app = AppFixture::cutting_prompts(settings(true));
        app.shard.caller("INVITE", 1, "", OFFER);
        app.on("incoming", json!([{"play": "music"}, dial]));
        app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        app.expect_event("answered");
        let steps = app.steps();
        assert_eq!(steps.contains("Join(1, 3)"), is_cut, "{steps}");
    }
}

#[test]
fn leg_without_audio_gets_silence_until_it_has_other_audio() {
    let mut app = AppFixture::up(settings(true), json!([{"record": {}}]));
    app.pass(4);
    assert_eq!(app.steps(), "Answer(1) Record(2)");
    app.pass(62);
    let silence = "Play(1, tone:silence:60)";
    assert_eq!(app.steps(), format!("{silence} {silence}"));

    app.command(json!([{"dial": {"to": format!("sip:{CALLEE}"), "join": "caller"}}]));
    app.ua_responds(CALLEE, &Invite, 180, "");
    assert_eq!(app.steps(), "Offer(3, Rtp) Play(1, tone:ringing)");
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.pass(10);
    assert_eq!(app.steps(), "Stop(1) Accept(3) Join(1, 3)");
}
