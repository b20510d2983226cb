//! Delivers SIP messages, signals, timers and task outcomes to a call, resuming it first if it is
//! hibernated.
//!
//! A request passes several checks before it reaches the SIP layer: its sender must be the leg's
//! UA, and there must be room for its response at the gate. After any input, the call must be
//! driven (see [`CallsHandler::drive`]).

use bytes::Bytes;
use callring_app::inactivity::Inactivity;
use callring_app::internal_dialog::joins_call;
use callring_app::{Event, Signal};
use callring_base::error::{SignalError, SignalRejection};
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::limits::HELD_OUTPUTS_PER_CALL_MAX;
use callring_base::reason::{EndedBy, Reason};
use callring_base::task::{TaskOutcome, TaskRun};
use callring_base::time::Instant;
use callring_sip::call::ResponseDisposition;
use callring_sip::dialog::{DialogState, has_sdp};
use callring_sip::effect::LegId;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::target_refresh::RefreshReason;
use super::{CallsHandler, Drive};
use crate::io::{Output, Step};
use crate::shard::call_runner::{CallRunner, InDialogAuth, SenderCheck};
use crate::shard::call_state::{ActiveCall, SignalId};
use crate::shard::common::{GatedOutput, Requester, RunId, Trigger};
use crate::shard::context::ShardContext;
use crate::shard::stored;
use crate::shard::trace::reason_step;
use crate::shard::transport::DnsResult;

/// When the sender of a signal gets its acknowledgement.
pub(crate) enum SignalAck {
    /// At once. This is the case for the hang-up of a call that cannot outlive its legs.
    Immediate,
    /// When the gate releases it, so that an acknowledged signal survives this member's failure.
    Gated,
}

/// The kind of a request to a call, which decides the checks that it must pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// It starts a transaction. It needs room at the gate, and its sender is authenticated.
    New,
    /// It belongs to an existing transaction, whose responses it could redirect.
    Retransmission,
    /// An ACK, CANCEL or BYE. These are exempt from authentication (FLOWS.md F2.2) and from the
    /// limit on held outputs.
    Exempt,
}

impl RequestKind {
    fn of(request: &Message, call: &ActiveCall) -> Self {
        if matches!(request.method(), Method::Ack | Method::Cancel | Method::Bye) {
            Self::Exempt
        } else if call.sip.has_transaction(request) {
            Self::Retransmission
        } else {
            Self::New
        }
    }
}

/// Applies the checks for a request's kind, and returns whether it has passed them. If not, a
/// response has been sent where one is due.
fn admit_request(
    mut auth: InDialogAuth<'_>,
    kind: RequestKind,
    request: &Message,
    flow: &Flow,
    now: Instant,
) -> bool {
    let can_redirect = match kind {
        RequestKind::New => {
            if auth.cx.cluster.owned(auth.key).held() >= HELD_OUTPUTS_PER_CALL_MAX {
                auth.cx.stats.rejected.count("held_outputs");
                let retry = [("Retry-After", "1")];
                auth.cx
                    .sender()
                    .respond_with(request, flow, 500, None, &retry);
                return false;
            }
            return auth.verify_sender(request, flow, now) == SenderCheck::Accepted;
        }
        RequestKind::Retransmission => true,
        RequestKind::Exempt => *request.method() == Method::Ack && has_sdp(request),
    };

    if can_redirect && !auth.verify_redirect(request, flow, now) {
        auth.cx.stats.rejected.count("pinned");
        return false;
    }
    true
}

/// Handles the caller's ACK in a call that is not answered.
fn on_early_ack(cx: &mut ShardContext, key: CallId, call: &mut ActiveCall, now: Instant) {
    cx.cluster.setup_mut().on_early_ack(key, now);

    // If this owner has sent no final response, the ACK must be for the 500 that the other side of
    // a partition sends when it takes the owner for failed (SIP.md S3.3). The caller has then left.
    // `SetupMut::on_early_ack` has handled a call that was never replicated.
    if cx.cluster.connectivity().may_be_split()
        && !cx.cluster.owned(key).is_unreplicated()
        && let Some(caller) = call.sip.leg_mut(call.sip.first_id())
        && caller.dialog().stage == DialogState::Early
        && !caller.is_unacked()
    {
        caller.declare_lost();
    }
}

impl CallsHandler<'_> {
    /// Delivers a request to an active call. Returns whether it was accepted, in which case the
    /// call must be driven.
    pub(crate) fn on_request(
        &mut self,
        key: CallId,
        request: Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let Some(call) = self.calls.get_mut(key) else {
            return false;
        };

        let pin_probes = &mut *self.pin_probes;
        let cx = &mut *self.cx;
        call.update_send_budget(&request, flow);

        let kind = RequestKind::of(&request, call);
        let is_initial_invite = *request.method() == Method::Invite && request.to_tag().is_none();
        if is_initial_invite {
            match kind {
                // Another call of the cluster joins this one, through an internal dialog.
                RequestKind::New if joins_call(&request, flow) => {
                    return CallRunner { key, call, cx }.add_internal_leg(&request, flow, now);
                }
                // The call is already answered, so this is a late copy of its INVITE that another
                // member has forwarded again (SIP.md S3.8).
                RequestKind::New if call.accounting.answered_ms.is_some() => return false,
                RequestKind::Retransmission if !joins_call(&request, flow) => {
                    cx.cluster.setup_mut().on_invite_retransmitted(key, now);
                }
                _ => {}
            }
        }

        if *request.method() == Method::Ack
            && call.accounting.answered_ms.is_none()
            && call.sip.first().dialog().matches(&request)
            && call.sip.has_transaction(&request)
        {
            on_early_ack(cx, key, call, now);
        }

        let auth = InDialogAuth {
            key,
            call,
            pin_probes,
            cx,
        };
        if !admit_request(auth, kind, &request, flow, now) {
            return false;
        }

        if kind == RequestKind::Exempt
            && cx.tracer.rules.is_some()
            && !call.sip.has_transaction(&request)
            && let Some(step) = reason_step(&request, flow)
        {
            cx.trace_step(key, step);
        }

        if matches!(request.method(), Method::Notify | Method::Subscribe)
            && call.app.forwards_events()
            && !call.faulted
        {
            for leg in call.sip.legs_mut() {
                leg.subscriptions_mut().forward_events();
            }
        }
        if let Some(setup) = &mut call.pending_setup {
            setup.buffer(flow, &request);
        }

        let mut runner = CallRunner { key, call, cx };
        runner.flow_repair().on_request(request, flow, now);
        true
    }

    /// Delivers a response to an active call, which must then be driven.
    pub(crate) fn on_response(
        &mut self,
        key: CallId,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) -> ResponseDisposition {
        let Some(call) = self.calls.get_mut(key) else {
            return ResponseDisposition::Taken;
        };

        call.update_send_budget(response, flow);
        call.liveness_probes.on_response(&call.sip, response);
        if flow.is_stream() {
            let call = &mut *call;
            let cx = &mut *self.cx;
            let mut runner = CallRunner { key, call, cx };
            runner.flow_repair().on_stream_response(response, flow, now);
        }

        if matches!(response.status(), Some(401 | 407)) {
            let call = &mut *call;
            let cx = &mut *self.cx;
            CallRunner { key, call, cx }.on_challenge(response);
        }

        if response.status() >= Some(300)
            && let Some(step) = reason_step(response, flow)
            && call
                .sip
                .find(|leg| leg.clients().initial_invite_flow_of(response).is_some())
                .is_some()
        {
            self.cx.trace_step(key, step);
        }

        call.sip.on_response(response, now)
    }

    /// Handles the DNS result for a leg's INVITE.
    pub(crate) fn on_target_resolved(
        &mut self,
        key: CallId,
        leg: LegId,
        found: DnsResult,
        now: Instant,
    ) {
        if let Some(mut runner) = self.runner(key) {
            runner.on_target_resolved(leg, found, now);
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Handles the DNS result for the next hop of an established dialog.
    pub(crate) fn on_next_hop_resolved(
        &mut self,
        key: CallId,
        leg: LegId,
        hop: &str,
        found: DnsResult,
        now: Instant,
    ) {
        if let Some(mut runner) = self.runner(key) {
            runner
                .flow_repair()
                .on_next_hop_resolved(leg, hop, found, now);
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Delivers a signal whose sender waits for the outcome. Returns when that sender gets its
    /// acknowledgement.
    pub(crate) fn on_awaited_signal(
        &mut self,
        key: CallId,
        requester: Requester,
        body: Bytes,
        now: Instant,
    ) -> Result<SignalAck, SignalError> {
        self.resume(key, now);
        let call = self.calls.get(key);
        let ends_with_its_legs = call.is_none_or(|call| call.lingering.is_none());
        if ends_with_its_legs && body == Signal::HANG_UP {
            return self
                .on_signal(key, body, now)
                .map(|()| SignalAck::Immediate);
        }

        if self.cx.cluster.owned(key).held() >= HELD_OUTPUTS_PER_CALL_MAX {
            return Err(SignalError::Refused(SignalRejection::Full));
        }

        self.deliver_signal(key, Some(SignalId::of(requester)), body, now)?;

        let reply = GatedOutput::SignalReply(requester, None);
        if let Some(call) = self.calls.get_mut(key)
            && let Some(setup) = &mut call.pending_setup
        {
            setup.hold(vec![reply], Trigger::Input);
        } else {
            reply.pass_or_hold(&mut self.cx.cluster, key, Trigger::Input, now);
        }
        Ok(SignalAck::Gated)
    }

    /// Delivers a signal to a call and drives the call. Unlike `on_awaited_signal`, this queues no
    /// acknowledgement for the sender.
    pub(crate) fn on_signal(
        &mut self,
        key: CallId,
        body: Bytes,
        now: Instant,
    ) -> Result<(), SignalError> {
        self.deliver_signal(key, None, body, now)
    }

    /// The application gets a signal with an `id` only once.
    fn deliver_signal(
        &mut self,
        key: CallId,
        id: Option<SignalId>,
        body: Bytes,
        now: Instant,
    ) -> Result<(), SignalError> {
        let signal = Signal::read(body);
        let has_bindings = self.cx.apps.has_bindings();
        if matches!(signal, Signal::FlowLost(_)) && self.calls.is_hibernated(key) && !has_bindings {
            // No transaction is pending, and no registrar would report the UA's return.
            return Ok(());
        }

        self.resume(key, now);
        let Some(mut runner) = self.runner(key) else {
            return Err(if self.calls.ended.contains(key) {
                SignalError::Ended
            } else {
                SignalError::NoCall
            });
        };

        if id.is_some_and(|id| runner.call.accepted_signals.contains(id)) {
            return Ok(());
        }

        // A lost connection and new bindings matter to an ended call too, because its BYE may have
        // been lost with the connection.
        let concerns_flows = matches!(signal, Signal::FlowLost(_) | Signal::Phones(_));
        if runner.call.sip.ended().is_some() && !concerns_flows {
            return Err(SignalError::Ended);
        }

        let mut refusal = None;
        match signal {
            Signal::HangUp => {
                runner.cx.trace_step(key, Step::HangupRequested);
                let outcome = Reason::Hangup.by(EndedBy::Operator);
                runner.call.accounting.note_cause(None, outcome);
                runner.call.sip.hang_up_all();
                if runner.call.sip.is_open() {
                    let body = Bytes::from_static(Signal::HANG_UP);
                    runner.deliver_call_event(Event::Signal(body), now);
                }
            }
            Signal::EndedElsewhere => {
                let outcome = Reason::EndedElsewhere.by(EndedBy::Callring);
                runner.call.accounting.note_cause(None, outcome);
                runner.call.sip.ended_elsewhere();
            }
            Signal::FlowLost(lost) => {
                runner.cx.trace_step(key, Step::FlowLost);

                runner.dialer().note_timeouts(now);
                if let Some(failure) = lost.tls_failure {
                    runner
                        .cx
                        .trace_warning(key, format!("a TLS handshake failed: {failure}"));
                }
                for id in runner.call.sip.leg_ids() {
                    let Some(leg) = runner.call.sip.leg_mut(id) else {
                        continue;
                    };
                    let was_live = leg.ended().is_none();
                    leg.on_flow_lost(lost.flow, lost.unsaid.as_deref(), now);
                    if lost.tls_failure.is_some() && was_live && leg.ended().is_some() {
                        runner.call.accounting.on_tls_failure();
                    }
                }
            }
            // The registrar has sent the current bindings of a user.
            Signal::Phones(phones) => {
                let moved_legs = runner.on_bindings(phones, now);
                runner.note_app_change(now);
                for leg in moved_legs {
                    self.migrate_leg(key, leg, RefreshReason::Returned, now);
                }
            }
            Signal::App(body) if body == Signal::MEDIA_STOPPED => {
                self.calls.server_monitor.probe_call(key, now);
            }
            Signal::App(body) if let Some(report) = Inactivity::read(&body) => {
                let is_probing = self.on_inactivity(key, report, now);
                refusal = (!is_probing).then_some(SignalRejection::Forbidden);
            }
            Signal::App(body) => {
                runner.call.signal_rejection = None;
                runner.deliver_call_event(Event::Signal(body), now);
                refusal = runner.call.signal_rejection.take();
                if let (Some(id), None) = (id, &refusal) {
                    let age_ms = runner.age_ms(now);
                    runner.call.accepted_signals.add(id, age_ms);
                }
                runner.note_app_change(now);
            }
        }

        self.drive(key, Trigger::Input, now);
        refusal.map_or(Ok(()), |reason| Err(SignalError::Refused(reason)))
    }

    /// Moves a call from a peer's `lost` connection to the one that a search has found.
    pub(crate) fn on_peer_reconnected(
        &mut self,
        key: CallId,
        lost: FlowId,
        flow: &Flow,
        now: Instant,
    ) {
        if let Some(mut runner) = self.runner(key) {
            runner.flow_repair().follow_peer(lost, flow, now);
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Runs a call's expired timers.
    pub(crate) fn on_deadline(&mut self, key: CallId, now: Instant) {
        self.resume(key, now);
        let room = self.retry_room(key);
        if let Some(mut runner) = self.runner(key) {
            runner.call.index.deadline = None;
            runner.on_deadline(room, now);
            self.drive(key, Trigger::Timer, now);
        }
    }

    /// Writes to an ended call's record (its tombstone) which sinks have yet to confirm its CDR.
    /// `pending` has one bit for each sink.
    pub(crate) fn on_cdr_confirmed(&mut self, key: CallId, pending: u8, now: Instant) {
        self.resume(key, now);
        if let Some(mut runner) = self.runner(key) {
            runner.set_cdr_pending(pending, now);
            return self.drive(key, Trigger::Input, now);
        }

        // Only the tombstone is left.
        let cx = &mut *self.cx;
        let state = cx.cluster.owned(key).state(now);
        let call = state.and_then(|(state, age)| {
            let call = stored::decode_call(&state, age, &cx.apps, now);
            call.or_else(stored::StateError::without_app).ok()
        });
        if let Some(call) = &mut call.filter(|call| call.sip.ended().is_some()) {
            CallRunner { key, call, cx }.set_cdr_pending(pending, now);
        }
    }

    /// Starts a task that the gate has released.
    pub(crate) fn begin_task(&mut self, key: CallId, number: u32, now: Instant) {
        let epoch = self.cx.cluster.owned(key).epoch();
        let Some(mut runner) = self.runner(key) else {
            return;
        };

        // The task may have been cancelled meanwhile.
        let (Some((id, task)), Some(epoch)) = (runner.call.tasks.begin(number, now), epoch) else {
            return;
        };

        let origin = runner.call.task_origin();
        let Some(task) = runner.with_payload(id, task) else {
            return self.drive(key, Trigger::Input, now);
        };

        self.cx.outbox.push(Output::Task(TaskRun {
            key,
            number,
            epoch,
            task,
            origin,
        }));
        if self.finish_run(key, now) == Drive::Again {
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Delivers a task's outcome to its call.
    pub(crate) fn on_task_done(
        &mut self,
        key: CallId,
        run: RunId,
        outcome: TaskOutcome,
        now: Instant,
    ) {
        let cluster = &self.cx.cluster;
        // Ignore a run from an earlier epoch: the current owner runs the task itself.
        if !cluster.owned(key).is_active() || cluster.owned(key).epoch() != Some(run.epoch) {
            return;
        }

        let room = self.retry_room(key);
        let Some(mut runner) = self.runner(key) else {
            return;
        };

        // Like a timeout, a failed task may merely show that this member is cut off.
        let trigger = if outcome.is_err() {
            Trigger::Timer
        } else {
            Trigger::Input
        };
        let Some(pending) = runner.call.tasks.take_running(run.number) else {
            return;
        };

        runner.on_task_outcome(pending, outcome, room, now);
        self.drive(key, trigger, now);
    }
}
