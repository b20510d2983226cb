//! The state of each agent, which all its queues share (QUEUES.md Q5).

use std::collections::{BTreeMap, BTreeSet};

use callring_base::time::{Duration, Instant};

use super::{Stamp, elapsed_ms, stamp};
use crate::message::{Activity, AgentFact};
use crate::request::AgentState;
use crate::term::ShardAddress;
use crate::ticket::{CallerStage, Miss, QueueName};

/// How long an agent that has missed a caller is not rung. For an unreachable one, the time doubles
/// with each further failure, up to [`RETRY_MAX`].
const MISS_DELAY: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(40);
/// The interval at which a user is tried although no shard reports a registration.
const UNREGISTERED_RETRY: Duration = Duration::from_mins(1);
/// How long an agent is watched after it has left its last queue.
const UNUSED_LIFETIME: Duration = Duration::from_hours(1);

/// Orders the agents that could ring. The lowest is preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Preference {
    pub(super) is_unreachable: bool,
    idle_since: Option<Stamp>,
    arrival: u64,
}

#[derive(Default)]
struct AgentRecord {
    queues: BTreeSet<QueueName>,
    /// The numbers of tickets for which it rings, and with which it talks.
    ringing_tickets: u32,
    talking_tickets: u32,
    /// Its activity on each shard where it has a call.
    activities: BTreeMap<ShardAddress, Activity>,
    /// The shards that know it to be registered.
    registered_at: BTreeSet<ShardAddress>,
    /// When it last ended a conversation or missed a caller.
    idle_since: Option<Stamp>,
    /// Orders the agents that have had no call.
    arrival: u64,
    rests_until: Option<Instant>,
    /// The number of attempts in a row that have not reached it.
    failures: u32,
    /// When it was last found to be unreachable.
    failed_at: Option<Instant>,
    /// The version of the first watch that has it.
    watched_since: Option<u64>,
    unused_since: Option<Instant>,
}

impl AgentRecord {
    fn state(&self, now: Instant) -> AgentState {
        let activity = self.activities.values().copied().max();
        // A phone that is known to be dead does not count as ringing until its INVITE expires.
        let activity =
            activity.filter(|activity| *activity != Activity::Unresponsive || self.failures == 0);

        if self.talking_tickets > 0 || activity == Some(Activity::Talking) {
            AgentState::Talking
        } else if self.ringing_tickets > 0 || activity.is_some() {
            AgentState::Ringing
        } else if self.failures > 0 || self.registered_at.is_empty() {
            AgentState::Unreachable
        } else if self.rests_until.is_some_and(|until| now < until) {
            AgentState::WrappingUp
        } else {
            AgentState::Available
        }
    }

    /// Returns whether it is time to try an unreachable agent again.
    fn is_retry_due(&self, now: Instant) -> bool {
        let delay = if self.registered_at.is_empty() {
            UNREGISTERED_RETRY
        } else {
            RETRY_MAX.min(MISS_DELAY * (1 << self.failures.saturating_sub(1).min(8)))
        };
        self.failed_at.is_some_and(|at| now.since(at) >= delay)
    }
}

#[derive(Default)]
pub(super) struct Agents {
    /// The agents, by identity.
    records: BTreeMap<String, AgentRecord>,
    arrivals: u64,
    /// When each agent that rests becomes available.
    rest_ends: BTreeSet<(Instant, String)>,
    /// The agents that may have become available since [`Self::take_affected_queues`].
    changed: BTreeSet<String>,
    /// Whether agents have been added or removed since the last watch.
    has_watch_changed: bool,
}

impl Agents {
    /// Returns the agents of the next term, without what the shards will report again.
    pub(super) fn restart(mut self) -> Self {
        for record in self.records.values_mut() {
            *record = AgentRecord {
                idle_since: record.idle_since,
                arrival: record.arrival,
                rests_until: record.rests_until,
                failures: record.failures,
                failed_at: record.failed_at,
                ..AgentRecord::default()
            };
        }
        self.has_watch_changed = true;
        self
    }

    fn record(&mut self, identity: &str) -> &mut AgentRecord {
        self.changed.insert(identity.to_owned());
        self.records.entry(identity.to_owned()).or_insert_with(|| {
            self.arrivals += 1;
            self.has_watch_changed = true;
            AgentRecord {
                arrival: self.arrivals,
                ..AgentRecord::default()
            }
        })
    }

    pub(super) fn identities(&self) -> impl Iterator<Item = &String> {
        self.records.keys()
    }

    /// Returns whether the agents have changed, which the watch with this version will then have.
    pub(super) fn take_change(&mut self, version: u64) -> bool {
        let has_changed = std::mem::take(&mut self.has_watch_changed);
        if has_changed {
            for record in self.records.values_mut() {
                record.watched_since.get_or_insert(version);
            }
        }
        has_changed
    }

    pub(super) fn join(&mut self, identity: &str, queue: &QueueName) {
        self.record(identity).queues.insert(queue.clone());
    }

    pub(super) fn leave(&mut self, identity: &str, queue: &QueueName) {
        if let Some(record) = self.records.get_mut(identity) {
            record.queues.remove(queue);
        }
    }

    /// Counts the agents of a ticket in this stage as busy.
    pub(super) fn hold(&mut self, stage: &CallerStage) {
        for identity in stage.agents() {
            let record = self.record(identity);
            match stage {
                CallerStage::Connected(_) => {
                    record.talking_tickets += 1;
                    record.failures = 0;
                }
                _ => record.ringing_tickets += 1,
            }
        }
    }

    /// Reverts [`Self::hold`].
    pub(super) fn release(&mut self, stage: &CallerStage) {
        for identity in stage.agents() {
            let record = self.record(identity);
            match stage {
                CallerStage::Connected(_) => record.talking_tickets -= 1,
                _ => record.ringing_tickets -= 1,
            }
        }
    }

    fn rest(&mut self, identity: &str, until: Instant) {
        let record = self.record(identity);
        record.rests_until = record.rests_until.max(Some(until));
        self.rest_ends.insert((until, identity.to_owned()));
    }

    pub(super) fn on_miss(&mut self, identity: &str, miss: Miss, now: Instant) {
        let record = self.record(identity);
        record.idle_since = Some(stamp(now, 0));
        match miss {
            Miss::Unanswered => {
                record.failures = 0;
                self.rest(identity, now + MISS_DELAY);
            }
            Miss::Unreachable => {
                record.failures += 1;
                record.failed_at = Some(now);
            }
        }
    }

    /// Notes that an agent has declared itself available, so that its phone is tried at once.
    pub(super) fn on_login(&mut self, identity: &str) {
        self.record(identity).failures = 0;
    }

    pub(super) fn on_fact(
        &mut self,
        from: ShardAddress,
        agent: &str,
        fact: AgentFact,
        now: Instant,
    ) {
        let record = self.record(agent);
        match fact.activity {
            Some(activity) => record.activities.insert(from, activity),
            None => record.activities.remove(&from),
        };
        let idle_since = fact.idle_ms.map(|idle_ms| stamp(now, idle_ms));
        record.idle_since = record.idle_since.max(idle_since);

        let was_registered = !record.registered_at.is_empty();
        if fact.is_registered {
            record.registered_at.insert(from);
        } else {
            record.registered_at.remove(&from);
        }
        if was_registered && record.registered_at.is_empty() {
            record.failed_at = Some(now);
        }
        if fact.activity == Some(Activity::Talking) || (fact.is_registered && !was_registered) {
            record.failures = 0;
        }

        if fact.wrap_up_ms > 0 {
            self.rest(agent, now + Duration::from_millis(fact.wrap_up_ms));
        }
    }

    /// Returns the queues of the agents that have changed.
    pub(super) fn take_affected_queues(&mut self) -> impl Iterator<Item = &QueueName> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let records = changed.filter_map(|identity| self.records.get(&identity));
        records.flat_map(|record| &record.queues)
    }

    pub(super) fn state(&self, identity: &str, now: Instant) -> AgentState {
        self.records[identity].state(now)
    }

    pub(super) fn idle_s(&self, identity: &str, now: Instant) -> Option<u64> {
        let record = &self.records[identity];
        let since = record.idle_since?;
        (record.state(now) != AgentState::Talking).then(|| elapsed_ms(since, now) / 1_000)
    }

    /// Returns the rank of an agent that may ring now. `complete_for` is the version of the latest
    /// watch for which all shards have reported.
    pub(super) fn preference(
        &self,
        identity: &str,
        complete_for: u64,
        now: Instant,
    ) -> Option<Preference> {
        let record = &self.records[identity];
        if record.watched_since? > complete_for {
            return None;
        }

        let is_unreachable = match record.state(now) {
            AgentState::Available => false,
            AgentState::Unreachable if record.is_retry_due(now) => true,
            _ => return None,
        };
        Some(Preference {
            is_unreachable,
            idle_since: record.idle_since,
            arrival: record.arrival,
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.rest_ends.first().map(|(at, _)| *at)
    }

    /// Returns whether an agent's rest has ended.
    pub(super) fn on_timeout(&mut self, now: Instant) -> bool {
        let mut has_ended = false;
        while self.next_deadline().is_some_and(|at| at <= now)
            && let Some((_, identity)) = self.rest_ends.pop_first()
        {
            self.changed.insert(identity);
            has_ended = true;
        }
        has_ended
    }

    /// Stops watching the agents that have been in no queue for long, and starts the retry timer of
    /// those that have never been registered.
    pub(super) fn forget_unused(&mut self, now: Instant) {
        let count = self.records.len();
        self.records.retain(|_, record| {
            record.failed_at.get_or_insert(now);
            let has_ticket = record.ringing_tickets + record.talking_tickets > 0;
            if has_ticket || !record.queues.is_empty() {
                record.unused_since = None;
                return true;
            }
            now.since(*record.unused_since.get_or_insert(now)) < UNUSED_LIFETIME
        });
        self.has_watch_changed |= self.records.len() < count;
    }
}
