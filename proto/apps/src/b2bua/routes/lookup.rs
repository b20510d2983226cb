//! Finds the first route that matches a request, and derives the routing decision from it.

use std::collections::BTreeMap;

use callring_app::pbx_rules::Permit;
use callring_app::{
    AppSelection, Callee, Message, Method, OutOfDialogRoute, PlacementHint, Reply, Source,
};
use callring_sip::Uri;
use callring_sip::registrar::proxied;
use serde::{Deserialize, Serialize};

use super::index::RouteIndex;
use super::matching::{Groups, MatchInput};
use super::variables::Variables;
use super::{REGISTERED, Route, Routes};
use crate::b2bua::header_policy::{AddressField, HeaderPolicy};
use crate::b2bua::identity::{IdentityFilter, Party, Trust};
use crate::b2bua::placement::PlacementRule;
use crate::b2bua::router::{Plan, RouteOptions, Router as _};
use crate::b2bua::template::{self, AddressTemplate, Value};
use crate::b2bua::{balance, peers, route_webhook};

/// Why the routing table rejects a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouteRejection {
    /// The status code of the response.
    pub status: u16,
    /// The cause, for the operator.
    pub reason: String,
}

impl RouteRejection {
    fn new(status: u16, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { status, reason }
    }

    /// A template yields no valid address (RFC 3261 21.4.22).
    fn incomplete(key: &str, reason: &str) -> Self {
        Self::new(484, format!("`{key}` cannot be expanded: {reason}"))
    }
}

impl From<RouteRejection> for Reply {
    fn from(rejection: RouteRejection) -> Self {
        Self::new(rejection.status)
    }
}

impl Route {
    /// Returns whether the route constrains which member owns its calls.
    pub(super) fn has_placement(&self) -> bool {
        self.wish != PlacementRule::default()
    }

    /// Returns whether the route overrides the node's application or replication.
    pub(super) const fn has_selection(&self) -> bool {
        self.app.is_some() || self.early.is_some()
    }
}

/// The options of the routes that have any, and what they imply for the whole table.
#[derive(Debug, Default)]
pub(super) struct OptionTable {
    pub(super) by_route: BTreeMap<usize, RouteOptions>,
    /// Whether the servers of some route authenticate unknown sources.
    pub(super) has_open_route: bool,
    /// The methods that some route passes on.
    pub(super) proxied: Vec<Method>,
}

impl OptionTable {
    pub(super) fn new(by_route: BTreeMap<usize, RouteOptions>, table: &Routes) -> Self {
        let mut proxied = Vec::new();
        for (at, _) in by_route.iter().filter(|(_, one)| one.is_proxy) {
            for method in table
                .routes
                .get(*at)
                .iter()
                .flat_map(|one| &one.matches.methods)
            {
                if !proxied.contains(method) {
                    proxied.push(method.clone());
                }
            }
        }
        Self {
            has_open_route: by_route.values().any(|one| one.server_authenticates),
            by_route,
            proxied,
        }
    }
}

/// A routing table, with its index and its options if it has them.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'t> {
    pub(super) table: &'t Routes,
    pub(super) index: Option<&'t RouteIndex>,
    pub(super) site: Option<&'t OptionTable>,
}

impl<'t> Lookup<'t> {
    pub(super) fn options(self, position: usize) -> Option<&'t RouteOptions> {
        self.site?.by_route.get(&position)
    }

    /// Returns the first matching route, with its position and its captures.
    fn find<'m>(self, input: &'m MatchInput<'m>) -> Option<(usize, &'t Route, Groups<'m>)> {
        let test = |at: usize| {
            let is_open = || self.options(at).is_some_and(|one| one.server_authenticates);
            let route = self
                .table
                .routes
                .get(at)
                .filter(|_| !input.is_restricted || is_open())
                .filter(|route| !(input.is_of_application && route.to.is_empty()))?;
            Some((at, route, route.matches.test(input).ok()?))
        };
        match self.index {
            Some(index) => index.candidates(&input.uris).find_map(test),
            None => (0..self.table.routes.len()).find_map(test),
        }
    }

    /// Admits the sender, and prepares its request for matching.
    pub(super) fn admit<'m>(
        self,
        request: &'m Message,
        source: Source<'m>,
    ) -> Result<MatchInput<'m>, RouteRejection>
    where
        't: 'm,
    {
        let reason = "the caller is neither a peer nor an authenticated user";
        let peer = self.table.admit(source);
        if peer.is_err() && self.site.is_some_and(|site| site.has_open_route) {
            let mut input = MatchInput::new(request, None);
            input.is_restricted = true;
            if self.find(&input).is_some() {
                return Ok(input);
            }
        }
        let peer = peer.map_err(|status| RouteRejection::new(status, reason))?;
        let peer = peer.and_then(|_| self.table.caller(request, source));
        Ok(MatchInput::new(request, peer))
    }

    /// Returns the position of the route that matches a request.
    pub(super) fn position(self, request: &Message, source: Source<'_>) -> Option<usize> {
        let input = self.admit(request, source).ok()?;
        self.find(&input).map(|(at, ..)| at)
    }

    pub(super) fn placement(self, request: &Message, source: Source<'_>) -> PlacementHint<'t> {
        let scan = || self.table.routes.iter().any(Route::has_placement);
        if !self.index.map_or_else(scan, |index| index.has_placement) {
            return PlacementHint::default();
        }
        let input = MatchInput::new(request, self.table.caller(request, source));
        let hint = self
            .find(&input)
            .map(|(_, route, _)| route.wish.hint(request));
        hint.unwrap_or_default()
    }

    pub(super) fn application(
        self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<AppSelection, u16> {
        if self.table.admit(source).is_err() {
            self.admit(request, source)
                .map_err(|rejection| rejection.status)?;
        }
        let scan = || self.table.routes.iter().any(Route::has_selection);
        if !self.index.map_or_else(scan, |index| index.has_selection) {
            return Ok(AppSelection::default());
        }
        let position = self.position(request, source);
        let route = position.and_then(|at| self.table.routes.get(at));
        let (app, early) = route.map_or((None, None), |route| (route.app, route.early));
        Ok(AppSelection { app, early })
    }

    pub(super) fn message_route(
        self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<OutOfDialogRoute, u16> {
        let plan = self.plan(request, source);
        let plan = plan.map_err(|rejection| rejection.status)?;
        // Seed with the Call-ID, so that every member orders a MESSAGE's targets alike.
        let hash = |sum: u64, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        let targets = plan.ordered_targets(request.call_id().bytes().fold(7, hash));
        let from = Party::from_request(self.table, request, source);
        Ok(self.proxied(&Plan { targets, ..plan }, (request, source), from))
    }

    /// Returns the targets of a plan as they are sent, and the header fields that they get.
    pub(super) fn proxied(
        self,
        plan: &Plan,
        (request, source): (&Message, Source<'_>),
        from: Party,
    ) -> OutOfDialogRoute {
        let sent = |target: &String| peers::split(target).0.to_owned();
        // Any target may receive it, so apply the lowest trust level.
        let trusts = plan
            .targets
            .iter()
            .map(|to| Trust::of_target(self.table, to));
        let to = Party::new(trusts.min().unwrap_or_default());
        OutOfDialogRoute {
            targets: plan.targets.iter().map(sent).collect(),
            headers: IdentityFilter { from, to }.initial_headers(&plan.rules, request, source.user),
        }
    }

    pub(super) fn plan(
        self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<Plan, RouteRejection> {
        Ok(self.placed_plan(request, source)?.1)
    }

    /// Returns the position of the matching route, and its plan.
    pub(super) fn placed_plan(
        self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<(usize, Plan), RouteRejection> {
        self.plan_of(&self.admit(request, source)?, source)
    }

    /// Like [`Self::placed_plan`], for a request that is admitted.
    pub(super) fn plan_of(
        self,
        input: &MatchInput<'_>,
        source: Source<'_>,
    ) -> Result<(usize, Plan), RouteRejection> {
        let (request, no_route) = (input.request, || {
            RouteRejection::new(404, "no route matches")
        });
        let (at, route, groups) = self.find(input).ok_or_else(no_route)?;
        if let Some(options) = self.options(at).filter(|_| !input.is_of_application)
            && let Some(user) = Permit::denied_user(&options.permit, request, source.address)
        {
            let reason = format!("`permit` does not allow {user} from {}", source.address);
            return Err(RouteRejection::new(403, reason));
        }

        let variables = Variables {
            matches: &route.matches,
            groups,
            input,
            source,
        };
        // A PBX has a rule for a Request-URI without a user, such as Asterisk's extension `s`.
        let is_pbx = self
            .options(at)
            .is_some_and(|options| options.server_authenticates);
        let omits_user =
            is_pbx && matches!(variables.get("uri.user"), Value::Decoded(user) if user.is_empty());
        let targets = route.to.iter().map(|to| match omits_user {
            true => self.target(&to.replacen(":${uri.user}@", ":", 1), &variables),
            false => self.target(to, &variables),
        });
        let caller = (source.address, input.peer);
        let hook = route.ask.as_ref();
        let mut plan = Plan {
            targets: targets.collect::<Result<_, _>>()?,
            ring_timeout: route.ring_timeout,
            weights: route.weights.clone(),
            rules: expand_policy(&route.rules, &variables)?,
            redirects: route.redirects,
            ask: hook.map(|hook| route_webhook::task(&hook.url, hook.timeout, request, caller)),
        };
        if let Some(template) = self.options(at).and_then(|one| one.hash_on.as_deref()) {
            let domain = || request.to().map_or("", |to| to.uri.host.as_str());
            let key = match template {
                "" => Ok(domain().to_ascii_lowercase()),
                _ => template::value(template, &|name| variables.get(name)),
            };
            let key = key.map_err(|reason| RouteRejection::incomplete("hash_on", &reason))?;
            balance::order_by_hash(&mut plan, &key);
        }
        Ok((at, plan))
    }

    fn target(self, to: &str, variables: &Variables<'_>) -> Result<String, RouteRejection> {
        let expand = |to: &str| {
            let target = template::target(to, &|name| variables.get(name));
            target.map_err(|reason| RouteRejection::incomplete("to", &reason))
        };
        let request = variables.input.request;
        let Some(user) = to.strip_prefix(REGISTERED) else {
            // The Request-URI of a REGISTER has no user (RFC 3261 10.2).
            let registers = *request.method() == Method::Register;
            return match to
                .split_once(':')
                .zip(to.rsplit_once('@'))
                .filter(|_| registers)
            {
                Some(((scheme, _), (_, host))) => expand(&format!("{scheme}:{host}")),
                None => expand(to),
            };
        };
        if let Some(target) = self
            .token_target(variables.input)
            .filter(|_| user.is_empty())
        {
            return target;
        }
        let named = match user.strip_prefix(':') {
            Some(user) if user.contains('@') => expand(&format!("sip:{user}"))?,
            Some(user) => expand(&format!("sip:{user}@0.0.0.0"))?,
            None => request.request_uri().to_owned(),
        };
        self.registered_target(&named, request)
    }

    /// Returns the target of a request to a Contact that a server got from a proxied REGISTER.
    fn token_target(self, input: &MatchInput<'_>) -> Option<Result<String, RouteRejection>> {
        self.site
            .filter(|site| site.proxied.contains(&Method::Register))?;
        let token = proxied::token_in(&input.request.uri().ok()?)?;
        let (user, instance) = proxied::read_token(&token, input.peer.unwrap_or_default())?;
        let (user, instance) = (user.as_str(), Some(instance.as_str()));
        let target = input.peer.map(|_| Callee { user, instance }.to_string());
        let reason = "only the servers at which an endpoint has registered may use its Contact";
        Some(target.ok_or_else(|| RouteRejection::new(403, reason)))
    }

    /// Returns the target for the registered user in the URI `named`. Many UAs address the server
    /// by IP address, which selects the first domain.
    fn registered_target(self, named: &str, request: &Message) -> Result<String, RouteRejection> {
        let no_user = || RouteRejection::incomplete("to", &format!("{named} names no user"));
        let uri = Uri::parse(named).map_err(|_| no_user())?;
        let user = uri.user_text().filter(|user| !user.is_empty());
        let user = user.ok_or_else(no_user)?;
        let (domains, host) = (&self.table.domains, uri.host);
        let ours = |one: &&String| one.eq_ignore_ascii_case(host.as_str());
        let first = domains.first().filter(|_| host.ip().is_some());
        let domain = domains.iter().find(ours).or(first).ok_or_else(|| {
            RouteRejection::new(404, format!("{host} is not one of the registrar's domains"))
        })?;
        let user = &format!("{user}@{}", domain.to_ascii_lowercase());
        // RFC 5627 6.1: a GRUU selects one device, unless the route leads to another user.
        let is_same = |one: &Uri<'_>| one.user_text() == uri.user_text();
        let dialled = request.uri().ok().filter(is_same);
        let instance = dialled.and_then(|one| one.param("gr"));
        Ok(Callee { user, instance }.to_string())
    }
}

/// Expands the added header fields and the addresses of a route.
fn expand_policy(
    templates: &HeaderPolicy,
    variables: &Variables<'_>,
) -> Result<HeaderPolicy, RouteRejection> {
    let values = |name: &str| variables.get(name);
    let mut policy = templates.clone();
    for (_, value) in &mut policy.add {
        let expanded = template::value(value, &values);
        *value = expanded.map_err(|reason| RouteRejection::incomplete("headers.add", &reason))?;
    }
    // The other methods are proxied, so they keep their addresses (RFC 3261 16.6).
    if *variables.input.request.method() != Method::Invite {
        return Ok(policy);
    }
    for (key, field) in [
        ("from", AddressField::From),
        ("to_header", AddressField::To),
    ] {
        let Some(text) = templates.address(field) else {
            continue;
        };
        let incomplete = |reason: String| RouteRejection::incomplete(key, &reason);
        let address = AddressTemplate::parse(text).map_err(incomplete)?;
        policy.set_address(field, &address.expand(&values).map_err(incomplete)?);
        // RFC 3325 5: only a verified identity is asserted.
        if field == AddressField::From && !variables.matches.uses_caller_text(address.uri) {
            let uri = template::target(address.uri, &values).map_err(incomplete)?;
            policy.set_address(AddressField::AssertedIdentity, &format!("<{uri}>"));
        }
    }
    Ok(policy)
}
