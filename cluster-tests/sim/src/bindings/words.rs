//! What a phone has said of itself, and what may be said of it then: whatever it was told 200 for
//! is known, until it says something else (NAMES.md 1). Pure.

use callring_proto::base::time::{Duration, Instant};

/// What a fast clock makes of a span, at least.
const SLOW: (u32, u32) = (4, 5);

/// What a REGISTER says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Word {
    /// The how many-th contact this phone has; none: it is not there any more.
    pub(super) contact: Option<u32>,
    /// For how long, from when it was said at the latest: an answer may be late.
    pub(super) lasts: Duration,
    pub(super) said_at: Instant,
    /// When a node told the phone 200 for it, first.
    pub(super) told_at: Option<Instant>,
}

/// All that one phone has said, in order.
#[derive(Debug, Default)]
pub(super) struct Words(pub(super) Vec<(u32, Word)>);

impl Words {
    /// A request with this CSeq leaves the phone.
    pub(super) fn say(&mut self, cseq: u32, contact: Option<u32>, lasts: Duration, now: Instant) {
        let word = Word {
            contact,
            lasts,
            said_at: now,
            told_at: None,
        };
        self.0.push((cseq, word));
    }

    /// A node says that the request with this CSeq is heeded.
    pub(super) fn are_told(&mut self, cseq: u32, at: Instant) {
        let word = self.0.iter_mut().find(|(known, _)| *known == cseq);
        if let Some((_, word)) = word {
            word.told_at.get_or_insert(at);
        }
    }

    /// Contacts that somebody may have heard of and not forgotten, but for this one.
    pub(super) fn besides(&self, contact: Option<u32>) -> Vec<u32> {
        let last = self.0.iter().rposition(|(_, word)| word.told_at.is_some());
        let since = self.0.iter().skip(last.unwrap_or(0));
        let mut all: Vec<u32> = since.filter_map(|(_, word)| word.contact).collect();
        all.sort_unstable();
        all.dedup();
        all.retain(|one| Some(*one) != contact);
        all
    }

    /// What is wrong with an answer that lists these contacts of the phone, to a question that was
    /// asked then; `heeded`: the CSeq of the phone's own request that it answers.
    pub(super) fn contradict(
        &self,
        listed: &[u32],
        (asked_at, now): (Instant, Instant),
        heeded: Option<u32>,
    ) -> Option<String> {
        let before = |word: &Word| word.told_at.is_some_and(|at| at < asked_at);
        let mut words = self.0.iter();
        let last = words.rposition(|(cseq, word)| before(word) || Some(*cseq) == heeded);
        let possible = self.0.iter().skip(last.unwrap_or(0));
        let ([] | [_]) = listed else {
            return Some(format!("contacts {listed:?} at once"));
        };
        let says = listed.first().copied();
        if last.is_none() && says.is_none() {
            return None;
        }
        let over = |word: &Word| {
            let lasts = word.lasts * SLOW.0 / SLOW.1;
            says.is_none() && now.since(word.said_at) >= lasts
        };
        let mut possible = possible.map(|(_, word)| word);
        let fits = possible.any(|word| word.contact == says || over(word));
        let told = last.and_then(|at| self.0.get(at));
        (!fits).then(|| format!("contact {says:?}, and was told {told:?}"))
    }
}
