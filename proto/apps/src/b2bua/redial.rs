//! Replaces the lost callee of an answered call (SIP.md S11).
//!
//! If the route has `redial`, the call keeps the caller's INVITE and the route's servers. When the
//! callee's dialog is lost without a hang-up, those servers are dialled on the schedule of
//! [`Redial`], while the caller's dialog stays up.
//!
//! The state for that is `call.state.redial`, which is `None` on other routes. During a redial
//! the call has no callee. Once the new leg is answered, `sync_sdp` sends the caller its SDP, as
//! after any other change.

use std::time::Duration;

use callring_app::{
    Callee, Command, Dial, EndCause, EndedBy, Event, Message, Method, Reason, RedialStage, TimerId,
};

use super::bridge::complete_invite;
use super::challenges;
use super::mark::NO_MARK;
use super::offer_answer::SdpSync;
use super::outcome::Dispatch;
use super::state::{Call, RedialState};
use crate::common::{ms, retry_later};
use crate::redial::{CALL_HEADER, HEADERS, Redial, RedialStep, server_lost};
use crate::routing::dialler::rights::{ChosenBy, Priority, Target};
use crate::routing::identity::{Party, Trust};
use crate::routing::{Router, peers};

/// Fires when the next attempt is due.
const REDIAL_TIMER: TimerId = 7;
/// The largest INVITE that is kept in the call's state.
const INVITE_BYTES_MAX: usize = 16 * 1024;

/// Keeps what a redial needs of a new call whose targets and header policy are set.
pub(super) fn prepare(call: &mut Call<'_>, hold: Option<String>, invite: &Message) {
    // These fields identify the session that a server resumes. The policy drops them from every
    // forwarded message, so that no caller can resume another's session.
    call.state
        .header_policy
        .drop
        .extend(HEADERS.map(str::to_owned));

    if invite.bytes().len() > INVITE_BYTES_MAX {
        let text = "the INVITE is larger than 16 KiB, so the call cannot be redialled";
        tracing::warn!(key = ?call.id(), "{text}");
        call.push_command(Command::Warning(text.to_owned()));
        // The server still receives the call's ID, as it would with a redial state.
        let key = (CALL_HEADER.to_owned(), call.id().to_string());
        call.state.header_policy.add.push(key);
    } else {
        call.state.redial = Some(Box::new(RedialState {
            invite: invite.clone(),
            hold,
            schedule: Redial::default(),
            is_holding: false,
            leg: None,
        }));
        keep_targets(call);
    }
}

/// Makes the call's untried targets those of its redials.
pub(super) fn keep_targets(call: &mut Call<'_>) {
    if let Some(redial) = &mut call.state.redial {
        let servers = call
            .state
            .targets
            .iter()
            .filter(|target| Callee::of(target).is_none());
        redial.schedule.targets = servers.cloned().collect();
    }
}

/// Handles an event if it starts a redial or belongs to one.
pub(super) fn on_event(router: &dyn Router, call: &mut Call<'_>, event: &Event) -> Dispatch {
    let Some(redial) = &call.state.redial else {
        return Dispatch::Continue;
    };
    if !call.state.answered {
        return Dispatch::Continue;
    }

    let is_callee = call.state.callee == Some(call.leg());
    let is_attempt = redial.leg == Some(call.dialled());

    match event {
        // The caller has left. The event also needs its ordinary handling, so it is not consumed.
        Event::Ended { .. } if call.leg() == call.state.caller => {
            cancel(call);
            return Dispatch::Continue;
        }
        Event::Ended { cause, .. } if is_callee && is_loss(call, *cause) => {
            // Without a redial, the ordinary handling hangs up the caller.
            if !try_start(call) {
                return Dispatch::Continue;
            }
        }
        // The callee has lost the dialog. Its 408 or 481 is not forwarded, because the caller would
        // end its own dialog too (RFC 3261 12.2.1.2).
        Event::Response {
            mark,
            method,
            message: Some(response),
        } if is_callee && reports_lost_dialog(method, response) => {
            if let Some(request) = call.state.take_pending(|request| request.mark == *mark) {
                call.at(request.from).respond(request.id, retry_later());
            }
            return Dispatch::Consumed;
        }
        Event::Response {
            mark: NO_MARK,
            method: Method::Invite,
            message,
        } if is_attempt => {
            with_redial(call, |call, redial| {
                on_attempt_response(call, redial, message.as_ref());
            });
        }
        // The attempt has ended without a final response. `Elsewhere` ends only one early dialog.
        Event::Ended { cause, .. }
            if redial.leg == Some(call.leg()) && *cause != EndCause::Elsewhere =>
        {
            with_redial(call, |_, redial| redial.leg = None);
        }
        // The wait is over, and the step below is all that is due.
        Event::Timer(REDIAL_TIMER) => {}
        _ => return Dispatch::Continue,
    }

    with_redial(call, |call, redial| advance(router, call, redial));
    Dispatch::Consumed
}

/// Returns whether a response shows that its sender no longer has the dialog. In response to NOTIFY
/// or SUBSCRIBE, the same status concerns only the subscription.
fn reports_lost_dialog(method: &Method, response: &Message) -> bool {
    matches!(response.status(), Some(408 | 481))
        && !matches!(method, Method::Notify | Method::Subscribe)
}

/// Ends a running redial, and discards the state for later ones.
fn cancel(call: &mut Call<'_>) {
    with_redial(call, |call, redial| {
        redial.schedule.finish(call, RedialStage::Cancelled);
    });
    call.state.redial = None;
    call.cancel_timer(REDIAL_TIMER);
}

/// Handles the final response to an attempt. A timeout has no `response`.
fn on_attempt_response(call: &mut Call<'_>, redial: &mut RedialState, response: Option<&Message>) {
    redial.leg = None;
    let Some(response) = response else {
        return;
    };

    match response.status() {
        Some(status @ (401 | 407)) => redial.schedule.on_challenge(call, status),
        // After any other failure, the target stays in the rotation for later attempts.
        Some(300..) => {}
        _ => {
            call.state.callee = Some(call.leg());
            redial.schedule.finish(call, RedialStage::Connected);
        }
    }
}

/// Returns whether the callee's leg has ended although no party has hung up. callring sends its own
/// BYE when the session expires or an ACK is missing.
fn is_loss(call: &Call<'_>, cause: EndCause) -> bool {
    let caller = call.context().legs.leg(call.state.caller);
    matches!(cause, EndCause::Lost | EndCause::OwnBye) && caller.is_some_and(|leg| !leg.is_ending())
}

/// Runs `action` on the call and its redial state, which is detached meanwhile, if it has one.
fn with_redial<T>(
    call: &mut Call<'_>,
    action: impl FnOnce(&mut Call<'_>, &mut RedialState) -> T,
) -> Option<T> {
    let mut redial = call.state.redial.take()?;
    let result = action(call, &mut redial);
    call.state.redial = Some(redial);
    Some(result)
}

/// Starts a redial, and detaches the caller from its lost callee. Returns false if the call has no
/// redial state or has had too many redials.
fn try_start(call: &mut Call<'_>) -> bool {
    let lost = call.state.current_target.clone();
    let has_started = with_redial(call, |call, redial| redial.schedule.try_start(call, &lost));
    if !has_started.unwrap_or(false) {
        return false;
    }

    // The lost callee will not respond to the requests that were forwarded to it.
    let mut call = call.at(call.state.caller);
    for request in std::mem::take(&mut call.state.pending) {
        if request.from == call.leg() {
            call.respond(request.id, retry_later());
        }
    }

    // The ACK on the caller's leg may be waiting for an SDP answer from the lost callee. Send the
    // ACK with the previous SDP.
    let caller = call.context().legs.leg(call.leg());
    if caller.is_some_and(callring_app::Leg::awaits_answer) {
        call.answer(call.dialog().session.local.clone());
    }

    call.state.callee = None;
    call.state.renegotiation = None;
    call.state.sdp_sync = SdpSync::default();
    true
}

/// Takes the next step of a running redial, unless an attempt is outstanding.
fn advance(router: &dyn Router, call: &mut Call<'_>, redial: &mut RedialState) {
    if redial.leg.is_some() || !redial.schedule.is_running() {
        return;
    }

    match redial.schedule.step(call, |target| router.peer_of(target)) {
        RedialStep::Dial(target) => {
            call.state.parties.callee = Party::new(Trust::of_target(router, &target));
            call.state.current_target.clone_from(&target);

            let dialog = call.at(call.state.caller).dialog().clone();
            let (uri, _) = peers::split(&target);
            let dial = Dial::new(uri, &dialog.remote_uri);
            let mut dial = complete_invite(call, dial, &redial.invite).offer(dialog.session.remote);
            redial.schedule.prepare_invite(call, &mut dial);
            challenges::select_credentials(router, call, &redial.invite, &mut dial);

            let target = Target::new(&target, ChosenBy::Route);
            redial.leg = target.start_leg(call, router, dial, Priority::Redial).ok();
            if redial.leg.is_none() {
                call.set_timer(REDIAL_TIMER, Duration::ZERO); // No leg will report this failure.
            }
        }
        RedialStep::WaitUntil(deadline) => {
            let wait = deadline.saturating_sub(ms(call.age()));
            call.set_timer(REDIAL_TIMER, Duration::from_millis(wait));
        }
        RedialStep::GiveUp => {
            call.explain_end(Reason::DialogLost.by(EndedBy::Callee));
            call.at(call.state.caller).hang_up_with(server_lost());
        }
    }
}
