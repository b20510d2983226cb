//! Call detail records (CDRs). The protocol core does no IO, so it passes them to the runtime as
//! tasks, which write them to a file or post them to a URL (PROTOCOL.md rule 33).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::reason::Outcome;

/// A destination of CDRs. Each has its own queue, so that one that fails does not delay the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CdrSink {
    /// A file on the node.
    File,
    /// An HTTP endpoint.
    Url,
}

impl CdrSink {
    /// Every sink.
    pub const ALL: [Self; 2] = [Self::File, Self::Url];

    /// Returns the sink's key in `[cdr]`, which is also its metric label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Url => "url",
        }
    }

    /// Returns the name of the task function that delivers to this sink. Its payload is a JSON
    /// array of [`AgedCdr`], and its result a [`CdrReceipt`] in JSON.
    #[must_use]
    pub const fn function(self) -> &'static str {
        match self {
            Self::File => "cdr-file",
            Self::Url => "cdr-url",
        }
    }
}

/// The parties of one leg.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdrLeg {
    /// The Call-ID, or an empty string if the leg could not be started.
    pub call_id: String,
    /// The From URI.
    pub from: String,
    /// The To URI.
    pub to: String,
    /// The Request-URI of the INVITE, if it is known.
    pub uri: Option<String>,
    /// The remote address, if it is known.
    pub address: Option<SocketAddr>,
    /// The name of the peer at the remote end.
    pub peer: Option<String>,
}

/// How a party has passed a call on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TransferKind {
    /// By a REFER.
    Blind,
    /// By a REFER with Replaces.
    Attended,
    /// By a 3xx response.
    Forward,
}

/// A transfer or a forwarding that callring has executed or rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CdrTransfer {
    /// How it was requested.
    pub kind: TransferKind,
    /// The URI of the party that requested it.
    pub by: String,
    /// The URI that this party named.
    pub to: String,
    /// 200 if the target has answered, 302 if the call was forwarded, or else the failure.
    pub status: u16,
    /// Milliseconds from the start of the call to that outcome.
    pub at_ms: u32,
    /// The leg that has answered.
    pub leg: Option<CdrLeg>,
}

impl CdrTransfer {
    /// Creates an entry. The core adds its time and its leg.
    #[must_use]
    pub fn new(kind: TransferKind, by: &str, to: &str, status: u16) -> Self {
        Self {
            kind,
            by: by.to_owned(),
            to: to.to_owned(),
            status,
            at_ms: 0,
            leg: None,
        }
    }
}

/// The CDR of an ended call. The core has no wall clock, so all times are durations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cdr {
    /// The call key.
    pub id: String,
    /// The incoming leg, unless callring originated the call.
    pub incoming: Option<CdrLeg>,
    /// The outgoing leg that answered, or else the last one that was tried.
    pub outgoing: Option<CdrLeg>,
    /// The outgoing legs that were lost and redialled, oldest first.
    #[serde(default)]
    pub lost_legs: Vec<CdrLeg>,
    /// The authenticated caller, as `name@domain`.
    pub user: Option<String>,
    /// The name or number of the route.
    pub route: Option<String>,
    /// The application's name.
    pub app: String,
    /// The final status of the call's INVITE, or 0 if it had none.
    pub status: u16,
    /// Why the call ended.
    pub outcome: Outcome,
    /// Milliseconds from the start to the answer.
    pub answered_ms: Option<u32>,
    /// Milliseconds from the start to the end.
    pub ended_ms: u32,
    /// Whether a node that ran the call earlier kept no CDR data, so that fields are missing or
    /// estimated.
    pub partial: bool,
    /// The call's epoch at its end, less one. The epoch rises with each change of owner, and also
    /// if a claim has failed in between or a node has claimed its own call again.
    pub takeovers: u32,
    /// The member that owned the call at its end.
    pub node: String,
}

/// A CDR, with the information that relates it to the wall clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgedCdr {
    /// Milliseconds since the call started.
    pub age_ms: u64,
    /// The CDR.
    #[serde(flatten)]
    pub cdr: Cdr,
}

/// An element of a delivery task's payload, which also reads as an [`AgedCdr`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisedCdr {
    /// 0 for a call's first CDR. It is higher if this CDR corrects one that the other side of a
    /// network partition has delivered.
    #[serde(default)]
    pub revision: u32,
    /// The call's transfers, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<CdrTransfer>,
    /// How long the call has waited in queues and for a trunk, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_ms: Option<u32>,
    /// The CDR.
    #[serde(flatten)]
    pub aged: AgedCdr,
}

/// The result of a delivery task. A task that returns an error has delivered nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdrReceipt {
    /// The indexes of the CDRs that were not delivered.
    pub failed: Vec<usize>,
    /// Why the first of those CDRs was not delivered.
    pub error: Option<String>,
}
