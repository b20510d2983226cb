//! The B2BUA with its media relayed through a media engine (rtpengine).
//!
//! This application runs `B2bua` unchanged and holds each outgoing message with SDP until the
//! engine has rewritten the addresses. After every event it determines what the engine lacks and
//! issues one request. A takeover or the loss of an engine therefore needs no separate recovery
//! path.
//!
//! The functions that need the engine return `Err(NeededOp)`. That is not a failure: it names the
//! request to send, and the same function runs again once the response is recorded.
//!
//! A call has up to two engine sessions, because one offer cannot suit every callee.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use callring_app::inactivity::MediaEndpoint;
use callring_app::{
    App, Binding, Call, Callee, Command, Event, LegId, Message, Method, Reply, Task, TaskId,
    TaskOutcome, TimerId,
};
use callring_base::ids::CallId;
use callring_sip::dialog::{Session, has_sdp, sdp_of};

use super::mark::NO_MARK;
use super::outcome::Dispatch;
use super::plan::ROUTE_TASK;
pub use super::relay_queue::Relayed;
use super::relay_queue::{
    self, CalleeKind, DeferredEvent, FIRST_SESSION, FailedMessage, Fallback, NeededOp,
    SECOND_SESSION, choose_session, other_session, with_b2bua,
};
use super::state::TransferStage;
use super::{B2bua, State, attempt, peer_profiles, reinvite, relay_tones, replacement};
use crate::common::unavailable;
use crate::media::commands::{MediaEvent, MediaResponse, STEPS_SKIPPED, StepResult};
use crate::media::interworking::{self, Offerer, Recipient};
use crate::media::profile::{Requirement, drops_encryption};
use crate::media::relay_session::RelayStep;
pub use crate::media::relay_session::{CallSide, RelayOp, RelayRequest, RelayedSdp, TASK};
use crate::media::sdp::{is_equivalent, is_hold, is_ipv6};
#[doc(hidden)]
pub use crate::media::{
    profile::{KeyExchange, LegProfile},
    relay_session::{RelayContext, RelayTone},
};
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::{Router, route_webhook};

/// The task and timer IDs are above those of the inner `B2bua`.
pub(super) const ENGINE_TASK: TaskId = 100;
/// The first of the tasks of [`free_at_once`].
const FREE_TASK: TaskId = 101;
pub(super) const RESYNC_TIMER: TimerId = 100;
/// The number of consecutive requests that reach no engine before the waiting message fails.
const ENGINE_FAILURES_MAX: u8 = 3;
/// The polling interval while a leg is busy. Some exchanges end without an event: the refresh that
/// follows a takeover, or an UPDATE that we answer ourselves.
const BUSY_POLL: Duration = Duration::from_millis(200);
/// The pauses in resynchronisation after an engine has rejected SDP, and after none was reached.
const REJECTED_PAUSE: Duration = Duration::from_secs(30);
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(1);

/// A `B2bua` whose media is relayed through a media engine.
#[derive(Clone, Debug)]
pub struct Relay(pub B2bua);

impl Relay {
    /// The application's name in call records.
    pub const NAME: &'static str = crate::routing::RELAY_APP;

    fn b2bua(&self) -> &B2bua {
        &self.0
    }

    fn router(&self) -> &dyn Router {
        &*self.b2bua().router
    }

    /// Consumes an event with SDP that permits unencrypted media, if its peer requires SRTP. A
    /// request is rejected, and any other such message ends the call.
    pub(super) fn refuse_plain_rtp(&self, call: &mut Call<'_, Relayed>, event: &Event) -> Dispatch {
        let requirement = peer_profiles::of_leg(self.router(), call, &call.state.b2bua, call.leg());
        if requirement != Requirement::Srtp || !peer_profiles::is_plain_exchange(call, event) {
            return Dispatch::Continue;
        }

        let text = "a peer with media_profile = \"srtp\" sent SDP that permits unencrypted RTP";
        refuse_sdp(self.router(), call, event, text);
        Dispatch::Consumed
    }

    /// Handles an event. [`Self::resume`] must follow.
    pub(super) fn accept(&self, call: &mut Call<'_, Relayed>, event: Event) {
        if self.refuse_plain_rtp(call, &event) == Dispatch::Consumed {
            return;
        }

        let leg = call.context().legs.leg(call.leg());
        if leg.is_some_and(|leg| drops_encryption(leg.dialog(), &event)) {
            let key = call.id();
            tracing::warn!(?key, "an endpoint turned off media encryption on its leg");
        }
        if relay_tones::convert_digit(call, &event) == Dispatch::Continue {
            self.handle_event(call, event);
        }
    }

    /// Makes all progress that is possible, and sends the engine request that is needed next.
    pub(super) fn resume(&self, call: &mut Call<'_, Relayed>) {
        relay_tones::start_ringback(call);

        // Only one engine request is outstanding at a time. Its response resumes the call.
        if call.state.outstanding.is_some() {
            return;
        }

        // The hold prompt has no operation of its own, so it is sent with a check of the session.
        let hold = take_hold_change(call);
        let needed = match hold {
            Some(_) => Err(NeededOp::new(FIRST_SESSION, RelayOp::Attend)),
            None => self.advance(call),
        };
        if let Err(needed) = needed {
            send_to_engine(call, needed, hold);
        } else if let Some((index, digit)) = relay_tones::take_digit(call) {
            send_to_engine(call, NeededOp::new(index, RelayOp::Attend), None);
            if let Some(context) = &mut call.state.context {
                context.tone = Some(digit);
            }
        }
    }

    /// Rejects the INVITE if the B2BUA would, before any engine port is allocated.
    fn reject_early(&self, call: &mut Call<'_, Relayed>, invite: Event) -> Dispatch {
        // Run the B2BUA on a scratch state, and keep its commands only if they end in a response.
        let mut state = State::default();
        let mut commands = Vec::new();
        let mut trial = Call::new(call.context(), &mut state, &mut commands);
        super::handle_event(self.router(), &mut trial, invite);

        let is_rejected = matches!(commands.last(), Some((_, Command::Respond(..))));
        if !is_rejected {
            return Dispatch::Continue;
        }

        relay_queue::intercept(self.router(), call, commands);
        Dispatch::Consumed
    }

    /// Updates the relay's state for an event, and passes it to the inner `B2bua` unless it is
    /// deferred or is the engine's response.
    fn handle_event(&self, call: &mut Call<'_, Relayed>, event: Event) {
        let leg = call.leg();
        let is_looped_back = call.is_looped_back();
        let session = &call.dialog().session;
        let is_internal = is_internal_leg(call, leg);
        let lacks_offer = || {
            call.state.offers[FIRST_SESSION].is_none()
                && relay_queue::invite_being_dialled(call).is_some_and(|invite| has_sdp(&invite))
        };
        // If the call has had direct media until now, the bindings wait for the rewritten offer.
        let is_forking = call.state.b2bua.forking.is_some();
        if matches!(event, Event::Bindings { .. }) && is_forking && lacks_offer() {
            call.state.deferred = Some(DeferredEvent::Attempt);
            return;
        }
        let state = &mut *call.state;

        match &event {
            // If the call is redialled, the next callee is offered the engine's ports that this one
            // had.
            Event::Ended { .. }
                if state.b2bua.callee == Some(leg)
                    && state.b2bua.answered
                    && state.b2bua.redial.is_some() =>
            {
                state.offers[FIRST_SESSION] =
                    Some(String::from_utf8_lossy(&session.local).into_owned());
                state.callee_offered = false;
            }
            // Dialling needs the rewritten offer, so a new INVITE is deferred until that is ready.
            Event::Request {
                message,
                initial: true,
                ..
            } if !is_internal => {
                state.b2bua.caller = leg;
                state.callee_offered = !has_sdp(message);
                if self.reject_early(call, event) == Dispatch::Continue {
                    call.state.deferred = Some(DeferredEvent::Invite { is_looped_back });
                }
                return;
            }
            // A user's bindings may need an offer of another kind than the one that is ready.
            Event::Bindings { user, phones, .. } if state.b2bua.forking.is_some() => {
                if let Some(deferred) = defer_bindings(&state.offers, user, phones) {
                    state.deferred = Some(deferred);
                    return;
                }
            }
            // The webhook's targets are not known when the offers are prepared.
            Event::Task {
                id: ROUTE_TASK,
                outcome: Ok(response),
            } if needs_other_family(&state.offers, &route_webhook::targets_in(response)) => {
                state.deferred = Some(DeferredEvent::Route(response.clone()));
                return;
            }
            Event::Task {
                id: ENGINE_TASK,
                outcome,
            } => {
                if let Some(failure) = record_engine_response(call, outcome) {
                    fail(self.router(), call, failure);
                }
                return;
            }
            Event::Task {
                id: relay_tones::RINGBACK_TASK,
                ..
            } => return,
            Event::Timer(RESYNC_TIMER) => state.paused = false,
            Event::Signal(body)
                if matches!(serde_json::from_slice(body), Ok(MediaEvent::Lost {})) =>
            {
                state.suspect_sessions();
            }
            // The previous owner's engine may have failed with it.
            Event::Adopted => {
                state.suspect_sessions();
                relay_queue::on_adopted(call);
            }
            // This is the response to an offer that `resync` has sent, which is recognised by the
            // number (`mark`) attached to the request. The UA that accepts the offer is the
            // answerer.
            Event::Response {
                mark,
                message: Some(message),
                ..
            } if *mark != NO_MARK && *mark == state.b2bua.sdp_sync.mark => match message.status() {
                Some(200..300) => state.callee_offered = leg == state.b2bua.caller,
                // `SdpSync` sends at most two offers before it starts a full renegotiation. A move
                // to another engine needs both, one for each UA. An offer that fails with 491
                // therefore resets the count.
                Some(491) => state.b2bua.sdp_sync.reset(),
                _ => {}
            },
            _ => {}
        }

        with_b2bua(self.router(), call, |call| {
            super::handle_event(self.router(), call, event);
        });
    }

    /// Returns the targets that the B2BUA would try for this INVITE.
    fn targets_of(&self, call: &Call<'_, Relayed>, invite: &Message) -> Vec<String> {
        let plan = self.router().route(invite, call.source());
        plan.map_or_else(|_rejection| Vec::new(), |plan| plan.targets)
    }

    /// Delivers the deferred event once the rewritten offer is ready, so that dialling can start.
    fn deliver_deferred(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        let mut call = call.at(call.state.b2bua.caller);
        if call.state.deferred.is_none() {
            return Ok(());
        }
        let invite = relay_queue::invite_being_dialled(&call);
        let (Some(deferred), Some(invite)) = (&call.state.deferred, invite) else {
            call.state.deferred = None; // The INVITE was cancelled.
            return Ok(());
        };

        // First obtain from the engine what the event needs. An INVITE without an offer needs only
        // a session. The call has one once it has a `memo`, the session's opaque handle. `Attend`,
        // a request without SDP, obtains that.
        match deferred {
            DeferredEvent::Invite { .. } if !has_sdp(&invite) => {
                if call.state.sessions[FIRST_SESSION].memo.is_empty() {
                    return Err(NeededOp::new(FIRST_SESSION, RelayOp::Attend));
                }
            }
            DeferredEvent::Invite { .. } => {
                let targets = self.targets_of(&call, &invite);
                prepare_offers(self.router(), call.state, &invite, &targets)?;
            }
            DeferredEvent::Attempt => {
                let targets = call.state.b2bua.targets.clone();
                // The second offer is left to a user's bindings, of which one may be a browser.
                let is_forking = call.state.b2bua.forking.is_some();
                let targets = if is_forking { &[] } else { &targets[..] };
                prepare_offers(self.router(), call.state, &invite, targets)?;
            }
            DeferredEvent::Browser { .. } => {
                prepare_offer(self.router(), call.state, &invite, OfferKind::Browser)?;
            }
            _ => prepare_offer(self.router(), call.state, &invite, OfferKind::OtherFamily)?,
        }

        match (call.state.deferred.take(), call.open_invite()) {
            (Some(DeferredEvent::Invite { is_looped_back }), Some((id, _))) => {
                let mut commands = Vec::new();
                let mut context = call.context();
                context.is_looped_back = is_looped_back;
                let mut inner = Call::new(context, &mut call.state.b2bua, &mut commands);
                let route = self.router().route(&invite, inner.source());
                attempt::on_invite(self.router(), &mut inner, id, &invite, route);
                relay_queue::intercept(self.router(), &mut call, commands);
            }
            (Some(deferred), _) => with_b2bua(self.router(), &mut call, |call| {
                redeliver(self.router(), call, deferred);
            }),
            _ => {}
        }
        Ok(())
    }

    /// Moves the transferee to new sessions, in which it is the caller, and then dials the target.
    /// The old sessions carry the transferor's hold music until the transfer has ended.
    fn start_transfer(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        let Some(transfer) = call.state.b2bua.transfer() else {
            return Ok(());
        };
        if transfer.stage == TransferStage::Dialling {
            return Ok(());
        }

        let invite = transfer.invite.clone();
        if transfer.stage == TransferStage::Accepted {
            relay_tones::prepare_ringback(call);
            retire_sessions(call);
            call.state.b2bua.update_transfer(|transfer| {
                transfer.stage = TransferStage::Offering;
            });
        }

        let targets = call.state.b2bua.targets.clone();
        prepare_offers(self.router(), call.state, &invite, &targets)?;
        with_b2bua(self.router(), call, |call| {
            attempt::dial_transfer(self.router(), call);
        });
        Ok(())
    }

    /// Makes all progress that needs no engine request. The error is the request that is needed
    /// next.
    fn advance(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        if call.legs().all(|(_, leg)| leg.ended().is_some()) {
            call.state.retire_all_sessions();
            // The inner application's timers would keep the call alive.
            super::TIMERS.for_each(|id| call.cancel_timer(id));
            if call.state.retired.is_empty() {
                call.cancel_timer(RESYNC_TIMER);
            }
            return call.state.free_retired();
        }

        // After a takeover or the loss of an engine, check the sessions (`Attend`) before they are
        // used.
        if let Some(index) = call
            .state
            .sessions
            .iter()
            .position(|session| session.is_suspect)
        {
            return Err(NeededOp::new(index, RelayOp::Attend));
        }

        self.start_transfer(call)?;
        if replacement::is_starting(&call.state.b2bua) {
            relay_queue::flush(self.router(), call)?;
            retire_sessions(call);
        }

        with_b2bua(self.router(), call, replacement::advance);
        self.deliver_deferred(call)?;
        relay_queue::flush(self.router(), call)?;
        resync(self.router(), call)
    }
}

/// Rejects the request in `event` because of its SDP. Any other such message ends the call.
pub(super) fn refuse_sdp(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    event: &Event,
    reason: &str,
) {
    tracing::warn!(key = ?call.id(), "{reason}");
    call.push_command(Command::Warning(reason.to_owned()));
    match event {
        Event::Request { id, .. } => call.respond(*id, Reply::new(488)),
        _ => relay_queue::fail_call(router, call, &Reply::new(488)),
    }
}

/// Continues the dialling for which an event was deferred.
pub(super) fn redeliver(router: &dyn Router, call: &mut Call<'_, State>, deferred: DeferredEvent) {
    match deferred {
        // The bindings were not stored with the deferred event, so look them up again.
        DeferredEvent::Browser { user } | DeferredEvent::OtherFamily { user } => {
            call.look_up_bindings(&user);
        }
        DeferredEvent::Attempt if call.state.forking.is_some() => {
            let target = call.state.current_target.clone();
            if let Some(callee) = Callee::of(&target) {
                call.look_up_bindings(callee.user);
            }
        }
        DeferredEvent::Attempt if call.state.callee.is_none() && !call.state.answered => {
            attempt::dial_next_unless_cancelled(router, call);
        }
        DeferredEvent::Route(response) => attempt::on_route_response(router, call, Ok(response)),
        // Another call has picked this one up meanwhile, or its INVITE was cancelled.
        DeferredEvent::Attempt | DeferredEvent::Invite { .. } => {}
    }
}

/// Stops using the current sessions, because one of their parties is replaced. The new party may
/// need another profile or address family.
fn retire_sessions(call: &mut Call<'_, Relayed>) {
    relay_queue::drop_queued(call);
    let state = &mut *call.state;
    state.retire_all_sessions();
    state.offers = [None, None];
    state.deferred = None;
    state.callee_offered = false;
}

/// Returns the event to defer if one of a user's bindings needs a second offer that is not ready.
fn defer_bindings(
    offers: &[Option<String>; 2],
    user: &str,
    bindings: &[Binding],
) -> Option<DeferredEvent> {
    let [Some(first), None] = offers else {
        return None;
    };

    let kinds = || {
        bindings
            .iter()
            .map(|binding| CalleeKind::of(Some(&binding.flow), &binding.uri))
    };
    if kinds().any(|kind| kind.is_browser) {
        Some(DeferredEvent::Browser {
            user: user.to_owned(),
        })
    } else if kinds().any(|kind| kind.differs_from(first.as_bytes())) {
        Some(DeferredEvent::OtherFamily {
            user: user.to_owned(),
        })
    } else {
        None
    }
}

/// Returns whether one of the targets has another address family than the only offer.
fn needs_other_family(offers: &[Option<String>; 2], targets: &[String]) -> bool {
    let [Some(first), None] = offers else {
        return false;
    };
    targets
        .iter()
        .any(|target| CalleeKind::of(None, target).differs_from(first.as_bytes()))
}

/// The callees that an offer is written for. `Ordinary` uses the first session. The second session
/// serves either `Browser` or `OtherFamily`, which stands for callees of the other IP address
/// family.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OfferKind {
    Ordinary,
    Browser,
    OtherFamily,
}

/// Stores the caller's offer as the engine has rewritten it for one kind of callee.
fn prepare_offer(
    router: &dyn Router,
    state: &mut Relayed,
    invite: &Message,
    kind: OfferKind,
) -> Result<(), NeededOp> {
    let offer = sdp_of(invite);
    let from = Offerer {
        side: CallSide::Caller,
        offer: &offer,
        local: &[],
        recipient: peer_profiles::of_first_offer(router),
    };

    // The second session has the address family that the first lacks.
    let index = choose_session(kind != OfferKind::Ordinary);
    let to_ipv6 = match &state.offers[FIRST_SESSION] {
        Some(first) if index == SECOND_SESSION => is_ipv6(first.as_bytes()).map(|is_ipv6| !is_ipv6),
        _ => None,
    };
    let to = Recipient {
        is_browser: kind == OfferKind::Browser,
        is_ipv6: to_ipv6,
    };

    let rewritten = interworking::offer(&state.sessions[index], from, &Session::default(), to);
    state.offers[index] = Some(rewritten.map_err(|step| NeededOp::new(index, step))?);
    Ok(())
}

/// Stores the offers that these targets need.
fn prepare_offers(
    router: &dyn Router,
    state: &mut Relayed,
    invite: &Message,
    targets: &[String],
) -> Result<(), NeededOp> {
    prepare_offer(router, state, invite, OfferKind::Ordinary)?;
    if needs_other_family(&state.offers, targets) {
        prepare_offer(router, state, invite, OfferKind::OtherFamily)?;
    }
    Ok(())
}

/// Resynchronises the media engine and the UAs between offer/answer exchanges. A new or outdated
/// engine receives the agreed SDP, and a UA that would send media to the wrong address receives a
/// new offer.
fn resync(router: &dyn Router, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
    let state = &call.state.b2bua;
    if !state.answered || call.state.paused || state.replacement.is_some() {
        return Ok(());
    }
    let Some(callee) = state.callee else {
        return Ok(());
    };

    let (offering_side, offerer_id, answerer_id) = if call.state.callee_offered {
        (CallSide::Callee, callee, state.caller)
    } else {
        (CallSide::Caller, state.caller, callee)
    };
    let legs = call.context().legs;
    let live_leg = |id| legs.leg(id).filter(|leg| leg.ended().is_none());
    let (Some(offerer), Some(answerer)) = (live_leg(offerer_id), live_leg(answerer_id)) else {
        return Ok(());
    };

    // Wait until no offer is outstanding on either leg, so that each may send an INVITE with SDP.
    if state.sdp_sync.mark != NO_MARK {
        return Ok(());
    }
    if !offerer.may_request(&Method::Invite, true) || !answerer.may_request(&Method::Invite, true) {
        call.set_timer(RESYNC_TIMER, BUSY_POLL);
        return Ok(());
    }
    call.cancel_timer(RESYNC_TIMER);

    // Only the session of the callee that has answered is still needed.
    let index = choose_session(relay_queue::uses_second_session(call, callee));
    call.state.retire_session(other_session(index));
    call.state.offers = [None, None];

    let offer = &offerer.dialog().session.remote;
    let answer = &answerer.dialog().session.remote;
    if offer.is_empty() || answer.is_empty() {
        return call.state.free_retired();
    }
    let rewritten = relay_queue::exchange(router, &call.at(offerer_id), index, offer, answer);
    let [rewritten_offer, rewritten_answer] =
        rewritten.map_err(|step| NeededOp::new(index, step))?;

    // The offerer should have the rewritten answer, and the answerer the rewritten offer.
    let is_current = |side, sent: &[u8]| {
        let expected = if side == offering_side {
            &rewritten_answer
        } else {
            &rewritten_offer
        };
        is_equivalent(sent, expected)
    };
    with_b2bua(router, call, |call| {
        reinvite::sync_sdp(call, Some(&is_current));
    });
    relay_queue::flush(router, call)?;

    // A draining engine carries the media until both UAs have moved off it.
    let state = &call.state.b2bua;
    let has_open_request = state.sdp_sync.mark != NO_MARK
        || state.renegotiation.is_some()
        || !state.pending.is_empty();
    if has_open_request {
        return Ok(());
    }
    call.state.free_retired()
}

/// Returns the [`RelayContext::hold`] to send if the hold prompt of a redial must start or stop,
/// and records it as sent. The value is the prompt's file, or empty to stop it.
fn take_hold_change(call: &mut Call<'_, Relayed>) -> Option<String> {
    let caller = call.context().legs.leg(call.state.b2bua.caller)?;
    let redial = call.state.b2bua.redial.as_mut()?;
    let file = redial.hold.as_ref()?;

    // The engine cannot play to a caller that receives no audio.
    let is_wanted = redial.schedule.is_running() && !is_hold(&caller.dialog().session.remote);
    if redial.is_holding == is_wanted {
        return None;
    }

    redial.is_holding = is_wanted;
    Some(if is_wanted {
        file.clone()
    } else {
        String::new()
    })
}

/// Why the engines cannot serve a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineFailure {
    Rejected,
    Unavailable,
}

impl fmt::Display for EngineFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected => "the media engine rejected the SDP",
            Self::Unavailable => "no media engine is available",
        })
    }
}

/// Records the result of the outstanding engine request. Returns the failure if repeating the
/// request would not help.
pub(super) fn record_engine_response(
    call: &mut Call<'_, Relayed>,
    outcome: &TaskOutcome,
) -> Option<EngineFailure> {
    let state = &mut *call.state;
    state.context = None;
    let Some((index @ FIRST_SESSION..=SECOND_SESSION, request)) = state.outstanding.take() else {
        return None;
    };
    let RelayRequest {
        op,
        memo: sent_memo,
        ..
    } = request;
    if matches!(op, RelayOp::Free { .. }) {
        // If the delete has failed, the scan for orphaned sessions removes the session.
        return None;
    }

    // A failed task or an undecodable response counts as the loss of the engine.
    let bytes = outcome.as_ref().ok();
    let response = bytes.and_then(|bytes| postcard::from_bytes(bytes).ok());
    let MediaResponse { memo, result } = response.unwrap_or(MediaResponse {
        memo: sent_memo,
        result: StepResult::Lost,
    });
    state.sessions[index].memo = memo;

    match result {
        StepResult::Nothing if op == RelayOp::Attend => None,
        // The engine has returned the rewritten SDP.
        StepResult::Described(rewritten) => {
            // Only an answer resets the count. An engine that accepts offers but loses answers
            // would otherwise be retried for ever.
            if matches!(op, RelayOp::Answer(_)) {
                state.engine_failures = 0;
            }
            state.sessions[other_session(index)].on_sibling_changed(&op);
            state.sessions[index].record(&op, rewritten);
            None
        }
        StepResult::Refused(reason) => {
            state.sessions[index].invalidate();
            tracing::info!(key = ?call.id(), why = reason, "the media engine rejected the SDP");
            Some(EngineFailure::Rejected)
        }
        // No engine was reached. The next request creates a new session in place of this one.
        _ => {
            state.retire_session(index);
            state.b2bua.sdp_sync.reset();
            state.engine_failures = state.engine_failures.saturating_add(1);
            (state.engine_failures >= ENGINE_FAILURES_MAX).then_some(EngineFailure::Unavailable)
        }
    }
}

/// Fails the first message that waits for the engine.
pub(super) fn fail(router: &dyn Router, call: &mut Call<'_, Relayed>, failure: EngineFailure) {
    let (rejection, pause) = match failure {
        EngineFailure::Rejected => (Reply::new(488), REJECTED_PAUSE),
        EngineFailure::Unavailable => (unavailable(), UNREACHABLE_PAUSE),
    };

    // If no message was waiting, the request was a resynchronisation, which is repeated later.
    if relay_queue::fail_first(router, call, &rejection) == FailedMessage::NoneWaiting {
        call.state.paused = true;
        call.set_timer(RESYNC_TIMER, pause);
    }
}

/// Deletes a retired session of a call that no longer uses the engines.
pub(super) fn free_next_retired(call: &mut Call<'_, Relayed>) {
    if call.state.outstanding.is_none()
        && let Err(needed) = call.state.free_retired()
    {
        send_to_engine(call, needed, None);
    }
}

/// Deletes all sessions of a call that ends with its last leg, and so cannot await responses.
pub(super) fn free_at_once(call: &mut Call<'_, Relayed>) {
    call.state.retire_all_sessions();
    for (id, memo) in (FREE_TASK..).zip(std::mem::take(&mut call.state.retired)) {
        call.state.request_number = call.state.request_number.wrapping_add(1);
        let request = RelayRequest {
            number: call.state.request_number,
            memo,
            op: RelayOp::Free {
                others: Default::default(),
            },
        };
        let payload = postcard::to_vec(&request).expect("writing to a Vec cannot fail");
        // An engine removes a silent session itself, so a failure needs no retry.
        call.run_task(id, Task::new(TASK, payload).best_effort());
    }
}

/// Starts the task that sends an operation to the engine. See [`RelayContext::hold`] for `hold`.
fn send_to_engine(call: &mut Call<'_, Relayed>, needed: NeededOp, hold: Option<String>) {
    let index = needed.session;
    let RelayStep { op, profile } = *needed.step;
    let state = &mut *call.state;

    // A later loss event sets the flag again.
    state.sessions[index].is_suspect = false;
    state.request_number = state.request_number.wrapping_add(1);

    let memo = match op {
        RelayOp::Free { .. } => state.retired.pop().unwrap_or_default(),
        _ => state.sessions[index].memo.clone(),
    };
    let request = RelayRequest {
        number: state.request_number,
        memo,
        op,
    };
    state.outstanding = Some((index, request));
    state.context = Some(RelayContext {
        profile,
        sibling: state.sessions[other_session(index)].memo.clone(),
        is_monitored: state.b2bua.redial.is_some(),
        hold,
        is_optional: false,
        inserts_digits: state.b2bua.converted_digits.is_some(),
        tone: None,
    });

    call.run_task(ENGINE_TASK, Task::of_state(TASK).best_effort());
}

impl App for Relay {
    type State = Relayed;

    const STATE_VERSION: u16 = {
        assert!(
            B2bua::STATE_VERSION == 5,
            "this state embeds the B2BUA state, so it needs a migration too"
        );
        1
    };

    const FORWARDS_INVITES: bool = true;

    const FORWARDS_EVENTS: bool = true;

    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn leg_of_media(&self, state: &Relayed, endpoint: MediaEndpoint) -> Option<LegId> {
        state.b2bua.leg_of_media(endpoint)
    }

    fn redial_targets<'s>(&self, state: &'s Relayed, leg: LegId) -> Option<&'s [String]> {
        self.b2bua().redial_targets(&state.b2bua, leg)
    }

    fn on_reconciled(&self, state: &mut Relayed) {
        // The other side of a partition may have changed the sessions, and used the next numbers.
        state.invalidate_sessions();
        state.request_number = state.request_number.wrapping_add(STEPS_SKIPPED);
    }

    fn payload(&self, _: CallId, state: &Relayed, _: TaskId) -> Bytes {
        state.engine_payload(Fallback::None)
    }

    fn on_event(&self, call: &mut Call<'_, Relayed>, event: Event) {
        self.accept(call, event);
        self.resume(call);
    }
}
