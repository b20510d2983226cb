//! The outputs of a SIP call: messages to send and events for the application.
//!
//! A peer must not see a message that depends on state which a failover could lose. The shard (the
//! worker thread that runs the call) therefore has a *gate*: a queue that holds outgoing messages
//! until that state is replicated. This is output commit, and the *commit policy* decides by a
//! message's [`Class`] whether it must wait.
//!
//! [`Effect::Send`] bypasses the gate, because it is a retransmission or exposes no state.
//! [`Effect::Ready`] is submitted to it. When the gate *releases* the message, at once or later, it
//! returns through `Leg::emit`, and only then do its transaction's timers start.

use bytes::Bytes;
use callring_base::flow::Flow;
use serde::{Deserialize, Serialize};

use super::message::Message;
use super::method::Method;

/// Identifies a server transaction of a leg. The application uses it to respond, and it remains
/// valid when another cluster member takes the call over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId(pub(crate) u32);

/// Identifies a client transaction of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientRequestId(pub(crate) u32);

/// Identifies a leg of a call: a dialog, or an outgoing INVITE that may create one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LegId(pub(crate) u16);

impl LegId {
    /// The leg that a call begins with.
    #[doc(hidden)]
    pub const FIRST: Self = Self(0);
    /// An ID that no leg has.
    #[doc(hidden)]
    pub const NONE: Self = Self(u16::MAX);

    /// The ID that is assigned `count` legs after this one.
    #[must_use]
    pub fn later(self, count: usize) -> Self {
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        Self(self.0.saturating_add(count))
    }
}

/// The class of an outgoing message. The commit policy decides by this alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A provisional response that nothing depends on.
    Provisional,
    /// A reliable provisional response (RFC 3262). A member that takes the call over must know
    /// about it.
    Reliable,
    /// A final response that creates or changes no state that must survive a failover.
    Refusal,
    /// A final response that ends an unanswered call or confirms that a call has ended.
    End,
    /// A final response that the dialog's state depends on.
    Answer,
    /// An outgoing request.
    Request,
}

/// An outgoing message that is waiting to be released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    /// The message's class for the commit policy.
    pub class: Class,
    pub(super) kind: OutgoingKind,
}

impl Outgoing {
    /// Returns the flow and bytes of a response that no transaction stores, which can be sent
    /// without the leg. Returns `None` for any other message.
    #[must_use]
    pub fn into_bare(self) -> Option<(Flow, Bytes)> {
        match self.kind {
            OutgoingKind::Stateless(flow, bytes) => Some((*flow, bytes)),
            _ => None,
        }
    }
}

/// The content of an outgoing message, or a reference to the transaction that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OutgoingKind {
    /// A response that no transaction stores.
    Stateless(Box<Flow>, Bytes),
    /// An unreliable provisional response in this server transaction.
    Provisional(RequestId, Bytes),
    /// The reliable provisional response with this RSeq.
    Reliable(u32),
    /// The final response stored in this server transaction.
    Final(RequestId),
    /// The request stored in this client transaction.
    Request(ClientRequestId),
    /// The ACK for a 2xx, stored in this client transaction.
    Ack(ClientRequestId),
}

/// Why a leg ended. `Refused` is our rejection of the peer's INVITE, and `Rejected` is the failure
/// of ours.
// The replicated state of a call stores the index of the variant, so append new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EndCause {
    /// The peer sent BYE.
    PeerBye,
    /// We sent BYE or terminated the subscription.
    OwnBye,
    /// The caller sent CANCEL.
    Cancelled,
    /// We rejected the INVITE.
    Refused,
    /// The 2xx was never acknowledged.
    NoAck,
    /// An in-dialog request got 481 or timed out (408). For a ringing outgoing leg, the callee's
    /// response can no longer arrive, as when the member that sent the INVITE has failed. The
    /// callee may then be called again.
    Lost,
    /// Our INVITE was rejected, was cancelled or timed out.
    Rejected,
    /// Our INVITE was answered in another of its dialogs (RFC 3261 13.2.2.4).
    Elsewhere,
    /// The subscriber unsubscribed (RFC 6665 4.1.2.3).
    Unsubscribed,
    /// The subscription was not refreshed (RFC 6665 4.4.1).
    Expired,
}

impl EndCause {
    /// A short human-readable description.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::PeerBye => "the peer hung up",
            Self::OwnBye => "hung up",
            Self::Cancelled => "cancelled",
            Self::Refused => "refused",
            Self::NoAck => "no ACK",
            Self::Lost => "the peer lost it",
            Self::Rejected => "rejected",
            Self::Elsewhere => "answered elsewhere",
            Self::Unsubscribed => "unsubscribed",
            Self::Expired => "expired",
        }
    }
}

/// An event that a call reports to its application.
#[derive(Clone, Debug)]
pub enum Event {
    /// A request that the application must respond to with `respond`.
    Request {
        /// The server transaction.
        id: RequestId,
        /// The request as received.
        message: Message,
        /// Whether this request creates the call.
        initial: bool,
    },
    /// The ACK of a 2xx.
    Ack {
        /// The ACK as received.
        message: Message,
    },
    /// A provisional response other than 100 to an outgoing INVITE. Reliable ones are reported once
    /// and in order (RFC 3262 4).
    Progress {
        /// The label that the application gave the request, or 0 if it has none.
        mark: u32,
        /// The response.
        message: Message,
    },
    /// The final response to an outgoing request, or its timeout.
    Response {
        /// The label that the application gave the request, or 0 if it has none.
        mark: u32,
        /// The request's method.
        method: Method,
        /// The response, or `None` on timeout.
        message: Option<Message>,
    },
    /// The peer cancelled a re-INVITE (RFC 3261 9.2). The final response has already been
    /// generated.
    Cancelled(RequestId),
    /// The peer sent new SDP in a message that the application does not otherwise see: a PRACK, or
    /// the response to a refresh.
    SdpChanged {
        /// The message with the new SDP.
        message: Message,
    },
    /// The leg has ended.
    Ended {
        /// Why it ended.
        cause: EndCause,
        /// The peer's BYE or CANCEL, if that ended it.
        message: Option<Message>,
    },
}

/// An action that a call requests from its shard.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send now.
    Send {
        /// The flow to send on.
        flow: Flow,
        /// The message.
        bytes: Bytes,
    },
    /// Submit this message to the commit policy.
    Ready(Outgoing),
    /// Deliver this event to the application.
    Event(Box<Event>),
}
