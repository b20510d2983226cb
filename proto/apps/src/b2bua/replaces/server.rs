//! Directs an INVITE with Replaces or Join whose dialog is held with a server that is not among the
//! targets of the INVITE's route (SIP.md S7.1).
//!
//! A trunk that ignores Replaces would treat that INVITE as a new call, at the operator's expense.
//! It is therefore sent to the server only within a farm, and never to a target that cannot have
//! the dialog.

use std::net::SocketAddr;

use callring_app::Message;
use callring_sip::HeaderName;
use callring_sip::dialog::next_hop_of;

use crate::b2bua::state::Call;
use crate::common::peer_table;
use crate::routing::Router;
use crate::routing::dialog_id::{DialogLocation, has_replaces};
use crate::routing::dialog_lookup::FoundDialog;

/// Whether a route leads to the server that has the dialog.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    No,
    /// That depends on DNS or on a webhook.
    Unknown,
    Yes,
}

/// What becomes of the INVITE's own route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::b2bua) enum RouteUse {
    /// Its webhook and its targets apply.
    Kept,
    /// The state has another target instead.
    Replaced,
}

/// Replaces or removes the call's targets if they do not lead to the server that has the dialog.
pub(in crate::b2bua) fn direct_to_server(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    found: &FoundDialog,
    has_webhook: bool,
) -> RouteUse {
    let Some(server) = found.address else {
        return RouteUse::Kept;
    };
    let peer = router.peer_from(peer_table(call).source(server.ip()));

    if is_referred_within_farm(router, call, found, peer) && !peer_table(call).is_down(server) {
        dial_server(call, invite, found.location.clone());
        return RouteUse::Replaced;
    }

    let targets = call.state.targets.iter();
    let reach = targets
        .map(|target| reach_of(router, target, server, peer))
        .chain(has_webhook.then_some(Reach::Unknown))
        .max()
        .unwrap_or(Reach::No);

    // The server keeps its dialog if this call takes the place of the party at its other end.
    if reach != Reach::Yes
        && has_replaces(invite)
        && let Some(partner) = found.partner.as_deref()
    {
        call.state.targets.clear();
        call.state.set_internal_target(partner.clone());
        return RouteUse::Replaced;
    }

    if reach == Reach::No {
        call.state.targets.clear();
    }
    RouteUse::Kept
}

/// Returns whether the caller and the dialog's `peer` are servers of one farm, and the other party
/// of that dialog has just referred a third party to it.
fn is_referred_within_farm(
    router: &dyn Router,
    call: &Call<'_>,
    found: &FoundDialog,
    peer: Option<&str>,
) -> bool {
    let peers = router.peer_from(call.source()).zip(peer);
    let is_farm = router
        .transfer_rules()
        .zip(peers)
        .is_some_and(|(rules, (caller, server))| rules.is_farm(caller, server));
    is_farm && found.is_referred && !found.is_at_other_host
}

/// Makes the remote target of the dialog the only target. The INVITE requires the extension, so
/// that a server without it rejects the INVITE instead of starting a new call.
fn dial_server(call: &mut Call<'_>, invite: &Message, mut dialog: DialogLocation) {
    // Without a target in `replaces`, the leg has the rights of a route.
    let target = std::mem::take(&mut dialog.target);
    call.state.replace_dialog(dialog);
    call.state.targets = vec![target];

    let extension = if has_replaces(invite) {
        "replaces"
    } else {
        "join"
    };
    if !invite.lists(HeaderName::Require, extension) {
        let require = ("Require".to_owned(), extension.to_owned());
        call.state.header_policy.add.push(require);
    }
}

/// Returns whether `target` leads to `server`, which belongs to `peer`.
fn reach_of(router: &dyn Router, target: &str, server: SocketAddr, peer: Option<&str>) -> Reach {
    let is_same = match (router.peer_of(target), next_hop_of(target, &[]).address()) {
        (Some(own), _) => Some(own) == peer,
        (None, Some(address)) => address.ip().to_canonical() == server.ip().to_canonical(),
        (None, None) => return Reach::Unknown,
    };
    if is_same { Reach::Yes } else { Reach::No }
}
