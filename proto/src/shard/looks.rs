//! Looks at all calls, and all registered users, for whoever asks from outside: what they add up
//! to, and which are as somebody wants them. Some at a time: a shard with a million calls answers
//! phones meanwhile, and it counts them no more often than that is worth.
//!
//! Reads the ground and the calls, keeps nothing but how far it has come.

use std::collections::VecDeque;

use super::ground::names::is_user;
use super::look::Inside;
use super::registrar;
use crate::io::{Answer, CallFilter, CallSummary, SEARCH_TIMEOUT, UserFilter, UserSummary};
use callring_base::ids::CallId;
use callring_base::map::STRETCHES;
use callring_base::time::Instant;
use callring_cluster::Gauges;

/// Calls that are counted in one go, to the end of a stretch of the ring.
const COUNTS: usize = 4_096;
/// How many times as long as a count took its sums hold: whoever asks all the time costs a shard a
/// fifth of its time at most. A few thousand calls are counted in one go, and always anew.
const SUMS_HOLD: u32 = 4;
/// Calls whose state is read in one go, and those that are passed over at a glance.
const READS: usize = 256;
const GLANCES: usize = 4_096;

/// What all calls add up to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sums {
    pub(super) gauges: Gauges,
    pub(super) transactions: u64,
    pub(super) unreachable: u64,
}

/// What was found out, and by whom it was asked.
pub(super) enum Found {
    Sums(Vec<u64>, Sums),
    Lines(u64, Answer),
}

/// What can be looked for.
trait Wanted {
    /// What is said of one.
    type Line;
    /// Whether it lies under a name.
    const IS_NAMED: bool;
    fn limit(&self) -> usize;
    /// Whether one may be meant, as far as a glance tells.
    fn shows(&self, inside: &Inside<'_>, key: CallId) -> bool;
    fn read(&self, inside: &Inside<'_>, key: CallId, now: Instant) -> Option<Self::Line>;
}

impl Wanted for CallFilter {
    type Line = CallSummary;
    const IS_NAMED: bool = false;

    fn limit(&self) -> usize {
        self.limit
    }

    fn shows(&self, inside: &Inside<'_>, key: CallId) -> bool {
        let owner = inside.owner(key);
        owner.is_some_and(|owner| self.owner.is_none_or(|wanted| wanted == owner))
    }

    fn read(&self, inside: &Inside<'_>, key: CallId, now: Instant) -> Option<CallSummary> {
        inside.line(key, now).filter(|line| self.takes(line))
    }
}

impl Wanted for UserFilter {
    type Line = UserSummary;
    const IS_NAMED: bool = true;

    fn limit(&self) -> usize {
        self.limit
    }

    fn shows(&self, inside: &Inside<'_>, key: CallId) -> bool {
        is_user(key) && inside.owner(key).is_some()
    }

    fn read(&self, inside: &Inside<'_>, key: CallId, now: Instant) -> Option<UserSummary> {
        let mut line = registrar::describe(inside.ground, key, now)?;
        let here = |node| self.member.is_none_or(|wanted| wanted == node);
        line.phones.retain(|phone| here(phone.member));
        (self.takes(&line.user) && !line.phones.is_empty()).then_some(line)
    }
}

/// A walk in which calls are counted.
#[derive(Debug)]
struct Count {
    asked_by: Vec<u64>,
    since: Instant,
    next: u8,
    sums: Sums,
}

/// A walk in which some are picked out.
#[derive(Debug)]
struct Search<W: Wanted> {
    asked_by: u64,
    until: Instant,
    wanted: W,
    /// The only place on the ring at which it can be.
    position: Option<u64>,
    next: u8,
    /// Those of the stretch before that are still to be looked at.
    keys: VecDeque<CallId>,
    found: Vec<W::Line>,
}

type Searches<W> = VecDeque<Search<W>>;

/// What is being looked for.
#[derive(Debug, Default)]
pub(super) struct Looks {
    /// Who has asked since the present count began: what it has passed may have changed.
    next_count: Vec<u64>,
    count: Option<Count>,
    /// The latest sums, and how long they hold.
    counted: Option<(Sums, Instant)>,
    calls: Searches<CallFilter>,
    users: Searches<UserFilter>,
    /// At once, after what has come in meanwhile.
    go_on: Option<Instant>,
}

impl Looks {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.go_on
    }

    /// Somebody wants to know what all calls add up to.
    pub(super) fn count(&mut self, ask: u64) {
        self.next_count.push(ask);
    }

    /// Somebody wants to see such calls.
    pub(super) fn search(
        &mut self,
        ask: u64,
        filter: CallFilter,
        position: Option<u64>,
        now: Instant,
    ) {
        self.calls
            .push_back(Search::new(ask, filter, position, now));
    }

    /// Somebody wants to see such users.
    pub(super) fn search_users(
        &mut self,
        ask: u64,
        filter: UserFilter,
        position: Option<u64>,
        now: Instant,
    ) {
        self.users
            .push_back(Search::new(ask, filter, position, now));
    }

    /// Goes on, if there is anything to look for. What was found out by now.
    pub(super) fn go_on(&mut self, inside: &Inside<'_>, now: Instant) -> Vec<Found> {
        let mut found = Vec::new();
        if self.count.is_none() && !self.next_count.is_empty() {
            let asked_by = std::mem::take(&mut self.next_count);
            match self.counted {
                Some((sums, until)) if now < until => found.push(Found::Sums(asked_by, sums)),
                _ => self.count = Some(Count::new(asked_by, now)),
            }
        }
        if let Some(mut count) = self.count.take() {
            if count.go_on(inside) {
                let until = now + now.since(count.since) * SUMS_HOLD;
                self.counted = Some((count.sums, until));
                found.push(Found::Sums(count.asked_by, count.sums));
            } else {
                self.count = Some(count);
            }
        }
        if let Some((ask, lines)) = next_of(&mut self.calls, inside, now) {
            found.push(Found::Lines(ask, Answer::Calls(lines)));
        }
        if let Some((ask, lines)) = next_of(&mut self.users, inside, now) {
            found.push(Found::Lines(ask, Answer::Users(lines)));
        }
        let searches = self.calls.len().saturating_add(self.users.len());
        let idle = self.count.is_none() && self.next_count.is_empty() && searches == 0;
        self.go_on = (!idle).then_some(now);
        found
    }
}

/// Goes on with the first search. Who asked, and what was found, once it is over.
fn next_of<W: Wanted>(
    searches: &mut Searches<W>,
    inside: &Inside<'_>,
    now: Instant,
) -> Option<(u64, Vec<W::Line>)> {
    searches.retain(|search| now < search.until);
    let is_over = searches.front_mut()?.go_on(inside, now);
    let search = is_over.then(|| searches.pop_front()).flatten()?;
    Some((search.asked_by, search.found))
}

impl Count {
    fn new(asked_by: Vec<u64>, now: Instant) -> Self {
        Self {
            asked_by,
            since: now,
            next: 0,
            sums: Sums::default(),
        }
    }

    /// Whether all have been counted.
    fn go_on(&mut self, inside: &Inside<'_>) -> bool {
        let mut counted = 0;
        while self.next < STRETCHES && counted < COUNTS {
            let (gauges, looks) = inside.ground.cluster.gauges_in(self.next, STRETCHES);
            self.sums.gauges.add(gauges);
            counted = counted.saturating_add(looks);
            for call in inside.calls.moving_in(self.next, STRETCHES) {
                self.sums.transactions += call.sip.transactions() as u64;
                let legs = call
                    .sip
                    .legs()
                    .filter(|(_, leg)| leg.is_stranded() && leg.ended().is_none());
                self.sums.unreachable += legs.count() as u64;
            }
            self.next += 1;
        }
        self.next == STRETCHES
    }
}

impl<W: Wanted> Search<W> {
    fn new(asked_by: u64, wanted: W, position: Option<u64>, now: Instant) -> Self {
        Self {
            asked_by,
            until: now + SEARCH_TIMEOUT,
            wanted,
            position,
            next: 0,
            keys: VecDeque::new(),
            found: Vec::new(),
        }
    }

    /// Whether all were looked at, or enough were found.
    fn go_on(&mut self, inside: &Inside<'_>, now: Instant) -> bool {
        let (mut reads, mut glances) = (0, 0);
        while self.found.len() < self.wanted.limit() {
            let Some(key) = self.keys.pop_front() else {
                if self.next == STRETCHES {
                    return true;
                }
                let place = (self.next, STRETCHES);
                let stretch = inside.ground.cluster.keys_in(place, W::IS_NAMED);
                let fits = |key: &CallId| self.position.is_none_or(|at| at == key.position);
                self.keys.extend(stretch.filter(fits));
                self.next += 1;
                continue;
            };
            if reads == READS || glances == GLANCES {
                self.keys.push_front(key);
                return false;
            }
            glances += 1;
            if !self.wanted.shows(inside, key) {
                continue;
            }
            reads += 1;
            self.found.extend(self.wanted.read(inside, key, now));
        }
        true
    }
}
