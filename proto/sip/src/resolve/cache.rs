//! The DNS cache. It is bounded in names and bytes, evicts the least recently used name, and serves
//! stale answers while DNS fails.
//!
//! Each cached result has two deadlines. Until the first it is *fresh*, and no query is needed.
//! Until the second it is *stale*: a query is made, but the old answer is used if that fails. A
//! failure is cached briefly too, so that a DNS outage does not cause a query for every request.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::answer::DnsAnswer;
use crate::transaction::timer::after;
use callring_base::dns::{Name, Question, RecordType};
use callring_base::limits::{
    DNS_CACHE_BYTES_MAX, DNS_CACHE_ENTRIES_MAX, DNS_FAILURE_TTL, DNS_STALE_MAX,
};
use callring_base::time::Instant;

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum QueryResult {
    /// An answer, which may be stale or have no records.
    Answered(Arc<DnsAnswer>),
    /// The query failed or could not be sent, and no stale answer replaces it.
    Failed,
}

/// The DNS cache of one resolver, by name and record type.
#[derive(Debug, Default)]
pub(super) struct Cache {
    names: BTreeMap<Name, Entry>,
    /// The names by their [`Entry::last_used`], so the first is evicted next.
    lru: BTreeMap<u64, Name>,
    /// The number of uses so far, which serves as a logical clock for `lru`.
    uses: u64,
    /// The approximate size of all answers.
    bytes: usize,
}

/// The cached results for one name, which are evicted together.
#[derive(Debug, Default)]
struct Entry {
    /// The value of [`Cache::uses`] at the name's latest use.
    last_used: u64,
    results: BTreeMap<ResultKey, CachedResult>,
}

/// Selects one of a name's results. The absolute and the relative form of a name have separate
/// answers, because of search domains.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ResultKey {
    kind: RecordType,
    is_absolute: bool,
}

fn result_key(question: &Question) -> ResultKey {
    ResultKey {
        kind: question.kind,
        is_absolute: question.name.is_absolute(),
    }
}

/// The result of the latest query for one name and record type.
#[derive(Debug)]
struct CachedResult {
    /// The latest answer, even if it is stale. `None` if only failures have been cached.
    answer: Option<Arc<DnsAnswer>>,
    /// When to query again.
    fresh_until: Instant,
    /// Until when the answer is served if DNS fails.
    stale_until: Instant,
    /// Whether the latest query failed.
    failed: bool,
}

impl CachedResult {
    /// The answer, unless there is none or it is too old even for a DNS outage.
    fn result(&self, now: Instant) -> QueryResult {
        match &self.answer {
            Some(answer) if now < self.stale_until => QueryResult::Answered(answer.clone()),
            _ => QueryResult::Failed,
        }
    }

    fn size(&self) -> usize {
        self.answer.as_ref().map_or(0, |answer| answer.size())
    }
}

impl Cache {
    /// The cached result, or `None` if a query is needed. A result that is no longer fresh still
    /// counts as a use of its name.
    pub(super) fn get(&mut self, question: &Question, now: Instant) -> Option<QueryResult> {
        let cached = self.cached(question)?;
        let fresh = (now < cached.fresh_until).then(|| cached.result(now));
        self.touch(&question.name);
        fresh
    }

    /// Caches an answer.
    pub(super) fn put(&mut self, question: &Question, answer: Arc<DnsAnswer>, now: Instant) {
        self.bytes = self.bytes.saturating_add(answer.size());
        let new = CachedResult {
            fresh_until: after(now, answer.ttl),
            stale_until: after(now, answer.ttl.max(DNS_STALE_MAX)),
            answer: Some(answer),
            failed: false,
        };
        self.set(question, new);
    }

    /// Records a failed query. Returns the stale answer to use instead, if any.
    pub(super) fn fail(&mut self, question: &Question, now: Instant) -> QueryResult {
        let entry = self.names.get_mut(&question.name);
        if let Some(old) = entry.and_then(|entry| entry.results.get_mut(&result_key(question))) {
            old.fresh_until = after(now, DNS_FAILURE_TTL);
            old.failed = true;
            return old.result(now);
        }

        let until = after(now, DNS_FAILURE_TTL);
        let new = CachedResult {
            answer: None,
            fresh_until: until,
            stale_until: until,
            failed: true,
        };
        self.set(question, new);
        QueryResult::Failed
    }

    /// Whether the latest query for `question` failed.
    pub(super) fn has_failed(&self, question: &Question) -> bool {
        self.cached(question).is_some_and(|cached| cached.failed)
    }

    fn cached(&self, question: &Question) -> Option<&CachedResult> {
        self.names
            .get(&question.name)?
            .results
            .get(&result_key(question))
    }

    /// Stores a result, and evicts names until the cache is within its limits.
    fn set(&mut self, question: &Question, new: CachedResult) {
        let entry = self.names.entry(question.name.clone()).or_default();
        let old = entry.results.insert(result_key(question), new);
        self.bytes = self.bytes.saturating_sub(old.map_or(0, |old| old.size()));
        self.touch(&question.name);

        while self.names.len() > DNS_CACHE_ENTRIES_MAX || self.bytes > DNS_CACHE_BYTES_MAX {
            let Some((_, oldest)) = self.lru.pop_first() else {
                return;
            };
            let evicted = self.names.remove(&oldest).unwrap_or_default();
            let sizes = evicted.results.values().map(CachedResult::size);
            self.bytes = sizes.fold(self.bytes, usize::saturating_sub);
        }
    }

    /// Marks `name` as the most recently used.
    fn touch(&mut self, name: &Name) {
        if let Some(entry) = self.names.get_mut(name) {
            self.uses = self.uses.saturating_add(1);
            self.lru.remove(&entry.last_used);
            entry.last_used = self.uses;
            self.lru.insert(self.uses, name.clone());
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
            kind: RecordType::A,
        }
    }

    /// A search domain may have answered for the relative name.
    #[test]
    fn absolute_name_has_its_own_entry() {
        let mut cache = Cache::default();
        cache.put(&question("a.example"), answer(60), Instant::START);
        assert!(cache.get(&question("a.example."), Instant::START).is_none());
        assert_eq!(question("a.example.").name, question("a.example").name);
    }

    fn answer(ttl_s: u64) -> Arc<DnsAnswer> {
        Arc::new(DnsAnswer {
            records: Arc::new(Records::Addresses(vec![[192, 0, 2, 1].into()])),
            ttl: Duration::from_secs(ttl_s),
            additional: Vec::new(),
        })
    }

    /// While DNS fails, the stale answer is served for a day and the query is retried every five
    /// seconds.
    #[test]
    fn answers_expire_and_are_served_stale_on_failure() {
        let (mut cache, name) = (Cache::default(), question("a.example"));
        let at = |seconds: u64| Instant::START + Duration::from_secs(seconds);
        assert_eq!(cache.get(&name, at(0)), None);
        cache.put(&name, answer(60), at(0));
        assert_eq!(
            cache.get(&name, at(59)),
            Some(QueryResult::Answered(answer(60)))
        );
        assert_eq!(cache.get(&name, at(60)), None);
        assert_eq!(cache.fail(&name, at(60)), QueryResult::Answered(answer(60)));
        assert_eq!(
            cache.get(&name, at(64)),
            Some(QueryResult::Answered(answer(60)))
        );
        assert_eq!(cache.get(&name, at(65)), None);
        assert_eq!(cache.fail(&name, at(86_400)), QueryResult::Failed);
        assert_eq!(cache.get(&name, at(86_401)), Some(QueryResult::Failed));
        let other = question("b.example");
        assert_eq!(cache.fail(&other, at(0)), QueryResult::Failed);
        assert!(cache.has_failed(&other));
        assert_eq!(cache.get(&other, at(4)), Some(QueryResult::Failed));
        assert_eq!(cache.get(&other, at(5)), None);
    }

    #[test]
    fn least_recently_used_name_is_evicted() {
        let (mut cache, kept) = (Cache::default(), question("kept.example"));
        let now = Instant::START;
        cache.put(&kept, answer(60), now);
        for number in 0..DNS_CACHE_ENTRIES_MAX * 3 {
            cache.put(&question(&format!("n{number}.example")), answer(60), now);
            assert!(cache.get(&kept, now).is_some(), "{number}");
        }
        assert_eq!(cache.names.len(), DNS_CACHE_ENTRIES_MAX);
        assert_eq!(cache.lru.len(), DNS_CACHE_ENTRIES_MAX);
        assert_eq!(cache.bytes, DNS_CACHE_ENTRIES_MAX * answer(60).size());
    }
}
