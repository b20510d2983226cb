//! A circuit breaker for webhook endpoints, which distinguishes an outage from an event that the
//! application cannot handle. It does no IO: attempt outcomes and times are passed in.
//!
//! The breaker opens when [`FAILED_CALLS_MAX`] different calls fail in a row. It then admits one
//! probe per interval, and closes at the first response.
//!
//! An event that keeps failing while later attempts of other events succeed is itself the cause.
//! Each such failure is a *strike* against the event, and does not count against the endpoint.
//! After [`STRIKES`] of them, the event fails permanently.

use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_runtime::http::Backoff;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The number of distinct calls that must fail in a row before an endpoint is only probed.
const FAILED_CALLS_MAX: usize = 5;
/// The interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The probe interval when nothing listens. Such a probe loads no server, and a restarted program
/// is back in less than a second.
const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of failures of one event, while others succeed, that count as an application error.
pub(crate) const STRIKES: u32 = 5;
/// The delays before an event is retried at an endpoint. They are short because callers are
/// waiting.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(50),
    max: Duration::from_millis(250),
};

/// The outcome of one delivery attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptOutcome {
    Answered(String),
    /// A permanent failure that a retry would not fix, with its reason.
    PermanentFailure(String),
    /// A retryable failure. The reason is for the log and contains nothing of the event or
    /// response.
    Failed(FailureKind, String),
}

/// The kind of a retryable failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailureKind {
    /// The program is not running: the connection was refused or the worker disconnected.
    NotRunning,
    /// The application is unreachable or temporarily unavailable.
    Unavailable,
    /// The application does not support the version of the call's application state.
    Misdirected,
    /// The connection broke before the response. The event may have caused that.
    ConnectionBroken,
    /// The application has responded with an error. The event may have caused that.
    ErrorResponse,
    /// No response has arrived in time. The event may have caused that.
    Timeout,
}

/// The circuit breaker of one URL, or of all workers together.
#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker {
    /// The calls that have failed since the last response.
    failed_calls: Vec<CallId>,
    /// The time of the next probe, while the breaker is open.
    next_probe: Option<Instant>,
    /// The start time of the latest successful attempt.
    last_success: Option<Instant>,
    /// When it was last found to be down.
    last_down: Option<Instant>,
}

/// The failures of one event at one endpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EndpointHistory {
    pub(crate) failures: u32,
    /// The earliest time for a retry.
    pub(crate) retry_at: Option<Instant>,
}

/// The retry history of one event.
#[derive(Debug, Default)]
pub(crate) struct RetryHistory {
    endpoints: Vec<EndpointHistory>,
    /// The event's first failure since the last outage.
    first_failure_at: Option<Instant>,
    /// Its failures since then while other events have succeeded.
    pub(crate) strikes: u32,
    /// The worker at which it failed last.
    pub(crate) avoid_worker: Option<u64>,
}

impl RetryHistory {
    pub(crate) fn at(&self, endpoint: usize) -> EndpointHistory {
        self.endpoints.get(endpoint).copied().unwrap_or_default()
    }

    /// Records a failure at `endpoint` and backs off from it for at least `min_delay`.
    pub(crate) fn back_off(&mut self, endpoint: usize, min_delay: Duration, now: Instant) {
        let failures = self.at(endpoint).failures;
        let pause = BACKOFF.pause(failures);

        if self.endpoints.len() <= endpoint {
            self.endpoints
                .resize(endpoint + 1, EndpointHistory::default());
        }
        self.endpoints[endpoint] = EndpointHistory {
            failures: failures + 1,
            retry_at: Some(now + pause.max(min_delay)),
        };
    }
}

impl CircuitBreaker {
    pub(crate) const fn is_up(&self) -> bool {
        self.next_probe.is_none()
    }

    /// Returns whether an attempt may start: the breaker is closed, or a probe is due.
    pub(crate) fn admits(&self, now: Instant) -> bool {
        self.next_probe.is_none_or(|probe| probe <= now)
    }

    /// Notes that an attempt starts. If that is a probe, the next is due after the interval.
    pub(crate) fn on_attempt_start(&mut self, now: Instant) {
        self.next_probe = self.next_probe.map(|_| now + PROBE_INTERVAL);
    }

    /// Records an attempt, in this breaker and in the `history` of its event.
    pub(crate) fn record(
        &mut self,
        call: CallId,
        history: &mut RetryHistory,
        attempt: &AttemptOutcome,
        began: Instant,
        now: Instant,
    ) {
        let fault = match attempt {
            AttemptOutcome::Failed(fault, _) if *fault != FailureKind::Misdirected => *fault,
            // The application has responded, even if it has rejected the event, so it is up.
            _ => {
                self.failed_calls.clear();
                self.next_probe = None;
                if matches!(attempt, AttemptOutcome::Answered(_)) {
                    self.last_success = self.last_success.max(Some(began));
                }
                return;
            }
        };

        let may_be_caused_by_event = matches!(
            fault,
            FailureKind::ConnectionBroken | FailureKind::ErrorResponse | FailureKind::Timeout
        );
        if may_be_caused_by_event {
            // Failures before an outage do not count against the event.
            if history.first_failure_at.is_none() || self.last_down >= history.first_failure_at {
                history.first_failure_at = Some(now);
                history.strikes = 0;
            } else if self.last_success > history.first_failure_at {
                // Another event has succeeded since this one first failed, so this is a strike. The
                // first failure then counts as one too. Strikes do not count against the endpoint,
                // or a few bad events would open the breaker for all others.
                history.strikes = history.strikes.max(1) + 1;
                return;
            }
        }

        self.record_endpoint_failure(call, fault, now);
    }

    /// Counts a failure against the endpoint, and opens the breaker if enough calls have failed.
    fn record_endpoint_failure(&mut self, call: CallId, fault: FailureKind, now: Instant) {
        if self.failed_calls.len() < FAILED_CALLS_MAX && !self.failed_calls.contains(&call) {
            self.failed_calls.push(call);
            if self.failed_calls.len() == FAILED_CALLS_MAX {
                // Connections that all break at once indicate that the program has exited.
                let pause = if fault == FailureKind::ConnectionBroken {
                    FAST_PROBE_INTERVAL
                } else {
                    PROBE_INTERVAL
                };
                self.next_probe = Some(now + pause);
                self.last_down = Some(now);
            }
        }

        if fault == FailureKind::NotRunning {
            self.next_probe = self
                .next_probe
                .map(|probe| probe.min(now + FAST_PROBE_INTERVAL));
            self.last_down = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates attempts one millisecond apart, each written as a call number and an outcome
    /// letter. Returns the delay until the next probe and the strikes of call 0.
    fn simulate(script: &str) -> (Option<Duration>, u32) {
        let (mut health, mut now) = (CircuitBreaker::default(), Instant::now());
        let mut histories: [RetryHistory; 10] = Default::default();
        for word in script.split(' ').map(str::as_bytes) {
            now += Duration::from_millis(1);
            let failed = |fault| AttemptOutcome::Failed(fault, String::new());
            let attempt = match word[1] {
                b'g' => failed(FailureKind::NotRunning),
                b'a' => failed(FailureKind::Unavailable),
                b'm' => failed(FailureKind::Misdirected),
                b'b' => failed(FailureKind::ConnectionBroken),
                b'e' => failed(FailureKind::ErrorResponse),
                _ => AttemptOutcome::Answered(String::new()),
            };
            let number = word[0] - b'0';
            let call = CallId {
                position: 0,
                nonce: number.into(),
            };
            health.on_attempt_start(now);
            health.record(
                call,
                &mut histories[usize::from(number)],
                &attempt,
                now,
                now,
            );
        }
        (
            health.next_probe.map(|probe| probe - now),
            histories[0].strikes,
        )
    }

    #[test]
    fn outages_are_distinguished_from_failing_events() {
        for (script, probe, strikes) in [
            ("0e 0e 0e 0e 0e 0e", None, 0),
            ("0e 1e 2e 3e 4e", Some(PROBE_INTERVAL), 0),
            ("0e 1e 2e 3e 4e 5+", None, 0),
            ("0e 1e 5+ 2e 3e 4e", None, 0),
            ("0m 1m 2m 3m 4m", None, 0),
            ("0b 1b 2b 3b 4b", Some(FAST_PROBE_INTERVAL), 0),
            ("0b 1b 2b 3b 4b 0b", Some(PROBE_INTERVAL), 0),
            ("0e 1e 2e 3e 4e 0g", Some(FAST_PROBE_INTERVAL), 0),
            ("0e 1+ 0e 0e 0e 0e", None, STRIKES),
            ("0a 1+ 0a 0a 0a 0a", None, 0),
            ("0b 0g 1+ 0b 0g 1+ 0b 0g 1+ 0b 0g 1+ 0b", None, 0),
            ("0e 1e 2e 5+ 3e 4e 5+ 0e 1e 2e 3e 4e", None, 2),
        ] {
            assert_eq!(simulate(script), (probe, strikes), "{script}");
        }
    }
}
