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

/// The fields of a warning that explain nothing to the developer of an application.
const OMITTED_FIELDS: [&str; 5] = ["timestamp", "level", "app", "service", "errors"];
const NO_COMMAND_HINT: &str = "The response has no command, so the call is not answered. Respond \
    with commands, such as {\"do\": [{\"say\": \"Hello.\"}]}.";

type Fields = Map<String, Value>;

/// Removes a field, and returns its value if that is a string.
fn take(fields: &mut Fields, name: &str) -> Option<String> {
    fields.remove(name)?.as_str().map(str::to_owned)
}

/// Returns the start of the call key in a line.
fn take_key(fields: &mut Fields) -> Option<String> {
    let key = take(fields, "key")?;
    Some(key.chars().take(KEY_SHOWN).collect())
}

/// Prints a request to a TwiML application, and its document.
fn print_twiml_request(key: &str, url: &str, mut fields: Fields, journal: &Journal) {
    let request = match take(&mut fields, "form") {
        Some(form) => format!("→ POST {url} {}", parameters(&form)),
        None => format!("→ GET {url}"),
    };
    journal.add(key, &printable(&request));

    if let Some(document) = take(&mut fields, "document") {
        let document = Vec::from_iter(document.split_whitespace()).join(" ");
        journal.add(key, &format!("← {}", printable(&document)));
    }
}

/// Decodes a form, and leaves out its empty parameters.
fn parameters(form: &str) -> String {
    let pairs = url::form_urlencoded::parse(form.as_bytes());
    let given = pairs.filter(|(_, value)| !value.is_empty());
    Vec::from_iter(given.map(|(name, value)| format!("{name}={value}"))).join(" ")
}

/// Removes the control characters. Unlike [`Escaped`], it neither shortens a text nor changes its
/// quotes.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns what a developer needs to know of an event that the TwiML interpreter has received. The
/// application never sees these events.
fn twiml_events(event: &Value, response: Option<&Value>) -> Vec<String> {
    let leg = event["leg"].as_str().unwrap_or_default();
    let change = match event["event"].as_str() {
        Some("left") => format!("{leg}: the leg has ended ({})", text_of(&event["cause"])),
        Some("failed") => format!("{leg}: the leg has failed with {}", event["status"]),
        Some("answered") => format!("{leg}: the leg is answered"),
        _ => String::new(),
    };

    let notes = response.and_then(|json| json["twiml"]["notes"].as_array());
    let notes = notes.into_iter().flatten().map(text_of);
    let lines = [change].into_iter().chain(notes);
    lines.filter(|line| !line.is_empty()).collect()
}

/// Returns a string without its quotes, and any other value as JSON.
fn text_of(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Prints an event and the application's response to it.
fn print_exchange(mut fields: Fields, journal: &Journal) {
    let key = take_key(&mut fields).unwrap_or_default();
    if let Some(url) = take(&mut fields, "url") {
        return print_twiml_request(&key, &url, fields, journal);
    }

    if let Some(line) = take(&mut fields, "conversation") {
        return journal.add(&key, &printable(&line));
    }

    let kind = take(&mut fields, "event").unwrap_or_default();
    let Some(body) = take(&mut fields, "body") else {
        return journal.add(&key, &format!("→ {kind} (hidden after a secret collect)"));
    };
    let mut event: Fields = serde_json::from_str(&body).unwrap_or_default();
    let response_text = take(&mut fields, "response");
    let response_json = response_text
        .as_deref()
        .and_then(|text| text.parse::<Value>().ok());

    if fields.get("is_twiml") == Some(&Value::Bool(true)) {
        for line in twiml_events(&event.into(), response_json.as_ref()) {
            journal.add(&key, &Escaped(&line).to_string());
        }
        return;
    }

    event.retain(|name, _| !matches!(&**name, "call" | "id" | "event"));
    journal.add(&key, &format!("→ {kind} {}", Value::from(event)));

    let has_commands = response_json
        .as_ref()
        .is_some_and(|json| json["do"][0].is_object());
    let is_valid = response_json.is_some() || response_text.as_deref() == Some("");
    let response = match (response_json, response_text.as_deref()) {
        (Some(json), _) => json.to_string(),
        (None, Some("")) => "an empty response".to_owned(),
        (None, Some(text)) => Escaped(text).to_string(),
        (None, None) => "failed".to_owned(),
    };
    journal.add(&key, &format!("← {response}"));
    if kind == "incoming" && is_valid && !has_commands {
        journal.add(&key, NO_COMMAND_HINT);
    }
}

/// Returns a warning as a sentence that begins with its reason.
fn describe_warning(mut fields: Fields) -> String {
    let message = take(&mut fields, "message").unwrap_or_default();
    let mut text = match take(&mut fields, "why") {
        Some(reason) if message == "service error" => reason,
        Some(reason) => format!("{reason} ({message})"),
        None => message,
    };
    if let Some(key) = take_key(&mut fields) {
        text = format!("{key}: {text}");
    }

    fields.retain(|name, _| !OMITTED_FIELDS.contains(&&**name));
    for (name, value) in fields {
        text += &format!(" {name}={}", text_of(&value));
    }
    printable(&text)
}

fn print_line(line: &str, journal: &Journal) {
    let Ok(mut fields) = serde_json::from_str::<Fields>(line) else {
        return journal.warn(line.trim_end());
    };
    if take(&mut fields, "target").as_deref() == Some(EXCHANGE_TARGET) {
        return print_exchange(fields, journal);
    }
    // The filter for the errors of calls also lets the recovery of a service pass.
    if fields.get("message") != Some(&Value::from("service works again")) {
        journal.warn(&describe_warning(fields));
    }
}

pub(super) fn print_lines(lines: &[String], journal: &Journal) {
    for line in lines {
        print_line(line, journal);
    }
}
