//! `Leg`: one dialog and its transactions.
//!
//! This is the sans-IO UA core of RFC 3261 8 and 12 to 15. It takes messages, application commands
//! and the time, and produces effects. It is independent of the cluster, but flags every change
//! that must be replicated. A new message is first *queued* at the [gate](crate::effect), which can
//! hold it until that change is replicated. It is sent when the gate *releases* it through
//! [`Leg::emit`].
//!
//! A [`Leg`] dispatches each input to its fields. Each keeps its state private, changes only that
//! and what it borrows, and returns results instead of calling back into the leg. Logic that spans
//! several fields is in handlers that borrow them: `RequestHandler` and `Responder` on the UAS
//! side, `RequestWriter`, `ResponseHandler` and `Dialler` on the UAC side, and `FlowSwitcher` for
//! both. Only the leg ends itself.
//!
//! The *shard* is the worker thread that runs the call. It drives the leg, and supplies branches,
//! DNS results and *flows*. A flow is the transport path to the peer: a connection, or a pair of
//! UDP addresses. "Dial" in a name refers to the initial INVITE of an outgoing leg.
//!
//! This file creates a leg and dispatches its inputs. The commands and queries that it offers to
//! the shard and the application are in `methods`.

mod auth_retry;
mod await_ack;
mod client_transaction;
mod client_transactions;
mod dial;
mod dialler;
mod error;
mod flow_lost;
mod flow_switch;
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

use callring_base::flow::Flow;
use callring_base::time::Instant;
pub use client_transaction::branch_hash;
pub use client_transactions::ClientTransactions;
pub use dial::Dial;
pub use dialler::{DialState, PendingInviteSnapshot};
pub use error::CallError;
pub use flow_lost::FlowRecovery;
pub use methods::OwedRequest;
pub use notify::Subscriptions;
pub use refresh::Refresher;
pub use reply::{Reliability, Reply};
pub use server_transactions::{ServerTransactions, reply_flow, server_key};
pub use snapshot::{LegSnapshot, LegSnapshotExt};
pub use teardown::HangupOptions;
pub use uac::{Egress, PendingRequest};

use self::auth_retry::{AuthRetries, without_challenge};
use self::client_transaction::{ClientOutcome, RequestPurpose};
use self::dial::DEFAULT_MAX_FORWARDS;
use self::dialler::Dialler;
use self::lifecycle::{ActiveState, Lifecycle};
use self::offers::HeldAnswer;
use self::outbox::Outbox;
use self::provisional::Provisionals;
use self::refresh::RefreshOutcome;
use self::remote_target_dns::TargetLookup;
use self::respond::Responder;
use self::responses::{AckTiming, ResponseHandler};
use self::uac::{RequestWriter, as_body};
use self::uas::{Handled, RequestHandler};
pub use crate::capabilities::{ALLOW, EVENTS, SUPPORTED, SUPPORTED_VALUE, package};

/// The mark of a request whose failure does not end the dialog, because its sender also weighs
/// other evidence (SIP.md S11.1).
#[doc(hidden)]
pub const LIVENESS_MARK: u32 = u32::MAX - 2;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState, has_sdp};
use crate::effect::{ClientRequestId, Effect, EndCause, Event, Outgoing, OutgoingKind};
use crate::header::without_tag;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::earliest;
use crate::uri::Uri;
use crate::write::BuildError;

/// One SIP dialog with its transactions, offer/answer state and timers.
///
/// Pass it requests, responses and timeouts, then drain `take_effects`. Hand each output that the
/// gate releases back to `emit`.
#[derive(Clone, Debug)]
pub struct Leg {
    dialog: Dialog,
    /// The initial INVITE of an outgoing leg. It outlives the leg's end, because another fork may
    /// answer the same INVITE.
    dialing: Option<DialState>,
    lifecycle: Lifecycle,
    /// The final status of the initial request, once there is one.
    status: Option<u16>,
    /// The transactions of the peer's requests.
    servers: ServerTransactions,
    /// The transactions of our requests.
    clients: ClientTransactions,
    /// Our reliable provisional responses.
    provisionals: Provisionals,
    /// The offer/answer state.
    negotiation: Negotiation,
    /// The application's answer to an offer in a response.
    sdp_answer: HeldAnswer,
    /// The standalone subscription that this leg is, or the REFER subscriptions in its dialog.
    subscriptions: Subscriptions,
    /// Requests to retry with credentials. The queue is also used after the leg has ended, because
    /// the peer may challenge our BYE.
    auth_retries: AuthRetries,
    /// Whether the peer's connection is lost. A BYE may wait for a new one.
    recovery: FlowRecovery,
    /// The DNS lookup of the callee's remote target.
    target_lookup: TargetLookup,
    /// The effects that the shard has yet to drain.
    out: Outbox,
}

/// # Creation
impl Leg {
    fn new(dialog: Dialog, dialing: Option<DialState>) -> Self {
        Self {
            status: (dialog.stage != DialogState::Early).then_some(200),
            dialog,
            dialing,
            lifecycle: Lifecycle::Up(ActiveState::default()),
            servers: ServerTransactions::default(),
            clients: ClientTransactions::default(),
            provisionals: Provisionals::default(),
            negotiation: Negotiation::default(),
            sdp_answer: HeldAnswer::default(),
            subscriptions: Subscriptions::default(),
            auth_retries: AuthRetries::default(),
            recovery: FlowRecovery::default(),
            target_lookup: TargetLookup::default(),
            out: Outbox::default(),
        }
    }

    /// Creates a leg from a received INVITE or SUBSCRIBE without a To tag. `local_tag` is our To
    /// tag: a [locator](crate::locator), from which any member can find the call.
    #[must_use]
    pub fn incoming(invite: Message, flow: &Flow, local_tag: &str, now: Instant) -> Self {
        let mut leg = Self::new(Dialog::incoming(&invite, local_tag, flow), None);
        if *invite.method() == Method::Subscribe {
            leg.subscriptions = Subscriptions::standalone(&invite);
        } else if has_sdp(&invite) {
            leg.negotiation.on_their_offer(invite.cseq_number());
        }

        leg.responder().deliver_initial(invite, flow, now);
        leg
    }

    /// Creates a leg and queues its INVITE for the gate. The remote address of the `egress` flow is
    /// the destination if neither Route nor Request-URI has an IP address. We generate both the
    /// Call-ID and the tag.
    ///
    /// # Errors
    /// [`CallError::Write`] if the INVITE cannot be built.
    pub(crate) fn outgoing(
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        egress: Egress,
    ) -> Result<Self, CallError> {
        let mut leg = Self::unsent(dial, call_id_and_tag, &egress.flow)?;
        leg.writer().write(
            Method::Invite,
            RequestPurpose::Dial,
            &dial.fields(),
            as_body(&dial.body),
            egress,
        )?;
        Ok(leg)
    }

    /// Like `Leg::outgoing`, but the INVITE waits until [`Leg::set_targets`] supplies the
    /// resolved targets. `flow` is the flow of the party that requested the leg.
    ///
    /// # Errors
    /// [`CallError::Write`] if the target is invalid.
    pub fn outgoing_unresolved(
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        flow: &Flow,
    ) -> Result<Self, CallError> {
        let mut leg = Self::unsent(dial, call_id_and_tag, flow)?;
        if let Some(dialing) = &mut leg.dialing {
            dialing.await_resolution(PendingRequest::first(dial));
        }

        leg.out.mark_changed();
        Ok(leg)
    }

    /// Creates an outgoing leg without building its INVITE.
    fn unsent(dial: &Dial, call_id_and_tag: [&str; 2], flow: &Flow) -> Result<Self, CallError> {
        if Uri::parse(&dial.target).is_ok_and(|uri| uri.has_headers()) {
            return Err(BuildError::NotAUri.into()); // a Request-URI may not have headers
        }

        let from = without_tag(&dial.from);
        let to = without_tag(&dial.to);
        let uris = [from.as_ref(), to.as_ref(), dial.target.as_str()];
        let dialog = Dialog::outgoing(uris, &dial.routes, call_id_and_tag, flow);
        Ok(Self::new(dialog, Some(DialState::new(dial))))
    }

    /// Creates an ended leg without effects, for a call that has no legs yet.
    pub(crate) fn placeholder(flow: &Flow) -> Self {
        let mut leg = Self::new(Dialog::outgoing([""; 3], &[], [""; 2], flow), None);
        leg.abandon();
        leg
    }

    /// Creates a leg for another dialog of the same INVITE, in the state before any response. A
    /// forked INVITE may create several dialogs (RFC 3261 12.1.2), and each gets its own client
    /// transaction under the same branch. `SipCall` matches responses to forks.
    pub(crate) fn fork(&self) -> Self {
        let dialing = self.dialing.as_ref().map(DialState::fork);
        let mut fork = Self::new(self.dialog.clone(), dialing);
        fork.clients = self.clients.fork();

        if let Some(dialing) = &fork.dialing {
            fork.negotiation =
                dialing.reset_dialog(&mut fork.dialog, fork.clients.initial_invite());
        }
        fork
    }
}

/// # Inputs and outputs
impl Leg {
    /// Handles a request that belongs to this leg's dialog or transactions.
    pub fn on_request(&mut self, request: Message, flow: &Flow, now: Instant) {
        let previous_flow = self.dialog.flow.id();
        let handler = RequestHandler {
            is_dialing: self.is_dialing(),
            has_open_invite: self.clients.has_open(&Method::Invite),
            has_open_refer: self.clients.has_open(&Method::Refer),
            responder: self.responder(),
            flow,
            now,
        };

        match handler.handle(request) {
            Handled::Done => {}
            Handled::Absorbed => {
                // The member that held a lost connection keeps retransmitting the peer's request
                // within the cluster (FLOWS.md F1.2). Absorbing such a copy has just directed the
                // responses to the lost connection, so direct them to its replacement again.
                if let Some(responses) = self.recovery.response_flow() {
                    self.servers.replace_flow(&self.dialog.flow, responses);
                }
                self.sweep();
            }
            Handled::EndsLeg { cause, request } => self.end_by(cause, Some(request)),
        }

        self.on_new_flow(previous_flow, now);
    }

    /// Handles a response with one of our branches.
    pub fn on_response(&mut self, response: &Message, now: Instant) {
        let Some(matched) = self.clients.on_response(response, now, &mut self.out) else {
            return;
        };
        let id = matched.id;
        let status = response.status().unwrap_or(500);

        // A CANCEL may be sent only after a provisional response (RFC 3261 9.1).
        let is_proceeding = status < 200 && matched.was_pending && matched.method == Method::Invite;
        if is_proceeding {
            if let Some(mut dialler) = self.dialler() {
                dialler.send_wanted_cancel();
            }
            let headers = self.lifecycle.cancel_headers();
            self.clients.queue_wanted_cancel(headers, &mut self.out);
        }

        let mut handler = ResponseHandler {
            id,
            dialog: &mut self.dialog,
            clients: &mut self.clients,
            negotiation: &mut self.negotiation,
            target_lookup: &mut self.target_lookup,
            dialing: self.dialing.as_mut(),
            up: self.lifecycle.up_mut(),
            out: &mut self.out,
        };
        if is_proceeding && status > 100 {
            handler.on_provisional(response, now);
        } else if matched.delivered && matched.was_pending {
            let ack = handler.on_final(&matched.method, response, now);
            self.writer().acknowledge_abandoned(id, status);
            if ack == AckTiming::Now {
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
        let dialing = up.and(self.dialing.as_ref());

        let deadlines = [
            self.servers.next_deadline(),
            self.clients.next_deadline(),
            self.provisionals.next_deadline(),
            up.and_then(|up| up.next_deadline(self.sdp_answer.is_awaited())),
            dialing.and_then(|dialing| dialing.next_deadline(&self.clients)),
            self.subscriptions.next_deadline(self.lifecycle.is_ended()),
            self.auth_retries.next_deadline(),
            self.caller_deadline(),
            self.next_reconnect_at(),
        ];
        deadlines.into_iter().fold(None, earliest)
    }

    /// Fires all timers that are due.
    pub fn on_timeout(&mut self, now: Instant) {
        self.fire_transaction_timers(now);
        self.fire_acknowledgement_timers(now);
        self.fire_subscription_timers(now);

        if let Some(up) = self.lifecycle.up_mut() {
            up.delay_blocked_refresh(&self.dialog, &self.servers, &self.clients, now);
            up.on_session_timeout(&mut self.recovery, now, &mut self.out);
        }

        // A cancelled initial INVITE has had no final response in time (RFC 3261 9.1).
        if let Some(id) = self.dialler().and_then(|dialler| dialler.on_timeout(now)) {
            self.on_request_done(id, None, now);
            self.clients.remove(id);
        }

        if self.caller_deadline().is_some_and(|until| until <= now) {
            self.end(EndCause::Cancelled); // the caller has not reconnected
        }

        self.sweep();
        self.responder().queue_held_2xx();
    }

    /// Retransmits what the transactions have due, and completes our requests that have timed out.
    fn fire_transaction_timers(&mut self, now: Instant) {
        self.servers.on_timeout(now, &mut self.out);

        let lost_flow = self.recovery.lost_connection(&self.dialog);
        let ended = self.lifecycle.is_ended();
        let timed_out = self
            .clients
            .on_timeout(lost_flow, ended, now, &mut self.out);
        self.time_out_requests(timed_out, now);
    }

    /// Retransmits or gives up on the responses that wait for an ACK or a PRACK.
    fn fire_acknowledgement_timers(&mut self, now: Instant) {
        let out = &mut self.out;
        if let Some(up) = self.lifecycle.up_mut() {
            let policy = up.probe_policy(&self.recovery, &self.dialog);
            up.on_ack_timeout(&self.clients, &mut self.negotiation, policy, now, out);
        }

        if let Some(id) = self.provisionals.on_timeout(&self.servers, now, out) {
            // RFC 3262 3: the INVITE is rejected with a 5xx. This cannot fail: the request is
            // pending and the reply has no custom fields.
            let _ = self.respond(id, &Reply::new(504));
        }
    }

    /// Expires the REFER subscriptions, or the standalone subscription that this leg is.
    fn fire_subscription_timers(&mut self, now: Instant) {
        let ended = self.lifecycle.is_ended();
        self.subscriptions.on_timeout(ended, now, &mut self.out);
        if !ended && self.is_subscription() {
            if self.dialog.stage == DialogState::Early && !self.servers.is_live() {
                // The SUBSCRIBE timed out without a response, and it is too late to send one (RFC
                // 4320 4.2).
                self.end(EndCause::Refused);
            } else {
                self.subscriptions.expire_standalone(now, &mut self.out);
            }
        }
    }

    /// Returns and clears the flag that marks the leg's snapshot as out of date.
    pub(crate) fn take_changed(&mut self) -> bool {
        self.out.take_changed()
    }

    /// Drains the leg's effects, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.out.take_effects()
    }

    /// Sends an output that the gate has released, and starts its transaction's timers.
    pub fn emit(&mut self, outgoing: Outgoing, now: Instant) {
        let servers = &mut self.servers;
        let out = &mut self.out;

        match outgoing.kind {
            OutgoingKind::Stateless(flow, bytes) => out.send(*flow, bytes),
            OutgoingKind::Provisional(id, bytes) => servers.send_provisional(id, bytes, out),
            OutgoingKind::Reliable(rseq) => self.provisionals.emit(rseq, servers, now, out),
            OutgoingKind::Final(id) => {
                if self.responder().emit_final(id, now) {
                    self.sweep();
                }
            }
            OutgoingKind::Request(id) => {
                let purpose = self.clients.emit(id, now, out);
                if let (Some(purpose), Some(dialing)) = (purpose, &mut self.dialing) {
                    dialing.on_sent(purpose, now);
                }
            }
            OutgoingKind::Ack(id) => {
                self.clients.emit_ack(id, out);
                self.sweep();
            }
        }
    }

    /// Completes requests that will get no response.
    fn time_out_requests(&mut self, ids: Vec<ClientRequestId>, now: Instant) {
        for id in ids {
            self.on_request_done(id, None, now);
        }
    }

    /// Dispatches the final outcome of our request to the responsible field or to the application.
    /// `message` is `None` on a timeout.
    fn on_request_done(&mut self, id: ClientRequestId, mut message: Option<Message>, now: Instant) {
        let status = message.as_ref().and_then(Message::status).unwrap_or(408);
        let Some(client) = self.clients.find(id) else {
            return;
        };
        let purpose = client.purpose;
        let mark = client.label;
        let method = client.method.clone();

        if let Some(cseq) = client.cseq() {
            // An SDP answer would already have closed our offer. An offer that is still open at the
            // end of its transaction has therefore failed.
            let was_answered = false;
            self.negotiation.on_our_request_done(cseq, was_answered);
        }
        self.out.mark_changed();
        // The leg no longer awaits the outcome of an abandoned re-INVITE.
        if client.is_given_up() && !client.is_initial_invite() {
            return;
        }

        // A request that is retried has no outcome yet.
        if self.try_schedule_retry(id, message.as_ref()) {
            return;
        }

        if matches!(purpose, RequestPurpose::App | RequestPurpose::Dial)
            && let Some(client) = self.clients.find(id)
        {
            message = message.map(|response| without_challenge(client, response));
        }
        let response = message.as_ref();
        let outcome = ClientOutcome {
            id,
            status,
            response,
            now,
        };

        match purpose {
            RequestPurpose::Refresh => self.on_refresh_outcome(&outcome),
            // Only the INVITE's outcome matters.
            RequestPurpose::Prack | RequestPurpose::Cancel => {}
            RequestPurpose::Dial => {
                // This differs from `status` if a challenge has been replaced with a 500.
                self.status = Some(response.and_then(Message::status).unwrap_or(408));
                if let Some(dialler) = self.dialler()
                    && let Some(cause) = dialler.on_outcome(id, message)
                {
                    self.end(cause);
                }
            }
            RequestPurpose::Notify => self.on_subscription_outcome(&outcome),
            RequestPurpose::App if method == Method::Bye => self.lifecycle.on_bye_outcome(response),
            RequestPurpose::App => self.on_app_outcome(&outcome, mark, method),
        }
    }

    /// Schedules a retry of our request after a challenge or a 422. Returns whether it did.
    fn try_schedule_retry(&mut self, id: ClientRequestId, response: Option<&Message>) -> bool {
        let Some(client) = self.clients.find(id) else {
            return false;
        };

        let retries = &mut self.auth_retries;
        let leg_ended = self.lifecycle.is_ended();
        if retries.try_schedule(client, leg_ended, self.dialing.as_mut()) {
            return true;
        }

        if let Some(response) = response
            && response.status() == Some(422)
            && let Some(refresher) = self.lifecycle.refresher_mut()
            && let Some(retry) = refresher.retry_after_422(client, response)
        {
            return retries.try_schedule_after_422(client.purpose, retry, self.dialing.as_mut());
        }
        false
    }

    /// Handles the outcome of our target or session refresh.
    fn on_refresh_outcome(&mut self, outcome: &ClientOutcome<'_>) {
        let Some(up) = self.lifecycle.up_mut() else {
            return;
        };

        let result = up.on_refresh_outcome(
            outcome,
            &self.dialog,
            &self.servers,
            &self.clients,
            &mut self.out,
        );
        if result == RefreshOutcome::Lost {
            self.on_dialog_lost();
        }
    }

    /// Reports the outcome of the application's request. `mark` is its label for that request.
    fn on_app_outcome(&mut self, outcome: &ClientOutcome<'_>, mark: u32, method: Method) {
        let status = outcome.status;
        if method == Method::Refer {
            self.on_subscription_outcome(outcome);
        }
        if matches!(status, 405 | 501)
            && let Some(response) = outcome.response
        {
            // The peer does not support the method, so remove it from the peer's Allow list.
            self.dialog.on_unknown(&method, response);
        }

        // While the peer's connection is lost, the request may never have reached it. A timeout
        // then does not end the dialog (FLOWS.md F4.4).
        let is_failure = status == 481 || (status == 408 && !self.is_disconnected());
        let failed = is_failure && mark != LIVENESS_MARK;
        // The failure of a subscription does not end the call in its dialog (RFC 5057 5.1).
        let is_event = matches!(method, Method::Notify | Method::Subscribe);
        // An OPTIONS request tests whether the peer still has the call. If it fails, the leg ends
        // without waiting for a pending ACK or final response.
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

    /// Handles the outcome of our REFER or NOTIFY.
    fn on_subscription_outcome(&mut self, outcome: &ClientOutcome<'_>) {
        let is_standalone = self.is_subscription();
        let is_terminated = is_standalone && self.lifecycle.is_ended();
        if !is_terminated
            && let Some(cause) =
                self.subscriptions
                    .on_outcome(outcome, &self.clients, &mut self.out)
        {
            self.end(cause);
        }

        if is_standalone && outcome.response.is_some() {
            self.lifecycle.confirm_end();
        }
    }

    /// Removes terminated transactions.
    fn sweep(&mut self) {
        self.servers.sweep(|terminated| {
            if terminated.is_unanswered {
                self.negotiation.on_their_request_done(terminated.cseq);
            }
            if terminated.is_invite {
                self.provisionals.forget(terminated.cseq);
            }
        });
        self.clients.sweep();
    }

    fn responder(&mut self) -> Responder<'_> {
        Responder {
            dialog: &mut self.dialog,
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
        let (writer, ..) = self.writer_with_senders();
        writer
    }

    /// Borrows a writer together with the lifecycle, which sends BYE, PRACK and refreshes, and the
    /// subscriptions, which send NOTIFY.
    fn writer_with_senders(&mut self) -> (RequestWriter<'_>, &mut Lifecycle, &mut Subscriptions) {
        let writer = RequestWriter {
            dial_max_forwards: self
                .dialing
                .as_ref()
                .map_or(DEFAULT_MAX_FORWARDS, DialState::max_forwards),
            dialog: &mut self.dialog,
            clients: &mut self.clients,
            negotiation: &mut self.negotiation,
            sdp_answer: &mut self.sdp_answer,
            out: &mut self.out,
            digest: None,
        };
        (writer, &mut self.lifecycle, &mut self.subscriptions)
    }

    /// Returns `None` unless this is an outgoing leg.
    fn dialler(&mut self) -> Option<Dialler<'_>> {
        Some(Dialler {
            state: self.dialing.as_mut()?,
            clients: &mut self.clients,
            out: &mut self.out,
            cancel_headers: self.lifecycle.cancel_headers(),
        })
    }
}
