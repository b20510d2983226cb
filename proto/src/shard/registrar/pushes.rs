//! Push notifications that wake a sleeping UA so that it registers (RFC 8599 5.5, 5.6.2), including
//! reminders before its binding expires. They are posted to `push_url`, which contacts the push
//! service.
//!
//! A sleeping UA cannot refresh its binding on a timer, so [`Reminders`] wakes it shortly before
//! the expiry. A UA that is registered at a PBX gets extra reminders when its record changes owner
//! or another server becomes active, because that server may lack its registration.

use std::collections::BTreeMap;

use callring_base::ids::CallId;
use callring_base::task::{HttpRequest, Task, TaskError, TaskOutcome};
use callring_base::time::{Duration, Instant};
use callring_sip::header::NameAddr;
use callring_sip::registrar::{Binding, Bindings, PushParams, TokenId};
use serde::{Deserialize, Serialize};

use super::record::{DUE_MAX, load_bindings, try_run_task, user_of};
use super::requests::report_rejected_token;
use crate::shard::common::{Deadlines, earliest, key_of_user};
use crate::shard::context::ShardContext;

/// The task number of a push is this plus the ID of its token. Webhook requests have lower numbers.
pub(super) const FIRST_TASK_NUMBER: u32 = 1 << 31;
/// The status with which `push_url` reports that the push service has rejected a token for good.
const TOKEN_GONE: u16 = 410;
/// Seconds before a binding expires at which a reminder is sent.
const REMINDERS_S: [u32; 2] = [120, 60];
/// The minimum seconds between reminders, however short the registration is.
const REMINDER_GAP_MIN_S: u32 = 30;
/// The earliest reminder after a takeover. It leaves time for a virtual IP to move.
const TAKEOVER_DELAY: Duration = Duration::from_secs(5);
/// The period over which the reminders after the failure of a node or a server are spread.
const SPREAD_MS: u64 = 10_000;
/// The interval at which the active servers of sleeping UAs are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason for a push.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PushReason<'a> {
    /// An incoming call, with its From.
    Call(CallId, &'a str),
    /// A MESSAGE, with its From.
    Message(&'a str),
    /// The binding is about to expire.
    Refresh,
}

#[derive(Serialize)]
struct PushRequest<'a> {
    reason: &'static str,
    aor: String,
    #[serde(flatten)]
    push: PushParams,
    call: Option<String>,
    from: Option<&'a str>,
    from_name: Option<String>,
}

/// Builds the task that wakes a UA of `user`. Returns `None` if the UA did not request pushes or no
/// `push_url` is set.
pub(crate) fn push_task(
    cx: &ShardContext,
    user: &str,
    binding: &Binding,
    cause: PushReason<'_>,
) -> Option<Task> {
    let url = cx.apps.urls().push.as_ref()?;
    let push = PushParams::of(&binding.uri)?;

    let (reason, call, from) = match cause {
        PushReason::Call(call, from) => ("call", Some(call.to_string()), Some(from)),
        PushReason::Message(from) => ("message", None, Some(from)),
        PushReason::Refresh => ("refresh", None, None),
    };
    let from = from.and_then(|from| NameAddr::parse(from).ok());
    let request = PushRequest {
        reason,
        aor: format!("sip:{user}"),
        push,
        call,
        from: from.as_ref().map(|from| from.uri.as_str()),
        from_name: from.and_then(|from| Some(from.display_text()?.into_owned())),
    };
    Some(Task::post(url, &request))
}

/// Returns whether a push can wake the UA.
pub(super) fn can_wake(cx: &ShardContext, binding: &Binding) -> bool {
    cx.apps.urls().push.is_some() && PushParams::of(&binding.uri).is_some()
}

/// Starts the push `task` for a binding, once the user's record is replicated. Returns false if it
/// cannot.
pub(super) fn try_push(
    cx: &mut ShardContext,
    key: CallId,
    binding: &Binding,
    task: Task,
    now: Instant,
) -> bool {
    PushParams::of(&binding.uri)
        .is_some_and(|push| try_run_task(cx, key, FIRST_TASK_NUMBER + push.id().0, task, now))
}

/// Handles the outcome of the push with this task number.
pub(super) fn on_done(
    cx: &mut ShardContext,
    key: CallId,
    number: u32,
    outcome: &TaskOutcome,
    now: Instant,
) {
    match outcome {
        Err(error) if error.http_status() == Some(TOKEN_GONE) => {
            report_rejected_token(cx, key, TokenId(number - FIRST_TASK_NUMBER), now);
        }
        Err(error) => {
            tracing::warn!(why = %error, "request to `push_url` failed; the phone may not wake up");
        }
        Ok(_) => {}
    }
}

/// Handles the failure of a call's task. If it is a push whose token is rejected, removes that
/// token.
pub(crate) fn on_call_task_failed(
    cx: &mut ShardContext,
    task: &Task,
    error: &TaskError,
    now: Instant,
) {
    #[derive(Deserialize)]
    struct Recipient {
        aor: String,
        #[serde(flatten)]
        push: PushParams,
    }

    if error.http_status() == Some(TOKEN_GONE)
        && let Some(request) = HttpRequest::of(task)
        && cx.apps.urls().push.as_ref() == Some(&request.url)
        && let Ok(Recipient { aor, push }) = serde_json::from_slice(&request.body)
    {
        let key = key_of_user(&cx.ids.sealer, aor.trim_start_matches("sip:"));
        report_rejected_token(cx, key, push.id(), now);
    }
}

/// Returns the bindings that a call or a MESSAGE may reach, at once or after a push.
pub(super) fn wakeable_bindings(cx: &ShardContext, bindings: &Bindings) -> Vec<Binding> {
    if cx.apps.urls().push.is_some() {
        bindings.current_and_dormant()
    } else {
        bindings.current()
    }
}

/// Returns the targets of each route with several servers at which the user is registered.
fn routes_of(bindings: &Bindings) -> impl Iterator<Item = Vec<String>> {
    bindings.at_servers.endpoints.iter().map(|endpoint| {
        endpoint
            .servers
            .iter()
            .map(|server| server.target.clone())
            .collect()
    })
}

/// When each user's next refresh reminder is due.
#[derive(Debug, Default)]
pub(super) struct Reminders {
    due: Deadlines<CallId>,
    /// The IDs of the bindings that get extra reminders, because their server may lack them or soon
    /// drop them. An ID is listed once for each extra reminder that is left.
    extra_reminders: BTreeMap<CallId, Vec<u64>>,
    /// The index of the active server, for the targets of each route with sleeping UAs.
    active: BTreeMap<Vec<String>, usize>,
    /// When `active` is next compared with the peer table.
    next_check: Option<Instant>,
}

impl Reminders {
    /// Reminds the UAs of a user who is registered at a server. A takeover extends their bindings
    /// here (NAMES.md N10), so the regular reminders would come only after their registrations at
    /// the server have expired.
    pub(super) fn on_owned(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        bindings: &Bindings,
        now: Instant,
    ) {
        self.remind_all(cx, key, bindings, now + TAKEOVER_DELAY);
    }

    /// Reminds the UAs whose calls have moved to another server. A UA that wakes up registers only
    /// at the active one, so the others may not know its Contact.
    fn check_servers(&mut self, cx: &ShardContext, now: Instant) {
        let mut changed = Vec::new();
        for (targets, last_active) in &mut self.active {
            if let Some(active) = cx.peers.active_target(targets)
                && *last_active != active
            {
                *last_active = active;
                changed.push(targets.clone());
            }
        }

        self.next_check = self.due.next().map(|_| now + CHECK_INTERVAL);
        if self.next_check.is_none() {
            self.active.clear();
        }
        if changed.is_empty() {
            return;
        }

        for key in Vec::from_iter(self.due.times().keys().copied()) {
            if let Some(bindings) = load_bindings(cx, key, now)
                && routes_of(&bindings).any(|targets| changed.contains(&targets))
            {
                self.remind_all(cx, key, &bindings, now);
            }
        }
    }

    /// Schedules extra reminders for all sleeping UAs of a user. They start within `SPREAD_MS`
    /// after `from`, at an offset that the user's key determines.
    fn remind_all(&mut self, cx: &ShardContext, key: CallId, bindings: &Bindings, from: Instant) {
        let sleeping = bindings
            .current()
            .into_iter()
            .filter(|binding| can_wake(cx, binding));
        let ids = Vec::from_iter(sleeping.flat_map(|binding| REMINDERS_S.map(|_| binding.id)));
        if !ids.is_empty() {
            let delay = key.position % SPREAD_MS;
            self.due.set(key, Some(from + Duration::from_millis(delay)));
            self.extra_reminders.insert(key, ids);
        }
    }

    /// Schedules the reminders that precede the expiry of a user's bindings.
    pub(super) fn schedule(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        bindings: &Bindings,
        now: Instant,
    ) {
        if cx.apps.urls().push.is_none() {
            return;
        }

        let current_bindings = bindings.current();
        let spans = current_bindings
            .iter()
            .filter(|binding| can_wake(cx, binding))
            .flat_map(|binding| REMINDERS_S.map(|before| binding.expires_s.saturating_sub(before)));
        let next = spans
            .filter(|span| *span >= REMINDER_GAP_MIN_S)
            .min()
            .map(|span| now + Duration::from_secs(span.into()));
        let planned = self.due.times().get(&key).copied();
        self.due.set(key, earliest([next, planned]));

        if next.is_none() {
            return;
        }
        for targets in routes_of(bindings) {
            let active = cx.peers.active_target(&targets).unwrap_or_default();
            self.active.entry(targets).or_insert(active);
            self.next_check.get_or_insert(now + CHECK_INTERVAL);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        earliest([self.due.next(), self.next_check])
    }

    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.next_check.is_some_and(|at| at <= now) {
            self.check_servers(cx, now);
        }

        for _ in 0..DUE_MAX {
            let Some(key) = self.due.pop(now) else { return };
            let mut extra_reminders = self.extra_reminders.remove(&key).unwrap_or_default();
            let bindings = load_bindings(cx, key, now);
            let Some(bindings) = bindings.filter(|bindings| cx.auth.has_user(user_of(bindings)))
            else {
                continue;
            };
            let user = user_of(&bindings);
            let current_bindings = bindings.current();
            extra_reminders.retain(|id| current_bindings.iter().any(|binding| binding.id == *id));

            for binding in &current_bindings {
                // Use up one of the binding's extra reminders, if it has any.
                let extra = extra_reminders.iter().position(|id| *id == binding.id);
                if let Some(index) = extra {
                    extra_reminders.swap_remove(index);
                }

                let expires_soon = binding.expires_s < REMINDERS_S[0] + REMINDER_GAP_MIN_S;
                if (extra.is_some() || expires_soon)
                    && let Some(task) = push_task(cx, user, binding, PushReason::Refresh)
                {
                    try_push(cx, key, binding, task, now);
                }
            }

            if !extra_reminders.is_empty() {
                self.extra_reminders.insert(key, extra_reminders);
                self.due.set(
                    key,
                    Some(now + Duration::from_secs(REMINDER_GAP_MIN_S.into())),
                );
            }
            self.schedule(cx, key, &bindings, now);
        }
    }
}
