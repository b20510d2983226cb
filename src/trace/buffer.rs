//! A size-limited buffer of the latest trace entries, and searches in it. A call is identified by
//! its ring position.

use std::collections::{BTreeMap, VecDeque};

use callring_proto::base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, EntryKind};

/// The maximum number of bytes of entries in one reply, which keeps the JSON below the size limit
/// for replies between members.
const REPLY_BYTES_MAX: usize = 2 << 20;

/// The ring position of a call, and its start time in microseconds since 1970.
pub(crate) type CallStart = (u64, u64);

/// A queue of trace entries that evicts the oldest ones to stay within a byte budget.
#[derive(Debug)]
pub(super) struct TraceBuffer {
    entries: VecDeque<Entry>,
    /// The approximate memory use of the entries, as [`Entry::weight`] estimates it.
    bytes: usize,
    /// The limit for `bytes`.
    budget: usize,
}

impl TraceBuffer {
    pub(super) const fn new(budget: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            budget,
        }
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.bytes += entry.weight();
        self.entries.push_back(entry);
        self.evict();
    }

    pub(super) fn latest_first(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev()
    }

    pub(super) fn set_budget(&mut self, budget: usize) {
        self.budget = budget;
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > self.budget
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.weight();
        }
    }
}

/// Selects traced calls. A call must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceFilter {
    /// A substring of the From URI.
    pub from: Option<String>,
    /// A substring of the To URI.
    pub to: Option<String>,
    /// The Call-ID of any leg.
    pub call_id: Option<String>,
    /// The maximum number of calls to return; the latest are kept.
    pub limit: usize,
    /// The time for which the history is searched, in microseconds; `None` searches all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_us: Option<u64>,
}

impl TraceFilter {
    fn criteria(&self) -> [&Option<String>; 3] {
        [&self.from, &self.to, &self.call_id]
    }

    /// Whether any of `from`, `to` and `call_id` is set.
    #[must_use]
    pub(crate) fn names_any(&self) -> bool {
        self.criteria().into_iter().any(Option::is_some)
    }

    pub(super) fn selects_same_calls(&self, other: &Self) -> bool {
        self.criteria() == other.criteria()
    }

    fn matches(&self, entry: &Entry) -> bool {
        let Some((call_id, [from, to])) = entry.parties() else {
            return false;
        };

        self.from.as_ref().is_none_or(|text| from.contains(text))
            && self.to.as_ref().is_none_or(|text| to.contains(text))
            && self.call_id.as_ref().is_none_or(|id| id == call_id)
    }
}

/// Selects the trace entries to fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryQuery {
    /// The ring positions of the calls.
    pub positions: Vec<u64>,
    /// The maximum age in microseconds; `None` selects all.
    pub last_us: Option<u64>,
    /// Whether the requester can read the events of the timeline. Release 0.1.2 cannot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_events: bool,
}

/// Returns the positions of the latest calls that match `filter`, each with its start time.
/// `stored` has further entries from the history.
pub(super) fn find(buffer: &TraceBuffer, stored: &[Entry], filter: &TraceFilter) -> Vec<CallStart> {
    let found = buffer
        .entries
        .iter()
        .chain(stored)
        .filter(|entry| filter.matches(entry))
        .map(|entry| (entry.key.position, entry.began_us()));

    latest(found, filter.limit)
}

/// Keeps the latest time of each position, and returns the `limit` most recent positions, oldest
/// first.
pub fn latest(all: impl IntoIterator<Item = (u64, u64)>, limit: usize) -> Vec<(u64, u64)> {
    let mut times = BTreeMap::new();
    for (position, at_us) in all {
        let latest_us = times.entry(position).or_default();
        *latest_us = at_us.max(*latest_us);
    }

    let mut positions: Vec<CallStart> = times.into_iter().collect();
    positions.dyn_sort_by_key(|(_, at_us)| *at_us);
    positions.split_off(positions.len().saturating_sub(limit))
}

/// Returns the entries that `query` selects, and whether the size limit left some out. `stored` has
/// further entries from the history.
pub(super) fn entries(
    buffer: &TraceBuffer,
    stored: &[Entry],
    query: &EntryQuery,
) -> (Vec<Entry>, bool) {
    let since_us = query
        .last_us
        .map_or(0, |span| super::now_us().saturating_sub(span));
    let mut selected: Vec<&Entry> = buffer
        .latest_first()
        .chain(stored)
        .filter(|entry| query.with_events || !matches!(entry.what, EntryKind::Event(_)))
        .filter(|entry| entry.at_us >= since_us && query.positions.contains(&entry.key.position))
        .collect();

    // If the reply is too large, the oldest SIP messages are dropped first.
    selected.dyn_sort_by_key(|entry| matches!(entry.what, EntryKind::Message(_)));
    let mut bytes = 0;
    let mut entries = Vec::new();
    for &entry in &selected {
        bytes += entry.weight();
        if bytes > REPLY_BYTES_MAX {
            break;
        }
        entries.push(entry.clone());
    }

    let more = entries.len() < selected.len();
    (entries, more)
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::CallId;

    use super::*;
    use crate::trace::End;

    fn end(position: u64, from: &str) -> Entry {
        let end = End {
            parties: [from.to_owned(), "sip:menu@example.com".to_owned()],
            ..End::default()
        };
        Entry {
            at_us: position,
            member: "n1".into(),
            boot: 1,
            serial: position,
            key: CallId { position, nonce: 9 },
            what: EntryKind::End(Box::new(end)),
        }
    }

    #[test]
    fn oldest_entries_are_evicted_and_latest_found() {
        let mut buffer = TraceBuffer::new(10 * end(0, "sip:0@a").weight());
        (0..1_000).for_each(|n| buffer.push(end(n, &format!("sip:{}@a", n % 2))));
        assert_eq!(buffer.entries.len(), 10);
        let mut filter = TraceFilter {
            from: Some(":1@".into()),
            limit: 2,
            ..TraceFilter::default()
        };
        assert_eq!(find(&buffer, &[], &filter), [(997, 997), (999, 999)]);
        filter.to = Some("other".into());
        assert_eq!(find(&buffer, &[], &filter), []);
        let query = EntryQuery {
            positions: vec![1, 999],
            ..EntryQuery::default()
        };
        assert_eq!(
            entries(&buffer, &[], &query),
            (vec![end(999, "sip:1@a")], false)
        );
    }
}
