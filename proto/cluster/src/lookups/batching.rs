//! Batches the queries for the owners of calls during a flood of *misses*, which are queries that
//! find no owner or get no reply. That happens, for example, when tags of ended calls are replayed
//! or all UAs return after an outage.
//!
//! Each member then gets one frame per round, however many queries there are. Calls with a local
//! replica or cached route need no query, and are not delayed.

use std::collections::{BTreeMap, VecDeque};

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
use callring_base::token_bucket::TokenBucket;

use super::LookupHandler;
use crate::context::{ClusterTimer, MemberShard};
use crate::wire::{Frame, Keys, Locate, LocateResult, Located};

/// How long queries are collected.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Batching stops this long after the miss rate was last exceeded.
const COOLDOWN: Duration = Duration::from_secs(1);
/// The maximum number of queries per member shard and round. The rest are retransmitted later.
const KEYS_MAX: usize = 2_048;
/// The lifetime of a negative cache entry. `NOT_FOUND_MAX` is the cache's capacity.
const NOT_FOUND_TTL: Duration = Duration::from_secs(2);
const NOT_FOUND_MAX: usize = 16_384;

/// Detects a flood of misses, and collects queries while it lasts.
#[derive(Debug)]
pub(super) struct QueryBatcher {
    /// Each miss takes a token. Batching starts when none is left.
    misses: TokenBucket,
    /// The allowance for lookups that go on to query all members.
    pub(super) broadcasts: TokenBucket,
    /// The allowance for retransmitted queries.
    pub(super) retransmissions: TokenBucket,
    /// Queries are batched until this time.
    until: Instant,
    /// The queries of the next batch, by receiver.
    next_batch: BTreeMap<MemberShard, Vec<CallId>>,
}

impl Default for QueryBatcher {
    fn default() -> Self {
        Self {
            // The rate per second, and the burst size.
            misses: TokenBucket::new(25, 50),
            broadcasts: TokenBucket::new(4_096, 4_096),
            retransmissions: TokenBucket::new(2_000, 8_000),
            until: Instant::START,
            next_batch: BTreeMap::new(),
        }
    }
}

impl QueryBatcher {
    pub(super) fn note_miss(&mut self, now: Instant) {
        if !self.misses.take(now) {
            self.until = now + COOLDOWN;
        }
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        now < self.until
    }
}

/// A negative cache of calls that no member had.
#[derive(Debug, Default)]
pub(super) struct NotFoundCache {
    /// When each entry expires.
    until: BTreeMap<CallId, Instant>,
    /// The entries with their expiry times, oldest first.
    order: VecDeque<(Instant, CallId)>,
}

impl NotFoundCache {
    pub(super) fn has(&self, key: CallId, now: Instant) -> bool {
        self.until.get(&key).is_some_and(|until| now < *until)
    }

    pub(super) fn add(&mut self, key: CallId, now: Instant) {
        // Evict up to two per insertion, so that the cache also shrinks.
        let is_full = self.order.len() >= NOT_FOUND_MAX;
        self.evict_oldest_if(|until| is_full || until <= now);
        self.evict_oldest_if(|until| until <= now);

        self.until.insert(key, now + NOT_FOUND_TTL);
        self.order.push_back((now + NOT_FOUND_TTL, key));
    }

    /// Evicts the oldest entry if its expiry time matches. A key that was added again since stays.
    fn evict_oldest_if(&mut self, matches: impl FnOnce(Instant) -> bool) {
        if let Some((until, key)) = self.order.pop_front_if(|(until, _)| matches(*until))
            && self.until.get(&key) == Some(&until)
        {
            self.until.remove(&key);
        }
    }
}

impl<HeldOutput> LookupHandler<'_, HeldOutput> {
    /// Queries a member about a call, at once or in the next batch.
    pub(super) fn send_query(&mut self, member: MemberId, key: CallId, now: Instant) {
        if !self.lookups.batcher.is_active(now) {
            self.cx.ping_and_watch(member, key, now);
            return self.cx.send(member, key, Frame::Locate(Locate { key }));
        }

        let to = self.cx.topology.shard_of(member, key);
        let keys = self.lookups.batcher.next_batch.entry(to).or_default();
        if keys.len() < KEYS_MAX {
            keys.push(key);
        }

        self.cx
            .timers
            .set_unless_pending(now + BATCH_INTERVAL, ClusterTimer::Queries);
    }

    /// Sends the collected queries, in one frame per member shard.
    pub(crate) fn send_batched(&mut self, now: Instant) {
        for (shard, keys) in std::mem::take(&mut self.lookups.batcher.next_batch) {
            if !self.cx.view().is_gone(shard.member) {
                self.cx.links().ping(shard, now);
                self.cx.send_shard(shard, Frame::LocateAll(Keys { keys }));
            }
        }
    }

    /// Handles the reply to a batch, which lists the calls of which `from` has no record.
    pub(crate) fn on_unknown(&mut self, from: MemberId, unknown: Keys, now: Instant) {
        for key in unknown.keys {
            let located = Located {
                key,
                result: LocateResult::Unknown { released: None },
            };
            self.on_located(from, located, now);
        }
    }
}
