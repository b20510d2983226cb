//! Finds the first route that matches a request, and derives the routing decision from it.
//!
//! A lookup has three steps. It admits the sender, as a peer, a user, or an unknown source that a
//! route's servers will authenticate. It tests the candidate routes in the order of the table. It
//! then expands the templates of the first match into a [`Plan`]. Nothing is cached between the
//! lookups for one request, so each repeats the steps that it needs.

use callring_app::pbx_rules::Permit;
use callring_app::{
    AppSelection, Callee, Message, Method, OutOfDialogRoute, PlacementHint, Reply, Source,
};
use callring_sip::Uri;
use callring_sip::registrar::proxied;
use serde::{Deserialize, Serialize};

use super::DialPlan;
use super::matching::{Groups, MatchInput, Origin};
use super::route::{REGISTERED, Route};
use super::variables::Variables;
use crate::routing::dialog_id::DialogRef;
use crate::routing::header_policy::{AddressField, HeaderPolicy};
use crate::routing::identity::{IdentityFilter, Party, Trust};
use crate::routing::router::{ApplicationRoute, Plan, Router as _};
use crate::routing::template::{self, AddressTemplate, Value};
use crate::routing::{B2BUA_APP, balance, peers, route_webhook};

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

/// The decision for a request, and the route that it is derived from.
pub(super) struct RoutedPlan<'t> {
    pub(super) route: &'t Route,
    pub(super) plan: Plan,
}

/// The device that a Contact from a proxied REGISTER stands for. A PBX sends its requests for the
/// device to that Contact, whose token encodes these values.
struct ProxiedContact {
    user: String,
    /// Selects the device among the user's bindings. See [`Callee::instance`].
    instance: String,
}

impl ProxiedContact {
    /// Returns the target that rings the device, if the request has come from a peer.
    fn target(&self, input: &MatchInput<'_>) -> Result<String, RouteRejection> {
        if input.peer.is_none() {
            let reason = "only the servers at which an endpoint has registered may use its Contact";
            return Err(RouteRejection::new(403, reason));
        }

        let callee = Callee {
            user: &self.user,
            instance: Some(&self.instance),
        };
        Ok(callee.to_string())
    }
}

/// The route that matches a request.
#[derive(Clone, Copy)]
pub(super) struct MatchedRoute<'t> {
    /// The position in the table, counted from 0.
    pub(super) position: usize,
    pub(super) route: &'t Route,
}

impl DialPlan {
    /// Returns the first matching route, with its captures.
    fn find<'m>(&self, input: &'m MatchInput<'m>) -> Option<(MatchedRoute<'_>, Groups<'m>)> {
        self.index.candidates(input).find_map(|position| {
            let route = self.config.routes.get(position)?;
            let is_eligible = match input.origin {
                Origin::Admitted => true,
                Origin::Unverified => route.server_authenticates,
                Origin::Application(_) => !route.targets.is_empty(),
            };
            if !is_eligible {
                return None;
            }

            let groups = route.matches.test(input).ok()?;
            Some((MatchedRoute { position, route }, groups))
        })
    }

    /// Admits the sender, and prepares its request for matching.
    pub(super) fn admit<'m>(
        &'m self,
        request: &'m Message,
        source: Source<'m>,
    ) -> Result<MatchInput<'m>, RouteRejection> {
        match self.admit_source(source) {
            // The request may select another of several peers at one address.
            Ok(Some(_)) => Ok(MatchInput::new(request, self.caller(request, source))),
            // The sender is no peer, but it has authenticated or the table is open.
            Ok(None) => Ok(MatchInput::new(request, None)),
            Err(status) => self.admit_unverified(request).ok_or_else(|| {
                let reason = "the caller is neither a peer nor an authenticated user";
                RouteRejection::new(status, reason)
            }),
        }
    }

    /// Admits the request of an unknown source if it matches a route whose servers authenticate it.
    fn admit_unverified<'m>(&self, request: &'m Message) -> Option<MatchInput<'m>> {
        if !self.summary.has_authenticating_server {
            return None;
        }

        let mut input = MatchInput::new(request, None);
        input.origin = Origin::Unverified;
        self.find(&input)?;
        Some(input)
    }

    /// Returns the route that matches a request, if its sender is admitted.
    pub(super) fn matching_route(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Option<MatchedRoute<'_>> {
        let input = self.admit(request, source).ok()?;
        self.find(&input).map(|(found, _)| found)
    }

    /// Returns whether an emergency route matches, even if an earlier route does too.
    /// See [`callring_app::Choose::may_be_emergency`].
    pub(super) fn matches_emergency_route(&self, invite: &Message, source: Source<'_>) -> bool {
        let Some(index) = &self.emergency_index else {
            return false;
        };

        let input = MatchInput::new(invite, self.caller(invite, source));
        index
            .candidates(&input)
            .filter_map(|position| self.config.routes.get(position))
            .any(|route| route.matches.test(&input).is_ok())
    }

    /// Returns the placement constraint of the matching route.
    /// See [`callring_app::Choose::placement_hint`].
    pub(super) fn placement(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        if !self.summary.has_placement {
            return PlacementHint::default();
        }

        let input = MatchInput::new(request, self.caller(request, source));
        match self.find(&input) {
            Some((found, _)) => found.route.placement.hint(request),
            None => PlacementHint::default(),
        }
    }

    /// Admits the sender, and returns the application and replication mode of the matching route.
    /// See [`callring_app::Choose::choose`].
    pub(super) fn application(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<AppSelection, u16> {
        // Test the source alone first. A `MatchInput` is then prepared only for a sender that is
        // not admitted by its source.
        if self.admit_source(source).is_err() {
            self.admit(request, source)
                .map_err(|rejection| rejection.status)?;
        }

        // Only the B2BUA can pick a call up, whichever number the phone has dialled for that.
        let is_pickup = source.user.is_some()
            && *request.method() == Method::Invite
            && DialogRef::named_by(request).is_some_and(|dialog| dialog.is_early_only());
        if is_pickup && self.route_to_application(request, source).is_some() {
            return Ok(AppSelection {
                app: Some(B2BUA_APP),
                early: None,
            });
        }

        if !self.summary.has_selection {
            return Ok(AppSelection::default());
        }

        let found = self.matching_route(request, source);
        Ok(found
            .map(|found| found.route.selection())
            .unwrap_or_default())
    }

    /// Returns the application that serves a request, unless its route has targets or a webhook.
    pub(super) fn route_to_application(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Option<ApplicationRoute> {
        let input = self.admit(request, source).ok()?;
        let Some((MatchedRoute { route, .. }, _)) = self.find(&input) else {
            return self.config.serves_unrouted.then_some(ApplicationRoute {
                name: None,
                is_catch_all: true,
            });
        };

        let has_application = route.app.is_some() || self.config.serves_unrouted;
        let has_targets = !route.targets.is_empty() || route.webhook.is_some();
        (has_application && !has_targets).then_some(ApplicationRoute {
            name: route.app,
            is_catch_all: route.matches.uri.is_none() && route.matches.to.is_none(),
        })
    }

    /// Routes a MESSAGE outside a dialog. See [`callring_app::Choose::route_message`].
    pub(super) fn message_route(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<OutOfDialogRoute, u16> {
        let plan = self.plan(request, source);
        let plan = plan.map_err(|rejection| rejection.status)?;

        // Seed with the Call-ID, so that every member orders a MESSAGE's targets alike.
        let hash = |sum: u64, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        let targets = plan.ordered_targets(request.call_id().bytes().fold(7, hash));

        let from = Party::from_request(self, request, source);
        Ok(self.proxied(&Plan { targets, ..plan }, request, source, from))
    }

    /// Converts a plan for a request that is proxied: returns its targets without their `;peer=`
    /// suffix, and the header fields that they get. `from` is the request's sender.
    pub(super) fn proxied(
        &self,
        plan: &Plan,
        request: &Message,
        source: Source<'_>,
        from: Party,
    ) -> OutOfDialogRoute {
        // Any of the targets may receive the request, so apply the lowest of their trust levels.
        let trusts = plan.targets.iter().map(|to| Trust::of_target(self, to));
        let to = Party::new(trusts.min().unwrap_or_default());

        OutOfDialogRoute {
            targets: plan
                .targets
                .iter()
                .map(|target| {
                    let (uri, _) = peers::split(target);
                    uri.to_owned()
                })
                .collect(),
            headers: IdentityFilter { from, to }.initial_headers(
                &plan.header_policy,
                request,
                source.user,
            ),
        }
    }

    /// Like [`Self::routed_plan`], but returns only the plan.
    pub(super) fn plan(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<Plan, RouteRejection> {
        Ok(self.routed_plan(request, source)?.plan)
    }

    /// Admits the sender, and returns the matching route and its plan.
    pub(super) fn routed_plan(
        &self,
        request: &Message,
        source: Source<'_>,
    ) -> Result<RoutedPlan<'_>, RouteRejection> {
        self.plan_of(&self.admit(request, source)?, source)
    }

    /// Like [`Self::routed_plan`], but skips admission, which has already produced `input`.
    pub(super) fn plan_of(
        &self,
        input: &MatchInput<'_>,
        source: Source<'_>,
    ) -> Result<RoutedPlan<'_>, RouteRejection> {
        let request = input.request;
        let Some((MatchedRoute { position, route }, groups)) = self.find(input) else {
            return Err(RouteRejection::new(404, "no route matches"));
        };
        // `permit` restricts the source address, which a call dialled by an application lacks.
        if !matches!(input.origin, Origin::Application(_))
            && let Some(user) = Permit::denied_user(&route.permit, request, source.address)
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
        let mut plan = Plan {
            max_duration: None,
            targets: self.targets(route, &variables)?,
            ring_timeout: route.ring_timeout,
            is_emergency: route.is_emergency,
            weights: route.weights.clone(),
            balance: route.balance,
            round_robin_counter: position,
            failover: route.failover.clone(),
            rings_again: route.rings_again,
            redials: route.redials,
            hold: route.hold.clone(),
            header_policy: expand_policy(&route.header_policy, &variables)?,
            redirects: route.redirects,
            transfers: route.transfers,
            early_media: route.early_media,
            webhook: route.webhook.as_ref().map(|webhook| {
                route_webhook::task(
                    &webhook.url,
                    webhook.timeout,
                    request,
                    source.address,
                    input.peer,
                )
            }),
        };

        if let Some(template) = &route.hash_on {
            balance::order_by_hash(&mut plan, &hash_key(template, &variables)?);
        }

        Ok(RoutedPlan { route, plan })
    }

    /// Expands the target templates of a route.
    fn targets(
        &self,
        route: &Route,
        variables: &Variables<'_>,
    ) -> Result<Vec<String>, RouteRejection> {
        // If the Request-URI has no user, `sip:${uri.user}@HOST` would expand to an invalid URI. A
        // PBX has a rule for such calls, such as Asterisk's extension `s`, so on a route to a PBX
        // the target becomes `sip:HOST`.
        let omits_user = route.server_authenticates
            && matches!(variables.get("uri.user"), Value::Decoded(user) if user.is_empty());

        route
            .targets
            .iter()
            .map(|to| {
                if omits_user {
                    self.target(&to.replacen(":${uri.user}@", ":", 1), variables)
                } else {
                    self.target(to, variables)
                }
            })
            .collect()
    }

    /// Expands the template `to` to a Request-URI or a registered user.
    fn target(&self, to: &str, variables: &Variables<'_>) -> Result<String, RouteRejection> {
        let expand = |to: &str| {
            let target = template::expand_target(to, &|name| variables.get(name));
            target.map_err(|reason| RouteRejection::incomplete("to", &reason))
        };
        let request = variables.input.request;

        let Some(user) = to.strip_prefix(REGISTERED) else {
            // The Request-URI of a REGISTER has no user (RFC 3261 10.2).
            if *request.method() == Method::Register
                && let Some((scheme, _)) = to.split_once(':')
                && let Some((_, host)) = to.rsplit_once('@')
            {
                return expand(&format!("{scheme}:{host}"));
            }
            return expand(to);
        };

        if user.is_empty()
            && let Some(contact) = self.proxied_contact(variables.input)
        {
            return contact.target(variables.input);
        }

        // `registered:USER` names the user, and `registered` takes it from the Request-URI. An IP
        // address as the host selects the first domain.
        let named = match user.strip_prefix(':') {
            Some(user) if user.contains('@') => expand(&format!("sip:{user}"))?,
            Some(user) => expand(&format!("sip:{user}@0.0.0.0"))?,
            None => request.request_uri().to_owned(),
        };
        self.registered_target(&named, request)
    }

    /// Decodes the token in the Request-URI, if it has one and some route proxies REGISTER.
    fn proxied_contact(&self, input: &MatchInput<'_>) -> Option<ProxiedContact> {
        if !self.summary.proxied_methods.contains(&Method::Register) {
            return None;
        }

        let token = proxied::token_in(&input.request.uri().ok()?)?;
        let (user, instance) = proxied::read_token(&token, input.peer.unwrap_or_default())?;
        Some(ProxiedContact { user, instance })
    }

    /// Returns the target for the registered user in the URI `named`. Many UAs address the server
    /// by IP address, which selects the first domain.
    fn registered_target(&self, named: &str, request: &Message) -> Result<String, RouteRejection> {
        let no_user = || RouteRejection::incomplete("to", &format!("{named} names no user"));
        let uri = Uri::parse(named).map_err(|_| no_user())?;
        let user = uri.user_text().filter(|user| !user.is_empty());
        let user = user.ok_or_else(no_user)?;

        let host = uri.host;
        let domains = &self.config.domains;
        let domain = match domains
            .iter()
            .find(|domain| domain.eq_ignore_ascii_case(host.as_str()))
        {
            None if host.ip().is_some() => domains.first(),
            domain => domain,
        };
        let domain = domain.ok_or_else(|| {
            RouteRejection::new(404, format!("{host} is not one of the registrar's domains"))
        })?;
        let user = &format!("{user}@{}", domain.to_ascii_lowercase());

        // RFC 5627 6.1: a GRUU selects one device, unless the route leads to another user.
        let is_same = |dialled: &Uri<'_>| dialled.user_text() == uri.user_text();
        let dialled = request.uri().ok().filter(is_same);
        let instance = dialled.and_then(|dialled| dialled.param("gr"));

        Ok(Callee { user, instance }.to_string())
    }
}

/// Expands a route's `hash_on`. An empty template stands for the host in To.
fn hash_key(template: &str, variables: &Variables<'_>) -> Result<String, RouteRejection> {
    if template.is_empty() {
        let host = variables
            .input
            .request
            .to()
            .map_or("", |to| to.uri.host.as_str());
        return Ok(host.to_ascii_lowercase());
    }

    template::expand_value(template, &|name| variables.get(name))
        .map_err(|reason| RouteRejection::incomplete("hash_on", &reason))
}

/// Expands the added header fields and the addresses of a route.
fn expand_policy(
    templates: &HeaderPolicy,
    variables: &Variables<'_>,
) -> Result<HeaderPolicy, RouteRejection> {
    let values = |name: &str| variables.get(name);
    let mut policy = templates.clone();

    for (_, value) in &mut policy.add {
        let expanded = template::expand_value(value, &values);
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
            let uri = template::expand_target(address.uri, &values).map_err(incomplete)?;
            policy.set_address(AddressField::AssertedIdentity, &format!("<{uri}>"));
        }
    }

    Ok(policy)
}
