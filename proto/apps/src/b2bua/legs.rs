//! Queries about the legs of a call: which are bridged, which users are at their ends, and which
//! requests are outstanding.

use callring_app::{Callee, Leg, LegId, Message, RequestId, Source};

use super::state::{Call, State};
use crate::common::peer_table;
use crate::routing::dialler::internal::is_internal_leg;

/// Returns the leg that is bridged to the current one, if it still exists.
pub(super) fn bridged_leg<'a>(call: &Call<'a>) -> Option<(LegId, &'a Leg)> {
    let id = call.state.other_leg(call.leg())?;
    Some((id, call.context().legs.leg(id)?))
}

/// Returns whether a leg has neither ended nor been hung up.
pub(super) fn is_leg_live(call: &Call<'_>, leg: LegId) -> bool {
    let leg = call.context().legs.leg(leg);
    leg.is_some_and(|leg| leg.ended().is_none() && !leg.is_ending())
}

/// Returns the caller's INVITE, unless it was cancelled or has its final response.
pub(super) fn caller_invite(call: &Call<'_>) -> Option<(RequestId, Message)> {
    call.context().legs.leg(call.state.caller)?.open_invite()
}

/// Returns the INVITE for which targets are being dialled: the one that was built for a transfer in
/// progress, or else the caller's. Returns `None` once the caller's INVITE is cancelled or has its
/// final response.
pub(super) fn invite_being_dialled(call: &Call<'_>) -> Option<Message> {
    match call.state.transfer() {
        Some(transfer) => Some(transfer.invite.clone()),
        None => caller_invite(call).map(|(_, invite)| invite),
    }
}

/// Returns whether a leg has sent the request with this mark. A request that was only queued is
/// lost in a takeover.
pub(super) fn was_sent(call: &Call<'_>, mark: u32) -> bool {
    call.legs().any(|(_, leg)| leg.has_labelled_request(mark))
}

/// Returns the user at the end of `leg`: the one that has authenticated, or that was dialled.
pub(super) fn user_of(call: &Call<'_>, leg: LegId) -> Option<String> {
    let authenticated = call.context().user;
    let remembered = &call.state.users;
    let recorded = authenticated
        .into_iter()
        .chain(remembered)
        .find(|(id, _)| *id == leg);
    if let Some((_, user)) = recorded {
        return Some(user.clone());
    }

    if !call.state.is_callee(leg) || is_internal_leg(call, leg) {
        return None;
    }
    dialled_user(call.state)
}

/// Returns the user that the current target leads to, by name or as the UA of a replaced dialog.
pub(super) fn dialled_user(state: &State) -> Option<String> {
    match Callee::of(&state.current_target) {
        Some(callee) => Some(callee.user.to_owned()),
        None => state.replaced_user.clone(),
    }
}

/// Returns the source of the messages on `leg`, without its user.
pub(super) fn source_of<'a>(call: &Call<'a>, leg: LegId) -> Option<Source<'a>> {
    let flow = &call.context().legs.leg(leg)?.dialog().flow;
    Some(peer_table(call).source_of(flow))
}

/// Releases ACKs that wait for an SDP answer, using the previous SDP.
pub(super) fn ack_with_previous_sdp<S>(call: &mut callring_app::Call<'_, S>) {
    let legs = call.context().legs.legs();
    for (id, leg) in legs.filter(|(_, leg)| leg.awaits_answer()) {
        call.at(id).answer(leg.dialog().session.local.clone());
    }
}
