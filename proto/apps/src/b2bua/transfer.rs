//! A transfer that the B2BUA *executes* itself: it dials the target, instead of forwarding the
//! REFER (SIP.md S13; RFC 3515, RFC 5589).
//!
//! The transferee takes the caller's place in a new [`State`], which dials the target as a new call
//! would. The previous state is kept, and is restored if the transfer fails. Once the target has
//! answered, `sync_sdp` sends the transferee its SDP.
//!
//! The terms transferor, transferee and target are those of RFC 5589. The transferor's leg stays up
//! meanwhile, and receives the progress in NOTIFYs.
//!
//! A transfer has these steps:
//!
//! 1. [`on_refer`] routes the target with the transferor's rights, and swaps the state.
//! 2. `attempt` dials the targets. The responses that a caller would get go to [`on_response`].
//! 3. [`notify_transferor`] notifies the transferor. After a failure, it also restores the previous
//!    state.
//! 4. [`on_release_timer`] hangs up a transferor that has not left by itself.
//!
//! In an attended transfer, the transferor already has a second call with the target, who is then
//! called the *consulted party*.

mod policy;

use std::time::Duration;

use callring_app::{Command, LegId, Message, Reply, RequestId, Source, Task, TimerId};
use callring_base::cdr::{CdrTransfer, TransferKind};
use callring_sip::uri::user_address;
use callring_sip::{HeaderName, NameAddr, status};

pub(super) use self::policy::{
    executes_redirect, executes_refer, executes_refer_to, is_between_phones,
};
use super::legs::{ack_with_previous_sdp, is_leg_live, user_of};
use super::offer_answer::SdpSync;
use super::plan;
use super::state::{Call, Replacement, State, Transfer, TransferStage};
use crate::common::{is_default, retry_later, uri_of};
use crate::media::codecs::Codecs;
use crate::media::relay_session::CallSide;
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::dialog_id::{DialogRef, USER_TO_USER, refer_to_fields};
use crate::routing::dialog_lookup::FoundDialog;
use crate::routing::identity::Parties;
use crate::routing::synthetic_invite::invite_for;
use crate::routing::{Router, dialog_lookup};

/// The maximum number of REFERs of one call that are executed or rejected by the dial plan.
const TRANSFERS_MAX: u8 = 16;
/// Fires when the transferor has had time to hang up after a completed transfer, and at once
/// after a failed one.
pub(super) const RELEASE_TIMER: TimerId = 11;
const RELEASE_DELAY: Duration = Duration::from_secs(4);
/// The lowest ring timeout for an INVITE that goes directly to the consulted party.
const CONSULTED_RING_MS_MIN: u64 = 10_000;

/// The parties of a REFER.
struct Referral<'a> {
    /// The transferor's address.
    by: &'a str,
    /// The transferor's user, if it is one.
    user: Option<&'a str>,
    /// The URI of the transfer's target.
    to: &'a str,
}

/// A transfer that the dial plan has allowed.
struct RoutedTransfer {
    /// The INVITE for the targets.
    invite: Message,
    /// The task of the route's webhook, which must respond before the targets are dialled.
    webhook: Option<Task>,
}

/// Returns the address of the current leg's UA, which is `user` if that is known.
pub(super) fn address_of(call: &Call<'_>, user: Option<&str>) -> String {
    match user {
        Some(user) => user_address(user),
        None => format!("<{}>", uri_of(&call.dialog().remote_uri)),
    }
}

/// The header field without which some UAs offer no attended transfer (RFC 5589 7.3). A UA whose
/// transfers are executed gets it whatever the other party supports.
fn supports_replaces() -> (String, String) {
    ("Supported".to_owned(), "replaces".to_owned())
}

/// Adds [`supports_replaces`] to a response if the caller's transfers are executed.
pub(super) fn advertise_to_caller(router: &dyn Router, call: &mut Call<'_>, reply: &mut Reply) {
    let is_executed = executes_refer(router, &call.at(call.state.caller));
    if is_executed && !reply.headers.contains(&supports_replaces()) {
        reply.headers.push(supports_replaces());
    }
}

/// Adds [`supports_replaces`] to the next INVITE if the transfers of `target` are executed.
pub(super) fn advertise_to_target(
    router: &dyn Router,
    call: &mut Call<'_>,
    target: &str,
    invite: &Message,
) {
    call.state
        .header_policy
        .add
        .retain(|(name, _)| name != "Supported");

    let is_executed = policy::executes_for_target(router, call, target);
    if is_executed && !invite.lists(HeaderName::Supported, "replaces") {
        call.state.header_policy.add.push(supports_replaces());
    }
}

/// Logs why a transfer has failed, and adds that to the call's warnings.
pub(super) fn warn(call: &mut Call<'_>, text: &str) {
    tracing::info!(key = ?call.id(), why = text, "a transfer has failed");
    call.push_command(Command::Warning(text.to_owned()));
}

/// Counts a transfer. Once the call has had [`TRANSFERS_MAX`], it returns the status with which to
/// reject the request instead.
pub(super) fn count_within_limit(call: &mut Call<'_>) -> Result<(), u16> {
    if call.state.transfers >= TRANSFERS_MAX {
        warn(call, &format!("the call has had {TRANSFERS_MAX} transfers"));
        return Err(403);
    }

    call.state.transfers += 1;
    Ok(())
}

/// Remembers the codecs of the caller and of the current leg, if either may transfer the call.
pub(super) fn on_bridged(router: &dyn Router, call: &mut Call<'_>) {
    let legs = [call.state.caller, call.leg()];
    let may_transfer = legs
        .iter()
        .any(|leg| executes_refer(router, &call.at(*leg)));
    if !may_transfer && call.state.transfers == 0 {
        return;
    }

    for leg in legs {
        // The first SDP of an internal leg may be a placeholder.
        if !is_internal_leg(call, leg) {
            let call = &mut call.at(leg);
            remember_codecs(call, Codecs::of_dialog(call.dialog()));
        }
    }
}

/// Remembers the codecs in the first SDP of the current leg's UA.
pub(super) fn remember_codecs(call: &mut Call<'_>, first: Codecs) {
    let own = call.leg();
    let legs = call.context().legs;

    let codecs = &mut call.state.codecs;
    codecs.retain(|(leg, _)| legs.leg(*leg).is_some());
    if !is_default(&first) && codecs.iter().all(|(leg, _)| *leg != own) {
        codecs.push((own, first));
    }
}

/// Responds to the current leg's REFER, and prepares the transfer. `found` is the dialog that its
/// Replaces names.
pub(super) fn on_refer(
    router: &dyn Router,
    call: &mut Call<'_>,
    id: RequestId,
    refer: &Message,
    found: Option<FoundDialog>,
) {
    // An open INVITE without a To tag is an initial one, so that leg is still being set up.
    let is_set_up = call.legs().all(|(_, leg)| {
        leg.open_invite()
            .is_none_or(|(_, invite)| invite.to_tag().is_some())
    });
    let is_bridged = |leg: &LegId| call.state.answered && is_set_up && is_leg_live(call, *leg);
    let Some(transferee) = call.state.other_leg(call.leg()).filter(is_bridged) else {
        return call.respond(id, retry_later());
    };
    if let Err(status) = count_within_limit(call) {
        return call.respond(id, Reply::new(status));
    }

    let refer_to = NameAddr::parse(refer.header_named("Refer-To").unwrap_or_default());
    let refer_to = refer_to
        .as_ref()
        .map_or("", |address| address.uri.without_headers());
    // An attended transfer goes to the party of the consultation call, whatever Refer-To names.
    let consulted = found.as_ref().and_then(|dialog| dialog.party.as_deref());
    let to = consulted.unwrap_or(refer_to).to_owned();
    let user = user_of(call, call.leg());
    let by = address_of(call, user.as_deref());

    let kind = match DialogRef::named_by(refer) {
        Some(_) => TransferKind::Attended,
        None => TransferKind::Blind,
    };
    // The status is 0 until the outcome is known.
    let mut record = CdrTransfer::new(kind, uri_of(&by), &to, 0);

    let mut next = transferee_state(call, transferee);
    let referral = Referral {
        by: &by,
        user: user.as_deref(),
        to: &to,
    };
    let routed = route(
        router,
        &mut call.with_state(&mut next),
        refer,
        &referral,
        found,
    );

    match routed {
        Ok(RoutedTransfer { invite, webhook }) => {
            call.respond(id, Reply::new(202));
            abort_exchanges(call);

            let transfer = Transfer {
                stage: TransferStage::Accepted,
                invite,
                awaits_route: webhook.is_some(),
                transferor: (call.leg(), refer.cseq_number()),
                is_ringing: false,
                failure: None,
                record,
                previous: std::mem::replace(call.state, next),
            };
            call.state.transfer = Some(Box::new(transfer));

            // `ContinueCall` makes the CDR record the transferee's end as the end of the call.
            call.at(transferee).push_command(Command::ContinueCall);
            if let Some(task) = webhook {
                call.run_task(plan::ROUTE_TASK, task.best_effort());
            }
        }
        Err(rejection) => {
            // The UA has no credentials to add to a REFER.
            let is_challenge = matches!(rejection.status, 401 | 407);
            record.status = if is_challenge { 403 } else { rejection.status };
            let status = record.status;
            warn(
                call,
                &format!("{by} cannot transfer the call to {to}: {status}"),
            );
            call.push_command(Command::Transfer(Box::new(record)));
            call.respond(id, Reply::new(status));
        }
    }
}

/// Returns the state of a call in which the transferee is the caller, and no target is set.
fn transferee_state(call: &Call<'_>, transferee: LegId) -> State {
    let state = &*call.state;
    let caller = match state.side_of(transferee) {
        CallSide::Caller => state.parties.caller,
        CallSide::Callee => state.parties.callee,
    };

    let mut codecs = state.codecs.clone();
    codecs.retain(|(leg, _)| *leg == transferee);

    State {
        caller: transferee,
        mark: state.mark,
        adoptions: state.adoptions,
        parties: Parties {
            caller,
            ..Parties::default()
        },
        executes_transfers: state.executes_transfers,
        is_rerouted: true,
        transfers: state.transfers,
        codecs,
        users: Vec::from_iter(user_of(call, transferee).map(|user| (transferee, user))),
        ..State::default()
    }
}

/// Gives the transferee's new state its targets. The request is routed as if the transferor, on the
/// current leg, had dialled the target.
///
/// An attended transfer goes to the consultation call through an internal leg, or else directly to
/// the consulted party's UA. If neither is possible, or the transfer is blind, the route applies.
fn route(
    router: &dyn Router,
    call: &mut Call<'_>,
    refer: &Message,
    referral: &Referral<'_>,
    found: Option<FoundDialog>,
) -> Result<RoutedTransfer, Reply> {
    let Referral { by, user, to } = *referral;
    let internal = found
        .as_ref()
        .and_then(|found| found.internal_target(refer));
    // A UA does not let anyone replace an early dialog that it has not initiated (RFC 3891 3).
    let found = found.filter(|found| !found.is_early && internal.is_none());

    // Two INVITEs are built. `request` is from the transferor and is only routed, so that the
    // transferor's rights apply. `invite` is from the transferee, has its SDP, and is sent.
    let replaces = match &found {
        Some(dialog) => Some(dialog.location.name.clone()),
        // The ID of another system's dialog needs no translation.
        None => DialogRef::named_by(refer).filter(|name| dialog_lookup::is_foreign(call, name)),
    };
    let mut fields = vec![("Referred-By".to_owned(), by.to_owned())];
    fields.extend(replaces.map(|name| ("Replaces".to_owned(), name.text())));
    fields.extend(refer_to_fields(refer, USER_TO_USER));
    let request = invite_for(to, by, &fields, &[]);

    if call.state.parties.caller.hides_name() {
        fields.push(("Privacy".to_owned(), "id".to_owned()));
    }
    let codecs = call.state.codecs.first();
    let codecs = codecs.map(|(_, codecs)| codecs.clone()).unwrap_or_default();
    let dialog = call.at(call.state.caller).dialog();
    let offer = codecs.transfer_offer(&dialog.session.remote);
    let invite = invite_for(to, &dialog.remote_uri, &fields, &offer);
    let (request, invite) = request.zip(invite).ok_or_else(|| Reply::new(400))?;

    let source = Source {
        user,
        ..call.source()
    };
    let routed = plan::route_and_apply(router, call, &request, source, &invite);

    // The transferor is connected to the consulted party, so it needs no route to it.
    if let Some(internal) = internal {
        // The route's targets remain as a fallback, unless its webhook would have to approve them.
        let route_has_webhook = matches!(routed, Ok(Some(_)));
        if route_has_webhook {
            call.state.targets.clear();
        }
        call.state.set_internal_target(internal);
        return Ok(RoutedTransfer {
            invite,
            webhook: None,
        });
    }

    let Some(found) = found.filter(|found| found.is_callable(call, router)) else {
        let webhook = routed?;
        let has_target = !call.state.targets.is_empty() || call.state.internal_target.is_some();
        if webhook.is_none() && !has_target {
            return Err(Reply::new(480));
        }
        return Ok(RoutedTransfer { invite, webhook });
    };

    call.state.ring_ms = call.state.ring_ms.max(CONSULTED_RING_MS_MIN);
    call.state.replaced_user = found.user;
    call.state.replace_dialog(found.location);
    Ok(RoutedTransfer {
        invite,
        webhook: None,
    })
}

/// Ends the exchanges between the two legs that are in progress. Forwarded requests are rejected so
/// that their senders retry, and ACKs that wait for an SDP answer get the previous SDP.
pub(super) fn abort_exchanges(call: &mut Call<'_>) {
    for request in std::mem::take(&mut call.state.pending) {
        call.at(request.from).respond(request.id, retry_later());
    }
    ack_with_previous_sdp(call);

    call.state.renegotiation = None;
    call.state.sdp_sync = SdpSync::default();
}

/// Handles the response that the transferee would get as a caller.
///
/// In a partition, both sides may run the call and dial the target. If the other side completes the
/// transfer, the attempt on this side can fail for that very reason. A failure is therefore
/// reported from a timer, which a member without a majority postpones.
pub(super) fn on_response(call: &mut Call<'_>, status: u16) {
    if status < 300 {
        return notify_transferor(call, status);
    }

    call.cancel_task(plan::ROUTE_TASK);
    call.set_timer(RELEASE_TIMER, Duration::ZERO);
    call.state.update_transfer(|transfer| {
        transfer.stage = TransferStage::Dialling;
        transfer.failure = Some(status);
    });
}

/// Notifies the transferor of this status, and ends the transfer if it is final.
pub(super) fn notify_transferor(call: &mut Call<'_>, status: u16) {
    let Some(mut transfer) = call.state.transfer.take() else {
        return;
    };

    // Of the provisional responses, only the first is reported.
    let (transferor, cseq) = transfer.transferor;
    let is_final = status >= 200;
    if is_final || !transfer.is_ringing {
        let line = format!("SIP/2.0 {status} {}", status::reason(status));
        call.at(transferor).notify(cseq, &line, is_final);
    }
    if !is_final {
        transfer.is_ringing = true;
        call.state.transfer = Some(transfer);
        return;
    }

    transfer.record.status = status;
    let CdrTransfer { by, to, .. } = &transfer.record;
    let failure = format!("the transfer by {by} to {to} has failed with {status}");
    call.push_command(Command::Transfer(Box::new(transfer.record)));

    if status < 300 {
        let replaced_user = call.state.replaced_user.take();
        call.state
            .users
            .extend(call.state.callee.zip(replaced_user));
        return call.set_timer(RELEASE_TIMER, RELEASE_DELAY);
    }

    warn(call, &failure);
    if !is_leg_live(call, transferor) || !is_leg_live(call, call.state.caller) {
        return call.hang_up_all();
    }

    // Restore the call as it was before the REFER. The counters must not go back.
    *call.state = State {
        mark: call.state.mark,
        adoptions: call.state.adoptions,
        ..transfer.previous
    };
    call.at(call.state.caller)
        .push_command(Command::ContinueCall);
}

/// Handles the end of a leg that is neither the caller's nor one of a current attempt. It may be a
/// transferor's leg, whose hang-up must not appear in the CDR as the end of the call.
pub(super) fn on_other_leg_ended(call: &mut Call<'_>) {
    let is_up = call.state.callee.is_none_or(|leg| is_leg_live(call, leg));
    if call.state.transfers > 0 && is_up && is_leg_live(call, call.state.caller) {
        call.at(call.state.caller)
            .push_command(Command::ContinueCall);
    }
}

/// Returns whether the consulted party must be dialled again without Replaces. If the call's owner
/// fails after it has sent the INVITE with Replaces, the new owner repeats that INVITE. A 481 can
/// then mean that the first INVITE has already replaced the dialog.
pub(super) fn needs_retry_without_replaces(state: &State, status: u16) -> bool {
    let is_repeated_after_takeover =
        state.transfer().is_some() && state.replaces.is_some() && state.takeover_retries > 0;
    let has_dropped_replaces = state
        .header_policy
        .drop
        .iter()
        .any(|name| name == "Replaces");

    is_repeated_after_takeover && status == 481 && !has_dropped_replaces
}

/// Makes the current target the next one too, and drops Replaces from its INVITE.
pub(super) fn queue_retry_without_replaces(state: &mut State) {
    state.header_policy.drop.push("Replaces".to_owned());
    state.targets.insert(0, state.current_target.clone());
}

/// Ends a failed transfer, and hangs up the transferors of completed ones.
pub(super) fn on_release_timer(call: &mut Call<'_>) {
    if let Some(status) = call.state.transfer().and_then(|transfer| transfer.failure) {
        notify_transferor(call, status);
    }

    let current_transferor = call.state.transfer().map(|transfer| {
        let (transferor, _) = transfer.transferor;
        transferor
    });
    let replaced = call.state.replacement.and_then(Replacement::replaced_leg);
    let needed = [
        Some(call.state.caller),
        call.state.callee,
        current_transferor,
        replaced,
    ];

    for (id, leg) in call.context().legs.legs() {
        let is_answered = leg.has_received_2xx() || !leg.is_outgoing();
        if is_answered && !needed.contains(&Some(id)) {
            call.at(id).hang_up();
        }
    }
}
