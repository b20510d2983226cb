//! The schedule of a thread that runs audio streams. All its streams share one *tick* per audio
//! frame. Their sockets are served together at fixed times, called *batches*, because waking the
//! thread costs more than handling a packet.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use callring_stream::FRAME_MS;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

const FRAME: Duration = Duration::from_millis(FRAME_MS);
/// The time between two batches, and thus the most that a packet or a message waits. A longer
/// interval needs fewer wake-ups, but delays the audio in both directions. It divides [`FRAME`], so
/// that each tick coincides with a batch.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// tokio rounds a deadline up to this. A batch is delayed by the same amount, so that the timer of
/// a tick has fired when its batch starts.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// The times of one thread's ticks and batches.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// Ticks and batches are at the multiples of their periods from this time.
    origin: Instant,
}

impl Schedule {
    pub(crate) fn start() -> Self {
        Self {
            origin: Instant::now(),
        }
    }

    /// Returns the latest multiple of `period` that is not after `now`.
    fn floor(self, period: Duration, now: Instant) -> Instant {
        now - Duration::from_nanos_u128((now - self.origin).as_nanos() % period.as_nanos())
    }

    /// Returns how long a thread that has run out of work sleeps before it polls its sockets.
    pub(crate) fn until_next_batch(self) -> Duration {
        let now = Instant::now() - TIMER_RESOLUTION;
        self.floor(BATCH_INTERVAL, now) + BATCH_INTERVAL - now
    }

    /// Starts the ticks of a stream or a room. The first is due at once.
    pub(crate) fn ticks(self) -> Ticks {
        let started = self.floor(FRAME, Instant::now());
        let mut interval = interval_at(started, FRAME);
        interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Ticks { started, interval }
    }
}

/// The clock of a stream or a room, which ticks at each multiple of [`FRAME_MS`].
pub(crate) struct Ticks {
    started: Instant,
    interval: Interval,
}

impl Ticks {
    /// Returns the ms since the first tick.
    pub(crate) fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Waits for the next tick, and skips those that were missed. It is safe to cancel.
    pub(crate) async fn next(&mut self) {
        poll_fn(|context| self.poll_next(context)).await;
    }

    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.interval.poll_tick(context).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_that_start_at_different_times_tick_together() {
        let (schedule, origin) = (Schedule::start(), Instant::now());
        for offset_ms in [3, 7, 19, 45] {
            advance(Duration::from_millis(offset_ms)).await;
            let mut ticks = schedule.ticks();
            ticks.next().await;
            ticks.next().await;

            assert_eq!(ticks.now(), FRAME_MS);
            assert_eq!(origin.elapsed().as_millis() % FRAME.as_millis(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_tick_does_not_shift_the_later_ones() {
        let mut ticks = Schedule::start().ticks();
        advance(FRAME * 5 / 2).await;
        ticks.next().await;
        ticks.next().await;

        assert_eq!(ticks.now(), 3 * FRAME_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn every_tick_is_followed_by_a_batch() {
        let schedule = Schedule::start();
        advance(FRAME).await;
        assert_eq!(schedule.until_next_batch(), TIMER_RESOLUTION);

        advance(TIMER_RESOLUTION).await;
        assert_eq!(schedule.until_next_batch(), BATCH_INTERVAL);
    }
}
