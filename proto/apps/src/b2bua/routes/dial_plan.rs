//! A routing table that is ready for calls: indexed, with the names of its routes, and shared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use callring_app::{
    AppSelection, Choose, Message, Method, OutOfDialogRoute, PeerRules, PlacementHint, ProxyRoute,
    Reply, Source,
};
use callring_base::sort::DynSort as _;
use callring_sip::digest::relay::server_id;

use super::dry_run::{self, DryRun};
use super::index::RouteIndex;
use super::lookup::{Lookup, OptionTable};
use super::matching::MatchInput;
use super::{Peer, Routes, TestCall};
use crate::b2bua::router::{FarmOptions, Plan, RouteOptions, Router};
use crate::b2bua::template::with_sample_values;
use crate::media::commands::MediaProfile;

/// An immutable [`Routes`] with an index, so that the cost of a call does not grow with the number
/// of routes. It makes the same decisions as the table itself. Clones share the table.
///
/// The index is built from the text of the patterns, so it does not see the `ignore_whitespace`
/// option of a `RegexBuilder`. Use the flag `(?x)` instead.
#[derive(Clone, Debug, Default)]
pub struct DialPlan {
    table: Arc<Routes>,
    index: Arc<RouteIndex>,
    names: Arc<[Option<String>]>,
    /// Ordered by route.
    farms: Arc<[FarmOptions]>,
    options: Arc<OptionTable>,
    transferring_peers: Arc<BTreeSet<String>>,
    media_profiles: Arc<BTreeMap<String, MediaProfile>>,
}

impl DialPlan {
    /// Indexes a table.
    #[must_use]
    pub fn new(table: Routes) -> Self {
        Self {
            index: Arc::new(RouteIndex::new(&table)),
            table: Arc::new(table),
            names: Arc::default(),
            farms: Arc::default(),
            options: Arc::default(),
            transferring_peers: Arc::default(),
            media_profiles: Arc::default(),
        }
    }

    /// Sets the names of the routes, in the order of the table.
    #[must_use]
    pub fn with_names(mut self, names: &[Option<String>]) -> Self {
        self.names = names.into();
        self
    }

    /// Sets the options of the routes that have any. [`FarmOptions::route`] is a position in the
    /// table.
    #[must_use]
    pub fn with_farms(mut self, mut farms: Vec<FarmOptions>) -> Self {
        farms.dyn_sort_by_key(|one| one.route);
        self.farms = farms.into();
        self
    }

    /// Sets the options of the routes that have any, by their position in the table.
    #[must_use]
    pub fn with_route_options(mut self, options: BTreeMap<usize, RouteOptions>) -> Self {
        self.options = OptionTable::new(options, &self.table).into();
        self
    }

    /// Sets the peers whose REFERs and redirects are executed.
    #[must_use]
    pub fn with_transferring_peers(mut self, names: BTreeSet<String>) -> Self {
        self.transferring_peers = names.into();
        self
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
            (&invite, caller.source()),
            default_app,
            ours,
        ))
    }

    pub(super) fn name(&self, position: usize) -> Option<String> {
        self.names.get(position)?.clone()
    }

    pub(super) fn farm(&self, position: usize) -> Option<&FarmOptions> {
        let at = self.farms.binary_search_by_key(&position, |one| one.route);
        self.farms.get(at.ok()?)
    }

    pub(super) fn lookup(&self) -> Lookup<'_> {
        Lookup {
            table: &self.table,
            index: Some(&self.index),
            site: Some(&self.options),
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
        self.options.proxied.contains(method)
    }

    fn proxy_route(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Option<Result<ProxyRoute, u16>> {
        super::proxy::route(self, request, source)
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

    fn route_number(&self, number: &str, from: Option<&str>) -> Result<Plan, String> {
        let call = TestCall {
            uri: number.to_owned(),
            from: from.map(str::to_owned),
            ..TestCall::default()
        };
        let caller = call.caller(&self.table)?;
        let invite = call.invite(&self.table, &caller, "0.0.0.0")?;
        let mut input = MatchInput::new(&invite, None);
        input.is_of_application = true;
        let found = self.lookup().plan_of(&input, caller.source());
        Ok(found.map_err(|rejection| rejection.reason)?.1)
    }

    fn route_name(&self, invite: &Message, source: Source<'_>) -> Option<String> {
        let position = self.lookup().position(invite, source)?;
        self.name(position)
            .or_else(|| Some((position + 1).to_string()))
    }

    fn farm_options(&self, invite: &Message, source: Source<'_>) -> FarmOptions {
        let find = |_| self.farm(self.lookup().position(invite, source)?).cloned();
        self.farms.first().and_then(find).unwrap_or_default()
    }

    fn is_caller_unverified(&self, invite: &Message, source: Source<'_>) -> bool {
        let lookup = self.lookup();
        let has_option = |at| {
            lookup
                .options(at)
                .is_some_and(|one| one.server_authenticates)
        };
        self.options.has_open_route
            && source.user.is_none()
            && self.peer_from(source).is_none()
            && lookup.position(invite, source).is_some_and(has_option)
    }

    fn route_options(&self, invite: &Message, source: Source<'_>) -> RouteOptions {
        let find = |_| {
            self.options
                .by_route
                .get(&self.lookup().position(invite, source)?)
        };
        let options = self.options.by_route.first_key_value().and_then(find);
        options.cloned().unwrap_or_default()
    }

    fn is_pbx(&self, target: &str) -> bool {
        let proxies = self
            .options
            .by_route
            .iter()
            .filter(|(_, options)| options.is_proxy);
        proxies
            .filter_map(|(position, _)| self.table.routes.get(*position))
            .filter(|route| route.matches.methods.contains(&Method::Register))
            .flat_map(|route| &route.to)
            .any(|server| server_id(&with_sample_values(server)) == server_id(target))
    }

    fn media_profiles(&self) -> Option<&BTreeMap<String, MediaProfile>> {
        Some(&*self.media_profiles).filter(|profiles| !profiles.is_empty())
    }

    fn executes_transfers(&self, source: Source<'_>) -> bool {
        let names = &self.transferring_peers;
        !names.is_empty()
            && self
                .peer_from(source)
                .is_some_and(|one| names.contains(one))
    }

    fn executes_transfers_of_target(&self, target: &str) -> bool {
        let names = &self.transferring_peers;
        let is_listed = |peer: &Peer| names.contains(&peer.rules.name);
        !names.is_empty() && self.table.target_peer(target).is_some_and(is_listed)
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
        crate::b2bua::peers::is_server(&self.table.peers, routed, target)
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
