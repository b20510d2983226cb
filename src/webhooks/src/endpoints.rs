//! Delivers events by HTTP: selects the next webhook URL and classifies its response.
//!
//! In this file, an *endpoint* is the index of a URL. Two things can make one unavailable: its
//! [`CircuitBreaker`], which all events share, and the backoff in one event's [`RetryHistory`].

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::escape::Escaped;
use callring_runtime::http::{HttpError, Url, describe_response, retry_after};
use hyper::Response;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::EXCHANGE_TARGET;
use crate::RESPONSE_BYTES_MAX;
use crate::deliver::DeliveryRun;
use crate::health::{AttemptOutcome, CircuitBreaker, FailureKind, RetryHistory};
use crate::locked;

/// How often the first queued event checks for an available URL.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest Retry-After that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);

/// The characters of the body of a 500 that its failure reason quotes.
const QUOTED_CHARS_MAX: usize = 300;

/// Equivalent webhook URLs, in order of preference.
pub(crate) struct Endpoints {
    urls: Vec<Url>,
    /// The circuit breaker of each URL.
    health: Mutex<Vec<CircuitBreaker>>,
    /// Events queue here while no URL is up, so that each probe comes from a different call.
    queue: tokio::sync::Mutex<()>,
}

impl Endpoints {
    pub(crate) fn new(urls: &[Url]) -> Self {
        Self {
            urls: urls.to_vec(),
            health: Mutex::new(urls.iter().map(|_| CircuitBreaker::default()).collect()),
            queue: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.urls.len()
    }

    pub(crate) fn down_count(&self) -> usize {
        locked(&self.health)
            .iter()
            .filter(|breaker| !breaker.is_up())
            .count()
    }

    /// Waits for a URL that this event may use, and for a concurrency permit.
    pub(crate) async fn acquire<'a>(
        &self,
        history: &RetryHistory,
        permits: &'a Semaphore,
    ) -> Option<(usize, SemaphorePermit<'a>)> {
        // The lock of the queue, once this event is the first in it.
        let mut queue_guard = None;
        loop {
            let permit = permits.acquire().await.ok()?;
            let now = Instant::now();
            if let Some(endpoint) = self.pick(history, now) {
                return Some((endpoint, permit));
            }
            drop(permit);

            // Only the first event in the queue polls. Any other waits until it is first, or until
            // one of its backoffs ends.
            let pauses = (0..self.count()).filter_map(|endpoint| history.at(endpoint).retry_at);
            match pauses.filter(|end| *end > now).min() {
                _ if queue_guard.is_some() => sleep(POLL_INTERVAL).await,
                Some(end) => queue_guard = timeout_at(end, self.queue.lock()).await.ok(),
                None => queue_guard = Some(self.queue.lock().await),
            }
        }
    }

    /// Selects the available URL at which this event has failed least often.
    fn pick(&self, history: &RetryHistory, now: Instant) -> Option<usize> {
        let mut health = locked(&self.health);
        let is_available = |at: &usize| {
            let is_backing_off = history.at(*at).retry_at.is_some_and(|end| end > now);
            !is_backing_off && health[*at].admits(now)
        };
        let endpoint = (0..self.count())
            .filter(is_available)
            .min_by_key(|at| history.at(*at).failures)?;

        health[endpoint].on_attempt_start(now);
        Some(endpoint)
    }

    /// Makes one delivery attempt to this endpoint.
    pub(crate) async fn send(&self, endpoint: usize, run: &mut DeliveryRun<'_>) -> AttemptOutcome {
        let url = &self.urls[endpoint];
        let began = Instant::now();
        let application = run.app;
        let delivery = run.delivery;
        let headers = [
            ("content-type", "application/json"),
            ("idempotency-key", &delivery.id),
            ("callring-debug", "1"),
        ];
        // As under `callring dev`. The client libraries then name a handler's exception.
        let is_debugging = !application.config.retries_errors
            && tracing::enabled!(target: EXCHANGE_TARGET, tracing::Level::TRACE);
        let headers = &headers[..headers.len() - usize::from(!is_debugging)];
        let settings = &application.config.settings;
        let client = &application.outlet;

        // The client sends the request again if a pooled connection turns out to be closed.
        let mut is_resent = false;
        let body = &mut || {
            if is_resent {
                run.tries = run.tries.saturating_add(1);
            }
            is_resent = true;
            run.body().into()
        };
        let sent = client.post_each(url, headers, body, RESPONSE_BYTES_MAX);
        let result = timeout(settings.timeout, Box::pin(sent)).await;

        let mut pause = None;
        let mut error = None;
        let mut has_handler_failed = false;
        let attempt = match result {
            Ok(Ok(response)) if response.status().is_success() => classify_response(&response),
            Ok(Ok(response)) => {
                let response = response.map(|body| run.redacted_for_log(&body).into());
                pause = retry_after(&response);
                error = Some(describe_response(url, &response));

                has_handler_failed =
                    response.status().as_u16() == 500 && !application.config.retries_errors;
                if has_handler_failed {
                    AttemptOutcome::PermanentFailure(handler_failure(response.body()))
                } else {
                    classify_response(&response)
                }
            }
            Ok(Err(failed)) => classify_failure(&failed),
            Err(_) => {
                AttemptOutcome::Failed(FailureKind::Timeout, "no response within timeout_ms".into())
            }
        };

        // The call skips the event of a failed handler, and reports that itself.
        if !has_handler_failed {
            run.report(url, &attempt, began, error.as_deref());
        }

        let now = Instant::now();
        let app = settings.name;
        if matches!(attempt, AttemptOutcome::Failed(..)) {
            let pause = pause.unwrap_or_default().min(RETRY_AFTER_MAX);
            run.history.back_off(endpoint, pause, now);
        }

        let health = &mut locked(&self.health)[endpoint];
        let was_up = health.is_up();
        health.record(run.call, &mut run.history, &attempt, began, now);
        if !was_up && health.is_up() {
            tracing::info!(app, %url, "the application's webhook is up again");
        } else if was_up
            && !health.is_up()
            && let AttemptOutcome::Failed(_, reason) = &attempt
        {
            tracing::warn!(
                app, %url, why = %Escaped(reason),
                "the application's webhook is failing for all calls; probing it until it responds"
            );
        }

        attempt
    }
}

/// Returns the failure reason for the status 500, if the application has `retry_errors = false`.
fn handler_failure(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let start = String::from_iter(body.chars().take(QUOTED_CHARS_MAX));
    match Vec::from_iter(start.split_whitespace()).join(" ") {
        text if text.is_empty() => "HTTP status 500; see the output of the application".to_owned(),
        text => format!("HTTP status 500: {}", Escaped(&text)),
    }
}

fn classify_response(response: &Response<Bytes>) -> AttemptOutcome {
    let reason = || format!("HTTP status {}", response.status());
    match response.status().as_u16() {
        200..300 => match String::from_utf8(response.body().to_vec()) {
            Ok(text) => AttemptOutcome::Answered(text),
            Err(_) => AttemptOutcome::PermanentFailure("the response is not UTF-8".into()),
        },
        421 => AttemptOutcome::Failed(FailureKind::Misdirected, reason()),
        // 408 means that the server did not receive the whole request (RFC 9110 15.5.9).
        408 | 429 | 503 => AttemptOutcome::Failed(FailureKind::Unavailable, reason()),
        500.. => AttemptOutcome::Failed(FailureKind::ErrorResponse, reason()),
        _ => AttemptOutcome::PermanentFailure(reason()),
    }
}

fn classify_failure(failed: &HttpError) -> AttemptOutcome {
    let reason = failed.to_string();
    match failed {
        HttpError::Refused | HttpError::Reset(_) => {
            AttemptOutcome::Failed(FailureKind::NotRunning, reason)
        }
        HttpError::Unreached(_) => AttemptOutcome::Failed(FailureKind::Unavailable, reason),
        HttpError::Broken(_) => AttemptOutcome::Failed(FailureKind::ConnectionBroken, reason),
        HttpError::TooLarge(_) => AttemptOutcome::PermanentFailure(reason),
    }
}
