//! A recording in an engine's files stops on silence, and exactly one of its parts is marked as the
//! last.

use callring_apps::media_commands::{DELIVER_RECORDING, MediaEvent, RecordingDelivery};
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

fn recording() -> AppFixture {
    let commands = json!([{"record": {"name": "message", "scope": "call", "silence_s": 3}}]);
    let mut app = AppFixture::up(settings(true), commands);
    assert_eq!(app.steps(), "Answer(1) Record(2)");
    app
}

/// Accepts the uploads. Returns each one's name, whether it has audio and whether it is the last.
fn uploads(app: &mut AppFixture) -> Vec<(String, bool, bool)> {
    let (mut parts, mut last_number) = (Vec::new(), 0);
    while let Some(run) = app.take(DELIVER_RECORDING) {
        let part = RecordingDelivery::decode(&run.task.payload).unwrap();
        assert!(part.number > last_number);
        last_number = part.number;
        parts.push((part.name, !part.place.is_empty(), part.is_last));
        app.finish(&run, &0);
    }
    parts
}

fn part(has_audio: bool, is_last: bool) -> (String, bool, bool) {
    ("message".to_owned(), has_audio, is_last)
}

/// Moves the call to another engine. The caller has yet to answer the re-INVITE.
fn fail_over(app: &mut AppFixture) {
    app.engines.live += 1;
    app.media_event(&MediaEvent::Lost {});
}

#[test]
fn only_uninterrupted_silence_ends_the_recording() {
    let mut app = recording();
    for _ in 0..5 {
        app.silent_ms = Some(0);
        app.pass(2);
        assert_eq!(app.event(), Value::Null);
    }
    assert!(app.steps().matches("Silence(2)").count() <= 10);
    app.pass(1);
    app.pass(0);
    app.expect_event("recorded why=silence");
    assert_eq!(uploads(&mut app), [part(true, true)]);
    app.steps();
    app.pass(5);
    assert_eq!(app.steps(), "");
}

#[test]
fn recording_continues_on_another_engine_with_its_silence_limit() {
    let mut app = recording();
    fail_over(&mut app);
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    app.silent_ms = Some(0);
    app.pass(4);
    app.expect_event("recorded why=silence");
    assert_eq!(uploads(&mut app), [part(true, false), part(true, true)]);
}

#[test]
fn empty_part_ends_a_recording_that_did_not_continue() {
    let mut app = recording();
    fail_over(&mut app);
    app.bye();
    assert_eq!(uploads(&mut app), [part(true, false), part(false, true)]);
    app.expect_event("recorded why=left");
    app.expect_event("left");
    app.over();
}

#[test]
fn audio_of_a_failed_engine_is_uploaded_if_the_call_ends_during_a_step() {
    let mut app = recording();
    app.is_slow = true;
    app.pass(3);
    app.bye();
    (app.engines.live, app.is_slow) = (0, false);
    app.run_engine();
    assert_eq!(uploads(&mut app), [part(true, true)]);
    app.expect_event("recorded why=left");
    app.expect_event("left");
    app.over();
}

#[test]
fn replaced_recording_has_its_own_last_part() {
    let mut app = recording();
    app.shard.signal("1");
    app.on("signal", json!([{"record": {"name": "message"}}]));
    app.bye();
    assert_eq!(uploads(&mut app), [part(true, true), part(true, true)]);
}

/// Accepts the uploads. Returns each one's name, line, number of files, and number of those kept.
fn sources(app: &mut AppFixture) -> Vec<String> {
    let mut parts = Vec::new();
    while let Some(run) = app.take(DELIVER_RECORDING) {
        let (part, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        let (line, files) = (source.leg.map(|leg| leg.line), source.earlier.len() + 1);
        let (name, kept, is_last) = (part.name, source.kept, part.is_last);
        parts.push(format!("{name} {line:?} {files} {kept} {is_last}"));
        app.finish(&run, &0);
    }
    parts
}

fn record_briefly(app: &mut AppFixture) {
    app.shard.signal("1");
    let record = json!({"name": "short", "scope": "leg", "max_s": 1});
    app.on("signal", json!([{ "record": record }]));
    app.pass(1);
    app.expect_event("recorded name=short why=time");
}

#[test]
fn recordings_of_a_leg_share_files_with_the_others() {
    let mut app = recording();
    record_briefly(&mut app);
    assert_eq!(sources(&mut app), ["short Some(1) 1 1 true"]);
    app.bye();
    assert_eq!(sources(&mut app), ["message None 3 0 true"]);
}

#[test]
fn recording_with_many_files_is_uploaded_in_parts() {
    let mut app = recording();
    (0..4).for_each(|_| record_briefly(&mut app));
    app.bye();
    let mut parts = sources(&mut app);
    parts.retain(|part| part.starts_with("message"));
    assert_eq!(parts, ["message None 8 0 false", "message None 1 0 true"]);
}

#[test]
fn each_recording_continues_on_another_engine() {
    let record = |name| json!({"record": {"name": name, "scope": "leg", "channels": 2}});
    let mut app = AppFixture::up(settings(true), json!([record("a"), record("b")]));
    fail_over(&mut app);
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    app.bye();
    let parts = ["b Some(1) 1 1", "a Some(1) 1 0"];
    let expected = [false, true].map(|is_last| parts.map(|part| format!("{part} {is_last}")));
    assert_eq!(sources(&mut app), expected.concat());
}

/// Accepts the uploads. Returns each one's name, with an `x` for each file that it includes and a
/// `-` for each that it skips.
fn included_files(app: &mut AppFixture) -> Vec<String> {
    let mut parts = Vec::new();
    while let Some(run) = app.take(DELIVER_RECORDING) {
        let (part, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        let marks =
            (0..=source.earlier.len()).map(|at| ["x", "-"][source.paused_files as usize >> at & 1]);
        parts.push(format!("{} {}", part.name, String::from_iter(marks)));
        app.finish(&run, &0);
    }
    parts
}

#[test]
fn paused_recording_has_no_file_and_no_silence_limit() {
    let mut app = recording();
    app.command(json!([{"pause_recording": {}}]));
    app.silent_ms = Some(0);
    app.pass(4);
    assert_eq!(app.steps(), "Recorded(2)");
    assert_eq!(app.event(), Value::Null);

    app.command(json!([{"resume_recording": {"name": "message"}}]));
    assert_eq!(app.steps(), "Record(2)");
    app.pass(4);
    app.expect_event("recorded why=silence");
    assert_eq!(included_files(&mut app), ["message xx"]);
}

#[test]
fn paused_recording_skips_the_files_of_one_that_continues() {
    let record = |name| json!({"record": {"name": name, "scope": "leg"}});
    let mut app = AppFixture::up(settings(true), json!([record("a"), record("b")]));
    app.command(json!([{"pause_recording": {"name": "a"}}]));
    app.command(json!([{"resume_recording": {}}]));
    app.bye();
    assert_eq!(included_files(&mut app), ["b xxx", "a x-x"]);
}

#[test]
fn recording_stays_paused_on_another_engine() {
    let mut app = recording();
    app.command(json!([{"pause_recording": {}}]));
    fail_over(&mut app);
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert!(!app.steps().contains("Record("));

    app.command(json!([{"resume_recording": {}}]));
    app.bye();
    assert_eq!(uploads(&mut app), [part(true, false), part(true, true)]);
}

#[test]
fn pauses_at_the_start_and_the_end_are_part_of_the_upload() {
    let pause = json!({"pause_recording": {}});
    let mut app = AppFixture::up(settings(true), json!([{"record": {}}, pause]));
    app.pass(2);
    app.command(json!([{"resume_recording": {}}]));
    app.command(json!([pause]));
    app.pass(3);
    app.bye();

    let run = app.take(DELIVER_RECORDING).unwrap();
    let (_, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
    let pauses = [source.leading_pause_ms, source.trailing_pause_ms];
    assert_eq!(pauses.map(|ms| ms / 1_000), [2, 3]);
}

#[test]
fn recording_of_a_dialled_leg_has_the_line_that_answers() {
    let dial = json!({"dial": {"to": format!("sip:{CALLEE}"), "as": "desk", "join": "caller"}});
    let record = json!({"record": {"name": "desk", "scope": "leg"}, "leg": "desk"});
    let mut app = AppFixture::up(settings(true), json!([{"answer": {}}, dial, record]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    let steps = app.steps();
    app.bye();

    let run = app.take(DELIVER_RECORDING).unwrap();
    let (_, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
    let line = source.leg.unwrap().line;
    assert!(
        steps.contains(&format!("Accept({line})")),
        "{line}: {steps}"
    );
}

#[test]
fn recording_with_prompts_starts_before_the_prompt() {
    let commands = json!([{"play": "notice"}, {"record": {"prompts": true}}]);
    let mut app = AppFixture::up(settings(true), commands);
    assert_eq!(app.steps(), "Answer(1) Record(3) Play(1, notice)");
    app.pass(2);
    app.expect_event("played name=notice");
}

#[test]
fn recording_continues_on_another_engine_during_a_prompt() {
    let mut app = AppFixture::up(settings(true), json!([{"record": {}}]));
    app.engines.prompt_ms = 60_000;
    app.command(json!([{"play": "long"}]));

    fail_over(&mut app);
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert!(app.engines.recorded_file(app.key()).is_some());
}
