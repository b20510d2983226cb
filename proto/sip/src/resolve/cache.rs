//! Answers that are kept, by name. Bounded in names and in bytes: what was not asked for longest
//! goes first. Must not know: what an answer leads to.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::answer::Answer;
use crate::transaction::timer::after;
use callring_base::dns::{Kind, Name, Question};
use callring_base::limits::{NAME_FAILED, NAME_OLD, NAMES_BYTES_MAX, NAMES_MAX};
use callring_base::time::Instant;

/// What is known of a question: its answer, or that DNS fails.
pub(super) type Known = Option<Arc<Answer>>;

/// All names that are known.
#[derive(Debug, Default)]
pub(super) struct Cache {
    names: BTreeMap<Name, Entry>,
    /// The names in the order in which they were last asked for.
    uses: BTreeMap<u64, Name>,
    turn: u64,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Entry {
    turn: u64,
    places: BTreeMap<Kind, Place>,
}

#[derive(Debug)]
struct Place {
    /// The last answer, however old.
    answer: Known,
    /// When to ask again.
    fresh_until: Instant,
    /// Until when it serves if DNS fails.
    good_until: Instant,
    /// Whether DNS has failed since.
    failed: bool,
}

impl Place {
    fn known(&self, now: Instant) -> Known {
        self.answer.clone().filter(|_| now < self.good_until)
    }

    fn size(&self) -> usize {
        self.answer.as_ref().map_or(0, |answer| answer.size())
    }
}

impl Cache {
    /// What is known of a question, if it need not be asked again yet.
    pub(super) fn get(&mut self, question: &Question, now: Instant) -> Option<Known> {
        let place = self.place(question)?;
        let known = (now < place.fresh_until).then(|| place.known(now));
        self.used(&question.name);
        known
    }

    /// Keeps an answer.
    pub(super) fn put(&mut self, question: &Question, answer: Arc<Answer>, now: Instant) {
        self.bytes = self.bytes.saturating_add(answer.size());
        let new = Place {
            fresh_until: after(now, answer.ttl),
            good_until: after(now, answer.ttl.max(NAME_OLD)),
            answer: Some(answer),
            failed: false,
        };
        self.set(question, new);
    }

    /// Notes that DNS fails; what serves instead, if anything does.
    pub(super) fn fail(&mut self, question: &Question, now: Instant) -> Known {
        let entry = self.names.get_mut(&question.name);
        if let Some(old) = entry.and_then(|entry| entry.places.get_mut(&question.kind)) {
            old.fresh_until = after(now, NAME_FAILED);
            old.failed = true;
            return old.known(now);
        }
        let until = after(now, NAME_FAILED);
        let new = Place {
            answer: None,
            fresh_until: until,
            good_until: until,
            failed: true,
        };
        self.set(question, new);
        None
    }

    /// Whether the last thing that came of the question was a failure.
    pub(super) fn has_failed(&self, question: &Question) -> bool {
        self.place(question).is_some_and(|place| place.failed)
    }

    fn place(&self, question: &Question) -> Option<&Place> {
        self.names.get(&question.name)?.places.get(&question.kind)
    }

    fn set(&mut self, question: &Question, new: Place) {
        let entry = self.names.entry(question.name.clone()).or_default();
        let old = entry.places.insert(question.kind, new);
        self.bytes = self.bytes.saturating_sub(old.map_or(0, |old| old.size()));
        self.used(&question.name);
        while self.names.len() > NAMES_MAX || self.bytes > NAMES_BYTES_MAX {
            let Some((_, oldest)) = self.uses.pop_first() else {
                return;
            };
            let gone = self.names.remove(&oldest).unwrap_or_default();
            let sizes = gone.places.values().map(Place::size);
            self.bytes = sizes.fold(self.bytes, usize::saturating_sub);
        }
    }

    fn used(&mut self, name: &Name) {
        if let Some(entry) = self.names.get_mut(name) {
            self.turn = self.turn.saturating_add(1);
            self.uses.remove(&entry.turn);
            entry.turn = self.turn;
            self.uses.insert(self.turn, name.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::answer::Records;
    use super::*;

    fn question(name: &str) -> Question {
        Question {
            name: Name::read(name).unwrap(),
            kind: Kind::A,
        }
    }

    fn answer(ttl_s: u64) -> Arc<Answer> {
        Arc::new(Answer {
            records: Arc::new(Records::Addresses(vec![[192, 0, 2, 1].into()])),
            ttl: Duration::from_secs(ttl_s),
            beside: Vec::new(),
        })
    }

    /// Goal: an answer holds for its time, then is asked for again; if DNS fails it serves for a
    /// day, and is asked for every five seconds.
    #[test]
    fn times() {
        let (mut cache, one) = (Cache::default(), question("a.example"));
        let at = |seconds: u64| Instant::START + Duration::from_secs(seconds);
        assert_eq!(cache.get(&one, at(0)), None);
        cache.put(&one, answer(60), at(0));
        assert_eq!(cache.get(&one, at(59)), Some(Some(answer(60))));
        assert_eq!(cache.get(&one, at(60)), None);
        assert_eq!(cache.fail(&one, at(60)), Some(answer(60)));
        assert_eq!(cache.get(&one, at(64)), Some(Some(answer(60))));
        assert_eq!(cache.get(&one, at(65)), None);
        assert_eq!(cache.fail(&one, at(86_400)), None);
        assert_eq!(cache.get(&one, at(86_401)), Some(None));
        let other = question("b.example");
        assert_eq!(cache.fail(&other, at(0)), None);
        assert!(cache.has_failed(&other));
        assert_eq!(cache.get(&other, at(4)), Some(None));
        assert_eq!(cache.get(&other, at(5)), None);
    }

    /// Goal: it stays bounded, and what is in use stays. Method: many more names than it holds.
    #[test]
    fn the_one_not_used_longest_goes() {
        let (mut cache, kept) = (Cache::default(), question("kept.example"));
        let now = Instant::START;
        cache.put(&kept, answer(60), now);
        for number in 0..NAMES_MAX * 3 {
            cache.put(&question(&format!("n{number}.example")), answer(60), now);
            assert!(cache.get(&kept, now).is_some(), "{number}");
        }
        assert_eq!(cache.names.len(), NAMES_MAX);
        assert_eq!(cache.uses.len(), NAMES_MAX);
        assert_eq!(cache.bytes, NAMES_MAX * answer(60).size());
    }
}
