//! Compares JSON with golden files: additions pass, removals and renames fail.
//!
//! Unit tests of private types include this file too.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a file with one JSON value per line. There must be at least one.
pub(crate) fn lines(text: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    let values: Vec<Value> = text.lines().map(parse).collect();
    assert!(!values.is_empty(), "the golden file is empty");
    values
}

/// The first place where `actual` lacks something of `golden`, or has another value.
pub(crate) fn difference(golden: &Value, actual: &Value) -> Option<String> {
    match (golden, actual) {
        (Value::Object(golden), Value::Object(actual)) => {
            golden
                .iter()
                .find_map(|(key, value)| match actual.get(key) {
                    Some(actual) => difference(value, actual).map(|rest| format!(".{key}{rest}")),
                    None => Some(format!(".{key} is missing")),
                })
        }
        (Value::Array(golden), Value::Array(actual)) if golden.len() == actual.len() => {
            let mut pairs = golden.iter().zip(actual).enumerate();
            pairs.find_map(|(index, (golden, actual))| {
                difference(golden, actual).map(|rest| format!("[{index}]{rest}"))
            })
        }
        _ => (golden != actual).then(|| format!(" is {actual}, was {golden}")),
    }
}

/// Requires everything in `golden` to be in `actual`, with the same value.
#[track_caller]
pub(crate) fn assert_contains(name: &str, golden: &Value, actual: &Value) {
    if let Some(difference) = difference(golden, actual) {
        panic!("{name}: ${difference}");
    }
}

/// Decodes each line of a golden file as `T`, encodes it again and compares.
#[track_caller]
pub(crate) fn assert_round_trip<T: Serialize + DeserializeOwned>(name: &str, text: &str) {
    for (index, (line, golden)) in text.lines().zip(lines(text)).enumerate() {
        let name = format!("{name}:{}", index + 1);
        let decoded: T = serde_json::from_slice(line.as_bytes())
            .unwrap_or_else(|error| panic!("{name}: {error}"));
        let encoded = serde_json::to_vec(&decoded).unwrap();
        assert_contains(&name, &golden, &serde_json::from_slice(&encoded).unwrap());
    }
}
