//! The recording of an outbound call covers all of its verbs.

use callring_twiml::{Form, new_call};
use serde_json::json;

use super::call::Call;
use super::fuzz_target::settings;

const CONFERENCE: &str = "<Conference>r</Conference></Dial><Pause length='9'/>";

fn recorded_call(verbs: &str) -> Call {
    let form = json!([
        ["To", "+1"],
        ["From", "+2"],
        ["Record", "true"],
        ["Url", "https://app.example/voice"],
        ["StatusCallback", "https://app.example/ended"],
    ]);
    let form: Form = serde_json::from_value(form).unwrap();
    let mut order = new_call(&settings(), &form, 0).unwrap();

    let mut call = Call::with_state(order["state"].take(), verbs);
    call.send(json!({"event": "answered"}));
    call
}

#[test]
fn outbound_recording_has_prompts_and_is_in_the_last_status_callback() {
    for why in ["left", "failed"] {
        let mut call = recorded_call("<Say>This call is recorded.</Say>");
        let record = call.arguments("record").remove(0);
        assert_eq!(record["prompts"], true);

        let name = record["name"].as_str().unwrap();
        call.send(json!({"event": "recorded", "name": name, "ms": 2_600, "why": why}));
        call.send(json!({"event": "left", "cause": "bye", "legs": {}}));

        let last = call.callbacks.last().unwrap();
        assert_eq!(last["CallStatus"], "completed");
        assert_eq!(last.contains_key("RecordingUrl"), why == "left");
        if why == "left" {
            assert!(name.starts_with(&last["RecordingSid"]));
            assert!(last["RecordingUrl"].ends_with(&last["RecordingSid"]));
            assert_eq!(last["RecordingDuration"], "3");
        }
    }
}

#[test]
fn exit_from_a_conference_stops_only_the_recording_of_its_dial() {
    for mode in ["record-from-answer", "do-not-record"] {
        let mut call = recorded_call(&format!("<Dial record='{mode}'>{CONFERENCE}"));
        call.send(json!({"event": "conference_left", "why": "ended"}));

        let own = call.arguments("record").split_off(1);
        assert_eq!(own.len(), usize::from(mode != "do-not-record"));
        let stops = own
            .iter()
            .map(|record| json!({"what": "record", "name": record["name"]}));
        assert_eq!(call.arguments("stop"), Vec::from_iter(stops));
    }
}

#[test]
fn callback_of_a_recording_that_has_failed_has_an_error_code() {
    for (why, code) in [("left", None), ("failed", Some("20500"))] {
        let dial = "<Dial record='record-from-answer' recordingStatusCallback='/stored'>";
        let mut call = recorded_call(&format!("{dial}{CONFERENCE}"));
        let record = call.arguments("record").pop().unwrap();
        call.send(json!({"event": "recorded", "name": record["name"], "ms": 900, "why": why}));

        let last = call.callbacks.last().unwrap();
        assert!(last.contains_key("RecordingSid"));
        assert_eq!(last.get("ErrorCode").map(String::as_str), code);
    }
}
