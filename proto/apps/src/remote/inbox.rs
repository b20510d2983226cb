//! What has happened to a call and has not been put to its application, in order; and what it has
//! heard already. Must not know what an event means.
//!
//! Keys wait here as keys. Whether they are collected is decided when their turn comes, by the
//! answers before them: so a caller may type ahead of an application that is slow, or away.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Ms;
use super::events::Written;
use crate::sound::KeyMark;

/// Events that wait, the one that is asked included, before those from outside are refused.
const WAITING_MAX: usize = 32;
/// The same in bytes.
const BYTES_MAX: usize = 16 * 1024;
/// Events that wait before an application may cause no more of them.
const FLOOD: usize = 96;
/// Ids of signals that are known, and for how long.
const IDS_MAX: usize = 32;
const ID_KEPT: Ms = 60_000;
const MARKS_MAX: usize = 64;

/// What waits. Numbers are those of parties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Entry {
    Event(Written),
    /// With what is told if nobody collects it.
    Key(u32, char, Option<Written>),
    /// No key has come in time.
    Late(u32),
    Timer(String),
    Gone(u32),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Inbox {
    waiting: VecDeque<Entry>,
    ids: Vec<(String, Ms)>,
    marks: VecDeque<KeyMark>,
}

impl Entry {
    fn bytes(&self) -> usize {
        match self {
            Self::Event(event) | Self::Key(_, _, Some(event)) => event.fields.len(),
            _ => 0,
        }
    }
}

impl Inbox {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_flooded(&self) -> bool {
        self.len() >= FLOOD
    }

    /// What the call itself has brought about always has room.
    pub(super) fn push(&mut self, entry: Entry) {
        self.waiting.push_back(entry);
    }

    /// Whether there was room for what comes from outside.
    pub(super) fn offer(&mut self, entry: Entry) -> bool {
        let bytes: usize = self.waiting.iter().chain([&entry]).map(Entry::bytes).sum();
        let room = self.len() + 1 < WAITING_MAX && bytes <= BYTES_MAX;
        self.waiting.extend(room.then_some(entry));
        room
    }

    /// As [`Inbox::offer`], but the same `id` is taken once.
    pub(super) fn offer_once(&mut self, id: &str, entry: Entry, now: Ms) -> bool {
        self.ids.retain(|(_, at)| now < at + ID_KEPT);
        if self.knows(id) {
            return true;
        }
        let room = self.ids.len() < IDS_MAX && self.offer(entry);
        self.ids.extend(room.then(|| (id.to_owned(), now)));
        room
    }

    pub(super) fn knows(&self, id: &str) -> bool {
        self.ids.iter().any(|(known, _)| known == id)
    }

    pub(super) fn pop(&mut self) -> Option<Entry> {
        self.waiting.pop_front()
    }

    pub(super) fn withdraw(&mut self, entry: &Entry) {
        self.waiting.retain(|one| one != entry);
    }

    /// Whether this press of a key is news; it is none from now on.
    pub(super) fn note_key(&mut self, mark: KeyMark) -> bool {
        let is_news = !self.marks.contains(&mark);
        self.marks.extend(is_news.then_some(mark));
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_front();
        }
        is_news
    }

    pub(super) fn last_key(&self) -> Option<KeyMark> {
        self.marks.back().copied()
    }
}
