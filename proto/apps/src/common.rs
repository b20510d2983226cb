//! Helpers that several applications use: deadlines, SIP messages, peer limits and peer health.

use std::time::Duration;

use bytes::Bytes;
use callring_app::{
    Call, Dial, EndedBy, InDialogRequest, LegId, Message, Method, PeerLimitExceeded, Reason, Reply,
};
use callring_sip::NameAddr;
use callring_sip::dialog::next_hop_uri;

/// A duration in milliseconds, or an instant counted from the start of the call.
pub(crate) type Ms = u64;

pub(crate) fn ms(span: Duration) -> Ms {
    Ms::try_from(span.as_millis()).unwrap_or(Ms::MAX)
}

/// Returns whether `deadline` has passed, and clears it if so.
pub(crate) fn is_due(deadline: &mut Option<Ms>, now: Ms) -> bool {
    deadline.take_if(|at| *at <= now).is_some()
}

/// Returns whether `name` is one of `names`, ignoring case.
pub(crate) fn is_among(name: &str, names: &[&str]) -> bool {
    names.iter().any(|one| one.eq_ignore_ascii_case(name))
}

/// Returns the URI in a name-addr, or the whole value if it is not one.
pub(crate) fn uri_of(value: &str) -> &str {
    NameAddr::parse(value).map_or(value, |name| name.uri.as_str())
}

/// Returns the URI in the header field `name`, or an empty string if there is no such field.
pub(crate) fn header_uri<'m>(message: &'m Message, name: &str) -> &'m str {
    uri_of(message.header_named(name).unwrap_or_default())
}

/// A Content-Type and a body.
pub(crate) type Body = Option<(String, Bytes)>;
/// Header fields, as names and values.
pub(crate) type Fields = Vec<(String, String)>;

pub(crate) fn in_dialog_request(method: Method, headers: Fields, body: Body) -> InDialogRequest {
    InDialogRequest {
        method,
        headers,
        body,
    }
}

/// The response to an in-dialog request that its sender should repeat shortly.
pub(crate) fn retry_later() -> Reply {
    Reply::new(500).header("Retry-After", "1")
}

/// The response to a request that needs an overloaded application or a failed media engine.
pub(crate) fn unavailable() -> Reply {
    Reply::new(503).header("Retry-After", "5")
}

/// Counts the caller's leg against its peer's limits. Returns the rejection if one is exceeded.
pub(crate) fn check_limits<S>(call: &mut Call<'_, S>, peer: Option<&str>) -> Option<Reply> {
    match call.count_for_peer(peer?).err()? {
        // No Retry-After, since a call may end at any time. Q.850 cause 34 is "no circuit
        // available" (RFC 3326, 6432).
        PeerLimitExceeded::Calls => Some(Reply::new(503).header("Reason", "Q.850;cause=34")),
        PeerLimitExceeded::Rate => Some(Reply::new(503).header("Retry-After", "1")),
    }
}

/// Starts a leg that counts as a call of `peer`, if any. Returns `None` if the peer is down or at a
/// limit.
pub(crate) fn start_leg<S>(
    call: &mut Call<'_, S>,
    peer: Option<&str>,
    dial: Dial,
) -> Option<LegId> {
    match peer {
        Some(peer) => {
            // The parameter selects the outbound proxy, if several peers share the host.
            let hop = format!("{};peer={peer}", next_hop_uri(&dial.target, &dial.routes));
            if dial.way.is_none() && call.is_target_down(&hop) {
                call.explain_failure(503, Reason::PeerDown.by(EndedBy::Callring));
                return None;
            }
            call.dial_peer(peer, dial).ok()
        }
        None => Some(call.dial(dial)),
    }
}

/// Returns the target as `registered:USER` if it is a URI of one of the registrar's domains, and
/// otherwise unchanged.
pub(crate) fn resolve_local<S>(call: &Call<'_, S>, target: String) -> String {
    let registered = call.context().books.registered_target(&target);
    registered.unwrap_or(target)
}

/// Returns the index of the first target that is not down, or 0 if all are down.
pub(crate) fn best_target<S>(call: &Call<'_, S>, targets: &[String]) -> usize {
    let is_up = |target: &String| !call.is_target_down(target);
    targets.iter().position(is_up).unwrap_or(0)
}
