//! The node's clocks. The sans-IO core never reads a clock; it is passed an `Instant`.

use callring_proto::base::time::{Duration, Instant};

/// A monotonic clock that starts with the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: tokio::time::Instant,
}

impl Clock {
    /// A clock whose zero is now.
    pub(crate) fn start() -> Self {
        Self {
            start: tokio::time::Instant::now(),
        }
    }

    /// Time since the node's start.
    pub(crate) fn now(&self) -> Instant {
        let since = tokio::time::Instant::now().saturating_duration_since(self.start);
        Instant::START + since
    }

    /// Converts `at` to a tokio instant, capped at one year after the clock's start.
    pub(crate) fn wake_at(&self, at: Instant) -> tokio::time::Instant {
        let since = at.since(Instant::START).min(Duration::from_hours(24 * 365));
        self.start + since
    }
}

/// The wall-clock time since the Unix epoch.
pub fn wall() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The highest plausible incarnation number or nonce epoch: the current Unix time in seconds.
///
/// Legitimate numbers stay far below it, so wall clocks do not affect correct members. A malicious
/// member cannot exhaust the numbers, because the ceiling rises every second on all members,
/// including one that has just started and has no other reference.
pub(crate) fn ceiling() -> u32 {
    u32::try_from(wall().as_secs()).unwrap_or(u32::MAX)
}
