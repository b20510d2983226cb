//! Responds to the events of an application that has `stream` and no `url`. It connects each call
//! to a bot, and hangs up when the bot closes the stream.

use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use serde_json::Value;

/// The default `fallback` of such an application.
pub(super) const FALLBACK: &str = r#"[{"hangup":{}}]"#;

pub(super) fn respond(delivery: &EventDelivery) -> DeliveryOutcome {
    let event: Value = serde_json::from_str(&delivery.body).unwrap_or_default();
    // Only the fallback adds a second leg.
    let has_one_leg = event["legs"]
        .as_object()
        .is_some_and(|legs| legs.len() == 1);
    let response = match &*delivery.event {
        "streamed" if let Some(error) = event["error"].as_str() => {
            return DeliveryOutcome::Bug(error.to_owned());
        }
        "incoming" | "answered" if has_one_leg => r#"{"do":[{"stream":{}}]}"#,
        "streamed" | "played" | "recorded" | "digits" | "done" | "failed" | "left"
            if has_one_leg =>
        {
            r#"{"do":[{"hangup":{}}]}"#
        }
        _ => "{}",
    };
    DeliveryOutcome::Answered(response.to_owned())
}
