//! Streams an application's events and its responses to watchers, as server-sent events. A slow
//! watcher misses events, and never delays a call. Application state, transcripts and secret digits
//! are never included.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use callring_proto::base::ids::CallId;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc::{self, WeakSender};

use crate::RemoteApp;
use crate::RemoteApps;
use crate::cluster_sync::SyncMessage;
use crate::locked;

/// The maximum number of watchers per application and member, and the most events queued for each.
const WATCHERS_MAX: usize = 32;
const EVENTS_MAX: usize = 1_024;

/// The watchers that are connected to this member.
#[derive(Default)]
pub(crate) struct Watchers(Mutex<Vec<WeakSender<Bytes>>>);

impl Watchers {
    fn all(&self) -> MutexGuard<'_, Vec<WeakSender<Bytes>>> {
        let mut all = locked(&self.0);
        all.retain(|sender| sender.strong_count() > 0);
        all
    }

    pub(crate) fn count(&self) -> usize {
        self.all().len()
    }

    pub(crate) fn broadcast(&self, text: &Bytes) {
        for watcher in self.all().iter().filter_map(WeakSender::upgrade) {
            let _ = watcher.try_send(text.clone());
        }
    }
}

impl RemoteApps {
    /// Subscribes to the events of all members' calls for as long as the sender is kept. Returns
    /// `None` if there are too many watchers.
    pub fn watch(&self, app: &RemoteApp) -> Option<(mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>)> {
        let mut all = app.watchers.all();
        if all.len() >= WATCHERS_MAX {
            return None;
        }

        let (sender, events) = mpsc::channel(EVENTS_MAX);
        all.push(sender.downgrade());
        self.cluster_sync.changed.notify_one();
        Some((sender, events))
    }

    pub(crate) fn publish(
        &self,
        app: &RemoteApp,
        call: CallId,
        delivery: &EventDelivery,
        outcome: &DeliveryOutcome,
    ) {
        let members: Vec<_> = locked(&app.advertisements)
            .iter()
            .filter(|(_, advertisement)| advertisement.has_watchers)
            .map(|(member, _)| *member)
            .collect();

        let secret_digits = match app.twiml {
            Some(_) => SecretDigits::All,
            None => SecretDigits::Marked,
        };
        if (!members.is_empty() || app.watchers.count() > 0)
            && let Some(data) = redacted_event(delivery, outcome, secret_digits)
        {
            let data = data.to_string();
            let text = format!(
                "id: {call}/{}\ndata: {}\n\n",
                delivery.n,
                app.without_passwords(&data)
            );
            app.watchers.broadcast(&text.clone().into());

            let message = SyncMessage::WatchedEvent {
                app: delivery.app.clone(),
                text,
            };
            for member in members {
                self.cluster_sync.send(member, &message);
            }
        }
    }
}

/// Which of an application's digits are secret.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SecretDigits {
    /// Those of a call in which a `collect` has had `secret`.
    Marked,
    /// TwiML cannot mark a `Gather` as secret, so any digit may be.
    All,
}

/// Returns an event with the commands of its response, as watchers get it. Returns `None` if the
/// event has not been delivered yet.
fn redacted_event(
    delivery: &EventDelivery,
    outcome: &DeliveryOutcome,
    secret_digits: SecretDigits,
) -> Option<Value> {
    let mut response: Map<String, Value> = match outcome {
        DeliveryOutcome::Answered(text) => {
            serde_json::from_slice(text.as_bytes()).unwrap_or_default()
        }
        DeliveryOutcome::Bug(_) => Map::new(),
        DeliveryOutcome::Later(_) | DeliveryOutcome::Overloaded => return None,
    };
    let mut event: Map<String, Value> = serde_json::from_slice(delivery.body.as_bytes()).ok()?;
    let commands = response.remove("do").map(serde_json::from_value);
    let mut commands: Vec<Map<String, Value>> = commands.and_then(Result::ok).unwrap_or_default();

    event.remove("state");
    event.remove("text");
    event.remove("handoff");
    if delivery.secret {
        const SAFE_FIELDS: [&str; 10] = [
            "call", "n", "id", "event", "leg", "legs", "bridged", "why", "status", "cause",
        ];
        event.retain(|name, _| SAFE_FIELDS.contains(&name.as_str()));
    }
    if delivery.secret || secret_digits == SecretDigits::All {
        event.remove("digits");
        // Command arguments may contain the secret digits too.
        for command in &mut commands {
            command.remove("leg");
            command.values_mut().for_each(|value| *value = json!({}));
        }
    }

    event.insert("do".into(), json!(commands));
    Some(event.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_of_a_twiml_application_are_hidden() {
        let delivery = EventDelivery {
            app: "shop".to_owned(),
            n: 2,
            id: "1".to_owned(),
            event: "digits".to_owned(),
            tries: 0,
            state_version: None,
            secret: false,
            body: json!({"event": "digits", "digits": "4111"}).to_string(),
            span_ms: 0,
        };
        let response = json!({"do": [{"say": "You entered 4111."}]});
        let outcome = DeliveryOutcome::Answered(response.to_string());

        let shown = |secret_digits| redacted_event(&delivery, &outcome, secret_digits).unwrap();
        assert_eq!(shown(SecretDigits::Marked)["digits"], "4111");
        assert_eq!(
            shown(SecretDigits::All),
            json!({"event": "digits", "do": [{"say": {}}]})
        );
    }
}
