//! The B2BUA with its media relayed through a media engine (rtpengine).
//!
//! This application runs `B2bua` unchanged and holds each outgoing message with SDP until the
//! engine has rewritten the addresses. After every event it determines what the engine lacks and
//! issues one request. A takeover or the loss of an engine therefore needs no separate recovery
//! path.

use std::time::Duration;

use bytes::Bytes;
use callring_app::{
    App, Call, Command, Event, LegId, Message, Method, Reply, Task, TaskId, TaskOutcome, TimerId,
};
use callring_base::ids::CallId;
use callring_sip::dialog::{Session, has_sdp, sdp_of};

use super::plan::ROUTE_TASK;
pub use super::relay_queue::Relayed;
use super::relay_queue::{self, CalleeKind, DeferredEvent, NeededOp, with_inner};
use super::router::Router;
use super::transfer::{self, TransferStage};
use super::{B2bua, State, attempt, peer_profiles, reinvite, replacement, route_webhook};
use crate::common::unavailable;
use crate::dialler::internal::is_internal_leg;
use crate::media::commands::STEPS_SKIPPED;
use crate::media::commands::{MediaEvent, MediaResponse, StepResult};
use crate::media::interworking::{self, Offerer};
use crate::media::profile::{Requirement, drops_encryption};
use crate::media::relay_session::RelaySession;
use crate::media::relay_session::RelayStep;
pub use crate::media::relay_session::{CallSide, RelayOp, RelayRequest, RelayedSdp, TASK};
use crate::media::sdp::{is_equivalent, is_ipv6};
#[doc(hidden)]
pub use crate::media::{
    profile::{KeyExchange, LegProfile},
    relay_session::RelayContext,
};

/// The task and timer IDs are above those of the inner `B2bua`.
const ENGINE_TASK: TaskId = 100;
const RESYNC_TIMER: TimerId = 100;
/// The number of consecutive requests that reach no engine before the waiting message fails.
const LOSSES_MAX: u8 = 3;
/// The polling interval while a leg is busy. Some exchanges end without an event: a successor's
/// refresh, or an UPDATE that we answer ourselves.
const BUSY_POLL: Duration = Duration::from_millis(200);

/// A `B2bua` whose media is relayed through a media engine.
#[derive(Clone, Debug)]
pub struct Relay(pub B2bua);

impl Relay {
    /// The application's name in call records.
    pub const NAME: &'static str = "relay";

    fn router(&self) -> &dyn Router {
        &*self.0.router
    }

    /// Refuses unencrypted media of a peer that requires SRTP. Returns true if it has.
    fn refuse_plain_rtp(&self, call: &mut Call<'_, Relayed>, event: &Event) -> bool {
        let requirement =
            peer_profiles::of_leg(self.router(), call, &call.state.joined, Some(call.leg()));
        let leg = call.context().legs.leg(call.leg());
        let is_used = leg.is_some_and(|leg| !leg.is_ending() && !leg.is_cancelled());
        if requirement != Requirement::Srtp || !is_used || !peer_profiles::permits_plain_rtp(event)
        {
            return false;
        }

        let text = "a peer with media_profile = \"srtp\" sent SDP that permits unencrypted RTP";
        tracing::warn!(key = ?call.id(), "{text}");
        call.push_command(Command::Warning(text.to_owned()));
        match event {
            Event::Request { id, .. } => call.respond(*id, Reply::new(488)),
            _ => relay_queue::fail_call(self.router(), call, &Reply::new(488)),
        }
        true
    }

    /// Rejects the INVITE if the B2BUA would, before any engine port is allocated. Returns true if
    /// so.
    fn try_reject(&self, call: &mut Call<'_, Relayed>, invite: Event) -> bool {
        let (mut state, mut commands) = (State::default(), Vec::new());
        let mut trial = Call::new(call.context(), &mut state, &mut commands);
        self.0.handle_event(&mut trial, invite);
        let rejected = matches!(commands.last(), Some((_, Command::Respond(..))));
        if rejected {
            relay_queue::intercept(self.router(), call, commands);
        }
        rejected
    }

    fn handle_event(&self, call: &mut Call<'_, Relayed>, event: Event) {
        let (leg, looped) = (call.leg(), call.is_looped_back());
        let session = &call.dialog().session;
        let is_internal = is_internal_leg(call, leg);
        let state = &mut *call.state;
        match &event {
            // A redial offers the engine's ports that the lost callee had.
            Event::Ended { .. }
                if state.joined.callee == Some(leg)
                    && state.joined.answered
                    && state.joined.tail.redial.is_some() =>
            {
                state.offers[0] = Some(String::from_utf8_lossy(&session.local).into_owned());
                state.callee_offered = false;
            }
            Event::Request {
                message,
                initial: true,
                ..
            } if !is_internal => {
                (state.joined.caller, state.callee_offered) = (leg, !has_sdp(message));
                if !self.try_reject(call, event) {
                    call.state.waits = Some(DeferredEvent::Invite { came_back: looped });
                }
                return;
            }
            Event::Phones { user, phones, .. } if state.joined.ringing.is_some() => {
                let kinds = phones
                    .iter()
                    .map(|one| CalleeKind::of(Some(&one.flow), &one.uri));
                if let [Some(first), None] = &state.offers {
                    let user = user.clone();
                    if kinds.clone().any(|one| one.is_browser) {
                        return state.waits = Some(DeferredEvent::Phones { user });
                    } else if kinds.clone().any(|one| one.differs_from(first.as_bytes())) {
                        return state.waits = Some(DeferredEvent::OtherFamily { user });
                    }
                }
            }
            // The webhook's targets are not known when the offers are prepared.
            Event::Task {
                id: ROUTE_TASK,
                outcome: Ok(response),
            } if needs_other_family(&state.offers, &route_webhook::targets_in(response)) => {
                return state.waits = Some(DeferredEvent::Route(response.clone()));
            }
            Event::Task {
                id: ENGINE_TASK,
                outcome,
            } => return on_engine_response(self.router(), call, outcome),
            Event::Timer(RESYNC_TIMER) => state.paused = false,
            Event::Signal(body)
                if matches!(serde_json::from_slice(body), Ok(MediaEvent::Lost {})) =>
            {
                state.suspect_sessions();
            }
            Event::Adopted => {
                state.suspect_sessions();
                relay_queue::on_adopted(call);
            }
            Event::Response {
                mark,
                message: Some(message),
                ..
            } if *mark != 0 && *mark == state.joined.conversation.mark => match message.status() {
                Some(200..300) => state.callee_offered = leg == state.joined.caller,
                // Moving to another engine needs both offer attempts, so glare must not use one up.
                Some(491) => state.joined.conversation.reset(),
                _ => {}
            },
            _ => {}
        }
        with_inner(self.router(), call, |call| self.0.handle_event(call, event));
    }

    /// Returns the targets that the B2BUA would try for this INVITE.
    fn targets_of(&self, call: &Call<'_, Relayed>, invite: &Message) -> Vec<String> {
        let plan = self.0.router.route(invite, call.source());
        plan.map(|plan| plan.targets).unwrap_or_default()
    }

    /// Delivers the deferred event once the rewritten offer is ready, so that dialling can start.
    fn deliver_deferred(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        let mut call = call.at(call.state.joined.caller);
        let transfer = call.state.joined.transfer().map(|one| one.invite.clone());
        let open = || transfer.or_else(|| Some(call.open_invite()?.1));
        let Some((waits, invite)) = call
            .state
            .waits
            .as_ref()
            .and_then(|one| Some((one, open()?)))
        else {
            call.state.waits = None;
            return Ok(());
        };
        match waits {
            DeferredEvent::Invite { .. } if !has_sdp(&invite) => {
                if call.state.sessions[0].memo.is_empty() {
                    return Err((0, RelayOp::Attend.into()));
                }
            }
            DeferredEvent::Invite { .. } => {
                let targets = self.targets_of(&call, &invite);
                prepare_offers(self.router(), call.state, &invite, &targets)?;
            }
            DeferredEvent::Phones { .. } => {
                prepare_offer(self.router(), call.state, &invite, 1, true)?;
            }
            _ => prepare_offer(self.router(), call.state, &invite, 1, false)?,
        }
        match (call.state.waits.take(), call.open_invite()) {
            (Some(DeferredEvent::Invite { came_back }), Some((id, _))) => {
                let (mut context, mut commands) = (call.context(), Vec::new());
                context.came_back = came_back;
                let mut inner = Call::new(context, &mut call.state.joined, &mut commands);
                attempt::on_invite(self.router(), &mut inner, id, &invite);
                relay_queue::intercept(self.router(), &mut call, commands);
            }
            (Some(DeferredEvent::Phones { user } | DeferredEvent::OtherFamily { user }), _) => {
                call.look_up_bindings(&user);
            }
            (Some(DeferredEvent::Route(response)), _) => {
                with_inner(self.router(), &mut call, |call| {
                    attempt::on_route_response(self.router(), call, Ok(response));
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Moves the transferee to new sessions, in which it is the caller, and then dials the target.
    /// The old ones carry the transferor's hold music until the transfer has ended.
    fn start_transfer(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        let transfer = call.state.joined.transfer();
        let Some(transfer) = transfer.filter(|one| one.stage != TransferStage::Dialling) else {
            return Ok(());
        };
        let invite = transfer.invite.clone();
        if transfer.stage == TransferStage::Accepted {
            retire_sessions(call);
            transfer::update(&mut call.state.joined, |transfer| {
                transfer.stage = TransferStage::Offering;
            });
        }
        let targets = call.state.joined.targets.clone();
        prepare_offers(self.router(), call.state, &invite, &targets)?;
        with_inner(self.router(), call, |call| {
            attempt::dial_transfer(self.router(), call);
        });
        Ok(())
    }

    /// Makes all progress that needs no engine request. The error is the request that is needed
    /// next.
    fn advance(&self, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
        if call.legs().all(|(_, leg)| leg.ended().is_some()) {
            call.state.retire_session(0);
            call.state.retire_session(1);
            // The inner application's timers would keep the call alive.
            super::TIMERS.for_each(|id| call.cancel_timer(id));
            if call.state.left.is_empty() {
                call.cancel_timer(RESYNC_TIMER);
            }
            return call.state.free_retired();
        }
        if let Some(index) = call.state.sessions.iter().position(|one| one.doubted) {
            return Err((index, RelayOp::Attend.into()));
        }
        self.start_transfer(call)?;
        if replacement::is_starting(&call.state.joined) {
            relay_queue::release(self.router(), call)?;
            retire_sessions(call);
        }
        with_inner(self.router(), call, replacement::advance);
        self.deliver_deferred(call)?;
        relay_queue::release(self.router(), call)?;
        resync(self.router(), call)
    }
}

/// Leaves the sessions of two parties of which one is replaced. The new party may need another
/// profile or address family.
fn retire_sessions(call: &mut Call<'_, Relayed>) {
    relay_queue::abandon(call);
    let state = &mut *call.state;
    state.retire_session(0);
    state.retire_session(1);
    (state.offers, state.waits, state.callee_offered) = ([None, None], None, false);
}

/// Returns whether one of the targets has another address family than the only offer.
fn needs_other_family(offers: &[Option<String>; 2], targets: &[String]) -> bool {
    let [Some(first), None] = offers else {
        return false;
    };
    let mut kinds = targets.iter().map(|one| CalleeKind::of(None, one));
    kinds.any(|one| one.differs_from(first.as_bytes()))
}

/// Stores the offer of a session. That of the second is for browsers or the other address family.
fn prepare_offer(
    router: &dyn Router,
    state: &mut Relayed,
    invite: &Message,
    index: usize,
    to_browser: bool,
) -> Result<(), NeededOp> {
    let offer = sdp_of(invite);
    let from = Offerer {
        side: CallSide::Caller,
        offer: &offer,
        local: &[],
        recipient: peer_profiles::of_first_offer(router),
    };
    let first = state.offers[0].as_ref().filter(|_| index == 1);
    let family = first
        .and_then(|one| is_ipv6(one.as_bytes()))
        .map(|one| !one);
    let to = (to_browser, family);
    let rewritten = interworking::offer(&state.sessions[index], from, &Session::default(), to);
    state.offers[index] = Some(rewritten.map_err(|op| (index, op))?);
    Ok(())
}

/// Stores the offers that these targets need.
fn prepare_offers(
    router: &dyn Router,
    state: &mut Relayed,
    invite: &Message,
    targets: &[String],
) -> Result<(), NeededOp> {
    prepare_offer(router, state, invite, 0, false)?;
    match needs_other_family(&state.offers, targets) {
        true => prepare_offer(router, state, invite, 1, false),
        false => Ok(()),
    }
}

/// Resynchronises the media engine and the UAs between offer/answer exchanges. A new or outdated
/// engine receives the agreed SDP, and a UA that would send media to the wrong address receives a
/// new offer.
fn resync(router: &dyn Router, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
    let joined = &call.state.joined;
    let is_due = joined.answered && !call.state.paused && joined.replacement().is_none();
    let Some(callee) = joined.callee.filter(|_| is_due) else {
        return Ok(());
    };
    let (first, ids) = match call.state.callee_offered {
        true => (CallSide::Callee, [callee, joined.caller]),
        false => (CallSide::Caller, [joined.caller, callee]),
    };
    let legs = call.context().legs;
    let [Some(offerer), Some(answerer)] =
        ids.map(|id| legs.leg(id).filter(|leg| leg.ended().is_none()))
    else {
        return Ok(());
    };
    if joined.conversation.mark != 0 {
        return Ok(());
    }
    let is_free = [offerer, answerer].map(|leg| leg.may_request(&Method::Invite, true));
    if is_free.contains(&false) {
        call.set_timer(RESYNC_TIMER, BUSY_POLL);
        return Ok(());
    }
    call.cancel_timer(RESYNC_TIMER);
    let at = usize::from(relay_queue::is_browser_leg(call, callee));
    call.state.retire_session(1 - at);
    call.state.offers = [None, None];
    let [offer, answer] = [offerer, answerer].map(|leg| &leg.dialog().session.remote);
    if offer.is_empty() || answer.is_empty() {
        return call.state.free_retired();
    }
    let rewritten = relay_queue::exchange(router, &call.at(ids[0]), at, offer, answer);
    let [offered, answered] = rewritten.map_err(|op| (at, op))?;
    let is_current =
        |which, sent: &[u8]| is_equivalent(sent, if which == first { &answered } else { &offered });
    with_inner(router, call, |call| {
        reinvite::sync_sdp(call, Some(&is_current));
    });
    relay_queue::release(router, call)?;
    let joined = &call.state.joined;
    // A draining engine carries the media until both UAs have moved off it.
    if joined.conversation.mark != 0 || joined.renewal.is_some() || !joined.pending.is_empty() {
        return Ok(());
    }
    call.state.free_retired()
}

/// Returns the [`RelayContext::hold`] to send if a redial has just started or ended.
fn next_hold_change(call: &mut Call<'_, Relayed>) -> Option<String> {
    let caller = call.context().legs.leg(call.state.joined.caller)?;
    let redial = call.state.joined.tail.redial.as_mut()?;
    let file = redial.hold.as_ref()?;
    // The engine cannot play to a caller that receives no audio.
    let is_wanted = redial.schedule.is_running()
        && !crate::media::sdp::is_hold(&caller.dialog().session.remote);
    let has_changed = std::mem::replace(&mut redial.is_holding, is_wanted) != is_wanted;
    has_changed.then(|| {
        if is_wanted {
            file.clone()
        } else {
            String::new()
        }
    })
}

fn on_engine_response(router: &dyn Router, call: &mut Call<'_, Relayed>, outcome: &TaskOutcome) {
    let state = &mut *call.state;
    state.context = None;
    let Some((index, request)) = state.order.take().filter(|(index, _)| *index < 2) else {
        return;
    };
    if matches!(request.deed, RelayOp::Free { .. }) {
        return; // Orphan cleanup covers a failed delete.
    }
    let bytes = outcome.as_ref().ok();
    let response = bytes.and_then(|bytes| postcard::from_bytes(bytes).ok());
    let MediaResponse { memo, done } = response.unwrap_or(MediaResponse {
        memo: request.memo,
        done: StepResult::Lost,
    });
    state.sessions[index].memo = memo;
    let (rejection, pause) = match done {
        StepResult::Nothing if request.deed == RelayOp::Attend => return,
        StepResult::Described(rewritten) => {
            // Only an answer resets the count. An engine that accepts offers but loses answers
            // would otherwise be retried for ever.
            if matches!(request.deed, RelayOp::Answer(_)) {
                state.losses = 0;
            }
            state.sessions[1 - index].on_sibling_changed(&request.deed);
            return state.sessions[index].record(&request.deed, rewritten);
        }
        StepResult::Refused(reason) => {
            state.sessions[index].invalidate();
            tracing::info!(key = ?call.id(), why = reason, "the media engine rejected the SDP");
            (Reply::new(488), 30)
        }
        _ => {
            state.retire_session(index);
            state.joined.conversation.reset();
            state.losses = state.losses.saturating_add(1);
            if state.losses < LOSSES_MAX {
                return;
            }
            (unavailable(), 1)
        }
    };
    if !relay_queue::fail_first(router, call, &rejection) {
        call.state.paused = true;
        call.set_timer(RESYNC_TIMER, Duration::from_secs(pause));
    }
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

    const PASSES_ON: bool = true;

    const FORWARDS_EVENTS: bool = true;

    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn redial_targets<'s>(&self, state: &'s Relayed, leg: LegId) -> Option<&'s [String]> {
        self.0.redial_targets(&state.joined, leg)
    }

    fn on_reconciled(&self, state: &mut Relayed) {
        state.sessions.iter_mut().for_each(RelaySession::invalidate);
        state.orders = state.orders.wrapping_add(STEPS_SKIPPED);
    }

    fn payload(&self, _: CallId, state: &Relayed, _: TaskId) -> Bytes {
        let (order, context) = (
            state.order.as_ref(),
            state.context.clone().unwrap_or_default(),
        );
        let request = order.and_then(|(_, request)| postcard::to_stdvec(&(request, context)).ok());
        request.unwrap_or_default().into()
    }

    fn on_event(&self, call: &mut Call<'_, Relayed>, event: Event) {
        if !self.refuse_plain_rtp(call, &event) {
            let leg = call.context().legs.leg(call.leg());
            if leg.is_some_and(|leg| drops_encryption(leg.dialog(), &event)) {
                let key = call.id();
                tracing::warn!(?key, "an endpoint turned off media encryption on its leg");
            }
            self.handle_event(call, event);
        }
        if call.state.order.is_some() {
            return;
        }
        let hold = next_hold_change(call);
        let needed = match hold {
            Some(_) => Err((0, RelayOp::Attend.into())),
            None => self.advance(call),
        };
        let Err((index, RelayStep(op, profile))) = needed else {
            return;
        };
        let state = &mut *call.state;
        // A later loss event sets the flag again.
        state.sessions[index].doubted = false;
        state.orders = state.orders.wrapping_add(1);
        let memo = match op {
            RelayOp::Free { .. } => state.left.pop().unwrap_or_default(),
            _ => state.sessions[index].memo.clone(),
        };
        let request = RelayRequest {
            number: state.orders,
            memo,
            deed: op,
        };
        let sibling = state.sessions[1 - index].memo.clone();
        state.context = Some(RelayContext {
            profile,
            sibling,
            is_monitored: state.joined.tail.redial.is_some(),
            hold,
        });
        state.order = Some((index, request));
        call.run_task(ENGINE_TASK, Task::of_state(TASK));
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{CallSide as Which, RelayOp as Deed, RelayRequest as Order, RelayedSdp as Said};
