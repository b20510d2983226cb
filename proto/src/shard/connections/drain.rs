//! Closes inbound connections during a drain, so that UAs reconnect to other members (FLOWS.md F7).
//!
//! Closing is paced. A connection is closed only when it has no open transaction, because some UAs
//! end a call whose request is interrupted. Connections without calls are closed first.

use callring_base::time::{Duration, Instant};

/// The time for a load balancer or virtual address to notice the drain. UAs that are disconnected
/// earlier would return here.
const START_DELAY: Duration = Duration::from_secs(5);
/// The minimum interval between batches, since each scans all connections.
const BATCH_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Paces the closing of connections during a drain.
#[derive(Debug)]
pub(super) struct DrainPacer {
    /// Connections per second.
    rate: u32,
    /// When the next batch is due. `None` while not draining.
    due: Option<Instant>,
}

impl DrainPacer {
    pub(super) fn new(rate: u32) -> Self {
        let rate = rate.max(1);
        Self { rate, due: None }
    }

    pub(super) fn is_active(&self) -> bool {
        self.due.is_some()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.due.get_or_insert(now + START_DELAY);
    }

    pub(super) fn stop(&mut self) {
        self.due = None;
    }

    /// Returns how many connections may be closed now.
    pub(super) fn take_due(&mut self, now: Instant) -> usize {
        if self.due.is_none_or(|due| due > now) {
            return 0;
        }

        // At a low rate, the interval grows until a batch has one connection.
        let interval = BATCH_INTERVAL_MIN.max(Duration::from_secs(1) / self.rate);
        self.due = Some(now + interval);
        let count = interval.as_millis() * u128::from(self.rate) / 1_000;
        usize::try_from(count).unwrap_or(usize::MAX).max(1)
    }
}
