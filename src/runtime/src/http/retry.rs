//! The retry policy of outgoing HTTP requests: which failures are retried, when, and for how long.
//!
//! A retry follows after an exponential backoff, or after `Retry-After` if that is longer. A server
//! that gives `Retry-After` may use the request's whole time limit. Other failures are retried for
//! a third of it, so that a fallback does not wait long for a server that stays broken.

use std::time::Duration;

use hyper::{Response, StatusCode};
use tokio::time::{Instant, sleep};

use super::error::HttpError;
use super::response::retry_after;

/// The longest time for which an interactive request is retried without `Retry-After`.
const BACKOFF_TIME_MAX: Duration = Duration::from_secs(3);

/// Pauses that double after each failure.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// For a request that a caller or an API client waits for.
    const INTERACTIVE: Self = Self {
        first: Duration::from_millis(100),
        max: Duration::from_secs(1),
    };

    /// Returns the pause after a failure that follows `earlier` ones.
    pub fn pause(self, earlier: u32) -> Duration {
        let factor = 2_u32.saturating_pow(earlier);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Returns a random duration between half of [`Self::pause`] and all of it, so that requests
    /// that have failed together are not repeated together.
    pub fn pause_with_jitter(self, earlier: u32) -> Duration {
        // Without randomness, the pause is the shortest.
        let fraction = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
        self.pause(earlier).mul_f64(f64::midpoint(fraction, 1.0))
    }
}

/// The failures after which a request that is safe to repeat is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryOn {
    /// 429, 503 and a broken connection. Any other status is the result of an application's
    /// handler.
    Overload,
    /// Also 408, 500, 502 and 504, which object stores and speech services expect their clients to
    /// retry.
    ServerErrors,
}

impl RetryOn {
    fn includes<B>(self, result: &Result<Response<B>, HttpError>) -> bool {
        match result.as_ref().map(Response::status) {
            Ok(StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) => true,
            Ok(status) => {
                self == Self::ServerErrors && matches!(status.as_u16(), 408 | 500 | 502 | 504)
            }
            Err(error) => matches!(error, HttpError::Broken(_) | HttpError::Reset(_)),
        }
    }
}

/// The retries of one request.
#[derive(Debug)]
pub struct Retries {
    backoff: Backoff,
    failures: u32,
    /// No retry begins after this.
    deadline: Instant,
    /// For how long after the first failure retries begin without `Retry-After`.
    backoff_time: Duration,
    first_failure_at: Option<Instant>,
}

impl Retries {
    /// Begins a request that its caller gives up after `limit`.
    pub fn within(limit: Duration) -> Self {
        Self {
            backoff: Backoff::INTERACTIVE,
            failures: 0,
            deadline: Instant::now() + limit,
            backoff_time: (limit / 3).min(BACKOFF_TIME_MAX),
            first_failure_at: None,
        }
    }

    /// Begins a request that has a schedule of its own, and is retried for all of `duration`.
    pub fn lasting(duration: Duration, backoff: Backoff) -> Self {
        Self {
            backoff,
            backoff_time: duration,
            ..Self::within(duration)
        }
    }

    /// Counts a failure, and returns the pause before the next attempt. `None` means that the
    /// request has failed for good.
    pub fn next_pause(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        let backoff = self.backoff.pause_with_jitter(self.failures);
        self.failures = self.failures.saturating_add(1);

        let now = Instant::now();
        let backoff_end = *self.first_failure_at.get_or_insert(now) + self.backoff_time;
        let (pause, deadline) = match retry_after {
            Some(pause) => (pause.max(backoff), self.deadline),
            None => (backoff, backoff_end.min(self.deadline)),
        };
        (pause < deadline.saturating_duration_since(now)).then_some(pause)
    }

    /// Makes attempts until one needs no retry or no time is left, and returns the last result. The
    /// caller applies the timeout.
    pub async fn send<B, F>(
        mut self,
        retry_on: RetryOn,
        mut attempt: impl FnMut() -> F,
    ) -> Result<Response<B>, HttpError>
    where
        F: Future<Output = Result<Response<B>, HttpError>>,
    {
        loop {
            let result = Box::pin(attempt()).await;
            if !retry_on.includes(&result) {
                return result;
            }
            let Some(pause) = self.next_pause(result.as_ref().ok().and_then(retry_after)) else {
                return result;
            };

            let failure = result.map(|response| response.status());
            tracing::debug!(?failure, ?pause, "retrying an HTTP request");
            sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(9);

    type Outcome = Result<Response<()>, HttpError>;

    fn status(code: u16) -> Outcome {
        Ok(Response::builder().status(code).body(()).unwrap())
    }

    fn busy_for(seconds: &str) -> Outcome {
        let response = Response::builder().status(429);
        Ok(response.header("retry-after", seconds).body(()).unwrap())
    }

    /// Returns when the attempts were made, if `count` of them get `failure` and the next succeeds.
    async fn attempts(retry_on: RetryOn, failure: Outcome, count: usize) -> Vec<Duration> {
        let began = Instant::now();
        let mut times = Vec::new();
        let attempt = || {
            times.push(began.elapsed());
            let has_recovered = times.len() > count;
            std::future::ready(if has_recovered {
                status(200)
            } else {
                failure.clone()
            })
        };
        let _ = Retries::within(LIMIT).send(retry_on, attempt).await;
        times
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_failures_are_retried() {
        for (failure, expected) in [
            (status(429), [2, 2]),
            (status(503), [2, 2]),
            (Err(HttpError::Broken("reset".into())), [2, 2]),
            (Err(HttpError::Reset("in TLS".into())), [2, 2]),
            (status(500), [1, 2]),
            (status(502), [1, 2]),
            (status(501), [1, 1]),
            (status(404), [1, 1]),
            (Err(HttpError::Refused), [1, 1]),
            (Err(HttpError::TooLarge(1)), [1, 1]),
        ] {
            let counts = [
                attempts(RetryOn::Overload, failure.clone(), 1).await,
                attempts(RetryOn::ServerErrors, failure.clone(), 1).await,
            ];
            assert_eq!(counts.map(|times| times.len()), expected, "{failure:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_failure_is_given_up_after_a_third_of_the_limit() {
        let times = attempts(RetryOn::Overload, status(503), usize::MAX).await;
        assert!((6..12).contains(&times.len()), "{times:?}");
        assert!(times[times.len() - 1] <= LIMIT / 3 + Duration::from_millis(1));
    }

    #[tokio::test(start_paused = true)]
    async fn retry_after_is_honoured_within_the_limit() {
        let times = attempts(RetryOn::Overload, busy_for("4"), usize::MAX).await;
        assert_eq!(times, [0, 4, 8].map(Duration::from_secs));

        for too_long in ["9", "18446744073709551615"] {
            let times = attempts(RetryOn::Overload, busy_for(too_long), 1).await;
            assert_eq!(times, [Duration::ZERO]);
        }

        let times = attempts(RetryOn::Overload, busy_for("0"), usize::MAX).await;
        assert!(times.len() < 25, "{times:?}");
    }
}
