//! The audio of a call at one moment, in the terms of the client libraries' test doubles.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::media_commands::{StreamSpec, Tracks};
use serde_json::{Value, json};

/// A leg appears under its name, its bot or unnamed stream as `bot:LEG#ID`, and a listener as
/// `listener:LEG:NAME#ID`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Audio {
    /// The sources of each receiver that has any.
    pub(super) hears: BTreeMap<String, BTreeSet<String>>,
    /// The legs that get a prompt.
    pub(super) prompted: BTreeSet<String>,
    /// Whether the recording of each recorded room is paused.
    pub(super) room_recordings: BTreeMap<String, bool>,
}

impl Audio {
    pub(super) fn send(&mut self, source: &str, receiver: &str) {
        let sources = self.hears.entry(receiver.into()).or_default();
        sources.insert(source.into());
    }

    /// Adds a listener of a leg whose own sources are complete.
    pub(super) fn listen(&mut self, listener: &str, leg: &str, tracks: Tracks) {
        let [inbound, outbound] = tracks.flags();
        let received = self.hears.get(leg).filter(|_| outbound).cloned();
        let own = inbound.then(|| leg.to_owned());
        for source in received.into_iter().flatten().chain(own) {
            self.send(&source, listener);
        }
    }

    /// Returns the properties that a test double must have.
    pub(super) fn to_json(&self) -> Value {
        let plain = |name: &String| name.split('#').next().unwrap().to_owned();
        let hears = self.hears.iter().map(|(receiver, sources)| {
            let sources = BTreeSet::from_iter(sources.iter().map(plain));
            (plain(receiver), json!(sources))
        });
        let state = |is_paused: bool| if is_paused { "paused" } else { "running" };
        let rooms = self.room_recordings.iter();
        let rooms = rooms.map(|(name, is_paused)| (name.clone(), state(*is_paused)));
        json!({"hears": Value::from_iter(hears), "room_recordings": Value::from_iter(rooms)})
    }
}

/// Identifies a stream by the URL and the parameter `p` of its command.
pub(super) fn stream_id(arguments: &Value) -> String {
    let parameter = arguments["parameters"]["p"].as_str().unwrap_or_default();
    format!("{}{parameter}", arguments["url"].as_str().unwrap())
}

/// Like [`stream_id`], from what a host gets.
pub(super) fn spec_id(spec: &StreamSpec) -> String {
    stream_id(&json!({"url": spec.urls[0], "parameters": spec.parameters}))
}
