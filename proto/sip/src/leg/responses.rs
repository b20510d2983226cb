//! Applies the responses to our requests to the dialog and its offer/answer state (RFC 3261 12.1.2,
//! 12.2.1, 13.2.1, 13.2.2, 14.1; RFC 3262 4, 5).
//!
//! A provisional response may create the early dialog, and a reliable one needs a PRACK. A 2xx to
//! an INVITE or UPDATE sets the remote target, completes the offer/answer exchange and restarts the
//! session timer. The handler only updates state. The leg then builds the ACK and dispatches the
//! request's outcome.
//!
//! The `Dial` purpose marks the initial INVITE of an outgoing leg.

use callring_base::time::Instant;

use super::client_transaction::{ClientTx, RequestPurpose};
use super::client_transactions::ClientTransactions;
use super::dialler::DialState;
use super::lifecycle::ActiveState;
use super::outbox::Outbox;
use super::remote_target_dns::{TargetLookup, target_on_other_transport};
use crate::dialog::offer::{Negotiation, PendingOffer};
use crate::dialog::origin::same_except_origin;
use crate::dialog::{Dialog, DialogState, has_sdp, is_session_refresh};
use crate::effect::{ClientRequestId, Event};
use crate::header::{HeaderName, rseq};
use crate::message::Message;
use crate::method::Method;

/// Borrows the fields of a leg that are needed to handle a response in the client transaction `id`.
pub(super) struct ResponseHandler<'a> {
    pub(super) id: ClientRequestId,
    pub(super) dialog: &'a mut Dialog,
    pub(super) clients: &'a mut ClientTransactions,
    pub(super) negotiation: &'a mut Negotiation,
    pub(super) target_lookup: &'a mut TargetLookup,
    /// The state of the initial INVITE; `None` for an incoming leg.
    pub(super) dialing: Option<&'a mut DialState>,
    /// The state that exists only while the leg is up; `None` once it has ended.
    pub(super) up: Option<&'a mut ActiveState>,
    pub(super) out: &'a mut Outbox,
}

/// When the leg must build the ACK for a final response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AckTiming {
    /// The response is not a 2xx to an INVITE. A transaction acknowledges a rejection itself.
    Never,
    Now,
    /// The ACK is recorded as due, and waits for an SDP answer or for another flow.
    Deferred,
}

impl ResponseHandler<'_> {
    fn client(&self) -> Option<&ClientTx> {
        self.clients.find(self.id)
    }

    /// Handles a provisional response other than 100 to our pending INVITE.
    pub(super) fn on_provisional(&mut self, response: &Message, now: Instant) {
        // The first tagged response to the initial INVITE creates the early dialog.
        let is_initial_invite = self.client().is_some_and(ClientTx::is_initial_invite);
        if is_initial_invite && !self.dialog.is_established() && response.to_tag().is_some() {
            self.dialog.establish(response);
            self.out.mark_changed();
        }

        let reliable = response.lists(HeaderName::Require, "100rel");
        let cseq = response.cseq_number();
        if reliable && let Some(rseq) = response.header(HeaderName::RSeq).and_then(rseq) {
            if !self.clients.try_accept_rseq(self.id, rseq) {
                return;
            }

            self.out.mark_changed();
            if let Some(up) = &mut self.up {
                up.pracks.schedule(rseq, cseq, now);
            }

            if has_sdp(response) {
                self.dialog.take_remote_session(response);
                if self.client().is_some_and(ClientTx::has_offer) {
                    self.on_answer(cseq);
                } else {
                    self.negotiation.on_offer_in_response(cseq);
                }
            }
        }

        // `mark` is the application's label for the request, or 0 if it has none.
        self.out.report(Event::Progress {
            mark: self.client().map_or(0, |client| client.label),
            message: response.clone(),
        });
    }

    /// Handles the first final response.
    pub(super) fn on_final(
        &mut self,
        method: &Method,
        response: &Message,
        now: Instant,
    ) -> AckTiming {
        let accepted = response.status().is_some_and(|status| status < 300);
        let purpose = self.client().map(|client| client.purpose);
        if accepted && purpose == Some(RequestPurpose::Dial) {
            self.on_initial_2xx(response);
        }

        let previous_sdp = self.dialog.session.remote.clone();
        if accepted && is_session_refresh(method) && !self.clients.is_superseded(self.id) {
            self.dialog.on_accepted(response);
            self.on_sdp_in_2xx(response);
            self.on_session_refreshed(response, now);
        }

        // The application does not see the leg's own target and session refreshes, but it must
        // learn of changed SDP.
        let is_refresh = purpose == Some(RequestPurpose::Refresh);
        if is_refresh && !same_except_origin(&previous_sdp, &self.dialog.session.remote) {
            let message = response.clone();
            self.out.report(Event::SdpChanged { message });
        }
        if is_refresh && accepted && *method == Method::Update {
            // After a takeover by another cluster member, the ACK for our last INVITE may be lost.
            // The peer may be retransmitting its 2xx to the dead member, where it triggers no new
            // ACK.
            self.clients.retransmit_last_ack(self.out);
        }

        if !accepted || *method != Method::Invite {
            return AckTiming::Never;
        }
        if purpose == Some(RequestPurpose::Dial) {
            // The callee's Contact or Record-Route may name a host that must be resolved first.
            let dialled_host = self.dialing.as_ref().and_then(|dialing| dialing.host());
            self.target_lookup
                .request_if_new_host(self.dialog, &dialled_host.unwrap_or_default());
        }

        let offer = PendingOffer::TheirsInResponse(response.cseq_number());
        let needs_answer = self.negotiation.open() == Some(offer);
        let needs_other_flow =
            || target_on_other_transport(self.dialog).is_some() || self.target_lookup.is_pending();
        if needs_answer || needs_other_flow() {
            self.clients.mark_ack_due(self.id);
            return AckTiming::Deferred;
        }
        AckTiming::Now
    }

    /// Handles a 2xx to the initial INVITE (RFC 3261 13.2.2.4).
    fn on_initial_2xx(&mut self, response: &Message) {
        self.dialog.establish(response);
        self.dialog.stage = DialogState::Confirmed;
        if let Some(dialing) = &mut self.dialing {
            dialing.on_answered();
        }

        self.out.mark_changed();
        let is_cancelled = self.dialing.as_deref().is_some_and(DialState::is_cancelled);
        if is_cancelled && let Some(up) = &mut self.up {
            up.teardown.request_bye(); // the 2xx crossed our CANCEL (RFC 3261 9.1)
        }
    }

    /// Applies the 2xx to any INVITE or UPDATE of ours to the session timer (RFC 4028 7.2).
    fn on_session_refreshed(&mut self, response: &Message, now: Instant) {
        let (Some(up), Some(client)) = (&mut self.up, self.clients.find(self.id)) else {
            return;
        };
        if self.dialog.stage != DialogState::Confirmed {
            return;
        }

        up.refresher.on_2xx_received(client, response, now);

        // The outcome of a refresh in flight schedules the next one.
        let is_awaited_refresh = client.purpose == RequestPurpose::Refresh && !client.is_given_up();
        if !is_awaited_refresh && !self.clients.has_open_refresh() {
            up.refresher.replan();
        }
    }

    /// Handles the answer or offer in the 2xx to our INVITE or UPDATE.
    fn on_sdp_in_2xx(&mut self, response: &Message) {
        let cseq = response.cseq_number();
        let client = self.client();

        // If a reliable provisional response has completed the exchange, the 2xx does not start or
        // complete another (RFC 3261 13.2.1).
        let had_reliable = client
            .and_then(ClientTx::invite)
            .is_some_and(|invite| invite.rseq.is_some());
        if had_reliable && self.negotiation.open() != Some(PendingOffer::Ours(cseq)) {
            return;
        }

        if client.is_some_and(ClientTx::has_offer) {
            self.on_answer(cseq);
        } else if has_sdp(response) && client.is_some() && !had_reliable {
            self.negotiation.on_offer_in_response(cseq);
        }
    }

    /// Completes the exchange when the offer in our request is answered.
    fn on_answer(&mut self, cseq: u32) {
        // `true` means that the offer was answered.
        self.negotiation.on_our_request_done(cseq, true);
        if let Some(offer) = self.client().and_then(ClientTx::offer) {
            // The offer becomes the agreed local SDP (RFC 3264 8). Passing it as both the sent and
            // the agreed SDP clears the copy that `negotiation` has kept.
            self.negotiation.sends(&offer, &offer);
            self.dialog.session.local = offer;
        }
    }
}
