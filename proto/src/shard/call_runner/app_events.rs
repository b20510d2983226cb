//! Delivers events to a call's application and executes its commands. An application fault ends
//! only that call.
//!
//! The application's handler returns commands, which are executed in order. If a leg that it dials
//! cannot be started, that leg's `Ended` event is delivered next, and may cause further commands. A
//! *fault* is a panic, a state that cannot be stored, or an endless chain of such events. The
//! application is then disabled, and all legs are hung up.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use callring_app::{
    CallContext, Command, Event, PeerLimitExceeded, Phones, Reply, Task, TaskError, TaskId,
};
use callring_base::limits::PEERS_PER_CALL_MAX;
use callring_base::reason::{EndedBy, Reason};
use callring_base::time::Instant;
use callring_sip::digest::relay::LoginOutcome;
use callring_sip::effect::LegId;
use callring_sip::leg::{CallError, Leg};
use callring_sip::locator::Sealer;

use super::CallRunner;
use super::dial::Resolution;
use super::requests::DEFER_TIMEOUT;
use crate::io::{CallEvent, Output, Step};
use crate::shard::call_state::InstantCount;
use crate::shard::common::truncate_text;
use crate::shard::registrar::{keep_best_binding_per_ua, request_bindings};
use crate::shard::transport::DnsResult;

/// The maximum number of events that one event may cause in a chain, through legs that fail to
/// start.
const EVENT_CHAIN_MAX: u16 = 1_000;

impl CallRunner<'_> {
    /// Delivers a call-level event, on the oldest leg.
    pub(crate) fn deliver_call_event(&mut self, event: Event, now: Instant) {
        self.deliver_event(self.call.sip.first_id(), event, now);
    }

    /// Delivers an event and executes the resulting commands. Each leg that fails to start then
    /// gets its `Ended` event.
    pub(super) fn deliver_event(&mut self, leg: LegId, event: Event, now: Instant) {
        if self.on_probe_response(leg, &event) {
            return;
        }

        let mut failed_legs = VecDeque::new();
        let mut next = Some((leg, event));
        for _ in 0..EVENT_CHAIN_MAX {
            let Some((leg, event)) = next else {
                return;
            };

            let ages = self.ages(now);
            let call = &mut *self.call;
            call.accounting.on_event(&call.sip, leg, &event, ages);
            self.add_app_event_to_timeline(leg, &event);
            if let Event::Ended { cause, .. } = &event {
                self.keep_unanswered_caller(leg, *cause);
            }

            let mut commands = self.invoke_app(leg, event, now).into_iter();
            while let Some((leg, command)) = commands.next() {
                // The session timer of a 2xx differs for a UA that may be registered. That is so
                // for an authenticated caller, and for a callee, which can have a connection to us
                // only if it has registered over that connection.
                let may_be_registered = self.call.user.is_some() || leg != self.call.sip.first_id();
                let command = self.cx.apps.apply_session_timer(command, may_be_registered);
                let command = self.cx.auth.sanitize_command(command);
                failed_legs.extend(self.execute(leg, command, commands.as_slice(), now));
            }
            next = failed_legs.pop_front();
        }

        if next.is_some() {
            self.on_endless_dials();
        }
    }

    fn on_endless_dials(&mut self) {
        tracing::error!(
            key = ?self.key,
            "the application keeps dialling legs that cannot be started; ending this call only"
        );
        self.on_app_fault("app_endless");
    }

    /// Calls the application's event handler, and returns its commands.
    fn invoke_app(&mut self, leg: LegId, event: Event, now: Instant) -> Vec<(LegId, Command)> {
        self.uncount_ended_legs(now);
        let call = &mut *self.call;
        let mut commands = Vec::new();
        if call.faulted {
            return commands;
        }
        if let Some(lingering) = &mut call.lingering {
            // The only request that an ended call receives is the NOTIFY for a REFER.
            if lingering.has_ended && !matches!(event, Event::Request { .. }) {
                return commands;
            }
            lingering.is_dirty = true;
        }

        let app = Arc::clone(&call.app);
        let call_context = CallContext {
            id: self.key,
            leg,
            legs: &call.sip,
            is_looped_back: is_looped(&self.cx.ids.sealer, &event),
            peer_table: &self.cx.peers,
            user: call.user.as_deref(),
            sealer: &self.cx.ids.sealer,
            started: call.started,
            reports_route: call.accounting.cdr.is_some() || self.cx.tracer.rules.is_some(),
            owner: self.cx.node.me(),
            now,
        };

        let state = call.state.as_mut();
        // A panic may leave the state inconsistent, but the call then ends.
        let handler = AssertUnwindSafe(|| app.on_event(call_context, state, &mut commands, event));
        if catch_unwind(handler).is_err() {
            self.on_panic();
            return Vec::new();
        }
        commands
    }

    /// Builds the payload of a task that takes it from the application's state (`of_state`).
    /// Returns `None` on failure; the call must then be driven to handle it.
    pub(crate) fn with_payload(&mut self, id: TaskId, mut task: Task) -> Option<Task> {
        if !task.of_state {
            return Some(task);
        }

        let call = &*self.call;
        let key = self.key;
        let build = AssertUnwindSafe(|| call.app.payload(key, call.state.as_ref(), id));
        match catch_unwind(build) {
            Ok(payload) if payload.len() <= task.bytes_max() => {
                task.payload = payload;
                return Some(task);
            }
            Ok(_) => self.call.tasks.reject(id, &task.name, TaskError::TooLarge),
            Err(_) => self.on_panic(),
        }
        None
    }

    fn on_panic(&mut self) {
        self.hang_up_after_panic();
        self.stop_app();
    }

    fn hang_up_after_panic(&mut self) {
        tracing::error!(
            key = ?self.key,
            "the application panicked; ending this call only"
        );
        self.hang_up_after_fault("app_panic");
    }

    /// Ends the call after a fault, without a further event for its application.
    pub(super) fn on_app_fault(&mut self, reason: &'static str) {
        self.hang_up_after_fault(reason);
        self.stop_app();
    }

    fn stop_app(&mut self) {
        let call = &mut *self.call;
        call.faulted = true;
        call.state = call.app.fresh(); // discard inconsistent or oversized state
        // A lingering application handles the failures of its tasks itself, so they are not retried
        // without it. Any other keeps the tasks that do not need its state, such as a debit.
        let lingers = call.lingering.is_some();
        call.tasks.discard(|task| lingers || task.of_state);
        call.close();
    }

    /// Reports an application fault. Pending requests get a 500, and established legs are hung up
    /// when the call is driven.
    fn hang_up_after_fault(&mut self, reason: &'static str) {
        self.cx.stats.rejected.count(reason);
        let step = Step::AppFault {
            app: self.call.app.name().to_owned(),
            error: format!("a call was ended with {reason}; the log has the details"),
        };
        self.cx.outbox.push(Output::Step(self.key, Box::new(step)));

        let call = &mut *self.call;
        let outcome = Reason::ApplicationFailed.by(EndedBy::Callring);
        call.accounting.note_cause(None, outcome);
        call.deferred.clear();

        for leg in call.sip.legs_mut() {
            for (id, _) in leg.open_requests() {
                // cannot fail: the request is pending and the reply has no content
                let _ = leg.respond(id, &Reply::new(500));
            }
        }
        call.sip.hang_up_all();
    }

    /// Executes one command. `later` has the remaining commands for the same event. Returns the
    /// `Ended` event of a leg that failed to start.
    fn execute(
        &mut self,
        id: LegId,
        command: Command,
        later: &[(LegId, Command)],
        now: Instant,
    ) -> Option<(LegId, Event)> {
        let call = &mut *self.call;
        let mut outcome = Ok(());
        match command {
            Command::Dial(mut dial) => {
                let peer = peer_assigned_by(id, later);
                call.accounting.on_dial(id, &dial);
                self.add_dial_to_timeline(id, &dial, peer);
                return Some((id, self.dialer().dial(id, &mut dial, peer, now)?));
            }
            // After a takeover, the application keeps a received request pending.
            Command::Keep(request) => call.kept_requests.push((id, request)),
            // Any BYE is sent when the call is driven.
            Command::HangUp(options) => {
                call.accounting.on_hang_up(Some(id));
                call.sip.hang_up(id, options);
            }
            Command::HangUpAll => {
                call.accounting.on_hang_up(None);
                call.sip.hang_up_all();
            }
            Command::Explain(status, outcome) => call.accounting.note_cause(status, outcome),
            Command::NameRoute(route) => {
                if let Some(cdr) = &mut call.accounting.cdr {
                    cdr.route = Some(truncate_text(&route));
                }
                self.add_to_timeline(CallEvent::Routed { route });
            }
            Command::NameMedia(endpoint, name, peer) => {
                self.add_to_timeline(CallEvent::MediaNamed {
                    endpoint,
                    name,
                    peer,
                });
            }
            Command::SkipTarget(skipped) => self.on_skipped_target(&skipped.dial, skipped.peer),
            Command::ReleaseCdr => {
                if let Some(cdr) = &mut call.accounting.cdr {
                    cdr.is_released = true;
                }
            }
            Command::ContinueCall => call.accounting.continue_on(id),
            Command::Transfer(transfer) => {
                self.add_transfer_to_timeline(&transfer);
                let age = now.since(self.call.started);
                self.call.accounting.on_transfer(*transfer, age);
            }
            Command::InvalidResponse(error) => {
                self.cx
                    .trace_step(self.key, Step::InvalidResponse { error });
            }
            Command::Panicked => self.hang_up_after_panic(),
            Command::Warning(text) => self.cx.trace_warning(self.key, text),
            Command::StreamChanged(text) => self.cx.log_and_trace_stream_change(self.key, text),
            Command::Note(text) => self.cx.trace_note(self.key, text),
            Command::Redial(number, stage) => self.on_redial(id, number, stage),
            Command::AwaitPeer(peer) => self.cx.peers.reserve_for_redials(&peer, now),
            // Advances a round-robin route.
            Command::TakeTurn(route) => self.cx.peers.take_turn(route, now),
            // The flag is true if the server has rejected the login.
            Command::ServerLogin(login, true) => self.on_login(id, login, LoginOutcome::Wrong, now),
            Command::ServerLogin(login, _) => self.on_login(id, login, LoginOutcome::Accepted, now),
            Command::LoginOutcome(login, outcome) => self.on_login(id, login, outcome, now),
            Command::ServerChallenge(key, server) => self.cx.peers.challenges.insert(key, server),
            Command::SetTimer(id, after) => call.set_timer(id, now + after),
            Command::CancelTimer(id) => call.timers.retain(|(other, _)| *other != id),
            Command::RunTask(id, task) => call.tasks.add(id, task, call.sip.ended()),
            Command::CancelTask(id) => call.tasks.cancel(id),
            Command::Signal(to, body) => self.cx.send_signal(to, body, now),
            Command::FindPhones(user) => request_bindings(self.cx, self.key, &user, now),
            Command::RefuseSignal(reason) => call.signal_rejection = Some(reason),
            Command::Enter(peer) => {
                // This records a call attempt that the peer's limits have admitted.
                self.cx.peers.wanted(&peer, true, now);
                self.count_for_peer(id, peer, now);
            }
            Command::EnterPaced(peer) => self.count_for_peer(id, peer, now),
            Command::NameCallee(user) => {
                let identity = callring_app::agent::user_identity(&user);
                let reporter = &self.cx.queues.core.reporter;
                if let Some(identity) = identity.filter(|identity| reporter.watches(identity)) {
                    self.call.accounting.agent_legs.push((id, identity));
                }
            }
            Command::AddWait(wait) => {
                let total = self.call.accounting.queued_ms.get_or_insert(0);
                *total = total.saturating_add(callring_base::time::millis(wait));
            }
            Command::PeerLimitExceeded(peer, exceeded) => self.on_peer_limit(&peer, exceeded, now),
            Command::Request(mark, draft) => {
                outcome =
                    self.requests()
                        .send_app_request(id, mark, draft, now + DEFER_TIMEOUT, now);
            }
            // `TakeBack` cancels the application's re-INVITE, which may still be deferred.
            Command::TakeBack(_)
            | Command::Respond(..)
            | Command::Notify(..)
            | Command::Answer(_)
            | Command::AwaitAnswer
            | Command::Publish(..) => {
                if let Command::TakeBack(mark) = command {
                    call.deferred.retain(|deferred| deferred.mark != mark);
                }
                let leg = call.sip.leg_mut(id).ok_or(CallError::Ended);
                outcome = leg.and_then(|leg| execute_on_leg(leg, command));
            }
        }

        if let Err(error) = outcome {
            tracing::debug!(key = ?self.key, %error, "application command rejected");
        }
        None
    }

    /// Counts a server's response to the credentials in the INVITE of the incoming `leg`.
    fn on_login(&mut self, leg: LegId, login: u64, outcome: LoginOutcome, now: Instant) {
        if let Some(leg) = self.call.sip.leg(leg)
            && let Some((_, invite)) = leg.open_invite()
        {
            self.cx
                .admission()
                .on_server_login(&invite, &leg.dialog().flow, login, outcome, now);
        }
    }

    /// Counts a leg as a call of `peer`. The record lists each leg's peer, so a successor counts
    /// them without the application.
    fn count_for_peer(&mut self, leg: LegId, peer: String, now: Instant) {
        self.call.accounting.on_peer(leg, &peer);
        if self.call.peers.len() < PEERS_PER_CALL_MAX {
            if self.call.index.is_counted {
                self.cx.peers.begin(&peer, now);
                if self.call.pending_setup.is_some() {
                    self.cx.unreported_calls.insert(self.key);
                }
            }
            self.call.peers.push((leg, peer));
        }
    }

    /// Records an attempt that exceeded a peer's limit.
    fn on_peer_limit(&mut self, peer: &str, exceeded: PeerLimitExceeded, now: Instant) {
        self.cx.peers.wanted(peer, false, now);
        let outcome = Reason::PeerLimit.by(EndedBy::Callring);
        self.call.accounting.note_cause(Some(503), outcome);
        self.cx.stats.rejected.count(match exceeded {
            PeerLimitExceeded::Calls => "peer_calls",
            PeerLimitExceeded::Rate => "peer_cps",
        });
    }

    /// Delivers a user's bindings to the application. Returns the legs that have moved to a new
    /// connection.
    pub(crate) fn on_bindings(&mut self, found: Phones, now: Instant) -> Vec<LegId> {
        let Phones { user, mut phones } = found;
        let mut repair = self.flow_repair();
        repair.assess_bindings(&user, &mut phones, now);
        let moved_legs = repair.follow_bindings(&phones, now);

        keep_best_binding_per_ua(&mut phones);
        let is_user = self.cx.auth.has_user(&user);
        if !is_user {
            phones.clear();
        }

        let event = Event::Bindings {
            user,
            phones,
            is_user,
        };
        if !self.call.tasks.is_closed() {
            self.deliver_call_event(event, now);
        }
        moved_legs
    }

    /// Handles the DNS result for a leg's INVITE, and counts the failures at one instant. A cached
    /// failure takes no time, so an application that always redials would loop for ever.
    pub(crate) fn on_target_resolved(&mut self, id: LegId, found: DnsResult, now: Instant) {
        if self.dialer().on_target_resolved(id, found) != Resolution::Failed {
            return;
        }

        let failures = &mut self.call.dns_failures;
        let count = if failures.at == now {
            failures.count + 1
        } else {
            1
        };
        *failures = InstantCount { at: now, count };
        if count > EVENT_CHAIN_MAX {
            self.on_endless_dials();
        }
    }

    /// Reports timed-out deferred requests to the application. Returns whether there were any.
    pub(super) fn expire_deferred(&mut self, now: Instant) -> bool {
        let expired: Vec<_> = self
            .call
            .deferred
            .extract_if(.., |deferred| deferred.until <= now)
            .collect();
        let has_expired = !expired.is_empty();
        for deferred in expired {
            let event = Event::Response {
                mark: deferred.mark,
                method: deferred.request.method,
                message: None,
            };
            self.deliver_event(deferred.leg, event, now);
        }
        has_expired
    }
}

/// Returns the peer against which one of the commands counts a leg.
fn peer_assigned_by(id: LegId, commands: &[(LegId, Command)]) -> Option<&str> {
    commands.iter().find_map(|(leg, command)| match command {
        Command::Enter(peer) | Command::EnterPaced(peer) if *leg == id => Some(peer.as_str()),
        _ => None,
    })
}

/// Executes a command that concerns one leg.
fn execute_on_leg(leg: &mut Leg, command: Command) -> Result<(), CallError> {
    match command {
        Command::Respond(id, reply) => {
            let result = leg.respond(id, &reply);
            if let Err(CallError::Write(error)) = &result
                && !(100..200).contains(&reply.status)
            {
                tracing::warn!(
                    %error,
                    "cannot build the application's SIP response; sending 500 instead"
                );
                return leg.respond(id, &Reply::new(500));
            }
            return result;
        }
        Command::Publish(content_type, body) => return leg.publish(&content_type, body),
        Command::TakeBack(mark) => leg.cancel_request(mark),
        Command::Notify(refer, line, last) => leg.notify(refer, &line, last),
        Command::AwaitAnswer => leg.await_answer(),
        Command::Answer(sdp) => leg.answer_offer(sdp),
        _ => {} // not a leg command
    }
    Ok(())
}

/// Returns whether the initial request has our From tag, so that this cluster sent it.
fn is_looped(sealer: &Sealer, event: &Event) -> bool {
    let Event::Request {
        message,
        initial: true,
        ..
    } = event
    else {
        return false;
    };
    let tag = message.from_tag().unwrap_or_default();
    sealer.open_tag(message.call_id().as_bytes(), tag).is_some()
}
