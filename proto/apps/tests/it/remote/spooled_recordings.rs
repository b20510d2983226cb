//! A recording that members spool keeps its number, and is uploaded once, whatever happens to it.

use std::time::Duration;

use callring_apps::media_commands::RecordingActivity::{Paused, Running};
use callring_apps::media_commands::{
    DELIVER_RECORDING, MediaEvent, RECORDER_LINE, RecordingActivity, RecordingDelivery,
};
use callring_apps::remote::Settings;
use callring_apps::speech::{TRANSCRIBE, TranscriptionJob};
use callring_proto::app::Method::Invite;
use callring_proto::app::{EndedBy, Reason};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

fn answered(commands: Value) -> AppFixture {
    answered_with(settings(true), commands)
}

fn answered_with(settings: Settings, commands: Value) -> AppFixture {
    let mut app = AppFixture::with_cdrs(settings);
    app.spooled = Some(Vec::new());
    app.shard.caller("INVITE", 1, "", OFFER);
    app.on("incoming", commands);
    app.shard.caller("ACK", 1, "", "");
    app.run_engine();
    app
}

/// Returns the number and the activity of each recording in the latest `Record` step.
fn spooled(app: &AppFixture) -> Vec<(u32, RecordingActivity)> {
    let recordings = app.spooled.iter().flatten();
    Vec::from_iter(recordings.map(|recording| (recording.number, recording.activity)))
}

/// Accepts the uploads. Returns each one's name, number and length in seconds.
fn uploads(app: &mut AppFixture) -> Vec<(String, u32, u64)> {
    let mut uploads = Vec::new();
    while let Some(run) = app.take(DELIVER_RECORDING) {
        let (upload, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        assert!(upload.is_last && upload.place == "spool");
        uploads.push((upload.name, upload.number, source.length_ms / 1_000));
        app.finish(&run, &0);
    }
    uploads
}

#[test]
fn recording_is_one_upload_after_moves_and_pauses() {
    let mut app = answered(json!([{"record": {}}]));
    let [(number, Running)] = spooled(&app)[..] else {
        panic!("the recording has not started");
    };

    for _ in 0..10 {
        app.command(json!([{"pause_recording": {}}]));
        app.engines.live += 1;
        app.media_event(&MediaEvent::Lost {});
        app.ua_responds(CALLER, &Invite, 200, OFFER);
        assert_eq!(spooled(&app), [(number, Paused)]);

        app.pass_ms(1_000);
        app.command(json!([{"resume_recording": {}}]));
        assert_eq!(spooled(&app), [(number, Running)]);
    }
    assert!(!app.steps().contains("Recorded"));
    assert_eq!(uploads(&mut app), []);

    app.bye();
    assert_eq!(spooled(&app), []);
    assert_eq!(uploads(&mut app), [("call".to_owned(), number, 10)]);
}

#[test]
fn recording_has_its_own_leg_and_outlasts_an_hour_by_default() {
    let mut app = answered(json!([{"record": {}}]));
    assert_eq!(app.spooled.as_ref().unwrap()[0].line, Some(1));

    for _ in 0..400 {
        // The session timer refreshes the call.
        if app.pass_ms(10_000).contains("INVITE") {
            app.ua_responds(CALLER, &Invite, 200, OFFER);
        }
    }
    assert_eq!(app.event(), Value::Null);
    assert_eq!(spooled(&app).len(), 1);
}

#[test]
fn replaced_recording_is_uploaded_while_the_next_one_runs() {
    let mut app = answered(json!([{"record": {}}]));
    let [(first, _)] = spooled(&app)[..] else {
        panic!("the recording has not started");
    };

    app.command(json!([{"record": {}}]));
    assert_eq!(uploads(&mut app), [("call".to_owned(), first, 0)]);
    assert!(matches!(spooled(&app)[..], [(next, Running)] if next != first));
}

/// Returns the names of the steps that these commands cause, without their arguments.
fn steps_of(app: &mut AppFixture, commands: Value) -> Vec<String> {
    app.steps();
    app.command(commands);
    let steps = app.steps();
    let names = steps.split(' ').filter_map(|word| word.split_once('('));
    names.map(|(name, _)| name.to_owned()).collect()
}

/// Returns a caller that is bridged with an agent, and has a running and a paused recording.
fn bridged() -> AppFixture {
    let mut app = answered(json!([{"record": {}}, {"record": {"name": "paused"}}]));
    let pause = json!({"pause_recording": {"name": "paused"}});
    let dial = json!({"dial": {"to": format!("sip:{CALLEE}"), "as": "agent", "join": "caller"}});
    app.command(json!([pause, dial]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.on("answered", json!([]));
    app
}

#[test]
fn recording_starts_or_resumes_only_after_the_previous_bridge_has_ended() {
    for command in [
        json!({"record": {"name": "agent"}, "leg": "agent"}),
        json!({"record": {"name": "agent", "prompts": true}, "leg": "agent"}),
        json!({"resume_recording": {}}),
    ] {
        let steps = steps_of(&mut bridged(), json!([{"hold": {}}, command]));
        assert_eq!(steps, ["Part", "Record"], "{command}");
    }
}

#[test]
fn pause_does_not_wait_for_the_end_of_a_bridge() {
    let pause = json!({"pause_recording": {"name": "call"}});
    let record = json!({"record": {"name": "agent"}, "leg": "agent"});
    let steps = steps_of(&mut bridged(), json!([{"hold": {}}, pause, record]));
    assert_eq!(steps, ["Record", "Part", "Record"]);
}

#[test]
fn recording_starts_only_after_the_previous_bot_or_room_has_been_left() {
    for (what, options) in [("stream", json!({})), ("conference", json!({"name": "r"}))] {
        let mut app = answered(json!([{"record": {}}]));
        app.command(json!([{what: options}]));
        if what == "conference" {
            app.on("conference_joined", json!([]));
        }
        let record = json!({"record": {"name": "second"}});
        let steps = steps_of(&mut app, json!([{"stop": {"what": what}}, record]));
        assert_eq!(steps, ["CloseStream", "Record"], "{what}");
    }
}

#[test]
fn lost_recorder_is_replaced_at_the_current_length() {
    let mut app = answered(json!([{"record": {}}]));
    app.pass_ms(3_000);
    app.signal_change(RECORDER_LINE, 7);
    assert_eq!(app.spooled.as_ref().unwrap()[0].length_ms / 1_000, 3);
}

#[test]
fn recording_is_uploaded_if_the_call_ends_without_an_engine() {
    let mut app = answered(json!([{"record": {}}]));
    app.engines.live = 0;
    app.media_event(&MediaEvent::Lost {});
    app.bye();
    app.pass(1);
    assert_eq!(uploads(&mut app).len(), 1);
}

#[test]
fn cdr_does_not_wait_for_an_upload() {
    let mut app = answered(json!([{"record": {}}]));
    app.bye();
    let upload = app.take(DELIVER_RECORDING);
    for event in ["recorded", "left", "over"] {
        app.expect_event(event);
    }

    assert!(upload.is_some());
    assert_eq!(app.shard.cdr().outcome, Reason::Hangup.by(EndedBy::Caller));
}

/// Ends a call whose recording is to be transcribed.
fn transcribed() -> AppFixture {
    let mut app = answered(json!([{"record": {"transcribe": true}}]));
    app.bye();
    app.expect_event("recorded");
    app.expect_event("left");
    app
}

#[test]
fn transcript_follows_a_fast_upload() {
    let mut app = transcribed();
    app.pass_ms(4_000);
    assert!(app.take(TRANSCRIBE).is_none());

    assert_eq!(uploads(&mut app).len(), 1);
    assert!(app.take(TRANSCRIBE).is_some());
}

#[test]
fn transcript_and_cdr_overtake_a_slow_upload_whose_audio_stays() {
    let mut app = transcribed();
    app.pass(5);
    let transcription = app.take(TRANSCRIBE).unwrap();
    app.finish_with(&transcription, json!({"text": "one"}).to_string().into());
    app.expect_event("transcribed text=one last=true");
    app.expect_event("over");
    assert_eq!(app.shard.cdr().outcome, Reason::Hangup.by(EndedBy::Caller));
    assert!(app.take(TRANSCRIBE).is_none());

    assert_eq!(uploads(&mut app).len(), 1);
    let deletion = app.take(TRANSCRIBE).unwrap();
    let job: TranscriptionJob = serde_json::from_slice(&deletion.task.payload).unwrap();
    assert_eq!(job.offset, None);
}

#[test]
fn upload_that_outlasts_its_call_is_saved_instead() {
    let settings = Settings {
        legless: Duration::from_secs(10),
        ..settings(true)
    };
    let mut app = answered_with(settings, json!([{"record": {}}]));
    app.bye();
    let is_abandoned = |app: &mut AppFixture| {
        let run = app.take(DELIVER_RECORDING).unwrap();
        let (_, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        source.is_abandoned
    };
    assert!(!is_abandoned(&mut app));
    for event in ["recorded", "left", "over"] {
        app.expect_event(event);
    }

    app.pass_ms(60_000);
    assert!(is_abandoned(&mut app));
    assert_eq!(app.event(), Value::Null);
}
