//! The latest entries, within a budget of bytes, and looking for calls among them. A call is known
//! by its position: that is what all messages of all its legs have in common.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::entry::{Entry, What};

/// Bytes of entries in one answer: as JSON they stay below what a member takes.
const ANSWER_BYTES_MAX: usize = 2 << 20;

/// See the file's head.
#[derive(Debug)]
pub(super) struct Book {
    entries: VecDeque<Entry>,
    bytes: usize,
    budget: usize,
}

impl Book {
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
        self.limit(self.budget);
    }

    pub(super) fn limit(&mut self, budget: usize) {
        self.budget = budget;
        while self.bytes > budget
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.weight();
        }
    }
}

/// Which calls somebody looks for: those that fit all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sought {
    /// The URI of From contains this.
    pub from: Option<String>,
    /// That of To does.
    pub to: Option<String>,
    /// One of the legs has this Call-ID.
    pub call_id: Option<String>,
    /// So many at most, the latest.
    pub limit: usize,
}

impl Sought {
    fn texts(&self) -> [&Option<String>; 3] {
        [&self.from, &self.to, &self.call_id]
    }

    /// Whether it says anything of the calls.
    #[must_use]
    pub fn names_any(&self) -> bool {
        self.texts().into_iter().any(Option::is_some)
    }

    pub(super) fn means_the_same(&self, other: &Self) -> bool {
        self.texts() == other.texts()
    }
}

/// Which entries somebody wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// Those of the calls that lie there.
    pub positions: Vec<u64>,
    /// Those of so many microseconds before now; none: all.
    pub last_us: Option<u64>,
}

pub(super) fn find(books: &[Book], sought: &Sought) -> Vec<(u64, u64)> {
    let within = |text: &Option<String>, uri: &str| text.as_ref().is_none_or(|t| uri.contains(t));
    let fits = |(call_id, [from, to]): (&str, &[String; 2])| {
        within(&sought.from, from)
            && within(&sought.to, to)
            && sought.call_id.as_ref().is_none_or(|id| id == call_id)
    };
    let all = books.iter().flat_map(|book| &book.entries);
    let found = all.filter(|entry| entry.parties().is_some_and(fits));
    latest(
        found.map(|one| (one.key.position, one.began_us())),
        sought.limit,
    )
}

/// Each position once, with its latest time: so many of the latest, the earliest first.
pub fn latest(all: impl IntoIterator<Item = (u64, u64)>, limit: usize) -> Vec<(u64, u64)> {
    let mut times = BTreeMap::new();
    for (position, at_us) in all {
        let known = times.entry(position).or_default();
        *known = at_us.max(*known);
    }
    let mut all: Vec<(u64, u64)> = times.into_iter().collect();
    all.sort_unstable_by_key(|(_, at_us)| *at_us);
    all.split_off(all.len().saturating_sub(limit))
}

pub(super) fn entries(books: &[Book], wanted: &Wanted) -> (Vec<Entry>, bool) {
    let from = wanted
        .last_us
        .map_or(0, |span| super::now_us().saturating_sub(span));
    let is_wanted =
        |one: &&Entry| one.at_us >= from && wanted.positions.contains(&one.key.position);
    let all = books.iter().flat_map(|book| book.entries.iter().rev());
    let mut all: Vec<&Entry> = all.filter(is_wanted).collect();
    // Of too many the oldest messages are left out.
    all.sort_by_key(|entry| matches!(entry.what, What::Message(_)));
    let mut bytes = 0;
    let fitting = all.iter().take_while(|entry| {
        bytes += entry.weight();
        bytes <= ANSWER_BYTES_MAX
    });
    let entries: Vec<Entry> = fitting.map(|&entry| entry.clone()).collect();
    let more = entries.len() < all.len();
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
            what: What::End(Box::new(end)),
        }
    }

    #[test]
    fn the_oldest_go_and_the_latest_are_found() {
        let mut book = Book::new(10 * end(0, "sip:0@a").weight());
        (0..1_000).for_each(|n| book.push(end(n, &format!("sip:{}@a", n % 2))));
        assert_eq!(book.entries.len(), 10);
        let mut sought = Sought {
            from: Some(":1@".into()),
            limit: 2,
            ..Sought::default()
        };
        let books = [book];
        assert_eq!(find(&books, &sought), [(997, 997), (999, 999)]);
        sought.to = Some("other".into());
        assert_eq!(find(&books, &sought), []);
        let wanted = Wanted {
            positions: vec![1, 999],
            last_us: None,
        };
        assert_eq!(entries(&books, &wanted), (vec![end(999, "sip:1@a")], false));
    }
}
