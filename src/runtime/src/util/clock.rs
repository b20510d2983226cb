//! The node's clocks. The sans-IO core never reads a clock; it is passed an `Instant`.

use callring_proto::base::time::{Duration, Instant};

/// Caps a deadline that stands for "never", so that it cannot overflow. It must exceed any real
/// uptime, because a deadline that is capped into the past would fire at once, again and again.
const UPTIME_MAX: Duration = Duration::from_hours(24 * 365 * 100);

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

    /// Converts `at` to a tokio instant.
    pub(crate) fn wake_at(&self, at: Instant) -> tokio::time::Instant {
        self.start + at.since(Instant::START).min(UPTIME_MAX)
    }
}

/// The wall-clock time since the Unix epoch.
pub fn wall() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The highest plausible value of the counters that members accept from each other, namely
/// incarnation numbers (which count the runs of a node) and the epoch of digest nonces: the current
/// Unix time in seconds.
///
/// Legitimate numbers stay far below it, so wall clocks do not affect correct members. A malicious
/// member cannot exhaust the numbers, because this limit rises every second on all members,
/// including one that has just started and has no other reference.
pub(crate) fn max_plausible_number() -> u32 {
    u32::try_from(wall().as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_deadline_lies_in_the_future_after_years_of_uptime() {
        let clock = Clock::start();
        tokio::time::advance(Duration::from_hours(24 * 365 * 2)).await;

        let delay = Duration::from_secs(1);
        let wake_at = clock.wake_at(clock.now() + delay);
        assert_eq!(wake_at, tokio::time::Instant::now() + delay);
    }
}
