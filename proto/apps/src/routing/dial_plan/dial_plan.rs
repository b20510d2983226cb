//! A routing table that is ready for calls: indexed, with the names of its routes, and shared.
//!
//! Every decision that depends on a route goes through [`Lookup`], with the index. Those that
//! depend only on the peers are forwarded to the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use callring_app::{
    AppSelection, Choose, Message, Method, OutOfDialogRoute, PeerRules, PlacementHint, ProxyRoute,
    Reply, Source,
};
use callring_sip::digest::relay::server_id;

use super::dry_run::{self, DryRun};
use super::index::RouteIndex;
use super::lookup::Lookup;
use super::matching::{MatchInput, Origin};
use super::proxy::{self, ProxyDecision};
use super::route_entry::TableSettings;
use super::{Routes, TestCall};
use crate::media::commands::MediaProfile;
use crate::routing::peers;
use crate::routing::router::{Balance, FarmOptions, Plan, RouteOptions, Router};
use crate::routing::template::with_sample_values;
use crate::routing::transfer_rules::{PassedTransfers, TransferRules};

/// An immutable [`Routes`] with an index, so that the cost of a call does not grow with the number
/// of routes. It makes the same decisions as the table itself. Clones share the table.
///
/// The index is built from the text of the patterns, so it does not see the `ignore_whitespace`
/// option of a `RegexBuilder`. Use the flag `(?x)` instead.
#[derive(Clone, Debug, Default)]
pub struct DialPlan {
    table: Arc<Routes>,
    index: Arc<RouteIndex>,
    settings: Arc<TableSettings>,
    transfer_rules: Arc<TransferRules>,
    /// The peers that require RTP or SRTP in relayed calls, by name.
    media_profiles: Arc<BTreeMap<String, MediaProfile>>,
}

impl DialPlan {
    /// Indexes a table.
    #[must_use]
    pub fn new(table: Routes) -> Self {
        Self {
            index: Arc::new(RouteIndex::new(&table)),
            settings: Arc::new(TableSettings::new(table.routes.len())),
            transfer_rules: Arc::new(TransferRules {
                has_phones: !table.domains.is_empty(),
                ..TransferRules::default()
            }),
            table: Arc::new(table),
            media_profiles: Arc::default(),
        }
    }

    /// Sets the names of the routes, in the order of the table.
    #[must_use]
    pub fn with_names(mut self, names: &[Option<String>]) -> Self {
        Arc::make_mut(&mut self.settings).set_names(names);
        self
    }

    /// Sets the load balancing and redial options of the routes that have any.
    /// [`FarmOptions::route`] is a position in the table.
    #[must_use]
    pub fn with_farms(mut self, farms: Vec<FarmOptions>) -> Self {
        Arc::make_mut(&mut self.settings).set_farms(farms);
        self.classify_peers();
        self
    }

    /// Sets the [`RouteOptions`] of the routes that have any, by their position in the table.
    #[must_use]
    pub fn with_route_options(mut self, options: BTreeMap<usize, RouteOptions>) -> Self {
        Arc::make_mut(&mut self.settings).set_options(&self.table.routes, options);
        self.classify_peers();
        self
    }

    /// Sets the peers whose REFERs and redirects are executed.
    #[must_use]
    pub fn with_transferring_peers(mut self, names: BTreeSet<String>) -> Self {
        Arc::make_mut(&mut self.transfer_rules).executing = names;
        self
    }

    /// Sets the peers and routes whose REFERs and redirects are forwarded, also between a phone and
    /// a trunk.
    #[must_use]
    pub fn with_passed_transfers(mut self, passed: PassedTransfers) -> Self {
        Arc::make_mut(&mut self.transfer_rules).passed = passed;
        self
    }

    /// Derives from the routes' options which peers are servers, and which are balanced.
    fn classify_peers(&mut self) {
        let (mut own_servers, mut balanced) = (BTreeSet::new(), BTreeSet::new());
        for route in self.lookup().routes() {
            let has_own_servers = route.farm.redial
                || route.options.server_authenticates
                || route.proxied_methods().contains(&Method::Register);
            let is_balanced =
                route.farm.balance != Balance::Order || route.options.hash_on.is_some();
            if !has_own_servers && !is_balanced {
                continue;
            }

            let peer_of = |target: &String| {
                peers::peer_for_target(&self.table.peers, &with_sample_values(target))
            };
            for peer in route.targets.iter().filter_map(peer_of) {
                if has_own_servers {
                    own_servers.insert(peer.rules.name.clone());
                } else if peer.rules.register.is_none() {
                    balanced.insert(peer.rules.name.clone());
                }
            }
        }

        let rules = Arc::make_mut(&mut self.transfer_rules);
        rules.own_servers = own_servers;
        rules.balanced = balanced;
    }

    /// Sets the peers that require RTP or SRTP in relayed calls, by name.
    #[doc(hidden)]
    #[must_use]
    pub fn with_media_profiles(mut self, profiles: BTreeMap<String, MediaProfile>) -> Self {
        self.media_profiles = profiles.into();
        self
    }

    /// Routes a call without making it. `default_app` serves the calls whose route names no
    /// application, and `ours` is the `host[:port]` that the node advertises to the caller.
    ///
    /// # Errors
    /// If the description of the call is invalid, or names an unknown peer.
    pub fn dry_run(
        &self,
        call: &TestCall,
        default_app: &str,
        ours: &str,
    ) -> Result<DryRun, String> {
        let caller = call.caller(&self.table)?;
        let invite = call.invite(&self.table, &caller, ours)?;
        Ok(dry_run::run(
            self,
            &invite,
            caller.source(),
            default_app,
            ours,
        ))
    }

    pub(super) fn lookup(&self) -> Lookup<'_> {
        Lookup {
            table: &self.table,
            index: Some(&self.index),
            settings: &self.settings,
        }
    }
}

// A method that is not forwarded would silently get the trait's default.
#[deny(clippy::missing_trait_methods)]
impl Choose for DialPlan {
    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16> {
        self.lookup().application(request, source)
    }

    fn placing(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        self.lookup().placement(request, source)
    }

    fn pass(&self, request: &Message, source: Source<'_>) -> Result<OutOfDialogRoute, u16> {
        self.lookup().message_route(request, source)
    }

    fn proxies(&self, method: &Method) -> bool {
        self.settings.proxied_methods.contains(method)
    }

    fn proxy_route(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Option<Result<ProxyRoute, u16>> {
        match proxy::decide(self, request, source) {
            ProxyDecision::Forward(route) => Some(Ok(route)),
            ProxyDecision::Reject(status) => Some(Err(status)),
            ProxyDecision::NotProxied => None,
        }
    }

    fn is_unverified(&self, request: &Message, source: Source<'_>) -> bool {
        self.is_caller_unverified(request, source)
    }

    fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.table.peer(source)
    }

    fn accepts(&self, source: Source<'_>, tag: &str) -> bool {
        self.table.accepts(source, tag)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Router for DialPlan {
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        Ok(self.lookup().plan(invite, source)?)
    }

    fn route_number(&self, app: &str, number: &str, from: Option<&str>) -> Result<Plan, String> {
        // An application dials without an incoming request, so build an INVITE for the routes to
        // match.
        let call = TestCall {
            uri: number.to_owned(),
            from: from.map(str::to_owned),
            ..TestCall::default()
        };
        let caller = call.caller(&self.table)?;
        let invite = call.invite(&self.table, &caller, "0.0.0.0")?;

        let mut input = MatchInput::new(&invite, None);
        input.origin = Origin::Application(app);
        match self.lookup().plan_of(&input, caller.source()) {
            Ok(routed) => Ok(routed.plan),
            Err(rejection) => Err(rejection.reason),
        }
    }

    fn route_name(&self, invite: &Message, source: Source<'_>) -> Option<String> {
        Some(self.lookup().route(invite, source)?.name_or_number())
    }

    fn farm_options(&self, invite: &Message, source: Source<'_>) -> FarmOptions {
        if self.settings.has_farms
            && let Some(route) = self.lookup().route(invite, source)
        {
            return route.farm.clone();
        }
        FarmOptions::default()
    }

    fn is_caller_unverified(&self, invite: &Message, source: Source<'_>) -> bool {
        self.settings.has_authenticating_server
            && source.user.is_none()
            && self.peer_from(source).is_none()
            && self
                .lookup()
                .route(invite, source)
                .is_some_and(|route| route.options.server_authenticates)
    }

    fn route_options(&self, invite: &Message, source: Source<'_>) -> RouteOptions {
        if self.settings.has_options
            && let Some(route) = self.lookup().route(invite, source)
        {
            return route.options.clone();
        }
        RouteOptions::default()
    }

    fn is_pbx(&self, target: &str) -> bool {
        self.settings
            .pbx_targets
            .iter()
            .any(|server| server_id(&with_sample_values(server)) == server_id(target))
    }

    fn is_from_pbx(&self, source: Source<'_>) -> bool {
        let Some(peer) = self.peer_from(source) else {
            return false;
        };
        let mut servers = self.settings.pbx_targets.iter();
        servers.any(|server| self.peer_of(&with_sample_values(server)) == Some(peer))
    }

    fn media_profiles(&self) -> Option<&BTreeMap<String, MediaProfile>> {
        Some(&*self.media_profiles).filter(|profiles| !profiles.is_empty())
    }

    fn transfer_rules(&self) -> Option<&TransferRules> {
        Some(&self.transfer_rules)
    }

    fn passes_transfers(&self, invite: &Message, source: Source<'_>) -> bool {
        let routes = &self.transfer_rules.passed.routes;
        !routes.is_empty()
            && self
                .lookup()
                .route(invite, source)
                .is_some_and(|route| routes.contains(&route.position))
    }

    fn peer_of_callee(&self, target: &str) -> Option<&str> {
        let peer = self.table.target_peer(target)?;
        Some(&peer.rules.name)
    }

    fn may_call(&self, _: &str, address: SocketAddr) -> bool {
        self.peer_at(address.ip()).is_some() || self.index.target_addresses.contains(&address)
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.table.peers()
    }

    fn peer_at(&self, address: IpAddr) -> Option<&str> {
        self.table.peer_at(address)
    }

    fn is_server(&self, target: &str) -> bool {
        let routed = self.index.target_addresses.iter().copied();
        peers::is_server(&self.table.peers, routed, target)
    }

    fn user_at(&self, target: &str) -> Option<String> {
        self.table.user_at(target)
    }

    fn peer_from<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.table.peer_from(source)
    }

    fn caller<'a>(&'a self, request: &Message, source: Source<'a>) -> Option<&'a str> {
        self.table.caller(request, source)
    }

    fn trusts_caller(&self, request: &Message, source: Source<'_>) -> bool {
        self.table.trusts_caller(request, source)
    }

    fn trusts_target(&self, target: &str) -> bool {
        self.table.trusts_target(target)
    }

    fn peer_of(&self, target: &str) -> Option<&str> {
        self.table.peer_of(target)
    }
}
