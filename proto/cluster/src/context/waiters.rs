//! Calls that wait until a member responds, or until the failure detector's timeout for it expires.
//!
//! A few waiters are woken at once. Thousands are woken in batches, because every reply concerns
//! all waiters and thousands of replies arrive per second.

use std::collections::{BTreeMap, BTreeSet};

use super::timers::{ClusterTimer, Timers};
use super::topology::MemberShard;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// The maximum number of calls woken in one batch.
const WAKE_BATCH: usize = 128;
/// The interval between batches.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);

/// The calls that wait for one member shard.
#[derive(Debug, Default)]
struct WaitList {
    /// Calls that wait for the next reply.
    waits: BTreeSet<CallId>,
    /// Calls woken by an earlier reply and not yet re-evaluated.
    woken: BTreeSet<CallId>,
    /// Another reply has arrived since they were woken.
    wake_again: bool,
}

impl WaitList {
    fn len(&self) -> usize {
        self.waits.len() + self.woken.len()
    }

    /// Wakes the waiting calls, or defers that until the woken ones have been handled.
    fn wake(&mut self) {
        self.wake_again = !self.woken.is_empty();
        if !self.wake_again {
            self.woken = std::mem::take(&mut self.waits);
        }
    }
}

/// The waiting calls, by member shard.
#[derive(Debug, Default)]
pub(crate) struct Waiters(BTreeMap<MemberShard, WaitList>);

impl Waiters {
    /// Makes `key` wait for the next reply from `shard`.
    pub(crate) fn insert(&mut self, shard: MemberShard, key: CallId) {
        self.0.entry(shard).or_default().waits.insert(key);
    }

    /// Wakes the calls that wait for `shard`, and returns them. If there are too many it
    /// returns none, and [`Waiters::next_batch`] yields them.
    pub(crate) fn wake(&mut self, shard: MemberShard) -> BTreeSet<CallId> {
        let Some(list) = self.0.get_mut(&shard) else {
            return BTreeSet::new();
        };

        if list.len() <= WAKE_BATCH {
            let mut list = self.0.remove(&shard).unwrap_or_default();
            list.waits.append(&mut list.woken);
            return list.waits;
        }

        list.wake();
        BTreeSet::new()
    }

    /// Leaves the calls that wait for `shard` to [`Waiters::next_batch`], however few they are.
    pub(crate) fn wake_later(&mut self, shard: MemberShard) {
        if let Some(list) = self.0.get_mut(&shard) {
            list.wake();
        }
    }

    /// Sets the timer for the next batch, if woken calls are pending.
    pub(crate) fn schedule(&self, timers: &mut Timers, now: Instant) {
        if self.has_woken() {
            timers.set_unless_pending(now + WAKE_INTERVAL, ClusterTimer::Waiters);
        }
    }

    fn has_woken(&self) -> bool {
        self.0.values().any(|list| !list.woken.is_empty())
    }

    /// Returns the next batch of woken calls.
    pub(crate) fn next_batch(&mut self) -> Vec<CallId> {
        let mut batch = Vec::new();
        for list in self.0.values_mut() {
            while batch.len() < WAKE_BATCH
                && let Some(key) = list.woken.pop_first()
            {
                batch.push(key);
            }
            if list.woken.is_empty() && list.wake_again {
                list.wake();
            }
        }

        self.0.retain(|_, list| list.len() > 0);
        batch
    }

    /// Returns the shards of `member` that calls wait for.
    pub(crate) fn shards(&self, member: MemberId) -> Vec<MemberShard> {
        self.0
            .keys()
            .copied()
            .filter(|shard| shard.member == member)
            .collect()
    }

    /// Returns the calls that wait for `member`, with the shard of each.
    pub(crate) fn calls(&self, member: MemberId) -> Vec<(MemberShard, CallId)> {
        self.0
            .iter()
            .filter(|(shard, _)| shard.member == member)
            .flat_map(|(shard, list)| list.waits.union(&list.woken).map(|key| (*shard, *key)))
            .collect()
    }

    /// Clears the waiters. Used when the shard is empty and sends no pings whose replies would
    /// clear them.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns how many calls wait for the shards that match.
    pub(crate) fn count(&self, matches: impl Fn(MemberShard) -> bool) -> usize {
        self.0
            .iter()
            .filter(|(shard, _)| matches(**shard))
            .map(|(_, list)| list.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::member_id;

    fn key(nonce: u64) -> CallId {
        CallId { position: 1, nonce }
    }

    /// Replies arrive faster than the batches are handled, and each call waits again after it is
    /// woken.
    #[test]
    fn all_waiters_wake_after_each_reply_in_batches() {
        let [one, other] = [1, 2].map(member_id).map(MemberShard::first);
        let mut waiters = Waiters::default();
        waiters.insert(other, key(7));
        (0..5).for_each(|nonce| waiters.insert(one, key(nonce)));
        assert_eq!(waiters.wake(one).len(), 5);
        assert!(waiters.wake(one).is_empty() && !waiters.has_woken());

        let all = 10 * WAKE_BATCH as u64;
        (0..all).for_each(|nonce| waiters.insert(one, key(nonce)));
        let mut wakeups = BTreeMap::new();
        for turn in 0..30 {
            if turn < 5 {
                assert!(waiters.wake(one).is_empty());
                wakeups.clear();
            }
            let batch = waiters.next_batch();
            assert!(batch.len() <= WAKE_BATCH);
            for key in batch {
                *wakeups.entry(key).or_insert(0) += 1;
                waiters.insert(one, key);
            }
        }
        // Some were also woken for the previous reply.
        let often = wakeups.values().filter(|count| **count > 2).count();
        assert_eq!((wakeups.len() as u64, often), (all, 0));
        assert!(!waiters.has_woken());
        assert_eq!(waiters.count(|shard| shard == one) as u64, all);
        assert_eq!(waiters.calls(other.member), [(other, key(7))]);
    }
}
