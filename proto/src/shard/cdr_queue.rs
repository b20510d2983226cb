//! Delivers the CDRs of ended calls to the sinks, and retries until each sink confirms them
//! (PROTOCOL.md rule 33).
//!
//! Each [`CdrSink`] has one delivery task at a time, which carries a batch. While a CDR is in the
//! queue, the ended call's tombstone is kept, so a successor delivers it if this member fails.
//!
//! Reconciling a call after a partition may correct its CDR, which then has a higher *revision*. A
//! CDR is *parked* while an earlier revision is being delivered, or while this member is cut off.

use std::collections::{BTreeMap, VecDeque};

use callring_app::Apps;
use callring_base::cdr::{CdrReceipt, CdrSink};
use callring_base::ids::CallId;
use callring_base::limits::CDRS_PENDING_MAX;
use callring_base::task::{Task, TaskOrigin, TaskOutcome, TaskRun};
use callring_base::time::{Duration, Instant};

use super::common::{QueuedCdr, RunId};
use super::context::ShardContext;
use crate::io::{CdrSinkSummary, Output};

/// The key of the delivery tasks. No call or named record has this key.
pub(crate) const CDR_TASKS: CallId = CallId {
    position: 0,
    nonce: 2,
};
/// The timeout of one delivery task, and how much longer the core waits for its outcome.
const TIMEOUT: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(1);
/// The pause after a failed delivery doubles from the first value to the second.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// How often the purge of an undelivered CDR's tombstone is postponed. It must be well below 64*T1.
const POSTPONE_INTERVAL: Duration = Duration::from_secs(15);
/// How often the parked CDRs are checked.
const PARK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of purges postponed at one time.
const POSTPONEMENTS_MAX: usize = 1_000;

/// Returns the maximum number of CDRs in one task. Those for a URL are posted concurrently.
const fn batch_max(sink: CdrSink) -> usize {
    match sink {
        CdrSink::Url => 64,
        _ => 512,
    }
}

const fn bit(sink: CdrSink) -> u8 {
    1 << sink as u8
}

/// Returns the sinks that a new CDR is due at, as a bit set. The set is never empty: a call that
/// has begun on a member with a sink has a CDR, which a member without one writes to its log.
pub(crate) fn sink_bits(apps: &Apps) -> u8 {
    let bits = apps.expected_cdr_sinks().map(bit);
    bits.reduce(|all, bit| all | bit)
        .unwrap_or(bit(CdrSink::File))
}

/// The backoff of a sink whose deliveries fail.
struct Backoff {
    /// The current pause between attempts.
    pause: Duration,
    /// Why the last attempt failed.
    error: String,
}

/// The delivery state of one sink.
#[derive(Default)]
struct SinkQueue {
    /// The CDRs that have not been tried.
    waiting: VecDeque<CallId>,
    /// The CDRs whose delivery has failed, and when they are tried again.
    failed: VecDeque<CallId>,
    retry_at: Option<Instant>,
    /// Whether the running task includes CDRs from `failed`.
    is_retrying: bool,
    /// The CDRs of the running task.
    running: Vec<CallId>,
    /// The number of the latest task.
    number: u32,
    /// When the running task times out, or else when the next may start.
    deadline: Option<Instant>,
    /// Set from a failed delivery until no failed CDR is left.
    backoff: Option<Backoff>,
    /// The number of CDRs that the sink has confirmed.
    delivered: u64,
    /// The number of CDRs that were written to the log instead.
    dropped: u64,
}

impl SinkQueue {
    /// Returns the number of CDRs that are not in the running task.
    fn len(&self) -> usize {
        self.waiting.len() + self.failed.len()
    }

    /// Selects up to `max` CDRs for the next task. Retries that are due come first, but leave half
    /// of the batch to new CDRs if there are that many.
    fn select(&mut self, max: usize, now: Instant) {
        let room = max - self.waiting.len().min(max / 2);
        let is_due = self.retry_at <= Some(now);
        let retries = if is_due {
            self.failed.len().min(room)
        } else {
            0
        };
        let others = self.waiting.len().min(max - retries);

        self.is_retrying = retries > 0;
        self.running.extend(self.failed.drain(..retries));
        self.running.extend(self.waiting.drain(..others));
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline.or(self.retry_at)
    }
}

/// A shard's undelivered CDRs.
#[derive(Default)]
pub(crate) struct CdrQueue {
    /// The CDRs that are in the queue of at least one sink.
    cdrs: BTreeMap<CallId, Box<QueuedCdr>>,
    /// The CDRs that are not queued yet: this member is cut off from members and endpoints
    /// (PROTOCOL.md rule 36), or an earlier revision is still being delivered.
    parked: BTreeMap<CallId, Box<QueuedCdr>>,
    check_parked_at: Option<Instant>,
    sinks: [SinkQueue; CdrSink::ALL.len()],
    /// When each tombstone's purge must next be postponed, earliest first.
    purge_postponements: VecDeque<(Instant, CallId)>,
    /// The calls whose records must be updated, with the sinks that are still pending.
    record_updates: Vec<(CallId, u8)>,
}

impl CdrQueue {
    /// Adds a CDR once the tombstone that contains it is replicated.
    pub(crate) fn push(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        mut cdr: Box<QueuedCdr>,
        now: Instant,
    ) {
        let queued_revision = self.cdrs.get(&key).map(|queued| queued.revision);
        if queued_revision >= Some(cdr.revision) {
            return;
        }

        if queued_revision.is_some() || !cx.cluster.connectivity_mut().is_connected(key, now) {
            cx.cluster.owned_mut(key).postpone_purge(now);
            self.parked.insert(key, cdr);
            self.check_parked_at.get_or_insert(now + PARK_INTERVAL);
            return;
        }

        let requested = cdr.pending;
        for (sink, queue) in CdrSink::ALL.into_iter().zip(&mut self.sinks) {
            if requested & bit(sink) == 0 {
                continue;
            }
            if !cx.apps.cdr_sinks().contains(&sink) {
                cdr.log(&format!("this node has no [cdr] `{}`", sink.name()), now);
            } else if queue.len() >= CDRS_PENDING_MAX {
                cdr.log(&format!("the queue of `{}` is full", sink.name()), now);
            } else {
                queue.waiting.push_back(key);
                continue;
            }
            queue.dropped += 1;
            cdr.pending &= !bit(sink);
        }

        if cdr.pending != requested {
            self.record_updates.push((key, cdr.pending));
        }
        if cdr.pending != 0 {
            self.cdrs.insert(key, cdr);
            cx.cluster.owned_mut(key).postpone_purge(now);
            self.purge_postponements
                .push_back((now + POSTPONE_INTERVAL, key));
            self.start_tasks(cx, now);
        }
    }

    /// Drops the parked CDR of a call that has another owner now.
    pub(crate) fn drop_parked(&mut self, key: CallId) {
        self.parked.remove(&key);
    }

    /// Returns whether a CDR of the call is on its way to a sink.
    pub(crate) fn is_delivering(&self, key: CallId) -> bool {
        self.cdrs.contains_key(&key)
    }

    /// Returns a call whose record must be updated, with the sinks that are still pending. The
    /// confirmation of an earlier revision does not count.
    pub(crate) fn poll_confirmed(&mut self) -> Option<(CallId, u8)> {
        while let Some((key, pending)) = self.record_updates.pop() {
            if !self.parked.contains_key(&key) {
                return Some((key, pending));
            }
        }
        None
    }

    /// Starts a task for each sink that has CDRs to deliver, and is neither busy nor paused.
    fn start_tasks(&mut self, cx: &mut ShardContext, now: Instant) {
        for (sink, queue) in CdrSink::ALL.into_iter().zip(&mut self.sinks) {
            if queue.deadline.is_some() || queue.len() == 0 {
                continue;
            }
            queue.select(batch_max(sink), now);
            if queue.running.is_empty() {
                continue;
            }

            let cdrs = queue.running.iter().map(|key| self.cdrs[key].aged(now));
            let payload =
                serde_json::to_vec(&cdrs.collect::<Vec<_>>()).expect("a CDR is valid JSON");
            queue.number = queue.number.wrapping_add(1);
            queue.deadline = Some(now + TIMEOUT + GRACE);
            cx.outbox.push(Output::Task(TaskRun {
                key: CDR_TASKS,
                number: queue.number,
                epoch: sink as u32,
                task: Task::new(sink.function(), payload).timeout(TIMEOUT),
                origin: TaskOrigin::Shard,
            }));
        }
    }

    /// Handles the outcome of a delivery task.
    pub(crate) fn on_task_done(
        &mut self,
        cx: &mut ShardContext,
        run: RunId,
        outcome: TaskOutcome,
        now: Instant,
    ) {
        // The epoch of a delivery task identifies its sink.
        let sink = CdrSink::ALL
            .into_iter()
            .find(|sink| *sink as u32 == run.epoch);
        let is_running =
            |queue: &SinkQueue| queue.number == run.number && !queue.running.is_empty();
        let Some(sink) = sink.filter(|sink| is_running(&self.sinks[*sink as usize])) else {
            return;
        };

        let receipt = outcome.map_err(|error| error.to_string());
        let parse = |json: &[u8]| serde_json::from_slice(json).map_err(|error| error.to_string());
        self.finish(sink, receipt.and_then(|json| parse(&json)), now);
        self.start_tasks(cx, now);
    }

    /// Ends the running task of a sink. Only the failed CDRs wait for the next attempt, unless the
    /// task has failed as a whole. A CDR that the sink always rejects thus delays no other.
    fn finish(&mut self, sink: CdrSink, receipt: Result<CdrReceipt, String>, now: Instant) {
        let is_other_sink_failing = CdrSink::ALL
            .into_iter()
            .zip(&self.sinks)
            .filter(|(other, _)| *other != sink)
            .any(|(_, queue)| queue.backoff.is_some());

        let queue = &mut self.sinks[sink as usize];
        let running = std::mem::take(&mut queue.running);
        let is_outage = receipt.is_err();
        let CdrReceipt { failed, error } = receipt.unwrap_or_else(|error| CdrReceipt {
            failed: (0..running.len()).collect(),
            error: Some(error),
        });

        let delivered_before = queue.delivered;
        for (index, key) in running.into_iter().enumerate() {
            let cdr = if failed.contains(&index) {
                None
            } else {
                self.cdrs.get_mut(&key)
            };
            let Some(cdr) = cdr else {
                queue.failed.push_back(key);
                continue;
            };

            queue.delivered += 1;
            cdr.pending &= !bit(sink);
            // While both sinks work, one update of the record is enough.
            if cdr.pending == 0 || is_other_sink_failing {
                self.record_updates.push((key, cdr.pending));
            }
            if cdr.pending == 0 {
                self.cdrs.remove(&key);
            }
        }

        queue.deadline = None;
        // This task has succeeded, but earlier failures still wait for their retry.
        if failed.is_empty() && !queue.failed.is_empty() {
            return;
        }

        let name = sink.name();
        let previous_backoff = queue.backoff.take();
        if failed.is_empty() {
            queue.retry_at = None;
            if previous_backoff.is_some() {
                tracing::info!(target: "callring::cdr", sink = name, "CDRs are delivered again");
            }
            return;
        }

        let error = error.unwrap_or_default();
        // `callring status` has the latest error. Logging each would flood the log.
        if previous_backoff.is_none() {
            let text = "cannot deliver CDRs; they are kept and retried";
            tracing::warn!(target: "callring::cdr", sink = name, why = error, "{text}");
            // Record what the other sink has confirmed, so that a successor does not repeat it.
            let pending = self.cdrs.iter().map(|(key, cdr)| (*key, cdr.pending));
            self.record_updates.extend(pending);
        }

        // The pause doubles only after a retry that has delivered nothing.
        let pause = match previous_backoff.map(|backoff| backoff.pause) {
            Some(pause) if !queue.is_retrying => pause,
            Some(pause) if queue.delivered == delivered_before => (pause * 2).min(RETRY_MAX),
            _ => RETRY_MIN,
        };
        if queue.is_retrying || queue.retry_at.is_none() {
            queue.retry_at = Some(now + pause);
        }
        // If the whole task has failed, new CDRs wait for the retry too.
        queue.deadline = if is_outage { queue.retry_at } else { None };
        queue.backoff = Some(Backoff { pause, error });
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let postponement = self.purge_postponements.front().map(|(at, _)| *at);
        self.sinks
            .iter()
            .filter_map(SinkQueue::next_deadline)
            .chain(postponement)
            .chain(self.check_parked_at)
            .min()
    }

    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.next_deadline().is_none_or(|at| at > now) {
            return;
        }

        if self.check_parked_at.take_if(|at| *at <= now).is_some() {
            for (key, cdr) in std::mem::take(&mut self.parked) {
                self.push(cx, key, cdr, now);
            }
        }

        for _ in 0..POSTPONEMENTS_MAX {
            // The entries of delivered CDRs are removed early, so that each costs no wake-up.
            let is_due = |(at, key): &mut (Instant, _)| *at <= now || !self.cdrs.contains_key(key);
            let Some((_, key)) = self.purge_postponements.pop_front_if(is_due) else {
                break;
            };
            if self.cdrs.contains_key(&key) {
                cx.cluster.owned_mut(key).postpone_purge(now);
                self.purge_postponements
                    .push_back((now + POSTPONE_INTERVAL, key));
            }
        }

        for sink in CdrSink::ALL {
            let queue = &mut self.sinks[sink as usize];
            if queue.deadline.take_if(|at| *at <= now).is_some() && !queue.running.is_empty() {
                self.finish(sink, Err("timed out".to_owned()), now);
            }
        }

        self.start_tasks(cx, now);
    }

    /// Applies a new configuration: retries at once, and gives up on the sinks that were removed.
    pub(crate) fn reload(&mut self, cx: &mut ShardContext, now: Instant) {
        for (sink, queue) in CdrSink::ALL.into_iter().zip(&mut self.sinks) {
            if !cx.apps.cdr_sinks().contains(&sink) {
                queue.backoff = None;
                queue.waiting.append(&mut queue.failed);
                for key in queue.running.drain(..).chain(queue.waiting.drain(..)) {
                    let Some(cdr) = self.cdrs.get_mut(&key) else {
                        continue;
                    };
                    cdr.log(&format!("[cdr] `{}` was removed", sink.name()), now);
                    cdr.pending &= !bit(sink);
                    queue.dropped += 1;
                    self.record_updates.push((key, cdr.pending));
                }
            }
            queue.retry_at = (!queue.failed.is_empty()).then_some(now);
            if queue.running.is_empty() {
                queue.deadline = None;
            }
        }

        self.cdrs.retain(|_, cdr| cdr.pending != 0);
        self.start_tasks(cx, now);
    }

    /// Logs the CDRs that no other member has, because this node is about to stop.
    pub(crate) fn log_unreplicated(&self, cx: &ShardContext, now: Instant) {
        for (key, cdr) in self.cdrs.iter().chain(&self.parked) {
            let (_, replicas) = cx.cluster.owned(*key).acknowledgements();
            if replicas
                .iter()
                .all(|replica| cx.node.view.is_gone(*replica))
            {
                cdr.log("the node is stopping", now);
            }
        }
    }

    /// Returns the state of each configured sink.
    pub(crate) fn summaries(&self, cx: &ShardContext) -> Vec<CdrSinkSummary> {
        let summary = |sink: &CdrSink| {
            let queue = &self.sinks[*sink as usize];
            CdrSinkSummary {
                sink: sink.name().to_owned(),
                pending: (queue.len() + queue.running.len() + self.parked.len()) as u64,
                delivered_total: queue.delivered,
                dropped_total: queue.dropped,
                error: queue.backoff.as_ref().map(|backoff| backoff.error.clone()),
            }
        };
        cx.apps.cdr_sinks().iter().map(summary).collect()
    }
}
