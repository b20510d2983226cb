//! Helpers that several applications use: deadlines, SIP messages, peer limits and peer health.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use callring_app::{Call, InDialogRequest, Message, Method, PeerLimitExceeded, PeerTable, Reply};
use callring_base::flow::Flow;
use callring_sip::dialog::next_hop_of;
use callring_sip::{HeaderName, NameAddr};
use serde::Deserialize;

/// A duration in milliseconds, or an instant counted from the start of the call.
pub(crate) type Ms = u64;

/// Converts a duration to milliseconds, saturating.
pub(crate) fn ms(span: Duration) -> Ms {
    Ms::try_from(span.as_millis()).unwrap_or(Ms::MAX)
}

/// Clears `deadline` if it has passed. Returns whether it has done so.
pub(crate) fn clear_if_due(deadline: &mut Option<Ms>, now: Ms) -> bool {
    deadline
        .take_if(|deadline_ms| *deadline_ms <= now)
        .is_some()
}

/// Returns whether `name` is one of `names`, ignoring case.
pub(crate) fn is_among(name: &str, names: &[&str]) -> bool {
    names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Returns the URI in a name-addr, or the whole value if it is not one.
pub(crate) fn uri_of(value: &str) -> &str {
    NameAddr::parse(value).map_or(value, |name| name.uri.as_str())
}

/// Returns the URI in the header field `name`, or an empty string if there is no such field.
pub(crate) fn header_uri<'m>(message: &'m Message, name: &str) -> &'m str {
    uri_of(message.header_named(name).unwrap_or_default())
}

/// Returns this shard's (worker thread's) table of the configured peers, with their load and their
/// health.
pub(crate) fn peer_table<'a, S>(call: &Call<'a, S>) -> &'a PeerTable {
    call.context().peer_table
}

/// Returns whether a UA is reached over IPv6: on its `flow`, or else at the address in `uri`.
/// Returns `None` for a host name, and for an internal dialog between two calls of the cluster,
/// whose flow has the broadcast address.
pub(crate) fn is_ipv6_target(flow: Option<&Flow>, uri: &str) -> Option<bool> {
    let address = match flow {
        Some(flow) => flow.remote,
        None => next_hop_of(uri, &[]).address()?,
    };
    if address.ip() == Ipv4Addr::BROADCAST {
        return None;
    }

    Some(address.ip().to_canonical().is_ipv6())
}

/// A Content-Type and a body.
pub(crate) type Body = Option<(String, Bytes)>;
/// Header fields, as names and values.
pub(crate) type Fields = Vec<(String, String)>;

/// Returns whether a field is specific to one leg: the core writes it, or it has meaning only
/// there.
pub(crate) const fn is_per_leg(name: HeaderName) -> bool {
    matches!(
        name,
        HeaderName::Via
            | HeaderName::MaxForwards
            | HeaderName::Route
            | HeaderName::RecordRoute
            | HeaderName::From
            | HeaderName::To
            | HeaderName::CallId
            | HeaderName::CSeq
            | HeaderName::Contact
            | HeaderName::Allow
            | HeaderName::Supported
            | HeaderName::Require
            | HeaderName::ProxyRequire
            | HeaderName::Unsupported
            | HeaderName::ContentType
            | HeaderName::ContentLength
            | HeaderName::SessionExpires
            | HeaderName::MinSe
            | HeaderName::RSeq
            | HeaderName::RAck
            | HeaderName::RetryAfter
            | HeaderName::WwwAuthenticate
            | HeaderName::ProxyAuthenticate
    )
}

/// Header fields that an outside program has supplied as a JSON object, validated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub(crate) struct Headers(pub(crate) Fields);

impl TryFrom<BTreeMap<String, String>> for Headers {
    type Error = String;

    fn try_from(fields: BTreeMap<String, String>) -> Result<Self, String> {
        for (name, value) in &fields {
            let is_token = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            if name.is_empty() || !name.chars().all(is_token) || value.contains(char::is_control) {
                return Err(format!(
                    "headers: {name:?} has an invalid name, or a control character in its value"
                ));
            }

            if is_per_leg(HeaderName::from_bytes(name.as_bytes()))
                && !name.eq_ignore_ascii_case("Retry-After")
            {
                return Err(format!(
                    "headers: {name} is set by callring and cannot be overridden"
                ));
            }
        }

        Ok(Self(fields.into_iter().collect()))
    }
}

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

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
