//! Lets another call take the place of one of this call's parties, through an internal dialog
//! (SIP.md S7.2). The remaining party keeps its dialog, so it needs no support for Replaces.
//!
//! | replaced leg | use | the INVITE that waits | its offer goes, in a re-INVITE, to |
//! |---|---|---|---|
//! | answered | attended transfer | the internal one | the remaining party |
//! | ringing caller | transfer while ringing | the internal one | the callee, once it answers |
//! | ringing callee | pickup | the caller's | the other call |
//!
//! An *internal dialog* links two calls of this cluster, and its INVITE names the leg to replace.
//! [`accept`] gives that leg's role to the internal leg. The two parties that are now connected
//! still have to agree on a session, so [`advance`] sends the offer of the INVITE that waits in a
//! re-INVITE, and [`complete`] returns the answer. If that fails, a replaced party that had
//! answered gets its role back.

use std::time::Duration;

use callring_app::{
    Command, Event, HangupOptions, LegId, Message, Method, Reply, RequestId, TimerId,
};
use callring_sip::dialog::has_sdp;

use super::bridge::forwarded_reply;
use super::legs::{invite_being_dialled, is_leg_live, was_sent};
use super::outcome::Dispatch;
use super::state::{Call, Replacement, ReplacementStage, State};
use super::{attempt, plan, transfer};
use crate::common::{in_dialog_request, is_among};
use crate::media::codecs::Codecs;
use crate::media::profile::is_encryption_incompatible;
use crate::media::relay_session::CallSide;
use crate::media::sdp::{SDP, discard_media, placeholder_answer};
use crate::routing::Router;
use crate::routing::dialler::internal::{
    NOT_REPLACEABLE, ReplacementRequest, is_internal_leg, log_joined_call,
};
use crate::routing::dialog_id::USER_TO_USER;
use crate::routing::identity::{Party, Trust};

/// Fires when the re-INVITE is to be repeated.
pub(super) const RETRY_TIMER: TimerId = 12;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of re-INVITEs. A UA whose own request has gone to a failed node rejects
/// offers until that transaction times out after 32 s, so the attempts must last longer.
const TRIES_MAX: u8 = 40;

fn set_stage(state: &mut State, stage: ReplacementStage) {
    let changed = state.replacement.map(|replacement| Replacement {
        stage,
        ..replacement
    });
    state.replacement = changed;
}

/// Gives the leg `new` the role of `old`. Returns the party that had it.
fn substitute(state: &mut State, old: LegId, new: LegId, party: Party) -> Party {
    if old == state.caller {
        state.caller = new;
        std::mem::replace(&mut state.parties.caller, party)
    } else {
        state.callee = Some(new);
        state.redial = None;
        std::mem::replace(&mut state.parties.callee, party)
    }
}

/// Handles an event if it starts a replacement or belongs to one.
pub(super) fn on_event(router: &dyn Router, call: &mut Call<'_>, event: &Event) -> Dispatch {
    if let Event::Request {
        id,
        message,
        initial: true,
    } = event
        && is_internal_leg(call, call.leg())
    {
        if let Err(status) = accept(call, *id, message) {
            call.respond(*id, Reply::new(status));
        }
        return Dispatch::Consumed;
    }

    let Some(replacement) = call.state.replacement else {
        return Dispatch::Continue;
    };

    match (event, replacement.stage) {
        (Event::Response { mark, message, .. }, ReplacementStage::Sent(sent)) if *mark == sent => {
            on_response(router, call, replacement, message.as_ref());
        }
        (Event::Timer(RETRY_TIMER), ReplacementStage::Paused) => {
            set_stage(call.state, ReplacementStage::Due);
        }
        // The replacement has failed or was cancelled.
        (Event::Ended { .. }, _) if call.leg() == replacement.waiting => {
            call.state.replacement = None;
            // Without an answered party to return to, the event ends the call as usual.
            let Some((replaced, party)) = replacement.replaced else {
                return Dispatch::Continue;
            };
            restore(call, replacement.waiting, replaced, party);
        }
        // The previous owner failed before the re-INVITE was sent, so it is due again.
        (Event::Adopted, ReplacementStage::Sent(mark)) if !was_sent(call, mark) => {
            set_stage(call.state, ReplacementStage::Due);
            return Dispatch::Continue;
        }
        _ => return Dispatch::Continue,
    }
    Dispatch::Consumed
}

/// Rejects a pickup if only one of the two parties encrypts its media. It applies to a call with
/// direct media, where they could agree on no session after the ringing has been cancelled.
pub(super) fn reject_other_encryption(call: &mut Call<'_>, event: &Event) -> Dispatch {
    let Event::Request {
        id,
        message,
        initial: true,
    } = event
    else {
        return Dispatch::Continue;
    };
    if call.state.answered || !is_internal_leg(call, call.leg()) {
        return Dispatch::Continue;
    }

    let replaced = ReplacementRequest::of(message).and_then(|request| request.leg(call));
    let is_pickup = replaced.is_some_and(|leg| leg != call.state.caller);
    let offer = invite_being_dialled(call).filter(|_| is_pickup);
    if !offer.is_some_and(|offer| is_encryption_incompatible(offer.sdp(), message.sdp())) {
        return Dispatch::Continue;
    }

    let text = "a pickup was rejected: only one party uses SRTP, and no media engine converts it";
    transfer::warn(call, text);
    call.respond(*id, Reply::new(488));
    Dispatch::Consumed
}

/// Returns the leg that the request replaces, or the status of its rejection.
fn replaced_leg(call: &mut Call<'_>, request: &ReplacementRequest) -> Result<LegId, u16> {
    let leg = request.leg(call).ok_or(NOT_REPLACEABLE)?;
    let dialled = call.at(leg).dialled();
    let state = &*call.state;
    // The party that stays in the call. A caller has none while no single callee is being dialled.
    let remaining = if leg == state.caller {
        if state.transfer().is_some() {
            return Err(NOT_REPLACEABLE);
        }
        state.callee
    } else if state.is_callee(leg) || state.is_callee(dialled) {
        Some(state.caller)
    } else {
        return Err(NOT_REPLACEABLE);
    };

    let has_left = match remaining {
        Some(remaining) => !is_leg_live(call, remaining),
        // An answered call without a callee has lost it.
        None => state.answered,
    };
    if has_left || request.may_close_cycle(call, remaining) || request.lacks_tls(call, remaining) {
        return Err(NOT_REPLACEABLE);
    }

    let is_being_replaced = state.replacement.is_some() && (state.answered || leg == state.caller);
    let is_too_late = state.answered && request.is_early_only;
    if is_being_replaced || is_too_late {
        return Err(486);
    }

    Ok(leg)
}

/// Puts the current leg, which is internal, in the place of the leg that its INVITE names.
/// The error is the status with which to reject that INVITE.
fn accept(call: &mut Call<'_>, id: RequestId, invite: &Message) -> Result<(), u16> {
    // Any other internal INVITE is meant for an application, and its number has no route to one.
    let request = ReplacementRequest::of(invite).ok_or(404_u16)?;
    let old = replaced_leg(call, &request)?;
    let new = call.leg();
    let side = call.state.side_of(old);

    // A pickup cannot be undone, because it cancels the ringing phones. It is therefore rejected in
    // advance if the two parties have no codec in common.
    let is_pickup = side == CallSide::Callee && !call.state.answered;
    if is_pickup
        && let Some(offer) = invite_being_dialled(call)
        && Codecs::of(offer.sdp()).is_disjoint(&Codecs::of(invite.sdp()))
    {
        return Err(488);
    }

    transfer::count_within_limit(call)?;
    transfer::abort_exchanges(call);

    let party = substitute(call.state, old, new, Party::new(Trust::User));
    // Only the side effect is needed, which records the new party's privacy requests.
    call.state.parties.filter_for(side, invite);
    call.state.executes_transfers |= request.executes_transfers;
    transfer::remember_codecs(call, Codecs::of(invite.sdp()));

    let mut replacement = Replacement {
        waiting: new,
        replaced: None,
        stage: ReplacementStage::Due,
        tries: 0,
    };
    // The three cases are the rows of the table in the module documentation.
    if call.state.answered {
        replacement.replaced = Some((old, party));
        let remaining = call.state.other_leg(new).unwrap_or(new);
        // `ContinueCall` makes the CDR record the end of `remaining` as the end of the call.
        call.at(remaining).push_command(Command::ContinueCall);
    } else if side == CallSide::Caller {
        call.push_command(Command::ContinueCall);
        call.respond(id, Reply::new(180));
        respond_to_invite(call, old, Reply::new(487)); // RFC 3891 3
    } else {
        replacement.waiting = pick_up(call, old, id, invite);
    }

    call.state.replacement = Some(replacement);
    Ok(())
}

/// Stops the ringing, because the current leg takes the call. Returns the leg whose INVITE waits.
fn pick_up(call: &mut Call<'_>, ringing: LegId, id: RequestId, invite: &Message) -> LegId {
    call.at(ringing).hang_up_with(HangupOptions::elsewhere());
    call.cancel_task(plan::ROUTE_TASK);
    attempt::stop_dialling(call);

    if call.state.transfer().is_some() {
        transfer::notify_transferor(call, 200);
        return call.leg();
    }

    // The caller's offer must reach the other call in a re-INVITE, which requires a confirmed
    // dialog. The internal INVITE is therefore answered now, with placeholder SDP.
    let reply = match has_sdp(invite) {
        true => Reply::new(200).body(SDP, placeholder_answer(call, invite.sdp())),
        false => Reply::accept(invite, &discard_media()),
    };
    call.respond(id, reply);
    call.state.caller
}

/// Responds to the INVITE that is open on `leg`, if there is one.
fn respond_to_invite(call: &mut Call<'_>, leg: LegId, reply: Reply) {
    if let Some((id, _)) = call.at(leg).open_invite() {
        call.at(leg).respond(id, reply);
    }
}

/// Returns whether [`advance`] is about to send the first re-INVITE.
pub(super) fn is_starting(state: &State) -> bool {
    state.answered
        && state
            .replacement
            .is_some_and(|replacement| replacement.tries == 0)
}

/// Sends the offer of the waiting INVITE to the other leg, if that is due.
pub(super) fn advance(call: &mut Call<'_>) {
    let Some(mut replacement) = call.state.replacement else {
        return;
    };
    if !call.state.answered || replacement.stage != ReplacementStage::Due {
        return;
    }

    let other = call.state.other_leg(replacement.waiting);
    let waiting_invite = call.at(replacement.waiting).open_invite();
    let (Some(other), Some((_, invite))) = (other, waiting_invite) else {
        return fail(call, 480);
    };

    let offer = call.at(replacement.waiting).dialog().session.remote.clone();
    let body = (!offer.is_empty()).then(|| (SDP.to_owned(), offer));
    let mut headers = call.state.header_policy.passed(&invite);
    headers.retain(|(name, _)| is_among(name, &[USER_TO_USER]));

    let mark = call.state.next_mark();
    call.at(other)
        .request_marked(mark, in_dialog_request(Method::Invite, headers, body));

    replacement.stage = ReplacementStage::Sent(mark);
    replacement.tries = replacement.tries.saturating_add(1);
    call.state.replacement = Some(replacement);
}

/// What follows from the final response to the re-INVITE.
enum ReinviteOutcome<'m> {
    /// The other leg has accepted with this 2xx.
    Accepted(&'m Message),
    /// The failure may be temporary, so the re-INVITE is repeated after [`RETRY_DELAY`].
    Retry,
    /// The waiting INVITE is rejected with this status.
    Failed(u16),
}

impl<'m> ReinviteOutcome<'m> {
    /// Classifies the response to the last of `tries` re-INVITEs. A timeout has no `response`.
    fn of(response: Option<&'m Message>, tries: u8) -> Self {
        let may_retry = tries < TRIES_MAX;
        let Some(response) = response else {
            return if may_retry {
                Self::Retry
            } else {
                Self::Failed(480)
            };
        };
        let has_retry_after = response.header_named("Retry-After").is_some();

        match response.status() {
            Some(..300) => Self::Accepted(response),
            // PJSIP rejects an offer with a bare 500. A busy UA adds Retry-After (RFC 3261 14.2).
            Some(500) if !has_retry_after && tries > 1 => Self::Failed(488),
            None | Some(491 | 500 | 503 | 504) if may_retry => Self::Retry,
            Some(488 | 606) => Self::Failed(488),
            _ => Self::Failed(480),
        }
    }
}

/// Handles the final response to the re-INVITE. A timeout has no `response`.
fn on_response(
    router: &dyn Router,
    call: &mut Call<'_>,
    replacement: Replacement,
    response: Option<&Message>,
) {
    match ReinviteOutcome::of(response, replacement.tries) {
        ReinviteOutcome::Accepted(response) => complete(router, call, replacement, response),
        ReinviteOutcome::Retry => {
            call.set_timer(RETRY_TIMER, RETRY_DELAY);
            set_stage(call.state, ReplacementStage::Paused);
        }
        ReinviteOutcome::Failed(status) => fail(call, status),
    }
}

/// Answers the waiting INVITE with the 2xx to the re-INVITE, and hangs up the replaced party.
fn complete(
    router: &dyn Router,
    call: &mut Call<'_>,
    replacement: Replacement,
    response: &Message,
) {
    let is_delayed_offer = call
        .at(replacement.waiting)
        .dialog()
        .session
        .remote
        .is_empty();
    if is_delayed_offer {
        call.await_answer();
    }

    let mut reply = forwarded_reply(call, response);
    transfer::advertise_to_caller(router, call, &mut reply);
    transfer::on_bridged(router, call);
    log_joined_call(call);
    log_joined_call(&mut call.at(replacement.waiting));
    respond_to_invite(call, replacement.waiting, reply);

    if let Some((replaced, _)) = replacement.replaced {
        call.at(replaced).hang_up();
    }
    call.state.replacement = None;
}

/// Rejects the waiting INVITE. The end of its leg then ends the replacement.
pub(super) fn fail(call: &mut Call<'_>, status: u16) {
    if let Some(replacement) = call.state.replacement {
        let text = format!("the parties of two joined calls have agreed on no session: {status}");
        transfer::warn(call, &text);
        respond_to_invite(call, replacement.waiting, Reply::new(status));
        set_stage(call.state, ReplacementStage::Paused);
    }
}

/// Gives the role of the leg `ended` back to the party that it has replaced. Ends the call if that
/// party or the remaining one has left meanwhile.
fn restore(call: &mut Call<'_>, ended: LegId, replaced: LegId, party: Party) {
    substitute(call.state, ended, replaced, party);

    let other = call.state.other_leg(replaced);
    if !is_leg_live(call, replaced) || !other.is_some_and(|other| is_leg_live(call, other)) {
        call.hang_up_all();
    }
}
