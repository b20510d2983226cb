//! Prints the events, responses and warnings in the lines of a node's JSON log.
//!
//! The nodes log each *exchange*, which is an event that they send to the application together with
//! its response. Any other line that they log is shown as a warning.

use callring_proto::base::escape::Escaped;
use callring_webhooks::EXCHANGE_TARGET;
use serde_json::{Map, Value};

use super::journal::Journal;

/// The characters of a call key that are shown.
const KEY_SHOWN: usize = 8;

type Fields = Map<String, Value>;

/// Removes a field, and returns its value if that is a string.
fn take(fields: &mut Fields, name: &str) -> Option<String> {
    fields.remove(name)?.as_str().map(str::to_owned)
}

/// Prints an event and the application's response to it.
fn print_exchange(mut fields: Fields, journal: &Journal) {
    let mut key = take(&mut fields, "key").unwrap_or_default();
    key.truncate(KEY_SHOWN);
    let kind = take(&mut fields, "event").unwrap_or_default();
    let Some(body) = take(&mut fields, "body") else {
        return journal.add(&key, &format!("→ {kind} (hidden after a secret collect)"));
    };

    let response_text = take(&mut fields, "response");
    let response_json = response_text
        .as_deref()
        .and_then(|text| text.parse::<Value>().ok());

    // For a TwiML application, the node itself produces the response. Only its notes are shown.
    if let Some(json) = &response_json
        && let Some(notes) = json["twiml"]["notes"].as_array()
    {
        for note in notes.iter().filter_map(Value::as_str) {
            journal.add(&key, &Escaped(note).to_string());
        }
        return;
    }

    let mut event: Fields = serde_json::from_str(&body).unwrap_or_default();
    event.retain(|name, _| !matches!(&**name, "call" | "id" | "event"));
    journal.add(&key, &format!("→ {kind} {}", Value::from(event)));

    let response = if let Some(json) = response_json {
        json.to_string()
    } else if let Some(text) = &response_text {
        Escaped(text).to_string()
    } else {
        "failed".to_owned()
    };
    journal.add(&key, &format!("← {response}"));
}

fn print_line(line: &str, journal: &Journal) {
    let Ok(mut fields) = serde_json::from_str::<Fields>(line) else {
        return journal.warn(line.trim_end());
    };
    if take(&mut fields, "target").as_deref() == Some(EXCHANGE_TARGET) {
        return print_exchange(fields, journal);
    }

    fields.retain(|name, _| !matches!(&**name, "timestamp" | "level"));
    let message = take(&mut fields, "message").unwrap_or_default();
    journal.warn(&format!("{message} {}", Value::from(fields)));
}

pub(super) fn print_lines(lines: &[String], journal: &Journal) {
    for line in lines {
        print_line(line, journal);
    }
}
