//! Handles the peer's requests: absorbs retransmissions, rejects what is not allowed and passes the
//! rest to the application (RFC 3261 8.2, 9.2, 12.2.2, 13.3, 14.2, 15.1.2).
//!
//! The checks run in a fixed order. A request first goes to its transaction, if it has one. ACK and
//! CANCEL have their own rules. Any other request must match the dialog, find the leg still up and
//! have a new CSeq, with exceptions for BYE and for REFER subscriptions. The leg itself responds to
//! BYE, to most PRACKs and to subscription refreshes. The application gets the remaining requests,
//! if the offer/answer state admits them.
//!
//! The [`Class`] of a response determines whether it waits at the [gate](crate::effect) until the
//! call's state is replicated. An `End` waits if the call has replicas. A `Refusal`, which may even
//! be a 200, does not. The 200 to a BYE that ends a confirmed dialog is an `Answer`, which always
//! waits.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::time::Instant;

use super::client_transaction::branch_hash;
use super::notifier::Notifier;
use super::refer::is_other_package;
use super::reply::Reply;
use super::respond::Responder;
use super::rewrite::{response_vias, with_vias};
use super::server_transactions::server_key;
use crate::capabilities::ALLOW;
use crate::dialog::offer::OfferAdmission;
use crate::dialog::session_timer::{MIN_SE, is_too_small};
use crate::dialog::{CSeqOrder, DialogState, has_sdp, is_session_refresh};
use crate::effect::{Class, EndCause, Event};
use crate::header::{HeaderName, RAck};
use crate::message::Message;
use crate::method::Method;
use crate::screening::unsupported;
use crate::transaction::key::TransactionKey;

/// Handles one request, which arrived on `flow` at `now`.
pub(super) struct RequestHandler<'a> {
    /// Whether our initial INVITE awaits its final response.
    pub(super) is_dialing: bool,
    /// Whether any INVITE of ours awaits its final response.
    pub(super) has_open_invite: bool,
    /// Whether a REFER of ours awaits its final response.
    pub(super) has_open_refer: bool,
    /// Builds the responses, and gives access to the leg's state.
    pub(super) responder: Responder<'a>,
    pub(super) flow: &'a Flow,
    pub(super) now: Instant,
}

/// What remains for the leg to do after a request.
#[expect(
    clippy::large_enum_variant,
    reason = "it is only returned, and never stored"
)]
pub(super) enum Handled {
    /// Nothing remains to be done.
    Done,
    /// A transaction consumed the request, and may have terminated.
    Absorbed,
    /// The request is a BYE or CANCEL that ends the leg.
    EndsLeg { cause: EndCause, request: Message },
}

impl RequestHandler<'_> {
    pub(super) fn handle(mut self, request: Message) -> Handled {
        let key = self.transaction_key(&request);
        if self.absorb_retransmission(&request, &key) {
            return Handled::Absorbed;
        }

        match request.method() {
            Method::Ack => {
                self.on_ack(&request);
                Handled::Done
            }
            Method::Cancel => self.on_cancel(request, &key),
            _ => self.on_dialog_request(request),
        }
    }

    /// The key of the request's server transaction.
    fn transaction_key(&self, request: &Message) -> TransactionKey {
        let mut key = server_key(request);

        // A UA behind NAT may change its Via's sent-by between an INVITE and its ACK or CANCEL.
        let dialog = &self.responder.dialog;
        if matches!(request.method(), Method::Ack | Method::Cancel)
            && self.flow.remote == dialog.flow.remote
            && request.call_id() == dialog.call_id
        {
            self.responder
                .servers
                .adopt_sent_by(&mut key, request.cseq_number());
        }
        key
    }

    /// Checks a request without a transaction against the dialog, the leg's end and the CSeq order.
    fn on_dialog_request(&mut self, request: Message) -> Handled {
        let end_cause = self.responder.lifecycle.end_cause();
        let is_bye = *request.method() == Method::Bye;

        if end_cause.is_none() && self.is_from_unknown_fork(&request) {
            return Handled::Done; // no response, so the peer retransmits it
        }
        if !self.responder.dialog.matches(&request) {
            self.respond_statelessly(&request, 481, Class::Refusal);
            return Handled::Done;
        }

        // The BYEs crossed, or another cluster member has already accepted this one. The 200 waits
        // until the end is replicated, because a member that takes the call over must know that it
        // is over.
        if is_bye && matches!(end_cause, Some(EndCause::OwnBye | EndCause::PeerBye)) {
            self.respond_statelessly(&request, 200, Class::End);
            return Handled::Done;
        }
        if end_cause.is_some() && !self.outlives_bye(&request) {
            self.respond_statelessly(&request, 481, Class::End);
            return Handled::Done;
        }

        // A BYE is accepted whatever its CSeq. Otherwise an eavesdropper could send a request with
        // a very high CSeq, after which the real peer could not hang up.
        if !is_bye && self.responder.dialog.order(&request) == CSeqOrder::Stale {
            if self.absorb_duplicate(&request) {
                return Handled::Absorbed;
            }
            self.respond_statelessly(&request, 500, Class::Refusal); // RFC 3261 12.2.2
            return Handled::Done;
        }

        self.on_new_request(request)
    }

    /// Whether a request may belong to a REFER subscription, which a BYE does not end.
    fn outlives_bye(&self, request: &Message) -> bool {
        let subscribed = self.has_open_refer || self.responder.subscriptions.has_referrals();
        let is_event = matches!(request.method(), Method::Notify | Method::Subscribe);
        subscribed && is_event && !is_other_package(request)
    }

    /// Responds without a transaction.
    fn respond_statelessly(&mut self, request: &Message, status: u16, class: Class) {
        self.responder
            .respond_statelessly(request, self.flow, status, class);
    }

    /// Rejects a request in a new transaction, which consumes its CSeq.
    fn reject(&mut self, request: Message, reply: &Reply) {
        self.responder.reject(request, self.flow, self.now, reply);
    }

    /// Starts a transaction and responds without involving the application.
    fn auto_respond(&mut self, request: Message, reply: &Reply) {
        let id = self.responder.begin(request, self.flow, self.now);
        self.responder.auto_respond(id, reply);
    }

    /// Whether the request may come from a fork of our pending INVITE, and has overtaken the
    /// response that creates that fork's dialog. Both messages will be retransmitted, the response
    /// first. A 481 would end a call that was just answered.
    fn is_from_unknown_fork(&self, request: &Message) -> bool {
        let has_our_tag = request.to_tag() == Some(&self.responder.dialog.local_tag);
        let is_other_dialog = request.from_tag() != Some(&self.responder.dialog.remote_tag);
        has_our_tag && is_other_dialog && self.is_dialing
    }

    /// Handles a retransmission or the ACK for a non-2xx response. Returns whether a transaction
    /// consumed it.
    fn absorb_retransmission(&mut self, request: &Message, key: &TransactionKey) -> bool {
        let unacked_2xx = self
            .responder
            .lifecycle
            .up()
            .and_then(|up| up.unacked.response());
        self.responder.servers.absorb_retransmission(
            request,
            key,
            self.flow,
            unacked_2xx,
            self.now,
            self.responder.out,
        )
    }

    /// Handles a request that the peer re-sent with a new branch after failing over to another
    /// server (RFC 3263 4.3). Within a dialog, the CSeq identifies it. It is not executed again,
    /// and the original's responses are redirected to the new branch. Returns false for any other
    /// request.
    fn absorb_duplicate(&mut self, request: &Message) -> bool {
        if !self.responder.servers.has_same_cseq(request) {
            return false;
        }
        let Some(vias) = response_vias(request, self.flow) else {
            return false;
        };

        let rewrite = |response: &Bytes| with_vias(response, &vias);
        self.responder.servers.rebind(request, rewrite);
        if let Some(up) = self.responder.lifecycle.up_mut() {
            up.unacked.rewrite(request.cseq_number(), rewrite);
        }
        self.responder.out.mark_changed();

        self.absorb_retransmission(request, &server_key(request))
    }

    /// Handles an in-order request of the dialog.
    fn on_new_request(&mut self, request: Message) -> Handled {
        if let Err(rejection) = self.screen(&request) {
            self.reject(request, &rejection);
            return Handled::Done;
        }

        let is_call = !self.responder.subscriptions.is_standalone();
        // The application of a call may opt to handle event packages other than `refer` itself.
        let forwards_events = is_call && self.responder.subscriptions.forwards_events();

        match request.method() {
            Method::Subscribe | Method::Notify if forwards_events && is_other_package(&request) => {
                self.pass_to_app(request);
            }
            Method::Subscribe => self.on_subscribe(request),
            Method::Bye if is_call => return self.on_bye(request),
            Method::Prack if is_call => self.on_prack(request),
            _ => match self.admit(&request) {
                Ok(()) => self.pass_to_app(request),
                Err(rejection) => self.reject(request, &rejection),
            },
        }
        Handled::Done
    }

    /// Rejects unsupported extensions and too short a session interval.
    fn screen(&self, request: &Message) -> Result<(), Reply> {
        // An extension that the peer already required at call setup (`has_required`) is handled by
        // the application, and is not rejected.
        if let Some(unknown) = unsupported(request)
            && !self.responder.dialog.has_required(&unknown)
        {
            return Err(Reply::new(420).header("Unsupported", &unknown)); // RFC 3261 8.2.2.3
        }
        if is_session_refresh(request.method()) && is_too_small(request) {
            return Err(Reply::new(422).header("Min-SE", &MIN_SE.to_string())); // RFC 4028 9
        }
        Ok(())
    }

    /// Decides whether the application gets a request.
    fn admit(&mut self, request: &Message) -> Result<(), Reply> {
        let subscriptions = &mut self.responder.subscriptions;
        match request.method() {
            _ if subscriptions.is_standalone() => Notifier::admit(request),
            Method::Invite | Method::Update => self.admit_offer(request),
            Method::Info | Method::Options | Method::Message => Ok(()),
            Method::Refer => subscriptions.admit_refer(request),
            Method::Notify => subscriptions.on_notify(request, self.has_open_refer),
            _ => Err(Reply::new(405).header("Allow", ALLOW)),
        }
    }

    /// Checks an INVITE or UPDATE against pending transactions and offers.
    fn admit_offer(&self, request: &Message) -> Result<(), Reply> {
        let method = request.method();
        let is_invite = *method == Method::Invite;

        let admission = if is_invite && (self.has_open_invite || self.is_dialing) {
            // The peer's INVITE crosses ours (RFC 3261 14.2). That includes an initial INVITE that
            // the ring timeout has cancelled, until it has a final response.
            OfferAdmission::Glare
        } else if self.responder.servers.has_open(method) {
            // Only one may be pending at a time (RFC 3261 14.2, RFC 3311 5.2).
            OfferAdmission::Busy
        } else if is_invite || has_sdp(request) {
            self.responder.negotiation.admits()
        } else {
            OfferAdmission::Take
        };

        match admission {
            OfferAdmission::Take => Ok(()),
            OfferAdmission::Glare => Err(Reply::new(491)),
            OfferAdmission::Busy => Err(busy_reply(request)),
        }
    }

    /// Applies an admitted request to the dialog and passes it to the application.
    fn pass_to_app(&mut self, request: Message) {
        let responder = &mut self.responder;
        let method = request.method();

        responder.dialog.on_request(&request, self.flow);
        if is_session_refresh(method) {
            responder.dialog.set_contact(self.flow); // only these refresh our target
        }
        responder.out.mark_changed();

        // A peer sends a re-INVITE only after it has received our last 2xx (RFC 3261 14.1).
        if *method == Method::Invite
            && let Some(up) = responder.lifecycle.up_mut()
        {
            up.unacked.on_session_confirmed();
        }
        if is_session_refresh(method) && has_sdp(&request) {
            responder.negotiation.on_their_offer(request.cseq_number());
        }

        if responder.lifecycle.is_ended() && !responder.subscriptions.forwards_events() {
            // This application expects no events from a leg that has ended.
            return self.auto_respond(request, &Reply::new(200));
        }
        responder.deliver(request, self.flow, self.now);
    }

    /// Refreshes or ends a REFER subscription or the leg's own subscription.
    fn on_subscribe(&mut self, request: Message) {
        let responder = &mut self.responder;
        let reply = match responder
            .subscriptions
            .refresh(&request, self.now, responder.out)
        {
            Ok(seconds) => Reply::new(200).header("Expires", &seconds.to_string()),
            Err(rejection) => return self.reject(request, &rejection),
        };

        responder.dialog.on_request(&request, self.flow);
        responder.out.mark_changed();
        if !responder.subscriptions.is_standalone() {
            return self.auto_respond(request, &reply);
        }

        responder.dialog.set_contact(self.flow);
        let id = responder.begin(request, self.flow, self.now);
        // Cannot fail or end the leg: the request is pending and the reply is a minimal 2xx.
        let _ = responder.respond(id, &reply);
    }

    /// Responds 2xx to a PRACK that matches a sent response, and otherwise 481 (RFC 3262 3).
    fn on_prack(&mut self, request: Message) {
        let Some(Ok(rack)) = request.header(HeaderName::RAck).map(RAck::parse) else {
            return self.reject(request, &Reply::new(400));
        };

        let responder = &mut self.responder;
        if !responder.provisionals.acknowledge(&rack) {
            return self.reject(request, &Reply::new(481));
        }

        responder.dialog.on_request(&request, self.flow);
        responder.out.mark_changed();

        let completes_offer = responder.negotiation.on_their_ack(rack.cseq.number);
        if completes_offer && has_sdp(&request) {
            responder.dialog.take_remote_session(&request);
            let message = request.clone();
            responder.out.report(Event::SdpChanged { message });
        }

        if completes_offer || !has_sdp(&request) {
            self.auto_respond(request, &Reply::new(200));
        } else if responder.negotiation.admits() == OfferAdmission::Take {
            // The PRACK carries a new offer, which our 2xx answers (RFC 3262 5).
            responder.negotiation.on_their_offer(request.cseq_number());
            responder.deliver(request, self.flow, self.now);
        } else {
            let rejection = busy_reply(&request);
            self.reject(request, &rejection);
        }

        self.responder.provisionals.advance(self.responder.out);
        self.responder.queue_held_2xx();
    }

    /// Responds to a BYE, and with 487 to the pending requests (RFC 3261 15.1.2).
    fn on_bye(&mut self, bye: Message) -> Handled {
        self.responder.dialog.on_request(&bye, self.flow);
        self.responder.auto_respond_all(&Reply::new(487));
        self.auto_respond(bye.clone(), &Reply::new(200));
        Handled::EndsLeg {
            cause: EndCause::PeerBye,
            request: bye,
        }
    }

    /// Responds to a CANCEL, and with 487 to its INVITE if still pending (RFC 3261 9.2).
    fn on_cancel(&mut self, cancel: Message, key: &TransactionKey) -> Handled {
        let invite_key = key.cancelled_invite();
        let Some(id) = invite_key
            .as_ref()
            .and_then(|key| self.responder.servers.id_of(key))
        else {
            self.respond_statelessly(&cancel, 481, Class::Refusal);
            return Handled::Done;
        };

        let is_open = invite_key.is_some_and(|key| self.responder.servers.is_open(&key));
        let ends_leg = is_open && self.responder.dialog.stage == DialogState::Early;
        // If the call is replicated, the 200 to a CANCEL that ends the leg waits for the replicas,
        // because a member that takes the call over must know that it was cancelled.
        let class = if ends_leg { Class::End } else { Class::Refusal };
        self.respond_statelessly(&cancel, 200, class);

        if !is_open {
            return Handled::Done;
        }

        self.responder.auto_respond(id, &Reply::new(487));
        if ends_leg {
            return Handled::EndsLeg {
                cause: EndCause::Cancelled,
                request: cancel,
            };
        }

        self.responder.out.report(Event::Cancelled(id));
        Handled::Done
    }

    /// Handles the ACK for our 2xx. Any other ACK is ignored.
    fn on_ack(&mut self, ack: &Message) {
        let responder = &mut self.responder;
        let cseq = ack.cseq_number();

        // The ACK for a 2xx has the INVITE's CSeq and no transaction (RFC 3261 13.3.1.4).
        if let Some(up) = responder.lifecycle.up_mut()
            && up.unacked.has_cseq(cseq)
            && responder.dialog.matches(ack)
        {
            up.unacked.on_ack();
            responder.dialog.take_remote_session(ack);
            responder.negotiation.on_their_ack(cseq);
            responder.out.mark_changed();

            let message = ack.clone();
            responder.out.report(Event::Ack { message });
        }
    }
}

/// The 500 for an offer while another is pending. Retry-After is random from 0 to 10 s (RFC 3261
/// 14.2), derived from the peer's branch.
fn busy_reply(request: &Message) -> Reply {
    let pause = branch_hash(request.branch().unwrap_or_default()) % 11;
    Reply::new(500).header("Retry-After", &pause.to_string())
}
