//! Translates a message received on one leg into the message for the other: its addresses, header
//! fields and body.

use std::time::Duration;

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{Callee, Dial, Leg, LegId, Message, Reply, RequestId};
use callring_sip::HeaderName;
use callring_sip::dialog::has_sdp;

use super::identity::IdentityFilter;
use super::state::Call;
use super::{header_policy, transfer};
use crate::common::{Body, Fields};
use crate::dialler::internal::REQUEST_FIELD;

/// Returns the leg that is bridged to the current one, if it still exists.
pub(super) fn bridged_leg<'a>(call: &Call<'a>) -> Option<(LegId, &'a Leg)> {
    let id = call.state.other_leg(call.leg())?;
    Some((id, call.context().legs.leg(id)?))
}

/// Returns whether a leg has neither ended nor been hung up.
pub(super) fn is_present(call: &Call<'_>, leg: LegId) -> bool {
    let leg = call.context().legs.leg(leg);
    leg.is_some_and(|leg| leg.ended().is_none() && !leg.is_ending())
}

/// Returns the caller's INVITE, unless it was cancelled or has its final response.
pub(super) fn caller_invite(call: &Call<'_>) -> Option<(RequestId, Message)> {
    call.context().legs.leg(call.state.caller)?.open_invite()
}

/// Returns the INVITE for which targets are being dialled: the caller's, or that of a transfer.
pub(super) fn setup_invite(call: &Call<'_>) -> Option<Message> {
    match call.state.transfer() {
        Some(transfer) => Some(transfer.invite.clone()),
        None => caller_invite(call).map(|(_, invite)| invite),
    }
}

/// Responds to the INVITE of [`setup_invite`].
pub(super) fn respond_to_caller(call: &mut Call<'_>, reply: Reply) {
    if call.state.transfer().is_some() {
        transfer::on_response(call, reply.status);
    } else if let Some((id, _)) = caller_invite(call) {
        // The targets have got the offer of a replaced caller, so their SDP is no answer.
        if reply.status >= 300 || call.state.replacement().is_none() {
            call.at(call.state.caller).respond(id, reply);
        }
    }
}

/// Returns whether a leg has sent the request with this mark. A queued one is lost in a takeover.
pub(super) fn was_sent(call: &Call<'_>, mark: u32) -> bool {
    call.legs().any(|(_, leg)| leg.has_labelled_request(mark))
}

/// Completes an outgoing INVITE with the addresses, header fields and body of the caller's.
pub(super) fn complete_invite(call: &mut Call<'_>, dial: Dial, invite: &Message) -> Dial {
    let caller = call.state.caller;
    let call = call.at(caller);
    let (dialog, user) = (call.dialog(), transfer::user_of(&call, caller));
    // The dialog of a transferee has the address under which it knew the transferor.
    let to = invite
        .header_named("To")
        .filter(|_| call.state.transfer().is_some());
    let filter = call.state.parties.filter_for(true, invite);
    let flows = call.legs().map(|(_, leg)| &leg.dialog().flow);
    let external = [&dialog.flow]
        .into_iter()
        .chain(flows)
        .find(|flow| !is_internal(flow));
    let (rules, ours) = (
        &call.state.rules,
        &external.unwrap_or(&dialog.flow).advertise,
    );
    let received = [dial.from, to.unwrap_or(&dialog.local_uri).to_owned()];
    let target = (dial.target.as_str(), Callee::of(&call.state.trying));
    let [from, to] = filter.routed_addresses((rules, invite), received, target, ours);
    let mut headers = filter.initial_headers(rules, invite, user.as_deref());
    headers.extend(header_policy::required(invite));
    if is_internal(&dialog.flow) {
        headers.retain(|(name, _)| name != REQUEST_FIELD);
    }
    // The core offers 100rel without SDP only on request, because an offer in a reliable
    // provisional response must be answered in the PRACK (RFC 3262 5).
    let lists_100rel = |name| invite.lists(name, "100rel");
    if !has_sdp(invite)
        && (lists_100rel(HeaderName::Supported) || lists_100rel(HeaderName::Require))
    {
        headers.insert(0, ("Supported".to_owned(), "100rel, timer".to_owned()));
    }
    Dial {
        from,
        to,
        headers,
        max_forwards: invite.max_forwards().unwrap_or(70).saturating_sub(1),
        ring_timeout: Duration::from_millis(call.state.ring_ms),
        others: !call.state.targets.is_empty(),
        body: body_of(invite),
        ..dial
    }
}

pub(super) fn body_of(message: &Message) -> Body {
    let kind = message.content_type()?;
    let body = message.body();
    (!body.is_empty()).then(|| (kind.to_owned(), Bytes::copy_from_slice(body)))
}

/// Converts a response received on this leg into the reply for the other leg.
pub(super) fn forwarded_reply(call: &mut Call<'_>, message: &Message) -> Reply {
    let mut reply = Reply::new(message.status().unwrap_or(500));
    let reason = message.reason();
    reply.reason = (!reason.is_empty()).then(|| reason.to_owned());
    let filter = identity_filter(call, message);
    reply.headers = filter.screen(call.state.rules.response_headers(message));
    reply.body = body_of(message);
    reply
}

/// Returns the identity filter for a message from this leg to the other.
pub(super) fn identity_filter(call: &mut Call<'_>, message: &Message) -> IdentityFilter {
    let by_caller = call.leg() == call.state.caller;
    call.state.parties.filter_for(by_caller, message)
}

/// Returns the header fields of this leg's request that are forwarded to the other leg.
pub(super) fn forwarded_headers(call: &mut Call<'_>, request: &Message) -> Fields {
    identity_filter(call, request).screen(call.state.rules.passed(request))
}
