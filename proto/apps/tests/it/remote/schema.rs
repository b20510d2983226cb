//! The JSON Schema and the code accept the same messages. An independent validator checks commands
//! alongside the parser, and every event that these tests produce.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Stdio};

use callring_apps::remote::check_commands;
use serde_json::{Value, json};

const SCHEMA: &str = include_str!("../../../../../docs/api/exchange.schema.json");
const VALIDATE: &str = "
import json, sys, jsonschema
schema, values = json.load(sys.stdin)
judge = jsonschema.Draft202012Validator(schema)
print(json.dumps([next((e.message for e in judge.iter_errors(v)), None) for v in values]))";

/// Validates each of `values` against a schema definition, and returns its first error, if any.
/// Unlike the published schema, this rejects fields of events that it does not describe.
pub(super) fn validation_errors(definition: &str, values: &[Value]) -> Vec<Option<String>> {
    let mut schema: Value = serde_json::from_str(SCHEMA).unwrap();
    for open in [
        "event",
        "cdr",
        "cdr/properties/legs/items",
        "prompt_failure",
    ] {
        let object = schema.pointer_mut(&format!("/$defs/{open}")).unwrap();
        object["unevaluatedProperties"] = json!(false);
    }
    validate(schema, definition, values)
}

fn validate(mut schema: Value, definition: &str, values: &[Value]) -> Vec<Option<String>> {
    schema["anyOf"] = json!([{ "$ref": format!("#/$defs/{definition}") }]);
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", VALIDATE]);
    let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut python = python.expect("./test.sh installs python3-jsonschema");
    write!(python.stdin.take().unwrap(), "{}", json!([schema, values])).unwrap();
    serde_json::from_slice(&python.wait_with_output().unwrap().stdout).unwrap()
}

/// Returns the names that the parser's error lists as expected instead of `x`.
fn expected(command: &Value) -> BTreeSet<String> {
    let error = check_commands(&json!([command]).to_string()).unwrap_err();
    let quoted = error.split('`').skip(3).step_by(2);
    quoted.map(str::to_owned).collect()
}

#[test]
fn schema_and_parser_have_the_same_commands() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut verbs = BTreeSet::new();
    for command in schema["$defs"]["command"]["oneOf"].as_array().unwrap() {
        let verb = command["required"][0].as_str().unwrap();
        verbs.insert(verb.to_owned());
        if let Some(arguments) = command["properties"][verb]["properties"].as_object() {
            let named = arguments.keys().filter(|name| *name != "leg").cloned();
            assert_eq!(
                expected(&json!({verb: {"x": 1}})),
                named.collect(),
                "{verb}"
            );
        }
    }
    assert_eq!(expected(&json!({"x": {}})), verbs);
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
        {"say": "a", "voice": ""}, {"dtmf": "1", "voice": "v"}, {"record": {"channels": 2}},
        {"stop": {"name": "a"}}, {"shared": {}}, {"shared": {"name": "a", "ttl_s": 5}},
        {"shared": {"name": "a", "value": 1, "if_version": 1}},
        {"conference": {}}, {"conference": {"name": "a", "max": 1}},
        {"conference": {"name": "a", "bot": {"listen": "both"}}},
    ]);
    for (commands, is_good) in [(good, true), (bad, false)] {
        let commands = commands.as_array().unwrap();
        for (command, fault) in commands.iter().zip(validation_errors("command", commands)) {
            let read = check_commands(&json!([command]).to_string());
            assert_eq!([read.is_ok(), fault.is_none()], [is_good; 2], "{command}");
        }
    }
}

#[test]
fn header_injection_is_rejected() {
    for dial in [
        json!({"to": "sip:a@b\r\nX: y"}),
        json!({"to": "sip:a@b", "from": "sip:a@b>;tag=1"}),
        json!({"to": "sip:a@b", "from": "A <sip:a@b>;tag=<1>"}),
        json!({"to": "sip:a@b", "from": "\"A\r\nX: y\" <sip:a@b>"}),
        json!({"to": "sip:a@b", "from_name": "A\r\nX: y"}),
        json!({"to": "sip:a@b", "headers": {"X": "a\r\nRoute: <sip:c>"}}),
        json!({"to": "sip:a@b", "headers": {"route": "<sip:c;lr>"}}),
    ] {
        assert!(check_commands(&json!([{ "dial": dial }]).to_string()).is_err());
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
    assert_ne!(validation_errors("event", &events), [None]);
}
