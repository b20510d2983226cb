//! A queue that holds a call's outputs until their version is committed.

#![allow(deprecated, missing_docs)]

use callring_base::ids::Version;
use callring_base::time::Instant;

#[derive(Debug)]
#[deprecated(note = "the cluster no longer uses this type; there is no public replacement")]
pub struct Gate<HeldOutput>(crate::owner::Gate<HeldOutput>);

impl<HeldOutput> Default for Gate<HeldOutput> {
    fn default() -> Self {
        Self(crate::owner::Gate::default())
    }
}

impl<HeldOutput> Gate<HeldOutput> {
    pub fn hold(&mut self, version: Version, output: HeldOutput, by_timer: bool, now: Instant) {
        self.0.hold(version, output, by_timer, now);
    }

    pub fn release(&mut self, committed: Version, cut_off: bool) -> Option<(HeldOutput, Instant)> {
        self.0.release(committed, cut_off)
    }

    #[must_use]
    pub fn is_timers_turn(&self) -> bool {
        self.0.next_is_by_timer()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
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
