//! The input of the observer.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;

/// Something that a test observed or did.
#[derive(Clone, Debug)]
pub enum Event {
    /// A SIP message between an endpoint and the cluster. Keep-alives are ignored, and so is
    /// anything else that an endpoint sends.
    Sip {
        /// Where the message was observed.
        tap: Tap,
        /// The message.
        bytes: Bytes,
    },
    /// Two Call-IDs are legs of one call. [`Settings::call_name`](crate::Settings::call_name)
    /// usually makes this unnecessary.
    Link {
        /// One leg.
        call_id: String,
        /// The other leg.
        other: String,
    },
    /// The application of this call dials and ends its further legs as it sees fit. Those legs are
    /// then checked only for CSeq numbers and ACKs.
    IndependentLegs {
        /// Any leg of the call.
        call_id: String,
    },
    /// A sink received a CDR.
    Cdr(Cdr),
    /// A bot accepted a connection for the audio stream of a call.
    BotConnected {
        /// Any leg of the call.
        call_id: String,
        /// A number that is unique in the run.
        connection: u64,
    },
    /// A bot's connection was closed or timed out.
    BotDisconnected {
        /// The number from [`Event::BotConnected`].
        connection: u64,
    },
    /// A former host of a call's stream has connected to the bot, which has therefore closed the
    /// connection of the current host.
    BotDisplaced {
        /// Any leg of the call.
        call_id: String,
    },
    /// The application or an operator requested the end of a call.
    HangupRequested {
        /// Any leg of the call.
        call_id: String,
    },
    /// The endpoint of a leg stopped working. The cluster may end the call or redial.
    EndpointFailed {
        /// The leg.
        call_id: String,
    },
    /// The test injected a fault.
    FaultBegan {
        /// A number that is unique among the active faults.
        id: u64,
        /// The kind of fault.
        fault: Fault,
    },
    /// The test removed a fault.
    FaultEnded {
        /// The number from [`Event::FaultBegan`].
        id: u64,
    },
    /// A node returned the verdict of `callring status`.
    Status {
        /// Whether the verdict was "ok".
        ok: bool,
    },
}

/// Where a SIP message was observed. The two taps at the endpoints are required. The taps at the
/// nodes are needed to judge partitions, loss and reordering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tap {
    /// An endpoint sent the message.
    EndpointSent,
    /// An endpoint's message reached this running node. A paused node receives it when it resumes.
    NodeReceived(usize),
    /// This node sent the message, whether or not the network delivers it.
    NodeSent(usize),
    /// An endpoint received the message, from this node if that is known.
    EndpointReceived(Option<usize>),
}

/// A kind of fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node is dead. The fault ends when the node has restarted.
    Kill,
    /// A node is paused.
    Pause,
    /// The nodes form these sides, and no link between two sides works in both directions.
    Split(Vec<Vec<usize>>),
    /// So many packets between nodes are lost that the status must report it.
    HeavyLoss,
    /// More faults are active than `ack` tolerates. It is recorded in addition to those faults.
    Excessive,
    /// All nodes are down, and they have no store.
    Outage,
    /// All members are down or recovering from their stores. It is recorded in addition to the
    /// kills.
    PowerCut,
    /// Any other disturbance, such as light loss, a bridged partition or a store fault.
    Other,
}

/// One copy of a CDR.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cdr {
    /// The `id` by which sinks remove duplicates.
    pub id: String,
    /// The Call-ID of any leg.
    pub call_id: String,
    /// The billed time.
    pub billable: Duration,
    /// The `revision`, or 0 if the CDR has none.
    pub revision: u64,
    /// The other fields that must be equal in all copies of one revision.
    pub outcome: String,
}

impl Cdr {
    /// Parses a line of a CDR file. Returns `None` if it is incomplete.
    #[must_use]
    pub fn from_json(line: &str) -> Option<Self> {
        let cdr: Value = serde_json::from_str(line).ok()?;
        let call_id = cdr["call_id"].as_str().or(cdr["out_call_id"].as_str())?;
        Some(Self {
            id: cdr["id"].as_str()?.to_owned(),
            call_id: call_id.to_owned(),
            billable: Duration::from_millis(cdr["billable_ms"].as_u64()?),
            revision: cdr["revision"].as_u64().unwrap_or(0),
            outcome: format!("{} {} {}", cdr["status"], cdr["reason"], cdr["ended_by"]),
        })
    }
}
