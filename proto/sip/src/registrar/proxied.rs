//! Names the users and bindings of endpoints that register at a server behind callring (NAMES.md
//! N25).
//!
//! The server receives a Contact whose user part is a *token*: `USER~HOST~ID`, where `ID` is a hash
//! of the endpoint's instance ID or Contact URI. When the server sends a request to that Contact,
//! the token selects the user and the binding. The token is no secret: the bindings are stored
//! under the user name `USER@HOST;pbx=PEER`, where `PEER` is the name of the `[[peer]]` table that
//! configures the server. The token therefore leads to the binding only in a request that comes
//! from that peer.
//!
//! A URI parameter repeats the token, because a server replaces the user part with the number that
//! it sends to a gateway.
//!
//! Internally, [`Callee::instance`] selects one such binding: `token:ID` by the ID in its token,
//! and `moved:HASH` by a flow (a connection, or a pair of UDP addresses) that its endpoint used
//! before.

use super::bindings::flow_hash;
use super::request::stable_hash;
use super::{Binding, Callee, PushParams};
use crate::header::NameAddr;
use crate::message::Message;
use crate::uri::{Uri, escape, unescape};
use callring_base::flow::{Flow, Transport};

/// The URI parameter that repeats the token.
const TOKEN_PARAM: &str = "cr";
/// The longest token that is repeated. Asterisk rejects a Contact URI of more than 256 bytes.
const REPEATED_MAX: usize = 80;
/// The maximum number of hashes that [`follow`] keeps for one request.
const FOLLOWED_MAX: usize = 40;
/// Separates `name@domain` from the server's peer in a user's name.
const PEER_PARAM: &str = ";pbx=";
/// The prefix of a `Callee::instance` that selects a binding by the ID in its token.
const BY_TOKEN: &str = "token:";
/// The prefix of a `Callee::instance` that selects the binding that has replaced a flow.
const BY_FORMER_FLOW: &str = "moved:";
/// The length of the ID in a token: a 64-bit hash in hex.
const ID_LEN: usize = 16;

/// Returns the user name under which callring stores the bindings that `aor` has at the servers of
/// `peer`.
#[must_use]
pub fn user_at(aor: &str, peer: &str) -> String {
    format!("{}{PEER_PARAM}{peer}", aor.trim_start_matches("sip:"))
}

/// Returns `name@domain` of a user, without its peer.
#[must_use]
pub fn bare_user(user: &str) -> &str {
    match user.rsplit_once(PEER_PARAM) {
        Some((bare, peer)) if !peer.contains('@') => bare,
        _ => user,
    }
}

/// Returns the peer at whose servers this user is registered.
#[must_use]
pub fn server_peer(user: &str) -> Option<&str> {
    user.strip_prefix(bare_user(user))?.strip_prefix(PEER_PARAM)
}

/// Returns whether this user is registered at a server.
#[must_use]
pub fn is_proxied(user: &str) -> bool {
    bare_user(user).len() < user.len()
}

/// Returns the ID in a token. It is based on the instance ID if there is one, so that the endpoint
/// keeps its token when its address changes.
fn contact_id(instance: Option<&str>, uri: &str) -> String {
    format!("{:016x}", stable_hash(instance.unwrap_or(uri)))
}

/// Returns the last part of a binding's token.
#[must_use]
pub fn endpoint_id(binding: &Binding) -> String {
    contact_id(binding.instance.as_deref(), &binding.uri)
}

/// Returns the [`endpoint_id`] that a `Callee::instance` selects.
#[must_use]
pub fn selected_id(instance: &str) -> Option<&str> {
    instance.strip_prefix(BY_TOKEN)
}

/// Returns the escaped token for one Contact of `aor`.
#[must_use]
pub fn token(aor: &str, contact: &NameAddr<'_>) -> String {
    let name = aor.trim_start_matches("sip:");
    let (user, host) = name.rsplit_once('@').unwrap_or_default();
    let instance = contact
        .params
        .get("+sip.instance")
        .map(|param| param.text());
    let id = contact_id(instance.as_deref(), contact.uri.without_headers());

    let [user, host] = [user, host].map(|text| escape(text, b"-_.+"));
    format!("{user}~{host}~{id}")
}

/// Returns the Contact URI that a server gets for a token over the flow `out`.
#[must_use]
pub fn contact_uri(token: &str, out: &Flow) -> String {
    let mut uri = format!("sip:{token}@{}", out.advertise);
    if out.transport() != Transport::Udp {
        uri.extend([";transport=", out.transport().uri_name()]);
    }
    if token.len() <= REPEATED_MAX {
        uri.extend([";", TOKEN_PARAM, "=", token]);
    }
    uri
}

/// Returns the unescaped text of a Request-URI that may be a token. The parameter has precedence,
/// because a caller can choose the number in the user part.
#[must_use]
pub fn token_in(uri: &Uri<'_>) -> Option<String> {
    uri.param(TOKEN_PARAM).or(uri.user).map(unescape)
}

/// Returns the binding's URI with the number that a server has put in place of its token, if it
/// has done so.
#[must_use]
pub fn uri_with_number(request: &Message, binding: &Binding) -> Option<String> {
    let uri = request.uri().ok()?;
    let token = unescape(uri.param(TOKEN_PARAM)?);
    read_token(&token, "")?; // only checks that the parameter is a token
    let number = uri.user.filter(|user| unescape(user) != token)?;

    let (scheme, rest) = binding.uri.split_once(':')?;
    let host = rest.split_once('@').map_or(rest, |(_, host)| host);
    Some(format!("{scheme}:{number}@{host}"))
}

/// Returns whether the callee selects a single binding by its token.
#[must_use]
pub fn is_token(callee: Callee<'_>) -> bool {
    callee
        .instance
        .is_some_and(|instance| instance.starts_with(BY_TOKEN))
}

/// Returns the hashes by which a later binding of the same endpoint is recognised.
fn endpoint_hashes(binding: &Binding) -> impl Iterator<Item = u64> {
    push_hash(binding)
        .into_iter()
        .chain([flow_hash(&binding.flow)])
}

/// Returns a hash of the binding's push parameters, which stay the same when its address changes.
fn push_hash(binding: &Binding) -> Option<u64> {
    PushParams::of(&binding.uri).map(|push| stable_hash(&(push.provider, push.prid, push.param)))
}

/// Whether `binding` belongs to the same endpoint as the binding from which [`endpoint_hashes`]
/// produced `hash`.
fn is_same_endpoint(binding: &Binding, hash: u64) -> bool {
    binding.has_replaced(hash) || push_hash(binding) == Some(hash)
}

/// Returns whether the endpoint of `old` has since registered another of these bindings.
#[must_use]
pub fn is_superseded(old: &Binding, bindings: &[Binding]) -> bool {
    // All Contacts of one Call-ID share one list of previous flows. If two of them are on flows in
    // that list, each appears to have replaced the other. A binding is therefore newer only if its
    // own flow is not in the list, which `came_by` tests.
    let is_newer = |binding: &Binding| {
        binding.has_replaced(flow_hash(&old.flow)) && !old.came_by(&binding.flow)
    };
    bindings.iter().any(is_newer)
}

/// Returns the bindings that a pending request for `callee` goes to.
///
/// An endpoint without an instance ID gets a new token when it wakes up or reconnects from another
/// port, but the server has sent the request to the old token. `followed` belongs to the request
/// and is kept between calls. It collects hashes of the selected bindings, by which the endpoint's
/// new binding is recognised. A newer binding that already existed when the request arrived is
/// ignored, because the server sends a separate request to it.
pub fn follow(callee: Callee<'_>, bindings: &[Binding], followed: &mut Vec<u64>) -> Vec<Binding> {
    // Only a token is followed, and only through bindings that their endpoint has not replaced.
    // `means` tests whether the callee selects a binding directly.
    let is_current = |binding: &Binding| is_token(callee) && !is_superseded(binding, bindings);

    for binding in bindings {
        if !callee.means(binding) || !is_current(binding) {
            continue;
        }
        for hash in endpoint_hashes(binding) {
            if followed.len() < FOLLOWED_MAX && !followed.contains(&hash) {
                followed.push(hash);
            }
        }
    }

    let is_followed = |binding: &Binding| {
        is_current(binding) && followed.iter().any(|hash| is_same_endpoint(binding, *hash))
    };
    let is_selected = |binding: &&Binding| callee.means(binding) || is_followed(binding);
    bindings.iter().filter(is_selected).cloned().collect()
}

/// Returns the user and the `Callee::instance` that an unescaped token from `peer` refers to.
#[must_use]
pub fn read_token(token: &str, peer: &str) -> Option<(String, String)> {
    let (rest, id) = token.rsplit_once('~')?;
    let (user, host) = rest.rsplit_once('~')?;
    let is_id = id.len() == ID_LEN && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_id || host.contains('@') {
        return None;
    }

    Some((
        user_at(&format!("{user}@{host}"), peer),
        format!("{BY_TOKEN}{id}"),
    ))
}

/// Returns the `Callee::instance` that selects the binding of an endpoint that has left `flow`.
#[must_use]
pub fn moved_from(flow: &Flow) -> String {
    format!("{BY_FORMER_FLOW}{:x}", flow_hash(flow))
}

/// Returns whether `instance` selects the binding, or `None` if it is an instance ID.
pub(super) fn selects(instance: &str, binding: &Binding) -> Option<bool> {
    if let Some(id) = instance.strip_prefix(BY_TOKEN) {
        return Some(id == endpoint_id(binding));
    }

    let hash = u64::from_str_radix(instance.strip_prefix(BY_FORMER_FLOW)?, 16).ok()?;
    Some(binding.has_replaced(hash))
}
