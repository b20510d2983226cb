//! The unit in which the history stores a timeline. A call has one part if it is short, and a
//! further one for each later change.

use std::sync::Arc;

use callring_proto::base::ids::CallId;
use callring_proto::io::CallEvent;
use serde::{Deserialize, Serialize};

use crate::trace::entry::{End, Entry, EntryKind};

/// Consecutive entries of one call. Its JSON is a stored format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Part {
    key: CallId,
    member: Arc<str>,
    boot: u32,
    /// The time, the serial number and the content of each entry.
    entries: Vec<(u64, u64, EntryKind)>,
}

impl Part {
    /// Creates an empty part for the call of `entry`.
    pub(super) fn for_call_of(entry: &Entry) -> Self {
        Self {
            key: entry.key,
            member: entry.member.clone(),
            boot: entry.boot,
            entries: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.entries.push((entry.at_us, entry.serial, entry.what));
    }

    pub(super) const fn position(&self) -> u64 {
        self.key.position
    }

    pub(super) const fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the call's end and its time, if that is the last entry.
    pub(super) fn end(&self) -> Option<(u64, &End)> {
        match self.entries.last()? {
            (at_us, _, EntryKind::End(end)) => Some((*at_us, end)),
            _ => None,
        }
    }

    /// Returns the peers of the targets that were tried.
    pub(super) fn tried_peers(&self) -> impl Iterator<Item = &String> {
        self.entries.iter().filter_map(|(_, _, what)| match what {
            EntryKind::Event(event) => match &**event {
                CallEvent::Dialled { peer, .. } => peer.as_ref(),
                CallEvent::Skipped { peer, .. } => Some(peer),
                _ => None,
            },
            _ => None,
        })
    }

    pub(super) fn latest_first(&self) -> impl Iterator<Item = Entry> {
        let entries = self.entries.iter().rev();
        entries.map(|(at_us, serial, what)| Entry {
            at_us: *at_us,
            member: self.member.clone(),
            boot: self.boot,
            serial: *serial,
            key: self.key,
            what: what.clone(),
        })
    }
}
