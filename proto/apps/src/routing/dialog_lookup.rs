//! The signals (messages between calls) by which a call finds a dialog of another call, on
//! whichever member owns the other call (SIP.md S7). B2BUA calls and those of webhook applications
//! both send and answer them.
//!
//! The tag that callring has put into a dialog identifies the call that owns it. The requesting
//! call sends that call a [`LookupSignal::Request`]. The response has the ID and the address of the
//! dialog on the far side of the named one, which is what a forwarded Replaces or Join needs. The
//! signals are JSON, and members of different releases exchange them.
//!
//! A field or parameter called `name` is a dialog ID, and the *named* dialog is the one with that
//! ID.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use callring_app::{Call, LegId, Message, internal_dialog};
use callring_base::ids::CallId;
use callring_sip::dialog::{Dialog, DialogState, next_hop_of};
use serde::{Deserialize, Serialize};

use super::dialog_id::{DialogLocation, DialogRef, has_replaces};
use crate::common::{peer_table, uri_of};
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialler::resolve_local;
use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::router::Router;

/// The timeout of a lookup. It is longer than a takeover of the queried call.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A dialog ID and the source that referred to it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DialogQuery {
    #[serde(flatten)]
    pub(crate) name: DialogRef,
    /// Restricts the lookup by its source. `None` for a source that may find any call.
    pub(crate) by: Option<Requester>,
    /// Whether a referrer's REFER is executed if the response has `executes_transfers`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) can_execute: bool,
}

/// The source of a lookup, where it affects the result.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Requester {
    /// A source that finds the call only if it is one of its UAs, or was referred to it.
    #[serde(rename = "stranger")]
    Restricted(IpAddr),
    /// The sender of a REFER that directs a third party to the call.
    Referrer(IpAddr),
}

/// The result of a lookup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FoundDialog {
    #[serde(flatten)]
    pub(crate) location: DialogLocation,
    /// The URI under which the UA of the named dialog knows the party at `location`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) party: Option<String>,
    /// The user at the end of this dialog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// Whether the dialog at `location` is an early dialog, or does not exist yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_early: bool,
    /// Whether the location may lead to another host than the one from which the dialog's messages
    /// come. Such a location is not dialled without a route.
    #[serde(
        rename = "is_elsewhere",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub(crate) is_at_other_host: bool,
    /// Set if the queried call can replace the named dialog itself, when it is dialled over an
    /// internal dialog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) internal: Option<Box<InternalTarget>>,
    /// Whether callring executes the transfers of the named dialog's UA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) executes_transfers: bool,
    /// The address from which the messages of the dialog at `location` come.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<SocketAddr>,
    /// Whether the other party of the queried call has just referred a third party to that dialog.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_referred: bool,
    /// For an ID that is meant for the UA at `location`, how to replace that UA's other party over
    /// an internal dialog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partner: Option<Box<InternalTarget>>,
}

impl FoundDialog {
    /// Returns the internal target that can serve `request`.
    pub(crate) fn internal_target(&self, request: &Message) -> Option<InternalTarget> {
        if !has_replaces(request) {
            return None;
        }
        self.internal.as_deref().cloned()
    }

    /// Returns whether the location may be called without a route to it.
    pub(crate) fn is_callable<S>(&self, call: &Call<'_, S>, router: &dyn Router) -> bool {
        let DialogLocation { target, routes, .. } = &self.location;
        let uri = resolve_local(call, target.clone());
        let target = Target::new(&uri, ChosenBy::Dialog { routes });
        !self.is_at_other_host && target.check(router).is_ok()
    }
}

/// The JSON signals that calls exchange for a dialog lookup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum LookupSignal {
    /// Requests the location of a dialog.
    #[serde(rename = "who_has")]
    Request {
        dialog: DialogQuery,
        /// The key of the requesting call, as text.
        #[serde(rename = "asker")]
        requester: String,
        /// A number that the response repeats, which pairs it with this request.
        mark: u32,
    },
    /// The response. `found` is `None` if the dialog is unknown or access is denied.
    #[serde(rename = "has")]
    Response {
        #[serde(rename = "place")]
        found: Option<FoundDialog>,
        mark: u32,
    },
}

fn send<S>(call: &mut Call<'_, S>, to: CallId, signal: &LookupSignal) {
    let body = serde_json::to_vec(signal).expect("a signal has only string keys");
    call.signal(to, body);
}

/// Returns the key of the call of this cluster that has the dialog. Returns `None` if neither of
/// the dialog's tags is one of callring's.
pub(crate) fn call_with_dialog<S>(call: &Call<'_, S>, name: &DialogRef) -> Option<CallId> {
    let call_of = |tag: &str| call.call_of_dialog(&name.call_id, tag);
    call_of(&name.to_tag).or_else(|| call_of(&name.from_tag))
}

/// Returns whether the ID is that of another system's dialog. An ID without both tags, which some
/// UAs send, does not count, because no UA would accept it.
pub(crate) fn is_foreign<S>(call: &Call<'_, S>, name: &DialogRef) -> bool {
    !name.to_tag.is_empty() && !name.from_tag.is_empty() && call_with_dialog(call, name).is_none()
}

/// Queries the call `to`. The response has the same `mark`.
pub(crate) fn request<S>(call: &mut Call<'_, S>, to: CallId, dialog: DialogQuery, mark: u32) {
    let requester = call.id().to_string();
    let signal = LookupSignal::Request {
        dialog,
        requester,
        mark,
    };
    send(call, to, &signal);
}

/// Responds to a lookup. `requester` is the key of the call whose request had this `mark`.
pub(crate) fn respond<S>(
    call: &mut Call<'_, S>,
    requester: &str,
    mark: u32,
    mut result: Option<FoundDialog>,
) {
    let Ok(requester) = requester.parse::<CallId>() else {
        return;
    };

    if requester == call.id()
        && let Some(found) = &mut result
    {
        // A call cannot have both ends of a dialog.
        found.internal = None;
        found.partner = None;
    }
    send(
        call,
        requester,
        &LookupSignal::Response {
            found: result,
            mark,
        },
    );
}

/// Returns whether one of the call's UAs has this address.
pub(crate) fn is_participant<S>(call: &Call<'_, S>, address: IpAddr) -> bool {
    call.legs()
        .map(|(_, leg)| &leg.dialog().flow)
        .filter(|flow| !internal_dialog::is_internal(flow))
        .any(|flow| flow.remote.ip().to_canonical() == address.to_canonical())
}

/// Returns the Route values by which a new INVITE reaches the UA of `dialog`.
fn routes_to<S>(call: &Call<'_, S>, dialog: &Dialog) -> Vec<String> {
    if !dialog.is_behind_nat() {
        return dialog.route_set.clone();
    }

    // Only the registrar can reach a UA on a connection. It resolves a GRUU that has no route.
    if dialog.flow.is_stream()
        && peer_table(call)
            .registered_target(&dialog.remote_target)
            .is_some()
    {
        return Vec::new();
    }

    vec![format!("<sip:{};lr>", dialog.flow.remote)]
}

/// Finds the dialog that `name` is meant for, and its leg.
///
/// `other_leg` returns the leg that is bridged to a given one. It may return the given leg itself
/// if that has no partner yet. The result then has no usable location, and serves only for a
/// replacement through an internal dialog.
pub(crate) fn locate<S>(
    call: &Call<'_, S>,
    name: DialogRef,
    other_leg: impl FnOnce(LegId) -> Option<LegId>,
) -> Option<(LegId, FoundDialog)> {
    let legs = call.context().legs;
    let leg_with_local_tag = |tag: &str| {
        legs.find(|leg| {
            leg.dialog().call_id == name.call_id && leg.dialog().local_tag.eq_ignore_ascii_case(tag)
        })
    };
    // Our tag in `to-tag` means that the ID is meant for callring, and stands for the partner leg.
    // In `from-tag`, the ID is meant for the UA of that same dialog.
    let (located_leg, party) = match leg_with_local_tag(&name.to_tag) {
        Some(leg) => (other_leg(leg)?, Some(&legs.leg(leg)?.dialog().local_uri)),
        None => (leg_with_local_tag(&name.from_tag)?, None),
    };
    let dialog = legs.leg(located_leg)?.dialog();
    // `other_leg` has returned the named leg itself, so there is no far dialog yet.
    let has_no_location = leg_with_local_tag(&name.to_tag) == Some(located_leg);

    // The UA controls its Contact, so check that it leads back to where its messages come from.
    let routes = routes_to(call, dialog);
    let hop = next_hop_of(&dialog.remote_target, &routes).address();
    let is_at_source =
        hop.is_some_and(|hop| hop.ip().to_canonical() == dialog.flow.remote.ip().to_canonical());

    // Only an ID that is meant for callring has a `party`, and can be replaced by this call itself.
    let party = party.map(|address| uri_of(address).to_owned());
    let internal = party.as_ref().map(|party| InternalTarget {
        uri: internal_dialog::uri_for(call.id()),
        party: party.clone(),
        tag: name.to_tag.clone(),
        is_early_only: name.is_early_only(),
    });

    let found = FoundDialog {
        location: DialogLocation {
            name: DialogRef {
                call_id: dialog.call_id.clone(),
                to_tag: dialog.remote_tag.clone(),
                from_tag: dialog.local_tag.clone(),
                other_params: name.other_params,
            },
            target: dialog.remote_target.clone(),
            routes,
        },
        party,
        is_at_other_host: has_no_location
            || !is_at_source
            || internal_dialog::is_internal(&dialog.flow),
        internal: internal.map(Box::new),
        executes_transfers: false,
        address: (!internal_dialog::is_internal(&dialog.flow)).then_some(dialog.flow.remote),
        is_referred: false,
        partner: None,
        user: None,
        is_early: has_no_location || dialog.stage == DialogState::Early,
    };
    Some((located_leg, found))
}

#[cfg(test)]
mod tests {
    /// The signals must equal those of each release exactly: the type rejects unknown fields, so
    /// an addition breaks older members.
    #[test]
    fn dialog_lookup_signals_round_trip() {
        let golden = include_str!("../../../../tests/golden/237f7e7f/signals/dialog-lookup.jsonl");
        for line in golden.lines() {
            let signal: super::LookupSignal = serde_json::from_str(line).unwrap();
            let expected: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::json!(signal), expected);
        }
    }
}
