//! The host: it merges the reports of all shards, and assigns agents, takers and channels
//! (QUEUES.md Q4).
//!
//! A report only updates tables and marks what it affects. [`Host::work`] then takes the decisions.

mod agents;
mod assignment;
mod links;
mod positions;
mod queue;
mod requests;
mod tickets;
mod trunks;

use std::collections::{BTreeMap, BTreeSet};

use callring_base::time::{Duration, Instant};

use self::agents::Agents;
use self::links::Links;
use self::queue::QueueTable;
use self::requests::PendingRequest;
use self::tickets::Tickets;
pub use self::trunks::TrunkLimits;
use self::trunks::Trunks;
use crate::directory::Directory;
use crate::message::{Fact, Report, Watch};
use crate::reporter::RETRY_INTERVAL;
use crate::shard::{Effect, Environment, Outbox};
use crate::term::{ShardAddress, Term};
use crate::ticket::{Agent, QueueName};

/// The interval at which a host without tickets removes what is no longer used.
const CLEANUP_INTERVAL: Duration = Duration::from_mins(1);

/// A queue that the configuration defines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedAgents {
    /// The queue.
    pub queue: QueueName,
    /// Its agents. Each is logged in until it requests otherwise.
    pub agents: Vec<Agent>,
    /// Its limit of callers.
    pub max: u32,
    /// Whether the application puts all its callers into this queue.
    pub is_only_queue: bool,
}

/// A time in milliseconds. Unlike an [`Instant`], it can precede the start of this node.
type Stamp = i64;

/// Returns the time `ago_ms` before `now`.
fn stamp(now: Instant, ago_ms: u64) -> Stamp {
    (now.as_nanos() / 1_000_000).cast_signed() - ago_ms.cast_signed()
}

fn elapsed_ms(since: Stamp, now: Instant) -> u64 {
    (stamp(now, 0) - since).max(0).cast_unsigned()
}

pub(crate) struct Host {
    links: Links,
    tickets: Tickets,
    queues: QueueTable,
    agents: Agents,
    trunks: Trunks,
    directory: Directory,
    requests: BTreeMap<(ShardAddress, u64), PendingRequest>,
    /// Whether every shard has reported all its facts in this term. Nothing is decided before.
    is_ready: bool,
    has_work: bool,
    tick_at: Instant,
    last_tick: Instant,
}

impl Host {
    pub(crate) fn new(term: &Term, listed: &[ListedAgents], now: Instant) -> Self {
        let mut host = Self {
            links: Links::new(term, now),
            tickets: Tickets::default(),
            queues: QueueTable::default(),
            agents: Agents::default(),
            trunks: Trunks::default(),
            directory: Directory::default(),
            requests: BTreeMap::new(),
            is_ready: false,
            has_work: true,
            tick_at: now + RETRY_INTERVAL,
            last_tick: now,
        };
        host.configure(listed);
        host
    }

    /// Returns the host of the next term. It keeps only what no report could restore.
    pub(crate) fn restart(self, term: &Term, listed: &[ListedAgents], now: Instant) -> Self {
        let mut host = Self {
            links: self.links.restart(term),
            tickets: self.tickets.restart(),
            queues: self.queues.restart(),
            agents: self.agents.restart(),
            ..Self::new(term, &[], now)
        };
        host.configure(listed);
        host
    }

    pub(crate) fn configure(&mut self, listed: &[ListedAgents]) {
        self.queues.configure(listed, &mut self.agents);
        self.has_work = true;
    }

    pub(crate) const fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(crate) const fn has_work(&self) -> bool {
        self.has_work
    }

    pub(crate) fn on_report(
        &mut self,
        from: ShardAddress,
        report: Report,
        outbox: &mut Outbox,
        now: Instant,
    ) {
        let was_complete_for = self.links.complete_for();
        if !self.links.accept(from, &report, outbox) {
            return;
        }
        self.has_work = true;

        let complete_for = self.links.complete_for();
        // A shard that has passed through another term may have taken another host's orders.
        self.is_ready &= complete_for > 0;
        if complete_for > was_complete_for {
            self.queues.mark_all();
        }

        for fact in report.facts {
            match fact {
                Fact::Call(call) => self.on_call(from, call, now),
                Fact::Agent(identity, fact) => self.agents.on_fact(from, &identity, fact, now),
                Fact::Trunk(trunk, calls) => self.trunks.on_calls(from, &trunk, calls, now),
                Fact::Bucket(index, value) => {
                    let changes = self.directory.on_report(index, &value, now);
                    self.queues.on_entries(changes, &mut self.agents);
                }
            }
        }
    }

    /// Takes the decisions that the changes since the last call allow.
    pub(crate) fn work(&mut self, environment: &dyn Environment, out: &mut Outbox, now: Instant) {
        self.has_work = false;
        self.update_watch(out);

        if !self.is_ready && self.links.is_complete() && !self.tickets.has_moving_calls() {
            self.is_ready = true;
            self.queues.mark_all();
        }
        if self.is_ready {
            self.admit(now);
            self.assign_callers(now);
            self.grant_channels(environment, now);
            self.send_orders(out, now);
            self.serve_requests(out, now);

            let writes = self.directory.take_writes(now);
            out.effects.extend(writes.into_iter().map(Effect::Write));
            // The decisions may have changed which backlogs are full.
            self.update_watch(out);
        }

        if self.is_busy() {
            self.tick_at = self.tick_at.min(now + RETRY_INTERVAL);
        }
    }

    /// Sends the shards a new watch if the host needs other facts.
    fn update_watch(&mut self, outbox: &mut Outbox) {
        let version = self.links.next_version();
        let has_changed = self.agents.take_change(version) | self.trunks.take_change(version);
        if has_changed {
            self.links.set_version(version);
        }

        self.links.send_watch(outbox, |version| Watch {
            version,
            has_all_agents: self.is_ready,
            agents: self.agents.identities().cloned().collect(),
            trunks: self.trunks.names().cloned().collect(),
            full_trunks: BTreeSet::from_iter(self.trunks.full().cloned()),
        });
    }

    /// Returns whether anything may have to be repeated or updated soon.
    fn is_busy(&self) -> bool {
        !self.links.is_complete()
            || !self.is_ready
            || self.queues.has_callers()
            || self.tickets.has_unconfirmed()
            || !self.requests.is_empty()
            || self.directory.is_writing()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [self.agents.next_deadline(), self.trunks.next_deadline()];
        deadlines.into_iter().flatten().chain([self.tick_at]).min()
    }

    pub(crate) fn on_timeout(&mut self, outbox: &mut Outbox, now: Instant) {
        self.has_work |= self.agents.on_timeout(now) | self.trunks.on_timeout(now);
        if now < self.tick_at {
            return;
        }

        let last_tick = std::mem::replace(&mut self.last_tick, now);
        self.tick_at = now + CLEANUP_INTERVAL;
        self.has_work = true;

        self.links.retry(outbox);
        self.tickets.retry(last_tick, now);
        if self.directory.is_writing() || self.directory.next_renewal().is_some_and(|at| at <= now)
        {
            self.directory.retry(now);
        }
        self.expire_requests();
        if self.is_ready {
            self.queues.mark_all();
            self.update_positions(now);
            self.queues.forget_idle(&mut self.agents);
            self.agents.forget_unused(now);
            self.trunks.forget_unused(now);
        }
    }
}
