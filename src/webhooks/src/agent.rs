//! The built-in *agent*, which responds to the events of an application that has `stream`,
//! `conference` or `queue`, and no `url`.
//!
//! With `stream`, it connects each call's audio to a bot, and hangs up when the bot closes the
//! stream. With `conference`, the module `conference` gets each event first. With `queue`, the
//! module `queue` gets all events. The responses are the JSON that a webhook would send. A failure
//! is returned as [`DeliveryOutcome::Bug`], which makes the call run its `fallback`.

use std::sync::Weak;

use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use callring_proto::base::ids::CallId;
use callring_runtime::util::wall;
use serde_json::Value;

use crate::RemoteApp;
use crate::RemoteApps;
use crate::conference::RoomResponse;

/// The default `fallback` commands of an application that the agent or the TwiML interpreter
/// serves.
pub(crate) const FALLBACK: &str = r#"[{"reject":{"status":503}},{"hangup":{}}]"#;

pub(crate) async fn respond(
    apps: &RemoteApps,
    app: &RemoteApp,
    call: CallId,
    delivery: &EventDelivery,
) -> DeliveryOutcome {
    // A call for a bot fails before it is answered if no member could host its stream.
    if delivery.event == "incoming"
        && app.config.room.is_none()
        && app.config.queue.is_none()
        && let Some(capacity) = apps.stream_capacity.get().and_then(Weak::upgrade)
        && let Err(error) = capacity.check(app, call).await
    {
        return DeliveryOutcome::Bug(error);
    }

    let event: Value = match serde_json::from_str(&delivery.body) {
        Ok(event) => event,
        Err(error) => return DeliveryOutcome::Bug(format!("the event is not JSON: {error}")),
    };
    if let Some(queue) = &app.config.queue {
        return DeliveryOutcome::Answered(queue.responder.respond(&event).to_string());
    }

    // The agent dials no second leg. If there is one, the `fallback` commands have dialled it, and
    // the agent does not interfere.
    let has_one_leg = event["legs"]
        .as_object()
        .is_some_and(|legs| legs.len() == 1);

    if let Some(room) = &app.config.room {
        match room.respond(&event, &app.pins, wall().as_secs()) {
            RoomResponse::Json(response) => return DeliveryOutcome::Answered(response.to_string()),
            RoomResponse::Failed(error) => return DeliveryOutcome::Bug(error),
            RoomResponse::Unhandled => {}
        }
    }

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
