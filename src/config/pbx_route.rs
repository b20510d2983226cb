//! Validates the keys of a `b2bua` route that passes the requests of phones to their PBX.
//!
//! Such a route makes callring a proxy in front of the PBX's servers. Phones register and subscribe
//! at the PBX through callring, and with `auth = "server"` the PBX authenticates them. `balance =
//! "hash"` sends the requests with the same key to the same server.

use std::collections::BTreeSet;

use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Peer, Route, Transfers, peers};
use callring_proto::app::Method;
use callring_runtime::config_reader::Validator;

use super::keys;
use super::keys::route::HASH;
use super::raw_route::RawRoute;
use super::routing::is_registered;

/// Sets the hashing, authentication and proxying in `route`. A route is proxied if its servers
/// authenticate the sender, or if it matches a method other than INVITE and MESSAGE.
pub(super) fn validate(check: &mut Validator, raw: &RawRoute, route: &mut Route, peers: &[Peer]) {
    route.hash_on = hash_key(check, raw, route);
    route.server_authenticates = keys::route::AUTH.value(check, raw);

    let methods = &route.matches.methods;
    let is_proxied = |method: &Method| !matches!(method, Method::Invite | Method::Message);
    route.is_proxy = route.server_authenticates || methods.iter().any(is_proxied);

    if route.is_proxy
        && let Some(url) = keys::route::URL.given(raw)
    {
        let text = "a webhook routes only the INVITE and MESSAGE requests of known senders; \
                    remove `url`, or move the other methods and `auth` to a route without it";
        check.error(url, text);
    }

    if let Some(auth) = keys::route::AUTH.given(raw)
        && route.server_authenticates
        && route.transfers == Transfers::Execute
    {
        let text = "with transfers = \"execute\", the server could not check where a phone \
                    transfers a call; remove `transfers`";
        check.error(auth, text);
    }

    if route.server_authenticates || methods.contains(&Method::Register) {
        check_servers(check, raw, peers);
    }
}

/// Warns of a route that matches REGISTER, in a table without a route to the phones.
pub(super) fn warn_of_unreachable_phones(check: &mut Validator, raw: &RawRoute) {
    if let Some(given) = raw
        .matches
        .methods
        .iter()
        .find(|method| method.value == "REGISTER")
    {
        let text = "the servers cannot reach the phones that register; add a route from their \
                    peer with to = [\"registered\"]";
        check.warn(given, text);
    }
}

/// Returns the template of the key for `balance = "hash"`. An empty template selects the default
/// key, and `None` means that the route does not hash.
fn hash_key(check: &mut Validator, raw: &RawRoute, route: &Route) -> Option<String> {
    let is_hashed = keys::route::BALANCE
        .given(raw)
        .is_some_and(|balance| balance.value == HASH);
    let Some(given) = keys::route::HASH_ON.given(raw) else {
        return is_hashed.then(String::new);
    };

    if !is_hashed {
        check.error(given, "`hash_on` needs balance = \"hash\"");
    } else if let Err(text) = route.matches.check_template(&given.value) {
        check.error(given, text);
    } else if !given.value.contains('$') {
        let text = "this is the same for every request; expected a variable such as \
                    \"${from.user}\", or a group such as \"$1\"";
        check.error(given, text);
    }
    Some(given.value.clone())
}

/// Checks that all targets are servers of the same peer. Only that peer may later call the phones
/// that register through this route.
fn check_servers(check: &mut Validator, raw: &RawRoute, peers: &[Peer]) {
    let mut names = BTreeSet::new();
    for target in keys::route::TO.given(raw) {
        if is_registered(&target.value) {
            let text = "a route with REGISTER or auth = \"server\" must lead to servers, not to \
                        registered users";
            check.error(target, text);
            continue;
        }

        let sample = with_sample_values(&target.value);
        let Some(peer) = peers::peer_for_target(peers, &sample) else {
            let text = "callring must know this server to accept its requests to the phones; add \
                        it to `address` of a [[peer]]";
            check.error(target, format!("{}: {text}", target.value));
            continue;
        };

        if keys::route::TO.given(raw).len() > 1 && peer.rules.options_interval.is_none() {
            let text = "the loss of this server is not noticed; set options_interval_s = 1 in its \
                        [[peer]]";
            check.warn(target, text);
        }

        let name = &peer.rules.name;
        if name.contains(['@', ';']) {
            let text = "the name of this server's [[peer]] must not contain `@` or `;`";
            check.error(target, text);
        } else if names.insert(name) && names.len() == 2 {
            // This is reported only once, for the first target of a second peer.
            let text = "all servers of this route must be in `address` of the same [[peer]]";
            check.error(target, text);
        }
    }
}
