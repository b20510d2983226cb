//! Posts spans to an OpenTelemetry collector in batches, and retries as OTLP/HTTP specifies.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::{Backoff, Client, Url, describe_response, retry_after};
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::tasks::Tasks;
use callring_runtime::util::{locked, spawn};
use hyper::Method;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::entry::Entry;
use super::otlp::{request_body, span};

/// The maximum number of spans in the queue, and in one request.
const QUEUE_MAX: usize = 4_096;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(30),
};
/// How long a batch is retried.
const RETRY_FOR: Duration = Duration::from_mins(5);

/// A handle to the export task, which runs until the handle is dropped.
pub(super) struct Exporter {
    spans: mpsc::Sender<Value>,
    state: Arc<Mutex<ExportState>>,
}

#[derive(Default)]
struct ExportState {
    /// The configured URL when the latest entry was exported. Each attempt reads it again, so that
    /// a retry uses the URL of a reloaded configuration.
    url: Option<Url>,
    /// The spans that did not fit in the queue, and are not reported yet.
    dropped: u64,
}

struct ExportTask {
    client: Client,
    errors: ServiceErrors,
    state: Arc<Mutex<ExportState>>,
}

/// Why a request failed.
struct ExportError {
    text: String,
    /// The minimum delay before a retry, or `None` if the request must not be repeated.
    retry_after: Option<Duration>,
}

impl Exporter {
    /// Starts the task, with the HTTP settings and service errors of a node's `tasks`.
    pub(super) fn start(tasks: &Tasks) -> Self {
        let (spans, waiting) = mpsc::channel(QUEUE_MAX);
        let state = Arc::default();
        let task = ExportTask {
            client: tasks.http_client(),
            errors: tasks.errors().clone(),
            state: Arc::clone(&state),
        };

        spawn(task.run(waiting));
        Self { spans, state }
    }

    pub(super) fn export(&self, url: Option<&Url>, entry: &Entry) {
        let mut state = locked(&self.state);
        if state.url.as_ref() != url {
            state.url = url.cloned();
        }

        if url.is_some()
            && let Some(span) = span(entry)
            && self.spans.try_send(span).is_err()
        {
            state.dropped += 1;
        }
    }
}

impl ExportTask {
    async fn run(self, mut waiting: mpsc::Receiver<Value>) {
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, QUEUE_MAX).await > 0 {
            self.export(request_body(&batch), batch.len()).await;
            batch.clear();
            sleep(EXPORT_INTERVAL).await;
        }
    }

    /// Posts a batch of `count` spans until it is accepted or given up.
    async fn export(&self, body: Bytes, count: usize) {
        let deadline = Instant::now() + RETRY_FOR;
        let mut failures = 0;

        loop {
            let Some(url) = locked(&self.state).url.clone() else {
                return;
            };

            let service = Service::new(ServiceKind::Otlp, &url);
            let began = Instant::now();
            let result = self.post(&url, body.clone(), count).await;
            let dropped = std::mem::take(&mut locked(&self.state).dropped);
            if dropped > 0 {
                let error = format!("{dropped} spans are lost, because the queue is full");
                self.errors.report(&service, None, &error);
            }

            let Err(ExportError { text, retry_after }) = result else {
                return self.errors.succeeded(&service, began);
            };
            let backoff = BACKOFF.pause_with_jitter(failures);
            let Some(delay) = retry_after.map(|minimum| minimum.max(backoff)) else {
                return self.errors.report(&service, None, &text);
            };

            let gives_up = delay > deadline.saturating_duration_since(Instant::now());
            let outcome = if gives_up {
                format!("{count} spans are lost")
            } else {
                "retrying".to_owned()
            };
            self.errors
                .report(&service, None, &format!("{text}; {outcome}"));

            // Wait even if this batch is given up, because the delay also applies to the next one.
            sleep(delay.min(RETRY_FOR)).await;
            if gives_up {
                return;
            }
            failures += 1;
        }
    }

    async fn post(&self, url: &Url, body: Bytes, count: usize) -> Result<(), ExportError> {
        let failed = |text, retry_after| Err(ExportError { text, retry_after });
        let json = [("content-type", "application/json")];
        let target = (Method::POST, url);
        let sent = self.client.send(target, &json, body, RESPONSE_BYTES_MAX);

        let response = match timeout(TIMEOUT, sent).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return failed(error.to_string(), Some(Duration::ZERO)),
            Err(_) => {
                let text = format!("no response in {} s", TIMEOUT.as_secs());
                return failed(text, Some(Duration::ZERO));
            }
        };

        let describe = || describe_response(url, &response);
        match response.status().as_u16() {
            200..300 => partial_success(response.body()).or_else(|text| failed(text, None)),
            429 | 502..=504 => failed(describe(), Some(retry_after(&response).unwrap_or_default())),
            _ => failed(format!("{}; {count} spans are lost", describe()), None),
        }
    }
}

/// Returns an error if a 2xx response rejects spans. Logs its warning otherwise, if it has one.
fn partial_success(body: &[u8]) -> Result<(), String> {
    // The body of a full success may be empty.
    let Ok(response) = serde_json::from_slice::<Value>(body) else {
        return Ok(());
    };
    let partial = &response["partialSuccess"];
    let message = partial["errorMessage"].as_str().unwrap_or_default();

    // A 64-bit integer may be a string or a number.
    let rejected = &partial["rejectedSpans"];
    let parsed = rejected.as_str().and_then(|text| text.parse().ok());
    if let Some(count @ 1..) = parsed.or(rejected.as_u64()) {
        return Err(format!("the collector rejected {count} spans: {message}"));
    }

    if !message.is_empty() {
        let warning = callring_proto::base::escape::Escaped(message);
        tracing::warn!(%warning, "the OpenTelemetry collector returned a warning");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rejected_spans_make_a_partial_success_an_error() {
        let of = |partial: &str| {
            partial_success(format!(r#"{{"partialSuccess":{{{partial}}}}}"#).as_bytes())
        };
        let rejected = Err("the collector rejected 2 spans: old".to_owned());
        assert_eq!(of(r#""rejectedSpans":"2","errorMessage":"old""#), rejected);
        assert_eq!(of(r#""rejectedSpans":2,"errorMessage":"old""#), rejected);
        assert_eq!(of(r#""rejectedSpans":"0","errorMessage":"hint""#), Ok(()));
        assert_eq!((of(""), partial_success(b"")), (Ok(()), Ok(())));
    }
}
