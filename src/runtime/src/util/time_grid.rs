//! Aligns periodic timers, so that they expire together and share a wake-up.
//!
//! Timers that are started at different moments would each wake the process. Here they expire at
//! multiples of their period from a common origin instead.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

/// An origin from which periods are counted. Timers coincide if one period divides the other.
#[derive(Clone, Copy, Debug)]
pub struct TimeGrid {
    origin: Instant,
}

impl TimeGrid {
    pub fn starting_at(origin: Instant) -> Self {
        Self { origin }
    }

    /// Returns the grid of this process's maintenance tasks.
    pub fn shared() -> Self {
        static SHARED: LazyLock<TimeGrid> = LazyLock::new(|| TimeGrid::starting_at(Instant::now()));
        *SHARED
    }

    /// Returns the latest multiple of `period` that is not after `now`.
    pub fn floor(self, period: Duration, now: Instant) -> Instant {
        now - Duration::from_nanos_u128((now - self.origin).as_nanos() % period.as_nanos())
    }

    /// Sleeps until the next multiple of `period`.
    pub async fn sleep(self, period: Duration) {
        sleep_until(self.floor(period, Instant::now()) + period).await;
    }

    /// Returns ticks at the multiples of `period`, and the time of the first, which is due at once.
    /// Missed ticks are skipped.
    pub fn interval(self, period: Duration) -> (Interval, Instant) {
        let first = self.floor(period, Instant::now());
        let mut interval = interval_at(first, period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
        (interval, first)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TENTH: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn timers_that_start_at_different_times_expire_on_the_grid() {
        let origin = Instant::now();
        let grid = TimeGrid::starting_at(origin);

        advance(Duration::from_millis(130)).await;
        let (mut ticks, first) = grid.interval(TENTH);
        assert_eq!(
            (ticks.tick().await, first),
            (origin + TENTH, origin + TENTH)
        );
        assert_eq!(ticks.tick().await, origin + TENTH * 2);

        advance(Duration::from_millis(55)).await;
        grid.sleep(TENTH * 10).await;
        assert_eq!(origin.elapsed(), TENTH * 10);

        // The late tick does not shift the later ones.
        ticks.tick().await;
        assert_eq!(ticks.tick().await, origin + TENTH * 11);
    }
}
