//! The JSON Schema and the code accept the same messages.

use std::collections::BTreeSet;

use callring_apps::remote::check_commands;
use serde_json::{Value, json};

use super::validator::SCHEMA;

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
