//! The offer/answer state (RFC 3264) of one leg of a webhook application's call.
//!
//! Only one exchange is in progress at a time. It starts with a request of the UA that waits for
//! our SDP, or with an offer of ours, which is kept until the UA accepts it and is repeated after a
//! failure. `legs` sends the messages, and `media_control` obtains the SDP from the media engine.

use bytes::Bytes;
use callring_app::{Leg, Message, RequestId};
use serde::{Deserialize, Serialize};

use crate::common::Ms;
use crate::media::sdp::is_hold;

/// The maximum number of re-INVITEs for one change. UAs that answer with new SDP each time never
/// converge.
const TRIES_MAX: u8 = 5;
/// The maximum number of re-INVITEs if the UA responds with 491 or 500 (RFC 3261 14.2). These
/// rejections can continue for long. The UA may retransmit a re-INVITE of its own to a failed node
/// for 32 s, or the call's owner on the other side of a partition may have used our CSeq number.
const GLARE_TRIES_MAX: u8 = 64;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Negotiation {
    /// The UA's request whose response waits for SDP.
    pub(super) request: Option<RequestId>,
    /// The UA's SDP answer, until the engine has it.
    pub(super) answer: Option<String>,
    /// Whether our 2xx to the initial INVITE, or a 2xx with an offer, awaits its ACK.
    pub(super) is_unacked: bool,
    /// Our offer, until the UA answers.
    pub(super) offer: Option<Bytes>,
    /// The *mark* of the re-INVITE that carries the offer: a number that the core returns with the
    /// response.
    pub(super) mark: Option<u32>,
    /// When the offer is next retried.
    pub(super) not_before: Option<Ms>,
    /// The number of re-INVITEs for the current change.
    tries: u8,
    /// Without engines: whether the UA may lack the current SDP of the leg that it is bridged to.
    pub(super) is_stale: bool,
    /// Whether the UA has put the call on hold and receives no audio.
    pub(super) has_put_on_hold: bool,
}

impl Negotiation {
    /// Returns the state after our 200 to `request`, which supersedes any offer of ours.
    pub(super) fn accepted(request: &Message, is_initial: bool) -> Self {
        Self {
            is_unacked: is_initial || request.sdp().is_empty(),
            has_put_on_hold: !is_initial && is_hold(request.sdp()),
            ..Self::default()
        }
    }

    /// Returns whether no offer/answer exchange is in progress.
    pub(super) const fn is_stable(&self) -> bool {
        !self.is_unacked && self.offer.is_none() && self.answer.is_none()
    }

    pub(super) const fn may_retry(&self) -> bool {
        self.tries < TRIES_MAX
    }

    pub(super) const fn may_retry_after_glare(&self) -> bool {
        self.tries < GLARE_TRIES_MAX
    }

    /// Notes that the UA may need new SDP, and starts a new count of attempts.
    pub(super) const fn mark_stale(&mut self) {
        self.is_stale = true;
        self.tries = 0;
    }

    /// Schedules `offer` for the UA, replacing any pending one.
    pub(super) fn reoffer(&mut self, offer: String) {
        self.offer = Some(offer.into());
        self.answer = None;
        self.mark = None;
        self.not_before = None;
        self.tries = 0;
    }

    /// Returns the mark and the offer for a re-INVITE, if one is due.
    pub(super) fn next_offer(&mut self, new_mark: impl FnOnce() -> u32) -> Option<(u32, Bytes)> {
        if self.mark.is_some() || self.not_before.is_some() {
            return None;
        }

        let offer = self.offer.as_ref()?;
        self.tries = self.tries.saturating_add(1);
        Some((*self.mark.insert(new_mark()), offer.clone()))
    }

    /// After a takeover, requeues an offer that the previous owner had not sent.
    pub(super) fn on_adopted(&mut self, leg: &Leg) {
        self.mark.take_if(|mark| !leg.has_labelled_request(*mark));
        self.is_unacked &= leg.is_unacked();
    }
}
