//! The queues at the host: the order of their callers, their takers and their agents.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use callring_base::time::Instant;

use super::agents::Agents;
use super::{ListedAgents, Stamp, elapsed_ms, stamp};
use crate::directory::{Entry, EntryKey, Login};
use crate::limits::{CALLERS_MAX, IDLE_QUEUES_MAX};
use crate::request::QueueTotals;
use crate::ticket::{Agent, Caller, CallerStage, Position, QueueName, TicketId};

/// The weight of the earlier intervals in their average, relative to the latest one.
const INTERVAL_INERTIA: u64 = 4;

/// The callers of one class are served in their order of arrival. The lowest class is first.
type Class = Reverse<(bool, u8)>;

/// Orders the callers of all queues. The lowest is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    class: Class,
    place: u64,
    pub(super) id: TicketId,
}

impl Rank {
    pub(super) const fn of(id: TicketId, caller: &Caller, place: u64) -> Self {
        Self {
            class: Reverse((caller.has_returned, caller.priority)),
            place,
            id,
        }
    }
}

/// An agent that is logged in to a queue.
pub(super) struct Member {
    pub(super) target: String,
    pub(super) is_paused: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The callers without a conversation, each with the time of its entry.
    pub(super) callers: BTreeMap<Rank, Stamp>,
    /// Those of them that have no assignment.
    pub(super) unassigned: BTreeSet<Rank>,
    class_sizes: BTreeMap<Class, u32>,
    /// The sum of the times in `callers`.
    entry_sum: i64,
    pub(super) takers: BTreeSet<(Stamp, TicketId)>,

    /// The agents, by identity. They are derived from the next three fields.
    pub(super) members: BTreeMap<String, Member>,
    configured: Option<Vec<Agent>>,
    /// The agents that the latest caller with any has listed.
    listed_by_caller: Vec<Agent>,
    pub(super) logins: BTreeMap<String, (Agent, Login)>,

    pub(super) stored_max: Option<u32>,
    /// The limit of the latest caller, or else of the configuration.
    usual_max: Option<u32>,
    pub(super) totals: QueueTotals,
    /// The average time between two connections while callers were waiting.
    interval_ms: Option<u64>,
    /// When the current interval has begun.
    interval_start: Stamp,
    /// When a caller last entered.
    used_at: Stamp,
    /// Whether a caller may not have its current position.
    pub(super) has_untold_changes: bool,
}

impl Queue {
    pub(super) fn size(&self) -> u32 {
        u32::try_from(self.callers.len()).unwrap_or(u32::MAX)
    }

    /// Returns the limit for a caller that has this limit of its own. A stored limit replaces it.
    pub(super) fn max_for(&self, max: u32) -> u32 {
        self.stored_max.unwrap_or(max)
    }

    pub(super) fn max(&self) -> u32 {
        self.stored_max.or(self.usual_max).unwrap_or(CALLERS_MAX)
    }

    /// Returns whether it has no reason to exist, apart from its totals.
    pub(super) fn is_idle(&self) -> bool {
        self.callers.is_empty()
            && self.takers.is_empty()
            && self.configured.is_none()
            && self.logins.is_empty()
            && self.stored_max.is_none()
    }

    pub(super) fn average_wait_ms(&self, now: Instant) -> u64 {
        let average_entry = self.entry_sum.checked_div(self.size().into());
        average_entry.map_or(0, |entry| elapsed_ms(entry, now))
    }

    pub(super) fn expected_wait_ms(&self) -> Option<u64> {
        Some(self.interval_ms? * u64::from(self.size() + 1))
    }

    /// Returns the position of a caller that is the latest of its class.
    pub(super) fn position_of_latest(&self, rank: Rank) -> u32 {
        self.class_sizes
            .range(..=rank.class)
            .map(|(_, size)| size)
            .sum()
    }

    pub(super) fn position(&self, position: u32, caller: &Caller, now: Instant) -> Position {
        Position {
            position,
            size: self.size(),
            max: self.max_for(caller.max),
            average_wait_ms: self.average_wait_ms(now),
            interval_ms: self.interval_ms,
        }
    }

    pub(super) fn on_connected(&mut self, entered: Stamp, now: Instant) {
        self.totals.connected += 1;
        self.totals.waited_ms += elapsed_ms(entered, now);

        let latest = elapsed_ms(self.interval_start.max(entered), now);
        let earlier = self.interval_ms.unwrap_or(latest);
        self.interval_ms = Some((earlier * INTERVAL_INERTIA + latest) / (INTERVAL_INERTIA + 1));
        self.interval_start = stamp(now, 0);
    }

    /// Returns the listed agents that have logged out.
    pub(super) fn logged_out(&self) -> impl Iterator<Item = &Agent> {
        let configured = self.configured.iter().flatten();
        let listed = configured.chain(&self.listed_by_caller);
        let absent = listed.filter(|agent| !self.members.contains_key(&agent.identity));
        BTreeMap::from_iter(absent.map(|agent| (&agent.identity, agent))).into_values()
    }

    fn update_members(&mut self, name: &QueueName, agents: &mut Agents) {
        let before = std::mem::take(&mut self.members);
        let listed = self
            .configured
            .iter()
            .flatten()
            .chain(&self.listed_by_caller);
        let listed = listed.map(|agent| (agent, Login::Available));
        let logins = self.logins.values().map(|(agent, login)| (agent, *login));

        // A login overrides what a list implies.
        for (agent, login) in listed.chain(logins) {
            if login == Login::LoggedOut {
                self.members.remove(&agent.identity);
                continue;
            }
            if !before.contains_key(&agent.identity) {
                agents.join(&agent.identity, name);
            }
            let member = Member {
                target: agent.target.clone(),
                is_paused: login == Login::Paused,
            };
            self.members.insert(agent.identity.clone(), member);
        }

        for identity in before.keys().chain(self.logins.keys()) {
            if !self.members.contains_key(identity) {
                agents.leave(identity, name);
            }
        }
    }
}

/// All queues.
#[derive(Default)]
pub(super) struct QueueTable {
    queues: BTreeMap<QueueName, Queue>,
    /// The queues that have callers.
    occupied: BTreeSet<QueueName>,
    /// The queues in which an assignment may have become possible.
    marked: BTreeSet<QueueName>,
    /// The configured agents of each application that has only one queue. They also serve the
    /// callers that still wait under an earlier name of that queue.
    agents_of_apps: BTreeMap<String, Vec<Agent>>,
}

impl QueueTable {
    /// Returns the queues of the next term, without what the shards will report again.
    pub(super) fn restart(self) -> Self {
        let queues = self.queues.into_iter().map(|(name, queue)| {
            let kept = Queue {
                usual_max: queue.usual_max,
                totals: queue.totals,
                interval_ms: queue.interval_ms,
                interval_start: queue.interval_start,
                used_at: queue.used_at,
                ..Queue::default()
            };
            (name, kept)
        });
        Self {
            queues: queues.collect(),
            ..Self::default()
        }
    }

    pub(super) fn get(&self, name: &QueueName) -> Option<&Queue> {
        self.queues.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&QueueName, &Queue)> {
        self.queues.iter()
    }

    /// Returns a queue, which is created if it does not exist.
    pub(super) fn entry(&mut self, name: &QueueName) -> &mut Queue {
        self.queues.entry(name.clone()).or_default()
    }

    pub(super) fn occupied(&self) -> Vec<QueueName> {
        self.occupied.iter().cloned().collect()
    }

    pub(super) fn has_callers(&self) -> bool {
        !self.occupied.is_empty()
    }

    pub(super) fn mark(&mut self, name: &QueueName) {
        if self.occupied.contains(name) {
            self.marked.insert(name.clone());
        }
    }

    pub(super) fn mark_all(&mut self) {
        self.marked.clone_from(&self.occupied);
    }

    pub(super) fn take_marked(&mut self) -> BTreeSet<QueueName> {
        std::mem::take(&mut self.marked)
    }

    pub(super) fn add_caller(&mut self, rank: Rank, caller: &Caller, entered: Stamp) {
        let queue = self.entry(&caller.queue);
        queue.callers.insert(rank, entered);
        *queue.class_sizes.entry(rank.class).or_default() += 1;
        queue.entry_sum += entered;
        queue.has_untold_changes = true;

        let is_waiting = caller.stage == CallerStage::Waiting;
        if is_waiting {
            queue.unassigned.insert(rank);
        }
        self.occupied.insert(caller.queue.clone());
        if is_waiting {
            self.mark(&caller.queue);
        }
    }

    pub(super) fn remove_caller(&mut self, rank: Rank, name: &QueueName) {
        let queue = self.entry(name);
        let entered = queue.callers.remove(&rank).expect("the caller was added");
        queue.unassigned.remove(&rank);
        *queue.class_sizes.entry(rank.class).or_default() -= 1;
        queue.entry_sum -= entered;
        queue.has_untold_changes = true;

        if queue.callers.is_empty() {
            self.occupied.remove(name);
        }
    }

    /// Adopts the limit and the agents of a caller, unless a later one has entered.
    pub(super) fn on_caller(&mut self, caller: &Caller, entered: Stamp, agents: &mut Agents) {
        let queue = self.queues.entry(caller.queue.clone()).or_default();
        let is_latest = entered >= queue.used_at || queue.usual_max.is_none();
        if is_latest {
            queue.used_at = entered;
            queue.usual_max = Some(caller.max);
        }

        let inherited = self.agents_of_apps.get(&caller.queue.app);
        let inherited = inherited.filter(|_| queue.configured.is_none());
        let listed = inherited.unwrap_or(&caller.agents);
        let has_other_agents = !listed.is_empty() && *listed != queue.listed_by_caller;
        if has_other_agents && (is_latest || queue.listed_by_caller.is_empty()) {
            queue.listed_by_caller.clone_from(listed);
            queue.update_members(&caller.queue, agents);
        }
    }

    pub(super) fn configure(&mut self, listed: &[ListedAgents], agents: &mut Agents) {
        let only_queues = listed.iter().filter(|listed| listed.is_only_queue);
        self.agents_of_apps = only_queues
            .map(|listed| (listed.queue.app.clone(), listed.agents.clone()))
            .collect();

        for (name, queue) in &mut self.queues {
            let is_listed = listed.iter().any(|listed| listed.queue == *name);
            let inherited = self.agents_of_apps.get(&name.app);
            if let Some(inherited) = inherited {
                queue.listed_by_caller = if is_listed {
                    Vec::new()
                } else {
                    inherited.clone()
                };
            }
            if !is_listed && (queue.configured.take().is_some() || inherited.is_some()) {
                queue.update_members(name, agents);
            }
        }

        for listed in listed {
            let queue = self.entry(&listed.queue);
            queue.configured = Some(listed.agents.clone());
            queue.usual_max = Some(listed.max);
            queue.update_members(&listed.queue, agents);
        }
        self.mark_all();
    }

    /// Applies the entries of the directory that have changed.
    pub(super) fn on_entries(&mut self, changes: Vec<(EntryKey, Option<Entry>)>, all: &mut Agents) {
        let mut changed = BTreeSet::new();
        for ((name, identity), entry) in changes {
            let queue = self.entry(&name);
            match (identity, entry) {
                (_, Some(Entry::Queue { max })) => queue.stored_max = Some(max),
                (_, Some(Entry::Login(agent, login))) => {
                    queue.logins.insert(agent.identity.clone(), (agent, login));
                }
                (Some(identity), None) => _ = queue.logins.remove(&identity),
                (None, None) => queue.stored_max = None,
            }
            changed.insert(name);
        }

        for name in changed {
            self.entry(&name).update_members(&name, all);
            self.mark(&name);
        }
    }

    /// Removes a queue if it is idle.
    pub(super) fn remove(&mut self, name: &QueueName, agents: &mut Agents) {
        if self.queues.get(name).is_some_and(Queue::is_idle)
            && let Some(queue) = self.queues.remove(name)
        {
            for identity in queue.members.keys() {
                agents.leave(identity, name);
            }
        }
    }

    /// Removes the idle queues beyond the limit, those first that were used longest ago.
    pub(super) fn forget_idle(&mut self, agents: &mut Agents) {
        if self.queues.len() - self.occupied.len() <= IDLE_QUEUES_MAX {
            return;
        }

        let idle = self.queues.iter().filter(|(_, queue)| queue.is_idle());
        let idle = BTreeSet::from_iter(idle.map(|(name, queue)| (queue.used_at, name.clone())));
        for (_, name) in idle.iter().rev().skip(IDLE_QUEUES_MAX) {
            self.remove(name, agents);
        }
    }
}
