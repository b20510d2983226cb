//! What a table's routes and peers imply as a whole. It is computed once, so that no request needs
//! a scan of all routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_app::{AppSelection, Method};
use callring_sip::dialog::next_hop_of;

use super::route::{Route, RoutingConfig};
use crate::media::commands::MediaProfile;
use crate::routing::template::with_sample_values;
use crate::routing::{Balance, Peer, PlacementRule, TransferRules, Transfers, peers};

#[derive(Debug, Default)]
pub(super) struct TableSummary {
    /// Whether any route constrains the owner of its calls. If not, that lookup is skipped.
    pub(super) has_placement: bool,
    /// Whether any route overrides the application or the replication. If not, that lookup is
    /// skipped.
    pub(super) has_selection: bool,
    /// Whether any route has [`Route::server_authenticates`]. If not, a request from an unknown
    /// source is rejected without a lookup.
    pub(super) has_authenticating_server: bool,
    /// The socket addresses that the routes' targets name.
    pub(super) target_addresses: BTreeSet<SocketAddr>,
    /// The union of the routes' [`Route::proxied_methods`].
    pub(super) proxied_methods: Vec<Method>,
    /// The targets of the routes that proxy REGISTER, with sample values in their placeholders.
    /// Such a target counts as a PBX.
    pub(super) pbx_targets: Vec<String>,
    /// The peers that require RTP or SRTP in relayed calls, by name.
    pub(super) media_profiles: BTreeMap<String, MediaProfile>,
    pub(super) transfer_rules: TransferRules,
}

impl TableSummary {
    pub(super) fn new(config: &RoutingConfig) -> Self {
        let routes = || config.routes.iter();

        let mut proxied_methods = Vec::new();
        for method in routes().flat_map(Route::proxied_methods) {
            if !proxied_methods.contains(method) {
                proxied_methods.push(method.clone());
            }
        }

        let profile_of = |peer: &Peer| Some((peer.rules.name.clone(), peer.media_profile?));
        Self {
            has_placement: routes().any(|route| route.placement != PlacementRule::default()),
            has_selection: routes().any(|route| route.selection() != AppSelection::default()),
            has_authenticating_server: routes().any(|route| route.server_authenticates),
            target_addresses: routes()
                .flat_map(|route| &route.targets)
                .filter_map(|target| next_hop_of(target, &[]).address())
                .collect(),
            proxied_methods,
            pbx_targets: routes()
                .filter(|route| proxies_register(route))
                .flat_map(|route| &route.targets)
                .map(|target| with_sample_values(target))
                .collect(),
            media_profiles: config.peers.iter().filter_map(profile_of).collect(),
            transfer_rules: transfer_rules(config),
        }
    }
}

fn proxies_register(route: &Route) -> bool {
    route.proxied_methods().contains(&Method::Register)
}

/// Collects the peers' `transfers`, and derives from the routes which peers are servers and which
/// are balanced.
fn transfer_rules(config: &RoutingConfig) -> TransferRules {
    let peers_with = |transfers: Transfers| {
        let peers = config
            .peers
            .iter()
            .filter(|peer| peer.transfers == transfers);
        peers.map(|peer| peer.rules.name.clone()).collect()
    };
    let mut rules = TransferRules {
        has_phones: !config.domains.is_empty(),
        executing: peers_with(Transfers::Execute),
        passing: peers_with(Transfers::Pass),
        ..TransferRules::default()
    };

    for route in &config.routes {
        let has_own_servers =
            route.redials || route.server_authenticates || proxies_register(route);
        let is_balanced = route.balance != Balance::Order || route.hash_on.is_some();
        if !has_own_servers && !is_balanced {
            continue;
        }

        let peer_of =
            |target: &String| peers::peer_for_target(&config.peers, &with_sample_values(target));
        for peer in route.targets.iter().filter_map(peer_of) {
            if has_own_servers {
                rules.own_servers.insert(peer.rules.name.clone());
            } else if peer.rules.register.is_none() {
                rules.balanced.insert(peer.rules.name.clone());
            }
        }
    }

    rules
}
