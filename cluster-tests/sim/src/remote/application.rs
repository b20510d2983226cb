//! The simulated remote application, and a log that checks the events delivered to it. The
//! application is stateless: its per-call state is the list of the events that it has responded to.

use std::collections::BTreeMap;

use callring_apps::remote::task_payloads::EventDelivery;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use serde_json::{Value, json};

use super::Delivery;

/// Handled events, each with a random number that distinguishes two responses to the same event.
type HandledEvents = Vec<(String, u16)>;

/// An event as the application received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReceivedEvent {
    id: String,
    /// The event and its detail, such as `digits 3`, `signal 0` or `left caller`.
    pub(super) event: String,
    handled: HandledEvents,
}

impl ReceivedEvent {
    pub(super) fn from_json(delivery: &Value) -> Self {
        let text = |name: &str| delivery[name].as_str();
        let detail = ["digits", "signal_id", "name", "leg"]
            .into_iter()
            .find_map(text);
        let words: Vec<_> = text("event").into_iter().chain(detail).collect();
        let handled: Option<_> = serde_json::from_value(delivery["state"]["seen"].clone())
            .expect("this application wrote the state");
        Self {
            id: text("id").unwrap_or_default().to_owned(),
            event: words.join(" "),
            handled: handled.unwrap_or_default(),
        }
    }

    /// Returns the details of the events of this kind whose responses the call has applied.
    pub(super) fn details(&self, kind: &str) -> Vec<String> {
        let events = self
            .handled
            .iter()
            .filter_map(|(event, _)| event.strip_prefix(kind));
        events.map(|detail| detail.trim().to_owned()).collect()
    }

    /// Returns the handled events after a response to this one.
    pub(super) fn handled_with(&self, nonce: u16) -> HandledEvents {
        [&self.handled[..], &[(self.event.clone(), nonce)]].concat()
    }

    /// Whether this is a redelivery of `before`, or the event that follows a response to it.
    fn follows(&self, before: &Self) -> bool {
        let last = self.handled.split_last();
        self == before
            || last
                .is_some_and(|((event, _), rest)| *event == before.event && rest == before.handled)
    }
}

/// Collects DTMF, calls back a caller that hangs up, and sends an INFO to each UA that it calls.
pub(super) fn call_back(delivery: &Delivery<'_>) -> Value {
    let host = delivery.phone();
    let nonce = delivery.nonce;
    let collect = json!({"collect": {"max": 1, "first_s": 600, "leg": "caller"}});
    let greet = json!({"request": {"method": "INFO", "body": "hello"}});
    match delivery.event {
        "incoming caller" => json!([{"answer": {}}, collect]),
        "answered caller" => json!([greet, collect]),
        "left caller" => json!([{"timer": {"back": nonce % 6}}]),
        "timer back" => json!([{"dial": {"as": "back", "to": [format!("sip:back@{host}")]}}]),
        "answered back" => json!([greet]),
        "done back" => json!([{"hangup": {}}]),
        event if event.starts_with("digits") => json!([collect]),
        _ => json!([]),
    }
}

/// The log of delivered events.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    by_id: BTreeMap<String, ReceivedEvent>,
    /// The latest event of each call, and its delivery time.
    pub(super) last: BTreeMap<CallId, (ReceivedEvent, Instant)>,
}

impl EventLog {
    /// Records an event and describes the violation, if any. From `linear_from` on, each call must
    /// have a single history.
    pub(super) fn record(
        &mut self,
        key: CallId,
        delivery: &EventDelivery,
        received: &ReceivedEvent,
        linear_from: Instant,
        now: Instant,
    ) -> Option<String> {
        let same = self.by_id.insert(received.id.clone(), received.clone());
        let before = self.last.insert(key, (received.clone(), now));
        if delivery.n as usize != received.handled.len() + 1 {
            return Some(format!("event {} is {received:?}", delivery.n));
        }
        if let Some(same) = same.filter(|same| same != received) {
            return Some(format!("one id for {same:?} and {received:?}"));
        }

        let (before, _) =
            before.filter(|(before, at)| *at >= linear_from && !received.follows(before))?;
        Some(format!("{received:?} comes after {before:?}"))
    }
}
