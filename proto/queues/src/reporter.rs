//! Keeps one shard's facts for the host, and reports those that have changed (QUEUES.md Q3).
//!
//! Each change moves its subject to the end of a log. A report has the subjects after the position
//! that the host has acknowledged, and only one is in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant, millis};

use crate::directory::BucketValue;
use crate::message::{Activity, AgentFact, CallFact, Fact, Report, Watch};
use crate::ticket::{CallerStage, Role, Ticket};

/// The interval at which a message without a response is sent again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long the tickets of a call that has moved wait for its next owner's report.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent gets no caller after its call has moved.
const MOVE_DELAY: Duration = Duration::from_secs(1);
/// How long a call without tickets is reported, so that it overrides its previous owner's report.
pub(crate) const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(30);
/// How long a former owner reports a bucket, while its next owner may still be claiming it.
const BUCKET_MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const FACTS_PER_REPORT: usize = 256;

/// The tickets of a call, at the time when its record was committed.
#[derive(Clone, Debug)]
pub struct CallTickets {
    /// The epoch of the call's owner.
    pub epoch: u32,
    /// The age of the call.
    pub age: Duration,
    /// The tickets.
    pub tickets: Vec<Ticket>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Call(CallId),
    Agent(String),
    Trunk(String),
    Bucket(u8),
}

struct ReportedCall {
    tickets: CallTickets,
    /// When the call had the age in `tickets`.
    at: Instant,
    has_moved: bool,
    /// When a moved call loses its tickets, or one without tickets is forgotten.
    expires_at: Option<Instant>,
}

#[derive(Default)]
struct ReportedAgent {
    /// Its activity in each call that it has on this shard.
    calls: BTreeMap<CallId, Activity>,
    talked_until: Option<Instant>,
    wraps_up_until: Option<Instant>,
    is_registered: bool,
}

/// The order in which subjects have last changed.
#[derive(Default)]
struct Log {
    subjects: BTreeMap<u64, Subject>,
    positions: BTreeMap<Subject, u64>,
    end: u64,
}

impl Log {
    fn touch(&mut self, subject: Subject) {
        self.remove(&subject);
        self.end += 1;
        self.positions.insert(subject.clone(), self.end);
        self.subjects.insert(self.end, subject);
    }

    fn remove(&mut self, subject: &Subject) {
        if let Some(position) = self.positions.remove(subject) {
            self.subjects.remove(&position);
        }
    }
}

/// A report that has no acknowledgement.
struct InFlight {
    /// The number and the `complete_for` of its first transmission.
    number: u64,
    complete_for: u64,
    /// `None` if it is to be repeated now.
    retry_at: Option<Instant>,
}

/// The facts of one shard.
#[derive(Default)]
pub struct Reporter {
    calls: BTreeMap<CallId, ReportedCall>,
    expiries: BTreeSet<(Instant, CallId)>,
    /// The watched agents, by identity.
    agents: BTreeMap<String, ReportedAgent>,
    /// The identities of the agents in each call.
    agents_by_call: BTreeMap<CallId, Vec<String>>,
    /// The number of calls with each watched trunk.
    trunks: BTreeMap<String, u32>,
    full_trunks: BTreeSet<String>,
    buckets: BTreeMap<u8, BucketValue>,
    /// The buckets that this shard no longer owns, and when each is forgotten.
    moved_buckets: BTreeMap<u8, Instant>,
    log: Log,

    pub(crate) session: u64,
    /// The version of this term's latest watch, or 0.
    watch_version: u64,
    /// The version of the watch for which the shard has supplied all facts.
    complete_for: u64,
    /// What the host has acknowledged: a position in the log, and a `complete_for`.
    acked_cursor: u64,
    acked_complete_for: u64,
    reports: u64,
    in_flight: Option<InFlight>,
}

/// Returns the agents with which these tickets have a conversation, and their wrap-up times.
fn conversations(tickets: &[Ticket]) -> impl Iterator<Item = (&String, u64)> {
    tickets.iter().filter_map(|ticket| match &ticket.role {
        Role::Caller(caller) => match &caller.stage {
            CallerStage::Connected(Some(agent)) => Some((agent, caller.ring.wrap_up_ms)),
            _ => None,
        },
        _ => None,
    })
}

impl Reporter {
    /// Returns whether these are the call's tickets as last published by its present owner.
    #[must_use]
    pub fn is_published(&self, key: CallId, tickets: &[Ticket]) -> bool {
        match self.calls.get(&key) {
            Some(call) => !call.has_moved && call.tickets.tickets == tickets,
            None => tickets.is_empty(),
        }
    }

    /// Replaces the tickets of a call, whose record has been committed.
    pub fn publish(&mut self, key: CallId, tickets: CallTickets, now: Instant) {
        if let Some(before) = self.calls.get(&key) {
            for (identity, wrap_up_ms) in conversations(&before.tickets.tickets) {
                let continues = conversations(&tickets.tickets).any(|(other, _)| other == identity);
                if !continues && let Some(agent) = self.agents.get_mut(identity) {
                    agent.talked_until = Some(now);
                    agent.wraps_up_until = Some(now + Duration::from_millis(wrap_up_ms));
                    self.log.touch(Subject::Agent(identity.clone()));
                }
            }
        }

        let expires_at = tickets.tickets.is_empty().then(|| now + TOMBSTONE_LIFETIME);
        let call = ReportedCall {
            tickets,
            at: now,
            has_moved: false,
            expires_at,
        };
        self.insert(key, call);
    }

    fn insert(&mut self, key: CallId, call: ReportedCall) {
        let expires_at = call.expires_at;
        if let Some(at) = self.calls.insert(key, call).and_then(|old| old.expires_at) {
            self.expiries.remove(&(at, key));
        }
        self.expiries.extend(expires_at.map(|at| (at, key)));
        self.log.touch(Subject::Call(key));
    }

    /// Notes that the shard no longer has a call. Its tickets stay until its next owner reports.
    pub fn on_call_gone(&mut self, key: CallId, now: Instant) {
        // An ended call has no legs. These continue at its next owner, whose report may be later.
        for identity in self.agents_by_call.get(&key).into_iter().flatten() {
            if let Some(agent) = self.agents.get_mut(identity) {
                agent.wraps_up_until = agent.wraps_up_until.max(Some(now + MOVE_DELAY));
            }
        }
        self.set_agents(key, &[], now);

        if let Some(call) = self.calls.get(&key)
            && call.expires_at.is_none()
        {
            let moved = ReportedCall {
                tickets: call.tickets.clone(),
                at: call.at,
                has_moved: true,
                expires_at: Some(now + MOVE_TIMEOUT),
            };
            self.insert(key, moved);
        }
    }

    /// Returns whether the host needs to know of any agent's calls.
    #[must_use]
    pub fn watches_agents(&self) -> bool {
        !self.agents.is_empty()
    }

    /// Returns whether the host needs to know of this agent's calls.
    #[must_use]
    pub fn watches(&self, identity: &str) -> bool {
        self.agents.contains_key(identity)
    }

    /// Replaces the agents that have a leg in a call.
    pub fn set_agents(&mut self, key: CallId, legs: &[(&str, Activity)], now: Instant) {
        let before = self.agents_by_call.remove(&key).unwrap_or_default();
        let mut current = Vec::from_iter(legs.iter().map(|(identity, _)| (*identity).to_owned()));
        current.sort_unstable();
        current.dedup();

        for identity in before.iter().chain(&current) {
            let Some(agent) = self.agents.get_mut(identity) else {
                continue;
            };
            let own = legs.iter().filter(|(other, _)| other == identity);
            let activity = own.map(|(_, activity)| *activity).max();
            let previous = match activity {
                Some(activity) => agent.calls.insert(key, activity),
                None => agent.calls.remove(&key),
            };
            if previous != activity {
                if previous == Some(Activity::Talking) {
                    agent.talked_until = Some(now);
                }
                self.log.touch(Subject::Agent(identity.clone()));
            }
        }

        if !current.is_empty() {
            self.agents_by_call.insert(key, current);
        }
    }

    /// Updates which agents this shard knows to be registered.
    pub fn update_registrations(&mut self, mut is_registered: impl FnMut(&str) -> bool) {
        for (identity, agent) in &mut self.agents {
            if agent.is_registered != is_registered(identity) {
                agent.is_registered = !agent.is_registered;
                self.log.touch(Subject::Agent(identity.clone()));
            }
        }
    }

    /// Updates the numbers of this shard's calls with the watched trunks.
    pub fn update_trunks(&mut self, calls_with: impl Fn(&str) -> u32) {
        for (trunk, calls) in &mut self.trunks {
            let current = calls_with(trunk);
            if std::mem::replace(calls, current) != current {
                self.log.touch(Subject::Trunk(trunk.clone()));
            }
        }
    }

    /// Sets the committed value of a bucket, or `None` if this shard does not own the bucket.
    pub fn set_bucket(&mut self, index: u8, value: Option<BucketValue>, now: Instant) {
        let Some(value) = value else {
            if self.buckets.contains_key(&index) {
                let until = now + BUCKET_MOVE_TIMEOUT;
                self.moved_buckets.entry(index).or_insert(until);
            }
            return;
        };

        self.moved_buckets.remove(&index);
        if self.buckets.get(&index) != Some(&value) {
            self.buckets.insert(index, value);
            self.log.touch(Subject::Bucket(index));
        }
    }

    /// Returns whether a value of the bucket has been set since its record has had this epoch.
    #[must_use]
    pub fn has_bucket(&self, index: u8, epoch: u32) -> bool {
        let value = self.buckets.get(&index);
        value.is_some_and(|value| value.epoch == epoch)
    }

    /// Returns whether further outbound calls over this trunk must be refused.
    #[must_use]
    pub fn is_backlog_full(&self, trunk: &str) -> bool {
        self.full_trunks.contains(trunk)
    }

    /// Returns whether a host of this term has asked for reports.
    #[must_use]
    pub const fn is_watched(&self) -> bool {
        self.watch_version > 0
    }

    /// Returns whether it has never had a fact, and no host asks for any.
    #[inline]
    pub(crate) const fn is_unused(&self) -> bool {
        self.log.end == 0 && self.watch_version == 0
    }

    /// Returns whether the host waits for [`Self::set_complete`].
    #[must_use]
    pub const fn is_incomplete(&self) -> bool {
        self.complete_for != self.watch_version
    }

    /// Notes that the shard has supplied all facts for the current watch and term.
    pub const fn set_complete(&mut self) {
        self.complete_for = self.watch_version;
    }

    /// Starts to report everything again, to the host of a new term.
    pub(crate) fn restart(&mut self) {
        self.session += 1;
        self.watch_version = 0;
        self.complete_for = 0;
        self.acked_cursor = 0;
        self.acked_complete_for = 0;
        self.in_flight = None;
    }

    /// Applies a watch, unless a later one has arrived. Returns whether it has a new agent.
    pub(crate) fn on_watch(&mut self, watch: Watch) -> bool {
        if watch.version <= self.watch_version {
            // The host repeats its watch if it has lost this shard's reports.
            self.acked_complete_for = 0;
            return false;
        }
        self.watch_version = watch.version;
        self.full_trunks = watch.full_trunks;

        let unwatched =
            |identity: &String, _: &mut _| watch.has_all_agents && !watch.agents.contains(identity);
        for (identity, _) in self.agents.extract_if(.., unwatched) {
            self.log.remove(&Subject::Agent(identity));
        }
        let unwatched = |trunk: &String, _: &mut _| !watch.trunks.contains(trunk);
        for (trunk, _) in self.trunks.extract_if(.., unwatched) {
            self.log.remove(&Subject::Trunk(trunk));
        }

        let known_agents = self.agents.len();
        for identity in watch.agents {
            self.agents.entry(identity).or_default();
        }
        for trunk in watch.trunks {
            // The host forgets the counts of a trunk that it has stopped watching.
            self.trunks.entry(trunk.clone()).or_default();
            self.log.touch(Subject::Trunk(trunk));
        }
        self.agents.len() > known_agents
    }

    pub(crate) fn on_ack(&mut self, report: u64, cursor: u64) {
        // If a round trip takes longer than the retry interval, the latest number never returns.
        if let Some(sent) = self.in_flight.take_if(|sent| sent.number <= report) {
            self.acked_cursor = cursor;
            self.acked_complete_for = sent.complete_for;
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let retry = self.in_flight.as_ref().and_then(|sent| sent.retry_at);
        let expiry = self.expiries.first().map(|(at, _)| *at);
        let moves = self.moved_buckets.values().copied();
        retry.into_iter().chain(expiry).chain(moves).min()
    }

    /// Returns whether a report has had no acknowledgement in time.
    pub(crate) fn on_timeout(&mut self, now: Instant) -> bool {
        while let Some(&(at, key)) = self.expiries.first()
            && at <= now
        {
            self.expiries.pop_first();
            let call = self.calls.remove(&key).expect("each expiry has its call");
            if call.has_moved {
                let lost = CallTickets {
                    tickets: Vec::new(),
                    ..call.tickets
                };
                self.publish(key, lost, now);
            } else if self.log.positions[&Subject::Call(key)] <= self.acked_cursor {
                self.log.remove(&Subject::Call(key));
            } else {
                // The host may still have the call's tickets.
                self.publish(key, call.tickets, now);
            }
        }

        for (index, _) in self.moved_buckets.extract_if(.., |_, until| *until <= now) {
            self.buckets.remove(&index);
            self.log.remove(&Subject::Bucket(index));
        }

        let is_late = |sent: &mut InFlight| sent.retry_at.take_if(|at| *at <= now).is_some();
        self.in_flight.as_mut().is_some_and(is_late)
    }

    fn fact(&self, subject: &Subject, now: Instant) -> Fact {
        match subject {
            Subject::Call(key) => {
                let call = &self.calls[key];
                let age = call.tickets.age + now.since(call.at);
                Fact::Call(CallFact {
                    key: *key,
                    epoch: call.tickets.epoch,
                    age_ms: millis(age).into(),
                    tickets: call.tickets.tickets.clone(),
                    has_moved: call.has_moved,
                })
            }
            Subject::Agent(identity) => {
                let agent = &self.agents[identity];
                let wrap_up = agent.wraps_up_until.map(|until| until.since(now));
                let fact = AgentFact {
                    activity: agent.calls.values().copied().max(),
                    idle_ms: agent.talked_until.map(|at| millis(now.since(at)).into()),
                    wrap_up_ms: wrap_up.map_or(0, millis).into(),
                    is_registered: agent.is_registered,
                };
                Fact::Agent(identity.clone(), fact)
            }
            Subject::Trunk(trunk) => Fact::Trunk(trunk.clone(), self.trunks[trunk]),
            Subject::Bucket(index) => Fact::Bucket(*index, self.buckets[index].clone()),
        }
    }

    /// Returns the next report, if the host lacks anything and none is in flight.
    pub(crate) fn poll_report(&mut self, now: Instant) -> Option<Report> {
        let has_news = self.acked_cursor < self.log.end && !self.log.subjects.is_empty();
        let is_waiting = self
            .in_flight
            .as_ref()
            .is_some_and(|sent| sent.retry_at.is_some());
        if is_waiting || !(has_news || self.acked_complete_for != self.complete_for) {
            return None;
        }

        let unacked = (Bound::Excluded(self.acked_cursor), Bound::Unbounded);
        let mut subjects = self.log.subjects.range(unacked).peekable();
        let page = subjects.by_ref().take(FACTS_PER_REPORT);
        let facts = page.map(|(_, subject)| self.fact(subject, now)).collect();
        let (to, complete_for) = match subjects.peek() {
            Some((next, _)) => (**next - 1, 0),
            None => (self.log.end, self.complete_for),
        };

        self.reports += 1;
        let sent = self.in_flight.get_or_insert(InFlight {
            number: self.reports,
            complete_for,
            retry_at: None,
        });
        sent.retry_at = Some(now + RETRY_INTERVAL);

        Some(Report {
            session: self.session,
            number: self.reports,
            from: self.acked_cursor,
            to,
            facts,
            complete_for,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_bucket_is_reported_while_its_next_owner_may_be_claiming_it() {
        let start = Instant::START;
        let mut reporter = Reporter::default();
        reporter.set_bucket(7, Some(BucketValue::default()), start);
        reporter.set_bucket(7, None, start);

        let mut facts_for_new_host = |now| {
            reporter.on_timeout(now);
            reporter.restart();
            reporter.poll_report(now).map(|report| report.facts)
        };
        let bucket = Fact::Bucket(7, BucketValue::default());
        assert_eq!(facts_for_new_host(start), Some(vec![bucket]));
        assert_eq!(facts_for_new_host(start + BUCKET_MOVE_TIMEOUT), None);
    }
}
