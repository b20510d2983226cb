//! Paces outbound calls: grants each a trunk once that has a free channel and rate (QUEUES.md Q7).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::time::{Duration, Instant};

use crate::limits::BACKLOG_MAX;
use crate::shard::Environment;
use crate::term::ShardAddress;
use crate::ticket::TicketId;

/// One in this many channels, rounded up, is left free for other calls.
const RESERVE_DIVISOR: u32 = 5;
/// How long a channel stays unused after a call. The shards that admit incoming calls learn of its
/// end by gossip, and would meanwhile count both that call and the next.
const RELEASE_DELAY: Duration = Duration::from_millis(500);
/// The time in which a trunk is granted `max_cps` times. The time from a grant to its INVITE
/// varies, so it is longer than a second.
const RATE_WINDOW: Duration = Duration::from_millis(1_100);
/// The interval at which the limits are checked while calls wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a trunk is watched after its last ticket.
const UNUSED_LIFETIME: Duration = Duration::from_mins(10);

/// The limits of a trunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrunkLimits {
    /// The number of its channels.
    pub max_calls: Option<u32>,
    /// The calls that count against `max_calls` when an incoming call arrives. Gossip delays that
    /// number, and that of a failed member can include calls that have ended.
    pub counted_calls: u32,
    /// Its limit of new calls per second, less the rate of the calls that are not paced.
    pub free_rate: Option<u32>,
}

#[derive(Default)]
struct Trunk {
    calls_by_shard: BTreeMap<ShardAddress, u32>,
    /// The tickets that wait for it, and those that have been granted it.
    waiting: usize,
    granted: u32,
    /// When each of its recent calls has ended.
    releases: VecDeque<Instant>,
    /// When it was recently granted.
    grants: VecDeque<Instant>,
    /// The version of the first watch that has it.
    watched_since: Option<u64>,
    /// Whether the latest watch has it as full.
    is_full: bool,
    unused_since: Option<Instant>,
}

/// Removes the times that are at least `span` ago, and returns the number of the others.
fn count_recent(times: &mut VecDeque<Instant>, span: Duration, now: Instant) -> u32 {
    while times.pop_front_if(|at| now.since(*at) >= span).is_some() {}
    u32::try_from(times.len()).unwrap_or(u32::MAX)
}

impl Trunk {
    fn calls(&self) -> u32 {
        self.calls_by_shard.values().sum()
    }

    fn has_room(&mut self, limits: TrunkLimits, now: Instant) -> bool {
        let calls = self.calls() + count_recent(&mut self.releases, RELEASE_DELAY, now);
        let used = calls.max(limits.counted_calls) + self.granted;
        let usable = |max: u32| (max - max.div_ceil(RESERVE_DIVISOR)).max(1);
        let rate = count_recent(&mut self.grants, RATE_WINDOW, now);
        limits.max_calls.is_none_or(|max| used < usable(max))
            && limits.free_rate.is_none_or(|free| rate < free)
    }
}

/// The trunks that a call could use, as in its ticket.
type Choice = Vec<Option<String>>;

#[derive(Default)]
pub(super) struct Trunks {
    trunks: BTreeMap<String, Trunk>,
    /// The waiting tickets that have the same choice, by their place.
    lines: BTreeMap<Choice, BTreeSet<(u64, TicketId)>>,
    check_at: Option<Instant>,
    has_watch_changed: bool,
}

impl Trunks {
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.trunks.keys()
    }

    pub(super) fn full(&self) -> impl Iterator<Item = &String> {
        let full = self.trunks.iter().filter(|(_, trunk)| trunk.is_full);
        full.map(|(name, _)| name)
    }

    /// Returns whether the trunks have changed, which the watch with this version will then have.
    pub(super) fn take_change(&mut self, version: u64) -> bool {
        let mut has_changed = std::mem::take(&mut self.has_watch_changed);
        for trunk in self.trunks.values_mut() {
            let is_full = trunk.waiting >= BACKLOG_MAX;
            has_changed |= trunk.watched_since.is_none() || trunk.is_full != is_full;
            trunk.watched_since.get_or_insert(version);
            trunk.is_full = is_full;
        }
        has_changed
    }

    pub(super) fn add(
        &mut self,
        id: TicketId,
        choice: &Choice,
        granted: Option<usize>,
        place: Option<u64>,
    ) {
        for (index, name) in choice.iter().enumerate() {
            let Some(name) = name else { continue };
            let trunk = self.trunks.entry(name.clone()).or_default();
            trunk.waiting += usize::from(granted.is_none());
            trunk.granted += u32::from(granted == Some(index));
            trunk.unused_since = None;
        }

        if let (Some(place), None) = (place, granted) {
            self.lines
                .entry(choice.clone())
                .or_default()
                .insert((place, id));
        }
    }

    /// Reverts [`Self::add`].
    pub(super) fn remove(
        &mut self,
        id: TicketId,
        choice: &Choice,
        granted: Option<usize>,
        place: Option<u64>,
    ) {
        for (index, name) in choice.iter().enumerate() {
            if let Some(trunk) = name.as_ref().and_then(|name| self.trunks.get_mut(name)) {
                trunk.waiting -= usize::from(granted.is_none());
                trunk.granted -= u32::from(granted == Some(index));
            }
        }

        if let (Some(place), Some(line)) = (place, self.lines.get_mut(choice)) {
            line.remove(&(place, id));
            if line.is_empty() {
                self.lines.remove(choice);
            }
        }
    }

    pub(super) fn on_calls(&mut self, from: ShardAddress, name: &str, calls: u32, now: Instant) {
        if let Some(trunk) = self.trunks.get_mut(name) {
            let before = trunk.calls_by_shard.insert(from, calls).unwrap_or(0);
            count_recent(&mut trunk.releases, RELEASE_DELAY, now);
            trunk.releases.extend((calls..before).map(|_| now));
        }
    }

    /// Returns the earliest ticket that can be granted a trunk now, and the index of that trunk.
    /// `complete_for` is the version of the latest watch for which all shards have reported.
    pub(super) fn next_grant(
        &mut self,
        environment: &dyn Environment,
        complete_for: u64,
        now: Instant,
    ) -> Option<(TicketId, usize)> {
        let trunks = &mut self.trunks;
        let grants = self.lines.iter().filter_map(|(choice, line)| {
            let is_known = |name: &String| {
                let since = trunks[name].watched_since;
                since.is_some_and(|version| version <= complete_for)
            };
            if !choice.iter().flatten().all(is_known) {
                return None;
            }

            let index = choice.iter().position(|name| {
                name.as_ref().is_none_or(|name| {
                    let trunk = trunks.get_mut(name).expect("a trunk with tickets is kept");
                    trunk.has_room(environment.trunk_limits(name), now)
                })
            })?;
            Some((*line.first()?, index, &choice[index]))
        });

        let Some(((_, id), index, name)) = grants.min() else {
            let is_waiting = !self.lines.is_empty();
            self.check_at = is_waiting.then(|| self.check_at.unwrap_or(now + CHECK_INTERVAL));
            return None;
        };
        if let Some(trunk) = name.as_ref().and_then(|name| trunks.get_mut(name)) {
            trunk.grants.push_back(now);
        }
        Some((id, index))
    }

    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.check_at
    }

    /// Returns whether it is time to check the limits again.
    pub(super) fn on_timeout(&mut self, now: Instant) -> bool {
        self.check_at.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn forget_unused(&mut self, now: Instant) {
        let count = self.trunks.len();
        self.trunks.retain(|_, trunk| {
            trunk.waiting > 0
                || trunk.granted > 0
                || now.since(*trunk.unused_since.get_or_insert(now)) < UNUSED_LIFETIME
        });
        self.has_watch_changed |= self.trunks.len() < count;
    }

    /// Returns each trunk's name, its number of waiting tickets, the first of those, and its number
    /// of calls.
    pub(super) fn list(&self) -> impl Iterator<Item = (&String, usize, Option<TicketId>, u32)> {
        self.trunks.iter().map(|(name, trunk)| {
            let lines = self.lines.iter();
            let own =
                lines.filter(|(choice, _)| choice.iter().flatten().any(|other| other == name));
            let first = own.filter_map(|(_, line)| line.first()).min();
            (name, trunk.waiting, first.map(|(_, id)| *id), trunk.calls())
        })
    }
}
