//! Routes the caller's INVITE and tries its targets in order. Forwards progress and the answer to
//! the caller, and ends each leg when the other ends (RFC 3261 15, 16.7).
//!
//! The router turns the INVITE into a list of targets, which a webhook may replace. Each attempt
//! takes one target from the list. A server is dialled on one leg, and a registered user on one leg
//! per binding (see `forking`). A failed attempt records its response and starts the next. When no
//! target is left, the caller receives the best of those responses.
//!
//! A transfer dials its target with the same code. The transferee then has the caller's role, and
//! [`respond_to_caller`] reports the responses to the transferor instead.
//!
//! If the INVITE replaces a dialog of another call of this cluster, that call can be dialled before
//! the targets, over an *internal leg* (see `replacement`).

use callring_app::{
    Callee, Command, Dial, EndCause, HangupOptions, Message, Reason, Reliability, Reply, RequestId,
    Source, Task, TaskOutcome, TimerId,
};
use callring_sip::dialog::body::combine_with_sdp;
use callring_sip::dialog::has_sdp;
use callring_sip::digest::relay::server_id;

use super::bridge::{body_of, complete_invite, forwarded_headers, forwarded_reply};
use super::forwarding::Forwarding;
use super::legs::{caller_invite, invite_being_dialled};
use super::outcome::NextTarget;
use super::plan::{self, ROUTE_TASK};
use super::replaces::{LookupStart, RouteUse};
use super::state::{Call, TargetKind, TransferStage, set_failure_reason};
use super::{
    challenges, delayed_offer, forking, forwarding, redial, replaces, ringing, silent_pbx, transfer,
};
use crate::common::{Headers, check_limits, is_among, uri_of};
use crate::routing::dialler::internal::{
    InternalTarget, NOT_REPLACEABLE, TransferPolicy, is_internal_field, log_joined_call,
};
use crate::routing::dialler::resolve_local;
use crate::routing::dialler::rights::{ChosenBy, Priority, Target};
use crate::routing::dialog_id::USER_TO_USER;
use crate::routing::dialog_lookup::FoundDialog;
use crate::routing::identity::{IdentityFilter, Party, Trust};
use crate::routing::route_webhook::RouteResponse;
use crate::routing::{EarlyMedia, FailoverPolicy, Plan, Router, peers, route_webhook};

/// How often a target is dialled again because the call's owner failed while it was ringing.
const TAKEOVER_RETRIES_MAX: u8 = 3;
/// The lowest ring timeout for an INVITE that goes directly to the UA of a replaced dialog.
const REPLACES_RING_MS_MIN: u64 = 1_000;
/// Fires when the current server has sent no response but 100 for the route's progress timeout.
pub(super) const PROGRESS_TIMER: TimerId = 10;

/// Starts to dial for the caller's initial INVITE, or rejects it. `route` is the routing decision.
pub(super) fn on_invite(
    router: &dyn Router,
    call: &mut Call<'_>,
    id: RequestId,
    invite: &Message,
    route: Result<Plan, Reply>,
) {
    call.state.caller = call.leg();

    // RFC 3261 16.3: reject a request whose Max-Forwards is exhausted.
    if invite.max_forwards() == Some(0) {
        set_failure_reason(call, 483, Reason::Loop);
        return call.respond(id, Reply::new(483));
    }

    let source = call.source();
    call.state.parties.caller = Party::from_request(router, invite, source);
    if call.context().reports_route
        && let Some(name) = router.route_name(invite, source)
    {
        call.push_command(Command::NameRoute(name));
    }

    let plan = match route {
        Ok(plan) => plan,
        Err(rejection) => {
            // An INVITE with Replaces or Join needs no route: it follows the call that it names.
            let has_no_route = matches!(rejection.status, 404 | 484);
            if has_no_route
                && replaces::start_lookup(router, call, id, invite) == LookupStart::Pending
            {
                return;
            }

            let reason = rejection_reason(router, invite, source, rejection.status);
            set_failure_reason(call, rejection.status, reason);
            return call.respond(id, rejection);
        }
    };

    let peer = router.caller(invite, source);
    if plan.is_emergency {
        if let Some(peer) = peer {
            call.push_command(Command::Enter(peer.to_owned()));
        }
    } else if let Some(rejection) = check_limits(call, peer) {
        return call.respond(id, rejection);
    }

    call.state.max_duration = plan.max_duration.or(call.state.max_duration);
    let task = plan::apply_plan(router, call, plan, invite, source, invite);
    // Hooks may route the call in a later event, which does not show the loop.
    call.state.is_looped_back |= call.is_looped_back();
    if replaces::start_lookup(router, call, id, invite) == LookupStart::Skipped {
        start_route(router, call, invite, task);
    }
}

/// Returns the reason code of an INVITE that the router has rejected with `status`.
fn rejection_reason(
    router: &dyn Router,
    invite: &Message,
    source: Source<'_>,
    status: u16,
) -> Reason {
    let has_route = router.route_name(invite, source).is_some();
    match status {
        403 if !has_route => Reason::UnknownSource,
        403 if router.is_caller_unverified(invite, source) => Reason::Forbidden,
        404 if has_route => Reason::UnknownUser,
        404 => Reason::NoRoute,
        484 => Reason::IncompleteAddress,
        _ => Reason::Rejected,
    }
}

/// Responds to the caller's INVITE, if that is still open. During a transfer there is no such
/// INVITE, and the status goes to the transferor instead.
pub(super) fn respond_to_caller(call: &mut Call<'_>, reply: Reply) {
    if call.state.transfer().is_some() {
        transfer::on_response(call, reply.status);
    } else if let Some((id, _)) = caller_invite(call) {
        // If another call has replaced the caller during ringing, the targets have received the
        // former caller's offer. Their SDP does not answer the new caller's offer, so only a
        // failure is forwarded until the replacement is complete.
        if reply.status >= 300 || call.state.replacement.is_none() {
            call.at(call.state.caller).respond(id, reply);
        }
    }
}

/// Runs `task`, which queries the route's webhook. If the route has no webhook, dials its first
/// target.
fn start_route(router: &dyn Router, call: &mut Call<'_>, invite: &Message, task: Option<Task>) {
    match task {
        Some(task) => call.run_task(ROUTE_TASK, task.best_effort()),
        None => dial_next(router, call, invite),
    }
}

/// Starts to dial the target of a transfer that has been accepted.
pub(super) fn dial_transfer(router: &dyn Router, call: &mut Call<'_>) {
    let Some(transfer) = call.state.transfer() else {
        return;
    };
    if transfer.stage == TransferStage::Dialling {
        return;
    }

    let awaits_route = transfer.awaits_route;
    call.state
        .update_transfer(|transfer| transfer.stage = TransferStage::Dialling);
    if !awaits_route {
        dial_next_unless_cancelled(router, call);
    }
}

/// Continues the INVITE `id` after the lookup of the dialog that its Replaces or Join names (SIP.md
/// S7.1).
///
/// In order of preference, the INVITE goes to the call that has the dialog, directly to the UA of
/// that dialog, or to the targets of its own route.
pub(super) fn dial_named_dialog(
    router: &dyn Router,
    call: &mut Call<'_>,
    id: RequestId,
    invite: &Message,
    found: Option<FoundDialog>,
) {
    let task = router
        .route(invite, call.source())
        .ok()
        .and_then(|plan| plan.webhook);
    // A caller is unverified if callring leaves its authentication to the route's servers.
    let is_unverified = challenges::is_unverified(router, call, invite);
    let Some(found) = found else {
        // The route's servers may have the dialog themselves.
        if is_unverified {
            return start_route(router, call, invite, task);
        }
        set_failure_reason(call, 481, Reason::UnknownDialog);
        return call.respond(id, Reply::new(481)); // RFC 3891 3
    };

    // The route may already lead to the server that has the dialog.
    let server = server_id(&found.location.target);
    let routed_target = call
        .state
        .targets
        .iter()
        .find(|target| server_id(target) == server)
        .cloned();
    let may_dial_directly = !is_unverified && found.is_callable(call, router);
    let executes_transfers = found.executes_transfers || transfer::executes_refer(router, call);
    // Unless callring executes transfers itself, it forwards the Replaces to the UA or server that
    // has the dialog, if it can. That recipient then replaces the dialog, so no internal leg is
    // needed.
    let is_forwarded = !executes_transfers && (may_dial_directly || routed_target.is_some());

    // A caller that only the route's servers authenticate must reach nothing else.
    let internal = if is_unverified || is_forwarded {
        None
    } else {
        found.internal_target(invite)
    };

    let has_way = internal.is_some() || may_dial_directly || routed_target.is_some();
    if !has_way
        && !is_unverified
        && replaces::direct_to_server(router, call, invite, &found, task.is_some())
            == RouteUse::Replaced
    {
        call.state.ring_ms = call.state.ring_ms.max(REPLACES_RING_MS_MIN);
        return dial_next(router, call, invite);
    }

    if let Some(internal) = internal {
        call.state.targets.clear();
        call.state.set_internal_target(internal);
        dial_next(router, call, invite);
    } else if may_dial_directly {
        call.state.replaced_user = found.user;
        call.state.replace_dialog(found.location);
        call.state.ring_ms = call.state.ring_ms.max(REPLACES_RING_MS_MIN);
        dial_next(router, call, invite);
    } else if call.state.targets.is_empty() && task.is_none() {
        let target = &found.location.target;
        transfer::warn(call, &format!("the caller has no route to {target}"));
        set_failure_reason(call, 403, Reason::Forbidden);
        call.respond(id, Reply::new(403));
    } else {
        // The route's targets receive the dialog's ID. For an unverified caller, the ID is passed
        // only if one of those targets is the server that has the dialog.
        if routed_target.is_some() || !is_unverified {
            call.state.pass_dialog_id(found.location.name);
        }
        if let Some(routed_target) = routed_target {
            call.state.targets = vec![routed_target];
        }
        start_route(router, call, invite, task);
    }
}

/// Dials another call over an internal leg. That call puts our caller in the place of one of its
/// own dialogs, or is a new call of an application.
fn dial_internal(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    internal: &InternalTarget,
) {
    let caller = call.state.caller;
    let transfers = if call.state.executes_transfers {
        TransferPolicy::ExecuteAll
    } else {
        TransferPolicy::PerParty
    };
    let mut dial = internal.invite(call, caller, transfers);
    dial.body = body_of(invite);

    // An application gets the header fields of a new call, and an existing call only user data.
    let policy = &call.state.header_policy;
    let mut fields = policy.passed(invite);
    if internal.is_application() {
        let filter = IdentityFilter {
            from: call.state.parties.caller,
            to: Party::new(Trust::Trusted),
        };
        fields = policy.with_added(filter.filter_fields(fields), invite);
        fields.retain(|(name, _)| !is_internal_field(name));
        dial.max_forwards = invite.max_forwards().unwrap_or(70).saturating_sub(1);
    } else {
        fields.retain(|(name, _)| is_among(name, &[USER_TO_USER]));
    }
    let has_privacy = fields.iter().any(|(name, _)| is_among(name, &["Privacy"]));
    dial.headers.extend(fields);
    if call.state.parties.caller.hides_name() && !has_privacy {
        dial = dial.header("Privacy", "id");
    }

    call.state.parties.callee = Party::new(Trust::User);
    let target = Target::new(&internal.uri, ChosenBy::OtherCall);
    call.state.callee = target.start_leg(call, router, dial, Priority::NewCall).ok();
}

/// Returns whether the current attempt is an internal leg.
fn is_dialling_internal(call: &Call<'_>) -> bool {
    call.state.internal_target.is_some()
}

/// Handles the failure of the internal leg.
fn on_internal_failure(call: &mut Call<'_>, status: u16) {
    call.state.internal_target = None;
    // If the other call only declines to replace the dialog itself, the route's targets are still
    // tried. Any other failure is final.
    if status != NOT_REPLACEABLE || call.state.targets.is_empty() {
        call.state.targets.clear();
        call.state.record_failure(Reply::new(status));
    }
}

/// Marks the call as answered by the current leg. Cancels the other forks and drops the remaining
/// targets.
pub(super) fn stop_dialling(call: &mut Call<'_>) {
    stop_progress_timer(call);
    call.state.answered = true;
    call.state.targets.clear();
    forking::on_answered(call);

    call.state.failover = FailoverPolicy::default();
    call.state.internal_target = None;
    call.state.has_rung = false;
    call.state.rings_again = false;
    call.state.is_emergency = false;
    call.state.forwards = 0;
    call.state.early_media = EarlyMedia::default();
}

/// Applies the routing webhook's response and starts dialling.
pub(super) fn on_route_response(router: &dyn Router, call: &mut Call<'_>, outcome: TaskOutcome) {
    let Some(invite) = invite_being_dialled(call) else {
        return; // The INVITE was cancelled.
    };
    call.state
        .update_transfer(|transfer| transfer.awaits_route = false);

    let has_response = outcome.is_ok();
    match route_webhook::parse_response(outcome) {
        Ok(response) => {
            if let Some(status) = response.refuse {
                let mut rejection = Reply::new(status);
                rejection.reason = response.reason;
                return respond_to_caller(call, rejection);
            }
            apply_route_response(call, response);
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
                set_failure_reason(call, 480, Reason::RouteWebhookFailed);
            }
        }
    }

    // A relayed transfer may still be waiting for the media engine, and is dialled afterwards.
    let transfer = call.state.transfer();
    if transfer.is_none_or(|transfer| transfer.stage == TransferStage::Dialling) {
        dial_next(router, call, &invite);
    }
}

/// Adopts the header fields, the ring timeout and the targets that the routing webhook has set.
fn apply_route_response(call: &mut Call<'_>, response: RouteResponse) {
    let Headers(headers) = response.headers;
    let added = &mut call.state.header_policy.add;
    added.retain(|(name, _)| headers.iter().all(|(new, _)| !is_among(name, &[new])));
    added.extend(headers);

    if let Some(seconds) = response.ring_timeout_s {
        call.state.ring_ms = seconds.saturating_mul(1_000);
    }
    if !response.to.is_empty() {
        call.state.targets = response.to;
        redial::keep_targets(call);
    }
}

/// Dials the next target, unless the caller's INVITE was cancelled.
pub(super) fn dial_next_unless_cancelled(router: &dyn Router, call: &mut Call<'_>) {
    if let Some(invite) = invite_being_dialled(call) {
        dial_next(router, call, &invite);
    }
}

/// Dials the next target. If none is left, sends the caller the best failure response.
fn dial_next(router: &dyn Router, call: &mut Call<'_>, invite: &Message) {
    if let Some(internal) = call.state.internal_target.clone() {
        return dial_internal(router, call, invite, &internal);
    }

    stop_progress_timer(call);
    ringing::drop_ruled_out_targets(router, call);

    loop {
        let mut targets = std::mem::take(&mut call.state.targets);
        let target = silent_pbx::take_target(router, call, &mut targets);
        call.state.targets = targets;
        let Some(mut target) = target else {
            break;
        };

        // With a route set, the INVITE follows the Route fields, and its target stays as it is.
        let has_route_set = call
            .state
            .replaces
            .as_ref()
            .is_some_and(|dialog| !dialog.routes.is_empty());
        if !has_route_set {
            target = resolve_local(call, target);
        }
        match start_attempt(router, call, invite, &target) {
            AttemptStart::Running | AttemptStart::Looped => return,
            AttemptStart::Failed(status) => call.state.record_failure(Reply::new(status)),
        }
    }

    let rejection = call.state.best_failure.take();
    call.state.callee = None;
    respond_to_caller(call, rejection.unwrap_or_else(|| Reply::new(480)));
}

/// The immediate result of dialling a target.
enum AttemptStart {
    /// The INVITE is on its way, or the user's bindings are being looked up.
    Running,
    /// The target would close a loop. The call has been rejected, and no target is left.
    Looped,
    /// The attempt could not start. It counts as a failure with this status.
    Failed(u16),
}

/// Makes `target` the current target, and dials it as a registered user or as a server.
fn start_attempt(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    target: &str,
) -> AttemptStart {
    let (uri, _) = peers::split(target);
    if call.state.is_looped_back && uri == invite.request_uri() {
        // RFC 3261 16.3: the Request-URI is unchanged, so this is a loop.
        call.state.targets.clear();
        set_failure_reason(call, 482, Reason::Loop);
        respond_to_caller(call, Reply::new(482));
        return AttemptStart::Looped;
    }

    call.state.redirect_history.record(target);
    target.clone_into(&mut call.state.current_target);

    // Trust depends on the first hop, which receives the INVITE. Any UA can put a trusted address
    // in its Contact.
    let replaced_dialog = call.state.replaces.as_ref();
    let first_route = replaced_dialog.and_then(|dialog| dialog.routes.first());
    let first_hop = first_route.map_or(target, |route| uri_of(route));
    call.state.parties.callee = Party::new(Trust::of_target(router, first_hop));
    transfer::advertise_to_target(router, call, target, invite);

    if let Some(callee) = Callee::of(target) {
        forking::begin(call, callee.user);
        return AttemptStart::Running;
    }

    let dial = Dial::new(uri, &call.at(call.state.caller).dialog().remote_uri);
    let dial = complete_invite(call, dial, invite);
    let mut dial = replaces::direct_to_dialog(call, dial, invite);
    dial.ring_timeout = ringing::timeout(router, call);
    challenges::select_credentials(router, call, invite, &mut dial);
    silent_pbx::begin_wait(router, call, &mut dial);
    if let Some(redial) = &call.state.redial {
        redial.schedule.prepare_invite(call, &mut dial);
    }

    let dialog = call.state.replaces.clone();
    let chosen_by = match &dialog {
        Some(dialog) if !dialog.target.is_empty() => ChosenBy::Dialog {
            routes: &dialog.routes,
        },
        _ => ChosenBy::Route,
    };
    let target = Target::new(target, chosen_by).dialled_as(invite.request_uri());
    let priority = call.state.priority();
    match target.start_leg(call, router, dial, priority) {
        Ok(leg) => call.state.callee = Some(leg),
        Err(status) => return AttemptStart::Failed(status),
    }

    if let Some(timeout) = ringing::progress_timeout(call) {
        call.set_timer(PROGRESS_TIMER, timeout);
    }
    AttemptStart::Running
}

fn stop_progress_timer(call: &mut Call<'_>) {
    let failover = &call.state.failover;
    if failover.progress_timeout.is_some() || ringing::progress_timeout(call).is_some() {
        call.cancel_timer(PROGRESS_TIMER);
    }
}

/// Cancels the INVITE to a server that has made no progress, and tries the next target.
pub(super) fn on_progress_timeout(router: &dyn Router, call: &mut Call<'_>) {
    if !call.state.answered
        && let Some(leg) = call.state.callee.take()
    {
        call.at(leg).hang_up();
        set_failure_reason(call, 408, Reason::NoResponse);
        call.state.record_failure(Reply::new(408));
        dial_next_unless_cancelled(router, call);
    }
}

/// Returns whether the event belongs to a current, unanswered INVITE, in any of its early dialogs.
pub(super) fn is_current_attempt(call: &Call<'_>) -> bool {
    call.state.is_callee(call.dialled()) && !call.state.answered
}

/// Forwards a provisional response to the caller. Only one fork may send it early media.
pub(super) fn on_progress(router: &dyn Router, call: &mut Call<'_>, message: &Message) {
    if !is_current_attempt(call) {
        return;
    }

    stop_progress_timer(call);
    ringing::on_rung(router, call);

    let mut reply = forwarded_reply(call, message);
    // If the caller has made no offer, the SDP is one, and the callee may need its answer to go on.
    let has_offered = invite_being_dialled(call).is_some_and(|invite| has_sdp(&invite));
    if call.state.early_media == EarlyMedia::Withhold && has_offered {
        reply.body = None;
        reply
            .headers
            .retain(|(name, _)| !is_among(name, &["P-Early-Media"]));
        if reply.status == 183 {
            reply.status = 180;
            reply.reason = None;
        }
    } else if has_sdp(message) {
        delayed_offer::on_provisional(call, message);

        let leg = call.dialled();
        let forking = call.state.forking.as_mut();
        if forking.is_none_or(|forking| forking.claim_early_media(leg)) {
            // Send early media reliably if the caller supports PRACK.
            reply.reliability = Reliability::Wanted;
        } else {
            reply.body = None;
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
    match message {
        Some(response) if status < 300 => on_answered(router, call, response),
        _ => on_failed(router, call, status, message),
    }
}

/// Bridges the current leg, which has answered, and forwards its 2xx to the caller.
fn on_answered(router: &dyn Router, call: &mut Call<'_>, response: &Message) {
    stop_dialling(call);
    delayed_offer::on_answered(call, response);
    call.state.callee = Some(call.leg());
    transfer::on_bridged(router, call);
    log_joined_call(call);

    let mut reply = forwarded_reply(call, response);
    transfer::advertise_to_caller(router, call, &mut reply);
    if let Some((_, invite)) = caller_invite(call) {
        challenges::on_response(router, call, &invite, response, &mut reply);
    }

    let callee_sdp = call.dialog().session.remote.clone();
    if !has_sdp(response) && !callee_sdp.is_empty() {
        // RFC 6337 3.1.1: the callee sent its SDP in a reliable provisional response, but the
        // caller may have received only a preview. The caller's leg omits SDP that it has already
        // sent reliably.
        reply.body = Some(combine_with_sdp(callee_sdp, reply.body.take()));
    }

    respond_to_caller(call, reply);
}

/// Follows a redirect or records the failure of the current leg, and dials the next target if that
/// is due. A timeout has no `response`.
fn on_failed(router: &dyn Router, call: &mut Call<'_>, status: u16, response: Option<&Message>) {
    let leg = call.dialled();
    call.state.callee = None;
    let Some(invite) = invite_being_dialled(call) else {
        return; // The INVITE was cancelled.
    };

    if is_dialling_internal(call) {
        on_internal_failure(call, status);
        return dial_next(router, call, &invite);
    }
    if !call.state.is_fork(leg) && transfer::needs_retry_without_replaces(call.state, status) {
        transfer::queue_retry_without_replaces(call.state);
        return dial_next(router, call, &invite);
    }

    let forwarding =
        response.and_then(|response| forwarding::on_redirect(router, call, response, &invite));
    let failure = match forwarding {
        Some(Forwarding::Routed { webhook }) => return start_route(router, call, &invite, webhook),
        // RFC 3261 16.7: a 3xx that is followed is not a candidate for the final response. Its
        // targets are dialled even if the redirecting server has rung.
        Some(Forwarding::Followed(contacts)) => {
            call.state.has_rung = false;
            call.state.targets.splice(..0, contacts);
            return dial_next(router, call, &invite);
        }
        Some(Forwarding::Failed(failure)) => Some(failure),
        None => response.map(|response| forwarded_failure(router, call, &invite, response)),
    };

    if call.state.is_fork(leg) {
        let next_target = forking::step(call, |forking, driver| {
            forking.on_failed(driver, leg, failure)
        });
        if next_target == NextTarget::Due {
            dial_next(router, call, &invite);
        }
        return;
    }

    if let Some(failure) = &failure {
        call.state.on_rejected(failure.status, TargetKind::Server);
    }
    ringing::on_failed(call, status);
    let failure = failure.unwrap_or_else(|| Reply::new(status));
    call.state.record_failure(failure);

    dial_next(router, call, &invite);
}

/// Builds the caller's copy of a failure response. The Retry-After of a 503 applies to one target,
/// but would stop the caller from using any of our routes (RFC 3261 16.7, 21.5.4).
fn forwarded_failure(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    response: &Message,
) -> Reply {
    let mut reply = forwarded_reply(call, response);
    challenges::on_response(router, call, invite, response, &mut reply);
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

    call.state.pending.retain(|request| request.from != leg);
    if leg == call.state.caller {
        call.state.targets.clear();
        forking::stop(call);
        transfer::notify_transferor(call, 487);
        for (other, _) in call.context().legs.legs().filter(|(id, _)| *id != leg) {
            call.at(other).hang_up_with(options.clone());
        }
    } else if call.state.is_fork(leg) {
        forking::step(call, |forking, driver| {
            forking.on_ended(driver, leg, cause);
            None
        });
    } else if call.state.callee == Some(leg) {
        on_callee_ended(router, call, cause, options);
    } else {
        transfer::on_other_leg_ended(call);
    }
}

/// Hangs up the caller of an answered call with `options`, and otherwise continues to dial.
fn on_callee_ended(
    router: &dyn Router,
    call: &mut Call<'_>,
    cause: EndCause,
    options: HangupOptions,
) {
    if call.state.answered {
        let options = match cause {
            EndCause::Lost => crate::redial::server_lost(),
            _ => options,
        };
        return call.at(call.state.caller).hang_up_with(options);
    }
    if is_dialling_internal(call) {
        on_internal_failure(call, 503);
        return dial_next_unless_cancelled(router, call);
    }

    match cause {
        // The member that owned the call failed while the target was ringing. Dial the same target
        // again, unnoticed by the caller.
        EndCause::Lost if call.state.takeover_retries < TAKEOVER_RETRIES_MAX => {
            call.state.takeover_retries += 1;
            let target = std::mem::take(&mut call.state.current_target);
            call.state.targets.insert(0, target);
            call.state.has_rung = false;
            dial_next_unless_cancelled(router, call);
        }
        // RFC 3261 8.1.3.1: a transport failure counts as a 503.
        EndCause::Rejected => {
            call.state.callee = None;
            if let Some(invite) = invite_being_dialled(call) {
                ringing::on_failed(call, 503);
                call.state.record_failure(Reply::new(503));
                dial_next(router, call, &invite);
            }
        }
        // The INVITE was answered in another of its dialogs, whose own event handles that.
        EndCause::Elsewhere => {}
        // The callee hung up before answering, or the leg was lost too often. That counts as a
        // timeout.
        _ => on_final_response(router, call, None),
    }
}
