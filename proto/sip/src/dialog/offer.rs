//! The SDP offer/answer state machine (RFC 3264, RFC 3261 13.2.1, RFC 3262 5, RFC 3311 5, RFC
//! 6337).
//!
//! Only one offer may be unanswered at a time. [`Negotiation`] tracks which side made it and in
//! which message, identified by CSeq, and decides whether another may follow. It builds no
//! messages.
//!
//! It also keeps the last SDP that we sent until its exchange completes, which makes it the
//! *agreed* local SDP. A rejected offer has still used its `o=` version, which a different offer
//! must not reuse. If the cluster member that sent an offer dies before the response arrives, the
//! member that takes the call over must repeat that offer unchanged.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// An unanswered offer. The number is a CSeq: of the peer's request in `Theirs` and
/// `OursInResponse`, of ours in `Ours` and `TheirsInResponse`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingOffer {
    /// The peer's offer in its INVITE, UPDATE or PRACK.
    Theirs(u32),
    /// Our offer in a reliable response to the peer's INVITE. The PRACK or ACK carries the answer.
    OursInResponse(u32),
    /// Our offer in our INVITE or UPDATE.
    Ours(u32),
    /// The peer's offer in a response to our INVITE. Our PRACK or ACK carries the answer.
    TheirsInResponse(u32),
}

/// Whether the offer/answer state allows a request from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferAdmission {
    /// Process the request.
    Take,
    /// It crosses our own offer: respond 491.
    Glare,
    /// The peer's previous offer is still unanswered: respond 500 with Retry-After.
    Busy,
}

/// The offer/answer state of one dialog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Negotiation {
    /// The unanswered offer, if any.
    open: Option<PendingOffer>,
    /// The CSeq of the latest INVITE of the peer whose offer/answer exchange is complete. Later
    /// reliable provisional responses and the 2xx to that INVITE carry no SDP.
    done: Option<u32>,
    /// Whether any offer/answer exchange has completed in this dialog.
    agreed: bool,
    /// The SDP that we last sent, if it differs from the agreed one.
    sent: Bytes,
    /// The outcome of `sent` is unknown because the cluster member that offered it died.
    unsettled: bool,
}

impl Negotiation {
    /// The pending offer, if any.
    #[must_use]
    pub fn open(&self) -> Option<PendingOffer> {
        self.open
    }

    /// The SDP that we last sent; empty if it is the agreed one.
    #[must_use]
    pub fn sent(&self) -> &Bytes {
        &self.sent
    }

    /// Records SDP that is about to be sent.
    pub fn sends(&mut self, sdp: &Bytes, agreed_sdp: &Bytes) {
        self.unsettled = false;
        self.sent = if sdp == agreed_sdp {
            Bytes::new()
        } else {
            sdp.clone()
        };
    }

    /// Marks the last sent SDP as agreed, and returns it if it differs from the previous one.
    pub(crate) fn settle_sent(&mut self) -> Option<Bytes> {
        self.unsettled = false;
        if self.sent.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut self.sent))
    }

    /// Decides whether an INVITE, or another request with SDP, may be processed.
    #[must_use]
    pub fn admits(&self) -> OfferAdmission {
        match self.open {
            None => OfferAdmission::Take,
            // RFC 3311 5.2, RFC 3261 14.2.
            Some(PendingOffer::Ours(_) | PendingOffer::OursInResponse(_)) => OfferAdmission::Glare,
            Some(PendingOffer::Theirs(_) | PendingOffer::TheirsInResponse(_)) => {
                OfferAdmission::Busy
            }
        }
    }

    /// Whether we may send an offer. In an early dialog this needs a completed exchange (RFC 3311
    /// 5.1).
    #[must_use]
    pub fn may_offer(&self, confirmed: bool) -> bool {
        self.open.is_none() && (confirmed || self.agreed)
    }

    /// Records an offer in the peer's request.
    pub(crate) fn on_their_offer(&mut self, cseq: u32) {
        self.open = Some(PendingOffer::Theirs(cseq));
    }

    /// Records SDP (an answer or an offer) in our reliable 1xx or 2xx to the INVITE `cseq`. Returns
    /// false if the SDP must be omitted because it was already sent.
    pub(crate) fn on_our_response(&mut self, cseq: u32) -> bool {
        // An INVITE has only one offer/answer exchange (RFC 3261 13.2.1), so only our first SDP
        // counts, whether it was an answer or an offer.
        if self.has_answered(cseq) {
            return false;
        }

        if self.open == Some(PendingOffer::Theirs(cseq)) {
            self.close(Some(cseq));
        } else {
            self.open = Some(PendingOffer::OursInResponse(cseq));
        }
        true
    }

    /// Whether we have sent SDP in a reliable response to the peer's INVITE `cseq`. Despite the
    /// name, that SDP may have been an offer.
    #[must_use]
    pub(crate) fn has_answered(&self, cseq: u32) -> bool {
        self.done == Some(cseq) || self.open == Some(PendingOffer::OursInResponse(cseq))
    }

    /// Records our answer in the 2xx to a non-INVITE request.
    pub(crate) fn on_our_answer(&mut self, cseq: u32) {
        if self.open == Some(PendingOffer::Theirs(cseq)) {
            self.close(None);
        }
    }

    /// Discards an unanswered offer in the peer's request `cseq`, which has completed or timed out.
    pub(crate) fn on_their_request_done(&mut self, cseq: u32) {
        if self.open == Some(PendingOffer::Theirs(cseq)) {
            self.open = None;
        }
    }

    /// Handles the ACK or PRACK for our response to the INVITE `cseq`. Returns true if that
    /// response carried an offer. The exchange then counts as complete, even if the peer omitted
    /// the answer (RFC 3261 13.2.1).
    pub(crate) fn on_their_ack(&mut self, cseq: u32) -> bool {
        let carried_offer = self.open == Some(PendingOffer::OursInResponse(cseq));
        if carried_offer {
            self.close(Some(cseq));
        }
        carried_offer
    }

    /// Discards our offer in a response that will not be acknowledged.
    pub(crate) fn on_our_response_lost(&mut self, cseq: u32) {
        if self.open == Some(PendingOffer::OursInResponse(cseq)) {
            self.open = None;
        }
    }

    /// Records an offer in our request.
    pub(crate) fn on_our_offer(&mut self, cseq: u32) {
        self.open = Some(PendingOffer::Ours(cseq));
    }

    /// Closes the offer in our request `cseq`.
    pub(crate) fn on_our_request_done(&mut self, cseq: u32, was_answered: bool) {
        if self.open == Some(PendingOffer::Ours(cseq)) {
            self.open = None;
            self.agreed |= was_answered;
        }
    }

    /// Abandons the exchange in our own request, as a member does that has taken the call over.
    pub(crate) fn forget_ours(&mut self) {
        if matches!(
            self.open,
            Some(PendingOffer::Ours(_) | PendingOffer::TheirsInResponse(_))
        ) {
            self.open = None;
            self.unsettled = !self.sent.is_empty();
        }
    }

    /// An offer with unknown outcome, which must be re-sent byte for byte. The peer may or may not
    /// have received it. Different SDP would violate RFC 3264 8 in one of those cases: with the
    /// same version if the peer has the offer, and with the next version if it does not.
    #[must_use]
    pub fn unsettled(&self) -> Option<&Bytes> {
        self.unsettled.then_some(&self.sent)
    }

    /// Records an offer in a response to our offerless INVITE `cseq`.
    pub(crate) fn on_offer_in_response(&mut self, cseq: u32) {
        self.open = Some(PendingOffer::TheirsInResponse(cseq));
    }

    /// Completes the exchange if our PRACK or ACK for the INVITE `cseq` must carry an answer, and
    /// returns whether it must.
    pub(crate) fn on_our_ack(&mut self, cseq: u32) -> bool {
        let needs_answer = self.open == Some(PendingOffer::TheirsInResponse(cseq));
        if needs_answer {
            self.close(None);
        }
        needs_answer
    }

    /// Completes the pending exchange. `invite_cseq` is that of the peer's INVITE, if the exchange
    /// belonged to one.
    fn close(&mut self, invite_cseq: Option<u32>) {
        self.open = None;
        self.agreed = true;
        self.done = invite_cseq.or(self.done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> Negotiation {
        Negotiation::default()
    }

    // The six patterns of RFC 6337 2.1, and what each rejects while its offer is pending.
    #[test]
    fn all_six_offer_answer_patterns_complete() {
        // 1: INVITE, 2xx. 3: INVITE, reliable 1xx; the 2xx then adds nothing.
        let mut negotiation = fresh();
        negotiation.on_their_offer(1);
        assert_eq!(negotiation.admits(), OfferAdmission::Busy);
        assert!(negotiation.on_our_response(1));
        assert_eq!(
            (negotiation.open(), negotiation.admits()),
            (None, OfferAdmission::Take)
        );
        assert!(!negotiation.on_our_response(1));
        // 2: 2xx, ACK. 4: reliable 1xx, PRACK.
        let mut two = fresh();
        assert!(two.on_our_response(1));
        assert_eq!(two.admits(), OfferAdmission::Glare);
        assert!(!two.may_offer(true));
        assert!(!two.on_their_ack(2), "another INVITE");
        assert!(two.on_their_ack(1));
        assert!(two.may_offer(false));
        assert!(!two.on_our_response(1));
        // 5: PRACK, its 2xx. 6: UPDATE, its 2xx.
        let mut five = fresh();
        five.on_their_offer(2);
        five.on_our_answer(3);
        assert_eq!(five.open(), Some(PendingOffer::Theirs(2)));
        five.on_our_answer(2);
        assert_eq!(five.open(), None);
        let mut six = fresh();
        six.on_our_offer(7);
        assert_eq!(six.admits(), OfferAdmission::Glare);
        six.on_our_request_done(6, true);
        assert!(!six.may_offer(true));
        six.on_our_request_done(7, true);
        assert!(six.may_offer(false));
    }

    #[test]
    fn rejected_offer_establishes_no_session() {
        let mut theirs = fresh();
        theirs.on_their_offer(1);
        theirs.on_their_request_done(1);
        assert!(theirs.may_offer(true) && !theirs.may_offer(false));
        let mut ours = fresh();
        ours.on_our_offer(1);
        ours.on_our_request_done(1, false);
        assert!(ours.may_offer(true) && !ours.may_offer(false));
        let mut lost = fresh();
        lost.on_our_response(1);
        lost.on_our_response_lost(1);
        assert_eq!(lost.open(), None);
    }

    #[test]
    fn offer_in_response_is_answered_in_ack() {
        let mut theirs = fresh();
        theirs.on_offer_in_response(4);
        assert_eq!(theirs.admits(), OfferAdmission::Busy);
        assert!(!theirs.on_our_ack(3));
        assert!(theirs.on_our_ack(4));
        assert!(!theirs.on_our_ack(4), "once");
        assert!(theirs.may_offer(false));
    }

    #[test]
    fn sent_sdp_is_kept_only_until_agreed() {
        let (old, new) = (Bytes::from_static(b"old"), Bytes::from_static(b"new"));
        let mut negotiation = fresh();
        negotiation.sends(&new, &old);
        assert_eq!(negotiation.sent(), &new);
        assert_eq!(negotiation.unsettled(), None, "it may have been rejected");
        negotiation.on_our_offer(1);
        negotiation.forget_ours();
        assert_eq!(negotiation.unsettled(), Some(&new));
        assert_eq!(negotiation.settle_sent(), Some(new));
        negotiation.sends(&old, &old);
        assert_eq!(negotiation.settle_sent(), None);
    }
}
