//! Locates SIP servers: resolves a URI to the targets of a request (RFC 3263).
//!
//! A [`Resolver`] is sans-IO. Its inputs are URIs ([`Resolver::begin`]), DNS responses
//! ([`Resolver::on_reply`]) and time ([`Resolver::on_time`]). After each input,
//! [`Resolver::poll_question`] yields the queries to send, and [`Resolver::poll_end`] yields the
//! finished resolutions: one to eight targets in failover order, or an error. The resolver times
//! out each query after two seconds, so the caller need not track them.

mod answer;
mod cache;
mod query;
mod resolution;
mod retry_after;
mod srv_order;
mod target;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use answer::DnsAnswer;
use cache::{Cache, QueryResult};
pub use callring_base::dns::{Name, Question, Record, RecordData, RecordType, Reply, Srv};
use callring_base::limits::{
    DNS_QUERY_TIMEOUT, QUERIES_PER_RESOLUTION_MAX, RESOLUTION_TIMEOUT, RESOLUTIONS_MAX,
};
use callring_base::rng::{Rng, Seed};
use callring_base::time::Instant;
use query::UriQuery;
pub use query::{SupportedTransports, target_of, transport_of};
use rand::Rng as _;
use resolution::{Resolution, Step};
pub use retry_after::retry_after;
pub use target::{
    PortSource, ResolveError, ResolvedTarget, Target, TargetSet, Targets, TransportSource,
};

use super::uri::Uri;
use crate::transaction::timer::after;

/// Identifies a resolution in progress.
pub type ResolutionId = u64;

/// The resolutions in progress and the DNS cache of one shard.
#[derive(Debug)]
pub struct Resolver {
    rng: Rng,
    cache: Cache,
    resolutions: BTreeMap<ResolutionId, ActiveResolution>,
    last_id: ResolutionId,
    queries: Queries,
    /// The results that [`Resolver::poll_end`] has yet to return.
    done: VecDeque<(ResolutionId, Result<Targets, ResolveError>)>,
}

#[derive(Debug)]
struct ActiveResolution {
    resolution: Resolution,
    /// The time after which it sends no more queries.
    until: Instant,
}

impl ActiveResolution {
    /// Whether it is still within its limits on queries and time.
    fn may_query(&self, now: Instant) -> bool {
        self.resolution.query_count() < QUERIES_PER_RESOLUTION_MAX && now < self.until
    }
}

/// An outstanding query. Resolutions that need the same answer share it.
#[derive(Debug)]
struct PendingQuery {
    /// When the query times out.
    until: Instant,
    waiting: BTreeSet<ResolutionId>,
}

/// The outstanding DNS queries.
#[derive(Debug, Default)]
struct Queries {
    pending: BTreeMap<Question, PendingQuery>,
    /// The deadline of each query, earliest first. A deadline stays here after its query is
    /// answered, and is skipped when it passes.
    deadlines: VecDeque<(Instant, Question)>,
    /// The queries that [`Resolver::poll_question`] has yet to return.
    unsent: VecDeque<Question>,
}

impl Queries {
    fn is_awaited_by(&self, question: &Question, id: ResolutionId) -> bool {
        self.pending
            .get(question)
            .is_some_and(|pending| pending.waiting.contains(&id))
    }

    /// Makes a resolution wait for the answer to `question`. Starts a query if none is outstanding.
    fn wait_for(&mut self, question: Question, id: ResolutionId, now: Instant) {
        let pending = self.pending.entry(question.clone()).or_insert_with(|| {
            let until = after(now, DNS_QUERY_TIMEOUT);
            self.deadlines.push_back((until, question.clone()));
            self.unsent.push_back(question);
            PendingQuery {
                until,
                waiting: BTreeSet::new(),
            }
        });
        pending.waiting.insert(id);
    }

    /// Removes the deadlines that have passed, up to the next query that has timed out, and returns
    /// its question.
    fn next_timed_out(&mut self, now: Instant) -> Option<Question> {
        loop {
            let (until, question) = self.deadlines.pop_front_if(|(until, _)| *until <= now)?;

            // The query may have been answered and sent again since.
            let pending = self.pending.get(&question);
            if pending.is_some_and(|pending| pending.until == until) {
                return Some(question);
            }
        }
    }
}

impl Resolver {
    /// Creates a resolver with an empty cache.
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self {
            rng,
            cache: Cache::default(),
            resolutions: BTreeMap::new(),
            last_id: 0,
            queries: Queries::default(),
            done: VecDeque::new(),
        }
    }

    /// Starts resolving a URI: the top Route, or else the Request-URI. The result may be available
    /// immediately.
    pub fn begin(
        &mut self,
        uri: &Uri<'_>,
        supported: &SupportedTransports,
        now: Instant,
    ) -> ResolutionId {
        let mut seed = Seed::default();
        self.rng.fill_bytes(&mut seed);
        self.begin_seeded(uri, supported, seed, now)
    }

    /// Like `begin`, but the same `seed` and DNS answers always give the same target order.
    pub fn begin_seeded(
        &mut self,
        uri: &Uri<'_>,
        supported: &SupportedTransports,
        seed: Seed,
        now: Instant,
    ) -> ResolutionId {
        self.last_id = self.last_id.saturating_add(1);
        let id = self.last_id;

        let query = if self.resolutions.len() >= RESOLUTIONS_MAX {
            Err(ResolveError::Busy)
        } else {
            UriQuery::from_uri(uri, supported)
        };

        match query {
            Ok(query) => {
                let running = ActiveResolution {
                    resolution: Resolution::new(query, supported, seed),
                    until: after(now, RESOLUTION_TIMEOUT),
                };
                self.resolutions.insert(id, running);
                self.advance(id, now);
            }
            Err(error) => self.done.push_back((id, Err(error))),
        }
        id
    }

    /// Cancels a resolution whose result is no longer needed.
    pub fn forget(&mut self, id: ResolutionId) {
        self.resolutions.remove(&id);
        self.done.retain(|(done, _)| *done != id);
    }

    /// Handles the result of a query. A late response is cached for later resolutions, and an
    /// unsolicited one is ignored.
    pub fn on_reply(&mut self, question: &Question, reply: Reply, now: Instant) {
        let pending = self.queries.pending.remove(question);
        // A query that timed out is no longer pending, but the cache has it marked as failed.
        let is_late = || reply != Reply::Failed && self.cache.has_failed(question);
        if pending.is_none() && !is_late() {
            return;
        }

        let result = match DnsAnswer::from_reply(question, reply) {
            Some(answer) => {
                let answer = Arc::new(answer);
                self.cache.put(question, answer.clone(), now);
                QueryResult::Answered(answer)
            }
            None => self.cache.fail(question, now),
        };
        self.notify_waiters(pending, question, &result, now);
    }

    /// Fails the queries that have timed out.
    pub fn on_time(&mut self, now: Instant) {
        while let Some(question) = self.queries.next_timed_out(now) {
            let pending = self.queries.pending.remove(&question);
            let result = self.cache.fail(&question, now);
            self.notify_waiters(pending, &question, &result, now);
        }
    }

    /// The latest time at which to call [`Resolver::on_time`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.queries.deadlines.front().map(|(until, _)| *until)
    }

    /// The next DNS query to send.
    pub fn poll_question(&mut self) -> Option<Question> {
        self.queries.unsent.pop_front()
    }

    /// The next finished resolution.
    pub fn poll_end(&mut self) -> Option<(ResolutionId, Result<Targets, ResolveError>)> {
        self.done.pop_front()
    }

    /// Records `result` in the resolutions that wait for the query, and advances them.
    fn notify_waiters(
        &mut self,
        pending: Option<PendingQuery>,
        question: &Question,
        result: &QueryResult,
        now: Instant,
    ) {
        for id in pending.map(|pending| pending.waiting).unwrap_or_default() {
            if let Some(running) = self.resolutions.get_mut(&id) {
                running.resolution.record(question, result);
                self.advance(id, now);
            }
        }
    }

    /// Advances a resolution until it finishes or must wait for a response.
    fn advance(&mut self, id: ResolutionId, now: Instant) {
        while let Some(running) = self.resolutions.get_mut(&id) {
            let questions = match running.resolution.step() {
                Step::Query(questions) => questions,
                Step::Done(result) => {
                    self.resolutions.remove(&id);
                    self.done.push_back((id, result));
                    return;
                }
            };

            // Take each result from the cache, or else wait for a query. If nothing has to be
            // waited for, the loop runs the next step at once.
            let mut waits = false;
            for question in questions {
                if self.queries.is_awaited_by(&question, id) {
                    // Keep waiting for this query, even if the resolution has since reached its
                    // limits on queries and time.
                    waits = true;
                } else if let Some(result) = self.cache.get(&question, now) {
                    running.resolution.record(&question, &result);
                } else if running.may_query(now) {
                    self.queries.wait_for(question, id, now);
                    waits = true;
                } else {
                    running.resolution.record(&question, &QueryResult::Failed);
                }
            }

            if waits {
                return;
            }
        }
    }
}
