//! A deadline queue with at most one deadline per key.
//!
//! Components use it for a timer per call, user or connection. Setting a key's deadline replaces
//! the earlier one, so the queue never holds outdated entries.

use std::collections::{BTreeMap, BTreeSet};

use callring_base::time::Instant;

#[derive(Debug)]
pub(crate) struct Deadlines<K> {
    /// The deadline of each key, by which its entry in `order` is found.
    times: BTreeMap<K, Instant>,
    /// The same entries, earliest first.
    order: BTreeSet<(Instant, K)>,
}

impl<K> Default for Deadlines<K> {
    fn default() -> Self {
        Self {
            times: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> Deadlines<K> {
    /// Replaces the key's deadline. `None` removes it.
    pub(crate) fn set(&mut self, key: K, at: Option<Instant>) {
        let previous = match at {
            Some(at) => self.times.insert(key, at),
            None => self.times.remove(&key),
        };

        if let Some(previous) = previous {
            self.order.remove(&(previous, key));
        }
        if let Some(at) = at {
            self.order.insert((at, key));
        }
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest key that is due.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<K> {
        let (_, key) = *self.order.first().filter(|(at, _)| *at <= now)?;
        self.set(key, None);
        Some(key)
    }

    /// Returns all deadlines by key.
    pub(crate) fn times(&self) -> &BTreeMap<K, Instant> {
        &self.times
    }
}

/// Returns the earliest of some optional deadlines.
pub(crate) fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Option<Instant> {
    // This runs after every input, and a loop takes far fewer instructions than `flatten`.
    let mut earliest = u64::MAX;
    for deadline in &deadlines {
        earliest = earliest.min(deadline.map_or(u64::MAX, Instant::as_nanos));
    }

    (earliest != u64::MAX).then_some(Instant::from_nanos(earliest))
}
