//! Detects process stalls that outlast a SIP transaction. Data buffered in connections is then
//! stale, so they are closed instead of read (FLOWS.md F1.4).
//!
//! A stall shows as a heartbeat that is overdue. Each connection notes the number of stalls when it
//! starts, and compares it before it delivers a message. After a stall, a connection's task may run
//! before the heartbeat task. The number therefore includes a stall that the next tick has yet to
//! count.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use callring_proto::base::time::Instant;
use callring_proto::io::has_stalled;

use crate::util::Clock;

const TICK: Duration = Duration::from_secs(1);

/// Counts stalls, using a heartbeat that ticks every second. Readers also detect a stall before the
/// next tick.
pub(super) struct StallDetector {
    clock: Clock,
    /// The time of the latest tick, in nanoseconds since the start.
    last_tick_ns: AtomicU64,
    /// The number of stalls so far.
    stalls: AtomicU32,
}

impl StallDetector {
    pub(super) fn new(clock: Clock) -> Self {
        let last_tick_ns = AtomicU64::new(clock.now().as_nanos());
        let stalls = AtomicU32::new(0);
        Self {
            clock,
            last_tick_ns,
            stalls,
        }
    }

    /// Ticks for as long as it is polled.
    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(TICK).await;
            self.tick(self.clock.now());
        }
    }

    fn tick(&self, now: Instant) {
        let stalls = self.stalls_at(now);
        // A connection may read between the two stores. In this order, it then counts the stall
        // twice, which is harmless because one stall already closes it. In the other order, it
        // would miss the stall.
        self.stalls.store(stalls, Ordering::Release);
        self.last_tick_ns.store(now.as_nanos(), Ordering::Release);
    }

    /// The number of stalls so far. A connection must close when this changes.
    pub(super) fn stalls(&self) -> u32 {
        self.stalls_at(self.clock.now())
    }

    fn stalls_at(&self, now: Instant) -> u32 {
        let ticked_at = Instant::from_nanos(self.last_tick_ns.load(Ordering::Acquire));
        let stalls = self.stalls.load(Ordering::Acquire);
        stalls.wrapping_add(u32::from(has_stalled(ticked_at + TICK, now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader sees the stall before the next tick, and the tick does not count it again.
    #[test]
    fn stall_is_counted_once() {
        let detector = StallDetector::new(Clock::start());
        let at = |seconds| Instant::START + Duration::from_secs(seconds);
        detector.tick(at(1));
        assert_eq!(detector.stalls_at(at(30)), 0, "slow, and no more");
        assert_eq!(detector.stalls_at(at(40)), 1);
        detector.tick(at(40));
        assert_eq!(detector.stalls_at(at(41)), 1);
    }
}
