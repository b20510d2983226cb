//! Runs one call: its application, its own requests and its record. The runner has no access to
//! other calls or to the call table, so calls are isolated from each other.
//!
//! [`CallRunner::run`] follows every input. It executes the effects of the SIP layer, which deliver
//! events to the application, whose commands cause further effects. When none are left, it sends
//! the requests that have become due, and repeats. It then writes the record, and returns the
//! messages and tasks that must pass through the gate (SIP.md S5). [`CallRunner::emit`] sends a
//! message that the gate has released.

mod app_events;
mod call_end;
mod credentials;
mod dial;
mod in_dialog_auth;
mod reconnect;
mod record;
mod requests;
mod server_probe;
mod task_outcome;
mod timeline;

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{Event, TaskError};
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::{HELD_OUTPUTS_PER_CALL_MAX, PEERS_PER_CALL_MAX, T1_X64};
use callring_base::time::{Duration, Instant, micros};
use callring_sip::call::PendingLeg;
use callring_sip::effect::{Class, Effect, Event as SipEvent, LegId, Outgoing};
use callring_sip::leg::Leg;
use callring_sip::message::Message;

use self::dial::Dialer;
pub(crate) use self::dial::{FlowSelection, apply_peer_rules, note_forbidden, note_overload};
pub(crate) use self::in_dialog_auth::{InDialogAuth, SenderCheck};
use self::reconnect::FlowRepair;
use self::requests::RequestSender;
pub(crate) use self::task_outcome::RetryRoom;
use super::call_state::{ActiveCall, InstantCount};
use super::common::{GatedOutput, Trigger, earliest};
use super::context::ShardContext;
use crate::io::CallEvent;

/// The maximum number of iterations in one run of a call. Each sends a message or delivers an
/// event.
const ITERATIONS_MAX: u16 = 1_000;

/// The maximum number of times that a call's timers are processed at one instant.
const TIMER_ROUNDS_MAX: u8 = 100;

/// The retry delay for a timer-driven action that cannot run yet, as while this member is cut off.
const TIMER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of [`CallRunner::run`].
pub(crate) struct RunResult {
    /// The outputs for the gate.
    pub(crate) outputs: Vec<GatedOutput>,
    /// Whether the application has faulted, which requires another run.
    pub(crate) has_faulted: bool,
}

/// Borrows one active call and the shard state that it may use.
pub(crate) struct CallRunner<'a> {
    pub(crate) key: CallId,
    pub(crate) call: &'a mut ActiveCall,
    pub(crate) cx: &'a mut ShardContext,
}

impl CallRunner<'_> {
    /// Returns the part of the runner that starts outgoing legs.
    pub(crate) fn dialer(&mut self) -> Dialer<'_> {
        Dialer {
            key: self.key,
            sip: &mut self.call.sip,
            inherited_targets: &mut self.call.inherited_targets,
            peers: &self.call.peers,
            cx: self.cx,
        }
    }

    /// Returns the part of the runner that keeps the UAs reachable.
    pub(crate) fn flow_repair(&mut self) -> FlowRepair<'_> {
        FlowRepair {
            key: self.key,
            sip: &mut self.call.sip,
            user: self.call.user.as_deref(),
            cx: self.cx,
        }
    }

    /// Returns the part of the runner that sends in-dialog requests.
    fn requests(&mut self) -> RequestSender<'_> {
        RequestSender {
            key: self.key,
            sip: &mut self.call.sip,
            peers: &self.call.peers,
            deferred: &mut self.call.deferred,
            cseq_floor: self.call.cseq_floor,
            cx: self.cx,
        }
    }

    /// Runs the call to completion and writes its record. If only a timer has caused this run, a
    /// BYE is deferred while this member is cut off from the majority.
    pub(crate) fn run(&mut self, trigger: Trigger, now: Instant) -> RunResult {
        let mut outputs = Vec::new();
        // Whether anything outside the SIP state has changed, so that the record must be written.
        let mut has_changed = false;
        let mut iterations = 0_u16;

        self.flow_repair().reconnect_legs(now);
        loop {
            iterations += 1;
            if iterations > ITERATIONS_MAX {
                tracing::error!(
                    key = ?self.key,
                    "a call is stuck in a processing loop; suspending it until its next input"
                );
                break;
            }

            let effects = self.call.sip.take_effects();
            if effects.is_empty() {
                let is_postponed = trigger == Trigger::Timer && self.call.postponed_until.is_some();
                if self.call.sip.owes_bye() && !is_postponed {
                    self.note_missed_message();
                    if self.requests().send_bye() {
                        continue;
                    }
                }

                self.flow_repair().resolve_next_hops(now);
                if self.requests().send_due(now) {
                    continue;
                }

                if let Some(rejected) = self.call.tasks.take_rejected() {
                    has_changed = true;
                    self.on_task_rejected(rejected, now);
                    continue;
                }
                break;
            }

            for (leg, effect) in effects {
                has_changed |= matches!(effect, Effect::Event(_));
                outputs.extend(self.apply_effect(leg, effect, now));
            }
        }

        has_changed |= self.call.lingering.is_some() && self.update_lingering();
        has_changed |= self.update_accounting(now);
        // The accounting has an end only if all legs have ended, and is the cheaper check.
        if self.call.accounting.end.is_some() && self.call.sip.ended().is_some() {
            self.call.close();
        }
        if self.call.lingering.is_none() {
            self.call.sip.compact();
        }

        let has_faulted = self.write_record_if_changed(has_changed, now).has_faulted();
        if let Some(expiry) = self.call.sip.refer_expiry() {
            // The record of an ended call is kept for as long as a NOTIFY may arrive.
            self.cx
                .cluster
                .owned_mut(self.key)
                .postpone_purge(expiry - T1_X64);
        }

        if !self.call.tasks.is_empty() {
            let tasks = self.call.tasks.take_new();
            outputs.extend(tasks.into_iter().map(GatedOutput::Task));
        }
        outputs.extend(self.take_cdr().map(GatedOutput::Cdr));
        RunResult {
            outputs,
            has_faulted,
        }
    }

    /// Adds the leg of an internal dialog, which joins another call of the cluster to this one
    /// (SIP.md S7.2). Returns false if the call cannot take it.
    pub(crate) fn add_internal_leg(&mut self, invite: &Message, flow: &Flow, now: Instant) -> bool {
        let sip = &mut self.call.sip;
        if sip
            .find(|leg| leg.dialog().call_id == invite.call_id())
            .is_some()
        {
            return false; // The INVITE is a late copy.
        }

        let tag = self.cx.ids.seal_tag(self.key, invite.call_id());
        let added = sip.add_incoming(Leg::incoming(invite.clone(), flow, &tag, now));
        if added.is_err() {
            self.cx.sender().respond(invite, flow, 481);
        }
        added.is_ok()
    }

    /// Executes an effect of the SIP layer. Returns an output that must pass through the gate.
    fn apply_effect(&mut self, leg: LegId, effect: Effect, now: Instant) -> Option<GatedOutput> {
        match effect {
            Effect::Send { flow, bytes } if bytes.starts_with(b"SIP/2.0 100 ") => {
                match &mut self.call.pending_setup {
                    // A 100 would stop the caller's retransmissions. They must continue until
                    // another member knows of the call, in case this one fails (SIP.md S3.5).
                    Some(setup) if !flow.is_stream() => setup.trying = Some((flow, bytes)),
                    _ => self.send_trying(flow, bytes, now),
                }
            }
            Effect::Send { flow, bytes } if self.acks_rejection(leg, &flow, &bytes) => {
                // Without the ACK, the callee retransmits its rejection and causes another.
                let has_room = self.cx.cluster.owned(self.key).held() < HELD_OUTPUTS_PER_CALL_MAX;
                return has_room.then_some(GatedOutput::Stateless(flow, bytes));
            }
            Effect::Send { flow, bytes } => self.send(leg, flow, bytes, now),
            Effect::Ready(mut outgoing) => {
                // If this member fails, only a successor can respond to the INVITE of an internal
                // dialog. Its provisional response therefore waits for replication, like a reliable
                // one (SIP.md S7.2).
                let is_internal = |leg: &Leg| is_internal(&leg.dialog().flow);
                if outgoing.class == Class::Provisional
                    && self.call.sip.leg(leg).is_some_and(is_internal)
                {
                    outgoing.class = Class::Reliable;
                }
                if self.cx.peers.has_egress_rules() {
                    self.requests().apply_udp_limit(leg, &outgoing);
                }
                return Some(GatedOutput::Sip(leg, outgoing));
            }
            Effect::Event(event) => self.deliver_event(leg, app_event(*event), now),
        }
        None
    }

    /// Returns whether a message is the ACK that stops a callee from retransmitting its rejection.
    /// A successor that lacked the rejection would wait for the ring timeout (SIP.md S5.1).
    fn acks_rejection(&self, leg: LegId, flow: &Flow, bytes: &[u8]) -> bool {
        let is_rejected = |leg: &Leg| leg.has_dial_failed() && !leg.is_cancelled();
        bytes.starts_with(b"ACK ")
            && !flow.is_stream()
            && !is_internal(flow)
            && self.call.sip.leg(leg).is_some_and(is_rejected)
            && !self.cx.cluster.owned(self.key).is_unreplicated()
    }

    /// Sends 100 Trying once the request is replicated. The caller stops retransmitting on a 100,
    /// so a successor must know of the request.
    pub(crate) fn send_trying(&mut self, flow: Flow, bytes: Bytes, now: Instant) {
        let cluster = &mut self.cx.cluster;
        // After a stall or a loss of its links, this member's knowledge of the others is outdated.
        if cluster.connectivity().is_in_grace_period() {
            return; // another member may have the call
        }
        if cluster.owned(self.key).is_committed() {
            self.call.has_responded = true;
            self.cx.sender().send_sip(Some(self.key), flow, bytes);
        } else if !cluster.owned(self.key).is_holding() {
            GatedOutput::Stateless(flow, bytes).hold(cluster, self.key, Trigger::Timer, now);
        }
    }

    /// Sends a message that has passed the gate.
    pub(crate) fn emit(&mut self, leg: LegId, outgoing: Outgoing, now: Instant) {
        let is_request = outgoing.class == Class::Request;
        if outgoing.class == Class::Answer {
            let age_ms = self.age_ms(now);
            if self.call.accounting.on_response_sent(leg, age_ms) {
                self.add_to_timeline(CallEvent::Answered);
            }
        }

        if let Some(leg) = self.call.sip.leg_mut(leg) {
            leg.emit(outgoing, now);
        }

        if let Some(started) = self.call.takeover_started.take() {
            let elapsed = micros(now.since(started));
            self.cx.stats.takeover.record(elapsed);
        }

        for (id, effect) in self.call.sip.take_effects() {
            if let Effect::Send { flow, bytes } = effect {
                if is_request {
                    self.on_request_sent(id, &bytes, now);
                }
                if self.cx.flows(self.key).is_connection_unusable(&flow)
                    && let Some(leg) = self.call.sip.leg_mut(id)
                {
                    leg.clients_mut().on_unsent(&bytes);
                }
                self.send(id, flow, bytes, now);
            }
        }
    }

    /// Sends a leg's message, if the anti-amplification budget allows it.
    fn send(&mut self, leg: LegId, mut flow: Flow, bytes: Bytes, now: Instant) {
        if self.cx.cluster.connectivity_mut().is_out_of_service() {
            // This member is cut off, and another may have taken the call over. Even a
            // retransmission could then arrive after the new owner's messages (PROTOCOL.md rule
            // 39).
            return self.cx.stats.rejected.count("cut_off");
        }

        if leg == LegId::FIRST
            && let Some(budget) = &mut self.call.send_budget
        {
            let is_2xx_held = self.call.sip.first().holds_success();
            if !budget.try_send(&bytes, is_2xx_held, now) {
                return self.cx.stats.rejected.count("unproven");
            }
            if !bytes.starts_with(b"SIP/2.0 ") {
                // The caller's address is not validated, so requests go only where responses go.
                flow = budget.reply_flow.clone();
            }
        }

        self.call.has_responded |= leg == LegId::FIRST;
        self.cx.sender().send_sip(Some(self.key), flow, bytes);
    }

    /// Processes the expired timers. The call must then be driven. Their actions are deferred while
    /// this member is cut off from the majority, which may have taken the call over.
    pub(crate) fn on_deadline(&mut self, room: RetryRoom, now: Instant) {
        let last = self.call.timer_rounds;
        let rounds = if last.at == now {
            last.count.saturating_add(1)
        } else {
            0
        };
        self.call.timer_rounds = InstantCount {
            at: now,
            count: rounds,
        };
        if rounds == TIMER_ROUNDS_MAX {
            tracing::error!(
                key = ?self.key,
                "a call's timer keeps firing without effect"
            );
        }

        self.dialer().note_timeouts(now);
        self.flow_repair().detect_lost_flows(now);
        self.call.sip.on_timeout(now);
        self.flow_repair().resolve_alternatives(now);
        if self.call.sip.find(Leg::has_waiting_bye).is_some() {
            self.cx.cluster.owned_mut(self.key).postpone_purge(now);
        }

        let is_action_due = self.call.has_due(now) || self.call.sip.owes_bye();
        let is_postponed =
            is_action_due && !self.cx.cluster.connectivity_mut().may_act(self.key, now);
        self.call.postponed_until = is_postponed.then(|| now + TIMER_RETRY_DELAY);

        let mut has_changed = false;
        if is_action_due && !is_postponed {
            for event in self.call.take_due_timers(now) {
                has_changed = true;
                self.deliver_call_event(event, now);
            }
            while let Some(pending) = self.call.tasks.take_timed_out(now) {
                self.on_task_outcome(pending, Err(TaskError::TimedOut), room, now);
            }
            self.call.tasks.wake_delayed(now);
        }

        self.flow_repair().watch_unresponsive(now);
        self.requests().retry_deferred(now);
        has_changed |= self.expire_deferred(now);
        if has_changed {
            self.note_app_change(now);
        }
    }

    /// Completes a takeover. Resends our pending requests, notifies the application unless the call
    /// has `ended`, and rejects the incoming requests that the application does not keep pending.
    pub(crate) fn continue_after_takeover(
        &mut self,
        pending: &[PendingLeg],
        ended: bool,
        now: Instant,
    ) {
        let first = self.call.sip.first_id();
        for leg in pending {
            self.requests().resend_requests(leg);
        }
        if !ended {
            self.deliver_event(first, Event::Adopted, now);
        }

        let kept = std::mem::take(&mut self.call.kept_requests);
        for leg in pending {
            leg.reject_unless_kept(&mut self.call.sip, &kept);
        }
    }

    /// Updates a lingering call, which is one that may outlive its legs, after it has run to
    /// completion. Ends it once it has no leg, timer or task (PROTOCOL.md rule 28). Returns whether
    /// its record must be written.
    fn update_lingering(&mut self) -> bool {
        let call = &mut *self.call;
        let Some(lingering) = &mut call.lingering else {
            return false;
        };
        lingering.note_ended_legs(&call.sip);

        let is_gone = |id: LegId| call.sip.leg(id).is_none_or(Leg::is_terminated);
        call.ended_peers.retain(|(id, _)| !is_gone(*id));
        if is_gone(LegId::FIRST) {
            call.send_budget = None;
        }

        if call.sip.is_legless() {
            call.takeover_started = None; // no UA is waiting for the first output
            if call.timers.is_empty() && !call.tasks.is_any_awaited() {
                call.end_lingering();
                return true;
            }
        }
        std::mem::take(&mut lingering.is_dirty)
    }

    /// Removes the legs that have ended from the call counts of their peers.
    pub(crate) fn uncount_ended_legs(&mut self, now: Instant) {
        if self.call.peers.is_empty() {
            return;
        }

        let sip = &self.call.sip;
        let counted = self.call.index.is_counted;
        self.call.peers.retain(|(leg, peer)| {
            let is_live = sip.has_live_leg_of(*leg);
            if !is_live && counted {
                self.cx.peers.end(peer, now);
            }
            if !is_live && self.call.ended_peers.len() < PEERS_PER_CALL_MAX {
                self.call.ended_peers.push((*leg, peer.clone()));
            }
            is_live
        });
    }
}

/// Returns a call's next deadline: its own timers, or `idle_check`.
pub(crate) fn next_wakeup(
    call: &ActiveCall,
    idle_check: Option<Instant>,
    now: Instant,
) -> Option<Instant> {
    let next = earliest([call.next_deadline(), idle_check]).map(|at| at.max(now));

    // A timer that stays due is a bug, and must not starve the shard's other calls.
    let rounds = call.timer_rounds;
    let stuck = rounds.at == now && rounds.count >= TIMER_ROUNDS_MAX;
    next.map(|at| {
        if stuck {
            at.max(now + TIMER_RETRY_DELAY)
        } else {
            at
        }
    })
}

/// Converts an event of the SIP layer into the application's event.
fn app_event(event: SipEvent) -> Event {
    match event {
        SipEvent::Request {
            id,
            message,
            initial,
        } => Event::Request {
            id,
            message,
            initial,
        },
        SipEvent::Ack { message } => Event::Ack { message },
        SipEvent::Progress { mark, message } => Event::Progress { mark, message },
        SipEvent::Response {
            mark,
            method,
            message,
        } => Event::Response {
            mark,
            method,
            message,
        },
        SipEvent::Cancelled(id) => Event::Cancelled(id),
        SipEvent::SdpChanged { message } => Event::SdpChanged { message },
        SipEvent::Ended { cause, message } => Event::Ended { cause, message },
    }
}
