//! Re-INVITEs and UPDATEs that the B2BUA itself originates.
//!
//! `sync_sdp` sends a single offer to a side whose SDP is out of date (see `offer_answer`).
//!
//! If that does not converge, or a signal requests it, a full renegotiation follows. An offerless
//! re-INVITE gets the callee's offer, a re-INVITE carries it to the caller, and the answer returns
//! in the ACK (RFC 3725 4.1). A failed attempt is repeated after a random delay.

use std::time::Duration;

use callring_app::{Command, Leg, LegId, Message, Method, TimerId};
use callring_sip::dialog::{has_sdp, sdp_of};
use serde::Deserialize;

use super::bridge::body_of;
use super::legs::was_sent;
use super::mark::NO_MARK;
use super::offer_answer::{LegSdp, OfferOutcome, SyncStep};
use super::state::{Call, Renegotiation, State};
use crate::common::{Body, in_dialog_request};
use crate::media::relay_session::CallSide;
use crate::media::sdp::SDP;

/// Fires when the next attempt is due.
pub(super) const RETRY_TIMER: TimerId = 1;
/// Fires while a session refresh (RFC 4028) blocks an offer, because a refresh ends without an
/// event. The timer needs no handler, since `sync_sdp` runs after every event.
const REFRESH_POLL_TIMER: TimerId = 8;
const REFRESH_POLL: Duration = Duration::from_millis(200);
/// A placeholder mark for an offer that waits for the retry timer. No request has it.
const DEFERRED_MARK: u32 = u32::MAX;
/// The maximum number of attempts. After that the UAs keep their current SDP.
const TRIES_MAX: u8 = 4;
/// The delay before a retry is the minimum plus up to the jitter: 2.1 to 4 s (RFC 3261 14.1).
const RETRY_DELAY_MIN_MS: u64 = 2_100;
const RETRY_JITTER_MS: u64 = 1_900;

/// Returns the method by which an offer can be sent on this leg, or `None` if the leg is busy.
fn offer_method(leg: &Leg) -> Option<&'static Method> {
    // `true` asks whether the leg may send the request with SDP.
    if !leg.may_request(&Method::Invite, true) {
        None
    } else if leg.allows(&Method::Update) {
        Some(&Method::Update)
    } else {
        Some(&Method::Invite)
    }
}

/// Decides whether the SDP sent to a side is current. It replaces the direct comparison when a
/// media relay rewrites the SDP.
type IsCurrent<'a> = &'a dyn Fn(CallSide, &[u8]) -> bool;

/// Returns the SDP state of `leg`, which is on `side` and should have the SDP `wanted`.
fn leg_sdp<'a>(
    leg: &'a Leg,
    side: CallSide,
    wanted: &'a [u8],
    is_current: Option<IsCurrent<'_>>,
) -> LegSdp<'a> {
    let session = &leg.dialog().session;
    // `SdpSync::step` finds a leg stale if its `local` differs from `wanted`. A media relay
    // rewrites the SDP, so the two would always differ. For a relayed call, `local` is therefore
    // `wanted` if `is_current` holds, and empty if it does not.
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
}

/// Sends an offer to a side whose copy of the other side's SDP is stale.
pub(super) fn sync_sdp(call: &mut Call<'_>, is_current: Option<IsCurrent<'_>>) {
    let is_idle = call.state.pending.is_empty()
        && call.state.renegotiation.is_none()
        && call.state.replacement.is_none();
    if !call.state.answered || !is_idle {
        return;
    }

    let caller = call.state.caller;
    let Some(callee) = call.state.callee else {
        return;
    };
    let legs = call.context().legs;
    let (Some(caller_leg), Some(callee_leg)) = (legs.leg(caller), legs.leg(callee)) else {
        return;
    };

    let from_caller = &caller_leg.dialog().session.remote;
    let from_callee = &callee_leg.dialog().session.remote;
    let caller_sdp = leg_sdp(caller_leg, CallSide::Caller, from_callee, is_current);
    let callee_sdp = leg_sdp(callee_leg, CallSide::Callee, from_caller, is_current);

    let (leg, sdp, method) = match call.state.sdp_sync.step(caller_sdp, callee_sdp) {
        SyncStep::Idle if caller_leg.is_refreshing() || callee_leg.is_refreshing() => {
            // Poll only if something would be due once both legs can take an offer.
            let method = Some(&Method::Invite);
            let caller = LegSdp {
                method,
                ..caller_sdp
            };
            let callee = LegSdp {
                method,
                ..callee_sdp
            };
            if call.state.sdp_sync.step(caller, callee) != SyncStep::Idle {
                call.set_timer(REFRESH_POLL_TIMER, REFRESH_POLL);
            }
            return;
        }
        SyncStep::Idle => return,
        SyncStep::Renegotiate => {
            call.state.sdp_sync.on_renegotiation();
            return renegotiate(call);
        }
        SyncStep::Offer(CallSide::Caller, method) => (caller, from_callee, method),
        SyncStep::Offer(CallSide::Callee, method) => (callee, from_caller, method),
    };

    let mark = send(call, leg, method, Some((SDP.to_owned(), sdp.clone())));
    call.state.sdp_sync.on_offer_sent(mark);
}

/// Returns whether this is the mark of the outstanding offer from `sync_sdp`.
pub(super) fn is_sync_mark(state: &State, mark: u32) -> bool {
    mark != NO_MARK && state.sdp_sync.mark == mark
}

/// Handles the response to an offer from `sync_sdp`. A timeout has no `message`.
pub(super) fn on_sync_response(call: &mut Call<'_>, message: Option<&Message>) {
    let status = message.and_then(Message::status);
    let is_accepted = status.is_some_and(|status| status < 300);
    // RFC 3311 5.3: the UA is busy or has its own offer outstanding.
    let is_busy = matches!(status, Some(491 | 500 | 503 | 504));
    let outcome = if is_accepted {
        OfferOutcome::Accepted
    } else if is_busy || is_update_unsupported(message) {
        // If UPDATE is unsupported, the leg has recorded that, and a re-INVITE follows.
        OfferOutcome::Retry
    } else {
        OfferOutcome::Rejected
    };

    let sync = &mut call.state.sdp_sync;
    sync.on_response(outcome);
    if is_busy {
        sync.mark = DEFERRED_MARK;
        schedule_retry(call);
    }
}

/// Returns whether the UA rejected an UPDATE as unsupported, despite its Allow.
pub(super) fn is_update_unsupported(message: Option<&Message>) -> bool {
    message.is_some_and(|response| {
        *response.method() == Method::Update && matches!(response.status(), Some(405 | 501))
    })
}

/// Schedules a retry after a random delay, in case of glare (RFC 3261 14.1).
fn schedule_retry(call: &mut Call<'_>) {
    let jitter = call.id().nonce % RETRY_JITTER_MS;
    call.set_timer(
        RETRY_TIMER,
        Duration::from_millis(RETRY_DELAY_MIN_MS + jitter),
    );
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

/// Returns whether `body` is the signal that starts a renegotiation.
pub(super) fn is_signal(body: &[u8]) -> bool {
    serde_json::from_slice::<Signal>(body).is_ok()
}

/// Starts a renegotiation if `body` is the signal for one, and none is in progress.
pub(super) fn on_signal(call: &mut Call<'_>, body: &[u8]) {
    if is_signal(body) && call.state.renegotiation.is_none() {
        renegotiate(call);
    }
}

fn renegotiate(call: &mut Call<'_>) {
    call.state.renegotiation = Some(Renegotiation::default());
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
    if call.state.sdp_sync.mark == DEFERRED_MARK {
        call.state.sdp_sync.mark = NO_MARK;
    }
    request_offer(call);
}

/// Starts an attempt by sending the callee an offerless re-INVITE.
fn request_offer(call: &mut Call<'_>) {
    let Some(mut attempt) = call.state.renegotiation.take() else {
        return;
    };
    let Some(callee) = call.state.callee else {
        return;
    };
    if !call.state.answered {
        return;
    }

    if attempt.tries < TRIES_MAX {
        attempt.tries += 1;
        attempt.offerer_leg = None;
        attempt.mark = send(call, callee, Method::Invite, None);
        call.state.renegotiation = Some(attempt);
    } else {
        let text = "the parties have agreed on no new session, so the call may have no audio";
        tracing::warn!(key = ?call.id(), "{text}");
        call.push_command(Command::Warning(text.to_owned()));
    }
}

/// Recovers after a takeover from requests that the previous owner had queued but not sent.
pub(super) fn on_adopted(call: &mut Call<'_>) {
    if !was_sent(call, call.state.sdp_sync.mark) {
        call.state.sdp_sync.mark = NO_MARK; // `sync_sdp` will check again.
    }

    let mark = call
        .state
        .renegotiation
        .as_ref()
        .map_or(NO_MARK, |attempt| attempt.mark);
    if mark != NO_MARK && !was_sent(call, mark) {
        on_renegotiation_response(call, None);
    }
}

/// Returns whether this is the mark of the outstanding request of a renegotiation.
pub(super) fn is_renegotiation_mark(state: &State, mark: u32) -> bool {
    let attempt = state.renegotiation.as_ref();
    mark != NO_MARK && attempt.is_some_and(|attempt| attempt.mark == mark)
}

/// Handles the response to a re-INVITE of a renegotiation. `message` is `None` if the re-INVITE has
/// timed out, or was lost in a takeover.
pub(super) fn on_renegotiation_response(call: &mut Call<'_>, message: Option<&Message>) {
    let Some(attempt) = call.state.renegotiation.as_mut() else {
        return;
    };

    attempt.mark = NO_MARK;
    let accepted = message.filter(|response| response.status().is_some_and(|status| status < 300));
    let with_sdp = accepted.filter(|response| has_sdp(response));
    let offerer_leg = attempt.offerer_leg.take();

    match (offerer_leg, with_sdp) {
        // The first re-INVITE has returned the callee's offer. Its ACK waits for the caller's
        // answer.
        (None, Some(offer)) => {
            let offerer_leg = call.leg();
            let caller = call.state.caller;
            call.await_answer();
            let mark = send(call, caller, Method::Invite, body_of(offer));
            if let Some(attempt) = &mut call.state.renegotiation {
                attempt.mark = mark;
                attempt.offerer_leg = Some(offerer_leg);
            }
        }
        // The second re-INVITE has returned the caller's answer, which completes the exchange.
        (Some(offerer), Some(answer)) => {
            call.at(offerer).answer(sdp_of(answer));
            call.state.renegotiation = None;
        }
        // Either re-INVITE has failed. A waiting ACK still needs an answer, so it gets the old SDP.
        (offerer, None) => {
            if let Some(offerer) = offerer {
                let mut offerer = call.at(offerer);
                let previous_sdp = offerer.dialog().session.local.clone();
                offerer.answer(previous_sdp);
            }
            schedule_retry(call);
        }
    }
}
