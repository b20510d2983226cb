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

use std::net::IpAddr;
use std::time::Duration;

use callring_app::{Dial, LegId, Message, Method, RequestId, TimerId};
use callring_base::ids::CallId;
use callring_sip::HeaderName;
use serde::{Deserialize, Serialize};

use super::dialog_id::{DialogLocation, DialogRef, rewrite_dialog_ids};
use super::router::Router;
use super::state::{Call, PendingLookup};

/// The timeout of a dialog lookup. It is longer than a takeover of the queried call.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Fires when a lookup times out.
pub(super) const LOOKUP_TIMER: TimerId = 2;
/// How long a referred third party may enter the call, and the timer that ends this period.
const REFERRAL_WINDOW: Duration = Duration::from_secs(32);
pub(super) const REFERRAL_TIMER: TimerId = 9;
/// The maximum number of pending lookups per call. A UA could otherwise start any number.
const LOOKUPS_MAX: usize = 4;

/// A dialog ID and the source that referred to it. Earlier builds write and read only the ID.
#[derive(Debug, Serialize, Deserialize)]
struct DialogQuery {
    #[serde(flatten)]
    name: DialogRef,
    by: Option<Requester>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Requester {
    /// A source that requests to enter the call and is neither a peer nor a user.
    Stranger(IpAddr),
    /// The sender of a REFER that directs a third party to the call.
    Referrer(IpAddr),
}

/// The JSON signals that calls exchange for a dialog lookup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum LookupSignal {
    /// Requests the location of a dialog.
    WhoHas {
        dialog: DialogQuery,
        asker: String,
        mark: u32,
    },
    /// The response. `place` is `None` if the dialog is unknown or access is denied.
    Has {
        place: Option<DialogLocation>,
        mark: u32,
    },
}

/// Starts a lookup of the dialog that this leg's request `id` refers to. Returns whether the
/// request must wait for the result.
pub(super) fn start_lookup(
    router: &dyn Router,
    call: &mut Call<'_>,
    id: RequestId,
    request: &Message,
) -> bool {
    let Some(name) = DialogRef::named_by(request) else {
        return false;
    };
    // One of the tags is ours if the dialog belongs to a call of this cluster.
    let call_of = |tag: &str| call.call_of_dialog(&name.call_id, tag);
    let owner = call_of(&name.to_tag).or_else(|| call_of(&name.from_tag));
    let Some(owner) = owner.filter(|_| call.state.asked.len() < LOOKUPS_MAX) else {
        return false;
    };
    let (leg, mark, source) = (call.leg(), call.state.next_mark(), call.source());
    call.state.asked.push(PendingLookup { leg, id, mark });
    call.set_timer(LOOKUP_TIMER, LOOKUP_TIMEOUT);
    let by = match request.method() {
        Method::Refer => Some(Requester::Referrer(source.address)),
        _ if source.user.is_some() || router.peer_from(source).is_some() => None,
        _ if router.trusts_caller(request, source) => None,
        _ => Some(Requester::Stranger(source.address)),
    };
    let signal = LookupSignal::WhoHas {
        dialog: DialogQuery { name, by },
        asker: call.id().to_string(),
        mark,
    };
    send_signal(call, owner, &signal);
    true
}

fn send_signal(call: &mut Call<'_>, to: CallId, signal: &LookupSignal) {
    if let Ok(body) = serde_json::to_vec(signal) {
        call.signal(to, body);
    }
}

/// The result of a lookup: the waiting request's leg and ID, and the dialog if it was found.
pub(super) type LookupResult = (LegId, RequestId, Option<DialogLocation>);

/// Handles a lookup signal from another call. Returns the result if it completes one of our
/// lookups.
pub(super) fn on_signal(call: &mut Call<'_>, body: &[u8]) -> Option<LookupResult> {
    match serde_json::from_slice(body).ok()? {
        LookupSignal::WhoHas {
            dialog,
            asker,
            mark,
        } => {
            let place = locate(call, dialog.name).filter(|_| admits(call, dialog.by));
            let asker = asker.parse().ok()?;
            send_signal(call, asker, &LookupSignal::Has { place, mark });
            None
        }
        LookupSignal::Has { place, mark } => {
            let at = call.state.asked.iter().position(|one| one.mark == mark)?;
            let PendingLookup { leg, id, .. } = call.state.asked.remove(at);
            Some((leg, id, place))
        }
    }
}

/// Returns whether the requester may look up this call. A REFER from one of its UAs also admits
/// unauthenticated sources for a short time.
fn admits(call: &mut Call<'_>, by: Option<Requester>) -> bool {
    let is_participant = |address: IpAddr| {
        let mut ends = call.legs().map(|(_, leg)| leg.dialog().flow.remote.ip());
        ends.any(|end| end.to_canonical() == address.to_canonical())
    };
    match by {
        Some(Requester::Stranger(address)) => call.state.tail.expects || is_participant(address),
        Some(Requester::Referrer(address)) if is_participant(address) => {
            call.state.tail.expects = true;
            call.set_timer(REFERRAL_TIMER, REFERRAL_WINDOW);
            true
        }
        Some(Requester::Referrer(_)) | None => true,
    }
}

/// Repeats pending lookups after a takeover, because responses to the previous owner may be lost.
pub(super) fn on_adopted(router: &dyn Router, call: &mut Call<'_>) {
    for PendingLookup { leg, id, .. } in std::mem::take(&mut call.state.asked) {
        let mut call = call.at(leg);
        if let Some(message) = call.open_request(id) {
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

fn locate(call: &Call<'_>, name: DialogRef) -> Option<DialogLocation> {
    let legs = call.context().legs;
    let with_tag = |tag: &str| {
        legs.find(|leg| {
            leg.dialog().call_id == name.call_id && leg.dialog().local_tag.eq_ignore_ascii_case(tag)
        })
    };
    let id = match with_tag(&name.to_tag) {
        Some(leg) => call.state.other_leg(leg)?,
        None => with_tag(&name.from_tag)?,
    };
    let dialog = legs.leg(id)?.dialog();
    // Only the registrar can reach a UA on a connection. It resolves a GRUU that has no route.
    let is_registered = || {
        call.context()
            .books
            .registered_target(&dialog.remote_target)
            .is_some()
    };
    let routes = if !dialog.is_behind_nat() {
        dialog.route_set.clone()
    } else if dialog.flow.is_stream() && is_registered() {
        Vec::new()
    } else {
        vec![format!("<sip:{};lr>", dialog.flow.remote)]
    };
    Some(DialogLocation {
        name: DialogRef {
            call_id: dialog.call_id.clone(),
            to_tag: dialog.remote_tag.clone(),
            from_tag: dialog.local_tag.clone(),
            rest: name.rest,
        },
        target: dialog.remote_target.clone(),
        routes,
    })
}

#[cfg(test)]
mod tests {
    /// The signals must equal those of release 3bb3eee exactly: the type rejects unknown fields, so
    /// an addition breaks older members.
    #[test]
    fn dialog_lookup_signals_round_trip() {
        let golden = include_str!("../../../../tests/golden/3bb3eee/signals/dialog-lookup.jsonl");
        for line in golden.lines() {
            let signal: super::LookupSignal = serde_json::from_str(line).unwrap();
            let expected: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::json!(signal), expected);
        }
    }
}
