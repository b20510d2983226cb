//! Translates dialog IDs in Replaces and Join (RFC 3891, 3911), including those inside a Refer-To.
//!
//! A UA knows only its own dialog with the B2BUA, but the recipient knows the dialog of that call's
//! other leg. Our tag identifies the call, and a signal to that call, on whichever member owns it,
//! returns the other dialog.
//!
//! | our tag is in | the ID is meant for | it becomes |
//! |---|---|---|
//! | `to-tag` | the B2BUA | the ID that the other leg's UA knows |
//! | `from-tag` | the UA of this dialog | unchanged |
//! | neither | a third party | unchanged |
//!
//! Dialog IDs can be eavesdropped (RFC 3891 8). A source that is neither a peer nor a user finds a
//! call only from the address of one of its UAs, or shortly after a REFER from such an address has
//! named the call.

mod server;

use std::net::IpAddr;
use std::time::Duration;

use callring_app::{Callee, Dial, LegId, Message, Method, RequestId, TimerId};
use callring_sip::HeaderName;

pub(super) use self::server::{RouteUse, direct_to_server};
use super::legs::{source_of, user_of};
use super::state::{Call, PendingLookup};
use super::transfer;
use crate::common::peer_table;
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialog_id::{DialogRef, rewrite_dialog_ids};
use crate::routing::dialog_lookup::{
    DialogQuery, FoundDialog, LOOKUP_TIMEOUT, LookupSignal, Requester, is_participant,
};
use crate::routing::{Router, dialog_lookup};

/// Fires when a lookup times out.
pub(super) const LOOKUP_TIMER: TimerId = 2;
/// How long a referred third party may enter the call, and the timer that ends this period.
const REFERRAL_WINDOW: Duration = Duration::from_secs(32);
pub(super) const REFERRAL_TIMER: TimerId = 9;
/// The maximum number of pending lookups per call. A UA could otherwise start any number.
const LOOKUPS_MAX: usize = 4;

/// The result of [`start_lookup`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupStart {
    /// The request must wait for a [`LookupResult`].
    Pending,
    /// The request names no dialog of this cluster, or too many lookups are pending.
    Skipped,
}

/// Starts a lookup of the dialog that this leg's request `id` refers to.
pub(super) fn start_lookup(
    router: &dyn Router,
    call: &mut Call<'_>,
    id: RequestId,
    request: &Message,
) -> LookupStart {
    let Some(name) = DialogRef::named_by(request) else {
        return LookupStart::Skipped;
    };
    let Some(other_call) = dialog_lookup::call_with_dialog(call, &name) else {
        return LookupStart::Skipped;
    };
    if call.state.lookups.len() >= LOOKUPS_MAX {
        return LookupStart::Skipped;
    }

    let leg = call.leg();
    // The response repeats `mark`, which identifies the lookup within this call.
    let mark = call.state.next_mark();
    call.state.lookups.push(PendingLookup { leg, id, mark });
    call.set_timer(LOOKUP_TIMER, LOOKUP_TIMEOUT);

    let by = requester(router, call, request);
    let can_execute =
        matches!(by, Some(Requester::Referrer(_))) && transfer::is_between_phones(router, call);
    let query = DialogQuery {
        name,
        by,
        can_execute,
    };
    dialog_lookup::request(call, other_call, query, mark);
    LookupStart::Pending
}

/// Describes the sender of `request` to the call that is queried. Returns `None` for a sender that
/// may find any call.
fn requester(router: &dyn Router, call: &Call<'_>, request: &Message) -> Option<Requester> {
    let source = call.source();
    match request.method() {
        // A transferor can hand over only a call of its own.
        Method::Refer if transfer::executes_refer(router, call) => {
            Some(Requester::Restricted(source.address))
        }
        Method::Refer => Some(Requester::Referrer(source.address)),
        _ if source.user.is_some() || router.peer_from(source).is_some() => None,
        _ if router.trusts_caller(request, source) => None,
        // The result only selects one of the route's servers, which authenticates the request.
        _ if router.is_caller_unverified(request, source) => None,
        _ => Some(Requester::Restricted(source.address)),
    }
}

/// The result of a lookup.
pub(super) struct LookupResult {
    /// The leg on which the waiting request arrived.
    pub(super) leg: LegId,
    pub(super) request: RequestId,
    /// The dialog, if it was found.
    pub(super) dialog: Option<FoundDialog>,
}

/// Handles a lookup signal from another call. Returns the result if it completes one of our
/// lookups.
pub(super) fn on_signal(
    router: &dyn Router,
    call: &mut Call<'_>,
    body: &[u8],
) -> Option<LookupResult> {
    match serde_json::from_slice(body).ok()? {
        LookupSignal::Request {
            dialog,
            requester: reply_to,
            mark,
        } => {
            let mut found = locate(router, call, dialog.name, dialog.by);
            if found.is_some() {
                open_referral_window(call, dialog.by);
                if !may_look_up(call, dialog.by) {
                    found = None;
                }
            }
            dialog_lookup::respond(call, &reply_to, mark, found);
            None
        }
        LookupSignal::Response { found, mark } => {
            let index = call
                .state
                .lookups
                .iter()
                .position(|lookup| lookup.mark == mark)?;
            let PendingLookup { leg, id, .. } = call.state.lookups.remove(index);
            Some(LookupResult {
                leg,
                request: id,
                dialog: found,
            })
        }
    }
}

/// Admits any source for a short time if one of this call's UAs refers a third party to the call.
fn open_referral_window(call: &mut Call<'_>, by: Option<Requester>) {
    if let Some(Requester::Referrer(address)) = by
        && is_participant(call, address)
    {
        call.state.expects_third_party = true;
        call.set_timer(REFERRAL_TIMER, REFERRAL_WINDOW);
    }
}

/// Ends the time in which a referred third party may enter the call.
pub(super) fn close_referral_window(call: &mut Call<'_>) {
    call.state.expects_third_party = false;
    call.state.referred_leg = None;
}

/// Returns whether the UA of `leg` has this address, or belongs to the same peer.
fn is_party_at(router: &dyn Router, call: &Call<'_>, leg: LegId, address: IpAddr) -> bool {
    let peer = router.peer_from(peer_table(call).source(address));
    source_of(call, leg).is_some_and(|source| {
        source.address.to_canonical() == address.to_canonical()
            || (peer.is_some() && router.peer_from(source) == peer)
    })
}

/// Returns how another call can replace the party to which `leg` is bridged.
fn partner_target(call: &Call<'_>, leg: LegId, name: DialogRef) -> Option<Box<InternalTarget>> {
    let partner = call.state.other_leg(leg).filter(|_| call.state.answered)?;
    let dialog = call.context().legs.leg(partner)?.dialog();
    let name = DialogRef {
        call_id: dialog.call_id.clone(),
        to_tag: dialog.local_tag.clone(),
        ..name
    };

    let (_, found) = dialog_lookup::locate(call, name, |_| Some(leg))?;
    found.internal
}

/// Returns whether the requester may look up this call. `None` is a requester that may find any
/// call: it is trusted, or the result only selects a server that authenticates it.
fn may_look_up(call: &Call<'_>, by: Option<Requester>) -> bool {
    match by {
        Some(Requester::Restricted(address)) => {
            call.state.expects_third_party || is_participant(call, address)
        }
        Some(Requester::Referrer(_)) | None => true,
    }
}

/// Repeats pending lookups after a takeover, because responses to the previous owner may be lost.
pub(super) fn on_adopted(router: &dyn Router, call: &mut Call<'_>) {
    for PendingLookup { leg, id, .. } in std::mem::take(&mut call.state.lookups) {
        let mut call = call.at(leg);
        if let Some(message) = call.open_request(id) {
            // A pending request that is not kept is rejected at a takeover.
            call.keep(id);
            start_lookup(router, &mut call, id, &message);
        }
    }
}

/// Adapts an outgoing INVITE to the dialog that the caller's `invite` replaces or joins, if any.
pub(super) fn direct_to_dialog(call: &Call<'_>, mut dial: Dial, invite: &Message) -> Dial {
    let Some(dialog) = &call.state.replaces else {
        return dial;
    };

    dial.headers = rewrite_dialog_ids(dial.headers, dialog);
    if invite.lists(HeaderName::Require, "replaces") {
        dial = dial.header("Require", "replaces"); // The remote UA must support it.
    }
    if !dialog.routes.is_empty() {
        dial.routes.clone_from(&dialog.routes);
    }
    dial
}

/// Finds the dialog of this call that `name` is meant for.
fn locate(
    router: &dyn Router,
    call: &mut Call<'_>,
    name: DialogRef,
    by: Option<Requester>,
) -> Option<FoundDialog> {
    let is_dialling =
        !call.state.answered && transfer::executes_refer(router, &call.at(call.state.caller));
    let state = &*call.state;
    // `other_leg` receives the leg that the ID names, and notes it here.
    let mut named_leg = None;
    let other_leg = |leg| {
        named_leg = Some(leg);
        if leg != state.caller {
            return state.is_callee(leg).then_some(state.caller);
        }
        if state.transfer().is_some() {
            return None; // The transferee has no dialog with the target yet.
        }

        // If no leg is ringing yet, returning the caller's own still lets another call replace it.
        let callee = state.other_leg(leg).or_else(|| state.forks().next());
        callee.or(is_dialling.then_some(leg))
    };

    let (leg, mut found) = dialog_lookup::locate(call, name, other_leg)?;
    found.user = user_of(call, leg);
    found.executes_transfers =
        named_leg.is_some_and(|leg| transfer::executes_refer(router, &call.at(leg)));
    if named_leg.is_none() {
        found.partner = partner_target(call, leg, found.location.name.clone());
    }

    // A party cannot refer others to itself, which would let a trunk make callring dial it.
    if let Some(Requester::Referrer(address)) = by
        && named_leg.is_some_and(|named| is_party_at(router, call, named, address))
        && !is_party_at(router, call, leg, address)
    {
        call.state.referred_leg = Some(leg);
        call.set_timer(REFERRAL_TIMER, REFERRAL_WINDOW);
    }
    found.is_referred = call.state.referred_leg == Some(leg);

    // A Contact that is a GRUU has the registrar's host, and not the UA's. If it belongs to the
    // dialog's own user, it still leads to that UA.
    let registered = peer_table(call).registered_target(&found.location.target);
    if let Some(callee) = registered.as_deref().and_then(Callee::of) {
        let is_own = found.user.as_deref() == Some(callee.user);
        if is_own && found.location.routes.is_empty() {
            found.is_at_other_host = false;
        }
    }

    Some(found)
}
