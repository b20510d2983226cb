//! A frame that travels through a third member, the *witness*, because the direct link has failed
//! (PROTOCOL.md rule 35).
//!
//! It is encoded as a message for a call: a `RelayPayload::Signal` in a `Relay` with a reserved
//! key.

use bytes::Bytes;
use callring_base::ids::{CallId, MemberId};

use super::{Address, Frame, Relay, RelayPayload, decode, encode};

/// A frame from one member to another, as the witness between them receives and sends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forwarded {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    /// The sender gets no reply from the destination on the direct link, so the destination must
    /// reply through a witness too.
    pub(crate) is_silent: bool,
    /// The encoded frame, whose header names the two shards.
    pub(crate) bytes: Bytes,
}

impl Frame {
    /// Returns the frame that `sender` has put into this one for a witness, if it has.
    #[must_use]
    pub fn forwarded_from(&self, sender: MemberId) -> Option<Self> {
        let Self::Relay(relay) = self else {
            return None;
        };
        if relay.key != Forwarded::KEY {
            return None;
        }

        let forwarded = Forwarded::from_relay(relay)?;
        let (_, frame) = forwarded.open()?;
        (forwarded.from == sender).then_some(frame)
    }
}

impl Forwarded {
    /// The key of the `Relay`.
    pub(crate) const KEY: CallId = CallId {
        position: 0,
        nonce: u64::MAX,
    };

    /// Encodes `frame` for forwarding.
    pub(crate) fn new(
        from: MemberId,
        to: MemberId,
        address: Address,
        is_silent: bool,
        frame: &Frame,
    ) -> Self {
        Self {
            from,
            to,
            is_silent,
            bytes: encode(address, frame),
        }
    }

    /// Builds the `Relay` that carries it. `hops`, `shard` and `request_id` are not used.
    pub(crate) fn to_frame(&self) -> Frame {
        let head = postcard::to_vec(&(self.to, self.is_silent));
        let mut body = head.expect("writing to a Vec cannot fail");
        body.extend_from_slice(&self.bytes);

        Frame::Relay(Relay {
            key: Self::KEY,
            hops: 0,
            message: RelayPayload::Signal {
                requester: self.from,
                shard: 0,
                request_id: 0,
                body: body.into(),
            },
        })
    }

    /// Reads a `Relay` with the reserved key. Returns `None` if it is malformed.
    pub(crate) fn from_relay(relay: &Relay) -> Option<Self> {
        let RelayPayload::Signal {
            requester, body, ..
        } = &relay.message
        else {
            return None;
        };

        let ((to, is_silent), rest) = postcard::take_from_bytes(body).ok()?;
        Some(Self {
            from: *requester,
            to,
            is_silent,
            bytes: body.slice_ref(rest),
        })
    }

    /// Decodes the frame. Returns `None` if it is malformed, or of a kind that is never forwarded.
    pub(crate) fn open(&self) -> Option<(Address, Frame)> {
        let (address, frame) = decode(&self.bytes).ok()?;
        let is_allowed = match &frame {
            Frame::Relay(relay) => relay.key != Self::KEY,
            // These belong to a session of the direct link.
            Frame::Batch(_)
            | Frame::Ack(_)
            | Frame::AntiEntropySummary(_)
            | Frame::Gaps(_)
            | Frame::Isolated(_)
            | Frame::Missed(_)
            | Frame::Bans(_)
            | Frame::Logins(_)
            | Frame::PeerConnection(_) => false,
            _ => true,
        };
        is_allowed.then_some((address, frame))
    }
}
