//! Builds responses to the peer's requests and passes them to their server transactions (RFC 3261
//! 8.2.6, 12.1.1, 13.3.1, 14.2).
//!
//! A response takes two steps. [`Responder::respond`] builds it, applies its effect on the dialog
//! and the offer/answer state, and queues it for the [gate](crate::effect), so that this state can
//! be replicated first. [`Responder::emit_final`] sends it once the gate releases it, and only then
//! starts the wait for the ACK, the session timer and any subscription.
//!
//! A final response's [`Class`] determines whether it waits for replication. An `Answer` always
//! does, because the dialog's state depends on it. An `End` waits only if the call has replicas: it
//! ends an unanswered call, or responds on a leg that has already ended. A `Refusal` leaves no
//! state that must survive a failover, and waits only behind earlier messages.
//!
//! A 2xx to an INVITE may be *held* before the first step, until a reliable provisional response
//! with SDP has its PRACK (RFC 3262 3).

use std::borrow::Cow;

use bytes::Bytes;

use super::client_transaction::branch_hash;
use super::error::CallError;
use super::lifecycle::Lifecycle;
use super::notify::Subscriptions;
use super::offers::{commit_sdp, version_sdp};
use super::outbox::Outbox;
use super::provisional::{HeldSuccess, Provisionals};
use super::reply::{Reliability, Reply, ResponseContext, write_reply};
use super::server_transactions::{ServerTransactions, reply_flow};
use crate::dialog::body::{map_sdp, strip_sdp};
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState, has_sdp, is_session_refresh};
use crate::effect::{Class, EndCause, Event, OutgoingKind, RequestId};
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;
use callring_base::time::Instant;

const SDP: &str = "application/sdp";

/// Borrows the fields of a leg that are needed to respond to a request.
pub(super) struct Responder<'a> {
    pub(super) dialog: &'a mut Dialog,
    pub(super) lifecycle: &'a mut Lifecycle,
    /// The final status of the initial request.
    pub(super) status: &'a mut Option<u16>,
    pub(super) servers: &'a mut ServerTransactions,
    pub(super) provisionals: &'a mut Provisionals,
    pub(super) negotiation: &'a mut Negotiation,
    pub(super) subscriptions: &'a mut Subscriptions,
    pub(super) out: &'a mut Outbox,
}

impl Responder<'_> {
    /// Starts a server transaction for a request.
    pub(super) fn begin(&mut self, request: Message, flow: &Flow, now: Instant) -> RequestId {
        let initial = self.subscriptions.initial_method();
        self.servers.begin(request, flow, initial, now, self.out)
    }

    /// Starts the server transaction of the leg's initial request and passes the request to the
    /// application.
    pub(super) fn deliver_initial(&mut self, request: Message, flow: &Flow, now: Instant) {
        let message = request.clone();
        let id = self.begin(request, flow, now);
        self.out.report(Event::Request {
            id,
            message,
            initial: true,
        });
    }

    /// Starts a server transaction and passes its in-dialog request to the application.
    pub(super) fn deliver(&mut self, request: Message, flow: &Flow, now: Instant) {
        let message = request.clone();
        let id = self.begin(request, flow, now);
        self.out.report(Event::Request {
            id,
            message,
            initial: false,
        });
    }

    /// Rejects an in-dialog request in a new server transaction: its CSeq is consumed and
    /// retransmissions get the same response.
    pub(super) fn reject(&mut self, request: Message, flow: &Flow, now: Instant, reply: &Reply) {
        self.dialog.remote_seq = Some(request.cseq_number());
        self.out.mark_changed();
        let id = self.begin(request, flow, now);
        self.build_final(id, reply, Class::Refusal);
    }

    /// Responds without a transaction. A retransmission would produce the same response.
    pub(super) fn respond_statelessly(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        class: Class,
    ) {
        let builder = ResponseBuilder::new(request, status)
            .source(flow.remote)
            .to_tag(self.dialog.local_tag.as_str());
        if let Ok(bytes) = builder.build() {
            // The response may reveal state that is not replicated yet, such as the end of the
            // call, so it queues behind the outputs that wait at the gate.
            let kind = OutgoingKind::Stateless(Box::new(reply_flow(request, flow)), bytes);
            self.out.queue(class, kind);
        }
    }

    /// Sends a final response without involving the application.
    pub(super) fn auto_respond(&mut self, id: RequestId, reply: &Reply) {
        // The class determines how long the gate holds the response.
        let class = if self.dialog.stage == DialogState::Early {
            Class::End
        } else {
            Class::Answer
        };
        self.build_final(id, reply, class);
    }

    /// Sends the same final response to all pending requests.
    pub(super) fn auto_respond_all(&mut self, reply: &Reply) {
        let ids: Vec<RequestId> = self.servers.open().map(|open| open.id).collect();
        for id in ids {
            self.auto_respond(id, reply);
        }
    }

    /// Rejects the pending initial request with 480, and discards a held 2xx. Returns why the leg
    /// ends, if it does.
    pub(super) fn decline_initial(&mut self) -> Option<EndCause> {
        self.provisionals.drop_all_held();
        // `may_begin` selects the methods that create a dialog: INVITE and SUBSCRIBE.
        let id = self
            .servers
            .open()
            .find(|open| open.request.method().may_begin())?
            .id;

        let mut reply = Reply::new(480);
        reply.headers = self.lifecycle.up_mut()?.teardown.take_headers();
        self.respond(id, &reply).ok()?
    }

    /// Sends the application's response. Returns why the leg ends, if it rejects the initial
    /// request.
    pub(super) fn respond(
        &mut self,
        id: RequestId,
        reply: &Reply,
    ) -> Result<Option<EndCause>, CallError> {
        let open = self.servers.find_open(id).ok_or(CallError::Answered)?;
        let cseq = open.request.cseq_number();
        if self.provisionals.is_held(cseq) {
            return Err(CallError::Answered);
        }

        let request = Message::clone(open.request);
        let flow = open.response_flow.clone();
        let is_invite = *request.method() == Method::Invite;

        if reply.status < 200 {
            if is_invite && reply.reliability == Reliability::Needed && !supports_100rel(&request) {
                // The application requires an extension that the caller lacks (RFC 3261 21.4.16).
                return self.respond(id, &Reply::new(421).header("Require", "100rel"));
            }
            self.respond_provisional(id, &request, reply, &flow)?;
            return Ok(None);
        }

        // A 2xx must not overtake a provisional response with SDP (RFC 3262 3), or cross another
        // offer of the peer.
        let accepts_invite = is_invite && reply.is_2xx();
        if accepts_invite && self.provisionals.must_wait(cseq, self.negotiation) {
            self.provisionals.hold(cseq, reply.clone());
            self.out.mark_changed();
            return Ok(None);
        }

        self.respond_final(id, &request, reply, &flow)
    }

    /// Queues a held 2xx once nothing blocks it.
    pub(super) fn queue_held_2xx(&mut self) {
        if let Some(HeldSuccess { cseq, reply }) = self.provisionals.take_ready(self.negotiation)
            && let Some((id, _)) = self.servers.invite(cseq)
        {
            // The application supplied this reply, the request is still pending, and a 2xx does
            // not end the leg.
            let _ = self.respond(id, &reply);
        }
    }

    /// Builds and queues the application's final response. Returns why the leg ends, if it does.
    fn respond_final(
        &mut self,
        id: RequestId,
        request: &Message,
        reply: &Reply,
        flow: &Flow,
    ) -> Result<Option<EndCause>, CallError> {
        let method = request.method();
        let is_early = self.dialog.stage == DialogState::Early;
        let is_initial = is_early && method == self.subscriptions.initial_method();
        let accepted = reply.is_2xx();
        let refreshes_session = is_session_refresh(method) && reply.status < 300;
        let refreshes_target = refreshes_session || (*method == Method::Subscribe && accepted);

        let timer = match self.lifecycle.refresher_mut() {
            Some(refresher) if refreshes_session => {
                refresher.negotiate(request, reply.timer_preference(flow))
            }
            _ => None,
        };
        let mut reply = self.negotiate_sdp(request, reply);
        if accepted {
            self.subscriptions.accept(request, &mut reply);
        }

        let context = ResponseContext {
            local_tag: &self.dialog.local_tag,
            contact: refreshes_target.then(|| self.dialog.contact.clone()),
            is_early,
            timer,
            rseq: None,
        };
        let bytes = write_reply(request, &reply, flow, context)?;

        // A rejection of the initial request ends the leg.
        let ends_leg = is_initial && !accepted;
        self.out.mark_changed_if(!ends_leg);
        if is_initial {
            *self.status = Some(reply.status);
        }
        self.on_final(request, &reply);
        if is_initial && accepted {
            self.dialog.stage = DialogState::Confirmed;
        }

        if refreshes_session {
            if !is_initial {
                // The initial offer was stored on arrival, and newer SDP may have come since.
                self.dialog.take_remote_session(request);
            }
            // This 2xx carries our Contact and refreshes the session, so a planned refresh is
            // redundant.
            if let Some(refresher) = self.lifecycle.refresher_mut() {
                // An UPDATE in an early dialog starts no timer, since there is no session yet.
                let has_session = is_initial || !is_early;
                refresher.reset(if has_session { timer } else { None });
            }
        }

        let class = if ends_leg { Class::End } else { Class::Answer };
        self.queue_final(id, reply.status, bytes, class);
        if ends_leg {
            return Ok(Some(EndCause::Refused));
        }

        // This response may have answered the offer for which a held 2xx was waiting.
        if *method != Method::Invite {
            self.queue_held_2xx();
        }
        Ok(None)
    }

    /// Sends a released final response and starts what depends on it. Returns false if none was
    /// queued.
    pub(super) fn emit_final(&mut self, id: RequestId, now: Instant) -> bool {
        let Some(sent) = self.servers.send_final(id, now, self.out) else {
            return false;
        };
        if sent.status >= 300 {
            return true;
        }

        self.subscriptions
            .start(&sent, self.lifecycle.is_ended(), now);
        if let Some(up) = self.lifecycle.up_mut() {
            let refreshed = is_session_refresh(&sent.method);
            if sent.method == Method::Invite {
                up.unacked.begin(sent, now);
            }
            if refreshed {
                up.refresher.start(now);
            }
        }
        true
    }

    /// Builds and queues a final response that has no effect on the dialog.
    fn build_final(&mut self, id: RequestId, reply: &Reply, class: Class) {
        let Some(open) = self.servers.find_open(id) else {
            return;
        };

        let request = Message::clone(open.request);
        let context = ResponseContext {
            local_tag: &self.dialog.local_tag,
            ..ResponseContext::default()
        };
        let Ok(bytes) = write_reply(&request, reply, open.response_flow, context) else {
            return;
        };

        self.on_final(&request, reply);
        self.queue_final(id, reply.status, bytes, class);
    }

    /// Clears the state that depends on a request once its final response is chosen.
    fn on_final(&mut self, request: &Message, reply: &Reply) {
        let cseq = request.cseq_number();
        if *request.method() == Method::Invite {
            self.provisionals.on_final(cseq);
        }
        if !reply.is_2xx() {
            self.negotiation.on_our_response_lost(cseq);
        }
        self.negotiation.on_their_request_done(cseq);
    }

    fn queue_final(&mut self, id: RequestId, status: u16, bytes: Bytes, class: Class) {
        self.servers.queue_final(id, status, bytes);
        self.out.queue(class, OutgoingKind::Final(id));
    }

    /// Sends a provisional response, reliably if requested and supported.
    fn respond_provisional(
        &mut self,
        id: RequestId,
        request: &Message,
        reply: &Reply,
        flow: &Flow,
    ) -> Result<(), CallError> {
        let is_invite = *request.method() == Method::Invite;
        let may_be_reliable = is_invite && reply.status > 100;
        let required = request.lists(HeaderName::Require, "100rel");
        let wanted = required || reply.reliability != Reliability::Plain;
        let cseq = request.cseq_number();

        // After an offerless INVITE, the first reliable response must carry an offer (RFC 3261
        // 13.2.1). `is_described` tests this reply for SDP, and `has_answered` the earlier reliable
        // ones.
        let lacks_offer =
            !has_sdp(request) && !reply.is_described() && !self.negotiation.has_answered(cseq);
        if may_be_reliable && required && lacks_offer {
            return Ok(()); // 100rel is required, so send nothing yet
        }

        let reliable = may_be_reliable && supports_100rel(request) && wanted && !lacks_offer;
        let rseq = if reliable {
            let random = branch_hash(request.branch().unwrap_or_default());
            let allocated = self.provisionals.next_rseq(cseq, random);
            Some(allocated.ok_or(CallError::TooMany)?)
        } else {
            None
        };
        let reply = if reliable {
            self.negotiate_sdp(request, reply)
        } else {
            Cow::Borrowed(reply)
        };

        let refreshes_target = is_session_refresh(request.method());
        let context = ResponseContext {
            local_tag: &self.dialog.local_tag,
            contact: refreshes_target.then(|| self.dialog.contact.clone()),
            is_early: self.dialog.stage == DialogState::Early,
            timer: None,
            rseq,
        };
        let bytes = write_reply(request, &reply, flow, context)?;

        if let Some(rseq) = rseq {
            let with_sdp = reply.is_described();
            self.provisionals
                .queue(cseq, rseq, with_sdp, bytes, self.out);
        } else {
            let kind = OutgoingKind::Provisional(id, bytes);
            self.out.queue(Class::Provisional, kind);
        }
        Ok(())
    }

    /// Returns the reply with the correct SDP version, or without SDP where offer/answer does not
    /// allow it.
    fn negotiate_sdp<'r>(&mut self, request: &Message, reply: &'r Reply) -> Cow<'r, Reply> {
        if reply.status >= 300 {
            return Cow::Borrowed(reply);
        }

        let is_invite = *request.method() == Method::Invite;
        let mut reply = Cow::Borrowed(reply);
        let local = &self.dialog.session.local;

        // If the INVITE has no SDP and the application's 2xx has no body, our last SDP becomes the
        // offer in the 2xx (RFC 3261 14.2).
        if is_invite && reply.is_2xx() && reply.body.is_none() && !has_sdp(request) {
            let body = (!local.is_empty()).then(|| (SDP.to_owned(), local.clone()));
            reply.to_mut().body = body;
        }

        if !reply.is_described() {
            return reply;
        }

        let cseq = request.cseq_number();
        // `on_our_response` records this SDP as the INVITE's answer or offer, if it is the first.
        let may_carry_sdp = !is_invite || self.negotiation.on_our_response(cseq);
        if !may_carry_sdp {
            // The SDP was already sent reliably (RFC 3261 13.2.1), but the other body parts were
            // not.
            let body = &mut reply.to_mut().body;
            *body = body
                .take()
                .and_then(|(content_type, body)| strip_sdp(&content_type, &body));
            return reply;
        }

        if let Some((content_type, body)) = &mut reply.to_mut().body
            && let Some(rewritten) = map_sdp(content_type, body, |answer| {
                version_sdp(self.negotiation, &self.dialog.session, answer)
            })
        {
            *body = rewritten;
        }

        if !is_invite {
            self.negotiation.on_our_answer(cseq);
        }
        commit_sdp(self.negotiation, &mut self.dialog.session);
        reply
    }
}

/// Whether an INVITE's sender supports reliable provisional responses (RFC 3262 3).
fn supports_100rel(invite: &Message) -> bool {
    let lists = |name| invite.lists(name, "100rel");
    lists(HeaderName::Require) || lists(HeaderName::Supported)
}
