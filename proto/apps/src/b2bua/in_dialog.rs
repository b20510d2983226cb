//! Forwards in-dialog requests to the other leg, using a method that its UA supports, and forwards
//! the responses back (RFC 3261 12.2, 14; RFC 3311).
//!
//! A forwarded request stays unanswered on its own leg and is noted in `State::pending`. Its copy
//! carries a mark, a number by which the response finds that entry. Some requests are answered here
//! instead: session refreshes, offers that have no leg to go to, and requests that would cause
//! glare. A non-INVITE request gets 504 if the other UA is too slow.

use std::time::Duration;

use callring_app::{Leg, LegId, Message, Method, Reply, RequestId, TimerId};
use callring_sip::dialog::{has_sdp, sdp_of};
use callring_sip::leg::ALLOW;

use super::bridge::{body_of, forwarded_headers, forwarded_reply, identity_filter};
use super::legs::{bridged_leg, was_sent};
use super::outcome::Dispatch;
use super::state::{Call, ForwardedRequest};
use super::{refer, reinvite, transfer};
use crate::common::{in_dialog_request, retry_later};
use crate::media::codecs::Codecs;
use crate::media::sdp::{SDP, answer_for};
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::dialog_id::{DialogLocation, rewrite_dialog_ids};
use crate::routing::header_policy;

/// The maximum number of in-dialog requests that may be pending on the other leg. More are rejected
/// with 500.
const PENDING_MAX: usize = 16;

/// Fires periodically while forwarded non-INVITE requests await a response.
pub(super) const OVERDUE_TIMER: TimerId = 3;
/// The interval between checks. A request that is pending at two checks has waited between one and
/// two intervals.
const CHECK_INTERVAL: Duration = Duration::from_secs(14);

/// Detects glare: the other leg's UA is waiting for this one to answer its own session change.
/// Neither leg may send an offer before it has answered (RFC 3261 14.1), so they would deadlock.
fn is_glare(call: &Call<'_>, other_id: LegId, other: &Leg, message: &Message) -> bool {
    let method = message.method();
    let changes_session = *method == Method::Invite || has_sdp(message);
    let is_other_waiting = call
        .state
        .pending
        .iter()
        .any(|request| request.from == other_id);

    changes_session && is_other_waiting && !other.may_request(method, has_sdp(message))
}

/// Returns the method with which to forward `request` on `leg`. If that UA lacks a method that we
/// advertised, an equivalent is used where one exists.
fn forwarding_method(leg: &Leg, request: &Message) -> Option<Method> {
    let method = request.method();
    match method {
        _ if leg.allows(method) => Some(method.clone()),
        // A subscriber need not list NOTIFY in Allow.
        Method::Notify => Some(Method::Notify),
        // A re-INVITE would need SDP beside this body.
        Method::Update if !has_sdp(request) && !request.body().is_empty() => Some(Method::Update),
        Method::Update => Some(Method::Invite), // Every UA supports INVITE.
        _ => None,
    }
}

/// Returns whether an UPDATE carries a connected identity (RFC 3325, 4916) that can be forwarded.
/// Building the filter also records the UPDATE's privacy requests.
fn updates_identity(call: &mut Call<'_>, update: &Message) -> bool {
    let reveals_identity = identity_filter(call, update).reveals_identity(update);
    reveals_identity
        && bridged_leg(call)
            .is_some_and(|(_, leg)| call.state.answered || leg.allows(&Method::Update))
}

/// Answers an offer that cannot be forwarded, in an early dialog or during a transfer, from the
/// last known SDP. The other side is updated once the call is answered.
fn answer_from_last_sdp(call: &mut Call<'_>, id: RequestId, offer: &Message) {
    if !has_sdp(offer) {
        return call.respond(id, Reply::new(200));
    }

    let reply = match answer_for(&call.dialog().session.local, &sdp_of(offer)) {
        Some(answer) => Reply::new(200).body(SDP, answer),
        None => Reply::new(500).header("Retry-After", "2"),
    };
    call.respond(id, reply);
}

/// Responds to the requests that the B2BUA handles itself, and leaves the others to be forwarded.
fn respond_locally(call: &mut Call<'_>, id: RequestId, message: &Message) -> Dispatch {
    match message.method() {
        // A session refresh. Each leg has its own session timer (RFC 4028).
        Method::Update if message.body().is_empty() && !updates_identity(call, message) => {
            call.respond(id, Reply::new(200));
        }
        Method::Options => call.respond(id, Reply::new(200)),
        // RFC 3262 5: a PRACK with an offer, in an early dialog.
        Method::Prack => answer_from_last_sdp(call, id, message),
        Method::Notify if refer::is_refer_event(message) => refer::on_notify(call, id, message),
        Method::Invite
        | Method::Update
        | Method::Info
        | Method::Refer
        | Method::Message
        | Method::Notify
        | Method::Subscribe => return Dispatch::Continue,
        _ => call.respond(id, Reply::new(405).header("Allow", ALLOW)),
    }
    Dispatch::Consumed
}

/// Returns whether the current leg's request must be answered by [`answer_from_last_sdp`].
fn needs_local_answer(call: &Call<'_>, method: &Method) -> bool {
    let state = &*call.state;
    let bridged = bridged_leg(call);

    // Of several forks, only one may change the caller's session.
    let can_forward = || {
        bridged.is_some_and(|(other, leg)| {
            let is_mutual = state.other_leg(other) == Some(call.leg());
            // `true` asks whether the leg may send the request with SDP.
            is_mutual && leg.allows(method) && leg.may_request(method, true)
        })
    };
    let is_early_update = *method == Method::Update && !state.answered;
    if is_early_update && !can_forward() {
        return true;
    }

    // A transfer leaves the transferor without a partner, and the transferee while it is dialling.
    let is_offer = matches!(method, Method::Invite | Method::Update);
    let was_answered = state.transfer().is_some() || state.answered;
    let is_separated_by_transfer = bridged.is_none() && state.transfers > 0;
    is_offer && was_answered && is_separated_by_transfer
}

/// Forwards an in-dialog request to the other leg. `dialog` is the dialog that it refers to.
pub(super) fn forward(
    call: &mut Call<'_>,
    id: RequestId,
    message: &Message,
    dialog: Option<&DialogLocation>,
) {
    let method = message.method();
    if respond_locally(call, id, message) == Dispatch::Consumed {
        return;
    }

    // Another call has just replaced one of the parties (see `replacement`). Nothing is forwarded
    // until the two parties that are now connected have agreed on a session.
    if call.state.replacement.is_some() {
        return match method {
            Method::Update if !call.state.answered => answer_from_last_sdp(call, id, message),
            Method::Invite => call.respond(id, Reply::new(491)),
            _ => call.respond(id, retry_later()),
        };
    }
    if needs_local_answer(call, method) {
        return answer_from_last_sdp(call, id, message);
    }

    let Some((other, leg)) = bridged_leg(call) else {
        return call.respond(id, retry_later());
    };
    let Some(method) = forwarding_method(leg, message) else {
        // RFC 3261 21.4.6: list the methods that the other UA allows.
        let allow = leg.dialog().peer_allow.as_deref().unwrap_or_default();
        return call.respond(id, Reply::new(405).header("Allow", allow));
    };
    if call.state.pending.len() >= PENDING_MAX {
        return call.respond(id, retry_later());
    }
    if is_glare(call, other, leg, message) {
        return call.respond(id, Reply::new(491));
    }

    if is_internal_leg(call, call.leg()) {
        transfer::remember_codecs(call, Codecs::of(message.sdp()));
    }
    send_copy(call, id, message, other, method, dialog);
}

/// Sends the current leg's request `id` on the leg `other`, and notes that it awaits the response.
fn send_copy(
    call: &mut Call<'_>,
    id: RequestId,
    message: &Message,
    other: LegId,
    method: Method,
    dialog: Option<&DialogLocation>,
) {
    call.state.sdp_sync.reset();
    let mark = call.state.next_mark();
    let from = call.leg();
    let refer_cseq = (method == Method::Refer).then(|| message.cseq_number());
    let is_invite = *message.method() == Method::Invite;

    // The timer is already running if another non-INVITE request is pending.
    if !is_invite && call.state.pending.iter().all(|request| request.is_invite) {
        schedule_overdue_check(call);
    }
    call.state.pending.push(ForwardedRequest {
        mark,
        from,
        id,
        refer_cseq,
        is_invite,
        is_delayed_offer: is_invite && !has_sdp(message),
        early_outcome: None,
    });

    let mut headers = forwarded_headers(call, message);
    headers.extend(header_policy::forwarded_require(message));
    if let Some(dialog) = dialog {
        headers = rewrite_dialog_ids(headers, dialog);
    }

    // If an UPDATE without SDP is converted to a re-INVITE, that repeats the sender's last SDP. A
    // re-INVITE without SDP would solicit an offer that could not be answered.
    let is_converted = method == Method::Invite && !is_invite;
    let body = if is_converted && !has_sdp(message) {
        Some((SDP.to_owned(), call.dialog().session.remote.clone()))
    } else {
        body_of(message)
    };

    let request = in_dialog_request(method, headers, body);
    call.at(other).request_marked(mark, request);
}

/// Sends 504 for overdue non-INVITE requests, before their senders time out after 32 s (RFC 3261
/// 17.1.2.2).
pub(super) fn on_overdue(call: &mut Call<'_>) {
    // Marks increase, so a request with a mark up to this one was already pending at the previous
    // check.
    let checked_mark = call.state.checked_mark;
    let is_late =
        |request: &mut ForwardedRequest| request.mark <= checked_mark && !request.is_invite;
    let late: Vec<_> = call.state.pending.extract_if(.., is_late).collect();
    for ForwardedRequest { from, id, .. } in late {
        call.at(from).respond(id, Reply::new(504));
    }

    if call.state.pending.iter().any(|request| !request.is_invite) {
        schedule_overdue_check(call);
    }
}

fn schedule_overdue_check(call: &mut Call<'_>) {
    call.state.checked_mark = call.state.mark;
    call.set_timer(OVERDUE_TIMER, CHECK_INTERVAL);
}

/// Cancels the forwarded copy of a request that its sender has cancelled.
pub(super) fn on_cancelled(call: &mut Call<'_>, id: RequestId) {
    let leg = call.leg();
    let is_cancelled = |request: &ForwardedRequest| request.from == leg && request.id == id;
    if let Some(request) = call.state.take_pending(is_cancelled)
        && let Some(other) = call.state.other_leg(leg)
    {
        call.at(other).cancel_request(request.mark);
    }
}

/// Forwards the response to a forwarded request back to its sender.
pub(super) fn on_response(
    call: &mut Call<'_>,
    mark: u32,
    method: &Method,
    message: Option<&Message>,
) {
    // The B2BUA also sends requests of its own, whose responses are not forwarded.
    if reinvite::is_renegotiation_mark(call.state, mark) {
        return reinvite::on_renegotiation_response(call, message);
    }
    if reinvite::is_sync_mark(call.state, mark) {
        return reinvite::on_sync_response(call, message);
    }

    let Some(request) = call.state.take_pending(|request| request.mark == mark) else {
        return;
    };
    let ForwardedRequest { from, id, .. } = request;

    let success_response =
        message.filter(|response| response.status().is_some_and(|status| status < 300));
    if let (Some(cseq), Some(success_response)) = (request.refer_cseq, success_response) {
        let reply = forwarded_reply(call, success_response);
        call.at(from).respond(id, reply);
        return refer::on_accepted(call, from, cseq, success_response, request.early_outcome);
    }

    if reinvite::is_update_unsupported(message)
        && let Some(update) = call.at(from).open_request(id)
    {
        return forward(&mut call.at(from), id, &update, None); // Retry as a re-INVITE.
    }

    // The 2xx has the offer, so this leg's ACK must wait for the answer in the sender's ACK.
    if request.is_delayed_offer && success_response.is_some_and(has_sdp) {
        call.await_answer();
    }
    let is_redirect = message.is_some_and(|message| matches!(message.status(), Some(300..400)));
    let mut reply = match message {
        // The Contact belongs to this leg's dialog. The sender would dial it with its own rights.
        Some(_) if is_redirect => Reply::new(500),
        Some(message) => forwarded_reply(call, message),
        // Let the sender retry. A 408 would end its dialog (RFC 3261 12.2.1.2).
        None if *method == Method::Invite => Reply::new(491),
        None => retry_later(),
    };

    // The response to an UPDATE without SDP has none, although it was sent as a re-INVITE.
    let is_converted = *method == Method::Invite && !request.is_invite;
    if is_converted
        && call
            .at(from)
            .open_request(id)
            .is_some_and(|update| !has_sdp(&update))
    {
        reply.body = None;
    }

    call.at(from).respond(id, reply);
}

/// Forwards the SDP answer in this ACK to the other leg, if that leg's ACK is waiting for it.
pub(super) fn on_ack(call: &mut Call<'_>, ack: &Message) {
    if let Some((other, _)) = bridged_leg(call).filter(|(_, leg)| leg.awaits_answer()) {
        call.at(other).answer(sdp_of(ack));
    }
}

/// Keeps the requests that were forwarded before a takeover. The core resends their copies and
/// delivers the responses here.
pub(super) fn on_adopted(call: &mut Call<'_>) {
    for ForwardedRequest { mark, from, id, .. } in call.state.pending.clone() {
        if was_sent(call, mark) {
            call.at(from).keep(id);
        } else {
            // The copy was still queued, and is lost. The core rejects a request that is not kept,
            // so that its sender retries.
            call.state.pending.retain(|request| request.mark != mark);
        }
    }
}
