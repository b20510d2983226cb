//! The payloads and results of the tasks and signals that a webhook application's calls exchange
//! with the runtime.

use callring_app::TaskId;
use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

use crate::routing::dialler::forking::FORKS_MAX;

/// The call's task IDs. One task of each kind runs at a time. Higher IDs send push notifications.
pub(super) const EVENT_TASK: TaskId = 1;
pub(super) const MEDIA_TASK: TaskId = 2;
pub(super) const SIGNAL_TASK: TaskId = 3;
pub(super) const RECORDING_TASK: TaskId = 4;
pub(super) const LOAD_TASK: TaskId = 5;
pub(super) const REFRESH_TASK: TaskId = 6;
pub(super) const SHARED_TASK: TaskId = 7;
pub(super) const CONNECT_TASK: TaskId = 8;
pub(super) const EXIT_TASK: TaskId = 9;
pub(crate) const CALLBACK_TASK: TaskId = 10;
pub(super) const TRANSCRIPTION_TASK: TaskId = 11;
pub(super) const STORAGE_TASK: TaskId = 12;

/// The number of blocks of task IDs for push notifications.
const PUSH_BLOCKS: usize = 2_048;

/// Returns the first of the task IDs for the push notifications of the party with this number.
pub(super) fn push_task(party: u32) -> TaskId {
    // Each party has a block of `FORKS_MAX` IDs above the fixed ones. Parties 1 to 2048 get the
    // blocks 1 to 2048, and later ones wrap around.
    let block = (party as usize + PUSH_BLOCKS - 1) % PUSH_BLOCKS + 1;
    TaskId::try_from(5 + block * FORKS_MAX).unwrap_or(TaskId::MAX)
}

/// The task that sends an [`EventDelivery`] and returns a [`DeliveryResult`], both in postcard.
pub const DELIVER_EVENT: &str = "app-ask";
/// The task that makes a run of [`DELIVER_EVENT`] end before its next attempt, because the legs
/// have changed. Its payload is the application's name.
#[doc(hidden)]
pub const REFRESH_EVENT: &str = "app-refresh";
/// The task that sends a [`CallToCallSignal`], in postcard, to another call. It succeeds once that
/// call has the signal or is known to have ended, and is restarted after an error.
pub const SEND_SIGNAL: &str = "app-tell";
/// The task that sends one callback of a TwiML application, or stores one of its resources. It is
/// restarted after an error.
#[doc(hidden)]
pub const SEND_CALLBACK: &str = "app-callback";
/// The parameter of a TwiML application's stream that has its `StreamSid`. The bot does not get it.
#[doc(hidden)]
pub const STREAM_SID_PARAMETER: &str = "callring_stream_sid";
/// The parameter of a connection to a bot that replaces a lost one.
#[doc(hidden)]
pub const RESUMED_PARAMETER: &str = "callring_resumed";

/// One event to deliver to an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventDelivery {
    /// The application's name.
    pub app: String,
    /// The event's sequence number within its call, from 1.
    pub n: u32,
    /// The event's `id`, and the request's `Idempotency-Key`.
    pub id: String,
    /// The event's kind, such as `incoming`, `digits` or `over`.
    pub event: String,
    /// The number of attempts before this run.
    pub tries: u32,
    /// The state version that the receiving application instance must support.
    pub state_version: Option<String>,
    /// If true, the event and its response are confidential and are shown only to the application.
    pub secret: bool,
    /// The JSON object, complete except for `try`.
    pub body: String,
    /// How long this run may keep starting attempts, in ms. The last attempt's timeout is
    /// additional.
    pub span_ms: u32,
}

/// The result of an [`EventDelivery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryResult {
    /// The number of attempts so far, including those of earlier runs.
    pub tries: u32,
    /// The wall-clock time in ms since the Unix epoch, for the CDR. A call has no wall clock of its
    /// own.
    pub clock_ms: u64,
    /// The outcome.
    pub outcome: DeliveryOutcome,
}

/// The outcome of delivering an event to an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryOutcome {
    /// The response body, not yet validated. It may be empty.
    Answered(String),
    /// The application rejects this event permanently. Carries the reason for the log.
    Bug(String),
    /// No response. The event stays in the record and is sent again after this many ms.
    Later(u32),
    /// Only for `incoming`: too many events are queued, so the call must be rejected.
    Overloaded,
}

/// A signal from one call to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallToCallSignal {
    /// The receiving call.
    pub to: CallId,
    /// The signal's body: a [`RemoteSignal`].
    pub body: String,
}

/// A deduplicated JSON signal. The call rejects it if its queue is full or it belongs to another
/// application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteSignal {
    /// The application whose calls the sender may signal.
    pub app: String,
    /// Signals with the same ID are ignored for a minute. At most 128 bytes.
    pub signal_id: String,
    /// The payload for the application. At most 4 KiB.
    pub body: serde_json::Value,
}
