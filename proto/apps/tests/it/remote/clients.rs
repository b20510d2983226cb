//! Plays `clients/stories.json` on a shard, to show that the client libraries' test doubles, which
//! play it too, behave like callring.

use std::collections::BTreeMap;

use callring_apps::media_commands::{DELIVER_RECORDING, StreamPhase};
use callring_apps::speech::SpeechStage;
use callring_proto::app::Method::Invite;
use serde_json::{Map, Value, json};

use super::fixture::{AppFixture, settings};
use callring_testkit::{ANSWER, CALLEE};

const ERROR: &str = "the recogniser is unreachable";

/// `blanks` counts the utterances without text since the last event.
fn act(app: &mut AppFixture, step: &Map<String, Value>, blanks: &mut u32) -> String {
    let is_action = |what: &str| !["do", "failed_prompt"].contains(&what);
    let (what, value) = step.iter().find(|(what, _)| is_action(what)).unwrap();
    match what.as_str() {
        "press" => app.press(value.as_str().unwrap()),
        "wait" => app.pass(value.as_u64().unwrap().try_into().unwrap()),
        "stay_silent" => {
            app.silent_ms = Some(0);
            app.pass(value.as_u64().unwrap().try_into().unwrap())
        }
        "speak" if value == "" && *blanks < 2 => {
            *blanks += 1;
            app.speech_enters(SpeechStage::Speaking, StreamPhase::Connected);
            app.speech_enters(SpeechStage::Waiting, StreamPhase::Connected)
        }
        "speak" => app.speak(value.as_str().unwrap()),
        "fail_speech" => app.fail_speech(ERROR),
        "transcribe" => app.transcribe(&json!({"text": value})),
        "fail_transcription" => app.transcribe(&json!({"error": ERROR})),
        "close_stream" => app.stream_enters(StreamPhase::Closed),
        "fail_stream" => app.stream_enters(StreamPhase::Failed("no bot is reachable".into())),
        "hand_over" => app.hand_over(value.as_str().unwrap()),
        "detect" => app.detect(serde_json::from_value(value.clone()).unwrap()),
        "guest_enters" => app.guest_enters(value.as_str().unwrap()),
        "guest_leaves" => app.guest_leaves(),
        "end_conference" => app.end_room(value.as_str().unwrap()),
        "hang_up" => app.bye(),
        "refuse" => app.ua_responds(CALLEE, &Invite, 486, ""),
        "pick_up" | "connect_agent" => app.ua_responds(CALLEE, &Invite, 200, ANSWER),
        _ => {
            *blanks = 0;
            let event = app.event();
            for (field, expected) in value.as_object().unwrap() {
                assert_eq!(event[field], *expected, "{value}: {event}");
            }
            assert_eq!(
                event["prompt_failed"].get("name"),
                step.get("failed_prompt")
            );
            app.app_responds(&json!({"do": step.get("do")}).to_string())
        }
    }
}

#[test]
fn test_double_scenarios_match_the_shard() {
    let stories = include_str!("../../../../../clients/stories.json");
    let stories: BTreeMap<String, Vec<_>> = serde_json::from_str(stories).unwrap();
    for story in stories.values() {
        let mut app = AppFixture::called(settings(true));
        let mut blanks = 0;
        for step in story {
            if act(&mut app, step, &mut blanks).contains("200 INVITE") {
                app.shard.caller("ACK", 1, "", "");
            }
        }
        while let Some(run) = app.take(DELIVER_RECORDING) {
            app.finish(&run, &0);
        }
        app.over();
    }
}
