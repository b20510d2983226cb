//! Connects the delivery of events with what the node knows of their calls: it adds the audio
//! quality to `over`, and each response to the call's timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::millis;
use callring_proto::io::CallEvent;
use callring_runtime::quality::{CallFacts, QualityLedger};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::RemoteApp;

/// The commands of one response that the timeline names.
const COMMANDS_MAX: usize = 16;
/// No command has a longer name.
const NAME_BYTES_MAX: usize = 16;

/// A response without the state and the arguments, which may contain secret digits.
#[derive(Default, Deserialize)]
struct ResponseOutline {
    #[serde(rename = "do", default)]
    commands: Vec<BTreeMap<String, IgnoredAny>>,
}

/// Adds the field `quality` to the body of an `over` event, if audio has passed an engine.
pub(crate) fn add_quality(body: &mut String, call: CallId, ledger: &QualityLedger) {
    let event: Value = serde_json::from_str(body).unwrap_or_default();
    let mut legs = event["cdr"]["legs"].as_array().into_iter().flatten();
    let facts = CallFacts {
        is_answered: legs.any(|leg| !leg["answered_ms"].is_null()),
        ..CallFacts::default()
    };

    let quality = ledger.report(call, facts);
    if !quality.is_empty() && body.pop() == Some('}') {
        *body += &format!(r#","quality":{}}}"#, json!(quality));
    }
}

/// Adds a response to the call's timeline. A TwiML application's requests are added as notes.
pub(crate) fn add_response(
    app: &RemoteApp,
    call: CallId,
    delivery: &EventDelivery,
    outcome: &DeliveryOutcome,
    took: Duration,
) {
    if let (DeliveryOutcome::Answered(response), None) = (outcome, &app.twiml) {
        let event = CallEvent::Webhook {
            event: delivery.event.clone(),
            commands: command_names(response),
            took_ms: millis(took),
        };
        app.errors.timelines().add(call, event);
    }
}

fn command_names(response: &str) -> Vec<String> {
    let outline: ResponseOutline = serde_json::from_str(response).unwrap_or_default();
    let is_command = |name: &String| {
        let is_word = name.bytes().all(|byte| byte.is_ascii_lowercase());
        is_word && name.len() <= NAME_BYTES_MAX && name != "leg"
    };

    let names = outline.commands.into_iter().flat_map(BTreeMap::into_keys);
    names.filter(is_command).take(COMMANDS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_commands_are_kept() {
        let commands = json!([{"say": "4111", "leg": "caller"}, {"4111": 1}, {"hangup": {}}]);
        let response = json!({"state": "4111", "do": commands}).to_string();
        assert_eq!(command_names(&response), ["say", "hangup"]);
        assert_eq!(command_names("<html>"), [""; 0]);
    }
}
