//! Dispatches the effects of the cluster layer to the shard's components.
//!
//! The cluster layer treats calls as opaque records. Its effects report that this shard has gained
//! or lost a record, release or drop held outputs, and deliver the messages that were routed to a
//! record. The key shows whether that is a call or a named record, such as a user's bindings
//! (NAMES.md), and thus which component handles the effect.
//!
//! Much of this file concerns partitions. A call that no reachable member has may still run on the
//! other side, so a 481 or a BYE is sent only once that is ruled out.

use bytes::Bytes;
use callring_app::Signal;
use callring_app::internal_dialog::joins_call;
use callring_base::app_version::AppVersion;
use callring_base::error::SignalError;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, SHARED};
use callring_base::reason::Reason;
use callring_base::task::{TaskOutcome, TaskRun};
use callring_base::time::{Duration, Instant};
use callring_cluster::effect::Effect;
use callring_cluster::wire::{Ending, Record, RelayPayload, ReservationResult, Submit};
use callring_queues::ShardAddress;
use callring_sip::locator::owner_hint;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::Shard;
use crate::io::{ControlResponse, Output, Step};
use crate::shard::auth::DIRECTORY;
use crate::shard::calls::{CallsHandler, SignalAck, Takeover};
use crate::shard::cdr_queue::{CDR_TASKS, CdrQueue};
use crate::shard::common::{GatedOutput, Requester, RunId, is_user, position_key};
use crate::shard::context::NO_REPLY;
use crate::shard::originate::{self, OriginateRequest};
use crate::shard::orphan_dialogs::OrphanDialogs;
use crate::shard::partition::{
    DialogRepair, DiscardedRecord, Reconciler, SenderAction, SupersededLegs,
};
use crate::shard::peers::PORT_CHECKS;
use crate::shard::shared_record::{self, SharedMessage};
use crate::shard::subscriptions::is_subscription;
use crate::shard::trace::released_step;
use crate::shard::{incoming_call, queues, registrar};

/// Returns whether a message is the initial request of a call. An internal INVITE that joins two
/// calls of the cluster is not: it belongs to an existing call.
fn starts_call(message: &Message, flow: &Flow) -> bool {
    let is_initial = message.is_request() && message.to_tag().is_none();
    is_initial && message.method().may_begin() && !joins_call(message, flow)
}

impl Shard {
    pub(super) fn on_effect(&mut self, effect: Effect<GatedOutput>, now: Instant) {
        match effect {
            Effect::Frame { to, address, frame } => {
                let cx = &mut self.cx;
                cx.outbox.send_frame(to, address, &frame);
            }
            Effect::Release { key, output, held } => self.release(key, output, held, now),
            Effect::Drop { key, output } => {
                let step = Step::Dropped {
                    what: output.description().to_owned(),
                };
                self.cx.trace_step(key, step);
            }
            Effect::Deliver { key, message } => self.on_deliver(key, message, now),
            Effect::Activated { key, .. } if is_user(key) => {
                self.registrar.on_owned(&self.cx, key, now);
            }
            Effect::Activated { key, .. } | Effect::RecordMerged { key }
                if is_subscription(key) =>
            {
                self.subscriptions.on_changed(&self.cx, key, now);
            }
            Effect::Yielded { key } if is_subscription(key) => self.subscriptions.forget(key),
            // The other named records have no state outside the cluster layer.
            Effect::Activated { key, .. } | Effect::Yielded { key } if key.is_name() => {}
            Effect::RecordMerged { key } if is_user(key) => {
                self.registrar.on_merged(&mut self.cx, key, now);
            }
            Effect::RecordMerged { .. } => {}
            Effect::Activated {
                key,
                record,
                cseq_floor,
                first_message_at,
                taken_from,
            } => {
                let takeover = Takeover {
                    cseq_floor,
                    requested_at: first_message_at,
                    previous_owner: taken_from,
                };
                self.on_activated(key, &record, takeover, now);
            }
            Effect::HandoverOffered(request) => self.calls().on_handover_offered(&request, now),
            Effect::ForeignReplica { key } => self.calls().check_replica(key, now),
            Effect::NoReader { record, cseq_floor } => {
                let takeover = Takeover {
                    cseq_floor,
                    requested_at: None,
                    previous_owner: None,
                };
                self.calls().end_unreadable(&record, takeover, now);
            }
            // A record of a higher ballot has replaced `former`, whose legs the new owner
            // must learn of. That is not needed if the whole record is already on its way there.
            Effect::Superseded { former, .. } if self.discarded.contains(&former) => {}
            Effect::Superseded { former, ballot } => {
                SupersededLegs::report(&mut self.cx, &former, ballot, now);
            }
            Effect::Yielded { key } => {
                self.cdrs.drop_parked(key);
                self.calls().yield_call(key, now);
            }
            // A UA has ended the call here, but the owner with the higher ballot still runs it
            // (PROTOCOL.md rule 22).
            Effect::EndedHere { key, ballot } => {
                let body = Signal::ENDED_ELSEWHERE.into();
                let message = self.cx.signal_message(NO_REPLY, body);
                self.cx
                    .cluster
                    .routing()
                    .route_to(key, ballot, message, now);
            }
            Effect::NotFound {
                key,
                message,
                cut_off,
            } => self.on_not_found(key, message, cut_off, now),
            // A ringing call's reservation must be decided again, as after a stall, because another
            // member may have started a call for its INVITE (PROTOCOL.md rule 27).
            Effect::ReservationReopened { key } => self.calls().on_reservation_in_doubt(key),
            Effect::ReservationDecided { key, result } => {
                self.on_reservation_result(key, result, now);
            }
            // A call without a record needs one, for a handover or because a replica is available
            // now.
            Effect::RecordNeeded { key } => self.calls().replicate_early(key, now),
            Effect::FallbackResponse { key, response } => self.on_setup_failed(key, &response),
            // An endpoint has abandoned its connection to a silent member (FLOWS.md F4.6).
            Effect::MemberFailed => {
                self.refreshes.rescan(now);
                for member in self.cx.cluster.failed_members() {
                    self.cx.peers.on_node_failure(member.node, now);
                }
            }
            // No member knows the transaction of this request.
            Effect::Unroutable { message } => self.on_unknown_transaction(message),
            // Another member has submitted a request or response to this one.
            Effect::Submitted(Submit { hops, flow, bytes }) => {
                let hops = hops.saturating_add(1);
                let route = self.ingress().on_submitted(flow, bytes, hops, now);
                self.dispatch(route, now);
            }
            // A request that this member has submitted to another needs a new member to serve it.
            // Its count of hops starts again at 0.
            Effect::Resubmit { flow, bytes } => {
                let route = self.ingress().on_submitted(flow, bytes, 0, now);
                self.dispatch(route, now);
            }
            Effect::Egress(egress) => self.cx.send_for_owner(egress),
            Effect::Queues { from, shard, body } => {
                let from = ShardAddress {
                    member: from,
                    shard,
                };
                queues::on_frame(&mut self.cx, from, &body, now);
            }
            Effect::SignalAnswer(answer) => {
                let is_for_discarded =
                    self.discarded
                        .on_reply(&mut self.cx, answer.request_id, now);
                if !is_for_discarded {
                    self.control_requests.on_signal_answer(&mut self.cx, answer);
                }
            }
        }
    }

    /// Starts a call that this member is to originate, or takes a running one over.
    fn on_activated(&mut self, key: CallId, record: &Record, takeover: Takeover, now: Instant) {
        self.discarded.on_activated(&mut self.cx, key, now);
        match OriginateRequest::read(&record.bare_state()) {
            Some(request) => match request.create_call(&self.cx, key, now) {
                Some(call) => self.calls().start(key, call, Some(request.payload), now),
                None => {
                    // The call has no state yet, so any version of the application can start it.
                    let app = AppVersion::new(&request.app, 0);
                    self.calls()
                        .seek_reader(key, record.ballot, Some(&app), now);
                }
            },
            None => self.calls().take_over(record, takeover, now),
        }

        // A state that this member gave up earlier must be compared before other members report
        // its legs as superseded (PROTOCOL.md rule 22).
        let hint = owner_hint(self.cx.node.me().node);
        self.discarded.resend(&mut self.cx, key, hint, now);
    }

    /// Reports a record that this member has given up to the call's next owner (PROTOCOL.md rule
    /// 22).
    pub(super) fn on_discarded(&mut self, record: Record, winner: Ballot, now: Instant) {
        // No endpoint has ended the call here, so it may still be running at the next owner.
        if record.end == Ending::ByTime {
            self.calls.ended.remove(record.key);
        }

        let discarded = DiscardedRecord {
            is_delivering_cdr: self.cdrs.is_delivering(record.key),
            record,
        };
        self.discarded.add(&mut self.cx, discarded, winner, now);
    }

    /// Borrows the components that reconciling a call needs at the same time.
    fn reconciliation_components(&mut self) -> (CallsHandler<'_>, &mut OrphanDialogs, &CdrQueue) {
        let calls = CallsHandler {
            cx: &mut self.cx,
            calls: &mut self.calls,
            pin_probes: &mut self.pin_probes,
            refreshes: &mut self.refreshes,
        };
        (calls, &mut self.orphans, &self.cdrs)
    }

    /// Reconciles a call with a record that another owner has given up.
    fn reconcile(&mut self, discarded: &DiscardedRecord, requester: Requester, now: Instant) {
        let (handler, _, cdrs) = self.reconciliation_components();
        let action = Reconciler { handler, cdrs }.reconcile(discarded, now);
        if action == SenderAction::Forget {
            self.confirm_discarded(requester, now);
        }
    }

    /// Confirms a discarded record to its sender, which then stops repeating it.
    fn confirm_discarded(&mut self, requester: Requester, now: Instant) {
        if requester.member.node == self.cx.node.me().node {
            self.discarded
                .on_reply(&mut self.cx, requester.request_id, now);
        } else {
            self.control_requests
                .send_signal_outcome(&mut self.cx, requester, None);
        }
    }

    /// Executes an output that was held until the state behind it was replicated.
    fn release(&mut self, key: CallId, output: GatedOutput, held: Duration, now: Instant) {
        if self.cx.tracer.is_fully_traced(key) {
            let step = released_step(&self.cx.cluster, &self.cx.node.view, key, &output, held);
            self.cx.trace_step(key, step);
        }

        match output {
            GatedOutput::Sip(leg, outgoing) => {
                self.calls().send_output_and_drive(key, leg, outgoing, now);
            }
            GatedOutput::Task(number) => match self.duties.schedules.find(key) {
                Some(task) => task.on_release(&mut self.cx, number, now),
                None => self.calls().begin_task(key, number, now),
            },
            GatedOutput::Originated(request_id) => {
                let answer = ControlResponse::Originated(Ok(key));
                self.control_requests
                    .respond(&mut self.cx, request_id, answer);
            }
            GatedOutput::SignalReply(requester, refusal) => {
                self.control_requests
                    .send_signal_outcome(&mut self.cx, requester, refusal);
            }
            GatedOutput::Stateless(flow, bytes) => {
                self.cx.sender().send_sip(Some(key), flow, bytes);
            }
            GatedOutput::Cdr(cdr) => self.cdrs.push(&mut self.cx, key, cdr, now),
            GatedOutput::Run(run) => self.cx.outbox.push(Output::Task(*run)),
            GatedOutput::Signal(call, body) => self.cx.send_signal(call, body, now),
        }
    }

    /// Routes a task's outcome to the component that started it.
    pub(super) fn on_task_done(
        &mut self,
        key: CallId,
        run: RunId,
        outcome: TaskOutcome,
        now: Instant,
    ) {
        if let Some(task) = self.duties.schedules.find(key) {
            return task.on_end(&mut self.cx, run, outcome.as_ref().err(), now);
        }

        if key == CDR_TASKS {
            self.cdrs.on_task_done(&mut self.cx, run, outcome, now);
        } else if key == PORT_CHECKS {
            // The outcome is the server's address if its port is closed.
            if let Ok(text) = outcome
                && let Ok(address) = String::from_utf8_lossy(&text).parse()
            {
                self.calls.server_monitor.on_port_closed(address, now);
                self.cx.peers.set_closed(address, now);
            }
        } else if key == DIRECTORY {
            let directory = self.cx.auth.directory.as_mut();
            let result = directory.and_then(|directory| directory.on_response(run.number, outcome));
            let Some(finished) = result else {
                return;
            };

            if let Some(error) = finished.invalid {
                self.cx.trace_step(key, Step::InvalidResponse { error });
            }
            self.redeliver(vec![finished.request], now);
        } else if is_user(key) {
            self.registrar
                .on_task_done(&mut self.cx, key, run.number, &outcome, now);
        } else {
            self.calls().on_task_done(key, run, outcome, now);
        }
    }

    /// Starts a call's operation on a shared record.
    pub(super) fn start_shared_op(&mut self, run: &TaskRun, now: Instant) {
        if let Err(error) = self.shared_ops.begin(&mut self.cx, run, now) {
            let id = RunId {
                number: run.number,
                epoch: run.epoch,
            };
            self.on_task_done(run.key, id, Err(error), now);
        }
    }

    /// Handles a request at its shared record, or a response at its call.
    fn on_shared(&mut self, key: CallId, message: SharedMessage, now: Instant) {
        match message {
            SharedMessage::Answer(run, outcome) => {
                self.shared_ops.finish(run);
                let id = RunId {
                    number: run.number,
                    epoch: run.epoch,
                };
                self.on_task_done(key, id, outcome, now);
            }
            _ if key.kind() != Some(SHARED) => {}
            SharedMessage::Get(run) => shared_record::serve(&mut self.cx, key, run, None, now),
            SharedMessage::Change(run, change) => {
                shared_record::serve(&mut self.cx, key, run, Some(change), now);
            }
        }
    }

    /// Responds to the caller of a call whose owner has failed, or that this member has given up.
    fn on_setup_failed(&mut self, key: CallId, fallback: &[u8]) {
        if let Some(call) = self.calls.get(key)
            && let Some(setup) = &call.pending_setup
        {
            incoming_call::reject_given_up_invite(
                &mut self.cx,
                key,
                setup,
                call.has_responded,
                fallback,
            );
        } else {
            incoming_call::send_fallback(&mut self.cx, key, fallback);
        }
    }

    /// Applies the result of an INVITE reservation, which decides which call continues if several
    /// members have started one for that INVITE (SIP.md S3.1).
    fn on_reservation_result(&mut self, key: CallId, result: ReservationResult, now: Instant) {
        if result == ReservationResult::Granted {
            self.calls().on_reservation_granted(key, now);
        } else if let Some(denied) = self.calls().drop_denied_call(key, now) {
            incoming_call::forward_to_winner(&mut self.cx, denied, result, now);
        }
    }

    /// Handles a SIP message or signal that the cluster layer has routed to a record of this shard.
    fn on_deliver(&mut self, key: CallId, message: RelayPayload, now: Instant) {
        // Several inputs may be handled before their effects. If a later one has cost this member
        // the ownership of the call, its new owner must respond.
        if self.calls.contains(key) && !self.cx.cluster.owned(key).is_active() {
            return self.cx.cluster.routing().route(key, None, message, now);
        }

        match message {
            RelayPayload::Sip { flow, bytes } => {
                let Ok(message) = Message::parse(bytes) else {
                    return;
                };
                if key.is_name() {
                    self.registrar
                        .on_sip(&mut self.cx, key, &message, &flow, now);
                } else if self.calls.contains(key) {
                    self.cx.input_wait = self.cx.cluster.delivery_wait(now);
                    self.deliver(key, message, &flow, now);
                    self.cx.input_wait = Duration::ZERO;
                } else if self.calls.ended.contains(key) {
                    self.ingress().on_ended_call(key, &message, &flow, now);
                } else if starts_call(&message, &flow) {
                    // A retransmission for a call whose reservation was denied. The original
                    // request was forwarded to the winning call, and a 481 would end that one.
                } else if message.is_request() {
                    self.cx.sender().respond(&message, &flow, 481);
                }
            }
            RelayPayload::Signal {
                requester: member,
                shard,
                request_id,
                body,
            } => {
                let requester = Requester {
                    member,
                    shard,
                    request_id,
                };
                self.on_signal(key, requester, body, now);
            }
        }
    }

    /// Handles a signal that has reached its call or named record. Besides those for applications,
    /// signals carry the requests between components, which are recognised by the key or by a
    /// prefix of the body.
    fn on_signal(&mut self, key: CallId, requester: Requester, body: Bytes, now: Instant) {
        let request_id = requester.request_id;
        let result = if is_user(key) {
            self.registrar.on_request(&mut self.cx, key, &body, now)
        } else if is_subscription(key) {
            return self.subscriptions.on_report(&mut self.cx, key, &body, now);
        } else if let Some(shared) = SharedMessage::read(&body) {
            return self.on_shared(key, shared, now);
        } else if let Some(request) = OriginateRequest::read(&body) {
            let Err(error) = request.respond(&mut self.cx.cluster, key, requester, now) else {
                return;
            };
            let refusal = Some(error.to_string());
            return self
                .control_requests
                .send_signal_outcome(&mut self.cx, requester, refusal);
        } else if let Some(discarded) = DiscardedRecord::read(&body) {
            return self.reconcile(&discarded, requester, now);
        } else if let Some(repair) = DialogRepair::read(&body) {
            let (mut calls, orphans, _) = self.reconciliation_components();
            return repair.apply(&mut calls, orphans, key, now);
        } else if let Some(superseded) = SupersededLegs::read(&body) {
            let (mut calls, orphans, _) = self.reconciliation_components();
            return superseded.apply(&mut calls, orphans, key, now);
        } else if request_id == NO_REPLY {
            self.calls().on_signal(key, body, now)
        } else {
            let result = self.calls().on_awaited_signal(key, requester, body, now);
            self.cx.cluster.owned_mut(key).note_input(now);
            match result {
                Ok(SignalAck::Gated) => return,
                Ok(SignalAck::Immediate) => Ok(()),
                Err(error) => Err(error),
            }
        };

        let refusal = result.err().map(|error| error.to_string());
        if is_user(key) && request_id != NO_REPLY {
            // Hold the response until the removal is replicated, or a successor could restore the
            // bindings.
            let reply = GatedOutput::SignalReply(requester, refusal);
            registrar::try_hold(&mut self.cx, key, reply, now);
        } else {
            self.control_requests
                .send_signal_outcome(&mut self.cx, requester, refusal);
        }
    }

    /// Handles a CANCEL or ACK whose INVITE no member knows, or an INVITE that could not be
    /// forwarded (SIP.md S3.8).
    fn on_unknown_transaction(&mut self, message: RelayPayload) {
        if let RelayPayload::Sip { flow, bytes } = message
            && let Ok(request) = Message::parse(bytes)
        {
            if *request.method() == Method::Cancel && self.may_ring_across_partition(&request) {
                // Any response would end the retransmissions of the CANCEL. Without one, a
                // retransmission may reach the ringing call after the partition has ended.
                self.cx.stats.rejected.count("cut_off");
            } else if !request.method().may_begin() {
                // RFC 3261 9.2. An ACK gets no response.
                self.cx.sender().respond(&request, &flow, 481);
            } else if flow.is_stream() && flow.ingress == self.cx.node.me().node {
                self.cx.reject_unavailable(&request, &flow, "cut_off");
            } else {
                self.cx.stats.rejected.count("cut_off");
            }
        }
    }

    /// Returns whether a member across a partition may have the INVITE of a CANCEL.
    fn may_ring_across_partition(&self, cancel: &Message) -> bool {
        let position = self.cx.ids.keyed_hash(cancel.call_id());
        let key = position_key(position);
        self.cx.cluster.connectivity().may_any_run_unseen(key)
    }

    /// Handles a message for a call or named record that no member has. `cut_off` means that it may
    /// still exist, because this member is in a minority or a store is missing.
    fn on_not_found(&mut self, key: CallId, message: RelayPayload, cut_off: bool, now: Instant) {
        let (requester, body) = match message {
            RelayPayload::Sip { flow, bytes } => {
                if let Ok(message) = Message::parse(bytes) {
                    self.on_unknown_call(key, message, flow, cut_off, now);
                }
                return;
            }
            RelayPayload::Signal {
                requester: member,
                shard,
                request_id,
                ref body,
            } => (
                Requester {
                    member,
                    shard,
                    request_id,
                },
                body,
            ),
        };

        if DiscardedRecord::read(body).is_some() {
            // The call has ended everywhere, unless this member is cut off.
            if !cut_off {
                self.confirm_discarded(requester, now);
            }
            return;
        } else if let Some(SharedMessage::Get(run)) = SharedMessage::read(body) {
            shared_record::respond_not_found(&mut self.cx, run, cut_off, now);
        } else if is_subscription(key) {
            return;
        } else if key.is_name() {
            registrar::respond_not_registered(&mut self.cx, body, now);
        } else if body.starts_with(RelayPayload::ORIGINATE) {
            let Err(error) = originate::check_can_claim(&self.cx, &self.calls, key, body) else {
                return self
                    .cx
                    .cluster
                    .routing()
                    .claim_originated(key, message, now);
            };
            let refusal = Some(error.to_string());
            return self
                .control_requests
                .send_signal_outcome(&mut self.cx, requester, refusal);
        }

        tracing::debug!(?key, "signal for an unknown call");
        let refusal = Some(SignalError::NoCall.to_string());
        self.control_requests
            .send_signal_outcome(&mut self.cx, requester, refusal);
    }

    /// Returns whether the member that wrote our tag or branch in the message is unreachable, but
    /// may still be running the call.
    pub(super) fn may_run_across_partition(&self, key: CallId, message: &Message) -> bool {
        let hint = self.owner_hint(message);
        hint.is_some_and(|hint| self.cx.cluster.connectivity().may_run_unseen(hint, key))
    }

    /// Returns whether a leg that this owner does not know may be in another member's state of the
    /// call. That member is absent, or has returned and may yet report it (PROTOCOL.md rule 22).
    pub(super) fn may_have_rival_leg(
        &self,
        key: CallId,
        message: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let cluster = &self.cx.cluster;
        let hint = self.owner_hint(message);
        if hint.is_some_and(|hint| cluster.connectivity().may_run_unseen(hint, key)) {
            return true;
        }

        // The hint of a response names the member that has sent the request. If that is this
        // member, there is no other state to wait for. If it is the member that has relayed the
        // response, that member has already sent its state, which always precedes the messages that
        // it relays.
        let reported = [self.cx.node.me().node, flow.ingress];
        let is_reported =
            !message.is_request() && reported.iter().any(|node| hint == Some(owner_hint(*node)));
        cluster.owned(key).awaits_report(now) && !is_reported
    }

    /// Returns the hint in our tag or branch of the message. It is the low 16 bits of the ID of the
    /// node that wrote that tag or branch.
    fn owner_hint(&self, message: &Message) -> Option<u16> {
        Some(self.cx.ids.locator_of(message)?.hint)
    }

    /// Handles a SIP message for an unknown call. If this member is cut off from the majority, the
    /// others may have the call, so it sends nothing that would end it.
    fn on_unknown_call(
        &mut self,
        key: CallId,
        message: Message,
        flow: Flow,
        cut_off: bool,
        now: Instant,
    ) {
        if self.calls.ended.contains(key) {
            return self.ingress().on_ended_call(key, &message, &flow, now);
        }

        if starts_call(&message, &flow) {
            let route = self.ingress().replace_lost_call(key, flow, message, now);
            return self.dispatch(route, now);
        }

        if cut_off || self.may_run_across_partition(key, &message) {
            self.cx.stats.rejected.count("cut_off");
            // A member that is out of service sends no response. A node whose network returns can
            // get the virtual IP before its links to the other members are back. It will soon be
            // able to forward the UA's retransmission (PROTOCOL.md rule 39).
            if message.is_request() && !self.cx.cluster.connectivity_mut().is_out_of_service() {
                self.cx
                    .admission()
                    .log_uncharged_rejection(&message, &flow, 503, Reason::NoMember);
                // RFC 3263 4.3: the UA may try another member, and the dialog survives.
                self.cx.sender().respond_unavailable(&message, &flow);
            }
        } else if message.is_request() {
            self.cx.stats.rejected.count("no_call");
            self.cx.admission_state.charge_lookup(&flow);

            self.cx.admission().log_uncharged_rejection(
                &message,
                &flow,
                481,
                Reason::UnknownDialog,
            );
            self.cx.sender().respond(&message, &flow, 481);
        } else {
            let cx = &mut self.cx;
            self.orphans.ack_and_bye(cx, key, &flow, &message, now);
        }
    }
}
