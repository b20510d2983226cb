//! A timer for a deadline that moves often.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that does not wake its thread at an earlier deadline once that was postponed.
///
/// [`Sleep::reset`] leaves the entry in tokio's timer wheel. The timeout of every reply would then
/// cause a wake-up, although the reply has arrived.
#[derive(Debug)]
pub(crate) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(crate) fn new(deadline: Instant) -> Self {
        Self(Box::pin(sleep_until(deadline)))
    }

    pub(crate) fn set(&mut self, deadline: Instant) {
        if self.0.deadline() != deadline || self.0.is_elapsed() {
            self.0.set(sleep_until(deadline));
        }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;
    use std::time::Duration;

    use tokio::runtime::Handle;

    use super::*;

    /// Counts the parks of a thread whose timer is set to `first` and then to `last`.
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn count_parks(first: Duration, last: Duration) -> u64 {
        let start = Instant::now();
        let mut timer = Timer::new(start + first);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(timer.poll(&mut cx).is_pending());

        timer.set(start + last);
        poll_fn(|cx| timer.poll(cx)).await;
        assert_eq!(start.elapsed(), last);
        Handle::current().metrics().worker_park_count(0)
    }

    #[test]
    fn postponed_deadline_causes_no_wake_up() {
        let [early, late] = [10, 30].map(Duration::from_millis);
        assert_eq!(count_parks(early, late), count_parks(late, late));
    }
}
