//! Monotonic time in nanoseconds since the node started, supplied only by the runtime's clock or
//! the simulator. It is unrelated to the wall clock. Snapshots store *remaining* durations, never
//! instants.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
pub use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A point on this node's monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instant(u64);

impl Instant {
    /// The node's start time. It is far from zero so that earlier deadlines, from records older
    /// than this node, can be represented.
    pub const START: Self = Self(1 << 60);

    /// The inverse of [`Instant::as_nanos`].
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// The raw value, which is meaningful only on this node.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Time from `earlier` to `self`; zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// The first time after `self` that lies a whole number of `period`s from the node's start.
    /// Periodic timers that are set this way fire together.
    #[must_use]
    pub fn next_multiple_of(self, period: Duration) -> Self {
        let past = self.since(Self::START).as_nanos() % period.as_nanos().max(1);
        self + period - Duration::from_nanos_u128(past)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, after: Duration) -> Self {
        let nanos = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, after: Duration) {
        *self = *self + after;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, before: Duration) -> Self {
        let nanos = u64::try_from(before.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(nanos))
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self.0.abs_diff(Self::START.0);
        let sign = if *self < Self::START { "-" } else { "" };
        write!(
            f,
            "{sign}{}.{:06}s",
            nanos / 1_000_000_000,
            nanos % 1_000_000_000 / 1_000
        )
    }
}

/// Microseconds of `span`, saturating: the unit of histograms and traces.
#[must_use]
pub fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Milliseconds of `span`, saturating: the unit of timers in records and frames.
#[must_use]
pub fn millis(span: Duration) -> u32 {
    u32::try_from(span.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_timers_that_start_apart_fire_together() {
        let at = |ms| Instant::START + Duration::from_millis(ms);
        let next = [0, 1, 49, 50].map(|ms| at(ms).next_multiple_of(Duration::from_millis(50)));
        assert_eq!(next, [50, 50, 50, 100].map(at));
    }
}
