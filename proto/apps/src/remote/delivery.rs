//! Delivers events to the application one at a time, and retries each until it gets a valid
//! response.
//!
//! The event *in flight* is delivered by a task. One *run* of that task makes HTTP attempts for a
//! few seconds, and is started again until the application responds. Two deadlines pass meanwhile.
//! After the first the application counts as *slow*, and a waiting caller gets a 180 or the hold
//! prompt. After the second, `patience_s`, the [*fallback*](super::fallback) runs.

use std::time::Duration;

use bytes::Bytes;
use callring_app::{Call, Task, TaskError, TaskOutcome};
use callring_base::escape::Escaped;
use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

use super::commands::AppState;
use super::events::{Cdr, StoredEvent};
use super::inbox::Inbox;
use super::outbox::backoff;
use super::party::Parties;
use super::settings::Settings;
use super::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EVENT_TASK, EventDelivery,
};
use crate::common::{Ms, clear_if_due, ms};

/// How long one run of the delivery task keeps starting attempts. Each run costs a record update.
const SPAN_MS: u32 = 5_000;
/// The delay after which a waiting caller gets a 180 or the hold prompt.
const SLOW_AFTER: Ms = 1_000;
/// The number of invalid responses to one event after which it is skipped as an application error.
const INVALID_RESPONSES_MAX: u32 = 5;

/// The event that is being delivered.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct InFlightEvent {
    pub(super) event: StoredEvent,
    /// The 128 random bits of the event's `id`. They are the same in every attempt.
    id: [u64; 2],
    /// The number of HTTP attempts so far.
    pub(super) tries: u32,
    /// The number of invalid responses.
    invalid_responses: u32,
    /// Why the last response was invalid.
    invalid_reason: Option<String>,
    /// Whether the fallback has run while this event was in flight. The event is still delivered.
    pub(super) is_after_fallback: bool,
    /// When the application begins to count as slow. `None` once that time has passed.
    slow_at: Option<Ms>,
    /// When the fallback is due.
    fallback_at: Option<Ms>,
    /// When the next run of the delivery task is due. `None` while one is running.
    not_before: Option<Ms>,
}

/// The deadlines of the event in flight that have expired.
pub(super) struct Expired {
    /// The next run of the delivery task is due.
    pub(super) resend: bool,
    /// A waiting caller gets a 180 or the hold prompt.
    pub(super) slow: bool,
    /// The fallback is due.
    pub(super) fallback: bool,
}

/// What follows from an invalid response.
pub(super) enum InvalidResponseAction {
    /// The event is sent again. This was its first invalid response.
    LogAndRetry,
    Retry,
    /// The event is skipped as an application error.
    Skip,
}

impl InFlightEvent {
    pub(super) fn deadline(&self) -> Option<Ms> {
        [self.slow_at, self.fallback_at, self.not_before]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn id(&self) -> String {
        format!("{:016x}{:016x}", self.id[0], self.id[1])
    }

    /// Clears the expired deadlines. While the call `has_parties`, the fallback's deadline repeats.
    pub(super) fn on_timer(&mut self, has_parties: bool, settings: &Settings, now: Ms) -> Expired {
        let resend = clear_if_due(&mut self.not_before, now);
        let slow = clear_if_due(&mut self.slow_at, now);
        let fallback = clear_if_due(&mut self.fallback_at, now);

        if fallback && has_parties {
            self.fallback_at = Some(now + ms(settings.patience).max(SLOW_AFTER));
        }
        Expired {
            resend,
            slow,
            fallback,
        }
    }

    /// Handles a takeover. If the delivery task was running, the call's previous owner may have
    /// made an attempt, which is counted.
    pub(super) fn on_adopted(&mut self) {
        self.tries = self.tries.saturating_add(self.not_before.is_none().into());
    }

    /// Records that the fallback has acted. Returns whether a request is running, which must be
    /// replaced because it lacks the `fallback` flag.
    pub(super) fn on_fallback(&mut self) -> bool {
        self.is_after_fallback = true;
        self.not_before.is_none()
    }

    /// Counts an invalid response, and schedules a retry unless the event is to be skipped.
    pub(super) fn on_invalid(
        &mut self,
        reason: &str,
        may_skip: bool,
        now: Ms,
    ) -> InvalidResponseAction {
        self.invalid_responses += 1;
        if self.invalid_responses >= INVALID_RESPONSES_MAX && may_skip {
            return InvalidResponseAction::Skip;
        }

        self.not_before = Some(now + backoff(self.invalid_responses));
        match self.invalid_reason.replace(reason.to_owned()) {
            None => InvalidResponseAction::LogAndRetry,
            Some(_) => InvalidResponseAction::Retry,
        }
    }
}

/// The facts about its call that every event includes.
pub(super) struct EventCall<'a> {
    pub(super) key: CallId,
    pub(super) event_number: u32,
    pub(super) parties: &'a Parties,
    pub(super) state: &'a AppState,
    /// Further JSON fields, each after a comma.
    pub(super) extra: &'a str,
}

/// The events that the application has not accepted yet.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct EventQueue {
    pub(crate) inbox: Inbox,
    pub(super) in_flight: Option<InFlightEvent>,
    /// Whether the fallback has run and no response has been accepted since.
    pub(super) in_fallback: bool,
    /// Whether secret digits were collected. Any later response from the application may contain
    /// them.
    pub(super) has_secret: bool,
}

/// Starts a run of the task that delivers the event in flight, with the current legs.
pub(super) fn start_delivery(call: &mut Call<'_, ()>, parties: &mut Parties, settings: &Settings) {
    parties.on_legs_sent();
    let span = Duration::from_millis(Ms::from(SPAN_MS) + SLOW_AFTER) + settings.timeout;
    call.run_task(EVENT_TASK, Task::of_state(DELIVER_EVENT).timeout(span));
}

impl EventQueue {
    /// Returns whether the application is slow to respond to the event in flight.
    pub(super) fn is_slow(&self) -> bool {
        self.in_flight
            .as_ref()
            .is_some_and(|in_flight| in_flight.slow_at.is_none())
    }

    /// Puts `event` in flight, and counts it in the CDR.
    pub(super) fn put_in_flight(
        &mut self,
        event: StoredEvent,
        call: &Call<'_, ()>,
        cdr: &mut Cdr,
        settings: &Settings,
    ) {
        cdr.events += 1;

        let salt = u64::from(cdr.events) * 2;
        let now = ms(call.age());
        self.in_flight = Some(InFlightEvent {
            event,
            id: [salt, salt + 1].map(|salt| call.random(salt)),
            slow_at: Some(now + SLOW_AFTER),
            fallback_at: Some(now + ms(settings.patience)),
            ..InFlightEvent::default()
        });
    }

    /// Returns whether the delivery task is running.
    pub(super) fn is_delivering(&self) -> bool {
        self.in_flight
            .as_ref()
            .is_some_and(|in_flight| in_flight.not_before.is_none())
    }

    /// Builds the delivery task's payload, at the start of each run.
    pub(super) fn payload(&self, app: &str, call: &EventCall<'_>) -> Option<Bytes> {
        let EventCall {
            key,
            event_number,
            parties,
            state,
            extra,
        } = *call;
        let in_flight = self.in_flight.as_ref()?;

        let id = in_flight.id();
        let fields = &in_flight.event.fields;
        let legs = serde_json::to_string(&parties.stages()).ok()?;
        let mut body =
            format!(r#"{{"call":"{key}","n":{event_number},"id":"{id}",{fields},"legs":{legs}"#);

        let bridged = parties.bridged();
        if !bridged.is_empty() {
            body += &format!(r#","bridged":{}"#, serde_json::to_string(&bridged).ok()?);
        }

        let version = ("state_version", &state.version);
        for (name, text) in [version, ("refused", &in_flight.invalid_reason)] {
            if text.is_some() {
                body += &format!(r#","{name}":{}"#, serde_json::to_string(text).ok()?);
            }
        }
        if in_flight.is_after_fallback {
            body += r#","fallback":true"#;
        }
        body.extend([extra, r#","state":"#, state.json(), "}"]);

        let delivery = EventDelivery {
            app: app.to_owned(),
            n: event_number,
            id,
            event: in_flight.event.kind().to_owned(),
            tries: in_flight.tries,
            state_version: state.version.clone(),
            secret: self.has_secret,
            body,
            span_ms: SPAN_MS,
        };
        postcard::to_vec(&delivery).ok().map(Bytes::from)
    }

    /// Handles the end of a run of the delivery task. Returns its outcome, unless the event is only
    /// to be sent again later.
    ///
    /// `Overloaded` rejects the call without any further event. It is therefore returned only for a
    /// call that `is_unanswered` and of which the application cannot have received an event. For
    /// any other call, the event is sent again later.
    pub(super) fn on_result(
        &mut self,
        outcome: TaskOutcome,
        is_unanswered: bool,
        cdr: &mut Cdr,
        now: Ms,
    ) -> Option<DeliveryOutcome> {
        let in_flight = self.in_flight.as_mut()?;
        let has_run = !matches!(outcome, Err(TaskError::Busy));
        let result = outcome.map(|bytes| postcard::from_bytes::<DeliveryResult>(&bytes));
        let Ok(Ok(result)) = result else {
            // The task may have made an attempt before it failed, unless it never started.
            in_flight.tries = in_flight.tries.saturating_add(has_run.into());
            in_flight.not_before = Some(now + backoff(1));
            return None;
        };

        in_flight.tries = result.tries;
        // The call has no wall clock, so derive its start from the task's clock and the call's age.
        let started = result.clock_ms.saturating_sub(now);
        cdr.started_ms.get_or_insert(started);

        let is_unseen_call =
            is_unanswered && !self.in_fallback && self.inbox.len() == 0 && result.tries == 0;
        let pause = match result.outcome {
            DeliveryOutcome::Later(pause) => pause.into(),
            DeliveryOutcome::Overloaded if !is_unseen_call => SLOW_AFTER,
            outcome => return Some(outcome),
        };
        in_flight.not_before = Some(now + pause);
        None
    }

    /// Masks the digits in `text` if the call has a secret.
    pub(super) fn mask(&self, text: &str) -> String {
        text.replace(|c: char| self.has_secret && c.is_ascii_digit(), "?")
    }

    /// Logs a problem with the event in flight.
    pub(super) fn warn(&self, key: CallId, app: &str, reason: &str, message: &str) {
        let event = self
            .in_flight
            .as_ref()
            .map(|in_flight| in_flight.event.kind());
        let reason = &self.mask(reason);
        tracing::warn!(?key, app, event, why = %Escaped(reason), "{message}");
    }
}
