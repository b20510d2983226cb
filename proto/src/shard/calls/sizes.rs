//! The calls that run here, in three sizes: one in which something is under way is brought to life;
//! one at rest is nothing but its record's state, which lies in the cluster room, and what finds it
//! in time; one that has ended is a number.
//!
//! When a call goes from one to the next is `rest`'s to decide.

use std::collections::VecDeque;

use crate::shard::live::LiveCall;
use callring_base::ids::CallId;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::Outcome;
use callring_sip::effect::LegId;
use callring_sip::transaction::key::TransactionKey;

/// A call at rest.
#[derive(Debug, Default)]
pub(super) struct Resting {
    /// The deadline that stands for it in the shard's table.
    pub(super) deadline: Option<Instant>,
    /// See [`LiveCall::cseq_floor`].
    pub(super) cseq_floor: u32,
    /// See [`super::place::Place::invite`].
    pub(super) invite: Option<Box<TransactionKey>>,
    /// See [`super::place::Place::told`].
    pub(super) told: Option<Outcome>,
    /// It has not ended, so it counts at its position, and with its peers.
    pub(super) counted: bool,
    /// See [`super::place::Place::legless`].
    pub(super) legless: bool,
    /// See [`super::place::Place::caller`].
    pub(super) caller: u32,
    /// Its phones have addresses, and connections, that live as long as this member.
    pub(super) at_home: bool,
    /// See [`LiveCall::peers`].
    #[expect(clippy::box_collection, reason = "most have none, and there are many")]
    pub(super) peers: Option<Box<Vec<(LegId, String)>>>,
}

/// The calls of one shard, by what they need.
pub(super) struct Sizes {
    moving: Map<CallId, Box<LiveCall>>,
    resting: Map<CallId, Resting>,
    ended: Ended,
}

impl Sizes {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            moving: Map::with_hasher(hasher),
            resting: Map::with_hasher(hasher),
            ended: Ended {
                hasher,
                spans: VecDeque::new(),
            },
        }
    }

    /// Moving and resting ones.
    pub(super) fn len(&self) -> usize {
        self.moving.len().saturating_add(self.resting.len())
    }

    /// Whether it runs here, moving or at rest.
    pub(super) fn contains_key(&self, key: &CallId) -> bool {
        self.moving.contains_key(key) || self.resting.contains_key(key)
    }

    /// A call that moves.
    pub(super) fn get(&self, key: &CallId) -> Option<&LiveCall> {
        self.moving.get(key).map(Box::as_ref)
    }

    /// The same, to change it.
    pub(super) fn get_mut(&mut self, key: &CallId) -> Option<&mut LiveCall> {
        self.moving.get_mut(key).map(Box::as_mut)
    }

    /// Those that move, in one of so many stretches of the ring.
    pub(super) fn moving_in(
        &self,
        stretch: u8,
        of: u8,
    ) -> impl Iterator<Item = (&CallId, &LiveCall)> {
        let moving = self.moving.stretch(stretch, of);
        moving.map(|(key, call)| (key, call.as_ref()))
    }

    /// The same of those that are at rest.
    pub(super) fn resting_in(
        &self,
        stretch: u8,
        of: u8,
    ) -> impl Iterator<Item = (&CallId, &Resting)> {
        self.resting.stretch(stretch, of)
    }

    /// It moves from now on.
    pub(super) fn insert(&mut self, key: CallId, call: Box<LiveCall>) {
        self.moving.insert(key, call);
    }

    /// Takes away a call that moves.
    pub(super) fn remove(&mut self, key: &CallId) -> Option<Box<LiveCall>> {
        self.moving.remove(key)
    }

    /// Its state lies elsewhere from now on.
    pub(super) fn lay_down(&mut self, key: CallId, resting: Resting) {
        self.moving.remove(&key);
        self.resting.insert(key, resting);
    }

    /// Whether it is at rest.
    pub(super) fn is_resting(&self, key: &CallId) -> bool {
        self.resting.contains_key(key)
    }

    /// Takes away a call at rest.
    pub(super) fn pick_up(&mut self, key: &CallId) -> Option<Resting> {
        if self.resting.is_empty() {
            return None;
        }
        self.resting.remove(key)
    }

    /// It has ended, and nothing else is known of it any more.
    pub(super) fn bury(&mut self, key: CallId, now: Instant) {
        self.ended.add(key, now);
    }

    /// Whether it was buried here, not long ago.
    pub(super) fn is_buried(&self, key: &CallId) -> bool {
        self.ended
            .spans
            .iter()
            .any(|(_, keys)| keys.contains_key(key))
    }

    /// When [`Sizes::forget_old`] is wanted.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let (since, _) = self.ended.spans.front()?;
        Some(*since + T1_X64 + SPAN)
    }

    /// Forgets what nobody can ask for any more.
    pub(super) fn forget_old(&mut self, now: Instant) {
        self.ended.forget_old(now);
    }
}

/// Calls that have ended, by the time at which they did: a span of it goes as a whole.
struct Ended {
    hasher: KeyedState,
    /// Since when; oldest first.
    spans: VecDeque<(Instant, Map<CallId, ()>)>,
}

/// How long a span is.
const SPAN: Duration = Duration::from_secs(4);

impl Ended {
    fn add(&mut self, key: CallId, now: Instant) {
        self.forget_old(now);
        let present = |(since, _): &&mut (Instant, _)| now.since(*since) < SPAN;
        if let Some((_, keys)) = self.spans.back_mut().filter(present) {
            keys.insert(key, ());
        } else {
            let mut keys = Map::with_hasher(self.hasher);
            keys.insert(key, ());
            self.spans.push_back((now, keys));
        }
    }

    fn forget_old(&mut self, now: Instant) {
        let old = |(since, _): &mut (Instant, _)| now.since(*since) >= T1_X64.saturating_add(SPAN);
        while self.spans.pop_front_if(old).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Goal: what has ended is known for 64*T1 at least, and not for ever. Method: a call a second.
    #[test]
    fn what_was_buried_is_known_for_its_time() {
        let mut calls = Sizes::new(KeyedState::new(1, 2));
        let at = |second: u64| Instant::START + Duration::from_secs(second);
        let key = |nonce: u64| CallId { position: 7, nonce };
        for second in 0..200 {
            calls.bury(key(second), at(second));
            for age in 0..=second {
                let known = calls.is_buried(&key(second - age));
                assert!(known || age >= 32, "{second} {age}");
                assert!(!known || age <= 40, "{second} {age}");
            }
        }
        calls.forget_old(at(300));
        assert!(calls.ended.spans.is_empty());
    }
}
