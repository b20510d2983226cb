//! Frames that relay SIP messages and signals to a call's owner, and SIP messages from it.
//!
//! A *signal* is an input other than SIP, for example from an operator. The prefix of its body
//! gives its kind.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, MemberId};
use serde::{Deserialize, Serialize};

/// A message for a call, forwarded to its owner by the member that received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// The call.
    pub key: CallId,
    /// The number of members that it has passed. It is dropped after too many.
    pub hops: u8,
    /// The payload.
    pub message: RelayPayload,
}

/// A [`Relay`] whose SIP message has waited for a takeover. The call is billed without that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateRelay {
    /// The message and its call.
    pub relay: Relay,
    /// The milliseconds for which it has waited at all members that it has passed.
    pub waited_ms: u32,
}

/// A message that can be routed to a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayPayload {
    /// A SIP message as received.
    Sip {
        /// The flow on which it arrived.
        flow: Flow,
        /// The raw bytes.
        bytes: Bytes,
    },
    /// A signal to the call's application.
    Signal {
        /// The member that expects the result.
        requester: MemberId,
        /// That member's shard.
        shard: u16,
        /// The sender's request ID, returned in [`SignalAnswer`]. It is 0 if no reply is expected.
        request_id: u64,
        /// The signal's content.
        body: Bytes,
    },
}

impl RelayPayload {
    /// The prefix of a signal that originates its call, and of the state of a call that has not
    /// started yet (PROTOCOL.md rule 30).
    pub const ORIGINATE: &'static [u8] = b"\0order";
    /// The prefix of a signal that reports the state of a superseded owner (rule 29).
    pub const SUPERSEDED: &'static [u8] = b"\0outbid";
    /// The prefix of a signal for a shared record, which applications read and change (NAMES.md
    /// N23).
    pub const SHARED: &'static [u8] = b"\0shared";
    /// The prefix of a signal that changes a shared record, and creates it if necessary.
    pub const SHARED_CHANGE: &'static [u8] = b"\0shared!";
    /// The prefix of a signal that creates a user's or a subscription's record if necessary.
    pub const CREATE: &'static [u8] = b"\0create";

    /// Returns the body if this signal originates its call.
    #[must_use]
    pub fn order(&self) -> Option<&Bytes> {
        match self {
            Self::Signal { body, .. } if body.starts_with(Self::ORIGINATE) => Some(body),
            _ => None,
        }
    }

    /// Returns whether this is a signal that originates its call.
    pub(crate) fn is_originate_request(&self) -> bool {
        self.order().is_some()
    }
}

/// Reports that the receiver of a [`Relay`] or of a merge request does not own the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotOwner {
    /// The call.
    pub key: CallId,
    /// The latest epoch and owner that the sender knows. That owner should be tried next.
    pub ballot: Option<Ballot>,
}

/// A SIP message for the receiver to send from its socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// The socket and remote address.
    pub flow: Flow,
    /// The message. If empty, one end of the connection has died and the other must be made to
    /// notice.
    pub bytes: Bytes,
}

/// The result of a signal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalAnswer {
    /// The request ID of the signal.
    pub request_id: u64,
    /// The reason for rejection, or `None` if the call accepted the signal.
    pub refusal: Option<String>,
}
