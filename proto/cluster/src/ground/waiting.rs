//! Calls that wait for a word of members: each is looked at when its member is heard or falls
//! silent. A few at once; of thousands some at a time, for every word concerns all that wait, and
//! thousands come in a second.
//!
//! Knows names of calls and members, and not what they wait for.

use std::collections::{BTreeMap, BTreeSet};

use super::liveness::Seat;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Duration;

/// Calls that are looked at in one go.
const AT_ONCE: usize = 128;
/// Pause until the next ones are.
pub(super) const GO_ON: Duration = Duration::from_millis(2);

/// Calls that wait for one shard of one member.
#[derive(Debug, Default)]
struct Line {
    /// Those that wait for its next word.
    waits: BTreeSet<CallId>,
    /// Those that are still to be looked at for a word of before.
    roused: BTreeSet<CallId>,
    /// There was another word since.
    again: bool,
}

impl Line {
    fn len(&self) -> usize {
        self.waits.len() + self.roused.len()
    }

    /// Whoever waits is to be looked at.
    fn rouse(&mut self) {
        self.again = !self.roused.is_empty();
        if !self.again {
            self.roused = std::mem::take(&mut self.waits);
        }
    }
}

/// Who waits for whom.
#[derive(Debug, Default)]
pub(super) struct Waiting(BTreeMap<Seat, Line>);

impl Waiting {
    /// `key` waits for the next word of `seat`.
    pub(super) fn insert(&mut self, seat: Seat, key: CallId) {
        self.0.entry(seat).or_default().waits.insert(key);
    }

    /// There was a word of `seat`, or it is silent. The calls to look at now; if it is too many for
    /// that, none, and [`Waiting::some`] gives them.
    pub(super) fn rouse(&mut self, seat: Seat) -> BTreeSet<CallId> {
        let Some(line) = self.0.get_mut(&seat) else {
            return BTreeSet::new();
        };
        if line.len() <= AT_ONCE {
            let mut line = self.0.remove(&seat).unwrap_or_default();
            line.waits.append(&mut line.roused);
            return line.waits;
        }
        line.rouse();
        BTreeSet::new()
    }

    /// Whether some are to be looked at.
    pub(super) fn is_roused(&self) -> bool {
        self.0.values().any(|line| !line.roused.is_empty())
    }

    /// The next ones to look at.
    pub(super) fn some(&mut self) -> Vec<CallId> {
        let mut some = Vec::new();
        for line in self.0.values_mut() {
            while some.len() < AT_ONCE
                && let Some(key) = line.roused.pop_first()
            {
                some.push(key);
            }
            if line.roused.is_empty() && line.again {
                line.rouse();
            }
        }
        self.0.retain(|_, line| line.len() > 0);
        some
    }

    /// The shards of a member that calls wait for.
    pub(super) fn seats(&self, member: MemberId) -> Vec<Seat> {
        let seats = self.0.keys().copied();
        seats.filter(|seat| seat.member == member).collect()
    }

    /// The calls that wait for a member, by shard.
    pub(super) fn calls(&self, member: MemberId) -> Vec<(Seat, CallId)> {
        let lines = self.0.iter().filter(|(seat, _)| seat.member == member);
        let calls = lines.flat_map(|(seat, line)| {
            let all = line.waits.union(&line.roused);
            all.map(|key| (*seat, *key))
        });
        calls.collect()
    }

    /// How many wait for those that are as `wanted`.
    pub(super) fn count(&self, wanted: impl Fn(Seat) -> bool) -> usize {
        let lines = self.0.iter().filter(|(seat, _)| wanted(**seat));
        lines.map(|(_, line)| line.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use callring_base::ids::{Incarnation, NodeId};

    fn seat(name: &str) -> Seat {
        let member = MemberId {
            node: NodeId::of(name),
            incarnation: Incarnation::default(),
        };
        Seat { member, shard: 0 }
    }

    fn key(nonce: u64) -> CallId {
        CallId { position: 1, nonce }
    }

    /// Goal: a few are looked at at once; of thousands each is looked at after every word, and no
    /// turn looks at many. Method: words come faster than the calls are looked at, which go on
    /// waiting.
    #[test]
    fn everybody_is_looked_at_after_each_word_and_never_all_at_once() {
        let (one, other) = (seat("n1"), seat("n2"));
        let mut waiting = Waiting::default();
        waiting.insert(other, key(7));
        (0..5).for_each(|nonce| waiting.insert(one, key(nonce)));
        assert_eq!(waiting.rouse(one).len(), 5);
        assert!(waiting.rouse(one).is_empty() && !waiting.is_roused());

        let all = 10 * AT_ONCE as u64;
        (0..all).for_each(|nonce| waiting.insert(one, key(nonce)));
        let mut looks = BTreeMap::new();
        for turn in 0..30 {
            if turn < 5 {
                assert!(waiting.rouse(one).is_empty());
                looks.clear();
            }
            let some = waiting.some();
            assert!(some.len() <= AT_ONCE);
            for key in some {
                *looks.entry(key).or_insert(0) += 1;
                waiting.insert(one, key);
            }
        }
        // Some have been looked at for the word before as well.
        let often = looks.values().filter(|count| **count > 2).count();
        assert_eq!((looks.len() as u64, often), (all, 0));
        assert!(!waiting.is_roused());
        assert_eq!(waiting.count(|seat| seat == one) as u64, all);
        assert_eq!(waiting.calls(other.member), [(other, key(7))]);
    }
}
