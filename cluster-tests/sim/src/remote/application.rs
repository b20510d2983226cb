//! The application of these runs: a function without memory, whose state is the list of all that it
//! has answered. Beside it, who listens to its questions. Knows neither nodes nor phones.

use std::collections::BTreeMap;

use callring_apps::remote::errands::Question;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use serde_json::{Value, json};

/// Events, each with a number that was drawn for the answer: two answers to one event differ.
type Seen = Vec<(String, u16)>;

/// A question as it was heard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Heard {
    id: String,
    /// `digits 3`, `signal 0`, `left caller`.
    pub(super) event: String,
    seen: Seen,
}

impl Heard {
    pub(super) fn of(question: &Value) -> Self {
        let text = |name: &str| question[name].as_str();
        let detail = ["digits", "signal_id", "name", "leg"]
            .into_iter()
            .find_map(text);
        let words: Vec<_> = text("event").into_iter().chain(detail).collect();
        Self {
            id: text("id").unwrap_or_default().to_owned(),
            event: words.join(" "),
            seen: serde_json::from_value(question["state"]["seen"].clone()).unwrap_or_default(),
        }
    }

    /// What the events of one kind have said whose answers were taken.
    pub(super) fn all(&self, kind: &str) -> Vec<String> {
        let events = self
            .seen
            .iter()
            .filter_map(|(event, _)| event.strip_prefix(kind));
        events.map(|detail| detail.trim().to_owned()).collect()
    }

    /// Whether it is `before` once more, or what comes of an answer to that.
    fn follows(&self, before: &Self) -> bool {
        let last = self.seen.split_last();
        self == before
            || last.is_some_and(|((event, _), rest)| *event == before.event && rest == before.seen)
    }
}

/// It collects keys, calls back who has left, and greets whom it has called by an INFO.
pub(super) fn answer(question: &Value, heard: &Heard, drawn: u16) -> String {
    let phone = [&question["state"]["phone"], &question["from"]];
    let phone = phone
        .into_iter()
        .find_map(Value::as_str)
        .unwrap_or_default();
    let host = phone.rsplit('@').next().unwrap_or_default();
    let collect = json!({"collect": {"max": 1, "first_s": 600, "leg": "caller"}});
    let greet = json!({"request": {"method": "INFO", "body": "hello"}});
    let commands = match heard.event.as_str() {
        "incoming caller" => json!([{"answer": {}}, collect]),
        "answered caller" => json!([greet, collect]),
        "left caller" => json!([{"timer": {"back": drawn % 6}}]),
        "timer back" => json!([{"dial": {"as": "back", "to": [format!("sip:back@{host}")]}}]),
        "answered back" => json!([greet]),
        "done back" => json!([{"hangup": {}}]),
        event if event.starts_with("digits") => json!([collect]),
        _ => json!([]),
    };
    let mut seen = heard.seen.clone();
    seen.push((heard.event.clone(), drawn));
    json!({"state": {"phone": phone, "seen": seen}, "do": commands}).to_string()
}

/// What has been asked.
#[derive(Debug, Default)]
pub(super) struct Minutes {
    by_id: BTreeMap<String, Heard>,
    /// The newest question of each call, and when it was asked.
    pub(super) last: BTreeMap<CallId, (Heard, Instant)>,
}

impl Minutes {
    /// Takes a question down, and says what is wrong with it. From `whole` on a call has one
    /// history.
    pub(super) fn note(
        &mut self,
        key: CallId,
        (question, heard): (&Question, &Heard),
        whole: Instant,
        now: Instant,
    ) -> Option<String> {
        let same = self.by_id.insert(heard.id.clone(), heard.clone());
        let before = self.last.insert(key, (heard.clone(), now));
        if question.n as usize != heard.seen.len() + 1 {
            return Some(format!("event {} is {heard:?}", question.n));
        }
        if let Some(same) = same.filter(|same| same != heard) {
            return Some(format!("one id for {same:?} and {heard:?}"));
        }
        let (before, _) = before.filter(|(before, at)| *at >= whole && !heard.follows(before))?;
        Some(format!("{heard:?} comes after {before:?}"))
    }
}
