//! RFC 3263: from a URI to the addresses that a request is sent to.
//!
//! A [`Resolver`] takes URIs ([`Resolver::begin`]), answers ([`Resolver::on_reply`]) and the time
//! ([`Resolver::on_time`]). After each of them, [`Resolver::poll_question`] says what DNS is to be
//! asked, and [`Resolver::poll_end`] which URIs are through: one to eight targets in the order in
//! which they are to be tried, or why there is none. Every question ends by itself after two
//! seconds, so whoever asks may forget it.
//!
//! | file | what |
//! |---|---|
//! | `answer` | what is kept of a reply |
//! | `cache` | what was answered, by name |
//! | `wish` | what a URI says by itself, and what this node speaks |
//! | `search` | one URI's way, as far as the answers lead |
//! | `draw` | chance: RFC 2782's weights |
//! | `target` | what comes out, and why |
//!
//! Must not know: who sends the request, sockets, DNS's wire format.

mod answer;
mod cache;
mod draw;
mod search;
mod target;
mod wish;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rand::Rng as _;

use super::uri::Uri;
use crate::transaction::timer::after;
pub use callring_base::dns::{Data, Kind, Name, Question, Record, Reply, Srv};
use callring_base::limits::{QUESTION_TIME, QUESTIONS_PER_SEARCH_MAX, SEARCH_TIME, SEARCHES_MAX};
use callring_base::rng::{Rng, Seed};
use callring_base::time::Instant;

use answer::Answer;
use cache::{Cache, Known};
use search::{Search, Step};
pub use target::{Found, Itinerary, NoTarget, PortBy, Target, Targets, TransportBy};
use wish::Wish;
pub use wish::{Speaks, target_of, transport_of};

/// Names one search, until it ends.
pub type SearchId = u64;

/// All searches of one shard, and what they have learnt.
#[derive(Debug)]
pub struct Resolver {
    rng: Rng,
    cache: Cache,
    searches: BTreeMap<SearchId, Running>,
    last: SearchId,
    /// Questions without an answer, and who waits for it.
    open: BTreeMap<Question, Open>,
    /// The same in the order in which they end.
    ends: VecDeque<(Instant, Question)>,
    questions: VecDeque<Question>,
    done: VecDeque<(SearchId, Result<Targets, NoTarget>)>,
}

#[derive(Debug)]
struct Running {
    search: Search,
    /// After that it asks no more.
    until: Instant,
}

#[derive(Debug)]
struct Open {
    until: Instant,
    waiting: BTreeSet<SearchId>,
}

impl Resolver {
    /// One that knows nothing yet.
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self {
            rng,
            cache: Cache::default(),
            searches: BTreeMap::new(),
            last: 0,
            open: BTreeMap::new(),
            ends: VecDeque::new(),
            questions: VecDeque::new(),
            done: VecDeque::new(),
        }
    }

    /// Looks for the targets of a URI: the topmost Route, or else the Request-URI. It may end at
    /// once.
    pub fn begin(&mut self, uri: &Uri<'_>, speaks: &Speaks, now: Instant) -> SearchId {
        let mut seed = Seed::default();
        self.rng.fill_bytes(&mut seed);
        self.begin_alike(uri, speaks, seed, now)
    }

    /// The same; whoever gives the same `seed` and hears the same answers gets the same order.
    pub fn begin_alike(
        &mut self,
        uri: &Uri<'_>,
        speaks: &Speaks,
        seed: Seed,
        now: Instant,
    ) -> SearchId {
        self.last = self.last.saturating_add(1);
        let id = self.last;
        let wish = match Wish::read(uri, speaks) {
            _ if self.searches.len() >= SEARCHES_MAX => Err(NoTarget::Busy),
            wish => wish,
        };
        match wish {
            Ok(wish) => {
                let running = Running {
                    search: Search::new(wish, speaks, seed),
                    until: after(now, SEARCH_TIME),
                };
                self.searches.insert(id, running);
                self.advance(id, now);
            }
            Err(why) => self.done.push_back((id, Err(why))),
        }
        id
    }

    /// Ends a search that nobody waits for any more.
    pub fn forget(&mut self, id: SearchId) {
        self.searches.remove(&id);
        self.done.retain(|(done, _)| *done != id);
    }

    /// Takes what came of a question. One that is late helps the next search; one that was never
    /// asked is not looked at.
    pub fn on_reply(&mut self, question: &Question, reply: Reply, now: Instant) {
        let open = self.open.remove(question);
        let is_late = || reply != Reply::Failed && self.cache.has_failed(question);
        if open.is_none() && !is_late() {
            return;
        }
        let known = match Answer::read(question, reply) {
            Some(answer) => {
                let answer = Arc::new(answer);
                self.cache.put(question, answer.clone(), now);
                Some(answer)
            }
            None => self.cache.fail(question, now),
        };
        self.tell(open, question, &known, now);
    }

    /// Ends the questions whose time is over.
    pub fn on_time(&mut self, now: Instant) {
        while let Some((until, question)) = self.ends.pop_front_if(|(until, _)| *until <= now) {
            // It may have been answered, and asked again.
            if self
                .open
                .get(&question)
                .is_some_and(|open| open.until == until)
            {
                let open = self.open.remove(&question);
                let known = self.cache.fail(&question, now);
                self.tell(open, &question, &known, now);
            }
        }
    }

    /// When [`Resolver::on_time`] has something to do, at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.ends.front().map(|(until, _)| *until)
    }

    /// The next question to ask.
    pub fn poll_question(&mut self) -> Option<Question> {
        self.questions.pop_front()
    }

    /// The next search that has ended.
    pub fn poll_end(&mut self) -> Option<(SearchId, Result<Targets, NoTarget>)> {
        self.done.pop_front()
    }

    fn tell(&mut self, open: Option<Open>, question: &Question, known: &Known, now: Instant) {
        for id in open.map(|open| open.waiting).unwrap_or_default() {
            if let Some(running) = self.searches.get_mut(&id) {
                running.search.learn(question, known);
                self.advance(id, now);
            }
        }
    }

    /// Takes a search as far as it comes without an answer from outside.
    fn advance(&mut self, id: SearchId, now: Instant) {
        while let Some(running) = self.searches.get_mut(&id) {
            let questions = match running.search.step() {
                Step::Ask(questions) => questions,
                Step::End(end) => {
                    self.searches.remove(&id);
                    self.done.push_back((id, end));
                    return;
                }
            };
            let mut waits = false;
            for question in questions {
                let open = self.open.get(&question);
                if open.is_some_and(|open| open.waiting.contains(&id)) {
                    waits = true; // it was asked in time
                    continue;
                }
                let spent = running.search.asked() >= QUESTIONS_PER_SEARCH_MAX;
                let known = match self.cache.get(&question, now) {
                    Some(known) => known,
                    None if spent || now >= running.until => None,
                    None => {
                        waits = true;
                        let (open, ends) = (&mut self.open, &mut self.ends);
                        let open = open.entry(question.clone()).or_insert_with(|| {
                            let until = after(now, QUESTION_TIME);
                            ends.push_back((until, question.clone()));
                            self.questions.push_back(question);
                            let waiting = BTreeSet::new();
                            Open { until, waiting }
                        });
                        open.waiting.insert(id);
                        continue;
                    }
                };
                running.search.learn(&question, &known);
            }
            if waits {
                return;
            }
        }
    }
}
