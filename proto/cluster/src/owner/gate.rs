//! The gate of one call (output commit): holds outputs until the state that they depend on is
//! replicated (rule 6).
//!
//! Outputs are released in order (SIP.md S5.2), so a held one blocks later ones. Only the committed
//! version releases them, never time.

use std::collections::VecDeque;

use callring_base::ids::Version;
use callring_base::time::Instant;

/// An output that waits at the gate.
#[derive(Debug)]
struct Held<HeldOutput> {
    /// The version that must be committed first.
    version: Version,
    /// When the output was held.
    since: Instant,
    /// Only a timer caused the output. It waits until `ClusterContext::may_act` holds, because the
    /// other side of a partition may have taken the call over.
    by_timer: bool,
    output: HeldOutput,
}

/// The held outputs of one call, oldest first.
#[derive(Debug)]
pub(crate) struct Gate<HeldOutput> {
    held: VecDeque<Held<HeldOutput>>,
}

impl<HeldOutput> Default for Gate<HeldOutput> {
    fn default() -> Self {
        Self {
            held: VecDeque::new(),
        }
    }
}

impl<HeldOutput> Gate<HeldOutput> {
    /// Holds `output` until `version` is committed.
    pub(crate) fn hold(
        &mut self,
        version: Version,
        output: HeldOutput,
        by_timer: bool,
        now: Instant,
    ) {
        debug_assert!(self.held.back().is_none_or(|last| last.version <= version));

        if !by_timer {
            // An external request has followed, so the earlier outputs are not due to a timer
            // alone.
            for earlier in &mut self.held {
                earlier.by_timer = false;
            }
        }

        self.held.push_back(Held {
            version,
            since: now,
            by_timer,
            output,
        });
    }

    /// Releases the oldest output if `committed` covers it, and returns it with the time when it
    /// was held. With `holds_timer_outputs`, an output that only a timer has caused stays.
    pub(crate) fn release(
        &mut self,
        committed: Version,
        holds_timer_outputs: bool,
    ) -> Option<(HeldOutput, Instant)> {
        let oldest = self.held.front()?;
        if oldest.version > committed || (holds_timer_outputs && oldest.by_timer) {
            return None;
        }

        self.pop_oldest()
    }

    /// Removes the oldest output unconditionally, and returns it with the time when it was held.
    pub(crate) fn pop_oldest(&mut self) -> Option<(HeldOutput, Instant)> {
        let oldest = self.held.pop_front();
        if self.held.is_empty() {
            // Free the buffer: most gates are usually empty.
            self.held = VecDeque::new();
        }
        oldest.map(|held| (held.output, held.since))
    }

    /// Returns whether an output was caused only by a timer. Such outputs are always the last.
    pub(crate) fn has_by_timer(&self) -> bool {
        self.held.back().is_some_and(|last| last.by_timer)
    }

    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_output_blocks_later_ones() {
        let mut gate = Gate::default();
        for (version, name) in [(1, "a"), (3, "b"), (3, "c")] {
            gate.hold(version, name, false, Instant::START);
        }
        let mut out = |committed| gate.release(committed, false).map(|(output, _)| output);
        assert_eq!((out(0), out(1), out(2)), (None, Some("a"), None));
        assert_eq!((out(3), out(3), out(3)), (Some("b"), Some("c"), None));
    }
}
