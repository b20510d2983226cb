//! Detects a store whose writes succeed, but so slowly that calls cannot wait for them.
//!
//! With `ack = "disk"`, a call's setup waits for up to eight writes in turn, counting those that
//! are ahead of its own. Writes that stay just below [`WRITE_TIMEOUT`](super::WRITE_TIMEOUT) would
//! therefore hold it for far longer than a store that fails.

use std::time::Duration;

/// The mean duration of a write above which the store becomes slow.
pub(super) const MEAN_WRITE_MAX: Duration = Duration::from_millis(250);
/// The store is slow once its writes have exceeded that mean by this much in total.
const EXCESS_MAX: Duration = Duration::from_secs(3);
/// The most that one write counts for, so that a single pause does not make the store slow.
const COUNTED_WRITE_MAX: Duration = Duration::from_millis(1_250);

/// A leaky bucket of the time by which writes have exceeded [`MEAN_WRITE_MAX`]. The store is slow
/// from when it is full until it is empty.
#[derive(Debug, Default)]
pub(super) struct WriteLatency {
    excess: Duration,
    is_slow: bool,
}

impl WriteLatency {
    pub(super) fn record(&mut self, write: Duration) {
        let added = self.excess + write.min(COUNTED_WRITE_MAX);
        self.excess = added.saturating_sub(MEAN_WRITE_MAX).min(EXCESS_MAX);
        self.is_slow = self.excess == EXCESS_MAX || (self.is_slow && !self.excess.is_zero());
    }

    pub(super) const fn is_slow(&self) -> bool {
        self.is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records writes of these milliseconds, and returns whether the store is slow afterwards.
    fn after(latency: &mut WriteLatency, writes: &[u64]) -> bool {
        for ms in writes {
            latency.record(Duration::from_millis(*ms));
        }
        latency.is_slow()
    }

    #[test]
    fn lasting_slowness_is_detected_and_single_pauses_are_not() {
        let is_slow = |writes: &[u64]| after(&mut WriteLatency::default(), writes);
        assert!(is_slow(&[900; 5]));
        assert!(is_slow(&[400; 20]));
        assert!(is_slow(&[5, 1_500].repeat(4)));

        assert!(!is_slow(&[240; 1_000]));
        assert!(!is_slow(&[60_000, 1_900]));
        assert!(!is_slow(&[900, 5, 5, 5].repeat(100)));
    }

    #[test]
    fn slow_store_recovers_only_after_a_series_of_fast_writes() {
        let mut latency = WriteLatency::default();
        assert!(after(&mut latency, &[900; 100]));
        assert!(after(&mut latency, &[5; 12]));
        assert!(!after(&mut latency, &[5]));
    }
}
