//! A `collect` that takes speech, and the transcription of recordings, also in TwiML.

use std::sync::Arc;

use callring_apps::media_commands::{MediaEvent, StreamPhase};
use callring_apps::remote::{Remote, Settings, check_commands};
use callring_apps::speech::{SpeechStage, Transcript};
use callring_proto::app::Method;
use callring_testkit::{CALLER, OFFER, route};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::twiml_call::TwimlCall;

fn question(mut options: Value) -> Value {
    options["speech"] = json!(true);
    json!([{"play": "menu"}, {"collect": options}])
}

fn asked(options: Value) -> AppFixture {
    let mut app = AppFixture::up(settings(true), question(options));
    assert!(app.steps().ends_with("(2) Play(1, menu)"));
    app
}

/// Reports a stage, and returns the steps that follow.
fn enter(app: &mut AppFixture, stage: SpeechStage) -> String {
    app.steps();
    app.speech_enters(stage, StreamPhase::Connected);
    app.steps()
}

fn end(mut app: AppFixture) {
    app.bye();
    app.expect_event("left");
    assert!(app.host.streams.is_empty());
    app.over();
}

#[test]
fn speech_stops_the_prompt_and_the_timeout() {
    let mut app = asked(json!({"first_s": 1}));
    assert_eq!(
        enter(&mut app, SpeechStage::Speaking),
        "Stream(2) Stop(1) Stream(2)"
    );
    app.pass(30);
    app.press_rtp('#', 1);
    assert_eq!(app.event(), Value::Null);
    app.speak("sales");
    app.on("speech text=sales confidence=null", question(json!({})));
    end(app);
}

#[test]
fn one_listener_serves_a_conversation_and_is_closed_when_idle() {
    let mut app = asked(json!({}));
    for text in ["one", "two"] {
        app.speak(text);
        app.on(&format!("speech text={text}"), question(json!({})));
    }
    app.command(json!([{"stop": {"what": "collect"}}]));
    app.speak("three");
    app.pass(121);
    app.expect_event("played");
    assert_eq!((app.host.opened, app.host.streams.len()), (1, 0));
    end(app);
}

#[test]
fn hold_suspends_the_speech_and_its_timeout() {
    let mut app = asked(json!({}));
    app.pass(3);
    app.shard
        .caller("INVITE", 2, "", &format!("{OFFER}a=sendonly\r\n"));
    app.steps();
    app.shard.caller("ACK", 2, "", "");
    app.speak("music");
    app.pass(30);
    app.shard.caller("INVITE", 3, "", OFFER);
    app.steps();
    app.shard.caller("ACK", 3, "", "");
    app.speak("sales");
    app.expect_event("speech text=sales");
}

#[test]
fn without_barge_in_speech_counts_after_the_prompt() {
    let mut app = asked(json!({"barge_in": false}));
    app.speak("early");
    app.pass(2);
    app.speak("late");
    app.expect_event("speech text=late");
    end(app);
}

#[test]
fn digits_win_while_the_recogniser_is_slow_unless_they_are_ignored() {
    for (digits, expected) in [(true, "digits digits=12"), (false, "speech text=sales")] {
        let mut app = asked(json!({"max": 2, "digits": digits}));
        enter(&mut app, SpeechStage::Speaking);
        app.press_rtp('1', 1);
        app.speak("sales");
        app.press_rtp('2', 2);
        app.expect_event(expected);
        end(app);
    }
}

#[test]
fn prompt_that_a_cough_has_stopped_is_repeated_without_barge_in() {
    let mut app = asked(json!({"first_s": 1}));
    enter(&mut app, SpeechStage::Speaking);
    assert_eq!(
        enter(&mut app, SpeechStage::Waiting),
        "Stream(2) Pause(2) Play(1, menu)"
    );
    app.pass(4);
    app.expect_event("digits digits= why=time");
    end(app);
}

#[test]
fn result_that_a_dead_engine_has_cut_short_is_discarded() {
    let mut app = asked(json!({}));
    enter(&mut app, SpeechStage::Speaking);
    app.engines.live += 1;
    let mut half = Transcript::default();
    half.text = "cancel my".into();
    app.speech_enters(SpeechStage::Done(half), StreamPhase::Closed);
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLER, &Method::Invite, 200, OFFER);

    app.pass(20);
    assert_eq!(app.event(), Value::Null);
    assert!(enter(&mut app, SpeechStage::Waiting).ends_with("Play(1, menu)"));
    app.speak("whole");
    app.expect_event("speech text=whole");
}

#[test]
fn prompt_before_the_collect_is_repeated_only_if_it_is_recent() {
    for (delay, expected) in [(1, "Play(1, menu)"), (9, "Play(1, tone:beep)")] {
        let mut app = AppFixture::up(settings(true), json!([{"play": "menu"}]));
        app.pass(2 + delay);
        app.on("played", json!([{"collect": {"speech": true}}]));
        enter(&mut app, SpeechStage::Settling);
        assert!(enter(&mut app, SpeechStage::Waiting).ends_with(expected));
    }
}

#[test]
fn without_a_recogniser_digits_work_and_silence_is_an_error() {
    let mut app = AppFixture::running(Remote::new(settings(true), Arc::new(route)).into());
    app.shard.caller("INVITE", 1, "", OFFER);
    app.on("incoming", question(json!({"max": 1})));
    app.shard.caller("ACK", 1, "", "");
    app.press("1");
    app.on(
        "digits digits=1 error=null",
        question(json!({"digits": false})),
    );
    app.pass(3);
    assert!(app.event()["error"].as_str().unwrap().contains("stt_url"));
    app.expect_event("digits why=failed");
    end(app);
}

#[test]
fn invalid_options_are_named() {
    for (command, expected) in [
        (json!({"collect": {"hints": []}}), "hints requires"),
        (
            json!({"collect": {"speech": true, "language": "e n"}}),
            "language: expected",
        ),
        (
            json!({"collect": {"speech": true, "pause_s": 0}}),
            "pause_s: expected",
        ),
        (
            json!({"collect": {"speech": true, "hints": vec!["abc"; 500]}}),
            "2 KiB",
        ),
        (json!({"record": {"language": "de"}}), "language requires"),
    ] {
        let error = check_commands(&json!([command]).to_string()).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn parts_of_a_transcript_follow_the_hang_up_and_need_no_recordings_url() {
    let settings = Settings {
        recordings: false,
        ..settings(true)
    };
    let mut app = AppFixture::up(settings, json!([{"record": {"transcribe": true}}]));
    app.bye();
    app.expect_event("recorded why=left");
    app.expect_event("left");
    assert_eq!(app.snapshot()["uploading"], true);

    app.transcribe(&json!({"text": "one", "next_offset": 9}));
    app.expect_event("transcribed name=call text=one last=false");
    app.transcribe(&json!({"error": "down"}));
    app.expect_event("transcribed error=down last=true");
    app.over();
}

#[test]
fn gather_reports_speech_and_continues_with_digits_after_a_failure() {
    let gather = "<Gather input='speech dtmf' numDigits='1'><Say>a</Say></Gather>";
    let mut call = TwimlCall::incoming(gather);
    call.pass(1);
    call.app.speak("a & b");
    call.pass(1);
    let spoken = &call.requests[1].1;
    assert_eq!(
        (&*spoken["SpeechResult"], spoken.get("Confidence")),
        ("a & b", None)
    );

    call.app.steps();
    call.app.fail_speech("it is down");
    call.pass(1);
    assert!(call.app.steps().ends_with("Play(1, say:a)"));
    call.app.press("1");
    call.pass(1);
    let typed = &call.requests[2].1;
    assert_eq!([&typed["SpeechResult"], &typed["Digits"]], ["", "1"]);
}

#[test]
fn record_has_one_callback_with_the_text_of_all_parts() {
    for (last, status, text) in [
        (json!({"text": "two"}), "completed", "one two"),
        (json!({"error": "down"}), "failed", "one"),
    ] {
        let mut call = TwimlCall::incoming("<Record transcribeCallback='/text'/>");
        call.transcripts
            .extend([json!({"text": "one", "next_offset": 9}), last]);
        call.pass(5);
        call.app.bye();
        call.pass(1);
        assert_eq!(call.reported("/text", "TranscriptionStatus"), [status]);
        assert_eq!(call.reported("/text", "TranscriptionText"), [text]);
        assert!(call.has_ended());
    }
}
