//! The fuzz target: runs a document, and then the events that the bytes after a NUL select.

use callring_twiml::{Interpreter, Reply, Settings, Target};
use serde_json::{Value, json};

pub(crate) fn settings() -> Settings {
    let target = |path| Target {
        url: format!("https://app.example/{path}"),
        is_get: false,
    };
    Settings {
        voice: target("voice"),
        fallback: Some(target("sorry")),
        has_storage: true,
        domain: Some("a".into()),
        ..Settings::default()
    }
}

/// Handles an event of a call with this state. Each request gets `document`.
pub(crate) fn respond(mut event: Value, state: &Value, document: &[u8]) -> Result<Value, String> {
    (event["call"], event["state"]) = (json!("0".repeat(32)), state.clone());
    if event["id"].is_null() {
        event["id"] = json!("1".repeat(32));
    }

    let settings = settings();
    let mut interpreter = Interpreter::new(&settings, &|_| 7, &event, 1_000);
    if interpreter.request().is_some() {
        interpreter.on_reply(
            Ok(Reply {
                status: 200,
                body: document.to_vec(),
                ..Reply::default()
            }),
            1_000,
        );
    }
    interpreter
        .finish()
        .map(|text| text.parse().expect("the response is JSON"))
}

/// Handles `incoming` and the timer that requests the first document.
pub(crate) fn first_response(document: &[u8]) -> Result<Value, String> {
    let state = respond(incoming(), &json!({}), document)?["state"].take();
    let timer = json!({"event": "timer", "name": "caller", "legs": {"caller": "ringing"}});
    respond(timer, &state, document)
}

pub(crate) fn incoming() -> Value {
    json!({"event": "incoming", "from": "sip:+4930@a", "to": "sip:1@b", "uri": "sip:1@b", "legs": {"caller": "ringing"}})
}

fn event_of(byte: u8) -> Value {
    const KINDS: [&str; 16] = [
        "timer",
        "played",
        "digits",
        "recorded",
        "answered",
        "ringing",
        "failed",
        "left",
        "streamed",
        "done",
        "conference_joined",
        "conference_started",
        "conference_left",
        "conference_ended",
        "shared",
        "signal",
    ];
    let (leg, other) = (
        ["caller", "dialled1", "dialled2", "caller"][usize::from(byte >> 4 & 3)],
        byte >> 6,
    );
    let form = [
        ["Twiml", "<Response><Say>a</Say></Response>"],
        ["Status", "completed"],
        ["Hold", "true"],
        ["Url", "https://a/"],
    ];
    let digits = ["", "1", "*", "12"][usize::from(other)];
    let note = json!({"target": {"url": "https://a/"}, "call_sid": "CA1"}).to_string();

    // The events of queues replace those of rooms in the bytes that repeat the leg `caller`.
    let kind = KINDS[usize::from(byte & 15)];
    let (kind, leg, reason) = match (byte >> 4 & 3, kind) {
        (3, "conference_joined") => ("queued", leg, ""),
        (3, "conference_started") => ("dequeued", leg, "connected"),
        (3, "conference_left") => (
            "dequeued",
            leg,
            ["full", "stopped", "left", "joined"][usize::from(other)],
        ),
        (3, "answered" | "left") => (kind, "agent", ""),
        _ => (kind, leg, "time"),
    };
    json!({
        "event": kind, "leg": leg, "name": leg, "digits": digits, "why": reason,
        "note": (other > 1).then_some(note),
        "body": {"twilio": {"leg": leg, "form": [form[usize::from(other)]]}},
        "legs": {"caller": "up", "dialled1": "up", "dialled2": "dialing"},
    })
}

/// No input may panic, or produce a command that a call rejects.
pub(crate) fn run(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0);
    let (document, mut state) = (parts.next().unwrap_or_default(), json!({}));
    let events = parts.flatten().take(32).copied().map(event_of);
    for event in [incoming(), event_of(0)].into_iter().chain(events) {
        match respond(event, &state, document) {
            Ok(mut response) => {
                let commands = response["do"].to_string();
                callring_apps::remote::check_commands(&commands)
                    .unwrap_or_else(|error| panic!("{error}: {commands}"));
                state = response["state"].take();
            }
            Err(reason) => assert!(!reason.starts_with("invalid state"), "{reason}"),
        }
    }
}
