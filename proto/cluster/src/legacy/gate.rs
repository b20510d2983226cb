//! A queue that holds a call's outputs until their version is committed. Frozen at caf3a55.

#![allow(deprecated, missing_docs)]

use std::collections::VecDeque;

use callring_base::ids::Version;
use callring_base::time::Instant;

#[derive(Debug)]
struct Held<H> {
    version: Version,
    since: Instant,
    by_timer: bool,
    output: H,
}

#[derive(Debug)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Gate<H> {
    held: VecDeque<Held<H>>,
}

impl<H> Default for Gate<H> {
    fn default() -> Self {
        Self {
            held: VecDeque::new(),
        }
    }
}

impl<H> Gate<H> {
    pub fn hold(&mut self, version: Version, output: H, by_timer: bool, now: Instant) {
        debug_assert!(self.held.back().is_none_or(|last| last.version <= version));
        if !by_timer {
            self.held.iter_mut().for_each(|held| held.by_timer = false);
        }
        self.held.push_back(Held {
            version,
            since: now,
            by_timer,
            output,
        });
    }

    pub fn release(&mut self, committed: Version, cut_off: bool) -> Option<(H, Instant)> {
        let oldest = self.held.front()?;
        if oldest.version > committed || (cut_off && oldest.by_timer) {
            return None;
        }
        self.held.pop_front().map(|held| (held.output, held.since))
    }

    #[must_use]
    pub fn is_timers_turn(&self) -> bool {
        self.held.front().is_some_and(|oldest| oldest.by_timer)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.held.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_released_in_order() {
        let mut gate = Gate::default();
        for (version, name) in [(1, "a"), (3, "b"), (3, "c")] {
            gate.hold(version, name, false, Instant::START);
        }
        let mut out = |committed| gate.release(committed, false).map(|(output, _)| output);
        assert_eq!((out(0), out(1), out(2)), (None, Some("a"), None));
        assert_eq!((out(3), out(3), out(3)), (Some("b"), Some("c"), None));
    }
}
