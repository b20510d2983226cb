//! The dial plan: admits callers and routes requests by their content. The first matching route
//! applies (SIP.md S8).
//!
//! [`DialPlan`] implements two traits. The core consults [`Choose`] before a call exists, to admit
//! the request and select its application, and the applications consult [`Router`] for the targets.
//! This file has the decisions that depend only on the peers, and `lookup` those that need a route.

mod dry_run;
mod index;
mod literals;
mod lookup;
mod matching;
mod pattern_set;
mod proxy;
mod route;
mod summary;
mod test_call;
mod variables;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use callring_app::{
    AppSelection, Callee, Choose, Message, Method, OutOfDialogRoute, PeerRules, PlacementHint,
    ProxyRoute, Reply, Source,
};
use callring_sip::Uri;
use callring_sip::digest::relay::server_id;

pub use self::dry_run::{DryRun, DryRunTarget, RouteLabel, SkippedRoute};
use self::index::RouteIndex;
pub use self::lookup::RouteRejection;
pub use self::matching::Matches;
use self::matching::{MatchInput, Origin};
use self::proxy::ProxyDecision;
pub use self::route::{REGISTERED, Route, RouteWebhook, RoutingConfig};
use self::summary::TableSummary;
pub use self::test_call::TestCall;
use super::peers::{self, Peer};
use super::router::{ApplicationRoute, Plan, Router};
use super::transfer_rules::TransferRules;
use crate::media::commands::MediaProfile;

/// An immutable routing table with an index, so that the cost of a call does not grow with the
/// number of routes. Clones share the table.
///
/// The index is built from the text of the patterns, so it does not see the options of a
/// `RegexBuilder`. Use flags such as `(?i)` and `(?x)` instead.
#[derive(Clone, Debug, Default)]
pub struct DialPlan {
    config: Arc<RoutingConfig>,
    index: Arc<RouteIndex>,
    /// The index of only the emergency routes, if there are any.
    emergency_index: Option<Arc<RouteIndex>>,
    summary: Arc<TableSummary>,
}

impl DialPlan {
    /// Indexes a table.
    #[must_use]
    pub fn new(config: RoutingConfig) -> Self {
        let routes = &config.routes;
        let is_emergency = |route: &Route| route.is_emergency;
        let has_emergency_route = routes.iter().any(is_emergency);
        Self {
            index: Arc::new(RouteIndex::new(routes, |_| true)),
            emergency_index: has_emergency_route
                .then(|| Arc::new(RouteIndex::new(routes, is_emergency))),
            summary: Arc::new(TableSummary::new(&config)),
            config: Arc::new(config),
        }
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
        let caller = call.caller(&self.config)?;
        let invite = call.invite(&self.config, &caller, ours)?;
        Ok(dry_run::run(
            self,
            &invite,
            caller.source(),
            default_app,
            ours,
        ))
    }

    /// Returns the name of the peer that `source` is. Returns `None` if it is no peer, but is an
    /// authenticated user or the table is `open`. Other sources get 401 if challenges are enabled,
    /// and 403 if not.
    fn admit_source<'a>(&'a self, source: Source<'a>) -> Result<Option<&'a str>, u16> {
        match self.peer_from(source) {
            None if self.config.open || source.user.is_some() => Ok(None),
            None if self.config.challenges_unknown => Err(401),
            None => Err(403),
            peer => Ok(peer),
        }
    }

    /// Returns the peer of a target, which may be a registered user.
    fn target_peer(&self, target: &str) -> Option<&Peer> {
        match Callee::of(target) {
            Some(callee) => peers::peer_for_user(&self.config.peers, callee.user),
            None => peers::peer_for_target(&self.config.peers, target),
        }
    }
}

// A method that is left out would silently get the trait's default.
#[deny(clippy::missing_trait_methods)]
impl Choose for DialPlan {
    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16> {
        self.application(request, source)
    }

    fn placement_hint(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        self.placement(request, source)
    }

    fn route_message(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<OutOfDialogRoute, u16> {
        self.message_route(request, source)
    }

    fn proxies(&self, method: &Method) -> bool {
        self.summary.proxied_methods.contains(method)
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

    fn has_emergency_routes(&self) -> bool {
        self.emergency_index.is_some()
    }

    fn may_be_emergency(&self, invite: &Message, source: Source<'_>) -> bool {
        self.matches_emergency_route(invite, source)
    }

    fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.peer_from(source)
    }

    fn accepts(&self, source: Source<'_>, tag: &str) -> bool {
        let name = self.peer_from(source);
        let is_own = |peer: &&Peer| Some(peer.rules.name.as_str()) == name;
        self.config
            .peers
            .iter()
            .filter(is_own)
            .flat_map(|peer| &peer.accept)
            .any(|accepted| accepted.eq_ignore_ascii_case(tag))
    }
}

#[deny(clippy::missing_trait_methods)]
impl Router for DialPlan {
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        Ok(self.plan(invite, source)?)
    }

    fn route_number(&self, app: &str, number: &str, from: Option<&str>) -> Result<Plan, String> {
        // An application dials without an incoming request, so build an INVITE for the routes to
        // match.
        let call = TestCall {
            uri: number.to_owned(),
            from: from.map(str::to_owned),
            ..TestCall::default()
        };
        let caller = call.caller(&self.config)?;
        let invite = call.invite(&self.config, &caller, "0.0.0.0")?;

        let mut input = MatchInput::new(&invite, None);
        input.origin = Origin::Application(app);
        match self.plan_of(&input, caller.source()) {
            Ok(routed) => Ok(routed.plan),
            Err(rejection) => Err(rejection.reason),
        }
    }

    fn application_route(&self, invite: &Message, source: Source<'_>) -> Option<ApplicationRoute> {
        self.route_to_application(invite, source)
    }

    fn route_name(&self, invite: &Message, source: Source<'_>) -> Option<String> {
        let found = self.matching_route(invite, source)?;
        Some(found.route.name_or_number(found.position))
    }

    fn is_caller_unverified(&self, invite: &Message, source: Source<'_>) -> bool {
        self.summary.has_authenticating_server
            && source.user.is_none()
            && self.peer_from(source).is_none()
            && self
                .matching_route(invite, source)
                .is_some_and(|found| found.route.server_authenticates)
    }

    fn is_pbx(&self, target: &str) -> bool {
        self.summary
            .pbx_targets
            .iter()
            .any(|server| server_id(server) == server_id(target))
    }

    fn is_from_pbx(&self, source: Source<'_>) -> bool {
        let Some(peer) = self.peer_from(source) else {
            return false;
        };
        let mut servers = self.summary.pbx_targets.iter();
        servers.any(|server| self.peer_of(server) == Some(peer))
    }

    fn media_profiles(&self) -> Option<&BTreeMap<String, MediaProfile>> {
        Some(&self.summary.media_profiles).filter(|profiles| !profiles.is_empty())
    }

    fn transfer_rules(&self) -> Option<&TransferRules> {
        Some(&self.summary.transfer_rules)
    }

    fn peer_of_callee(&self, target: &str) -> Option<&str> {
        let peer = self.target_peer(target)?;
        Some(&peer.rules.name)
    }

    /// Allows redirects only to peers and to the targets of routes.
    fn may_call(&self, _: &str, address: SocketAddr) -> bool {
        self.peer_at(address.ip()).is_some() || self.summary.target_addresses.contains(&address)
    }

    fn is_server(&self, target: &str) -> bool {
        let routed = self.summary.target_addresses.iter().copied();
        peers::is_server(&self.config.peers, routed, target)
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.config
            .peers
            .iter()
            .map(|peer| peer.rules.clone())
            .collect()
    }

    fn user_at(&self, target: &str) -> Option<String> {
        let uri = Uri::parse(target).ok().filter(|uri| uri.port.is_none())?;
        let host = uri.host.as_str().to_ascii_lowercase();
        if !self
            .config
            .domains
            .iter()
            .any(|domain| domain.eq_ignore_ascii_case(&host))
        {
            return None;
        }

        Some(format!("{}@{host}", uri.user_text()?))
    }

    fn peer_at(&self, address: IpAddr) -> Option<&str> {
        let address = address.to_canonical();
        let found = self.config.peers.iter().find(|peer| peer.is_at(address));
        found.map(|peer| peer.rules.name.as_str())
    }

    /// The source must meet all of a peer's criteria. The most specific peer wins.
    fn peer_from<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        let fitting = self.config.peers.iter().filter(|peer| peer.matches(source));
        // Among equally specific peers, the first wins.
        let found = fitting.rev().max_by_key(|peer| peer.specificity());
        found.map(|peer| peer.rules.name.as_str())
    }

    fn trusts_caller(&self, request: &Message, source: Source<'_>) -> bool {
        let mut trusted = self
            .config
            .peers
            .iter()
            .filter(|peer| peer.trusted)
            .peekable();
        if trusted.peek().is_none() {
            return false; // Most tables have none, and need not identify the caller.
        }

        let name = self.caller(request, source);
        trusted.any(|peer| Some(peer.rules.name.as_str()) == name)
    }

    fn trusts_target(&self, target: &str) -> bool {
        self.target_peer(target).is_some_and(|peer| peer.trusted)
    }

    fn peer_of(&self, target: &str) -> Option<&str> {
        peers::peer_for_target(&self.config.peers, target).map(|peer| peer.rules.name.as_str())
    }

    fn caller<'a>(&'a self, request: &Message, source: Source<'a>) -> Option<&'a str> {
        let name = self.peer_from(source)?;
        let first = self
            .config
            .peers
            .iter()
            .find(|peer| peer.rules.name == name)?;
        let peer = peers::peer_for_request(&self.config.peers, first, request, source);
        Some(&peer.unwrap_or(first).rules.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source must meet all of a peer's criteria, and the most specific peer wins.
    #[test]
    fn source_must_meet_all_peer_criteria() {
        let peer = |name: &str, sources: &[&str], tls_names: &[&str], user: &str| Peer {
            rules: PeerRules {
                name: name.to_owned(),
                ..PeerRules::default()
            },
            sources: sources.iter().map(|net| net.parse().unwrap()).collect(),
            tls_names: tls_names.iter().map(|name| (*name).to_owned()).collect(),
            user: Some(user.to_owned()).filter(|user| !matches!(user.as_str(), "" | "*")),
            registered: user == "*",
            ..Peer::default()
        };
        let dial_plan = DialPlan::new(RoutingConfig {
            peers: vec![
                peer("office", &["192.0.2.0/24"], &[], ""),
                peer("teams", &["198.51.100.0/24"], &["*.hub.example"], ""),
                peer("anywhere", &[], &["trunk.example"], ""),
                peer("phones", &[], &[], "*"),
                peer("trunk", &[], &[], "trunk@a.example"),
                peer("abroad", &["203.0.113.0/24"], &[], "boss@a.example"),
            ],
            challenges_unknown: true,
            ..RoutingConfig::default()
        });
        for (address, name, user, expected) in [
            ("192.0.2.7", "", "", Ok(Some("office"))),
            ("198.51.100.7", "sip.hub.example", "", Ok(Some("teams"))),
            ("198.51.100.7", "", "", Err(401)),
            ("198.51.100.7", "hub.example", "", Err(401)),
            ("198.51.100.7", "a.sip.hub.example", "", Err(401)),
            ("203.0.113.7", "sip.hub.example", "", Err(401)),
            ("203.0.113.7", "Trunk.example", "", Ok(Some("anywhere"))),
            ("192.0.2.7", "trunk.example", "", Ok(Some("anywhere"))),
            ("198.51.100.7", "", "a@a.example", Ok(Some("phones"))),
            ("198.51.100.7", "", "trunk@a.example", Ok(Some("trunk"))),
            ("198.51.100.7", "", "trunk@b.example", Ok(Some("phones"))),
            ("203.0.113.7", "", "boss@a.example", Ok(Some("abroad"))),
            ("203.0.113.7", "", "boss@b.example", Ok(Some("phones"))),
            ("198.51.100.7", "", "boss@a.example", Ok(Some("phones"))),
        ] {
            let names = [name.to_owned()];
            let source = Source {
                address: address.parse().expect("an address"),
                peer: None,
                names: &names,
                is_web_page: false,
                user: Some(user).filter(|user| !user.is_empty()),
            };
            assert_eq!(
                dial_plan.admit_source(source),
                expected,
                "{address} {name} {user}"
            );
        }
    }
}
