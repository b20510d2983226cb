//! Collects the errors of everything outside the node that it depends on: webhooks, prompts,
//! uploads, exports and tasks. One report reaches the log, `callring why`, the metric
//! `callring_service_errors_total` and `callring status`.
//!
//! A service is *failing* from an error until its next success. Each has its own limit on log
//! lines, so that one outage neither floods the log nor hides another. The errors that concern a
//! call are also kept under the call's key. All collections are bounded, and drop their oldest
//! entry.

mod service;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::ids::{CallId, KINDS};
#[cfg(feature = "server")]
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::CallEvent;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::service::printable;
pub use self::service::{Service, ServiceKind};
use crate::timeline::Timelines;
use crate::util::{locked, wall};

/// The maximum number of failing services. The one that failed longest ago makes room.
const FAILING_MAX: usize = 256;
/// The number of errors of calls that are kept for `callring why`.
const CALL_ERRORS_MAX: usize = 2_048;
/// The number of responses that are kept until a shard has validated them. It equals the number of
/// tasks that a node runs at once.
const RESPONSES_MAX: usize = 4_096;
/// The bytes that are kept of each of those responses.
const RESPONSE_BYTES: usize = 200;
/// The length to which the text of an error is truncated.
const ERROR_CHARS_MAX: usize = 800;
/// A service that neither fails nor succeeds for this long no longer counts as failing.
const FAILING_FOR: Duration = Duration::from_mins(5);
/// Each service logs at most `LOG_LINES_MAX` different errors in one `LOG_WINDOW`.
const LOG_WINDOW: Duration = Duration::from_secs(10);
const LOG_LINES_MAX: usize = 3;

/// A node's record of service errors. Clones share it.
///
/// Call [`report`](Self::report) after each failed attempt, and [`succeeded`](Self::succeeded)
/// after each successful one. The task runner does both for task functions.
#[derive(Clone, Debug, Default)]
pub struct ServiceErrors(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Whether `State::failing` has an entry, so that a success usually takes no lock.
    is_any_failing: AtomicBool,
    /// Receives the first occurrence of each error of a call.
    timelines: Timelines,
}

#[derive(Debug, Default)]
struct State {
    /// The number of errors of each kind of service since the start.
    totals: BTreeMap<ServiceKind, u64>,
    failing: BTreeMap<Service, Outage>,
    /// The latest errors of calls, with the key of the call, oldest first.
    of_calls: VecDeque<(CallId, CallError)>,
    /// The latest responses, oldest first.
    responses: VecDeque<KeptResponse>,
    /// The purpose of each configured URL that calls post to.
    webhook_kinds: BTreeMap<String, ServiceKind>,
}

/// A response that the shard which requested it may still find invalid.
#[derive(Debug)]
struct KeptResponse {
    /// The key of the task.
    key: CallId,
    service: Service,
    body_start: Box<[u8]>,
}

/// The consecutive errors of one service.
#[derive(Debug)]
struct Outage {
    errors: u64,
    last_at: Instant,
    last_error: String,
    log_window_start: Instant,
    /// The errors that were logged in the current log window.
    logged: Vec<String>,
}

/// An error of a service that a call used, as `GET /v1/why` returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallError {
    /// The time of its first occurrence, in microseconds since 1970.
    pub at_us: u64,
    /// The member that observed it.
    pub member: String,
    /// The kind of service, as in the label of `callring_service_errors_total`.
    pub service: String,
    /// The URL without its query, the file or the task function.
    pub target: String,
    /// What failed and why, with the HTTP status and the start of the body if there were any.
    pub text: String,
    /// How often the call got this error.
    pub count: u32,
}

/// A service whose last attempt failed.
#[cfg(feature = "server")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingService {
    /// The name of its [`ServiceKind`].
    pub service: String,
    /// The last error, as in [`CallError::text`].
    pub text: String,
    /// The number of consecutive errors.
    pub errors: u64,
    /// Seconds since the last of them.
    pub ago_s: u64,
}

impl Outage {
    /// Counts a log line for `error` against the limit. Returns false if the line must be left out,
    /// because the limit is reached or the same error was logged in this window.
    fn try_count_log_line(&mut self, error: &str, now: Instant) -> bool {
        if now - self.log_window_start >= LOG_WINDOW {
            self.log_window_start = now;
            self.logged = Vec::new();
        }

        let is_repeated = self.logged.iter().any(|line| line == error);
        if is_repeated || self.logged.len() >= LOG_LINES_MAX {
            return false;
        }
        self.logged.push(error.to_owned());
        true
    }
}

impl State {
    /// Returns the outage of a service, and starts one if there is none. Expired outages are
    /// removed first.
    fn outage(&mut self, service: &Service, now: Instant) -> &mut Outage {
        self.failing
            .retain(|_, outage| now - outage.last_at < FAILING_FOR);
        if self.failing.len() >= FAILING_MAX && !self.failing.contains_key(service) {
            let oldest = self.failing.iter().min_by_key(|(_, outage)| outage.last_at);
            if let Some(oldest) = oldest.map(|(service, _)| service.clone()) {
                self.failing.remove(&oldest);
            }
        }

        self.failing.entry(service.clone()).or_insert(Outage {
            errors: 0,
            last_at: now,
            last_error: String::new(),
            log_window_start: now,
            logged: Vec::new(),
        })
    }

    /// Records an error of a call. If the call has had the same one, only its count rises.
    /// Returns whether the error is new for the call.
    fn add_to_call(
        &mut self,
        call: CallId,
        service: &Service,
        text: String,
        to: &Timelines,
    ) -> bool {
        let same = self
            .of_calls
            .iter_mut()
            .rev()
            .find(|(key, error)| *key == call && error.text == text);
        if let Some((_, same)) = same {
            same.count = same.count.saturating_add(1);
            return false;
        }

        if self.of_calls.len() >= CALL_ERRORS_MAX {
            self.of_calls.pop_front();
        }
        let error = CallError {
            at_us: u64::try_from(wall().as_micros()).unwrap_or(u64::MAX),
            member: String::new(),
            service: service.kind.name().to_owned(),
            target: service.target.to_string(),
            text,
            count: 1,
        };
        let event = CallEvent::Error {
            service: error.service.clone(),
            target: error.target.clone(),
            text: error.text.clone(),
        };
        to.add(call, event);
        self.of_calls.push_back((call, error));
        true
    }
}

impl ServiceErrors {
    /// Records a failed attempt, which belongs to `call` if there is one. `error` is escaped and
    /// truncated here, but must contain no secret.
    pub fn report(&self, service: &Service, call: Option<CallId>, error: &dyn Display) {
        let error = printable(&error.to_string(), ERROR_CHARS_MAX);

        let mut state = locked(&self.0.state);
        let now = Instant::now();
        *state.totals.entry(service.kind).or_default() += 1;
        let is_new_for_call = call.is_some_and(|call| {
            state.add_to_call(call, service, service.describe(&error), self.timelines())
        });

        let outage = state.outage(service, now);
        outage.errors += 1;
        outage.last_at = now;
        outage.last_error.clone_from(&error);
        let errors = outage.errors;
        let is_logged = outage.try_count_log_line(&error, now);
        self.0.is_any_failing.store(true, Ordering::Relaxed);
        drop(state);

        let key = call.map(tracing::field::display);
        let text = service.describe(&error);
        let service = service.kind.name();
        if is_logged {
            tracing::warn!(service, key, errors, why = %text, "service error");
        } else if is_new_for_call {
            // `callring dev` shows the error of each call.
            tracing::debug!(service, key, errors, why = %text, "service error");
        }
    }

    /// Records the success of an attempt that started at `began`. The service no longer counts as
    /// failing, unless it has failed since then.
    pub fn succeeded(&self, service: &Service, began: Instant) {
        if !self.0.is_any_failing.load(Ordering::Relaxed) {
            return;
        }

        let mut state = locked(&self.0.state);
        let errors = match state.failing.get(service) {
            Some(outage) if outage.last_at <= began => outage.errors,
            _ => return,
        };

        state.failing.remove(service);
        let is_any_failing = !state.failing.is_empty();
        self.0
            .is_any_failing
            .store(is_any_failing, Ordering::Relaxed);
        drop(state);

        let target = &*service.target;
        let service = service.kind.name();
        tracing::info!(service, target, errors, "service works again");
    }

    /// Keeps the source and the start of a 2xx response to a task of `key`, in case the shard finds
    /// it invalid. Pass an empty `body` if it may contain a secret.
    pub fn keep_response(&self, service: &Service, key: CallId, body: &[u8]) {
        let body_start = body[..body.len().min(RESPONSE_BYTES)].into();
        let responses = &mut locked(&self.0.state).responses;
        if responses.len() >= RESPONSES_MAX {
            responses.pop_front();
        }
        responses.push_back(KeptResponse {
            key,
            service: service.clone(),
            body_start,
        });
    }

    /// Reports that the latest response to a task of `key` is invalid.
    pub(crate) fn report_invalid_response(&self, key: CallId, error: &str) {
        let state = locked(&self.0.state);
        let kept = state
            .responses
            .iter()
            .rev()
            .find(|response| response.key == key);
        let (service, body) = match kept {
            Some(response) => (
                response.service.clone(),
                String::from_utf8_lossy(&response.body_start),
            ),
            None => (Service::new(ServiceKind::Task, &"a webhook"), "".into()),
        };

        let error = match Vec::from_iter(body.split_whitespace()).join(" ") {
            body if body.is_empty() => error.to_owned(),
            body => format!("{error}; the body begins: {body}"),
        };
        drop(state);
        self.report(&service.invalid_responses(), call_of(key), &error);
    }

    /// Adds a problem that a call has already logged. Only `callring why` shows it.
    pub(crate) fn add_warning(&self, call: CallId, text: &str) {
        let service = Service::new(ServiceKind::Application, &"");
        let text = printable(text, ERROR_CHARS_MAX);
        locked(&self.0.state).add_to_call(call, &service, text, self.timelines());
    }

    /// Returns the timelines of the node's calls, which also have their errors.
    pub fn timelines(&self) -> &Timelines {
        &self.0.timelines
    }

    /// Returns the purpose of a URL that a call posts to.
    pub(crate) fn webhook_kind(&self, url: &str) -> ServiceKind {
        let kinds = &locked(&self.0.state).webhook_kinds;
        kinds.get(url).copied().unwrap_or(ServiceKind::Task)
    }
}

/// Returns a task's key if the task belongs to a call. Other tasks, such as periodic ones, have a
/// key whose nonce is in the reserved range below `KINDS`.
pub(crate) fn call_of(key: CallId) -> Option<CallId> {
    (key.nonce >= KINDS).then_some(key)
}

#[cfg(feature = "server")]
impl ServiceErrors {
    /// Sets the purposes of the configured URLs that calls post to.
    pub fn set_webhook_kinds(&self, kinds: BTreeMap<String, ServiceKind>) {
        locked(&self.0.state).webhook_kinds = kinds;
    }

    /// Returns the number of errors of each kind of service since the node started.
    pub fn totals(&self) -> Vec<(&'static str, u64)> {
        let state = locked(&self.0.state);
        let total = |kind| state.totals.get(&kind).copied().unwrap_or_default();
        Vec::from(ServiceKind::ALL.map(|kind| (kind.name(), total(kind))))
    }

    /// Returns the failing services, those with the most errors first.
    pub fn failing(&self) -> Vec<FailingService> {
        let state = locked(&self.0.state);
        let now = Instant::now();

        let mut failing: Vec<_> = state
            .failing
            .iter()
            .filter(|(_, outage)| now - outage.last_at < FAILING_FOR)
            .map(|(service, outage)| FailingService {
                service: service.kind.name().to_owned(),
                text: service.describe(&outage.last_error),
                errors: outage.errors,
                ago_s: (now - outage.last_at).as_secs(),
            })
            .collect();
        failing.dyn_sort_by_key(|service| std::cmp::Reverse(service.errors));
        failing
    }

    /// Returns the errors of the calls whose keys have one of these `position` values (the hash
    /// part of a call key), each with its position. Their `member` is empty.
    pub fn of_calls(&self, positions: &[u64]) -> Vec<(u64, CallError)> {
        let state = locked(&self.0.state);
        state
            .of_calls
            .iter()
            .filter(|(key, _)| positions.contains(&key.position))
            .map(|(key, error)| (key.position, error.clone()))
            .collect()
    }
}
