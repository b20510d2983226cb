//! An incremental scan of all records in ring order, so that no event-loop iteration grows with
//! their number.
//!
//! A step visits whole segments of the ring, and queues the keys that match. The job then takes
//! keys from that queue at its own pace, and must check each again, because the record may have
//! changed since.

use std::collections::VecDeque;

use callring_base::ids::CallId;
use callring_base::map::RING_SEGMENTS;
use callring_base::time::Duration;

use crate::owner::OwnedCall;
use crate::records::{RecordEntry, RecordTable};

/// The entries visited per step, rounded up to a whole segment. This takes up to a few
/// milliseconds.
const ENTRIES_PER_STEP: usize = 4_096;
/// The delay before the next step of a scan that has found nothing so far.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(2);

/// The position of a scan, and the keys that it has found.
#[derive(Debug, Default)]
pub(super) struct RingCursor {
    /// The next segment.
    next: u8,
    /// The number of segments that remain.
    remaining: u8,
    /// Matching keys that await handling, in ring order.
    found: VecDeque<CallId>,
}

impl RingCursor {
    /// Starts a full pass. A scan in progress continues from its position; otherwise frequent
    /// restarts would never reach the end of the ring.
    pub(super) fn begin(&mut self) {
        self.remaining = RING_SEGMENTS;
    }

    /// Starts a pass unless one is in progress.
    pub(super) fn resume(&mut self) {
        if self.is_over() {
            self.begin();
        }
    }

    /// Cancels the scan.
    pub(super) fn stop(&mut self) {
        *self = Self::default();
    }

    /// Returns whether the scan is complete and all matches have been taken.
    pub(super) fn is_over(&self) -> bool {
        self.remaining == 0 && self.found.is_empty()
    }

    /// Returns whether every entry has been visited.
    pub(super) fn has_seen_all(&self) -> bool {
        self.remaining == 0
    }

    /// Returns the number of matches not yet taken.
    pub(super) fn found(&self) -> usize {
        self.found.len()
    }

    /// Takes the next match.
    pub(super) fn pop(&mut self) -> Option<CallId> {
        self.found.pop_front()
    }

    /// Scans for matching entries until `enough` are queued or the step's budget is used.
    pub(super) fn scan<HeldOutput>(
        &mut self,
        records: &RecordTable<HeldOutput>,
        enough: usize,
        matches: impl Fn(&RecordEntry<HeldOutput>) -> bool,
    ) {
        let mut visited = 0;
        while self.remaining > 0 && visited < ENTRIES_PER_STEP && self.found.len() < enough {
            let before = self.found.len();
            for (key, entry) in records.segment(self.next, RING_SEGMENTS) {
                visited += 1;
                if matches(entry) {
                    self.found.push_back(key);
                }
            }

            // Sort so that runs are deterministic.
            self.found.make_contiguous()[before..].sort_unstable();
            self.next = (self.next + 1) % RING_SEGMENTS;
            self.remaining -= 1;
        }
    }

    /// Like [`RingCursor::scan`], for owned calls.
    pub(super) fn scan_owned<HeldOutput>(
        &mut self,
        records: &RecordTable<HeldOutput>,
        enough: usize,
        matches: impl Fn(&OwnedCall<HeldOutput>) -> bool,
    ) {
        self.scan(records, enough, |entry| entry.owned().is_some_and(&matches));
    }
}

#[cfg(test)]
mod tests {
    use callring_base::map::KeyedState;
    use callring_base::time::Instant;

    use super::*;

    /// This also holds if the scan is restarted repeatedly before it ends.
    #[test]
    fn steps_are_bounded_and_miss_no_entry() {
        let mut calls: RecordTable<()> = RecordTable::new(KeyedState::new(3, 4));
        let key = |number: u64| CallId {
            position: number.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            nonce: number,
        };
        for number in 0..50_000 {
            calls.entry(key(number), Instant::START);
        }
        let mut cursor = RingCursor::default();
        assert!(cursor.is_over());
        cursor.begin();
        let (mut seen, mut steps) = (Vec::new(), 0);
        while !cursor.is_over() {
            cursor.scan(&calls, 500, |_| true);
            assert!(cursor.found() < 2 * ENTRIES_PER_STEP, "{}", cursor.found());
            (0..500).for_each(|_| seen.extend(cursor.pop()));
            steps += 1;
        }
        assert!(steps >= 100, "{steps}");
        assert!(seen.is_sorted() && seen.len() == 50_000, "{}", seen.len());
        // Restart on every step.
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..20 {
            cursor.begin();
            cursor.scan(&calls, usize::MAX, |_| true);
            assert!(!cursor.is_over());
            seen.extend(std::iter::from_fn(|| cursor.pop()));
        }
        assert_eq!(seen.len(), 50_000);
    }
}
