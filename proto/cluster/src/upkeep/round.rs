//! A round over all calls, along the ring: some of it at a time, so that no turn grows with their
//! number. What is to be done with the calls that it finds is for others to know.

use std::collections::VecDeque;

use crate::calls::Calls;
use crate::entry::Entry;
use callring_base::ids::CallId;
use callring_base::map::STRETCHES;
use callring_base::time::Duration;

/// Calls that one turn looks at, to the end of a stretch: up to some milliseconds' work.
const LOOKS: usize = 4_096;
/// Pause before a round goes on that has found nothing to do so far.
pub(super) const GO_ON: Duration = Duration::from_millis(2);

/// How far one has come.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The next stretch, and how many are left.
    next: u8,
    left: u8,
    /// Calls to see to, in the order of the ring.
    found: VecDeque<CallId>,
}

impl Round {
    /// Every call is to be looked at from now on. A round under way goes on from where it is: begun
    /// again and again it would never see the end of the ring.
    pub(super) fn begin(&mut self) {
        self.left = STRETCHES;
    }

    /// What was to be done is void.
    pub(super) fn stop(&mut self) {
        *self = Self::default();
    }

    /// Whether every call was looked at, and what was found has been seen to.
    pub(super) fn is_over(&self) -> bool {
        self.left == 0 && self.found.is_empty()
    }

    /// Whether every call was looked at.
    pub(super) fn has_seen_all(&self) -> bool {
        self.left == 0
    }

    /// How many were found that nobody has seen to yet.
    pub(super) fn found(&self) -> usize {
        self.found.len()
    }

    /// The next one of them.
    pub(super) fn pop(&mut self) -> Option<CallId> {
        self.found.pop_front()
    }

    /// Looks for calls that are as `wanted`, until there are `enough` or this turn has done its
    /// part.
    pub(super) fn look<H>(
        &mut self,
        calls: &Calls<H>,
        enough: usize,
        wanted: impl Fn(&Entry<H>) -> bool,
    ) {
        let mut looks = 0;
        while self.left > 0 && looks < LOOKS && self.found.len() < enough {
            let before = self.found.len();
            for (key, entry) in calls.stretch(self.next, STRETCHES) {
                looks += 1;
                if wanted(entry) {
                    self.found.push_back(key);
                }
            }
            // What is done to them is the same in every run.
            let found = self.found.make_contiguous();
            found
                .get_mut(before..)
                .into_iter()
                .for_each(<[_]>::sort_unstable);
            self.next = (self.next + 1) % STRETCHES;
            self.left -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use callring_base::map::KeyedState;
    use callring_base::time::Instant;

    /// Goal: no turn looks at more than its part, and none is left out: also when the round is
    /// begun anew before it is over, again and again.
    #[test]
    fn turns_are_short_and_leave_nobody_out() {
        let mut calls: Calls<()> = Calls::new(KeyedState::new(3, 4));
        let key = |number: u64| CallId {
            position: number.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            nonce: number,
        };
        for number in 0..50_000 {
            calls.entry(key(number), Instant::START);
        }
        let mut round = Round::default();
        assert!(round.is_over());
        round.begin();
        let (mut seen, mut turns) = (Vec::new(), 0);
        while !round.is_over() {
            round.look(&calls, 500, |_| true);
            assert!(round.found() < 2 * LOOKS, "{}", round.found());
            (0..500).for_each(|_| seen.extend(round.pop()));
            turns += 1;
        }
        assert!(turns >= 100, "{turns}");
        assert!(seen.is_sorted() && seen.len() == 50_000, "{}", seen.len());
        // Something happens all the time.
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..20 {
            round.begin();
            round.look(&calls, usize::MAX, |_| true);
            assert!(!round.is_over());
            seen.extend(std::iter::from_fn(|| round.pop()));
        }
        assert_eq!(seen.len(), 50_000);
    }
}
