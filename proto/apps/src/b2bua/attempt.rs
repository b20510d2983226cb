//! Routes the caller's INVITE and tries its targets in order. Forwards progress and the answer to
//! the caller, and ends each leg when the other ends (RFC 3261 15, 16.7).

use callring_app::{
    Callee, Command, Dial, EndCause, HangupOptions, Message, Reason, Reliability, Reply, RequestId,
    TaskId, TaskOutcome,
};
use callring_sip::dialog::body::combine_with_sdp;
use callring_sip::dialog::has_sdp;

use super::bridge::{
    body_of, caller_invite, complete_invite, forwarded_headers, forwarded_reply, respond_to_caller,
};
use super::dialog_id::DialogLocation;
use super::identity::{Party, Trust};
use super::router::Router;
use super::state::{Call, explain};
use super::{balance, forking, peers, redial, replaces, route_webhook};
use crate::common::{best_target, check_limits, ms, resolve_local, start_leg, uri_of};

/// How often a target is redialled because the call's owner failed while it was ringing.
const REDIALS_MAX: u8 = 3;
/// The task that queries the routing webhook.
pub(super) const ROUTE_TASK: TaskId = 1;

pub(super) fn on_invite(router: &dyn Router, call: &mut Call<'_>, id: RequestId, invite: &Message) {
    call.state.caller = call.leg();
    // RFC 3261 16.3: reject a request whose Max-Forwards is exhausted.
    if invite.max_forwards() == Some(0) {
        explain(call, 483, Reason::Loop);
        return call.respond(id, Reply::new(483));
    }
    let source = call.source();
    call.state.parties.caller = Party::from_request(router, invite, source);
    if call.context().has_cdr
        && let Some(name) = router.route_name(invite, source)
    {
        call.push_command(Command::NameRoute(name));
    }
    let mut plan = match router.route(invite, source) {
        Ok(plan) => plan,
        Err(rejection) => {
            // An INVITE with Replaces or Join needs no route: it follows the call that it names.
            let has_no_route = matches!(rejection.status, 404 | 484);
            if !(has_no_route && replaces::start_lookup(router, call, id, invite)) {
                let has_route = router.route_name(invite, source).is_some();
                let reason = match rejection.status {
                    403 if !has_route => Reason::UnknownSource,
                    404 if has_route => Reason::UnknownUser,
                    404 => Reason::NoRoute,
                    484 => Reason::IncompleteAddress,
                    _ => Reason::Rejected,
                };
                explain(call, rejection.status, reason);
                call.respond(id, rejection);
            }
            return;
        }
    };
    if let Some(rejection) = check_limits(call, router.caller(invite, source)) {
        return call.respond(id, rejection);
    }
    let farm = router.farm_options(invite, source);
    call.state.targets = balance::ordered_targets(&farm, call, &mut plan);
    call.state.rules = plan.rules;
    redial::prepare(call, farm, invite);
    call.state.trail.redirects = plan.redirects;
    call.state.came_back = call.is_looped_back();
    call.state.ring_ms = ms(plan.ring_timeout);
    match plan.ask {
        _ if replaces::start_lookup(router, call, id, invite) => {}
        Some(task) => call.run_task(ROUTE_TASK, task),
        None => dial_next(router, call, invite),
    }
}

/// Dials the UA of the dialog that the INVITE `id` replaces or joins, if the lookup found it.
pub(super) fn dial_dialog(
    router: &dyn Router,
    call: &mut Call<'_>,
    (id, invite): (RequestId, &Message),
    dialog: Option<DialogLocation>,
) {
    let Some(dialog) = dialog else {
        explain(call, 481, Reason::UnknownDialog);
        return call.respond(id, Reply::new(481)); // RFC 3891 3
    };
    call.state.targets = vec![dialog.target.clone()];
    call.state.replaces = Some(dialog);
    call.state.tail.redial = None; // No other server has the dialog that is replaced.
    call.state.ring_ms = call.state.ring_ms.max(1_000);
    dial_next(router, call, invite);
}

/// Applies the routing webhook's response and starts dialling.
pub(super) fn on_route_response(router: &dyn Router, call: &mut Call<'_>, outcome: TaskOutcome) {
    let Some((id, invite)) = caller_invite(call) else {
        return; // The INVITE was cancelled.
    };
    let has_response = outcome.is_ok();
    match route_webhook::parse_response(outcome) {
        Ok(response) => {
            if let Some(status) = response.refuse {
                let mut rejection = Reply::new(status);
                rejection.reason = response.reason;
                return call.at(call.state.caller).respond(id, rejection);
            }
            if let Some(seconds) = response.ring_timeout_s {
                call.state.ring_ms = seconds.saturating_mul(1_000);
            }
            if !response.to.is_empty() {
                call.state.targets = response.to;
                redial::keep_targets(call);
            }
        }
        Err(reason) => {
            tracing::warn!(
                key = ?call.id(),
                why = reason,
                "the routing webhook failed; using the route's own targets, if any"
            );
            if has_response {
                call.push_command(Command::InvalidResponse(reason));
            }
            if call.state.targets.is_empty() {
                explain(call, 480, Reason::RouteWebhookFailed);
            }
        }
    }
    dial_next(router, call, &invite);
}

/// Dials the next target, unless the caller's INVITE was cancelled.
pub(super) fn try_next(router: &dyn Router, call: &mut Call<'_>) {
    if let Some((_, invite)) = caller_invite(call) {
        dial_next(router, call, &invite);
    }
}

/// Dials the next target. If none is left, sends the caller the best failure response.
fn dial_next(router: &dyn Router, call: &mut Call<'_>, invite: &Message) {
    while !call.state.targets.is_empty() {
        let best = best_target(call, &call.state.targets);
        let mut target = call.state.targets.remove(best);
        if call.state.replaces.iter().all(|one| one.routes.is_empty()) {
            target = resolve_local(call, target);
        }
        if try_target(router, call, invite, &target) {
            return;
        }
        call.state.record_failure(Reply::new(503)); // Treat it as a 503 from the target.
    }
    let rejection = call.state.refusal.take();
    call.state.callee = None;
    respond_to_caller(call, rejection.unwrap_or_else(|| Reply::new(480)));
}

/// Dials `target`. Returns false if its peer is at a limit, so that the next target is tried.
fn try_target(router: &dyn Router, call: &mut Call<'_>, invite: &Message, target: &str) -> bool {
    let (uri, _) = peers::split(target);
    if call.state.came_back && uri == invite.request_uri() {
        // RFC 3261 16.3: the Request-URI is unchanged, so this is a loop.
        call.state.targets.clear();
        explain(call, 482, Reason::Loop);
        respond_to_caller(call, Reply::new(482));
        return true;
    }
    call.state.trail.record(target);
    target.clone_into(&mut call.state.trying);
    // Trust depends on the first hop, which receives the INVITE. Any UA can put a trusted address
    // in its Contact.
    let dialog = call.state.replaces.as_ref();
    let route = dialog.and_then(|dialog| dialog.routes.first());
    let hop = route.map_or(target, |route| uri_of(route));
    call.state.parties.callee = Party::new(Trust::of_target(router, hop));
    if let Some(callee) = Callee::of(target) {
        forking::begin(call, callee.user);
        return true;
    }
    let dial = Dial::new(uri, &call.at(call.state.caller).dialog().remote_uri);
    let dial = complete_invite(call, dial, invite);
    let mut dial = replaces::direct_to_dialog(call, dial, invite);
    if let Some(redial) = &call.state.tail.redial {
        redial.schedule.complete(call, &mut dial);
    }
    let leg = start_leg(call, router.peer_of(target), dial);
    call.state.callee = leg.or(call.state.callee);
    leg.is_some()
}

/// Returns whether the event belongs to a current, unanswered INVITE, in any of its early dialogs.
pub(super) fn is_current_attempt(call: &Call<'_>) -> bool {
    let dialled = call.dialled();
    (call.state.callee == Some(dialled) || call.state.is_fork(dialled)) && !call.state.answered
}

pub(super) fn on_progress(call: &mut Call<'_>, message: &Message) {
    if !is_current_attempt(call) {
        return;
    }
    let mut reply = forwarded_reply(call, message);
    if has_sdp(message) {
        // Of several forks, the first with early media wins.
        let (leg, ringing) = (call.dialled(), call.state.ringing.as_mut());
        match ringing.is_none_or(|one| *one.heard.get_or_insert(leg) == leg) {
            // Send early media reliably if the caller supports PRACK.
            true => reply.reliability = Reliability::Wanted,
            false => reply.body = None,
        }
    }
    respond_to_caller(call, reply);
}

/// Handles the final response to an outgoing initial INVITE. `None` means a timeout.
pub(super) fn on_final_response(
    router: &dyn Router,
    call: &mut Call<'_>,
    message: Option<&Message>,
) {
    let status = message.and_then(Message::status).unwrap_or(408);
    if let Some(message) = message
        && status < 300
    {
        call.state.answered = true;
        forking::on_answered(call, call.dialled());
        // Delayed offer: the caller's INVITE had no SDP, so the caller answers the callee's offer.
        if has_sdp(message) && caller_invite(call).is_some_and(|(_, invite)| !has_sdp(&invite)) {
            // A caller that has already answered in a PRACK sends no SDP in its ACK.
            let caller_sdp = call.at(call.state.caller).dialog().session.remote.clone();
            if caller_sdp.is_empty() {
                call.await_answer();
            } else {
                call.answer(caller_sdp);
            }
        }
        call.state.callee = Some(call.leg());
        call.state.targets.clear();
        let mut reply = forwarded_reply(call, message);
        let callee_sdp = call.dialog().session.remote.clone();
        if !has_sdp(message) && !callee_sdp.is_empty() {
            // RFC 6337 3.1.1: the callee sent its SDP in a reliable provisional response, but the
            // caller may have received only a preview. The caller's leg omits SDP that it has
            // already sent reliably.
            reply.body = Some(combine_with_sdp(callee_sdp, reply.body.take()));
        }
        return respond_to_caller(call, reply);
    }
    let leg = call.dialled();
    if call.state.is_fork(leg) {
        let failure = message.map(|message| forwarded_failure(call, message));
        if forking::on_failed(call, leg, failure) {
            try_next(router, call);
        }
        return;
    }
    call.state.callee = None;
    let Some((_, invite)) = caller_invite(call) else {
        return; // The INVITE was cancelled.
    };
    let redirects = message.map(|message| call.state.trail.redirect_targets(router, message));
    let redirects = redirects.unwrap_or_default();
    // RFC 3261 16.7: a 3xx that is followed is not a candidate for the final response.
    if redirects.is_empty() {
        let failure = message.map(|message| forwarded_failure(call, message));
        let failure = failure.unwrap_or_else(|| Reply::new(status));
        call.state.record_failure(failure);
    }
    call.state.targets.splice(..0, redirects);
    if !matches!(status, 300..=399 | 408 | 430 | 480 | 500..=599) {
        call.state.targets.clear();
    }
    dial_next(router, call, &invite);
}

/// Builds the caller's copy of a failure response. The Retry-After of a 503 applies to one target,
/// but would stop the caller from using any of our routes (RFC 3261 16.7, 21.5.4).
fn forwarded_failure(call: &mut Call<'_>, message: &Message) -> Reply {
    let mut reply = forwarded_reply(call, message);
    if reply.status == 503 {
        reply
            .headers
            .retain(|(name, _)| !name.eq_ignore_ascii_case("Retry-After"));
    }
    reply
}

/// Handles the end of a leg: hangs up the other, or tries the next target.
pub(super) fn on_ended(
    router: &dyn Router,
    call: &mut Call<'_>,
    cause: EndCause,
    message: Option<&Message>,
) {
    let leg = call.leg();
    // Forward the Reason (RFC 3326), so that a call answered elsewhere is not shown as missed.
    let options = message.map(|message| HangupOptions {
        headers: forwarded_headers(call, message),
        body: body_of(message),
    });
    let options = options.unwrap_or_default();
    call.state.pending.retain(|one| one.from != leg);
    if leg == call.state.caller {
        call.state.targets.clear();
        forking::stop(call);
        for (other, _) in call.context().legs.legs().filter(|(id, _)| *id != leg) {
            call.at(other).hang_up_with(options.clone());
        }
    } else if call.state.is_fork(leg) {
        forking::on_ended(call, cause);
    } else if call.state.callee == Some(leg) {
        if call.state.answered && cause == EndCause::Lost {
            call.at(call.state.caller)
                .hang_up_with(crate::redial::server_lost());
        } else if call.state.answered {
            call.at(call.state.caller).hang_up_with(options);
        } else if cause == EndCause::Lost && call.state.again < REDIALS_MAX {
            // The owner failed. Redial the same target, unnoticed by the caller.
            call.state.again += 1;
            let target = std::mem::take(&mut call.state.trying);
            call.state.targets.insert(0, target);
            try_next(router, call);
        } else if cause == EndCause::Rejected {
            // RFC 3261 8.1.3.1: a transport failure counts as a 503.
            call.state.callee = None;
            if let Some((_, invite)) = caller_invite(call) {
                call.state.record_failure(Reply::new(503));
                dial_next(router, call, &invite);
            }
        } else if cause != EndCause::Elsewhere {
            on_final_response(router, call, None); // The callee hung up before answering.
        }
    }
}
