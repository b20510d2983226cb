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
//!
//! This file creates a leg and dispatches its inputs. Its other methods are in `methods`.

mod auth_retry;
mod await_ack;
mod client_transaction;
mod client_transactions;
mod dial;
mod dialler;
mod error;
mod flow_lost;
mod lifecycle;
mod methods;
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

use self::auth_retry::{AuthRetries, without_challenge};
use self::client_transaction::{ClientOutcome, RequestPurpose};
use self::client_transactions::ClientTransactions;
use self::dialler::{DialState, Dialler};
use self::flow_lost::FlowRecovery;
use self::lifecycle::{ActiveState, LegOrigin, Lifecycle};
use self::notifier::Notifier;
use self::notify::Subscriptions;
use self::offers::HeldAnswer;
use self::outbox::Outbox;
use self::provisional::Provisionals;
use self::refresh::BLOCKED_RETRY;
use self::remote_target_dns::TargetLookup;
use self::respond::Responder;
use self::responses::ResponseHandler;
use self::server_transactions::ServerTransactions;
use self::uac::{RequestWriter, as_body};
use self::uas::RequestHandler;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState, has_sdp, is_session_refresh};
use crate::effect::{ClientRequestId, Effect, EndCause, Event, Outgoing, OutgoingKind};
use crate::header::without_tag;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::{after, earliest};
use crate::uri::Uri;
use crate::write::BuildError;
use callring_base::flow::Flow;
use callring_base::time::Instant;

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
            let needs_ack = handler.on_final(&matched.method, response, now);
            self.writer().acknowledge_abandoned(id, status);
            if needs_ack {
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
            // A UA behind a partition may still wait for the 2xx (FLOWS.md F5.1).
            // It must not block a probe by re-INVITE over a connection of ours.
            let keeps_2xx = self.flow_lost.is_presumed()
                && self.flow_lost.response_flow().is_none()
                && (self.flow_lost.outbound().is_none() || up.refresher.may_update(&self.dialog));
            up.on_ack_timeout(&self.clients, &mut self.negotiation, keeps_2xx, now, out);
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
        let is_probe = method == Method::Options;
        self.out.report(Event::Response {
            mark,
            method,
            message: outcome.response.cloned(),
        });
        if failed && is_probe {
            self.give_up();
        } else if failed && (!is_event || self.is_subscription()) {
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

// The names of earlier releases.
#[doc(hidden)]
pub use self::{
    HangupOptions as Farewell, LegSnapshot as LegImage, LegSnapshotExt as LegMore,
    PendingInviteSnapshot as Course, PendingRequest as Again, branch_hash as chance_of,
};
