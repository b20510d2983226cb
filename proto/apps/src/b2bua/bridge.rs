//! Translates a message received on one leg into the message for the other: its addresses, header
//! fields and body.
//!
//! The route's header policy selects the fields that are forwarded, and the identity filter then
//! removes those that the recipient is not trusted with. The core writes the fields that belong to
//! one leg, such as Via, Call-ID and Contact.

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{Callee, Dial, Message, Reply};
use callring_sip::HeaderName;
use callring_sip::dialog::has_sdp;

use super::legs::user_of;
use super::state::Call;
use crate::common::{Body, Fields};
use crate::media::relay_session::CallSide;
use crate::routing::dialler::internal::is_internal_field;
use crate::routing::dialler::is_last_resort;
use crate::routing::header_policy;
use crate::routing::identity::IdentityFilter;

/// Completes an outgoing INVITE with the addresses, header fields and body of the caller's
/// `invite`.
pub(super) fn complete_invite(call: &mut Call<'_>, dial: Dial, invite: &Message) -> Dial {
    let caller = call.state.caller;
    let call = call.at(caller);
    let dialog = call.dialog();
    let user = user_of(&call, caller);
    let filter = call.state.parties.filter_for(CallSide::Caller, invite);
    let policy = &call.state.header_policy;

    // During a transfer, the transferee has the caller's role. The local URI of its dialog names
    // the transferor, so To is taken from the INVITE that was built for the transfer.
    let received_to = match call.state.transfer() {
        Some(_) => invite.header_named("To").unwrap_or(&dialog.local_uri),
        None => &dialog.local_uri,
    };
    let received = [dial.from, received_to.to_owned()];

    // An internal dialog, which links two calls inside the cluster, has no advertised address of
    // its own. Use the advertised address of another leg in its place.
    let flows = call.legs().map(|(_, leg)| &leg.dialog().flow);
    let external_flow = std::iter::once(&dialog.flow)
        .chain(flows)
        .find(|flow| !is_internal(flow));
    let our_address = &external_flow.unwrap_or(&dialog.flow).advertise;
    let callee = Callee::of(&call.state.current_target);
    let [from, to] =
        filter.routed_addresses(policy, invite, received, &dial.target, callee, our_address);

    let mut headers = filter.initial_headers(policy, invite, user.as_deref());
    headers.extend(header_policy::forwarded_require(invite));
    if is_internal(&dialog.flow) {
        headers.retain(|(name, _)| !is_internal_field(name));
    }

    // The core offers 100rel without SDP only on request, because an offer in a reliable
    // provisional response must be answered in the PRACK (RFC 3262 5).
    let lists_100rel = |name| invite.lists(name, "100rel");
    if !has_sdp(invite)
        && (lists_100rel(HeaderName::Supported) || lists_100rel(HeaderName::Require))
    {
        headers.insert(0, ("Supported".to_owned(), "100rel, timer".to_owned()));
    }

    let failure = call.state.best_failure.as_ref().map(|best| best.status);
    Dial {
        from,
        to,
        headers,
        max_forwards: invite.max_forwards().unwrap_or(70).saturating_sub(1),
        // Tells the core that other targets remain, so that it gives up early on a silent one.
        has_alternative: !call.state.targets.is_empty()
            || is_last_resort(&call, &call.state.current_target, failure),
        body: body_of(invite),
        ..dial
    }
}

/// Returns the Content-Type and the body of a message, unless it has no body.
pub(super) fn body_of(message: &Message) -> Body {
    let content_type = message.content_type()?;
    let body = message.body();
    (!body.is_empty()).then(|| (content_type.to_owned(), Bytes::copy_from_slice(body)))
}

/// Converts a response received on this leg into the reply for the other leg.
pub(super) fn forwarded_reply(call: &mut Call<'_>, message: &Message) -> Reply {
    let mut reply = Reply::new(message.status().unwrap_or(500));
    let reason = message.reason();
    reply.reason = (!reason.is_empty()).then(|| reason.to_owned());

    let filter = identity_filter(call, message);
    reply.headers = filter.filter_fields(call.state.header_policy.response_headers(message));
    reply.body = body_of(message);

    reply
}

/// Returns the identity filter for a message from this leg to the other.
pub(super) fn identity_filter(call: &mut Call<'_>, message: &Message) -> IdentityFilter {
    let sender = call.state.side_of(call.leg());
    call.state.parties.filter_for(sender, message)
}

/// Returns the header fields of this leg's request that are forwarded to the other leg.
pub(super) fn forwarded_headers(call: &mut Call<'_>, request: &Message) -> Fields {
    identity_filter(call, request).filter_fields(call.state.header_policy.passed(request))
}
