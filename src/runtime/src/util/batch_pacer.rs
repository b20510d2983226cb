//! Paces a task that takes entries, such as log lines, from a queue that the shards fill. Waking
//! the task costs more than processing one entry.
//!
//! After each batch, the task sleeps for the pause that [`BatchPacer`] returns. The entries that
//! arrive meanwhile then share one wake-up.

use std::time::{Duration, Instant};

/// The pause is short, because the queued entries are lost if the process is killed.
const PAUSE: Duration = Duration::from_millis(10);
/// The longer pause after a batch of medium size.
const PAUSE_UNDER_LOAD: Duration = Duration::from_millis(40);

/// Detects batches that follow each other closely. Only then is a pause worthwhile, because the end
/// of a pause is one more wake-up.
#[derive(Debug, Default)]
pub(super) struct BusyDetector {
    last_batch_at: Option<Instant>,
}

impl BusyDetector {
    /// Records a batch, and returns whether the previous one was less than `interval` ago.
    pub(super) fn record_batch(&mut self, now: Instant, interval: Duration) -> bool {
        let previous = self.last_batch_at.replace(now);
        previous.is_some_and(|previous| now - previous < interval)
    }
}

/// Decides how long a task pauses between two batches.
#[derive(Debug, Default)]
pub struct BatchPacer {
    busy: BusyDetector,
}

impl BatchPacer {
    /// Returns the pause after a batch of `count` entries. While entries are rare there is none.
    pub fn pause_after(&mut self, count: usize, now: Instant) -> Option<Duration> {
        let is_busy = self.busy.record_batch(now, PAUSE);
        match count {
            1 if !is_busy => None,
            // After a still larger batch, the queue might fill up during the longer pause.
            8..512 => Some(PAUSE_UNDER_LOAD),
            _ => Some(PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_entries_cause_a_pause() {
        let (mut pacer, start) = (BatchPacer::default(), Instant::now());
        let mut pause = |count, ms| pacer.pause_after(count, start + Duration::from_millis(ms));

        assert_eq!([pause(1, 0), pause(1, 20)], [None; 2]);
        assert_eq!([pause(1, 22), pause(3, 32)], [Some(PAUSE); 2]);
        assert_eq!(pause(20, 42), Some(PAUSE_UNDER_LOAD));
        assert_eq!(pause(600, 82), Some(PAUSE));
    }
}
