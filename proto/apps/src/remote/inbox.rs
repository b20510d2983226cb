//! The bounded, ordered queue of events that await delivery to the application, with deduplication
//! of signals and DTMF digits.
//!
//! Digits are queued individually. Whether a digit belongs to a `collect` is decided only when it
//! reaches the front, after the application has responded to all earlier events. A caller can
//! therefore type ahead of a slow or unreachable application.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::events::{PartyNumber, StoredEvent};
use super::signal_ids::{ID_TTL, SignalHashes};
use crate::common::Ms;
use crate::media::commands::DigitMark;

/// The number of events, including the one in flight, at which events from outside the call
/// (signals, requests and digits) are rejected.
const WAITING_MAX: usize = 32;
/// The corresponding limit in bytes.
const BYTES_MAX: usize = 16 * 1024;
/// The queue length at which the application's commands are rejected, as they could add more
/// events.
const FLOODED_LEN: usize = 96;
/// How many signal IDs are remembered in full.
const IDS_MAX: usize = 32;
/// How many DTMF events are remembered, to detect duplicates.
const MARKS_MAX: usize = 64;

/// A queued item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InboxEntry {
    Event(StoredEvent),
    /// A DTMF digit, with the event to deliver if no `collect` consumes it.
    Digit(PartyNumber, char, Option<StoredEvent>),
    /// The timeout of a `collect` has expired, or its speech has a result.
    CollectEnded(PartyNumber),
    /// The application's timer with this name has fired.
    Timer(String),
    /// The party has ended.
    PartyEnded(PartyNumber),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Inbox {
    waiting: VecDeque<InboxEntry>,
    /// The IDs of the latest signals, each with its time of arrival.
    ids: Vec<(String, Ms)>,
    /// The identifiers of the latest DTMF events, by which duplicates are detected.
    marks: VecDeque<DigitMark>,
    /// The IDs before those in `ids`. They are stored in the state's extension.
    #[serde(skip)]
    pub(crate) older_ids: SignalHashes,
}

impl InboxEntry {
    fn bytes(&self) -> usize {
        match self {
            Self::Event(event) | Self::Digit(_, _, Some(event)) => event.fields.len(),
            _ => 0,
        }
    }
}

impl Inbox {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_flooded(&self) -> bool {
        self.len() >= FLOODED_LEN
    }

    /// Queues an event that the call itself caused. This is never rejected.
    pub(super) fn push(&mut self, entry: InboxEntry) {
        self.waiting.push_back(entry);
    }

    /// Queues an external event. Returns false if the queue is full.
    pub(super) fn try_push(&mut self, entry: InboxEntry) -> bool {
        let bytes: usize = self
            .waiting
            .iter()
            .chain([&entry])
            .map(InboxEntry::bytes)
            .sum();
        // The event in flight counts as one more.
        if self.len() + 1 >= WAITING_MAX || bytes > BYTES_MAX {
            return false;
        }

        self.waiting.push_back(entry);
        true
    }

    /// Like [`Inbox::try_push`], but a repeated `id` is accepted without being queued again.
    pub(super) fn try_push_once(&mut self, id: &str, entry: InboxEntry, now: Ms) -> bool {
        self.ids.retain(|(_, arrived_at)| now < arrived_at + ID_TTL);
        self.older_ids.expire(now);

        if self.has_seen(id) {
            return true;
        }
        if !self.older_ids.has_room(now) || !self.try_push(entry) {
            return false;
        }

        self.ids.push((id.to_owned(), now));
        if self.ids.len() > IDS_MAX {
            let (oldest, arrived_at) = self.ids.remove(0);
            self.older_ids.push(&oldest, arrived_at);
        }
        true
    }

    /// Returns whether a signal with this ID has been queued recently.
    pub(super) fn has_seen(&self, id: &str) -> bool {
        self.ids.iter().any(|(known, _)| known == id) || self.older_ids.contains(id)
    }

    /// Returns the queued events of this kind.
    pub(super) fn events(&self, kind: &str) -> impl Iterator<Item = &StoredEvent> {
        self.waiting.iter().filter_map(move |entry| match entry {
            InboxEntry::Event(event) if event.kind() == kind => Some(event),
            _ => None,
        })
    }

    pub(super) fn pop(&mut self) -> Option<InboxEntry> {
        self.waiting.pop_front()
    }

    /// Removes the entries that equal `entry`.
    pub(super) fn withdraw(&mut self, entry: &InboxEntry) {
        self.withdraw_if(|queued| queued == entry);
    }

    pub(super) fn withdraw_if(&mut self, matches: impl Fn(&InboxEntry) -> bool) {
        self.waiting.retain(|queued| !matches(queued));
    }

    /// Records a DTMF event. Returns false if it is a duplicate.
    pub(super) fn record_digit(&mut self, mark: DigitMark) -> bool {
        let is_new = !self.marks.contains(&mark);
        if is_new {
            self.marks.push_back(mark);
        }
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_front();
        }
        is_new
    }

    pub(super) fn last_digit(&self) -> Option<DigitMark> {
        self.marks.back().copied()
    }
}
