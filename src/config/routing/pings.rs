//! Enables OPTIONS pings for the peers whose routes depend on noticing the loss of a server.

use std::collections::HashSet;
use std::time::Duration;

use callring_apps::routing::peers::peer_for_target;
use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Peer, Route};
use callring_proto::app::Method;

use crate::config::keys;
use crate::config::peer::ADDRESSES_MAX;
use crate::config::raw_peer::RawPeer;
use crate::config::raw_route::RawRoute;

const INTERVAL: Duration = Duration::from_secs(1);

/// Pings the servers that a route redials, and those of a PBX with a spare, unless their peer sets
/// `options_interval_s`.
pub(super) fn enable_where_needed(
    raw_peers: &[RawPeer],
    peers: &mut [Peer],
    raw_routes: &[RawRoute],
    routes: &[Route],
) {
    let needs_pings = |(raw, route): &(&RawRoute, &Route)| {
        let redials = keys::route::ON_LOST
            .given(raw)
            .is_some_and(|given| given.value == "redial");
        let is_pbx = route.matches.methods.contains(&Method::Register)
            || keys::route::AUTH
                .given(raw)
                .is_some_and(|given| given.value == "server");
        redials || (is_pbx && route.targets.len() > 1)
    };
    let names: HashSet<String> = std::iter::zip(raw_routes, routes)
        .filter(needs_pings)
        .flat_map(|(_, route)| &route.targets)
        .filter_map(|target| peer_for_target(peers, &with_sample_values(target)))
        .map(|peer| peer.rules.name.clone())
        .collect();

    for (raw, Peer { rules, .. }) in raw_peers.iter().zip(peers) {
        let has_address = !rules.addresses.is_empty() || rules.names.iter().any(|name| name.called);
        let fits = rules.addresses.len() + rules.names.len() <= ADDRESSES_MAX;
        if keys::peer::OPTIONS_INTERVAL_S.given(raw).is_none()
            && names.contains(&rules.name)
            && has_address
            && fits
        {
            rules.options_interval = Some(INTERVAL);
        }
    }
}
