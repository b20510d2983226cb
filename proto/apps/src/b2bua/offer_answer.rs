//! Keeps the SDP of two bridged legs in sync (RFC 3264).
//!
//! A side can have stale SDP because it received an announcement's SDP, was answered early, or the
//! other side changed while ringing.
//!
//! | caller has the callee's SDP | callee has the caller's SDP | action |
//! |---|---|---|
//! | yes | yes | none |
//! | no | either | offer it to the caller, by UPDATE if supported, else by re-INVITE |
//! | yes | no | offer it to the callee in the same way |
//! | changed twice, or rejected | | request an offer from one side, and let the other answer it |
//!
//! While either side has an offer outstanding, nothing is sent.

use callring_sip::Method;
use callring_sip::dialog::origin::same_except_origin;
use serde::{Deserialize, Serialize};

use super::mark::NO_MARK;
use crate::media::relay_session::CallSide;

/// The maximum number of *one-sided* offers, which send one side's existing SDP to the other,
/// before a full renegotiation. They never converge with a UA that answers with new SDP each time,
/// such as new keys.
const OFFERS_MAX: u8 = 2;

/// The SDP state of one leg.
#[derive(Clone, Copy, Debug)]
pub(super) struct LegSdp<'a> {
    /// The SDP last received from this side.
    pub remote: &'a [u8],
    /// The SDP last sent to this side.
    pub local: &'a [u8],
    /// The method by which an offer can be sent to this side. `None` while an offer is outstanding.
    pub method: Option<&'a Method>,
}

/// The next action that brings both sides' SDP in sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SyncStep {
    /// Nothing to do: both are in sync, or no offer can be sent until a later event.
    Idle,
    /// Offer the other side's SDP to this side, with this method.
    Offer(CallSide, Method),
    /// Run a full offer/answer exchange between the two sides.
    Renegotiate,
}

/// The response to a one-sided offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferOutcome {
    Accepted,
    /// The offer can be repeated later or with another method.
    Retry,
    /// Any other failure. It leads to a full renegotiation.
    Rejected,
}

/// The progress of bringing two legs' SDP in sync.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SdpSync {
    /// The mark of our outstanding offer, or [`NO_MARK`] if there is none.
    pub mark: u32,
    /// The number of offers sent since a UA last changed the session.
    offers: u8,
    /// Whether the attempts are exhausted. Both sides then keep their current SDP.
    is_exhausted: bool,
}

impl SdpSync {
    /// Resets the attempts after a UA has requested a change, because they may succeed this time.
    pub(super) fn reset(&mut self) {
        self.offers = 0;
        self.is_exhausted = false;
    }

    /// Returns the next action.
    pub(super) fn step(&self, caller: LegSdp<'_>, callee: LegSdp<'_>) -> SyncStep {
        let is_stale = |leg: LegSdp<'_>, other: LegSdp<'_>| {
            !other.remote.is_empty() && !same_except_origin(leg.local, other.remote)
        };
        let (side, stale, other) = if is_stale(caller, callee) {
            (CallSide::Caller, caller, callee)
        } else if is_stale(callee, caller) {
            (CallSide::Callee, callee, caller)
        } else {
            return SyncStep::Idle;
        };

        let (Some(method), Some(_)) = (stale.method, other.method) else {
            return SyncStep::Idle;
        };

        if self.is_exhausted || self.mark != NO_MARK {
            SyncStep::Idle
        } else if self.offers >= OFFERS_MAX {
            SyncStep::Renegotiate
        } else {
            SyncStep::Offer(side, method.clone())
        }
    }

    /// Records that an offer was sent in the request with this mark.
    pub(super) fn on_offer_sent(&mut self, mark: u32) {
        self.mark = mark;
        self.offers = self.offers.saturating_add(1);
    }

    /// Records the response to that offer.
    pub(super) fn on_response(&mut self, outcome: OfferOutcome) {
        self.mark = NO_MARK;
        if outcome == OfferOutcome::Rejected {
            self.offers = OFFERS_MAX;
        }
    }

    /// Records that a full renegotiation has started. No attempt follows it.
    pub(super) fn on_renegotiation(&mut self) {
        self.is_exhausted = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sdp(port: u16) -> Vec<u8> {
        format!("v=0\r\no=- 7 1 IN IP4 h\r\ns=-\r\nm=audio {port}\r\n").into()
    }

    fn side<'a>(remote: &'a [u8], local: &'a [u8], method: Option<&'a Method>) -> LegSdp<'a> {
        LegSdp {
            remote,
            local,
            method,
        }
    }

    // Covers each row of the table in the module documentation.
    #[test]
    fn side_with_stale_sdp_gets_an_offer() {
        let (old, new) = (sdp(1), sdp(2));
        let (update, invite) = (&Method::Update, &Method::Invite);
        let fresh = SdpSync::default();
        let step = |sync: &SdpSync, caller, callee, by: [Option<&Method>; 2]| {
            let (from_callee, from_caller): (&[u8], &[u8]) = (caller, callee);
            let caller = side(&new, from_callee, by[0]);
            sync.step(caller, side(&new, from_caller, by[1]))
        };
        let both = [Some(update), Some(invite)];
        assert_eq!(step(&fresh, &new, &new, both), SyncStep::Idle);
        let caller = SyncStep::Offer(CallSide::Caller, Method::Update);
        assert_eq!(step(&fresh, &old, &new, both), caller);
        assert_eq!(step(&fresh, &old, &old, both), caller);
        let callee = SyncStep::Offer(CallSide::Callee, Method::Invite);
        assert_eq!(step(&fresh, &new, &old, both), callee);
        for busy in [[None, Some(invite)], [Some(invite), None]] {
            let next = step(&fresh, &old, &new, busy);
            assert_eq!(next, SyncStep::Idle, "a UA's offer is outstanding");
        }
        let mut sync = fresh.clone();
        for mark in 1..=u32::from(OFFERS_MAX) {
            sync.on_offer_sent(mark);
            let next = step(&sync, &old, &new, both);
            assert_eq!(next, SyncStep::Idle, "our offer is outstanding");
            sync.on_response(OfferOutcome::Accepted);
        }
        assert_eq!(step(&sync, &old, &new, both), SyncStep::Renegotiate);
        sync.on_renegotiation();
        assert_eq!(step(&sync, &old, &new, both), SyncStep::Idle);
        sync.reset();
        assert_eq!(step(&sync, &old, &new, both), caller);
        sync.on_offer_sent(9);
        sync.on_response(OfferOutcome::Rejected);
        let next = step(&sync, &old, &new, both);
        assert_eq!(next, SyncStep::Renegotiate, "the offer was rejected");
        let silent = side(b"", b"", Some(invite));
        assert_eq!(
            fresh.step(silent, silent),
            SyncStep::Idle,
            "there is no SDP"
        );
    }
}
