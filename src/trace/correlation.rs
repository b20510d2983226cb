//! Chooses the HEP correlation ID of a message. Homer looks it up among Call-IDs, in both
//! directions, so it must be the Call-ID of another leg of the same call.
//!
//! Memory is bounded by two generations of calls. Each message moves its call to the newer
//! generation. When the newer generation is full, it replaces the older one, whose calls are
//! forgotten.

use std::collections::HashMap;

/// The number of calls in one generation. A call is forgotten after one to two generations without
/// a message.
const CALLS_MAX: usize = 8_192;
/// A longer Call-ID is not remembered.
const CALL_ID_BYTES_MAX: usize = 256;

/// The Call-IDs of the latest traced calls. A call is identified by its ring position, the part of
/// its key that all its legs share.
#[derive(Debug, Default)]
pub(super) struct Correlations {
    /// The current generation.
    newer: HashMap<u64, Legs>,
    /// The previous generation, which is dropped when the current one is full.
    older: HashMap<u64, Legs>,
}

#[derive(Debug)]
struct Legs {
    first: String,
    /// The leg that last had a message or was dialled, apart from the first.
    other: Option<String>,
}

impl Correlations {
    /// Records a leg of the call at `position`, and returns the correlation ID for that leg. For
    /// the first leg, that is the Call-ID of the latest other leg, or its own if there is none yet.
    /// For any other leg, it is the Call-ID of the first leg.
    pub(super) fn add<'a>(&'a mut self, position: u64, call_id: &'a str) -> &'a str {
        if call_id.is_empty() || call_id.len() > CALL_ID_BYTES_MAX {
            return call_id;
        }

        let remembered = self
            .newer
            .remove(&position)
            .or_else(|| self.older.remove(&position));
        if self.newer.len() >= CALLS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        let legs = self
            .newer
            .entry(position)
            .or_insert(remembered.unwrap_or_else(|| Legs {
                first: call_id.to_owned(),
                other: None,
            }));

        if legs.first == call_id {
            return legs.other.as_deref().unwrap_or(call_id);
        }
        legs.other = Some(call_id.to_owned());
        &legs.first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_leg_names_another_leg_of_its_call() {
        let mut correlations = Correlations::default();
        for (position, call_id, expected) in [
            (1, "a", "a"),
            (1, "b", "a"),
            (2, "x", "x"),
            (1, "a", "b"),
            (1, "c", "a"),
            (1, "a", "c"),
            (1, "b", "a"),
        ] {
            assert_eq!(correlations.add(position, call_id), expected);
        }
    }

    #[test]
    fn only_idle_calls_are_forgotten() {
        let mut correlations = Correlations::default();
        correlations.add(0, "idle");
        correlations.add(1, "active");
        for position in 2..3 * CALLS_MAX as u64 {
            correlations.add(position, "new");
            assert_eq!(correlations.add(1, "b"), "active");
        }
        assert_eq!(correlations.add(0, "b"), "b");
    }
}
