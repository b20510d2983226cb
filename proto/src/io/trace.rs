//! Trace filters and the trace events of a call, other than its SIP messages. Members exchange them
//! as JSON.
//!
//! A [`Step`] is one such event. The [`TraceRules`] select the calls for which a shard reports
//! every step. For the other calls it reports only rare ones, such as a takeover.

use std::net::SocketAddr;

use callring_base::ids::{CallId, Version};
use callring_base::reason::Reason;
use serde::{Deserialize, Serialize};

use super::timeline::CallEvent;

/// Selects the calls to trace: those that match any field. The default matches none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceRules {
    /// Calls of the peers with these names.
    pub peers: Vec<String>,
    /// Calls whose From URI, To URI or Request-URI contains one of these.
    pub numbers: Vec<String>,
    /// Calls with these keys.
    pub keys: Vec<CallId>,
    /// Samples one call in this many, the same calls on every member. 0 disables sampling.
    pub one_in: u32,
}

impl TraceRules {
    /// Returns whether the rules match no call.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.numbers.is_empty() && self.keys.is_empty() && self.one_in == 0
    }
}

/// A trace event that a call's owner reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// The call started. Reported for traced calls only.
    #[serde(rename = "born")]
    Started {
        /// The call's application.
        app: String,
    },
    /// The INVITE reservation was granted: this call serves the INVITE and may send, even if
    /// another member has also started a call for it. Reported for traced calls only.
    #[serde(rename = "stood")]
    Reserved {
        /// Microseconds since the call started.
        after_us: u64,
    },
    /// An output that had to wait for replication was released. Reported for traced calls only.
    Released {
        /// A short description of the output.
        what: String,
        /// How long it was held, microseconds.
        held_us: u64,
        /// The version up to which outputs may be released.
        version: Version,
        /// The members that have that version.
        copies: Vec<String>,
    },
    /// A held output was discarded because the call has another owner.
    Dropped {
        /// A short description of the output.
        what: String,
    },
    /// This member became the call's owner.
    TookOver {
        /// Changes of owner so far, plus one.
        epoch: u32,
        /// The first version that this owner writes.
        version: Version,
        /// The previous owner, if it became silent. `None` after a handover.
        silent: Option<String>,
        /// Whether the call was restored from a store after all members were down.
        stored: bool,
        /// Whether a message for the call was waiting.
        asked: bool,
    },
    /// This member lost ownership of a call that has not ended.
    Yielded,
    /// A leg is hung up because an expected message did not arrive in time.
    Missed {
        /// The leg's remote address.
        remote: SocketAddr,
        /// `ACK`, or `refresh` (RFC 4028).
        what: String,
    },
    /// A BYE or CANCEL arrived with a Reason header field (RFC 3326).
    Reason {
        /// The request's source address.
        remote: SocketAddr,
        /// The start of the Reason value.
        text: String,
    },
    /// An external signal requested a hang-up.
    #[serde(rename = "told_to_hang_up")]
    HangupRequested,
    /// The connection of one of the call's UAs was lost.
    FlowLost,
    /// A change that the call describes in words, such as the start of an audio stream.
    #[serde(rename = "stream")]
    Note {
        /// What the call has done, and why.
        text: String,
    },
    /// A redial has reached this stage.
    Redial {
        /// The redial's number within the call, from 1.
        number: u8,
        /// The stage.
        stage: callring_app::RedialStage,
        /// The server that was lost, or that has answered.
        server: Option<SocketAddr>,
    },
    /// A request was rejected without starting a call. The event's key has only the hash ring
    /// position of the request's Call-ID.
    Rejected(Box<RejectedRequest>),
    /// The call started another leg. Reported for traced calls only.
    Dialled {
        /// The Call-IDs of the first leg and of the new one.
        call_ids: [String; 2],
    },
    /// An event of the call's timeline.
    Event(CallEvent),
    /// The call's latest webhook request got a 2xx response that cannot be used. The runtime
    /// reports it as a service error, and does not add it to the trace.
    InvalidResponse {
        /// What is wrong with the response.
        error: String,
    },
    /// The call has logged a problem. The runtime lists it with the call's service errors,
    /// and does not add it to the trace.
    Warning {
        /// What has happened, and why.
        text: String,
    },
    /// The call's application has panicked, or has an invalid state. This is emitted even without
    /// tracing. The runtime reports it as a service error, and does not add it to the trace.
    AppFault {
        /// The name of the application.
        app: String,
        /// What has happened.
        error: String,
    },
    /// A task has failed for good, and its call's application does not learn of that. This is
    /// emitted even without tracing. The runtime reports it as a service error, and does not add it
    /// to the trace.
    TaskAbandoned {
        /// The name of the task's function.
        function: String,
        /// Why it has failed.
        error: String,
    },
}

/// A request that was rejected without starting a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRequest {
    /// Its method.
    pub method: String,
    /// Its Call-ID.
    pub call_id: String,
    /// Its From and To URIs.
    pub parties: [String; 2],
    /// Its source address.
    pub source: SocketAddr,
    /// The status of the response.
    pub status: u16,
    /// The reason code.
    pub reason: Reason,
    /// The reason in more detail.
    pub text: String,
}

impl RejectedRequest {
    /// The beginning of the text if the request was proxied, and its server has rejected it.
    pub(crate) const BY_SERVER: &str = "the server at ";

    /// Returns the party that has rejected the request with this text.
    #[doc(hidden)]
    #[must_use]
    pub fn ended_by(text: &str) -> callring_base::reason::EndedBy {
        use callring_base::reason::EndedBy::{Callee, Callring};
        if text.starts_with(Self::BY_SERVER) {
            Callee
        } else {
            Callring
        }
    }
}
