//! The queue of a TwiML call's background work: callbacks to its application, and resources for the
//! application's storage.
//!
//! The queue is in the call's record, and an entry is removed only when its task has succeeded.
//! Callbacks and resources have a task each, so a storage that fails delays no callback.
//!
//! The record's size is limited, but the entries of one call are much alike, so a long queue is
//! stored compressed. If it still grows too large, three steps follow:
//!
//! 1. The callbacks that only report progress are dropped.
//! 2. The queue is *congested*, and the interpreter starts no verb that would add to it. That does
//!    not apply while a task is failing, because an outage must not stop calls.
//! 3. At the hard limit, the oldest entries are dropped.

use bytes::Bytes;
use callring_app::{TaskId, TaskOutcome};
use data_encoding::BASE64_NOPAD;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::outbox::backoff;
use super::task_payloads::{CALLBACK_TASK, STORAGE_TASK};
use crate::common::{Ms, clear_if_due};

/// The bytes at the front of the queue that are stored as they are. A member of release 0.1.2 reads
/// only those.
const PLAIN_BYTES_MAX: usize = 8 * 1024;
/// The soft and the hard limit for the compressed rest.
const PACKED_BYTES_SOFT: usize = 12 * 1024;
pub(crate) const PACKED_BYTES_MAX: usize = 20 * 1024;
/// The uncompressed queue may be this many times as large as either limit. That bounds the time
/// for compressing it.
pub(crate) const RATIO_MAX: usize = 32;

/// The fields of a payload that the queue reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Head {
    after_uploads: bool,
    is_progress: bool,
    effect: Option<EffectHead>,
}

#[derive(Deserialize)]
enum EffectHead {
    Callback(RequestHead),
    RecordingCallback(IgnoredAny, RequestHead),
    Archive(IgnoredAny),
}

#[derive(Deserialize)]
struct RequestHead {
    target: TargetHead,
}

#[derive(Deserialize)]
struct TargetHead {
    url: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    payload: String,
    /// The task that handles it.
    pub(crate) task: TaskId,
    /// The authority of a callback's URL.
    server: String,
    /// Whether it waits until the call has uploaded its recordings.
    after_uploads: bool,
    /// Whether a later callback makes it obsolete.
    is_progress: bool,
}

impl Entry {
    pub(crate) fn new(payload: String) -> Self {
        // The task reports a payload that is invalid.
        let head: Head = serde_json::from_str(&payload).unwrap_or_default();
        let (task, url) = match &head.effect {
            Some(EffectHead::Archive(_)) => (STORAGE_TASK, ""),
            Some(EffectHead::Callback(request) | EffectHead::RecordingCallback(_, request)) => {
                (CALLBACK_TASK, &*request.target.url)
            }
            None => (CALLBACK_TASK, ""),
        };

        Self {
            task,
            server: url.split('/').nth(2).unwrap_or_default().to_owned(),
            after_uploads: head.after_uploads,
            is_progress: head.is_progress,
            payload,
        }
    }
}

/// The state of one of the two tasks. While it runs, it handles the first entry that is meant for
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempts {
    #[serde(rename = "runs")]
    pub(crate) is_running: bool,
    /// The number of consecutive failures.
    failures: u32,
    /// When the next attempt is due after a failure.
    #[serde(rename = "pause")]
    not_before: Option<Ms>,
}

/// What [`CallbackQueue::extend`] has dropped.
#[derive(Default)]
pub(super) struct Dropped {
    /// The number of callbacks that only report progress.
    pub(super) progress: usize,
    /// The number of other callbacks, and of resources.
    pub(super) finals: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CallbackQueue {
    pub(crate) entries: Vec<Entry>,
    pub(crate) sending: Attempts,
    pub(crate) storing: Attempts,
    /// The number of entries that are stored as they are.
    pub(crate) plain_len: usize,
    /// The payloads of the others: joined by line feeds, compressed, and in Base64.
    pub(crate) packed: String,
}

impl CallbackQueue {
    pub(super) const TASKS: [TaskId; 2] = [CALLBACK_TASK, STORAGE_TASK];

    pub(super) const fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the last attempt of either task has failed.
    pub(super) const fn is_failing(&self) -> bool {
        self.sending.failures > 0 || self.storing.failures > 0
    }

    pub(super) fn is_congested(&self) -> bool {
        !self.is_failing() && self.exceeds(PACKED_BYTES_SOFT)
    }

    fn exceeds(&self, packed_bytes: usize) -> bool {
        let bytes: usize = self.entries.iter().map(|entry| entry.payload.len()).sum();
        self.packed.len() > packed_bytes || bytes > packed_bytes * RATIO_MAX
    }

    const fn attempts(&mut self, task: TaskId) -> &mut Attempts {
        match task {
            STORAGE_TASK => &mut self.storing,
            _ => &mut self.sending,
        }
    }

    fn first_index(&self, task: TaskId) -> Option<usize> {
        self.entries.iter().position(|entry| entry.task == task)
    }

    /// Returns the payload of this task. It is empty if the task has none.
    pub(super) fn payload(&self, task: TaskId) -> Bytes {
        self.first_index(task).map_or_else(Bytes::new, |index| {
            self.entries[index].payload.clone().into()
        })
    }

    pub(super) fn extend(&mut self, payloads: Vec<String>) -> Dropped {
        let mut dropped = Dropped::default();
        if payloads.is_empty() {
            return dropped;
        }
        self.entries.extend(payloads.into_iter().map(Entry::new));
        self.pack();

        if self.exceeds(PACKED_BYTES_SOFT) {
            // The first entry may be running.
            let obsolete = self.entries.extract_if(1.., |entry| entry.is_progress);
            dropped.progress = obsolete.count();
            self.pack();
        }
        while self.exceeds(PACKED_BYTES_MAX)
            && let Some(index) = self.oldest_waiting()
        {
            self.entries.remove(index);
            dropped.finals += 1;
            self.pack();
        }
        dropped
    }

    /// Returns the index of the oldest entry that cannot be running.
    fn oldest_waiting(&self) -> Option<usize> {
        let running = Self::TASKS.map(|task| self.first_index(task));
        (0..self.len()).find(|index| !running.contains(&Some(*index)))
    }

    /// Marks the task as running and returns true if it should be started. The callback of a
    /// recording waits while the call `is_uploading`, and later callbacks may overtake it.
    pub(super) fn try_start(&mut self, task: TaskId, is_uploading: bool) -> bool {
        let attempts = *self.attempts(task);
        if attempts.is_running || attempts.not_before.is_some() {
            return false;
        }

        let is_ready = |entry: &Entry| entry.task == task && !(is_uploading && entry.after_uploads);
        if !self.entries.iter().any(is_ready) {
            return false;
        }

        if task == CALLBACK_TASK {
            if attempts.failures > 0 {
                self.postpone_first_server();
            }
            if let Some(index) = self.entries.iter().position(is_ready) {
                self.entries[..=index].rotate_right(1);
            }
            self.pack();
        }
        self.attempts(task).is_running = true;
        true
    }

    /// Moves the callback that has failed, and those like it, behind all others. A server that is
    /// down then does not block the callbacks to other servers.
    fn postpone_first_server(&mut self) {
        let failed = self.entries[0].clone();
        // The callback of a recording also fails with the storage, so those form separate groups.
        let is_alike = |entry: &mut Entry| {
            entry.task == failed.task
                && entry.server == failed.server
                && entry.after_uploads == failed.after_uploads
        };
        let postponed = Vec::from_iter(self.entries.extract_if(.., is_alike));
        self.entries.extend(postponed);
    }

    pub(super) fn on_outcome(&mut self, task: TaskId, outcome: &TaskOutcome, now: Ms) {
        let attempts = self.attempts(task);
        // An owner of release 0.1.2 keeps the storage's task, but not its state.
        if !std::mem::take(&mut attempts.is_running) {
            return;
        }

        if outcome.is_err() {
            attempts.failures += 1;
            attempts.not_before = Some(now + backoff(attempts.failures));
            return;
        }

        attempts.failures = 0;
        if let Some(index) = self.first_index(task) {
            self.entries.remove(index);
            self.pack();
        }
    }

    pub(super) fn deadline(&self) -> Option<Ms> {
        let deadlines = [self.sending.not_before, self.storing.not_before];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn on_timer(&mut self, now: Ms) {
        clear_if_due(&mut self.sending.not_before, now);
        clear_if_due(&mut self.storing.not_before, now);
    }

    /// Updates the stored form after a change of the entries.
    fn pack(&mut self) {
        let mut bytes = 0;
        let starts_in_plain_part = |entry: &&Entry| {
            let start = bytes;
            bytes += entry.payload.len();
            start < PLAIN_BYTES_MAX
        };
        self.plain_len = self.entries.iter().take_while(starts_in_plain_part).count();

        let rest = payloads(&self.entries[self.plain_len..]);
        self.packed = if rest.is_empty() {
            String::new()
        } else {
            let compressed = lz4_flex::block::compress_prepend_size(rest.join("\n").as_bytes());
            BASE64_NOPAD.encode(&compressed)
        };
    }
}

pub(crate) fn payloads(entries: &[Entry]) -> Vec<&str> {
    entries.iter().map(|entry| &*entry.payload).collect()
}

#[cfg(test)]
mod tests {
    use callring_app::TaskError;
    use serde_json::json;

    use super::super::outbox::Outbox;
    use super::*;

    /// Returns a callback with 32 digits that do not compress, like those of a real token.
    fn callback(server: &str, number: u32) -> String {
        let token = u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        let target = json!({"url": format!("https://{server}/{}", "path/".repeat(100))});
        json!({"token": format!("{token:032x}"), "effect": {"Callback": {"target": target}}})
            .to_string()
    }

    fn resource(number: u32) -> String {
        json!({"effect": {"Archive": {"sid": number}}}).to_string()
    }

    fn copy<T: serde::de::DeserializeOwned>(value: &impl Serialize) -> T {
        serde_json::from_value(json!(value)).unwrap()
    }

    /// Runs the task once, and returns its payload.
    fn attempt(queue: &mut CallbackQueue, task: TaskId, outcome: &TaskOutcome) -> Bytes {
        queue.on_timer(Ms::MAX);
        assert!(queue.try_start(task, false));
        let payload = queue.payload(task);
        queue.on_outcome(task, outcome, 0);
        payload
    }

    const DONE: TaskOutcome = Ok(Bytes::new());
    const FAILED: TaskOutcome = Err(TaskError::Busy);

    #[test]
    fn long_queue_survives_a_takeover_after_each_step() {
        let all = Vec::from_iter((0..120).map(|number| callback("a", number)));
        let mut queue = CallbackQueue::default();
        queue.extend(all.clone());
        assert!(json!(queue).to_string().len() < 20 * 1024);

        for expected in all {
            queue = copy(&queue);
            assert_eq!(attempt(&mut queue, CALLBACK_TASK, &DONE), expected);
        }
        assert_eq!(queue, CallbackQueue::default());
    }

    #[test]
    fn server_or_storage_that_is_down_blocks_no_other() {
        let mut queue = CallbackQueue::default();
        let callbacks = [("down", 0), ("down", 1), ("up", 2)];
        let [first, second, other] = callbacks.map(|(server, number)| callback(server, number));
        queue.extend(vec![
            resource(0),
            first.clone(),
            second.clone(),
            other.clone(),
        ]);

        assert_eq!(attempt(&mut queue, STORAGE_TASK, &FAILED), resource(0));
        assert_eq!(attempt(&mut queue, CALLBACK_TASK, &FAILED), first);
        for expected in [other, first, second] {
            assert_eq!(attempt(&mut queue, CALLBACK_TASK, &DONE), expected);
        }
        assert_eq!(attempt(&mut queue, STORAGE_TASK, &DONE), resource(0));
    }

    #[test]
    fn outage_does_not_congest_the_queue_and_keeps_it_bounded() {
        let mut queue = CallbackQueue::default();
        queue.extend(vec![callback("a", 0)]);
        attempt(&mut queue, CALLBACK_TASK, &FAILED);

        let dropped = (1..600).map(|number| queue.extend(vec![callback("a", number)]).finals);
        assert_eq!(dropped.sum::<usize>() + queue.len(), 600);
        assert!(!queue.is_congested());
        assert!(json!(queue).to_string().len() < 32 * 1024);

        attempt(&mut queue, CALLBACK_TASK, &DONE);
        assert!(queue.is_congested());
    }

    #[test]
    fn queue_passes_to_and_from_the_outbox_of_an_earlier_release() {
        let mut queue = CallbackQueue::default();
        queue.extend(vec![resource(0), resource(1), callback("a", 0)]);
        assert!(queue.try_start(STORAGE_TASK, false));

        let mut earlier: Outbox<String> = copy(&queue);
        assert!(earlier.try_start());
        assert_eq!((earlier.len(), earlier.first()), (3, resource(0).into()));

        let mut queue: CallbackQueue = copy(&earlier);
        queue.on_outcome(STORAGE_TASK, &DONE, 0);
        assert_eq!(queue.payload(CALLBACK_TASK), resource(0));
        queue.on_outcome(CALLBACK_TASK, &DONE, 0);
        assert_eq!(attempt(&mut queue, STORAGE_TASK, &DONE), resource(1));
        assert_eq!(attempt(&mut queue, CALLBACK_TASK, &DONE), callback("a", 0));
    }
}
