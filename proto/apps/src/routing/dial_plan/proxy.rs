//! Routes the requests that a route passes on by their method: REGISTER, SUBSCRIBE, NOTIFY, PUBLISH
//! and OPTIONS, and any MESSAGE that only its server authenticates (SIP.md S14).
//!
//! These requests do not become calls. The core forwards them as a proxy, and this module supplies
//! the targets and header fields.

use callring_app::{Message, Method, ProxyRoute, Source};
use callring_sip::header::HeaderName;
use callring_sip::registrar::aor_in;

use super::DialPlan;
use super::lookup::RoutedPlan;
use crate::common::header_uri;
use crate::routing::balance::order_by_hash;
use crate::routing::identity::Party;
use crate::routing::router::Router as _;

/// The fields that a B2BUA writes for each leg, but that a proxy forwards.
const END_TO_END: [HeaderName; 5] = [
    HeaderName::Contact,
    HeaderName::RecordRoute,
    HeaderName::Allow,
    HeaderName::Supported,
    HeaderName::Require,
];

/// What the core does with a request that a route might proxy.
pub(super) enum ProxyDecision {
    /// The request is forwarded to these targets.
    Forward(ProxyRoute),
    /// The request is rejected with this status.
    Reject(u16),
    /// The request is left to callring's own handling, such as its registrar.
    NotProxied,
}

/// Decides whether a request is proxied. See [`callring_app::Choose::proxy_route`].
pub(super) fn decide(dial_plan: &DialPlan, request: &Message, source: Source<'_>) -> ProxyDecision {
    let method = request.method();
    let domains = &dial_plan.config.domains;

    // The built-in registrar serves its own domains. An IP address in To stands for the first.
    if *method == Method::Register && aor_in(request, domains).is_some() {
        return ProxyDecision::NotProxied;
    }

    let RoutedPlan { route, mut plan } = match dial_plan.routed_plan(request, source) {
        Ok(found) => found,
        Err(rejection) => {
            let has_route = dial_plan.matching_route(request, source).is_some();
            return without_plan(method, rejection.status, has_route);
        }
    };
    if !route.is_proxy {
        return ProxyDecision::NotProxied;
    }

    let is_unknown = source.user.is_none() && dial_plan.peer_from(source).is_none();
    let is_unverified = route.server_authenticates && is_unknown;
    // Any other MESSAGE is routed by `Choose::route_message`.
    if *method == Method::Message && !is_unverified {
        return ProxyDecision::NotProxied;
    }

    // A retry with credentials, and a PUBLISH with an entity tag, must reach the same server as the
    // sender's previous request. A route that spreads its load therefore hashes From.
    let spreads = plan.is_load_balanced();
    if spreads {
        order_by_hash(&mut plan, header_uri(request, "From"));
    }

    let from = Party::from_request(dial_plan, request, source);
    let mut proxied = dial_plan.proxied(&plan, request, source, from);
    proxied.headers.retain(|(name, _)| name != "Supported");
    let fields = request
        .fields()
        .filter(|field| END_TO_END.contains(&field.name));
    let fields = fields.map(|field| (field.full_name().to_owned(), field.value.to_owned()));
    proxied.headers.extend(fields);

    let peer = plan
        .targets
        .first()
        .and_then(|target| dial_plan.peer_of(target));
    ProxyDecision::Forward(ProxyRoute {
        targets: proxied.targets,
        headers: proxied.headers,
        peer: peer.map(str::to_owned),
        is_unverified,
        // Without load balancing, the targets after the first are spares.
        has_spares: !spreads,
    })
}

/// Decides on a request that the lookup has rejected with `status`. `has_route` is true if a route
/// matches it nevertheless, for example one whose templates cannot be expanded.
fn without_plan(method: &Method, status: u16, has_route: bool) -> ProxyDecision {
    match method {
        Method::Message => ProxyDecision::NotProxied,
        Method::Subscribe | Method::Options if !has_route => ProxyDecision::NotProxied,
        // Neither the built-in registrar nor a route serves this domain for this sender.
        Method::Register if !has_route => ProxyDecision::Reject(403),
        _ => ProxyDecision::Reject(status),
    }
}
