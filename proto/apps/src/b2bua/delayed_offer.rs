//! A call whose INVITE has no SDP. The callee makes the offer, in a reliable provisional response
//! or the 2xx, and its PRACK or ACK waits for the caller's answer (RFC 3261 13.2.1, RFC 3262 5).

use callring_app::Message;
use callring_sip::HeaderName;
use callring_sip::dialog::has_sdp;

use super::legs::caller_invite;
use super::state::Call;
use crate::media::sdp::answer_for;

/// Returns whether the current leg's `response` has an offer that we have not answered.
fn has_offer(call: &Call<'_>, response: &Message) -> bool {
    has_sdp(response)
        && call.dialog().session.local.is_empty()
        && (call.state.replacement.is_some()
            || caller_invite(call).is_some_and(|(_, invite)| !has_sdp(&invite)))
}

/// Answers the current leg's offer from the caller's SDP, or waits until the caller has sent that.
fn answer(call: &mut Call<'_>) {
    let caller_sdp = call.at(call.state.caller).dialog().session.remote.clone();
    if caller_sdp.is_empty() {
        return call.await_answer();
    }

    // The caller may have answered the offer of another fork.
    let adapted = answer_for(&caller_sdp, &call.dialog().session.remote);
    call.answer(adapted.map_or(caller_sdp, Into::into));
}

/// Handles an offer in a provisional response. Only a reliable response can carry one.
pub(super) fn on_provisional(call: &mut Call<'_>, response: &Message) {
    if response.lists(HeaderName::Require, "100rel") && has_offer(call, response) {
        answer(call);
    }
}

/// Handles an offer in the callee's 2xx.
pub(super) fn on_answered(call: &mut Call<'_>, response: &Message) {
    if has_offer(call, response) {
        answer(call);
    }
}

/// Passes the answer in the caller's PRACK to every leg that waits for it.
pub(super) fn on_caller_answered(call: &mut Call<'_>) {
    let legs = call.context().legs.legs();
    for (id, _) in legs.filter(|(_, leg)| leg.awaits_answer()) {
        answer(&mut call.at(id));
    }
}
