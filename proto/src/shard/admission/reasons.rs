//! The reason codes and explanations of rejected messages, by their counter label.
//!
//! Code that rejects a message names the cause with a short static *label*, which is also its label
//! in the metrics. The tables here turn that label into the reason code and the sentence that the
//! log and `callring why` show. Some labels cover several causes, which the status code then
//! distinguishes.

use callring_base::reason::Reason;

/// Returns whether a rejection with this label means that the shard lacks time.
pub(super) fn is_overload(label: &str) -> bool {
    matches!(label, "over_share" | "overloaded")
}

/// Returns the reason code of a request that was rejected with `status` under a counter label.
pub(super) fn reason_of(label: &str, status: u16) -> Reason {
    match (label, status) {
        ("no_server", _) => Reason::UnknownDomain,
        ("no_server_up", _) => Reason::PeerDown,
        ("not_server" | "permit", _) => Reason::Forbidden,
        ("not_served" | "no_route", 401 | 403) => Reason::UnknownSource,
        ("not_served" | "no_route", 404) => Reason::NoRoute,
        ("not_served" | "no_route", 484) => Reason::IncompleteAddress,
        ("not_served", _) => Reason::Rejected,
        ("no_route", 480) | ("no_way_out" | "tls_required", _) => Reason::Unreachable,
        ("loop", _) | (_, 483) => Reason::Loop,
        ("merged", _) => Reason::Duplicate,
        ("not_registered", 403) | ("replayed" | "not_proven" | "pinned", _) => Reason::Forbidden,
        ("not_registered", 404) => Reason::UnknownDomain,
        ("alone" | "nobody_serves" | "cut_off", _) => Reason::NoMember,
        ("gate" | "over_share" | "overloaded", _) => Reason::Overloaded,
        (_, 413 | 503) => Reason::Limit,
        (_, 481) => Reason::UnknownDialog,
        _ => Reason::InvalidRequest,
    }
}

/// Returns the sentence that explains a rejection's counter label to the operator, with a remedy if
/// the caller cannot fix it. `status` is the response's status code, or 0 for a message that is
/// dropped without a response.
pub(super) fn explanation_of(label: &str, status: u16) -> Option<&'static str> {
    // The fail2ban filter exempts reasons that begin with "it is for a call".
    Some(match (label, status) {
        ("not_served", 403) => {
            "the source is not a known [[peer]]; add its address to one, or set `open`"
        }
        ("not_served", _) => "no application accepted the request",
        ("screened", _) => screening_reason(status),
        ("no_route", 403) => "the source is not a known [[peer]], or may not use this Contact",
        ("no_route", 404) => "no route matches, or the user or domain does not exist",
        ("no_route", 405) => "MESSAGE is not supported outside a call",
        ("no_route", 480) => "the route has no target that can be resolved",
        ("no_route", _) => "the request cannot be routed",
        ("no_server", _) => {
            "no route passes this REGISTER; an unknown source needs one with auth = \"server\""
        }
        ("permit", _) => "the route's `permit` does not allow this user from this source",
        ("no_server_up", _) => "all servers of its route are down or drained",
        ("not_server", _) => "it is for a subscription, but does not come from its server",
        ("login_blocked", _) => "too many logins from this source have failed; check the password",
        ("unverified_per_s", _) => "this source has reached [limits] `unverified_per_s`",
        ("no_way_out", _) => "no SIP listener can reach the target",
        ("tls_required", _) => "its sips: URI requires TLS, and the target is reached without it",
        ("loop", _) => "routing loop detected",
        ("merged", _) => "the same request already arrived by another path",
        ("replayed", _) => "its digest response was already used for another call",
        ("foreign_tag", _) => "its To tag was not issued by this cluster",
        ("stray_response", _) => "the response matches no request of this cluster",
        ("calls_per_position", _) => "too many calls have this Call-ID",
        ("alone", _) => "no other member can hold a replica, and `alone` is \"refuse\"",
        ("cut_off", _) => "this node cannot reach the other members, which may have served it",
        ("gate", _) => "overloaded: too many messages are waiting for replication",
        ("setups_per_source", _) => "too many calls from this source are in setup",
        ("setups", _) => "too many calls are in setup",
        ("not_registered", 403) => "the authenticated user may not register this address",
        ("not_registered", 404) => "To does not name a user in one of the [registrar] `domains`",
        ("not_registered", _) => "it requires an unsupported extension",
        ("not_proven", _) => "it is for a call, but does not come from that call's endpoint",
        ("pinned", _) => "it is for a call whose endpoint is still at another address; see `pin`",
        ("over_share", _) => "overloaded, and this source is among the busiest",
        ("calls", _) => "this node has reached [limits] `calls`",
        ("legless_calls", _) => "this node has reached [limits] `legless_calls`",
        ("calls_per_source", _) => "this source has reached [limits] `calls_per_source`",
        ("memory", _) => "too little of [limits] `memory_mb` is left for this source",
        ("sdp_bytes", _) => "its SDP is larger than [limits] `sdp_bytes`",
        ("nobody_serves", _) => {
            "no member can take the call: all are unresponsive, are draining, are edge nodes, or \
             lack the route's label"
        }
        _ => return None,
    })
}

/// Why stateless screening rejects a request with `status`.
fn screening_reason(status: u16) -> &'static str {
    match status {
        400 => "its Contact is missing or invalid, or its Via is invalid",
        403 => "REFER is not accepted outside a call",
        405 | 501 => "its method is not supported",
        406 => "its Accept header does not allow SDP",
        415 | 488 => "its Content-Type or Content-Encoding is not supported",
        416 => "its Request-URI is not a sip:, sips:, tel: or urn: URI",
        420 => "it requires an unsupported extension",
        422 => "its Session-Expires is too small",
        481 => "it matches no call or transaction",
        483 => "its Max-Forwards is 0",
        489 => "its event package is not supported",
        _ => "it is invalid or unsupported",
    }
}
