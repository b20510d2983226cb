//! Re-INVITEs and UPDATEs that the B2BUA itself originates.
//!
//! A signal starts a full renegotiation, for example after a media relay or a UA has moved. An
//! offerless re-INVITE gets the callee's offer, a re-INVITE carries it to the caller, and the
//! answer returns in the ACK (RFC 3725 4.1).

use std::time::Duration;

use callring_app::{Command, Leg, LegId, Message, Method, TimerId};
use callring_sip::dialog::{has_sdp, sdp_of};
use serde::Deserialize;

use super::bridge::{body_of, was_sent};
use super::offer_answer::{LegSdp, SyncStep};
use super::state::{Call, Renegotiation};
use crate::common::{Body, in_dialog_request};
use crate::media::relay_session::CallSide;
use crate::media::sdp::SDP;

/// Fires when the next attempt is due.
pub(super) const RETRY_TIMER: TimerId = 1;
/// Repeats `sync_sdp` while a refresh blocks an offer, because a refresh ends without an event.
const REFRESH_POLL_TIMER: TimerId = 8;
const REFRESH_POLL: Duration = Duration::from_millis(200);
/// A placeholder mark for an offer that waits for the retry timer. No request has it.
const DEFERRED_MARK: u32 = u32::MAX;
/// The maximum number of attempts. After that the UAs keep their current SDP.
const TRIES_MAX: u8 = 4;

/// Returns the method by which an offer can be sent on this leg, or `None` if the leg is busy.
fn offer_method(leg: &Leg) -> Option<&'static Method> {
    match leg.allows(&Method::Update) {
        _ if !leg.may_request(&Method::Invite, true) => None,
        true => Some(&Method::Update),
        false => Some(&Method::Invite),
    }
}

/// Decides whether the SDP sent to a side is current. It replaces the direct comparison when a
/// media relay rewrites the SDP.
type IsCurrent<'a> = &'a dyn Fn(CallSide, &[u8]) -> bool;

/// Sends an offer to a side whose copy of the other side's SDP is stale.
pub(super) fn sync_sdp(call: &mut Call<'_>, is_current: Option<IsCurrent<'_>>) {
    let free = call.state.pending.is_empty()
        && call.state.renewal.is_none()
        && call.state.replacement().is_none();
    let (caller, callee) = (call.state.caller, call.state.callee);
    let Some(callee) = callee.filter(|_| call.state.answered && free) else {
        return;
    };
    let legs = call.context().legs;
    let (Some(one), Some(other)) = (legs.leg(caller), legs.leg(callee)) else {
        return;
    };
    let [from_caller, from_callee] = [one, other].map(|leg| &leg.dialog().session.remote);
    let sides = [
        (CallSide::Caller, one, from_callee),
        (CallSide::Callee, other, from_caller),
    ];
    let sides = sides.map(|(side, leg, wanted)| {
        let session = &leg.dialog().session;
        let local: &[u8] = match is_current {
            None => &session.local,
            Some(is_current) if is_current(side, &session.local) => wanted,
            Some(_) => &[],
        };
        LegSdp {
            remote: &session.remote,
            local,
            method: offer_method(leg),
        }
    });
    let (leg, sdp, method) = match call.state.conversation.step(sides[0], sides[1]) {
        SyncStep::Idle if one.is_refreshing() || other.is_refreshing() => {
            let method = Some(&Method::Invite);
            let [caller, callee] = sides.map(|side| LegSdp { method, ..side });
            if call.state.conversation.step(caller, callee) != SyncStep::Idle {
                call.set_timer(REFRESH_POLL_TIMER, REFRESH_POLL);
            }
            return;
        }
        SyncStep::Idle => return,
        SyncStep::Renegotiate => {
            call.state.conversation.on_renegotiation();
            return renegotiate(call);
        }
        SyncStep::Offer(CallSide::Caller, by) => (caller, from_callee, by),
        SyncStep::Offer(CallSide::Callee, by) => (callee, from_caller, by),
    };
    let mark = send(call, leg, method, Some((SDP.to_owned(), sdp.clone())));
    call.state.conversation.on_offer_sent(mark);
}

/// Handles the response to an offer from `sync_sdp`. Returns false if it belongs to another
/// request.
pub(super) fn on_sync_response(call: &mut Call<'_>, mark: u32, message: Option<&Message>) -> bool {
    if mark == 0 || call.state.conversation.mark != mark {
        return false;
    }
    let status = message.and_then(Message::status);
    let accepted = status.is_some_and(|status| status < 300);
    // RFC 3311 5.3: the UA is busy or has its own offer outstanding.
    let later = matches!(status, Some(491 | 500 | 503 | 504));
    // The leg has recorded that UPDATE is unsupported, so the next attempt uses a re-INVITE.
    let unsupported = is_update_unsupported(message);
    let sync = &mut call.state.conversation;
    sync.on_response(accepted, later || unsupported);
    if later {
        sync.mark = DEFERRED_MARK;
        schedule_retry(call);
    }
    true
}

/// Returns whether the UA rejected an UPDATE as unsupported, despite its Allow.
pub(super) fn is_update_unsupported(message: Option<&Message>) -> bool {
    let unknown =
        |one: &Message| *one.method() == Method::Update && matches!(one.status(), Some(405 | 501));
    message.is_some_and(unknown)
}

/// Schedules a retry after a random delay, in case of glare (RFC 3261 14.1).
fn schedule_retry(call: &mut Call<'_>) {
    let jitter = call.id().nonce % 1_900;
    call.set_timer(RETRY_TIMER, Duration::from_millis(2_100 + jitter));
}

/// The signal `{"reinvite":{}}`.
#[derive(Deserialize)]
struct Signal {
    #[serde(rename = "reinvite")]
    _reinvite: EmptyObject,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EmptyObject {}

pub(super) fn on_signal(call: &mut Call<'_>, body: &[u8]) {
    if serde_json::from_slice::<Signal>(body).is_ok() && call.state.renewal.is_none() {
        renegotiate(call);
    }
}

fn renegotiate(call: &mut Call<'_>) {
    call.state.renewal = Some(Renegotiation::default());
    request_offer(call);
}

/// Sends a request on `leg` and returns its mark.
fn send(call: &mut Call<'_>, leg: LegId, method: Method, body: Body) -> u32 {
    let mark = call.state.next_mark();
    let request = in_dialog_request(method, Vec::new(), body);
    call.at(leg).request_marked(mark, request);
    mark
}

/// Handles the retry timer.
pub(super) fn on_retry(call: &mut Call<'_>) {
    if call.state.conversation.mark == DEFERRED_MARK {
        call.state.conversation.mark = 0;
    }
    request_offer(call);
}

/// Starts an attempt by sending the callee an offerless re-INVITE.
fn request_offer(call: &mut Call<'_>) {
    let callee = call.state.callee.filter(|_| call.state.answered);
    let Some(mut attempt) = call.state.renewal.take() else {
        return;
    };
    if let Some(callee) = callee
        && attempt.tries < TRIES_MAX
    {
        attempt.tries += 1;
        attempt.offered = None;
        attempt.mark = send(call, callee, Method::Invite, None);
        call.state.renewal = Some(attempt);
    } else if callee.is_some() {
        let text = "the parties have agreed on no new session, so the call may have no audio";
        tracing::warn!(key = ?call.id(), "{text}");
        call.push_command(Command::Warning(text.to_owned()));
    }
}

/// Recovers after a takeover from requests that the previous owner had queued but not sent.
pub(super) fn on_adopted(call: &mut Call<'_>) {
    if !was_sent(call, call.state.conversation.mark) {
        call.state.conversation.mark = 0; // `sync_sdp` will check again.
    }
    let mark = call.state.renewal.as_ref().map_or(0, |one| one.mark);
    if mark != 0 && !was_sent(call, mark) {
        on_renegotiation_response(call, mark, None);
    }
}

/// Handles a response within a renegotiation. Returns false if it belongs to another request.
pub(super) fn on_renegotiation_response(
    call: &mut Call<'_>,
    mark: u32,
    message: Option<&Message>,
) -> bool {
    let ours = |one: &&mut Renegotiation| mark != 0 && one.mark == mark;
    let Some(attempt) = call.state.renewal.as_mut().filter(ours) else {
        return false;
    };
    attempt.mark = 0;
    let accepted = message.filter(|one| one.status().is_some_and(|status| status < 300));
    let with_sdp = accepted.filter(|one| has_sdp(one));
    let offered = attempt.offered.take();
    match (offered, with_sdp) {
        (None, Some(offer)) => {
            let (offerer_leg, caller) = (call.leg(), call.state.caller);
            call.await_answer();
            let mark = send(call, caller, Method::Invite, body_of(offer));
            if let Some(attempt) = &mut call.state.renewal {
                (attempt.mark, attempt.offered) = (mark, Some(offerer_leg));
            }
        }
        (Some(offerer), Some(answer)) => {
            call.at(offerer).answer(sdp_of(answer));
            call.state.renewal = None;
        }
        (offerer, None) => {
            if let Some(offerer) = offerer {
                let mut offerer = call.at(offerer);
                let before = offerer.dialog().session.local.clone();
                offerer.answer(before);
            }
            schedule_retry(call);
        }
    }
    true
}
