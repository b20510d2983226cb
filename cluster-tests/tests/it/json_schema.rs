//! Checks the JSON Schema of webhook applications with Python's independent validator.

use std::io::Write as _;
use std::process::{Command, Stdio};

use callring_apps::remote::check_commands;
use serde_json::{Value, json};

use crate::client_libraries::random_stories;
use crate::validator::{SCHEMA, Validator, closed_schema};

const VALIDATE: &str = "
import json, sys, jsonschema
schema, values = json.load(sys.stdin)
judge = jsonschema.Draft202012Validator(schema)
print(json.dumps([next((e.message for e in judge.iter_errors(v)), None) for v in values]))";

/// Returns the first error of each value, if any. The tests' own validator must agree.
fn validate(mut schema: Value, definition: &str, values: &[Value]) -> Vec<Option<String>> {
    schema["anyOf"] = json!([{ "$ref": format!("#/$defs/{definition}") }]);
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", VALIDATE]);
    let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut python = python.expect("./test.sh installs python3-jsonschema");
    write!(python.stdin.take().unwrap(), "{}", json!([schema, values])).unwrap();
    let output = python.wait_with_output().unwrap();
    let errors: Vec<Option<String>> = serde_json::from_slice(&output.stdout).unwrap();

    for (value, error) in values.iter().zip(&errors) {
        let own = Validator(&schema).check(&schema, value);
        assert_eq!(own.is_ok(), error.is_none(), "{value}: {own:?}, {error:?}");
    }
    errors
}

#[test]
fn schema_and_parser_accept_the_same_input() {
    let good = json!([
        {"answer": {}}, {"reject": {"status": 486}}, {"play": "a"}, {"play": ["a"], "leg": "b"},
        {"hangup": {"leg": "a"}}, {"hangup": {}, "leg": "a"}, {"timer": {"leg": 0.5, "b": null}},
        {"dial": {"to": "sip:a@b", "as": "x", "media": "webrtc", "headers": {"X-A": "1"}}},
        {"collect": {"max": 64, "end": "*#", "secret": true}}, {"join": ["a", "b"]},
        {"say": "a\nb"}, {"say": ["a"], "leg": "b"}, {"dtmf": "1w#A"}, {"record": {"silence_s": 5}},
        {"join": ["a", "b"], "keep": "a"}, {"dial": {"to": "sip:a@b", "from_name": null}},
        {"dial": {"to": "sip:a@b", "join": "a", "keep": ["a"], "early_media": true}},
        {"stream": {}}, {"stream": {"url": ["ws://a"], "listen": "both", "parameters": {"a": ""}}},
        {"say": "a", "voice": "v", "language": "de"}, {"record": {"scope": "leg", "channels": 2}},
        {"stop": {"what": "record", "name": "a"}}, {"shared": {"name": "a"}},
        {"shared": {"name": "a", "value": null, "if_version": "0f", "ttl_s": 5}},
        {"conference": {"name": "a", "coach": null, "bot": {}, "music": "", "play": ["a"], "max": 2}},
        {"collect": {"speech": true, "digits": false, "language": "de-AT", "hints": []}},
        {"collect": {"speech": true, "pause_s": 0.2, "barge_in": false, "hints": ["a", "b c"]}},
        {"collect": {"speech": false}}, {"record": {"transcribe": true, "language": "en_US"}},
    ]);
    let bad = json!([
        "answer", {}, {"answer": {}, "ring": {}}, {"answer": true}, {"reject": {"status": 200}},
        {"play": []}, {"play": ""}, {"play": 7}, {"timer": {"a": -1}}, {"timer": {"a": 1e9}},
        {"dial": {}}, {"dial": {"to": "sip:a@b"}, "leg": "a"}, {"collect": {"max": 0}},
        {"collect": {"end": "x"}}, {"join": ["a"]}, {"join": ["a", "a"]}, {"hold": {}, "leg": ""},
        {"request": {"method": "BYE"}}, {"stop": {"what": "it"}}, {"say": ""},
        {"say": "a".repeat(1_001)}, {"dtmf": ""}, {"dtmf": "x"}, {"dtmf": "1".repeat(65)},
        {"record": {"silence_s": 0}}, {"record": {"silence_s": 61}}, {"hold": {}, "keep": "a"},
        {"join": ["a", "b"], "keep": true}, {"dial": {"to": "sip:a@b", "keep": "a"}},
        {"stream": {"url": "https://a"}}, {"stream": {"url": ["a"]}}, {"stream": {"listen": true}},
        {"stream": {"parameters": {"a": 1}}}, {"stream": {"parameters": {"callring_leg": "a"}}},
        {"say": "a", "voice": ""}, {"dtmf": "1", "voice": "v"}, {"record": {"channels": 2, "scope": "call"}},
        {"stop": {"name": "a"}}, {"shared": {}}, {"shared": {"name": "a", "ttl_s": 5}},
        {"shared": {"name": "a", "value": 1, "if_version": 1}},
        {"conference": {}}, {"conference": {"name": "a", "max": 1}},
        {"conference": {"name": "a", "bot": {"listen": "both"}}},
    ]);
    let bad_speech = json!([
        {"collect": {"digits": true}}, {"collect": {"language": "de"}}, {"collect": {"hints": []}},
        {"collect": {"pause_s": 1}}, {"collect": {"speech": false, "barge_in": true}},
        {"collect": {"speech": true, "pause_s": 0.1}}, {"collect": {"speech": true, "pause_s": 61}},
        {"collect": {"speech": true, "language": "d"}}, {"collect": {"speech": true, "hints": "a"}},
        {"collect": {"speech": true, "hints": ["a".repeat(2_049)]}}, {"record": {"language": "de"}},
    ]);
    let good_queues = json!([
        {"enqueue": {"name": "a"}, "leg": "b"}, {"stop": {"what": "queue"}}, {"dial": {"to": "queue:a"}},
        {"enqueue": {"name": "a".repeat(256), "agents": ["sip:a@b"], "priority": 100, "max": 5000}},
        {"enqueue": {"name": "a", "strategy": "all", "ring_s": 600, "wrap_up_s": 0, "music": ""}},
    ]);
    let bad_queues = json!([
        {"enqueue": {}}, {"enqueue": {"name": "a".repeat(257)}}, {"enqueue": {"name": "a", "max": 0}},
        {"enqueue": {"name": "a", "priority": 101}}, {"enqueue": {"name": "a", "ring_s": 0}},
        {"enqueue": {"name": "a", "agents": []}}, {"enqueue": {"name": "a", "wrap_up_s": 3601}},
    ]);
    for (commands, is_good) in [
        (good, true),
        (bad, false),
        (bad_speech, false),
        (good_queues, true),
        (bad_queues, false),
    ] {
        let commands = commands.as_array().unwrap();
        for (command, fault) in commands
            .iter()
            .zip(validate(closed_schema(), "command", commands))
        {
            let read = check_commands(&json!([command]).to_string());
            assert_eq!([read.is_ok(), fault.is_none()], [is_good; 2], "{command}");
        }
    }
}

#[test]
fn published_schema_accepts_new_fields_in_events() {
    let event = json!({
        "call": "c", "n": 1, "id": "i", "try": 0, "legs": {}, "state": null,
        "event": "ringing", "leg": "callee", "status": 180, "added_later": 1,
    });
    let (schema, events) = (serde_json::from_str(SCHEMA).unwrap(), [event]);
    assert_eq!(validate(schema, "event", &events), [None]);
    assert_ne!(validate(closed_schema(), "event", &events), [None]);
}

#[test]
fn validators_agree_on_intact_and_damaged_events() {
    let mut events = Vec::from_iter((0..30).flat_map(random_stories::events));
    events.sort_by_key(|event| event["event"].to_string());
    events.dedup_by_key(|event| event["event"].clone());
    let mut damaged = Vec::new();
    for event in &events {
        for field in event.as_object().unwrap().keys() {
            let (mut without, mut wrong) = (event.clone(), event.clone());
            without.as_object_mut().unwrap().remove(field);
            wrong[field] = json!(-0.5);
            damaged.extend([without, wrong]);
        }
    }

    let errors = validate(closed_schema(), "event", &events);
    assert!(errors.iter().all(Option::is_none), "{errors:?}");
    let errors = validate(closed_schema(), "event", &damaged);
    assert!(errors.iter().any(Option::is_some));
}
