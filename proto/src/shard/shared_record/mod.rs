//! Executes operations on shared records (NAMES.md N23).
//!
//! Each operation on a [`SharedRecord`] is a durable task of a call, which the shard runs itself
//! instead of the runtime. The call's shard resends the request until it gets a response.
//!
//! The record's owner applies the request once. Its response waits at the gate until the record is
//! replicated.

mod value;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use callring_app::SharedRecord;
use callring_app::shared_record::{Change, SharedRequest};
use callring_base::ids::{CallId, SHARED};
use callring_base::limits::HELD_OUTPUTS_PER_CALL_MAX;
use callring_base::task::{TaskError, TaskOutcome, TaskRun};
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::named_record::AgedState;
use callring_cluster::wire::{Ending, RelayPayload};
use callring_sip::locator::Sealer;
use serde::{Deserialize, Serialize};

use self::value::SharedValue;
pub(crate) use self::value::SharedValueMerge;
use super::common::{GatedOutput, Trigger, codec};
use super::context::ShardContext;

/// The retransmission interval of a request. Any hop may lose it.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of pending operations per shard. Further ones fail with [`TaskError::Busy`].
const PENDING_MAX: usize = 4_096;

/// The number of an operation that no call's task has requested.
const SHARD_OPERATION: u32 = u32::MAX;

/// The error for an unknown record while this member reaches only a minority. Unreachable members
/// may have the record, so creating it here could steal a lock.
const CUT_OFF: &str = "the record is unknown here, and too few members are reachable to confirm \
                       that it does not exist";
const NO_MEMORY: &str = "the member that owns this record is out of memory";

/// Identifies an operation by the task run that requests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperationId {
    call: CallId,
    pub(crate) number: u32,
    /// The epoch of the call's owner.
    pub(crate) epoch: u32,
}

/// A request to a shared record, or the response to its call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SharedMessage {
    Get(OperationId),
    Change(OperationId, Change),
    Answer(OperationId, TaskOutcome),
}

impl SharedMessage {
    fn body(&self) -> Bytes {
        match self {
            Self::Change(..) => codec::encode_signal(RelayPayload::SHARED_CHANGE, self),
            Self::Get(_) | Self::Answer(..) => {
                codec::encode_signal(&[RelayPayload::SHARED, b"?"].concat(), self)
            }
        }
    }

    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        // One byte after the prefix tells the cluster layer whether the signal is a change.
        postcard::from_bytes(body.strip_prefix(RelayPayload::SHARED)?.get(1..)?).ok()
    }

    fn response(run: OperationId, outcome: Result<SharedRecord, TaskError>) -> Bytes {
        let write = |shared| codec::encode(&shared).into();
        Self::Answer(run, outcome.map(write)).body()
    }
}

/// An operation that has no response yet.
#[derive(Debug)]
struct PendingOp {
    record: CallId,
    body: Bytes,
    retry_at: Instant,
    until: Instant,
}

/// The pending shared-record operations of this shard's calls.
#[derive(Debug, Default)]
pub(crate) struct SharedOps {
    open: BTreeMap<OperationId, PendingOp>,
    due: BTreeSet<(Instant, OperationId)>,
}

impl SharedOps {
    /// Starts an operation whose task the gate has released.
    pub(crate) fn begin(
        &mut self,
        cx: &mut ShardContext,
        task: &TaskRun,
        now: Instant,
    ) -> Result<(), TaskError> {
        let SharedRequest { name, change } = postcard::from_bytes(&task.task.payload)
            .map_err(|error| TaskError::Failed(error.to_string()))?;
        if self.open.len() >= PENDING_MAX {
            return Err(TaskError::Busy);
        }

        let run = OperationId {
            call: task.key,
            number: task.number,
            epoch: task.epoch,
        };
        let message = match change {
            Some(change) => SharedMessage::Change(run, change),
            None => SharedMessage::Get(run),
        };
        let op = PendingOp {
            record: key_of(cx, &name),
            body: message.body(),
            retry_at: now,
            until: now + task.task.timeout,
        };
        self.send(cx, run, op, now);
        Ok(())
    }

    fn send(&mut self, cx: &mut ShardContext, run: OperationId, mut op: PendingOp, now: Instant) {
        cx.send_signal(op.record, op.body.clone(), now);
        op.retry_at = now + RETRY_INTERVAL;
        self.due.insert((op.retry_at, run));
        self.open.insert(run, op);
    }

    /// Removes an operation that has its response.
    pub(crate) fn finish(&mut self, run: OperationId) {
        if let Some(op) = self.open.remove(&run) {
            self.due.remove(&(op.retry_at, run));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Resends the requests that are due. A timed-out one is just dropped, since its call has its
    /// own timeout.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        while let Some(&(at, run)) = self.due.first().filter(|(at, _)| *at <= now) {
            self.due.remove(&(at, run));
            if let Some(op) = self.open.remove(&run).filter(|op| now < op.until) {
                self.send(cx, run, op, now);
            }
        }
    }
}

/// Returns the key of the shared record `name`.
pub(crate) fn key_of(cx: &ShardContext, name: &str) -> CallId {
    CallId {
        position: cx.ids.sealer.position(format!("shared{name}").as_bytes()),
        nonce: SHARED.into(),
    }
}

/// Returns the value of the shared record `name`, if this shard owns that record.
pub(crate) fn owned_value(cx: &ShardContext, name: &str, now: Instant) -> Option<Bytes> {
    owned_record(cx, key_of(cx, name), now)?.value
}

/// Returns a shared record, if this shard owns it.
pub(crate) fn owned_record(cx: &ShardContext, key: CallId, now: Instant) -> Option<SharedRecord> {
    let (state, age) = cx.cluster.owned(key).state(now)?;
    let aged = AgedState {
        state: &state,
        age_ms: millis(age),
    };
    Some(SharedValue::read(aged).into_record())
}

/// Sends a change of the shard's own once. It gets no response.
pub(crate) fn send_change(cx: &mut ShardContext, name: &str, change: Change, now: Instant) {
    let (call, _) = cx.ids.new_call_key(&cx.node);
    let run = OperationId {
        call,
        number: SHARD_OPERATION,
        epoch: 0,
    };
    let body = SharedMessage::Change(run, change).body();
    cx.send_signal(key_of(cx, name), body, now);
}

/// Identifies the write of a call's task, and becomes the version of the written value. It omits
/// the epoch, so a successor that repeats the task is recognised.
pub(crate) fn write_hash(sealer: &Sealer, call: CallId, number: u32) -> u64 {
    sealer.position(&[&call.to_bytes()[..], &number.to_be_bytes()].concat())
}

/// Applies a request to a shared record that this shard owns.
pub(crate) fn serve(
    cx: &mut ShardContext,
    key: CallId,
    run: OperationId,
    change: Option<Change>,
    now: Instant,
) {
    let Some((state, age)) = cx.cluster.owned(key).state(now) else {
        return;
    };
    if cx.cluster.owned(key).held() >= HELD_OUTPUTS_PER_CALL_MAX {
        return; // the request will be resent
    }

    let state = &*state;
    let age_ms = millis(age);
    let mut value = SharedValue::read(AgedState { state, age_ms });

    let hash = write_hash(&cx.ids.sealer, run.call, run.number);
    let adds_value = change.as_ref().is_some_and(|change| change.value.is_some());
    let before = value.result_for(hash);

    let outcome = if state.is_empty() && cx.cluster.connectivity().is_in_minority() {
        Err(TaskError::Failed(CUT_OFF.to_owned()))
    } else if adds_value && !before.written && cx.admission_state.is_out_of_memory() {
        Err(TaskError::Failed(NO_MEMORY.to_owned()))
    } else if let Some(change) = change
        && value.change(hash, change)
    {
        cx.cluster
            .owned_mut(key)
            .replicate(value.write(), Ending::No, now);
        Ok(value.result_for(hash))
    } else {
        Ok(before)
    };

    if run.number == SHARD_OPERATION {
        cx.queues.has_bucket_changed = true;
        cx.cluster.owned_mut(key).replicate_now();
        return;
    }
    let message = GatedOutput::Signal(run.call, SharedMessage::response(run, outcome));
    message.hold(&mut cx.cluster, key, Trigger::Input, now);
}

/// Responds to a read of a record that no reachable member has. That is an error if this member is
/// `cut_off`.
pub(crate) fn respond_not_found(
    cx: &mut ShardContext,
    run: OperationId,
    cut_off: bool,
    now: Instant,
) {
    let outcome = if cut_off {
        Err(TaskError::Failed(CUT_OFF.to_owned()))
    } else {
        Ok(SharedRecord::default())
    };
    cx.send_signal(run.call, SharedMessage::response(run, outcome), now);
}
