//! Versions our SDP, and holds the application's answer to an offer in a response until our PRACK
//! or ACK carries it (RFC 3261 13.2.1, 13.2.2.4; RFC 3262 5; RFC 3264 8).
//!
//! The application supplies SDP without tracking its `o=` version. [`version_sdp`] compares it with
//! the last SDP sent and increments the version if it differs. An offer in our request counts as
//! agreed only when it is answered, so a rejected one leaves the session as it was.

use bytes::Bytes;

use super::outbox::Outbox;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Session, with_next_version};

/// Sets the `o=` version of outgoing SDP and records it as sent (RFC 3264 8).
pub(super) fn version_sdp(negotiation: &mut Negotiation, session: &Session, body: &[u8]) -> Bytes {
    let agreed = &session.local;
    // `sent` is empty unless we have sent SDP that differs from the agreed one.
    let sent = negotiation.sent();
    let last = if sent.is_empty() { agreed } else { sent };

    let body = with_next_version(last, body);
    negotiation.sends(&body, agreed);
    body
}

/// Makes the last sent SDP the agreed one.
pub(super) fn commit_sdp(negotiation: &mut Negotiation, session: &mut Session) {
    if let Some(sent) = negotiation.settle_sent() {
        session.local = sent;
    }
}

/// The application's answer to an offer in a response.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldAnswer {
    /// The answer, until it is sent. Empty bytes mean that there is no answer.
    sdp: Option<Bytes>,
    /// Our ACK or PRACK waits for it.
    awaited: bool,
}

impl HeldAnswer {
    /// Restores the state. An answer given before the snapshot has been sent or is lost.
    pub(super) fn restore(awaited: bool) -> Self {
        Self { sdp: None, awaited }
    }

    /// Stores the application's answer, and ends the wait for it.
    pub(super) fn set(&mut self, sdp: Bytes, out: &mut Outbox) {
        self.sdp = Some(sdp);
        out.mark_changed_if(self.awaited);
        self.awaited = false;
    }

    /// Delays our ACK or PRACK until the application supplies the answer.
    pub(super) fn wait(&mut self, out: &mut Outbox) {
        self.awaited = true;
        out.mark_changed();
    }

    /// Stops waiting when the leg ends, and stores an empty answer so that no SDP is sent. The 2xx
    /// is still acknowledged, or the peer would retransmit it for 64*T1 (RFC 3261 13.3.1.4).
    pub(super) fn give_up(&mut self, out: &mut Outbox) {
        if self.awaited {
            self.set(Bytes::new(), out);
        }
    }

    /// Stops waiting without storing an answer. An ACK that needs one then carries the previous
    /// local SDP.
    pub(super) fn stop_waiting(&mut self) {
        self.awaited = false;
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.awaited
    }

    /// Whether no answer is held or awaited.
    pub(super) fn is_idle(&self) -> bool {
        self.sdp.is_none() && !self.awaited
    }

    /// Returns the SDP for our PRACK or ACK of the INVITE `cseq`, if an answer is owed. Defaults to
    /// the previous local SDP.
    pub(super) fn take(
        &mut self,
        cseq: u32,
        negotiation: &mut Negotiation,
        session: &mut Session,
    ) -> Option<Bytes> {
        let given = self.sdp.take();
        // `on_our_ack` is true if the response carried an offer, and then completes the exchange.
        if !negotiation.on_our_ack(cseq) {
            return None;
        }

        let answer = given.unwrap_or_else(|| session.local.clone());
        if answer.is_empty() {
            return None;
        }

        let answer = version_sdp(negotiation, session, &answer);
        commit_sdp(negotiation, session);
        Some(answer)
    }
}
