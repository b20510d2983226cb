//! `Leg`: one dialog and its transactions.
//!
//! This is the sans-IO UA core of RFC 3261 8 and 12 to 15. It takes messages, application commands
//! and the time, and produces effects. It is independent of the cluster, but flags every change
//! that must be replicated.
//!
//! A [`Leg`] dispatches each input to its parts. A part changes only its own fields and what it
//! borrows, and returns results instead of calling back into the leg. Logic that spans several
//! parts is in handlers that borrow them: `RequestHandler` and `Responder` on the UAS side, and
//! `RequestWriter`, `ResponseHandler` and `Dialler` on the UAC side. Only the leg ends itself.

mod auth_retry;
mod await_ack;
mod client_transaction;
mod client_transactions;
mod dial;
mod dialler;
mod error;
mod flow_lost;
mod lifecycle;
mod notifier;
mod notify;
mod offers;
mod outbox;
mod prack;
mod provisional;
mod refer;
mod refresh;
mod remote_target_dns;
mod reply;
mod respond;
mod responses;
mod rewrite;
mod server_transactions;
mod session_timer;
mod snapshot;
mod teardown;
#[cfg(test)]
mod tests;
mod uac;
mod uas;

use std::sync::Arc;

use bytes::Bytes;

use crate::dialog::body::find_sdp;
use crate::dialog::offer::{Negotiation, PendingOffer};
use crate::dialog::{
    Dialog, DialogState, Session, contact_value, has_sdp, is_session_refresh, next_hop,
};
use crate::digest::{ChallengeOutcome, DigestClient, Login};
use crate::effect::{ClientRequestId, Effect, EndCause, Event, Outgoing, OutgoingKind, RequestId};
use crate::header::{HeaderName, without_tag};
use crate::message::Message;
use crate::method::Method;
use crate::resolve::{Target, TargetSet};
use crate::transaction::key::{ClientKey, TransactionKey};
use crate::transaction::timer::{after, earliest};
use crate::uri::Uri;
use crate::write::{BuildError, ResponseBuilder};
use auth_retry::{AuthRetries, without_challenge};
use callring_base::flow::{Flow, FlowId, Transport};
use callring_base::time::{Duration, Instant};
use client_transaction::{ClientOutcome, ClientTx, RequestPurpose};
use client_transactions::ClientTransactions;
use dialler::{DialState, Dialler};
use flow_lost::FlowRecovery;
use lifecycle::{ActiveState, EndState, LegOrigin, Lifecycle};
use notifier::Notifier;
use notify::Subscriptions;
use offers::HeldAnswer;
use outbox::Outbox;
use provisional::Provisionals;
use refresh::BLOCKED_RETRY;
use remote_target_dns::{TargetLookup, hop_uri, is_named_hop, target_on_other_transport};
use respond::Responder;
use responses::ResponseHandler;
use rewrite::with_contact;
use server_transactions::{OpenRequest, ServerTransactions};
use uac::{RequestWriter, as_body};
use uas::RequestHandler;

pub use crate::capabilities::{ALLOW, EVENTS, SUPPORTED, SUPPORTED_VALUE, package};
pub use client_transaction::branch_hash;
pub use dial::Dial;
pub use dialler::PendingInviteSnapshot;
pub use error::CallError;
pub use reply::{Reliability, Reply};
pub use server_transactions::{reply_flow, server_key};
pub use snapshot::{LegSnapshot, LegSnapshotExt};
pub use teardown::HangupOptions;
pub use uac::{Egress, PendingRequest};

/// One SIP dialog with its transactions, offer/answer state and timers.
///
/// Pass it requests, responses and timeouts, then drain `take_effects`. Hand each output that the
/// gate releases back to `emit`.
#[derive(Clone, Debug)]
pub struct Leg {
    dialog: Dialog,
    origin: LegOrigin,
    lifecycle: Lifecycle,
    /// The final status of the initial request, once there is one.
    status: Option<u16>,
    servers: ServerTransactions,
    clients: ClientTransactions,
    /// Our reliable provisional responses.
    provisionals: Provisionals,
    /// The offer/answer state.
    negotiation: Negotiation,
    /// The application's answer to an offer in a response.
    answer: HeldAnswer,
    /// REFER subscriptions, which outlive a BYE, and the pacing of NOTIFYs.
    subscriptions: Subscriptions,
    /// Requests to retry with credentials. They outlive the leg's end, because one may be its BYE.
    auth_retries: AuthRetries,
    /// Whether the peer's connection is lost. A BYE may wait for a new one.
    flow_lost: FlowRecovery,
    /// The DNS lookup of the callee's remote target.
    target_lookup: TargetLookup,
    out: Outbox,
}

/// # Creation
impl Leg {
    fn new(dialog: Dialog, origin: LegOrigin) -> Self {
        Self {
            status: (dialog.stage != DialogState::Early).then_some(200),
            dialog,
            origin,
            lifecycle: Lifecycle::Up(ActiveState::default()),
            servers: ServerTransactions::default(),
            clients: ClientTransactions::default(),
            provisionals: Provisionals::default(),
            negotiation: Negotiation::default(),
            answer: HeldAnswer::default(),
            subscriptions: Subscriptions::default(),
            auth_retries: AuthRetries::default(),
            flow_lost: FlowRecovery::default(),
            target_lookup: TargetLookup::Idle,
            out: Outbox::default(),
        }
    }

    /// Creates a leg from a received INVITE or SUBSCRIBE without a To tag. `local_tag` is the
    /// call's sealed locator.
    #[must_use]
    pub fn incoming(invite: Message, flow: &Flow, local_tag: &str, now: Instant) -> Self {
        let subscribes = *invite.method() == Method::Subscribe;
        let origin = if subscribes {
            LegOrigin::Subscribed(Notifier::new(&invite))
        } else {
            LegOrigin::Incoming
        };
        let mut leg = Self::new(Dialog::incoming(&invite, local_tag, flow), origin);
        if !subscribes && has_sdp(&invite) {
            leg.negotiation.on_their_offer(invite.cseq_number());
        }
        leg.responder().deliver(invite, flow, now, true);
        leg
    }

    /// Creates a leg and queues its INVITE for the gate. The remote address of the `egress` flow is
    /// the destination if neither Route nor Request-URI has an IP address. `call_id` and
    /// `local_tag` are generated by us.
    ///
    /// # Errors
    /// [`CallError::Write`] if the INVITE cannot be built.
    pub fn outgoing(
        dial: &Dial,
        [call_id, local_tag]: [&str; 2],
        egress: Egress,
    ) -> Result<Self, CallError> {
        let mut leg = Self::unsent(dial, [call_id, local_tag], &egress.flow)?;
        let (kind, body) = ((Method::Invite, RequestPurpose::Dial), as_body(&dial.body));
        leg.writer().write(kind, &dial.fields(), body, egress)?;
        Ok(leg)
    }

    /// Like [`Leg::outgoing`], but the INVITE waits until [`Leg::set_targets`] supplies the
    /// resolved targets. `flow` is the flow of the party that requested the leg.
    ///
    /// # Errors
    /// [`CallError::Write`] if the target is invalid.
    pub fn outgoing_unresolved(
        dial: &Dial,
        names: [&str; 2],
        flow: &Flow,
    ) -> Result<Self, CallError> {
        let mut leg = Self::unsent(dial, names, flow)?;
        if let Some(dialing) = leg.origin.dialing_mut() {
            dialing.await_resolution(PendingRequest::first(dial));
        }
        leg.out.mark_changed();
        Ok(leg)
    }

    /// Creates an outgoing leg without building its INVITE.
    fn unsent(dial: &Dial, names: [&str; 2], flow: &Flow) -> Result<Self, CallError> {
        if Uri::parse(&dial.target).is_ok_and(|uri| uri.has_headers()) {
            return Err(BuildError::NotAUri.into()); // a Request-URI may not have headers
        }
        let (from, to) = (without_tag(&dial.from), without_tag(&dial.to));
        let uris = [from.as_ref(), to.as_ref(), dial.target.as_str()];
        let dialog = Dialog::outgoing(uris, &dial.routes, names, flow);
        Ok(Self::new(dialog, LegOrigin::Outgoing(DialState::new(dial))))
    }

    /// Creates an ended leg without effects, for a call that has no legs yet.
    pub(crate) fn placeholder(flow: &Flow) -> Self {
        let mut leg = Self::new(
            Dialog::outgoing([""; 3], &[], [""; 2], flow),
            LegOrigin::Incoming,
        );
        leg.abandon();
        leg
    }

    /// Creates a leg for another dialog of the same INVITE, in the state before any response. A
    /// forked INVITE may create several dialogs (RFC 3261 12.1.2), and each gets its own client
    /// transaction under the same branch. `SipCall` matches responses to forks.
    #[must_use]
    pub fn fork(&self) -> Self {
        let dialing = self.origin.dialing().map(DialState::fork);
        let origin = dialing.map_or(LegOrigin::Incoming, LegOrigin::Outgoing);
        let mut fork = Self::new(self.dialog.clone(), origin);
        fork.clients = self.clients.fork();
        if let Some(dialing) = fork.origin.dialing() {
            fork.negotiation = dialing.reset_dialog(&mut fork.dialog, fork.clients.dial());
        }
        fork
    }
}

/// # Inputs and outputs
impl Leg {
    /// Handles a request that belongs to this leg's dialog or transactions.
    pub fn on_request(&mut self, request: Message, flow: &Flow, now: Instant) {
        let before = self.dialog.flow.id();
        let handler = RequestHandler {
            dialing: self.is_dialing(),
            inviting: self.clients.has_open(&Method::Invite),
            referring: self.clients.has_open(&Method::Refer),
            uas: self.responder(),
            flow,
            now,
        };
        let handled = handler.handle(request);
        if handled.absorbed {
            // The lost connection's member still redelivers the request (FLOWS.md F1.2).
            if let Some(responses) = self.flow_lost.response_flow() {
                self.servers.replace_flow(&self.dialog.flow, responses);
            }
            self.sweep();
        }
        if let Some((cause, request)) = handled.end {
            self.end_by(cause, Some(request));
        }
        self.on_new_flow(before, now);
    }

    /// Handles a response with one of our branches.
    pub fn on_response(&mut self, response: &Message, now: Instant) {
        let Some(matched) = self.clients.on_response(response, now, &mut self.out) else {
            return;
        };
        let (id, status) = (matched.id, response.status().unwrap_or(500));
        let ringing = status < 200 && matched.was_pending && matched.method == Method::Invite;
        if ringing {
            if let Some(mut dialler) = self.dialler() {
                dialler.send_wanted_cancel();
            }
            let headers = self.lifecycle.cancel_headers();
            self.clients.cancel_marked(headers, &mut self.out);
        }
        let mut handler = ResponseHandler {
            id,
            dialog: &mut self.dialog,
            clients: &mut self.clients,
            negotiation: &mut self.negotiation,
            target_lookup: &mut self.target_lookup,
            dialing: self.origin.dialing_mut(),
            up: self.lifecycle.up_mut(),
            out: &mut self.out,
        };
        if ringing && status > 100 {
            handler.on_provisional(response, now);
        } else if matched.delivered && matched.was_pending {
            if handler.on_final(&matched.method, response, now) {
                self.writer().acknowledge(id, None);
            }
            self.on_request_done(id, Some(response.clone()), now);
        } else if matched.delivered {
            self.clients.retransmit_ack(id, &mut self.out); // the peer missed our ACK
        }
        self.sweep();
    }

    /// When [`Leg::on_timeout`] must next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let up = self.lifecycle.up();
        let dialing = up.and(self.origin.dialing());
        let all = [
            self.servers.next_deadline(),
            self.clients.next_deadline(),
            self.provisionals.next_deadline(),
            up.and_then(|up| up.next_deadline(self.answer.is_awaited())),
            up.and(self.origin.notifier()).and_then(Notifier::deadline),
            dialing.and_then(|one| one.next_deadline(&self.clients)),
            self.subscriptions.next_deadline(),
            self.auth_retries.next_deadline(),
            self.caller_deadline(),
            self.next_reconnect_at(),
        ];
        all.into_iter().fold(None, earliest)
    }

    /// Fires all timers that are due.
    pub fn on_timeout(&mut self, now: Instant) {
        self.servers.on_timeout(now, &mut self.out);
        let lost_flow = self.dialog.flow.id().filter(|_| self.is_disconnected());
        let waiting = (lost_flow, self.ended().is_some());
        for id in self.clients.on_timeout(waiting, now, &mut self.out) {
            self.on_request_done(id, None, now);
        }
        let out = &mut self.out;
        if let Some(up) = self.lifecycle.up_mut() {
            up.on_ack_timeout(&self.clients, &mut self.negotiation, now, out);
        }
        if let Some(id) = self.provisionals.on_timeout(&self.servers, now, out) {
            // RFC 3262 3: the INVITE is rejected with a 5xx. This cannot fail: the request is
            // pending and the reply has no custom fields.
            let _ = self.respond(id, &Reply::new(504));
        }
        let ended = self.ended().is_some();
        self.subscriptions.on_timeout(ended, now, &mut self.out);
        if !ended {
            let unanswered = self.dialog.stage == DialogState::Early && !self.servers.is_live();
            match self.origin.notifier_mut() {
                // The SUBSCRIBE timed out without a response, and it is too late to send one (RFC
                // 4320 4.2).
                Some(_) if unanswered => self.end(EndCause::Refused),
                Some(notifier) => notifier.on_timeout(now, &mut self.out),
                None => {}
            }
        }
        if let Some(up) = self.lifecycle.up_mut() {
            let (dialog, servers, clients) = (&self.dialog, &self.servers, &self.clients);
            if up.refresher.is_due(now) && !up.can_refresh(dialog, servers, clients) {
                up.refresher.delay(after(now, BLOCKED_RETRY));
            }
            up.on_session_timeout(&mut self.flow_lost, now, &mut self.out);
        }
        if let Some(id) = self.dialler().and_then(|one| one.on_timeout(now)) {
            self.on_request_done(id, None, now);
            self.clients.remove(id);
        }
        if self.caller_deadline().is_some_and(|until| until <= now) {
            self.end(EndCause::Cancelled); // the caller has not reconnected
        }
        self.sweep();
        self.responder().release_success();
    }

    /// Returns and clears the flag that marks the leg's snapshot as out of date.
    pub fn take_changed(&mut self) -> bool {
        self.out.take_changed()
    }

    /// Drains the leg's effects, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.out.take_effects()
    }

    /// Sends an output that the gate has released, and starts its transaction's timers.
    pub fn emit(&mut self, outgoing: Outgoing, now: Instant) {
        let (servers, out) = (&mut self.servers, &mut self.out);
        match outgoing.kind {
            OutgoingKind::Stateless(flow, bytes) => out.send(*flow, bytes),
            OutgoingKind::Provisional(id, bytes) => servers.provisional(id, bytes, out),
            OutgoingKind::Reliable(rseq) => self.provisionals.emit(rseq, servers, now, out),
            OutgoingKind::Final(id) => {
                if self.responder().emit_final(id, now) {
                    self.sweep();
                }
            }
            OutgoingKind::Request(id) => {
                let purpose = self.clients.emit(id, now, out);
                if let (Some(purpose), Some(dialing)) = (purpose, self.origin.dialing_mut()) {
                    dialing.on_sent(purpose, now);
                }
            }
            OutgoingKind::Ack(id) => {
                self.clients.emit_ack(id, out);
                self.sweep();
            }
        }
    }

    /// Dispatches the final outcome of our request to the responsible part or to the application.
    /// `message` is `None` on a timeout.
    fn on_request_done(&mut self, id: ClientRequestId, mut message: Option<Message>, now: Instant) {
        let status = message.as_ref().and_then(Message::status).unwrap_or(408);
        let Some(client) = self.clients.find(id) else {
            return;
        };
        let (purpose, mark, method) = (client.purpose, client.mark, client.method.clone());
        if let Some(number) = client.cseq() {
            self.negotiation.on_our_request_done(number, false);
        }
        self.out.mark_changed();
        let (ended, dialing) = (self.ended().is_some(), self.origin.dialing_mut());
        let ignored = client.is_given_up() && !client.is_dial();
        if ignored || self.auth_retries.schedule(client, ended, dialing) {
            return;
        }
        if matches!(purpose, RequestPurpose::App | RequestPurpose::Dial) {
            message = message.map(|one| without_challenge(client, one));
        }
        let response = message.as_ref();
        if status == 422 && self.retry_after_422(id, response).is_some() {
            return;
        }
        let outcome = ClientOutcome {
            id,
            status,
            response,
            now,
        };
        match purpose {
            RequestPurpose::Refresh => {
                let (dialog, servers, clients) = (&self.dialog, &self.servers, &self.clients);
                if let Some(up) = self.lifecycle.up_mut()
                    && up.on_refresh_outcome(&outcome, dialog, servers, clients, &mut self.out)
                {
                    self.on_dialog_lost();
                }
            }
            // Only the INVITE's outcome matters.
            RequestPurpose::Prack | RequestPurpose::Cancel => {}
            RequestPurpose::Dial => {
                self.status = Some(response.and_then(Message::status).unwrap_or(408));
                let end = self.dialler().and_then(|one| one.on_outcome(id, message));
                self.end_if(end);
            }
            RequestPurpose::Notify => self.on_subscription_outcome(&outcome),
            RequestPurpose::App if method == Method::Bye => {
                if let Lifecycle::Ended(end) = &mut self.lifecycle {
                    let unwanted = matches!(end.cause, EndCause::Rejected | EndCause::Elsewhere);
                    // A peer that rejects the BYE for its CSeq keeps the dialog (RFC 3261 12.2.2).
                    let is_accepted = response.is_some_and(|one| one.status() != Some(500));
                    end.known_to_peer |= is_accepted && !unwanted;
                }
            }
            RequestPurpose::App => self.on_app_outcome(&outcome, mark, method),
        }
    }

    /// Reports the outcome of the application's request.
    fn on_app_outcome(&mut self, outcome: &ClientOutcome<'_>, mark: u32, method: Method) {
        let status = outcome.status;
        if method == Method::Refer {
            self.on_subscription_outcome(outcome);
        }
        if let Some(response) = outcome.response.filter(|_| matches!(status, 405 | 501)) {
            self.dialog.on_unknown(&method, response);
        }
        // A timeout without a connection does not end the dialog (FLOWS.md F4.4).
        let failed = status == 481 || status == 408 && !self.is_disconnected();
        // The failure of a subscription does not end the call in its dialog (RFC 5057 5.1).
        let is_event = matches!(method, Method::Notify | Method::Subscribe);
        self.out.report(Event::Response {
            mark,
            method,
            message: outcome.response.cloned(),
        });
        if failed && (!is_event || self.is_subscription()) {
            self.on_dialog_lost();
        }
    }

    /// Schedules a retry with a longer session interval (RFC 4028 7.3), or returns `None`.
    fn retry_after_422(&mut self, id: ClientRequestId, response: Option<&Message>) -> Option<()> {
        let client = self
            .clients
            .find(id)
            .filter(|one| is_session_refresh(&one.method))?;
        let session = &mut self.lifecycle.up_mut()?.refresher.session;
        let mut pending = PendingRequest::from_transaction(client)?;
        for (name, value) in session.on_422(&client.message()?, response?)? {
            pending.replace(&name, &value);
        }
        match client.purpose {
            RequestPurpose::Dial => self
                .origin
                .dialing_mut()?
                .retry_after_422(pending)
                .then_some(()),
            RequestPurpose::App | RequestPurpose::Refresh => {
                self.auth_retries.push(pending);
                Some(())
            }
            _ => None,
        }
    }

    /// Removes terminated transactions.
    fn sweep(&mut self) {
        let (negotiation, provisionals) = (&mut self.negotiation, &mut self.provisionals);
        self.servers.sweep(|over| {
            if over.open {
                negotiation.on_their_request_done(over.cseq); // it got no response
            }
            if over.invite {
                provisionals.forget(over.cseq);
            }
        });
        self.clients.sweep();
    }

    fn responder(&mut self) -> Responder<'_> {
        Responder {
            dialog: &mut self.dialog,
            origin: &mut self.origin,
            lifecycle: &mut self.lifecycle,
            status: &mut self.status,
            servers: &mut self.servers,
            provisionals: &mut self.provisionals,
            subscriptions: &mut self.subscriptions,
            negotiation: &mut self.negotiation,
            out: &mut self.out,
        }
    }

    fn writer(&mut self) -> RequestWriter<'_> {
        self.split().0
    }

    /// Borrows a writer together with the parts that decide what it sends.
    fn split(&mut self) -> (RequestWriter<'_>, Option<&mut ActiveState>, &mut LegOrigin) {
        let writer = RequestWriter {
            dial_max_forwards: self.origin.dialing().map_or(70, |one| one.max_forwards),
            dialog: &mut self.dialog,
            clients: &mut self.clients,
            negotiation: &mut self.negotiation,
            answer: &mut self.answer,
            out: &mut self.out,
            digest: None,
        };
        (writer, self.lifecycle.up_mut(), &mut self.origin)
    }

    /// Returns `None` unless this is an outgoing leg.
    fn dialler(&mut self) -> Option<Dialler<'_>> {
        Some(Dialler {
            state: self.origin.dialing_mut()?,
            clients: &mut self.clients,
            out: &mut self.out,
            cancel_headers: self.lifecycle.cancel_headers(),
        })
    }
}

/// # State
impl Leg {
    /// The leg's dialog.
    #[must_use]
    pub fn dialog(&self) -> &Dialog {
        &self.dialog
    }

    /// Why the leg ended, if it has.
    #[must_use]
    pub fn ended(&self) -> Option<EndCause> {
        self.lifecycle.end_cause()
    }

    /// Whether the peer ended the leg or responded to our BYE. Not in the leg's snapshot, because
    /// the record has its own flag.
    #[must_use]
    pub fn is_end_confirmed(&self) -> bool {
        matches!(&self.lifecycle, Lifecycle::Ended(end) if end.known_to_peer)
    }

    /// Whether the leg has ended and all its transactions and subscriptions have terminated.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        let quiet = self.servers.is_empty() && self.clients.is_empty();
        self.ended().is_some()
            && quiet
            && self.auth_retries.is_empty()
            && self.subscriptions.is_idle()
    }

    /// Whether the leg has no undrained effects or changes.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.out.is_drained()
    }

    /// Whether the leg is a standalone subscription.
    #[must_use]
    pub fn is_subscription(&self) -> bool {
        self.origin.notifier().is_some()
    }

    /// The final status of the initial INVITE or SUBSCRIBE, if any. Always 200 for an answered leg
    /// after a takeover.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        let cancelled = self.ended() == Some(EndCause::Cancelled);
        self.status.or(cancelled.then_some(487))
    }

    /// The number of live transactions.
    #[must_use]
    pub fn transactions(&self) -> usize {
        self.servers.len().saturating_add(self.clients.len())
    }

    /// Whether the leg is quiescent: its snapshot captures all its state, and can replace it until
    /// the next message. Retransmissions still find their transactions in the snapshot. The shard
    /// decides when to hibernate a call.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.dialog.stage != DialogState::Early
            && self.next_reconnect_at().is_none()
            && self.is_drained()
            && self.lifecycle.up().is_none_or(ActiveState::is_idle)
            && self.subscriptions.is_quiet()
            && self.origin.is_settled()
            && self.answer.is_idle()
            && self.auth_retries.is_empty()
            && self.provisionals.is_empty()
            && self.servers.are_complete()
            && self.clients.iter().all(ClientTx::is_complete)
    }

    /// Whether the leg can be dropped because all retransmissions can be answered statelessly: it
    /// has ended, and only an accepted INVITE or a BYE with a plain 200 remains.
    #[must_use]
    pub fn can_be_dropped(&self) -> bool {
        // Every retransmitted response to our INVITE needs an ACK.
        let ours = |one: &ClientTx| one.method != Method::Invite;
        let known = self.servers.only_invite_or_bye() && self.clients.iter().all(ours);
        self.ended().is_some() && self.is_quiescent() && known && self.subscriptions.is_idle()
    }

    /// Whether the peer has sent a BYE or responded to ours, and nothing else remains to be sent.
    pub(crate) fn has_completed_bye(&self) -> bool {
        matches!(self.ended(), Some(EndCause::PeerBye | EndCause::OwnBye))
            && self.is_end_confirmed()
            && self.subscriptions.is_idle()
            && self.auth_retries.is_empty()
            && !self.clients.has_unsent_ack()
            && self.clients.iter().all(ClientTx::is_complete)
    }

    /// See [`crate::call::SipCall::compact`]. A re-INVITE stays, because the ACK for its rejection
    /// cannot be built from the response alone.
    pub(crate) fn compact(&mut self) {
        self.dialog.session = Session::default();
        self.clients
            .remove_if(|one| one.is_dial() || one.method != Method::Invite);
    }

    /// Whether the peer's last Allow header lists this method. Without one, all methods but UPDATE
    /// are assumed to be supported (RFC 3311 4).
    #[must_use]
    pub fn allows(&self, method: &Method) -> bool {
        self.dialog.allows(method)
    }

    /// Whether the dialog has no proxy in its route set.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.dialog.route_set.is_empty() || self.dialog.is_behind_nat()
    }
}

/// # The peer's requests
impl Leg {
    /// Responds to a request. Any number of provisional responses may precede the final one.
    ///
    /// # Errors
    /// [`CallError`] if the request already has a final response or the response cannot be built.
    pub fn respond(&mut self, id: RequestId, reply: &Reply) -> Result<(), CallError> {
        let end = self.responder().respond(id, reply)?;
        self.end_if(end);
        Ok(())
    }

    /// The requests without a final response. A successor rejects those that the application does
    /// not resume.
    #[must_use]
    pub fn open_requests(&self) -> Vec<(RequestId, Method)> {
        let open = self.provisionals.unanswered(&self.servers);
        open.map(|one| (one.id, one.request.method().clone()))
            .collect()
    }

    /// Returns a request if it has no final response yet.
    #[must_use]
    pub fn open_request(&self, id: RequestId) -> Option<Message> {
        let open = self.servers.find_open(id)?;
        Some(open.request.clone())
    }

    /// The received INVITE that has no final response yet, if any.
    #[must_use]
    pub fn open_invite(&self) -> Option<(RequestId, Message)> {
        let mut open = self.provisionals.unanswered(&self.servers);
        let invite = open.find(|one| *one.request.method() == Method::Invite)?;
        Some((invite.id, invite.request.clone()))
    }

    /// Whether it has the server transaction `key`.
    #[must_use]
    pub fn has_server_transaction(&self, key: &TransactionKey) -> bool {
        self.servers.has(key)
    }

    /// The key of the initial INVITE or SUBSCRIBE server transaction, while it lives.
    #[must_use]
    pub fn invite_key(&self) -> Option<&TransactionKey> {
        self.servers.first_of(self.origin.method())
    }

    /// For the leg's initial transaction `key`, returns `Some(true)` if a 2xx was released,
    /// `Some(false)` if it failed or is pending, and `None` once it has terminated.
    #[must_use]
    pub fn outcome_of(&self, key: &TransactionKey) -> Option<bool> {
        let refused = self.ended() == Some(EndCause::Refused);
        let accepted = self.dialog.stage != DialogState::Early && !refused;
        let known = || self.servers.has(key).then_some(accepted);
        self.servers.is_accepted(key).or_else(known)
    }

    /// Whether the final response of the transaction `key` has been released.
    #[must_use]
    pub fn is_invite_answered(&self, key: &TransactionKey) -> bool {
        self.servers.is_answered(key)
    }

    /// Whether a 2xx is held until a provisional response gets its PRACK (RFC 3262 3).
    #[must_use]
    pub fn holds_success(&self) -> bool {
        self.provisionals.held().is_some()
    }

    /// Whether a 2xx that we have queued or sent is waiting for its ACK.
    #[must_use]
    pub fn is_unacked(&self) -> bool {
        let up = self.lifecycle.up();
        let waits = up.is_some_and(|up| up.unacked.is_waiting());
        waits || self.servers.queued_success().is_some()
    }
}

/// # Our requests
impl Leg {
    /// Queues an in-dialog request for the gate. `mark` is the application's label for it.
    ///
    /// # Errors
    /// [`CallError`] if the leg has ended, an offer or INVITE is pending, or the request cannot be
    /// built.
    pub fn request(
        &mut self,
        method: Method,
        headers: &[(String, String)],
        body: Option<(&str, &[u8])>,
        mark: u32,
        egress: Egress,
    ) -> Result<ClientRequestId, CallError> {
        if self.dialog.stage == DialogState::Ended {
            return Err(CallError::Ended);
        }
        let with_sdp = body.is_some_and(|(kind, body)| find_sdp(kind, body).is_some());
        if !self.may_request(&method, with_sdp) {
            return Err(CallError::Busy);
        }
        let headers = match self.lifecycle.up().filter(|_| is_session_refresh(&method)) {
            Some(up) => up.refresher.session.add_fields(headers),
            None => headers.into(),
        };
        let kind = (method, RequestPurpose::App);
        let id = self.writer().write(kind, &headers, body, egress)?;
        self.clients.mark(id, mark);
        Ok(id)
    }

    /// Whether we may send this request now. RFC 3261 14.1 and RFC 3311 5.1 restrict INVITEs and
    /// requests with SDP.
    #[must_use]
    pub fn may_request(&self, method: &Method, with_sdp: bool) -> bool {
        if !self.dialog.is_established() {
            return false;
        }
        let confirmed = self.dialog.stage == DialogState::Confirmed;
        let offers = self.negotiation.may_offer(confirmed) && !self.provisionals.has_unacked_sdp();
        match method {
            Method::Invite => {
                let theirs = |(_, open): &(_, Method)| *open == Method::Invite;
                let open = self.clients.has_open(&Method::Invite);
                let open = open || self.open_requests().iter().any(theirs);
                confirmed && offers && !open && !self.is_unacked()
            }
            Method::Update if with_sdp => offers,
            _ => true,
        }
    }

    /// Whether a client transaction with this application label exists.
    #[must_use]
    pub fn has_labelled_request(&self, mark: u32) -> bool {
        self.clients.iter().any(|client| client.mark == mark)
    }

    /// Whether a request that this side sent in the confirmed dialog has no final response.
    #[must_use]
    pub fn has_open_request(&self) -> bool {
        self.dialog.stage == DialogState::Confirmed && self.clients.iter().any(ClientTx::is_open)
    }

    /// Whether a response matches one of this leg's client transactions.
    #[must_use]
    pub fn matches_response(&self, response: &Message) -> bool {
        let branch = response.branch().unwrap_or_default();
        let key = ClientKey::new(branch, response.method().as_str());
        let success = matches!(response.status(), Some(200..=299));
        self.clients.iter().any(|client| {
            // A 2xx that follows the rejection of a retried INVITE does not belong to this leg (RFC
            // 3261 16.7).
            let superseded =
                client.method == Method::Invite && client.purpose == RequestPurpose::Cancel;
            client.key == key && !(success && superseded)
        })
    }

    /// Re-issues a request, such as one returned by [`Leg::take_unanswered`].
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built.
    pub fn reissue(&mut self, pending: &PendingRequest, egress: Egress) -> Result<(), CallError> {
        self.writer().reissue(pending, egress)
    }

    /// Cancels the re-INVITE labelled `mark` as soon as it has a provisional response (RFC 3261
    /// 9.1).
    pub fn cancel_request(&mut self, mark: u32) {
        self.clients.request_cancel(mark);
        let headers = self.lifecycle.cancel_headers();
        self.clients.cancel_marked(headers, &mut self.out);
    }

    /// Processes the challenge in a 401 or 407. Pass the response to [`Leg::on_response`]
    /// afterwards. `login` returns our credentials for the request's flow. Returns `None` if there
    /// are none or the request already has a final response.
    pub fn on_challenge(
        &mut self,
        rejection: &Message,
        login: &dyn Fn(&Flow) -> Option<Arc<Login>>,
    ) -> Option<ChallengeOutcome> {
        let client = self.clients.pending_for(rejection)?;
        if client.digest.is_none() {
            client.digest = Some(Box::new(DigestClient::new(login(&client.flow)?)));
        }
        client.digest.as_mut().map(|one| one.hear(rejection))
    }

    /// Whether a retry with credentials is due.
    #[must_use]
    pub fn owes_auth_retry(&self, now: Instant) -> bool {
        let at = self.auth_retries.next_deadline();
        at.is_some_and(|at| at <= now)
    }

    /// Postpones the next retry with credentials.
    pub fn delay_auth_retry(&mut self, until: Instant) {
        self.auth_retries.delay(until);
    }

    /// Sends the due retry with credentials and a new CSeq (RFC 3261 22.2).
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. The application then gets a response event without a
    /// message.
    pub fn send_auth_retry(&mut self, egress: Egress) -> Result<(), CallError> {
        let Some(pending) = self.auth_retries.take() else {
            return Ok(());
        };
        self.reissue(&pending, egress).inspect_err(|_| {
            if let Some((mark, method)) = pending.reported_as() {
                self.out.report_timeout(mark, method);
            }
        })
    }

    /// Whether a PRACK of ours is due.
    #[must_use]
    pub fn owes_prack(&self, now: Instant) -> bool {
        let is_due = |up: &ActiveState| up.pracks.is_due(now);
        !self.answer.is_awaited() && self.lifecycle.up().is_some_and(is_due)
    }

    /// Postpones the owed PRACKs.
    pub fn delay_prack(&mut self, at: Instant) {
        if let Some(up) = self.lifecycle.up_mut() {
            up.pracks.delay(at);
        }
    }

    /// Sends the PRACK that is due (RFC 3262 4).
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built; it is then dropped.
    pub fn send_prack(&mut self, egress: Egress) -> Result<(), CallError> {
        let (writer, up, _) = self.split();
        up.map_or(Ok(()), |up| up.pracks.send(writer, egress))
    }

    /// Stores the application's answer to an offer in a response, for the next PRACK or ACK. Empty
    /// bytes mean no answer.
    pub fn answer_offer(&mut self, sdp: Bytes) {
        self.answer.set(sdp, &mut self.out);
    }

    /// Delays the ACK or PRACK for the response just received until the application answers its
    /// offer. Has no effect once the leg has ended.
    pub fn await_answer(&mut self) {
        let up = self.lifecycle.up();
        if up.is_some_and(|up| self.owes_ack() || !up.pracks.is_empty()) {
            self.answer.wait(&mut self.out);
        }
    }

    /// Whether our ACK or PRACK is waiting for the application's SDP answer.
    #[must_use]
    pub fn awaits_answer(&self) -> bool {
        self.answer.is_awaited()
    }

    /// Whether a deferred ACK is due. It is deferred if the 2xx carried an offer or needs another
    /// flow.
    #[must_use]
    pub fn owes_ack(&self) -> bool {
        !self.answer.is_awaited() && !self.awaits_next_hop() && self.clients.owe_ack()
    }

    /// Queues the ACKs that are due, on the given flow or else on that of their INVITEs.
    pub fn send_acks(&mut self, flow: Option<&Flow>) {
        for id in self.clients.take_owed_acks() {
            self.writer().acknowledge(id, flow);
        }
        if !self.clients.has_unsent_ack() {
            self.sweep(); // some only waited for their ACK
        }
    }
}

/// # The initial INVITE of an outgoing leg
impl Leg {
    /// Whether this is an outgoing leg.
    #[must_use]
    pub fn is_outgoing(&self) -> bool {
        self.origin.dialing().is_some()
    }

    /// Whether this is an outgoing leg that has received a 2xx.
    #[must_use]
    pub fn has_received_2xx(&self) -> bool {
        self.origin.dialing().is_some_and(|one| one.answered)
    }

    /// Whether this is an outgoing leg that ended without a 2xx.
    #[must_use]
    pub fn has_dial_failed(&self) -> bool {
        self.ended().is_some() && self.is_outgoing() && !self.has_received_2xx()
    }

    /// Whether our initial INVITE has no final response yet.
    #[must_use]
    pub fn is_dialing(&self) -> bool {
        self.clients.open_dial().is_some()
    }

    /// Whether the initial INVITE has been, or is to be, cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.origin.dialing().is_some_and(DialState::is_cancelled)
    }

    /// The Via transport and sent-by of the pending initial INVITE, which is where its responses
    /// go.
    #[must_use]
    pub fn response_address(&self) -> Option<(String, String)> {
        let invite = self.clients.open_dial()?.message()?;
        let (protocol, rest) = invite.header(HeaderName::Via)?.split_once(' ')?;
        let transport = protocol.rsplit('/').next()?;
        let sent_by = rest.split(';').next()?;
        Some((transport.to_ascii_lowercase(), sent_by.to_owned()))
    }

    /// Whether our initial INVITE was sent with this branch.
    #[must_use]
    pub fn dialled_with(&self, branch: &str) -> bool {
        let key = ClientKey::new(branch, "INVITE");
        let mut clients = self.clients.iter();
        clients.any(|one| one.is_dial() && one.key == key)
    }

    /// Synthesises the 180 of a ringing callee, with its flow, for the call's new owner. Returns
    /// `None` unless the leg is an outgoing early dialog.
    #[must_use]
    pub fn ringing(&self) -> Option<(Flow, Bytes)> {
        let invite = self.clients.dial().filter(|one| one.is_open())?;
        if !self.dialog.is_established() {
            return None; // no tagged response yet
        }
        let request = invite.message()?;
        let response = ResponseBuilder::new(&request, 180).to_tag(self.dialog.remote_tag.as_str());
        Some((invite.flow.clone(), response.build().ok()?))
    }

    /// Whether the initial INVITE is due to be sent or retried.
    #[must_use]
    pub fn owes_invite(&self, now: Instant) -> bool {
        let at = self.origin.dialing().and_then(DialState::retries_at);
        self.ended().is_none() && at.is_some_and(|at| at <= now)
    }

    /// Whether the unsent INVITE needs a new CSeq number.
    #[must_use]
    pub fn needs_new_cseq(&self) -> bool {
        self.origin.dialing().is_some_and(DialState::needs_new_cseq)
    }

    /// Postpones the unsent INVITE.
    pub fn delay_invite(&mut self, until: Instant) {
        if let Some(dialing) = self.origin.dialing_mut() {
            dialing.delay_retry(until);
        }
    }

    /// Sends the due INVITE: a first attempt, a retry with a new CSeq (RFC 3261 8.1.3.5), or a
    /// failover to another server.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built, which ends the leg.
    pub fn send_invite(&mut self, mut egress: Egress) -> Result<(), CallError> {
        let Some(dialing) = self.origin.dialing_mut() else {
            return Ok(());
        };
        let Some(pending) = dialing.take_retry() else {
            return Ok(());
        };
        let mut before = self.dialog.local_seq;
        if let Some(number) = pending.number {
            (before, egress.cseq_floor) = (number.saturating_sub(1), 0);
        }
        self.negotiation = dialing.reset_dialog(&mut self.dialog, self.clients.dial());
        self.provisionals = Provisionals::default();
        self.dialog.local_seq = before;
        if self.target().is_some() {
            self.dialog.flow = egress.flow.clone();
        }
        self.clients.retire_dial();
        let sent = self.reissue(&pending, egress);
        sent.inspect_err(|_| self.end(EndCause::Rejected))
    }

    /// Ends an early leg because another fork answered or the INVITE was rejected.
    pub fn end_early_fork(&mut self, cause: EndCause) {
        if self.dialog.stage == DialogState::Early {
            self.end(cause);
            self.clients.remove_if(ClientTx::is_dial);
        }
    }

    /// Marks this fork as cancelled, because another fork of the INVITE was.
    pub fn mark_cancelled(&mut self) {
        if let Some(dialing) = self.origin.dialing_mut()
            && !dialing.is_cancelled()
        {
            dialing.on_cancel();
            self.out.mark_changed();
        }
    }

    /// Takes the INVITE's deadline from an ended fork. One fork holds the timer for all, so another
    /// must take it over.
    pub fn take_invite_deadline(&mut self) -> Option<Instant> {
        self.ended()?;
        self.origin.dialing_mut()?.deadline_mut()?.take()
    }

    /// Accepts a deadline from another fork's [`Leg::take_invite_deadline`]. Returns false if this
    /// leg cannot hold it.
    pub fn set_invite_deadline(&mut self, at: Instant) -> bool {
        let waits = self.ended().is_none() && self.is_dialing();
        let clock = self.origin.dialing_mut().and_then(DialState::deadline_mut);
        let Some(clock) = clock.filter(|one| waits && one.is_none()) else {
            return false;
        };
        *clock = Some(at);
        true
    }

    /// Ends the leg and drops its INVITE, as rejected if it was `cancelled` before and otherwise as
    /// lost. With `cancel`, a CANCEL is queued first.
    fn lose_dial(&mut self, id: ClientRequestId, cancelled: bool, cancel: bool) {
        if let Some(mut dialler) = self.dialler().filter(|_| cancel) {
            dialler.write_cancel();
        }
        self.end(if cancelled {
            EndCause::Rejected
        } else {
            EndCause::Lost
        });
        // A retransmission would make the callee ring again.
        self.clients.remove(id);
    }
}

/// # DNS resolution and target failover
impl Leg {
    /// The URI that must be resolved before the initial INVITE can be sent, if any.
    #[must_use]
    pub fn uri_to_resolve(&self) -> Option<String> {
        let dialing = self.origin.dialing().filter(|one| one.is_resolving())?;
        self.ended().is_none().then(|| dialing.next_hop())
    }

    /// The address of the peer. It is `None` until the initial INVITE has been sent to a target.
    #[must_use]
    pub fn remote_address(&self) -> Option<std::net::SocketAddr> {
        let is_unsent = self.is_outgoing() && self.dialog.local_seq == 0;
        Some(self.dialog.flow.remote).filter(|one| !is_unsent && !one.ip().is_unspecified())
    }

    /// The host of the initial INVITE's next hop, for an outgoing leg.
    #[must_use]
    pub fn next_hop_host(&self) -> Option<String> {
        self.origin.dialing()?.host()
    }

    /// Supplies the resolved targets, which makes the initial INVITE due.
    pub fn set_targets(&mut self, targets: TargetSet) {
        if let Some(dialing) = self.origin.dialing_mut() {
            dialing.set_targets(targets);
            self.out.mark_changed();
        }
    }

    /// An estimate of the size of the unsent INVITE in bytes; 0 if there is none.
    #[must_use]
    pub fn unsent_size(&self) -> usize {
        let egress = Egress {
            flow: self.dialog.flow.clone(),
            // The tag and the branch are both sealed locators.
            branch: format!("z9hG4bK{}", self.dialog.local_tag).into(),
            ack_branch: None,
            cseq_floor: 0,
        };
        self.invite_size(&egress).unwrap_or(0)
    }

    /// The exact size in bytes that the unsent INVITE would have with this egress.
    #[must_use]
    pub fn invite_size(&self, egress: &Egress) -> Option<usize> {
        self.origin.dialing().filter(|one| one.is_unsent())?;
        let mut trial = self.clone();
        trial.send_invite(egress.clone()).ok()?;
        Some(trial.clients.open_dial()?.request.len())
    }

    /// Directs the unsent INVITE to TCP at its current target's address, with UDP as the fallback.
    /// Returns false if TCP has already failed.
    pub fn try_tcp_first(&mut self) -> bool {
        self.targets_mut().is_some_and(TargetSet::try_tcp_first)
    }

    /// Moves a queued in-dialog request to the connection that `select` returns for its flow and
    /// size, if any. It returns to UDP if the connection fails (RFC 3261 18.1.1).
    pub fn move_to_tcp(
        &mut self,
        queued: &Outgoing,
        select: &dyn Fn(&Flow, usize) -> Option<Flow>,
    ) {
        if let OutgoingKind::Request(id) = queued.kind {
            self.clients.move_to_tcp(id, select);
        }
    }

    /// Skips the unsent INVITE's current target. The leg ends if that was the last.
    pub fn skip_target(&mut self) {
        if self.targets_mut().and_then(TargetSet::advance).is_none() {
            self.end_early_fork(EndCause::Rejected);
        }
    }

    fn targets_mut(&mut self) -> Option<&mut TargetSet> {
        self.origin.dialing_mut()?.target_set.as_mut()
    }

    /// The flow of the pending initial INVITE, if `response` belongs to it.
    #[must_use]
    pub fn dial_flow_of(&self, response: &Message) -> Option<&Flow> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let invite = self.clients.open_dial()?;
        (invite.key == key).then_some(&invite.flow)
    }

    /// The initial INVITE's current target, if it was resolved.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.origin.dialing()?.target_set.as_ref()?.target()
    }

    /// Whether the INVITE has failed over from a server, which may still respond.
    #[must_use]
    pub fn has_failed_over(&self) -> bool {
        let dialing = self.origin.dialing();
        let targets = dialing.and_then(|one| one.target_set.as_ref());
        targets.is_some_and(TargetSet::has_advanced)
    }

    /// For a leg lost with its owner, returns the next-hop URI and target set, so that a new
    /// attempt can continue from the same position.
    #[must_use]
    pub fn resolved_targets(&self) -> Option<(String, TargetSet)> {
        let lost = self.ended() == Some(EndCause::Lost);
        let dialing = self.origin.dialing().filter(|_| lost)?;
        Some((dialing.next_hop(), dialing.target_set.clone()?))
    }

    /// The target for in-dialog requests, if it needs a different transport from the current flow.
    #[must_use]
    pub fn in_dialog_target(&self) -> Option<Target> {
        target_on_other_transport(&self.dialog)
    }

    /// The next-hop URI that must be resolved, if any.
    #[must_use]
    pub fn next_hop_to_resolve(&self) -> Option<String> {
        matches!(self.target_lookup, TargetLookup::Wanted).then(|| hop_uri(&self.dialog))
    }

    /// Records that the lookup has started.
    pub fn start_next_hop_lookup(&mut self) {
        self.target_lookup = TargetLookup::Resolving;
    }

    /// Whether the ACK is waiting for the lookup.
    #[must_use]
    pub fn awaits_next_hop(&self) -> bool {
        self.target_lookup.is_pending()
    }

    /// Completes the lookup. `None` keeps the current flow.
    pub fn set_next_hop(&mut self, flow: Option<Flow>) {
        self.target_lookup.complete(&mut self.dialog, flow);
        self.out.mark_changed();
    }

    /// Sends requests on the dialog's flow instead of to its remote target, without a lookup.
    pub fn keep_flow(&mut self) {
        self.dialog.go_as_before();
        self.set_next_hop(None);
    }

    /// The resolved flow, if it replaced the INVITE's.
    #[must_use]
    pub fn resolved_flow(&self) -> Option<&Flow> {
        matches!(self.target_lookup, TargetLookup::Switched(_)).then_some(&self.dialog.flow)
    }

    /// Whether an in-dialog request has been retransmitted so often that a live server would have
    /// responded.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        self.clients.iter().any(ClientTx::is_unresponsive)
    }

    /// Resets the retransmission counts, and returns the next-hop URI to resolve if it is a host
    /// name.
    pub fn take_unresponsive_hop(&mut self) -> Option<String> {
        self.clients.reset_retransmits();
        Some(hop_uri(&self.dialog)).filter(|hop| is_named_hop(&self.dialog, hop, |_| true))
    }

    /// Re-sends unanswered requests to another server of the same host, and uses it from then on.
    pub fn try_server(&mut self, flow: Flow) {
        if !self.clients.iter().any(ClientTx::is_unanswered_udp) {
            return;
        }
        self.clients.reset_digests(ClientTx::is_unanswered_udp);
        self.clients.set_flow(&flow, ClientTx::is_unanswered_udp);
        for client in self.clients.iter().filter(|one| one.is_unanswered_udp()) {
            self.out.send(flow.clone(), client.request.clone());
        }
        self.dialog.flow = flow;
        self.out.mark_changed();
    }
}

/// # Target and session refreshes
impl Leg {
    /// Schedules a target refresh at or soon after `at`.
    pub fn plan_refresh(&mut self, at: Instant) {
        let Lifecycle::Up(up) = &mut self.lifecycle else {
            return;
        };
        match &mut self.origin {
            LegOrigin::Incoming | LegOrigin::Outgoing(_) => up.refresher.plan_target_refresh(at),
            // A NOTIFY is a target refresh too.
            LegOrigin::Subscribed(notifier) => {
                notifier.request_notify();
                self.subscriptions.notify_at = Some(at);
            }
        }
    }

    /// Whether a refresh is due and not blocked.
    #[must_use]
    pub fn owes_refresh(&self, now: Instant) -> bool {
        let can = |up: &ActiveState| up.can_refresh(&self.dialog, &self.servers, &self.clients);
        let up = self.lifecycle.up();
        up.is_some_and(|up| up.refresher.is_due(now) && can(up))
    }

    /// Whether a target refresh is scheduled.
    #[must_use]
    pub fn has_refresh(&self) -> bool {
        let up = self.lifecycle.up();
        up.is_some_and(|up| {
            up.refresher.has_target_refresh() || self.subscriptions.notify_at.is_some()
        })
    }

    /// Makes the scheduled refresh a re-INVITE with the current SDP.
    #[doc(hidden)]
    pub fn refresh_with_offer(&mut self) {
        let has_sdp = !self.dialog.session.local.is_empty();
        if let Some(up) = self.lifecycle.up_mut().filter(|_| has_sdp) {
            up.refresher.require_offer();
        }
    }

    /// Replaces the SDP with that which another owner of the call has negotiated, and the peer's
    /// address with that of its `newer` dialog.
    #[doc(hidden)]
    pub fn merge_dialog(&mut self, session: Session, newer: Option<&Dialog>) {
        self.dialog.session = session;
        if let Some(newer) = newer {
            self.dialog.remote_target.clone_from(&newer.remote_target);
            self.dialog.route_set.clone_from(&newer.route_set);
            self.dialog.flow = newer.flow.clone();
        }
    }

    /// Whether our BYE has had no final response yet.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_bye_response(&self) -> bool {
        let mut clients = self.clients.iter();
        clients.any(|one| one.method == Method::Bye && one.is_open())
    }

    /// Stops retransmitting our BYE, because another owner of the call has used its CSeq number.
    #[doc(hidden)]
    pub fn drop_bye(&mut self) {
        self.clients.remove_if(|one| one.method == Method::Bye);
    }

    /// Whether a refresh is under way.
    #[must_use]
    pub fn is_refreshing(&self) -> bool {
        self.clients.has_open_refresh()
    }

    /// Postpones the scheduled refresh.
    pub fn delay_refresh(&mut self, at: Instant) {
        if let Some(up) = self.lifecycle.up_mut() {
            up.refresher.delay(at);
        }
    }

    /// Sends the refresh that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built; it is then dropped.
    pub fn send_refresh(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let (mut writer, Some(up), _) = self.split() else {
            return Ok(());
        };
        let sent = up.refresher.send(&mut writer, egress, now);
        if sent != Ok(true) {
            up.on_refresh_failed(writer.out);
        }
        sent.map(drop)
    }

    /// Whether our session refresh is overdue, as after a period without an owner.
    #[must_use]
    pub fn is_session_overdue(&self, now: Instant) -> bool {
        let up = self.lifecycle.up();
        up.is_some_and(|up| up.refresher.is_overdue(now))
    }

    /// Whether `response` is a 481 to our refresh, which means that the peer has dropped the call.
    #[must_use]
    pub fn has_hung_up(&self, response: &Message) -> bool {
        let is_probe = |one: &ClientTx| {
            one.purpose == RequestPurpose::Refresh
                && one.is_open()
                && response.branch() == Some(&one.key.branch)
        };
        response.status() == Some(481) && !self.is_unacked() && self.clients.iter().any(is_probe)
    }
}

/// # Subscriptions
impl Leg {
    /// Reports the progress of the REFER with CSeq `refer` as a status line. `last` terminates the
    /// subscription. Does nothing if it has already ended.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        self.subscriptions
            .referrals
            .notify(refer, line, last, &mut self.out);
    }

    /// Makes the leg report every NOTIFY and SUBSCRIBE of a package other than `refer` instead of
    /// rejecting it, and a REFER's NOTIFYs even after the leg has ended. A snapshot omits this.
    pub fn forward_events(&mut self) {
        self.subscriptions.forwarded = true;
    }

    /// When the next REFER subscription expires, if there is one.
    #[must_use]
    pub fn refer_expiry(&self) -> Option<Instant> {
        self.subscriptions.referrals.next_deadline()
    }

    /// Sets the subscription's state. It is notified at once and after each refresh.
    ///
    /// # Errors
    /// [`CallError::Ended`] if the leg is not a subscription or is terminating.
    pub fn publish(&mut self, content_type: &str, body: Bytes) -> Result<(), CallError> {
        let notifier = self.lifecycle.up().and(self.origin.notifier_mut());
        if !notifier.is_some_and(|one| one.publish(content_type, body)) {
            return Err(CallError::Ended);
        }
        self.out.mark_changed();
        Ok(())
    }

    /// Whether a NOTIFY of ours is due.
    #[must_use]
    pub fn owes_notify(&self, now: Instant) -> bool {
        let subscriptions = &self.subscriptions;
        match self.origin.notifier() {
            _ if subscriptions.notify_at.is_some_and(|at| at > now) => false,
            None => subscriptions.referrals.owes_notify(),
            Some(notifier) => {
                let in_flight = self.clients.has_open(&Method::Notify);
                notifier.owes_notify() && self.dialog.stage == DialogState::Confirmed && !in_flight
            }
        }
    }

    /// Postpones the due NOTIFY.
    pub fn delay_notify(&mut self, at: Instant) {
        self.subscriptions.notify_at = Some(at);
    }

    /// Sends the NOTIFY that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. It is then dropped, and a standalone subscription ends.
    pub fn send_notify(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let mut subscriptions = std::mem::take(&mut self.subscriptions);
        let (writer, up, origin) = self.split();
        let sent = subscriptions.send(up.and(origin.notifier_mut()), writer, egress, now);
        self.subscriptions = subscriptions;
        if sent.is_err() && self.is_subscription() {
            self.end(EndCause::Lost);
        }
        sent
    }

    /// Handles the outcome of our REFER or NOTIFY.
    fn on_subscription_outcome(&mut self, outcome: &ClientOutcome<'_>) {
        if self.ended().is_none() || !self.is_subscription() {
            let subscriptions = &mut self.subscriptions;
            let notifier = self.origin.notifier_mut();
            let end = subscriptions.on_outcome(notifier, outcome, &self.clients, &mut self.out);
            self.end_if(end);
        }
        if let Lifecycle::Ended(end) = &mut self.lifecycle {
            end.known_to_peer |= outcome.response.is_some() && self.origin.notifier().is_some();
        }
    }
}

/// # Lost connections
impl Leg {
    /// Whether the peer's most recent connection is lost.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.flow_lost.is_lost()
    }

    /// Whether a BYE waits for the peer's next connection.
    #[must_use]
    pub fn has_waiting_bye(&self) -> bool {
        self.is_disconnected() && self.clients.has_open(&Method::Bye)
    }

    /// How long the peer's connection has been known to be lost; zero if it is not.
    #[must_use]
    pub fn disconnected_for(&self, now: Instant) -> Duration {
        let since = self.flow_lost.lost_since();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Records that a released message could not leave this member. A non-idempotent request may
    /// then be re-sent on the next connection.
    pub fn on_unsent(&mut self, bytes: &Bytes) {
        let matches = |one: &&ClientTx| one.is_non_idempotent() && one.request == *bytes;
        let client = self.clients.iter().find(matches);
        let branch = client.map(|one| one.key.branch.clone());
        self.clients.mark_undelivered(branch.as_deref());
    }

    /// Records that the member holding the peer's connection is reachable, so requests may be
    /// delivered again.
    pub fn on_flow_reachable(&mut self) {
        self.clients.clear_undelivered();
    }

    /// The inbound connections that this leg's dialog and pending requests use.
    #[must_use]
    pub fn connections(&self) -> Vec<Flow> {
        let clients = self.clients.iter().filter(|one| one.is_open());
        let all = clients.map(|client| &client.flow);
        let all = all.chain([&self.dialog.flow]);
        let theirs = |flow: &&Flow| flow.is_stream() && !flow.is_ours();
        all.filter(theirs).cloned().collect()
    }

    /// Whether an in-dialog request is being retransmitted over UDP directly to the peer.
    #[must_use]
    pub fn is_retransmitting_directly(&self) -> bool {
        let open = |one: &ClientTx| one.is_open() && one.is_sent() && !one.is_proceeding();
        !self.dialog.flow.is_stream()
            && !self.is_dialing()
            && self.is_direct()
            && self.clients.iter().any(open)
    }

    /// Handles a lost connection. The branch, if given, is that of a request that could not be
    /// delivered on it.
    pub fn on_flow_lost(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        if lost.is_ours() {
            return self.on_connect_failed(lost, undelivered, now);
        }
        self.clients.mark_undelivered(undelivered);
        let dial = self.clients.open_dial();
        if dial.is_some_and(|one| one.undelivered && !one.is_proceeding()) {
            return self.end_early_fork(EndCause::Rejected); // the callee was unreachable
        }
        if self.dialog.flow.id() != Some(lost) {
            // The peer has already reconnected.
            if self.dialog.flow.is_stream() {
                self.servers.replace_connection(lost, &self.dialog.flow);
            }
            return self.on_new_flow(Some(lost), now);
        }
        self.flow_lost.on_lost(now);
        self.resend_on_outbound(now); // the request was retransmitted on the lost flow
    }

    /// Handles the failure of an outbound connection. An initial INVITE moves to the next target at
    /// once, even after ringing; without one it counts as rejected (RFC 3261 8.1.3.1). Other
    /// requests and ACKs fall back to the previous flow or are retransmitted.
    fn on_connect_failed(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        self.flow_lost.on_connect_failed(lost);
        if undelivered.is_some_and(|one| self.clients.fall_back_to_udp(one, now, &mut self.out)) {
            return;
        }
        let open = self.clients.open_dial();
        let open = open.filter(|one| Some(&*one.key.branch) == undelivered);
        if let Some(id) = open.map(|one| one.id) {
            if !self.dialler().is_some_and(|mut one| one.fail_over(id)) {
                self.end_early_fork(EndCause::Rejected);
            }
        } else if self.dialog.is_established()
            && !self.is_disconnected()
            && self.target_lookup.fall_back(&mut self.dialog, lost)
        {
            let current = self.dialog.flow.clone();
            self.clients.reroute_acks(lost, &current, &mut self.out);
            self.move_to_flow(&current, |one| one.flow.id() == Some(lost), now);
            self.out.mark_changed();
        }
    }

    /// When to next try to find a flow to a disconnected peer. `None` if the attempts are exhausted
    /// or there is nothing left to send.
    #[must_use]
    pub fn next_reconnect_at(&self) -> Option<Instant> {
        let at = self.flow_lost.next_attempt()?;
        let pending = self.clients.iter().any(ClientTx::is_open) || !self.servers.are_complete();
        (self.ended().is_none() || pending).then_some(at)
    }

    /// The outbound connection that replaces the lost one, if any.
    #[must_use]
    pub fn replacement_flow(&self) -> Option<&Flow> {
        self.flow_lost.outbound()
    }

    /// Records the result of an attempt to find a flow, and re-sends pending requests on it.
    pub fn set_replacement_flow(&mut self, outbound: Option<Flow>, now: Instant) {
        self.flow_lost.on_attempt(outbound, now);
        self.resend_on_outbound(now);
    }

    /// The Via sent-by of the peer's latest request on the dialog's flow, while its transaction
    /// lives.
    #[must_use]
    pub fn peer_sent_by(&self) -> Option<&str> {
        self.servers.sent_by(&self.dialog.flow)
    }

    /// Sends responses over an outbound connection in place of the lost one (FLOWS.md F5.3). The
    /// latest response to a pending INVITE is repeated, which shows whether the peer is listening.
    pub fn respond_over(&mut self, flow: &Flow) {
        if self.flow_lost.set_response_flow(flow) {
            self.servers.replace_flow(&self.dialog.flow, flow);
            self.servers.retransmit_invite_responses(&mut self.out);
        }
    }

    fn resend_on_outbound(&mut self, now: Instant) {
        let lost = self.dialog.flow.id();
        if let Some(outbound) = self.replacement_flow().cloned() {
            self.move_to_flow(&outbound, |one| one.flow.id() == lost, now);
        }
        if let (Some(flow), Some(up)) = (self.flow_lost.response_flow(), self.lifecycle.up_mut()) {
            up.unacked.move_to_flow(flow, false, now);
        }
    }

    /// Moves pending requests to the peer's new connection.
    fn on_new_flow(&mut self, before: Option<FlowId>, now: Instant) {
        if before.is_none() || self.dialog.flow.id() == before {
            return;
        }
        let flow = self.dialog.flow.clone();
        if let Some(lost) = before.filter(|_| self.is_disconnected() && flow.is_stream()) {
            self.servers.replace_connection(lost, &flow);
            self.servers.replace_flow(&flow, &flow); // those on a connection that we opened
        }
        // Stay in the flow-lost state meanwhile, so that a request with unknown outcome does not
        // end the call.
        self.flow_lost.on_lost(now);
        self.move_to_flow(&flow, |one| one.flow.id() == before, now);
        self.flow_lost.on_recovered();
    }

    /// Moves the leg to the flow on which the peer has re-registered.
    pub fn move_to_registered_flow(&mut self, flow: &Flow, now: Instant) {
        if self.dialog.flow == *flow {
            return;
        }
        // A ringing callee responds to the address in our Via (RFC 3261 18.2.2), which is probably
        // dead if the UA has switched to another.
        let same_address = self.dialog.flow.advertise == flow.advertise;
        if !flow.is_stream() && self.is_direct() {
            self.dialog.go_as_before(); // its Contact is stale
        }
        self.servers.replace_flow(&self.dialog.flow, flow);
        self.dialog.flow = flow.clone();
        self.out.mark_changed();
        let dial = self.clients.open_dial();
        if let Some((id, ringing)) = dial.map(|one| (one.id, one.is_proceeding())) {
            // A browser drops a ringing call together with its WebSocket.
            let forgets = matches!(flow.transport(), Transport::Ws | Transport::Wss);
            self.clients.set_flow(flow, |_| true);
            if forgets || !ringing || !same_address {
                // Any other UA gets a CANCEL first, or a redial would ring as a second call. The
                // INVITE may have arrived even without a response; if not, the CANCEL is harmless
                // because nothing overtakes it.
                let cancelled = self.is_cancelled();
                if !forgets {
                    self.hang_up_with(HangupOptions::elsewhere());
                }
                self.lose_dial(id, cancelled, !forgets);
            }
        } else {
            self.flow_lost.on_lost(now);
            self.move_to_flow(flow, |_| true, now);
        }
        self.flow_lost.on_recovered();
    }

    /// Adopts the connection on which the callee responded, in place of the lost one that carried
    /// the INVITE.
    pub fn adopt_response_flow(&mut self, flow: &Flow) {
        let current = &self.dialog.flow;
        let inbound = |one: &Flow| one.is_stream() && !one.is_ours();
        if inbound(current) && inbound(flow) && current.id() != flow.id() {
            self.clients.set_flow(flow, |_| true);
            self.dialog.flow = flow.clone();
            self.flow_lost.on_recovered();
            self.out.mark_changed();
        }
    }

    /// Moves our unacknowledged 2xx and the matching pending requests to `flow`.
    fn move_to_flow(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool, now: Instant) {
        let ringing = self.is_waiting_caller() || self.servers.queued_success().is_some();
        if let Some(up) = self.lifecycle.up_mut() {
            up.unacked.move_to_flow(flow, ringing, now);
        }
        let out = &mut self.out;
        for id in self.clients.move_to_flow(flow, predicate, now, out) {
            self.on_request_done(id, None, now);
        }
    }

    fn caller_deadline(&self) -> Option<Instant> {
        let until = self.lifecycle.up().and(self.flow_lost.caller_deadline());
        until.filter(|_| self.is_waiting_caller())
    }

    fn is_waiting_caller(&self) -> bool {
        self.dialog.stage == DialogState::Early && matches!(self.origin, LegOrigin::Incoming)
    }
}

/// # Takeovers
impl Leg {
    /// Takes a snapshot of the unsent INVITE and target set, which is stored beside the leg's
    /// snapshot.
    #[must_use]
    pub fn dial_snapshot(&self) -> Option<PendingInviteSnapshot> {
        let dialing = self.origin.dialing().filter(|_| self.ended().is_none())?;
        dialing.pending_snapshot()
    }

    /// Restores the unsent INVITE and target set.
    pub fn restore_dial(&mut self, course: PendingInviteSnapshot, now: Instant) {
        if let LegOrigin::Outgoing(dialing) = &mut self.origin {
            dialing.restore_pending(course, now);
        }
    }

    /// Resumes a pending initial INVITE after a takeover.
    ///
    /// Pass a replacement flow if the INVITE's Via address died with the previous owner. No
    /// response could arrive, so the INVITE is cancelled and the leg is lost. With `None`, the leg
    /// keeps waiting. An unsent INVITE is sent from this member.
    pub fn adopt_dial(&mut self, flow: Option<&Flow>) {
        let Some(unsent) = self.origin.dialing().map(DialState::is_unsent) else {
            return;
        };
        self.clients.send_unsent_cancel(flow, &mut self.out);
        if self.dialog.stage != DialogState::Early {
            return;
        }
        let Some(id) = self.clients.open_dial().map(|invite| invite.id) else {
            if !unsent || self.is_cancelled() {
                self.end(EndCause::Rejected);
            }
            return;
        };
        if let Some(flow) = flow {
            self.clients.reroute(flow, |_| true);
            self.lose_dial(id, self.is_cancelled(), true);
        } else if let Some(mut dialler) = self.dialler() {
            dialler.send_wanted_cancel();
        }
    }

    /// Rewrites the Contact in unacknowledged responses to that of the given flow, because the
    /// address that the peer has is dead.
    pub fn on_moved(&mut self, flow: &Flow) {
        if self.dialog.stage == DialogState::Early {
            self.dialog.set_contact(flow);
            // The ACK for a pending INVITE must leave from this member (SIP.md S1.1).
            self.clients.reroute(flow, ClientTx::is_open_invite);
            let contact = &self.dialog.contact;
            self.provisionals
                .rewrite(|bytes| with_contact(bytes, contact));
        } else if let Some(up) = self.lifecycle.up_mut() {
            up.unacked
                .on_moved(&contact_value(flow, self.dialog.secure));
        }
    }

    /// Removes and returns the requests that a successor must re-issue with a new CSeq, because
    /// their responses would go to a dead member (SIP.md S4).
    ///
    /// An INVITE stays, since a 2xx may still need an ACK. A BYE stays for [`Leg::retransmit_bye`].
    /// A refresh is dropped, since the successor schedules its own.
    pub fn take_unanswered(&mut self) -> Vec<PendingRequest> {
        // A standalone subscription drops its pending NOTIFY and schedules a new one.
        if let Some(notifier) = self.origin.notifier_mut()
            && self.clients.has_open(&Method::Notify)
        {
            let open = |one: &ClientTx| one.method == Method::Notify && one.is_open();
            self.clients.remove_if(open);
            notifier.request_notify();
            self.subscriptions.notify_at = None;
        }
        let pending = self.clients.take_unanswered();
        if let Some(PendingOffer::Ours(_)) = self.negotiation.open()
            && !self.clients.has_open(&Method::Invite)
        {
            self.negotiation.forget_ours(); // the offer is re-issued
        }
        let pending = pending.iter().filter_map(PendingRequest::from_transaction);
        pending.collect()
    }

    /// Retransmits our last ACK for a 2xx after a takeover. Normally a retransmitted 2xx triggers
    /// this, but the peer may be sending it to a dead address, and the recorded ACK may never have
    /// been sent.
    pub fn retransmit_ack(&mut self) {
        self.clients.retransmit_last_ack(&mut self.out);
    }

    /// Retransmits a previous owner's pending BYE byte for byte on the given flow. A peer that
    /// already has it sees a retransmission (RFC 3261 17.2.3) and responds to the source address
    /// (18.2.1). A response that still goes to the dead owner does not matter, as the call is over.
    ///
    /// A BYE that may never have been sent goes through the gate.
    pub fn retransmit_bye(&mut self, egress: &Flow) {
        let hop = next_hop(&self.dialog);
        let remote = hop.address().unwrap_or(self.dialog.flow.remote);
        self.clients
            .retransmit_bye(&egress.toward(remote), &mut self.out);
    }

    /// Gives up on a previous owner's pending re-INVITEs, and returns whether there were any. The
    /// successor resynchronises with its own offer. While such a transaction lives, it is
    /// retransmitted and its 2xx is acknowledged.
    pub fn abandon_reinvites(&mut self) -> bool {
        let lost = self.clients.give_up_invites(&mut self.out);
        for &(purpose, mark) in &lost {
            self.negotiation.forget_ours();
            if purpose == RequestPurpose::App {
                self.out.report_timeout(mark, Method::Invite);
            }
        }
        !lost.is_empty()
    }
}

/// # Teardown
impl Leg {
    /// Ends the leg: with BYE if confirmed, otherwise with 480 or CANCEL. After an unacknowledged
    /// 2xx, the BYE waits for the ACK (RFC 3261 15). Returns true if a BYE is due at once.
    pub fn hang_up(&mut self) -> bool {
        let Lifecycle::Up(up) = &mut self.lifecycle else {
            return false;
        };
        match (&mut self.origin, self.dialog.stage) {
            (_, DialogState::Ended) => {}
            (LegOrigin::Outgoing(_), DialogState::Early) => {
                let end = self.dialler().and_then(Dialler::cancel);
                self.end_if(end);
            }
            (LegOrigin::Incoming | LegOrigin::Subscribed(_), DialogState::Early) => {
                self.provisionals.drop_all_held(); // discard a held 2xx
                let begins = |one: &OpenRequest<'_>| one.request.method().may_begin();
                let open = self.servers.open().find(begins).map(|one| one.id);
                if let Some(id) = open {
                    // Cannot fail: the request is pending and the reply is minimal.
                    let mut reply = Reply::new(480);
                    reply.headers = std::mem::take(&mut up.teardown.options.headers);
                    let _ = self.respond(id, &reply);
                }
            }
            (LegOrigin::Subscribed(notifier), DialogState::Confirmed) => {
                notifier.stop(&mut self.out);
            }
            (LegOrigin::Incoming | LegOrigin::Outgoing(_), DialogState::Confirmed) => {
                self.answer.stop_waiting(); // RFC 3261 13.2.2.4: ACK first, then BYE
                self.out.mark_changed_if(up.teardown.want());
                return self.owes_bye();
            }
        }
        false
    }

    /// Like [`Leg::hang_up`], with extra content for the BYE, CANCEL or rejection.
    pub fn hang_up_with(&mut self, options: HangupOptions) -> bool {
        if let Some(up) = self.lifecycle.up_mut()
            && up.teardown.options == HangupOptions::default()
        {
            up.teardown.options = options;
        }
        self.hang_up()
    }

    /// Whether our BYE is due: it was requested, and no ACK is outstanding in either direction.
    #[must_use]
    pub fn owes_bye(&self) -> bool {
        let up = self.lifecycle.up();
        let wanted = up.is_some_and(|up| up.teardown.is_wanted());
        wanted && !self.is_unacked() && !self.owes_ack()
    }

    /// Returns "ACK" or "refresh" if a BYE is wanted because that message did not arrive.
    #[must_use]
    pub fn missed_message(&self) -> Option<&'static str> {
        self.lifecycle.up()?.teardown.missed()
    }

    /// Queues our BYE and ends the leg at once (RFC 3261 15.1.1). The leg also ends if the BYE
    /// cannot be built, because then no request to this peer can.
    ///
    /// # Errors
    /// [`CallError`] if the leg has ended or the BYE cannot be built.
    pub fn bye(&mut self, egress: Egress) -> Result<(), CallError> {
        let (writer, up, _) = self.split();
        let up = up.ok_or(CallError::Ended)?;
        let (sent, cause) = up.teardown.send_bye(writer, egress);
        self.end(cause);
        sent
    }

    /// Ends the leg without a BYE, because another member accepted the peer's (PROTOCOL.md rule
    /// 22).
    pub fn ended_elsewhere(&mut self) {
        self.end(EndCause::PeerBye);
    }

    /// Ends the leg without any message or event, because another call turned out to own the
    /// request.
    pub fn abandon(&mut self) {
        self.servers.clear();
        self.end(EndCause::Refused);
        self.out.clear();
    }

    /// Whether the leg has ended, or its BYE has been requested.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.lifecycle.up().is_none_or(|up| up.teardown.is_wanted())
    }

    /// Hangs up a leg whose peer has failed. It ends with [`EndCause::Lost`]. Returns false if it
    /// was already ending.
    pub fn declare_lost(&mut self) -> bool {
        let is_up = !self.is_ending();
        if is_up {
            self.on_dialog_lost();
        }
        is_up
    }

    /// Ends the dialog after a 481 or 408 (RFC 3261 12.2.1.2). A confirmed call still sends a BYE.
    fn on_dialog_lost(&mut self) {
        if self.dialog.stage != DialogState::Confirmed || self.is_subscription() {
            return self.end(EndCause::Lost);
        }
        self.hang_up();
        if let Some(up) = self.lifecycle.up_mut() {
            up.teardown.on_dialog_lost();
        }
    }

    /// Ends the leg if a part has returned a cause.
    fn end_if(&mut self, cause: Option<EndCause>) {
        if let Some(cause) = cause {
            self.end(cause);
        }
    }

    /// Ends the leg, unless it has already ended.
    fn end(&mut self, cause: EndCause) {
        self.end_by(cause, None);
    }

    /// Ends the leg and reports the peer's BYE or CANCEL, if any, to the application.
    fn end_by(&mut self, cause: EndCause, request: Option<Message>) {
        if self.ended().is_some() {
            return;
        }
        // Respond to all pending requests (RFC 3261 15.1.2).
        self.responder().auto_respond_all(&Reply::new(487));
        // A rejection does not count (PROTOCOL.md rule 22): a successor may have redialled and been
        // answered.
        let known_to_peer =
            request.is_some() || matches!(cause, EndCause::PeerBye | EndCause::Unsubscribed);
        self.lifecycle = Lifecycle::Ended(EndState {
            cause,
            known_to_peer,
        });
        self.dialog.stage = DialogState::Ended;
        self.provisionals.drop_all_held();
        if let LegOrigin::Outgoing(dialing) = &mut self.origin {
            dialing.take_retry();
        }
        self.answer.give_up(&mut self.out);
        self.auth_retries = AuthRetries::default();
        if self.is_subscription() || !matches!(cause, EndCause::PeerBye | EndCause::OwnBye) {
            self.subscriptions = Subscriptions::default();
        }
        // A ringing INVITE has no timeout, so it would be retransmitted for ever.
        let rings = |one: &ClientTx| one.method == Method::Invite && one.is_unanswered();
        self.clients.remove_if(rings);
        self.out.mark_changed();
        self.out.report(Event::Ended {
            cause,
            message: request,
        });
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{
    HangupOptions as Farewell, LegSnapshot as LegImage, LegSnapshotExt as LegMore,
    PendingInviteSnapshot as Course, PendingRequest as Again, branch_hash as chance_of,
};
