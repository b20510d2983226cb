//! The only reader of the machine's clock. Everybody else is handed an instant.
//!
//! May use the core's time. Knows nothing else.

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

    /// The point at which tokio's timers have to wake for `at`; far ahead if it is beyond
    /// reckoning.
    pub(crate) fn wake_at(&self, at: Instant) -> tokio::time::Instant {
        let since = at.since(Instant::START).min(Duration::from_hours(24 * 365));
        self.start + since
    }
}

/// The wall clock, as the time since 1970.
pub(super) fn wall() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The highest number that a life or the era can have just now: the seconds since 1970.
///
/// Honest numbers are nowhere near it, so the time of day decides nothing among honest members.
/// But a liar can't use the numbers up: a second later there is a higher one, at every member
/// alike, also at one that has just started and has nothing else to compare with.
pub(super) fn ceiling() -> u32 {
    u32::try_from(wall().as_secs()).unwrap_or(u32::MAX)
}
