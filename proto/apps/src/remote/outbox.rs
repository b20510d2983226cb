//! A queue of task payloads that are sent one at a time, each retried until it succeeds.
//!
//! The queue is in the call's record, and the task reads its payload from the front. A payload is
//! removed only when its task has succeeded, so a member that takes the call over sends it again.

use std::collections::VecDeque;

use bytes::Bytes;
use callring_app::TaskOutcome;
use serde::{Deserialize, Serialize};

use crate::common::Ms;

/// The queued bytes at which the outbox is full.
const BYTES_MAX: usize = 8 * 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox<T = Bytes> {
    waiting: VecDeque<T>,
    #[serde(rename = "runs")]
    is_running: bool,
    /// The number of consecutive failures of the first payload.
    failures: u32,
    /// When the next attempt is due after a failure.
    #[serde(rename = "pause")]
    pub(super) not_before: Option<Ms>,
}

/// Returns the exponential backoff after this many consecutive failures: 250 ms up to 16 s.
pub(super) fn backoff(failures: u32) -> Ms {
    125 << failures.clamp(1, 7)
}

impl Outbox {
    pub(super) fn push(&mut self, payload: &impl Serialize) {
        self.push_encoded(postcard::to_vec(payload).expect("writing to a Vec cannot fail"));
    }
}

impl<T: AsRef<[u8]> + Clone + Default + Into<Bytes>> Outbox<T> {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    fn bytes(&self) -> usize {
        self.waiting
            .iter()
            .map(|payload| payload.as_ref().len())
            .sum()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes() >= BYTES_MAX
    }

    pub(super) fn push_encoded(&mut self, payload: impl Into<T>) {
        self.waiting.push_back(payload.into());
    }

    /// Queues a payload before all others. No task may be running.
    pub(super) fn push_front(&mut self, payload: T) {
        self.waiting.push_front(payload);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.waiting.iter()
    }

    /// Like [`Self::try_start`], for the first payload that is ready. It overtakes the others.
    pub(super) fn try_start_if(&mut self, is_ready: impl Fn(&T) -> bool) -> bool {
        let Some(index) = self.waiting.iter().position(is_ready) else {
            return false;
        };
        let has_started = self.try_start();
        if has_started {
            self.waiting.make_contiguous()[..=index].rotate_right(1);
        }
        has_started
    }

    /// Returns the payload of the running or next task. It is empty if the queue is.
    pub(super) fn first(&self) -> Bytes {
        self.waiting.front().cloned().unwrap_or_default().into()
    }

    /// Marks the task as running and returns true if it should be started.
    pub(super) fn try_start(&mut self) -> bool {
        if self.is_running || self.not_before.is_some() {
            return false;
        }

        self.is_running = !self.waiting.is_empty();
        self.is_running
    }

    pub(super) fn on_outcome(&mut self, outcome: &TaskOutcome, now: Ms) {
        self.is_running = false;

        if outcome.is_ok() {
            self.waiting.pop_front();
            self.failures = 0;
        } else {
            self.failures += 1;
            self.not_before = Some(now + backoff(self.failures));
        }
    }
}
