//! Counts calls, and shares the counts between the shards of a node to enforce small node-wide
//! limits.
//!
//! Calls are distributed over shards at random. A large limit can be split evenly, but a split
//! limit of four could reject the second call.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_app::Apps;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};

use crate::io::{CallCounts, Input, Output};
use crate::shard::common::forward;

/// A limit of at least this many calls per shard is divided evenly among the shards instead. The
/// random imbalance between them is then at most a tenth.
const SPLIT_LIMIT_MIN: u32 = 500;
/// The interval between full reports. They repair updates that an overloaded shard has dropped.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Numbers of calls by a keyed hash. A key without calls takes no memory.
pub(super) struct Counts {
    by_key: Map<u64, u32>,
    total: u32,
}

impl Counts {
    pub(super) fn new(hasher: KeyedState) -> Self {
        let by_key = Map::with_hasher(hasher);
        Self { by_key, total: 0 }
    }

    pub(super) fn get(&self, key: u64) -> u32 {
        self.by_key.get(&key).copied().unwrap_or(0)
    }

    pub(super) fn total(&self) -> u32 {
        self.total
    }

    pub(super) fn increment(&mut self, key: u64) {
        *self.by_key.get_or_insert_with(key, || 0) += 1;
        self.total = self.total.saturating_add(1);
    }

    pub(super) fn decrement(&mut self, key: u64) {
        let Some(count) = self.by_key.get_mut(&key) else {
            return;
        };

        *count = count.saturating_sub(1);
        self.total = self.total.saturating_sub(1);
        if *count == 0 {
            self.by_key.remove(&key);
        }
    }
}

/// The latest counts that another shard has reported.
#[derive(Default)]
struct ShardCounts {
    total: u32,
    by_source: BTreeMap<u64, u32>,
}

/// The call counts of the node's other shards, and the changes to report to them.
pub(crate) struct NodeCounts {
    own_shard: u16,
    shards: u16,
    /// The other shards' counts, by shard.
    received: BTreeMap<u16, ShardCounts>,
    /// The sources whose count has changed since the last report.
    changed: Vec<u64>,
    next_full_report: Option<Instant>,
    outbox: Vec<Output>,
}

impl NodeCounts {
    /// Returns `None` unless there are several shards and a small limit is configured.
    pub(crate) fn new(apps: &Apps, own_shard: u16, shards: u16) -> Option<Box<Self>> {
        let quotas = apps.configured_quotas()?;
        let limits = [quotas.calls, quotas.calls_per_source];
        let smallest = limits.into_iter().flatten().min()?;
        if shards <= 1 || smallest >= SPLIT_LIMIT_MIN * u32::from(shards) {
            return None;
        }

        Some(Box::new(Self {
            own_shard,
            shards,
            received: BTreeMap::new(),
            changed: Vec::new(),
            next_full_report: None,
            outbox: Vec::new(),
        }))
    }

    /// Returns the other shards' count for one source.
    pub(super) fn of_source(&self, source: u64) -> u32 {
        self.received
            .values()
            .filter_map(|shard| shard.by_source.get(&source))
            .sum()
    }

    /// Returns the other shards' total.
    pub(super) fn total(&self) -> u32 {
        self.received.values().map(|shard| shard.total).sum()
    }

    pub(super) fn on_report(&mut self, counts: &CallCounts) {
        let shard = self.received.entry(counts.shard).or_default();
        shard.total = counts.total;
        if counts.is_full {
            shard.by_source.clear();
        }

        for &(source, calls) in &counts.by_source {
            match calls {
                0 => shard.by_source.remove(&source),
                _ => shard.by_source.insert(source, calls),
            };
        }
    }

    /// Notes that this source's count on this shard has changed.
    pub(super) fn mark_changed(&mut self, source: u64) {
        self.changed.push(source);
    }

    /// Returns the next report for another shard. `by_source` and `total` are this shard's counts
    /// per source and in total.
    pub(super) fn poll_report(
        &mut self,
        by_source: &Counts,
        total: u32,
        now: Instant,
    ) -> Option<Output> {
        let is_full = self.next_full_report.is_none_or(|at| at <= now);
        if self.outbox.is_empty() && (is_full || !self.changed.is_empty()) {
            if is_full {
                self.next_full_report = Some(now + FULL_REPORT_INTERVAL);
                self.changed.extend(by_source.by_key.keys());
            }

            let counted = |source| (source, by_source.get(source));
            let by_source = self.changed.drain(..).map(counted).collect();
            let counts = Arc::new(CallCounts {
                shard: self.own_shard,
                total,
                by_source,
                is_full,
            });

            for shard in (0..self.shards).filter(|shard| *shard != self.own_shard) {
                let input = Input::Counts(Arc::clone(&counts));
                self.outbox.push(forward(shard, input));
            }
        }

        self.outbox.pop()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.next_full_report
    }
}
