//! Narrows the routes that lead to a trunk, where they do not state whom and what they are for.
//!
//! A *trunk* is a peer to which callring presents credentials, or whose calls a route gives to an
//! application or to the registrar's users. Calls to it are taken to cost money.

use std::collections::HashSet;

use callring_apps::routing::peers::peer_for_target;
use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Peer, Route};
use callring_proto::app::Method;

use super::{is_b2bua, is_registered};
use crate::config::app::AppKind;
use crate::config::keys;
use crate::config::raw_peer::RawPeer;
use crate::config::raw_route::RawRoute;

/// `kind` is the node's default application.
pub(super) fn narrow_routes(
    raw_peers: &[RawPeer],
    peers: &[Peer],
    raw_routes: &[RawRoute],
    routes: &mut [Route],
    kind: AppKind,
) {
    let with_login = raw_peers
        .iter()
        .filter(|peer| keys::peer::LOGIN.given(peer).is_some());
    let with_login: HashSet<&str> = with_login
        .filter_map(|peer| Some(keys::peer::NAME.given(peer)?.value.as_str()))
        .collect();

    let mut trunks = with_login.clone();
    for (raw, route) in raw_routes.iter().zip(&*routes) {
        if !is_b2bua(route, kind) || route.targets.iter().any(|target| is_registered(target)) {
            trunks.extend(raw.matches.peer.as_ref().map(|peer| peer.value.as_str()));
        }
    }

    let peer_of = |target: &String| {
        let peer = peer_for_target(peers, &with_sample_values(target))?;
        Some(peer.rules.name.as_str())
    };
    for (raw, route) in raw_routes.iter().zip(routes) {
        // The servers of such a route check the rights of its senders themselves.
        if keys::route::AUTH
            .given(raw)
            .is_some_and(|auth| auth.value == "server")
        {
            continue;
        }

        // Otherwise anybody who can call through the trunk could dial any number at it.
        if raw.matches.peer.is_none() {
            let chosen_by_caller = route.targets.iter().filter(|target| target.contains('$'));
            route.matches.excluded_peers = chosen_by_caller
                .filter_map(peer_of)
                .filter(|peer| trunks.contains(peer))
                .map(str::to_owned)
                .collect();
        }

        // A MESSAGE is proxied, so it keeps the From that its sender has chosen, and its Via.
        let needs_own_identity = |target: &String| {
            let has_login = peer_of(target).is_some_and(|peer| with_login.contains(peer));
            has_login || (keys::route::FROM.given(raw).is_some() && !is_registered(target))
        };
        if raw.matches.methods.is_empty() && route.targets.iter().any(needs_own_identity) {
            route
                .matches
                .methods
                .retain(|method| *method != Method::Message);
        }
    }
}
