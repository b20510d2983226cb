//! Posts to `events_url` whenever a user's bindings change. UAs never wait for it.
//!
//! Each post carries the current bindings, not the change. A successor therefore needs only one
//! dirty bit, which is written with the change itself, and an outage of the webhook builds no
//! backlog.

use std::collections::BTreeMap;

use callring_base::ids::CallId;
use callring_base::task::{Task, TaskOutcome};
use callring_base::time::{Duration, Instant};
use callring_sip::registrar::Bindings;
use serde_json::{Value, json};

use super::pushes;
use super::record::{DUE_MAX, load_bindings, store_bindings, try_run_task};
use crate::shard::common::{Deadlines, earliest};
use crate::shard::context::ShardContext;

/// The maximum number of concurrent posts. Further users are queued.
const OPEN_MAX: usize = 16;
/// The time after which a post without an outcome has failed.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a failed post keeps its slot, so that a webhook that is down is not retried in a tight
/// loop.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The granularity to which lifetimes are rounded up.
const EXPIRY_GRANULARITY: Duration = Duration::from_secs(1);

/// Returns whether the webhook is configured.
pub(super) fn is_enabled(cx: &ShardContext) -> bool {
    cx.apps.urls().events.is_some()
}

/// A post in progress. Each user has at most one, so that posts stay in order.
#[derive(Debug)]
struct PendingPost {
    number: u32,
    /// A hash of the bindings that it reports.
    hash: u64,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Webhook {
    /// When each user's first binding expires.
    expiries: Deadlines<CallId>,
    /// The users with unreported changes.
    due: Deadlines<CallId>,
    /// The post in progress for each user.
    in_progress: BTreeMap<CallId, PendingPost>,
    last_task_number: u32,
    /// Whether the last post has failed. Only the first failure in a row is logged.
    failing: bool,
}

impl Webhook {
    pub(super) fn schedule(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        bindings: &Bindings,
        now: Instant,
    ) {
        if !is_enabled(cx) {
            return;
        }

        let expiry = bindings
            .current()
            .iter()
            .map(|binding| binding.expires_s)
            .min()
            .map(|span| now + Duration::from_secs(span.into()));
        // A binding that has just expired is not listed any more, but must still be processed.
        let planned = self.expiries.times().get(&key).copied();
        let imminent = planned.filter(|at| *at <= now + EXPIRY_GRANULARITY);
        self.expiries.set(key, imminent.or(expiry));

        if bindings.is_unreported
            && !self.in_progress.contains_key(&key)
            && !self.due.times().contains_key(&key)
        {
            self.due.set(key, Some(now));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let due = if self.in_progress.len() < OPEN_MAX {
            self.due.next()
        } else {
            None
        };
        let timeout = self.in_progress.values().map(|post| post.until).min();
        earliest([timeout, due, self.expiries.next()])
    }

    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        for (key, _) in self.in_progress.extract_if(.., |_, post| post.until <= now) {
            self.due.set(key, Some(now));
        }

        for _ in 0..DUE_MAX {
            let Some(key) = self.expiries.pop(now) else {
                break;
            };
            self.update(cx, key, None, now);
        }

        for _ in 0..DUE_MAX {
            if self.in_progress.len() >= OPEN_MAX {
                return;
            }
            let Some(key) = self.due.pop(now) else { return };
            self.post(cx, key, now);
        }
    }

    pub(super) fn on_done(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        number: u32,
        outcome: &TaskOutcome,
        now: Instant,
    ) {
        let Some(post) = self
            .in_progress
            .get_mut(&key)
            .filter(|post| post.number == number)
        else {
            return;
        };

        let failed_before = std::mem::replace(&mut self.failing, outcome.is_err());
        if let Err(error) = outcome {
            post.until = now + RETRY_DELAY;
            if !failed_before {
                tracing::warn!(why = %error, "request to `events_url` failed; retrying");
            }
        } else {
            let delivered = self.in_progress.remove(&key).map(|post| post.hash);
            self.update(cx, key, delivered, now);
        }
    }

    /// Removes expired bindings and updates the user's dirty bit. `delivered` is the hash of the
    /// bindings that the webhook has just accepted.
    fn update(&mut self, cx: &mut ShardContext, key: CallId, delivered: Option<u64>, now: Instant) {
        let Some(mut bindings) = load_bindings(cx, key, now) else {
            return; // the next owner continues
        };
        if !cx.cluster.owned(key).is_active() {
            return self.expiries.set(key, Some(now + RETRY_DELAY));
        }

        let swept = bindings.sweep();
        // The bit is cleared only if the bindings have not changed since the post.
        if swept || delivered == Some(bindings.fingerprint()) {
            bindings.is_unreported = swept;
            store_bindings(cx, key, &bindings, now);
        }
        self.schedule(cx, key, &bindings, now);
    }

    fn post(&mut self, cx: &mut ShardContext, key: CallId, now: Instant) {
        let bindings = load_bindings(cx, key, now).filter(|bindings| bindings.is_unreported);
        let (Some(bindings), Some(url)) = (bindings, &cx.apps.urls().events) else {
            return;
        };

        let task = Task::post(url, &event(&bindings));
        self.last_task_number = (self.last_task_number + 1) % pushes::FIRST_TASK_NUMBER;
        let post = PendingPost {
            number: self.last_task_number,
            hash: bindings.fingerprint(),
            until: now + TIMEOUT,
        };
        self.in_progress.insert(key, post);
        try_run_task(cx, key, self.last_task_number, task, now);
    }
}

fn event(bindings: &Bindings) -> Value {
    let contacts: Vec<Value> = bindings
        .current()
        .into_iter()
        .map(|binding| {
            json!({
                "uri": binding.uri,
                "instance": binding.instance,
                "reg_id": binding.reg_id,
                "q": f64::from(binding.weight) / 1_000.0,
                "expires_s": binding.expires_s,
                "transport": binding.flow.transport().uri_name(),
                "remote": binding.flow.remote,
                "user_agent": binding.agent,
            })
        })
        .collect();
    let event = if contacts.is_empty() {
        "unregistered"
    } else {
        "registered"
    };
    json!({ "event": event, "aor": bindings.aor(), "contacts": contacts })
}
