//! The runtime tasks of webhook applications: delivering one event with retries, and sending a
//! signal to another call. They keep no durable state, because the call's record holds the event.
//!
//! A run of the delivery task makes attempts for a limited time, by HTTP or to workers. It ends
//! with the application's response, with a permanent failure ([`DeliveryOutcome::Bug`]), or with
//! [`DeliveryOutcome::Later`], after which the call starts another run.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use callring_apps::remote::task_payloads::{
    CallToCallSignal, DeliveryOutcome, DeliveryResult, EventDelivery,
};
use callring_proto::app::{BoxError, SignalError, SignalRejection, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::millis;
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_runtime::util::wall;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::Destination;
use crate::RemoteApp;
use crate::RemoteApps;
use crate::call_history;
use crate::concurrency_limit::NextTry;
use crate::health::{AttemptOutcome, FailureKind, RetryHistory, STRIKES};
use crate::locked;
use crate::pool::{WorkerCriteria, WorkerJob};

/// How much of a response is searched for credentials. An error quotes less than that.
const QUOTED_BYTES: usize = 256;
/// A signal to a call whose queue is full is sent this often by one task, about 100 ms apart.
const SIGNAL_TRIES: u64 = 50;
/// The index in a [`RetryHistory`] that stands for all workers together.
const WORKERS_ENDPOINT: usize = 0;
/// The log target of events and responses, at the level `trace`.
pub const EXCHANGE_TARGET: &str = "callring::exchange";

/// An attempt in which the event was sent.
struct Attempt {
    outcome: AttemptOutcome,
    began: Instant,
}

/// One run of the delivery task for one event.
pub(crate) struct DeliveryRun<'a> {
    apps: &'a RemoteApps,
    pub(crate) app: &'a RemoteApp,
    destination: &'a Destination,
    pub(crate) call: CallId,
    pub(crate) delivery: &'a EventDelivery,
    pub(crate) history: RetryHistory,
    /// The number of attempts so far, which the next request carries as `try`.
    pub(crate) tries: u32,
    next_try: NextTry,
    /// Set by [`refresh_event`] when the call has changed the event, so that this run's copy must
    /// not be sent again.
    is_outdated: Arc<AtomicBool>,
    began: Instant,
}

/// Runs the task [`DELIVER_EVENT`](callring_apps::remote::task_payloads::DELIVER_EVENT).
pub(crate) async fn deliver_event(
    apps: Arc<RemoteApps>,
    task: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let call = task.key;
    let began = Instant::now();
    let mut delivery: EventDelivery = postcard::from_bytes(&task.task.payload)?;
    drop(task);

    let app = &apps.app(&delivery.app).ok_or("no such application")?;
    // The event `over` is the CDR, which may have a destination of its own.
    let cdr_destination = if delivery.event == "over" {
        call_history::add_quality(&mut delivery.body, call, &app.quality);
        app.cdr.as_ref()
    } else {
        None
    };
    let destination = cdr_destination.unwrap_or(&app.events);
    let is_new = delivery.event == "incoming" && delivery.tries == 0;

    let (outcome, tries) = match destination.limit.admit(call, is_new, &apps.capacity) {
        // The node responds itself, which counts as one attempt. The limit does not apply.
        _ if cdr_destination.is_none() && app.config.is_agent() => (
            Box::pin(crate::agent::respond(&apps, app, call, &delivery)).await,
            1,
        ),
        // The TwiML interpreter makes the requests of a TwiML application.
        Ok(mut permit) if let (None, Some(twiml)) = (cdr_destination, &app.twiml) => {
            let outcome = tokio::select! {
                outcome = Box::pin(twiml.respond(&apps, app, call, &delivery)) => outcome,
                _ = &mut permit.replaced => return Err("superseded by a newer request".into()),
            };
            (outcome, delivery.tries + 1)
        }
        // The event goes to a webhook or a worker, with retries.
        Ok(mut permit) => {
            let mut run = DeliveryRun {
                apps: &apps,
                app,
                destination,
                call,
                delivery: &delivery,
                history: destination.limit.take_history(&delivery.id),
                tries: permit.next_try.raise(delivery.n, delivery.tries),
                next_try: permit.next_try.clone(),
                is_outdated: permit.is_outdated.clone(),
                began: Instant::now(),
            };
            let outcome = tokio::select! {
                outcome = run.deliver() => outcome,
                _ = &mut permit.replaced => return Err("superseded by a newer request".into()),
            };
            if matches!(outcome, DeliveryOutcome::Later(_)) {
                destination.limit.store_history(&delivery.id, run.history);
            }
            (outcome, run.tries)
        }
        // The limit has not admitted the event, so nothing was sent.
        Err(outcome) => (outcome, delivery.tries),
    };

    if outcome == DeliveryOutcome::Overloaded {
        let app = &delivery.app;
        tracing::warn!(
            app,
            "rejecting a new call: too many events are queued for the application"
        );
    }

    locked(&app.delivery_counters).record_outcome(&outcome);
    log_exchange(app, call, &delivery, &outcome);
    call_history::add_response(app, call, &delivery, &outcome, began.elapsed());
    apps.publish(app, call, &delivery, &outcome);

    let clock_ms = u64::try_from(wall().as_millis()).unwrap_or_default();
    Ok(postcard::to_vec(&DeliveryResult {
        tries,
        clock_ms,
        outcome,
    })?)
}

/// Logs an event and its response, or only the event's kind if they may have secret digits or a
/// transcript.
fn log_exchange(
    app: &RemoteApp,
    call: CallId,
    delivery: &EventDelivery,
    outcome: &DeliveryOutcome,
) {
    let response = match outcome {
        DeliveryOutcome::Answered(text) => Some(&**text),
        DeliveryOutcome::Bug(_) => None,
        DeliveryOutcome::Later(_) | DeliveryOutcome::Overloaded => return,
    };

    let (body, response) = if delivery.secret || app.config.speech.is_confidential() {
        (None, None)
    } else {
        (Some(&*delivery.body), response)
    };

    let event = &delivery.event;
    tracing::trace!(
        target: EXCHANGE_TARGET,
        key = %call,
        event,
        is_twiml = app.twiml.is_some(),
        body = body.map(|json| app.without_passwords(json)).as_deref(),
        response = response.map(|json| app.without_passwords(json)).as_deref(),
        "event delivered"
    );
}

/// Runs the task [`REFRESH_EVENT`](callring_apps::remote::task_payloads::REFRESH_EVENT).
pub(crate) fn refresh_event(apps: &RemoteApps, task: &TaskRun) -> Result<Vec<u8>, BoxError> {
    let app = apps.app(str::from_utf8(&task.task.payload)?);
    let app = app.ok_or("no such application")?;
    app.events.limit.mark_outdated(task.key);
    Ok(Vec::new())
}

impl DeliveryRun<'_> {
    /// Returns whether the event has changed, so that this body must not be sent again.
    fn is_outdated(&self) -> bool {
        self.is_outdated.load(Relaxed)
    }

    /// Returns the request body for the next attempt.
    pub(crate) fn body(&self) -> String {
        self.next_try
            .raise(self.delivery.n, self.tries.saturating_add(1));

        // The field `try` is inserted after the opening brace of the event's JSON.
        let fields = self.delivery.body.get(1..).unwrap_or_default();
        format!(r#"{{"try":{},{fields}"#, self.tries)
    }

    /// Masks the digits in text from the application, if it may repeat secret ones.
    pub(crate) fn redacted_for_log(&self, text: &[u8]) -> Vec<u8> {
        let is_secret = |byte: &u8| self.delivery.secret && byte.is_ascii_digit();
        let mask = |byte: &u8| if is_secret(byte) { b'?' } else { *byte };
        self.app.quotable_body(text).iter().map(mask).collect()
    }

    /// Reports an attempt at `target` that started at `began`. `error` describes a failure in more
    /// detail than the outcome does.
    pub(crate) fn report(
        &self,
        target: &dyn Display,
        attempt: &AttemptOutcome,
        began: Instant,
        error: Option<&str>,
    ) {
        let errors = &self.app.errors;
        let service = Service::new(ServiceKind::Application, target);

        match attempt {
            AttemptOutcome::Answered(text) => {
                errors.succeeded(&service, began);
                let start = &text.as_bytes()[..text.len().min(QUOTED_BYTES)];
                let start = self.redacted_for_log(&self.app.outlet.client.settings().redact(start));
                errors.keep_response(&service, self.call, &start);
            }
            // The application does not support the call's state version, which is routine while it
            // is upgraded.
            AttemptOutcome::Failed(FailureKind::Misdirected, _) => {}
            AttemptOutcome::Failed(_, reason) | AttemptOutcome::PermanentFailure(reason) => {
                errors.report(&service, Some(self.call), &error.unwrap_or(reason));
            }
        }
    }

    /// Makes attempts until the event has an outcome, or the time of this run is over.
    async fn deliver(&mut self) -> DeliveryOutcome {
        let deadline = self.began + Duration::from_millis(self.delivery.span_ms.into());
        let url_count = self.destination.endpoints.count();
        let mut connection_has_broken = false;
        loop {
            if self.is_outdated() {
                // The call starts another run at once, with the changed event.
                return DeliveryOutcome::Later(0);
            }

            // Wait for the first endpoint whose backoff ends. One without a backoff has `None`,
            // which sorts first. Without URLs, the only endpoint is `WORKERS_ENDPOINT`.
            let retry_times =
                (0..url_count.max(1)).map(|endpoint| self.history.at(endpoint).retry_at);
            let now = Instant::now();
            let retry_at = retry_times.min().flatten().unwrap_or(now).max(now);
            if retry_at >= deadline {
                return DeliveryOutcome::Later(millis(retry_at - now));
            }
            if retry_at > now {
                sleep_until(retry_at).await;
            }

            let attempt = match url_count {
                0 => self.attempt_worker(deadline).await,
                _ => self.attempt_url(deadline).await,
            };
            // If nothing was sent, the checks above decide whether the run continues.
            let Some(Attempt { outcome, began }) = attempt else {
                continue;
            };

            self.tries = self.tries.saturating_add(1);
            locked(&self.app.delivery_counters).record_attempt(&outcome, began.elapsed());
            match outcome {
                AttemptOutcome::Answered(text) => return DeliveryOutcome::Answered(text),
                AttemptOutcome::PermanentFailure(reason) => return DeliveryOutcome::Bug(reason),
                // A strike is a failure of this event while other calls succeed, which shows that
                // the event itself is the cause.
                AttemptOutcome::Failed(_, reason) if self.history.strikes >= STRIKES => {
                    return DeliveryOutcome::Bug(format!(
                        "{reason}, {STRIKES} times while other calls succeed"
                    ));
                }
                // Some servers close the connection when a handler fails. A restart also breaks it,
                // but only once, so the second break counts as a failed handler.
                AttemptOutcome::Failed(FailureKind::ConnectionBroken, reason)
                    if !self.app.config.retries_errors =>
                {
                    if connection_has_broken {
                        return DeliveryOutcome::Bug(reason);
                    }
                    connection_has_broken = true;
                }
                AttemptOutcome::Failed(..) => {}
            }
        }
    }

    /// Makes one attempt by HTTP. Returns `None` if nothing was sent, because no endpoint was
    /// acquired before the deadline or the event is outdated.
    async fn attempt_url(&mut self, deadline: Instant) -> Option<Attempt> {
        let Destination { limit, endpoints } = self.destination;
        let acquire = endpoints.acquire(&self.history, &limit.permits);
        let (endpoint, _permit) = timeout_at(deadline, acquire).await.ok()??;
        if self.is_outdated() {
            return None;
        }

        let began = Instant::now();
        let outcome = endpoints.send(endpoint, self).await;
        Some(Attempt { outcome, began })
    }

    /// Makes one attempt with a worker. Returns `None` if the event was not sent to one.
    async fn attempt_worker(&mut self, deadline: Instant) -> Option<Attempt> {
        let pool = &self.app.pool;
        let settings = &self.app.config.settings;
        let app = settings.name;
        let version = &self.delivery.state_version;
        let workers = format!("the workers of {app}");

        let criteria = WorkerCriteria {
            version: version.clone(),
            avoid_worker: self.history.avoid_worker,
            only_worker: None,
            waiting_since: self.began,
        };

        // Reserve a worker before taking a concurrency permit. Otherwise an event whose state
        // version no worker supports would hold a permit while it waits.
        let Ok(lease) = timeout_at(deadline, pool.lease(criteria)).await else {
            let error = match version {
                Some(version) => format!("none is free that supports state_version {version}"),
                None => "none is connected and free".to_owned(),
            };
            let service = Service::new(ServiceKind::Application, &workers);
            self.app.errors.report(&service, Some(self.call), &error);
            return None;
        };

        let lease = lease?;
        let permits = &self.destination.limit.permits;
        let _permit = timeout_at(deadline, permits.acquire()).await.ok()?;
        if self.is_outdated() {
            return None;
        }

        let began = Instant::now();
        let job = WorkerJob {
            key: (self.call, self.delivery.id.clone()),
            version: version.clone(),
            body: self.body(),
            timeout: settings.timeout,
            waited: began - self.began,
            // `Lease::send` decides whether the job may wait for a slot.
            queues: false,
        };

        let worker = lease.worker;
        let outcome = lease.send(job, &self.apps.cluster_sync).await?;

        self.history.avoid_worker = Some(worker);
        let now = Instant::now();
        locked(&self.app.workers_health).record(self.call, &mut self.history, &outcome, began, now);
        // After a disconnection or a timeout, the retry needs no backoff.
        if let AttemptOutcome::Failed(fault, _) = &outcome
            && !matches!(fault, FailureKind::NotRunning | FailureKind::Timeout)
        {
            self.history.back_off(WORKERS_ENDPOINT, Duration::ZERO, now);
        }
        self.report(&workers, &outcome, began, None);
        Some(Attempt { outcome, began })
    }
}

/// Runs the task [`SEND_SIGNAL`](callring_apps::remote::task_payloads::SEND_SIGNAL).
pub(crate) async fn send_signal(apps: Arc<RemoteApps>, task: TaskRun) -> Result<Vec<u8>, BoxError> {
    let CallToCallSignal { to, body: signal } = postcard::from_bytes(&task.task.payload)?;
    let node = apps.cluster_sync.node().ok_or("this node is starting")?;
    let is_new_call = false;
    let permit = apps.signals.admit(task.key, is_new_call, &apps.capacity);
    let _permit = permit.map_err(|_| "too many `tell` messages are in flight")?;

    let mut result = Ok(());
    for attempt in 0..SIGNAL_TRIES {
        result = node.signal(to, signal.clone()).await;
        if result != Err(SignalError::Refused(SignalRejection::Full)) {
            break;
        }
        // The senders of a burst must not all retry at the same time.
        let pause_ms = 50 + task.key.nonce.rotate_left(attempt as u32) % 100;
        sleep(Duration::from_millis(pause_ms)).await;
    }

    match result {
        Ok(()) | Err(SignalError::NoCall | SignalError::Ended) => {}
        Err(SignalError::Refused(SignalRejection::Forbidden)) => {
            tracing::warn!(
                key = ?task.key,
                ?to,
                "ignoring `tell` to a call of another application"
            );
        }
        Err(reason) => return Err(reason.into()),
    }
    Ok(Vec::new())
}
