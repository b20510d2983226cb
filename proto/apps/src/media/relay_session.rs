//! The requests that a relayed call sends to a media engine, and a cache of their results.
//!
//! The engine rewrites the addresses in an offer and its answer. A [`RelaySession`] keeps the
//! rewritten SDP with a hash of its input. When the call needs SDP rewritten, it gets the cached
//! result, or else the step that the engine must perform. Clearing the cache therefore makes the
//! call repeat the exchange with the engine.

use callring_sip::sdp::description::Description;
use serde::{Deserialize, Serialize};

use super::profile::{LegProfile, is_webrtc};

/// The task that executes a [`RelayRequest`] and returns a
/// [`MediaResponse`](crate::media_commands::MediaResponse), both in postcard. A call has at most
/// one outstanding.
pub const TASK: &str = "media-relay";

/// One side of a bridged call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallSide {
    /// The side that placed the call.
    Caller,
    /// The side that is called.
    Callee,
}

impl CallSide {
    /// Returns the other side.
    #[must_use]
    pub const fn opposite(self) -> Self {
        match self {
            Self::Caller => Self::Callee,
            Self::Callee => Self::Caller,
        }
    }
}

/// A request to a media engine. Repeating it with the same number has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRequest {
    /// The request's sequence number within the call.
    pub number: u32,
    /// The opaque session handle from the previous response. If empty, a session is created on any
    /// engine.
    pub memo: Vec<u8>,
    /// The operation.
    pub op: RelayOp,
}

/// The further arguments of a [`RelayRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayContext {
    /// The profile that the recipient of the SDP must keep.
    pub profile: Option<LegProfile>,
    /// The [`RelayRequest::memo`] of the call's other session, if its callees need two kinds of
    /// offer. A new session shares its ports towards the caller.
    pub sibling: Vec<u8>,
    /// Whether the call is signalled when its callee stops sending media.
    pub is_monitored: bool,
    /// With [`RelayOp::Attend`], the file to play to the caller. An empty path stops it.
    pub hold: Option<String>,
    /// Whether the call may continue with direct media, and so is signalled even when its last
    /// engine fails.
    #[serde(skip)]
    pub is_optional: bool,
    /// With [`RelayOp::Offer`], whether the session must be able to send [`RelayTone::Digit`].
    #[serde(skip)]
    pub inserts_digits: bool,
    /// With [`RelayOp::Attend`], what to play.
    #[serde(skip)]
    pub tone: Option<RelayTone>,
}

/// Audio that the engine sends to one side of a relayed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayTone {
    /// A ringback tone in place of the other side's audio, until the session is deleted.
    Ringback(CallSide),
    /// A DTMF digit, as RFC 4733 events if that side has negotiated them.
    Digit(CallSide, char),
}

/// SDP for the engine, and the profile that its recipient must keep.
#[derive(Clone)]
pub(crate) struct Rewrite {
    pub(crate) sdp: RelayedSdp,
    pub(crate) profile: Option<LegProfile>,
}

/// An operation that the engine must perform.
pub(crate) struct RelayStep {
    pub(crate) op: RelayOp,
    /// See [`RelayContext::profile`].
    pub(crate) profile: Option<LegProfile>,
}

impl RelayStep {
    fn offer(offer: Rewrite) -> Self {
        Self {
            op: RelayOp::Offer(offer.sdp),
            profile: offer.profile,
        }
    }

    fn answer(answer: Rewrite) -> Self {
        Self {
            op: RelayOp::Answer(answer.sdp),
            profile: answer.profile,
        }
    }
}

impl From<RelayOp> for RelayStep {
    fn from(op: RelayOp) -> Self {
        Self { op, profile: None }
    }
}

/// An operation on a media engine's relay session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayOp {
    /// Rewrite this offer for the other UA.
    Offer(RelayedSdp),
    /// Rewrite this answer to the last offer.
    Answer(RelayedSdp),
    /// Check that the session can stay on its engine. From then on, this member signals the call if
    /// the session has to leave that engine.
    Attend,
    /// Delete the session.
    Free {
        /// The memos of the call's sessions that continue.
        others: [Vec<u8>; 2],
    },
}

/// SDP on its way from one UA to the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedSdp {
    /// The side that sent it.
    pub by: CallSide,
    /// The UA's SDP.
    pub description: String,
    /// Whether the recipient needs DTLS-SRTP and ICE.
    pub to_browser: bool,
    /// The transport protocol that the recipient requires. The engine is not sent it: it only
    /// separates the entries in the cache.
    pub required_protocol: Option<String>,
    /// Whether the recipient needs IPv6, if it needs another address family than the SDP has.
    pub to_ipv6: Option<bool>,
}

impl RelayedSdp {
    /// Returns whether this SDP itself uses DTLS-SRTP and ICE.
    #[must_use]
    pub fn is_webrtc(&self) -> bool {
        is_webrtc(&Description::parse(&self.description))
    }

    /// Notes the address family of the recipient, if it is known and differs.
    pub(crate) fn set_recipient_family(&mut self, is_ipv6: Option<bool>) {
        let own = super::sdp::is_ipv6(self.description.as_bytes());
        self.to_ipv6 = is_ipv6.filter(|is_ipv6| own != Some(*is_ipv6) && !self.to_browser);
    }
}

/// The `RelayedSdp::fingerprint` of SDP that was sent to the engine, and the rewritten SDP.
type CachedRewrite = (u64, String);

/// The call's view of one session on a media engine.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RelaySession {
    /// See [`RelayRequest::memo`].
    pub(crate) memo: Vec<u8>,
    /// Whether its engine may have failed.
    pub(crate) is_suspect: bool,
    offer: Option<CachedRewrite>,
    answer: Option<CachedRewrite>,
}

impl RelaySession {
    /// Returns the rewritten offer, or the operation that the engine must perform first.
    pub(crate) fn offer(&self, offer: Rewrite) -> Result<String, RelayStep> {
        match &self.offer {
            Some((hash, rewritten)) if *hash == offer.sdp.fingerprint() => Ok(rewritten.clone()),
            _ => Err(RelayStep::offer(offer)),
        }
    }

    /// Returns the rewritten offer and answer, or the operation that the engine must perform first.
    pub(crate) fn offer_and_answer(
        &self,
        offer: Rewrite,
        answer: Rewrite,
    ) -> Result<[String; 2], RelayStep> {
        let offered = self.offer(offer.clone())?;
        match &self.answer {
            Some((hash, rewritten)) if *hash == answer.sdp.fingerprint() => {
                Ok([offered, rewritten.clone()])
            }
            // The previous answer removed codecs from the offer, so send it again.
            Some(_) => Err(RelayStep::offer(offer)),
            None => Err(RelayStep::answer(answer)),
        }
    }

    /// Returns whether the engine has rewritten an offer in this session.
    pub(crate) const fn has_offer(&self) -> bool {
        self.offer.is_some()
    }

    /// Returns whether the engine has rewritten the answer to its latest offer.
    pub(crate) const fn has_answer(&self) -> bool {
        self.answer.is_some()
    }

    /// Records the result of a completed operation.
    pub(crate) fn record(&mut self, op: &RelayOp, rewritten: String) {
        match op {
            RelayOp::Offer(sdp) => {
                self.offer = Some((sdp.fingerprint(), rewritten));
                self.answer = None;
            }
            RelayOp::Answer(sdp) => self.answer = Some((sdp.fingerprint(), rewritten)),
            RelayOp::Attend | RelayOp::Free { .. } => {}
        }
    }

    /// Handles an operation on the call's other session, which shares the caller's ports. On the
    /// engine, an answer in the other session removes codecs from this session's offer, and an
    /// offer in the other session disconnects this session's answer. The cache is cleared in both
    /// cases.
    pub(crate) fn on_sibling_changed(&mut self, op: &RelayOp) {
        if self.answer.is_some() || matches!(op, RelayOp::Answer(_)) {
            self.invalidate();
        }
    }

    /// Clears the cached SDP, because the engine may have applied an operation partially.
    pub(crate) fn invalidate(&mut self) {
        self.offer = None;
        self.answer = None;
    }
}
