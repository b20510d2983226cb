//! What becomes of an INVITE that is tried: the caller hears that it rings, who has answered, or is
//! sent on. RFC 3261 16.7.

use callring_app::{Call, Message, Reliability, Reply};
use callring_sip::dialog::body::with_others;
use callring_sip::dialog::has_sdp;

use super::{Router, State, answer_caller, dial_next, phones, said};

/// RFC 3261 16.7: a 6xx is meant for all, and of the others the last 4xx says most.
pub(super) fn note_refusal(state: &mut State, refusal: Reply) {
    let (status, best) = (refusal.status, state.refusal.as_ref());
    if best.is_none_or(|best| status / 100 <= best.status / 100 || status >= 600) {
        state.refusal = Some(refusal);
    }
}

/// Whether the event is of the INVITE that is being tried, in whichever of its dialogs.
pub(super) fn is_tried(call: &Call<'_, State>) -> bool {
    let dialled = call.dialled();
    (call.state.callee == Some(dialled) || phones::rings(call.state, dialled))
        && !call.state.answered
}

pub(super) fn on_progress(call: &mut Call<'_, State>, message: &Message) {
    if !is_tried(call) {
        return;
    }
    let mut reply = said(call, message);
    if has_sdp(message) && !phones::may_speak(call.state, call.dialled()) {
        reply.body = None;
    } else if has_sdp(message) {
        // Early media: worth a PRACK if the caller can.
        reply.reliability = Reliability::Wanted;
    }
    answer_caller(call, &reply);
}

/// Whether the caller has made no offer, so that the callee's is for it to answer.
fn is_asked_for_an_offer(call: &mut Call<'_, State>) -> bool {
    let caller = call.state.caller;
    let invite = call.at(caller).open_invite();
    invite.is_some_and(|(_, invite)| !has_sdp(&invite))
}

/// What became of the INVITE that began a leg.
pub(super) fn on_tried(router: &dyn Router, call: &mut Call<'_, State>, message: Option<&Message>) {
    let status = message.and_then(Message::status).unwrap_or(408);
    if let Some(message) = message
        && status < 300
    {
        call.state.answered = true;
        phones::on_picked_up(call, call.dialled());
        if has_sdp(message) && is_asked_for_an_offer(call) {
            // A caller that has answered already, by PRACK, says nothing in its ACK.
            let caller = call.state.caller;
            let said = call.at(caller).dialog().session.remote.clone();
            if said.is_empty() {
                call.await_answer();
            } else {
                call.answer(said);
            }
        }
        call.state.callee = Some(call.leg());
        call.state.targets.clear();
        let mut reply = said(call, message);
        let says = call.dialog().session.remote.clone();
        if !has_sdp(message) && !says.is_empty() {
            // RFC 6337 3.1.1: it was said before, reliably, and the caller may have had a preview
            // only. Where it has had more its leg says nothing twice.
            reply.body = Some(with_others(says, reply.body.take()));
        }
        return answer_caller(call, &reply);
    }
    let leg = call.dialled();
    if phones::rings(call.state, leg) {
        let refusal = message.map(|message| said(call, message));
        return phones::on_failed(router, call, leg, refusal);
    }
    call.state.callee = None;
    let caller = call.state.caller;
    let Some((_, invite)) = call.at(caller).open_invite() else {
        return; // it was taken back
    };
    let onwards = message.map(|message| call.state.trail.onwards(router, message));
    let onwards = onwards.unwrap_or_default();
    // RFC 3261 16.7: what is followed is no answer any more.
    if onwards.is_empty() {
        let refusal = message.map_or_else(|| Reply::new(status), |message| said(call, message));
        note_refusal(call.state, refusal);
    }
    call.state.targets.splice(..0, onwards);
    let elsewhere = matches!(status, 408 | 430 | 480 | 500..=599) || (300..400).contains(&status);
    if !elsewhere {
        call.state.targets.clear();
    }
    dial_next(router, call, &invite);
}
