//! Names the users and bindings of endpoints that register at a server behind callring (NAMES.md
//! N25).
//!
//! The server gets a Contact whose user part is a *token*: `USER~HOST~ID`. The token is no secret.
//! The name of the user's record includes the server's peer, so it leads only that peer to the
//! binding.

use super::Binding;
use super::bindings::flow_hash;
use super::request::stable_hash;
use crate::header::NameAddr;
use crate::uri::escape;
use callring_base::flow::Flow;

const PEER_PARAM: &str = ";pbx=";
/// The prefixes of the values of `Callee::instance` that select a binding by its token, and the
/// binding that has replaced a flow.
const BY_TOKEN: &str = "token:";
const BY_FORMER_FLOW: &str = "moved:";

/// Returns the user as which `aor` is registered at the servers of `peer`.
#[must_use]
pub fn user_at(aor: &str, peer: &str) -> String {
    format!("{}{PEER_PARAM}{peer}", aor.trim_start_matches("sip:"))
}

/// Returns `name@domain` of a user, without its peer.
#[must_use]
pub fn bare_user(user: &str) -> &str {
    let split = user.rsplit_once(PEER_PARAM);
    split
        .filter(|(_, peer)| !peer.contains('@'))
        .map_or(user, |(bare, _)| bare)
}

/// Returns whether this user is registered at a server.
#[must_use]
pub fn is_proxied(user: &str) -> bool {
    bare_user(user).len() < user.len()
}

/// An endpoint with an instance ID keeps its token when its address changes.
fn contact_id(instance: Option<&str>, uri: &str) -> String {
    format!("{:016x}", stable_hash(instance.unwrap_or(uri)))
}

/// Returns the escaped token for one Contact of `aor`.
#[must_use]
pub fn token(aor: &str, contact: &NameAddr<'_>) -> String {
    let name = aor.trim_start_matches("sip:");
    let (user, host) = name.rsplit_once('@').unwrap_or_default();
    let instance = contact.params.get("+sip.instance").map(|one| one.text());
    let id = contact_id(instance.as_deref(), contact.uri.without_headers());
    let [user, host] = [user, host].map(|text| escape(text, b"-_.+"));
    format!("{user}~{host}~{id}")
}

/// Returns the user and the `Callee::instance` that an unescaped token from `peer` refers to.
#[must_use]
pub fn read_token(token: &str, peer: &str) -> Option<(String, String)> {
    let (rest, id) = token.rsplit_once('~')?;
    let (user, host) = rest.rsplit_once('~')?;
    let is_id = id.len() == 16 && id.bytes().all(|one| one.is_ascii_hexdigit());
    let user = user_at(&format!("{user}@{host}"), peer);
    (is_id && !host.contains('@')).then(|| (user, format!("{BY_TOKEN}{id}")))
}

/// Returns the `Callee::instance` that selects the binding of an endpoint that has left `flow`.
#[must_use]
pub fn moved_from(flow: &Flow) -> String {
    format!("{BY_FORMER_FLOW}{:x}", flow_hash(flow))
}

/// Returns whether `instance` selects the binding, or `None` if it is an instance ID.
pub(super) fn selects(instance: &str, binding: &Binding) -> Option<bool> {
    if let Some(id) = instance.strip_prefix(BY_TOKEN) {
        return Some(id == contact_id(binding.instance.as_deref(), &binding.uri));
    }
    let hash = u64::from_str_radix(instance.strip_prefix(BY_FORMER_FLOW)?, 16).ok()?;
    Some(binding.has_replaced(hash))
}
