//! Events and their answers for who watches, as server-sent events. Who reads too slowly misses
//! some; no call waits for it. Never has a state, nor secret digits.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc::{self, WeakSender};

use super::members::Note;
use super::{Application, Exchange, locked};
use crate::apps::remote::errands::{Question, Verdict};

/// Watchers of one application at one member, and events that wait for one.
const WATCHERS_MAX: usize = 32;
const EVENTS_MAX: usize = 1_024;

/// Those at this member.
#[derive(Default)]
pub(super) struct Watchers(Mutex<Vec<WeakSender<Bytes>>>);

impl Watchers {
    fn all(&self) -> MutexGuard<'_, Vec<WeakSender<Bytes>>> {
        let mut all = locked(&self.0);
        all.retain(|one| one.strong_count() > 0);
        all
    }

    pub(super) fn count(&self) -> usize {
        self.all().len()
    }

    pub(super) fn show(&self, text: &Bytes) {
        for watcher in self.all().iter().filter_map(WeakSender::upgrade) {
            let _ = watcher.try_send(text.clone());
        }
    }
}

impl Exchange {
    /// The events of all members' calls, for as long as the sender is kept; none if too many watch.
    pub(crate) fn watch(
        &self,
        app: &Application,
    ) -> Option<(mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>)> {
        let mut all = app.watchers.all();
        if all.len() >= WATCHERS_MAX {
            return None;
        }
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        all.push(sender.downgrade());
        self.members.changed.notify_one();
        Some((sender, events))
    }

    pub(super) fn show(
        &self,
        app: &Application,
        call: CallId,
        question: &Question,
        verdict: &Verdict,
    ) {
        let heard = locked(&app.heard);
        let watched = heard.iter().filter(|(_, (_, watched))| *watched);
        let members: Vec<_> = watched.map(|(member, _)| *member).collect();
        drop(heard);
        if (!members.is_empty() || app.watchers.count() > 0)
            && let Some(data) = data(question, verdict)
        {
            let text = format!("id: {call}/{}\ndata: {data}\n\n", question.n);
            app.watchers.show(&text.clone().into());
            let note = Note::Seen(question.app.clone(), text);
            for member in members {
                self.members.send(member, &note);
            }
        }
    }
}

fn data(question: &Question, verdict: &Verdict) -> Option<Value> {
    let mut answer: Map<String, Value> = match verdict {
        Verdict::Answered(text) => serde_json::from_slice(text.as_bytes()).unwrap_or_default(),
        Verdict::Bug(_) => Map::new(),
        Verdict::Later(_) | Verdict::Overloaded => return None,
    };
    let mut event: Map<String, Value> = serde_json::from_slice(question.body.as_bytes()).ok()?;
    let commands = answer.remove("do").map(serde_json::from_value);
    let mut commands: Vec<Map<String, Value>> = commands.and_then(Result::ok).unwrap_or_default();
    event.remove("state");
    if question.secret {
        // What is done about them may have them in it.
        const HARMLESS: [&str; 9] = [
            "call", "n", "id", "event", "leg", "legs", "why", "status", "cause",
        ];
        event.retain(|name, _| HARMLESS.contains(&name.as_str()));
        for command in &mut commands {
            command.remove("leg");
            command.values_mut().for_each(|value| *value = json!({}));
        }
    }
    event.insert("do".into(), json!(commands));
    Some(event.into())
}
