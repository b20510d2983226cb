//! Proxies the requests that start no call: MESSAGE (RFC 3428), and the methods that a route names
//! (RFC 3261 16.11, SIP.md S14).
//!
//! If a member fails, the UA's retransmission takes the same route through another one. For a UA on
//! a connection, the node retransmits on its behalf until a response passes.
//!
//! [`Proxy::on_request`] authenticates a request, selects its route and a target, resolves that and
//! forwards the request. [`response`] forwards what comes back. A REGISTER and the requests of a
//! subscription need more, which [`register`] and [`subscription`] add.
//!
//! A PBX may have several servers. Unless the route spreads its calls, the active one gets them
//! all.

mod deactivated;
mod register;
mod response;
mod subscription;
mod transactions;
mod turns;

use callring_app::Apps;
use callring_app::{Callee, ProxyRoute, Source};
use callring_base::flow::{Flow, Transport};
use callring_base::peer::is_sips;
use callring_base::time::Instant;
use callring_sip::dialog::{next_hop_uri, udp_destination};
use callring_sip::digest::relay::{DigestRelay, server_id};
use callring_sip::header::{HeaderName, Via};
use callring_sip::leg::ALLOW;
use callring_sip::locator::owner_hint;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::resolve::Target;
use callring_sip::screening::{is_keep_alive, unsupported};
use callring_sip::stateless_proxy::{Forwarding, forward_request, upstream_via};
use callring_sip::uri::Uri;

use self::deactivated::Deactivated;
use self::register::Servers;
pub(super) use self::response::{Arrival, as_accepted_notify};
use self::transactions::{Exchange, Purpose, Transaction, Transactions};
use self::turns::Turns;
use crate::io::ForwardedSip;
use crate::shard::auth::LookupStatus;
use crate::shard::context::ShardContext;
use crate::shard::registrar::send_message;
use crate::shard::subscriptions::Alternatives;
use crate::shard::transport::{
    DialogRoute, DnsRequester, DnsResult, UnresolvedRequest, order_targets,
};

const MAGIC_COOKIE: &str = "z9hG4bK";
/// The Via parameter that names the member with the transaction, by a short hash of its ID. It is
/// not part of the branch, which must be the same on every member.
const MEMBER_PARAM: &str = "member";

/// A status code, and the reason's counter label.
type Rejection = (u16, &'static str);
const BAD_REQUEST: Rejection = (400, "screened");
const NO_ROUTE: Rejection = (480, "no_route");

/// What one shard keeps for proxying. None of it is replicated.
#[derive(Default)]
pub(crate) struct ProxyState {
    transactions: Transactions,
    turns: Turns,
    deactivated: Deactivated,
}

/// Borrows the shard state that is needed to proxy requests.
pub(crate) struct Proxy<'a> {
    pub(super) cx: &'a mut ShardContext,
    pub(super) state: &'a mut ProxyState,
}

/// What the configured routes decide for a request.
enum Routing {
    /// The request is proxied by this route.
    Proxy(ProxyRoute),
    /// The request is the proxy's to handle, and is rejected.
    Reject(Rejection),
    /// No route proxies the request.
    NotProxied,
}

/// Where a proxied request is sent.
struct NextHop<'a> {
    request_uri: &'a str,
    /// The Route values to add.
    routes: &'a [String],
    flow: Flow,
}

/// Returns the Request-URI for `target`. The endpoint's digest covers the original Request-URI, and
/// a server may select the tenant by it. It is therefore kept, unless the route changes the user or
/// the request is a MESSAGE.
fn request_uri<'a>(request: &'a Message, target: &'a str) -> &'a str {
    let user = Uri::parse(target).ok().and_then(|uri| uri.user_text());
    let is_same = user.is_none() || user == request.uri().ok().and_then(|uri| uri.user_text());
    if is_same && *request.method() != Method::Message {
        request.request_uri()
    } else {
        target
    }
}

/// Splits a route's servers into those that it prefers to `target`, and the rest. The user parts of
/// their URIs are removed.
fn alternatives(targets: &[String], target: &str) -> Alternatives {
    let without_user = |uri: &String| match uri.split_once(':').zip(uri.rsplit_once('@')) {
        Some(((scheme, _), (_, host))) => format!("{scheme}:{host}"),
        None => uri.clone(),
    };

    let index = targets
        .iter()
        .position(|candidate| candidate == target)
        .unwrap_or(0);
    let mut preferred = Vec::from_iter(targets.iter().map(without_user));
    let others = preferred.split_off(index);
    Alternatives { preferred, others }
}

/// Returns whether a route may proxy this out-of-dialog request, without looking one up.
pub(super) fn may_proxy(apps: &Apps, request: &Message) -> bool {
    match request.method() {
        Method::Message => true,
        Method::Invite => false,
        // Pings and NAT keep-alives are addressed to callring itself.
        Method::Options if request.uri().is_ok_and(|uri| uri.user.is_none()) => false,
        Method::Notify if is_keep_alive(request) => false,
        method => apps.proxying(method).is_some(),
    }
}

impl Proxy<'_> {
    /// Derives our branch from the sender's. It is a keyed hash: the same on every member, and
    /// unforgeable.
    fn proxy_branch(&self, message: &Message, sender: &Via<'_>) -> String {
        let parts = [
            sender.branch.unwrap_or_default(),
            sender.host.as_str(),
            message.from_tag().unwrap_or_default(),
            message.call_id(),
        ];
        let parts = parts.map(str::as_bytes);
        let tag = self.cx.ids.sealer.stateless_tag(&parts);
        format!("{MAGIC_COOKIE}{tag}")
    }

    fn digest_relay<'r>(&'r self, request: &'r Message, flow: &Flow) -> DigestRelay<'r> {
        DigestRelay {
            sealer: &self.cx.ids.sealer,
            recent: &self.cx.peers.challenges,
            request,
            source: flow.remote.ip(),
        }
    }

    /// Returns whether a member of this cluster added the top Via.
    fn has_our_via(&self, message: &Message) -> bool {
        let Some(sender) = upstream_via(message) else {
            return false;
        };
        message.branch() == Some(self.proxy_branch(message, &sender).as_str())
    }

    /// Returns the hash ring position that selects the shard for a transaction. A REGISTER is
    /// placed by its To URI, so that all of an endpoint's REGISTERs reach one shard although their
    /// Call-IDs may differ.
    fn position_of(&self, message: &Message) -> u64 {
        let name = if *message.method() == Method::Register
            && let Ok(to) = message.to()
        {
            to.uri.as_str()
        } else {
            message.call_id()
        };
        self.cx.ids.keyed_hash(name)
    }

    /// Forwards a message to the shard that keeps its transaction. Returns false if that is this
    /// one.
    fn forward_to_other_shard(&mut self, message: &Message, flow: &Flow) -> bool {
        let shard = self.cx.node.other_shard(self.position_of(message));
        if let Some(shard) = shard {
            self.cx.forward_sip(shard, ForwardedSip::of(message, flow));
        }
        shard.is_some()
    }

    /// Handles an out-of-dialog request. Returns false if it is not to be proxied.
    pub(super) fn on_request(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        if !may_proxy(&self.cx.apps, request) {
            return false;
        }

        // The proxy does not authenticate a REGISTER. Another request may have to wait for its
        // user's credentials, or has been rejected because their lookup failed.
        if *request.method() != Method::Register
            && self
                .cx
                .authenticator()
                .look_up_user_or_reject(request, flow)
                != LookupStatus::Ready
        {
            return true;
        }

        let route = match self.route(request, flow) {
            Routing::Proxy(route) => Ok(route),
            Routing::Reject(rejection) => Err(rejection),
            Routing::NotProxied => return false,
        };

        let is_on_other_shard = self.forward_to_other_shard(request, flow);
        if !is_on_other_shard {
            // A failed validation takes precedence over the route's rejection.
            let result = self
                .validate(request)
                .and(route)
                .and_then(|route| self.try_proxy(request, flow, route, now));
            self.reject_on_error(request, flow, result);
        }
        true
    }

    /// Sends the response for a request that could not be proxied. A 401 becomes a challenge.
    fn reject_on_error(&mut self, request: &Message, flow: &Flow, result: Result<(), Rejection>) {
        let Err((status, reason)) = result else {
            return;
        };

        let cx = &mut *self.cx;
        if status == 401 {
            let (auth, _) = cx.authenticator().authenticate(request, flow);
            if cx.authenticator().challenge(request, flow, &auth) {
                return;
            }
        }
        if status == 503 {
            return cx.reject_unavailable(request, flow, reason);
        }

        cx.admission()
            .charge_and_log_rejection(request, flow, status, reason);
        let extensions = unsupported(request).unwrap_or_default();
        let headers: &[(&str, &str)] = match status {
            405 => &[("Allow", ALLOW.trim_end_matches(", MESSAGE"))],
            420 => &[("Unsupported", &extensions)],
            _ => &[],
        };

        cx.sender()
            .respond_with(request, flow, status, None, headers);
    }

    /// Applies the checks of RFC 3261 16.3: syntax, Max-Forwards, required extensions and loops.
    fn validate(&self, request: &Message) -> Result<(), Rejection> {
        request.top_via().map_err(|_| BAD_REQUEST)?;
        if request.max_forwards() == Some(0) {
            Err((483, "screened"))
        } else if *request.method() == Method::Message && unsupported(request).is_some() {
            Err((420, "screened"))
        } else if self.has_our_via(request) {
            Err((482, "loop"))
        } else {
            Ok(())
        }
    }

    /// Applies the limits for senders that only the server authenticates.
    fn admit(
        &mut self,
        request: &Message,
        is_unverified: bool,
        flow: &Flow,
        now: Instant,
    ) -> Result<(), Rejection> {
        if !is_unverified {
            return Ok(());
        }

        let admitted = self.cx.admission().admit_unverified(request, flow, now);
        admitted.map_err(|label| (503, label))
    }

    /// Authenticates a request other than REGISTER, and selects the request's route.
    fn route(&mut self, request: &Message, flow: &Flow) -> Routing {
        let cx = &mut *self.cx;
        let method = request.method();
        let is_register = *method == Method::Register;
        let user = if is_register {
            None
        } else {
            let (_, user) = cx.authenticator().authenticate(request, flow);
            user
        };
        let source = Source {
            user: user.as_deref(),
            ..cx.peers.source_of(flow)
        };

        let by_method = cx
            .apps
            .proxying(method)
            .and_then(|app| app.proxy_route(request, source));
        let route = match by_method {
            Some(route) => route,
            // A MESSAGE is proxied even if no route names its method.
            None if *method == Method::Message => {
                cx.apps
                    .route_message(request, source)
                    .map(|route| ProxyRoute {
                        targets: route.targets,
                        headers: route.headers,
                        peer: None,
                        is_unverified: false,
                        has_spares: false,
                    })
            }
            None => return Routing::NotProxied,
        };

        if cx
            .auth
            .is_impersonating(&cx.apps, &cx.ids.sealer, request, flow, source)
        {
            return Routing::Reject((403, "not_served"));
        }

        match route {
            Ok(mut route) => {
                cx.auth.strip_own_auth(&mut route.headers);
                Routing::Proxy(route)
            }
            // A route has matched, so its `permit` is the cause.
            Err(403) if cx.apps.is_unverified(request, source) => Routing::Reject((403, "permit")),
            Err(403) if is_register => Routing::Reject((403, "no_server")),
            Err(status) => Routing::Reject((status, "no_route")),
        }
    }

    /// Returns the first target that is up, or else the first. For a PBX, returns its active
    /// server or, if it has none, one that has stopped responding so recently that it may only be
    /// slow.
    fn select_target(&self, route: &ProxyRoute) -> Result<String, Rejection> {
        let peers = &self.cx.peers;
        let targets = &route.targets;
        if route.peer.is_none() {
            let up = targets.iter().find(|target| !peers.is_target_down(target));
            return up.or(targets.first()).cloned().ok_or(NO_ROUTE);
        }

        let active = peers.active_target(targets).map(|index| &targets[index]);
        let stalled = || {
            targets
                .iter()
                .find(|target| peers.is_target_stalled(target))
        };
        active
            .or_else(stalled)
            .cloned()
            .ok_or((503, "no_server_up"))
    }

    /// Applies the limits, selects a target of the route and sends the request there.
    fn try_proxy(
        &mut self,
        request: &Message,
        flow: &Flow,
        route: ProxyRoute,
        now: Instant,
    ) -> Result<(), Rejection> {
        self.admit(request, route.is_unverified, flow, now)?;

        let active = self.select_target(&route)?;
        let target = if *request.method() == Method::Register && route.targets.len() > 1 {
            self.select_server(request, flow, &route, active, now)?
        } else {
            Some(active)
        };
        match target {
            Some(target) => self.proxy_to(request, flow, target, route, now),
            // The REGISTER has been accepted without a server.
            None => Ok(()),
        }
    }

    /// Sends a request to `target`: to a registered user's bindings, to an address, or to a host
    /// name once that is resolved.
    fn proxy_to(
        &mut self,
        request: &Message,
        flow: &Flow,
        target: String,
        route: ProxyRoute,
        now: Instant,
    ) -> Result<(), Rejection> {
        let registered = self.cx.peers.registered_target(&target);
        if let Some(callee) = Callee::of(registered.as_ref().unwrap_or(&target)) {
            if !self.cx.auth.has_user(callee.user) {
                return Err((404, "no_route"));
            }
            send_message(self.cx, callee, request, flow, route.headers, now);
            return Ok(());
        }

        let routes = self.routes_to(&target);
        let Some(address) = udp_destination(&target, &routes) else {
            // A member that receives the retransmission must derive the same target order.
            let branch = self.proxy_branch(request, &request.top_via().map_err(|_| BAD_REQUEST)?);
            let seed = self.cx.ids.seed_of(&[b"passing", branch.as_bytes()]);
            let hop = next_hop_uri(&target, &routes);
            let pending = Box::new(UnresolvedRequest {
                request: request.clone(),
                flow: flow.clone(),
                target,
            });
            self.cx
                .dns
                .begin(&hop, DnsRequester::Message(pending), Some(seed), now);
            return Ok(());
        };

        let to = Target {
            transport: Transport::Udp,
            address,
        };
        self.forward_request(request, flow, &target, to, route, now)
    }

    /// Returns the Route values for `target`: its peer's outbound proxy, if it has one.
    fn routes_to(&self, target: &str) -> Vec<String> {
        let peer = self.cx.flows(None).egress_rules(None, target);
        Vec::from_iter(peer.and_then(|peer| peer.route_to(target)))
    }

    /// Forwards a request whose target has been resolved.
    pub(crate) fn on_target_resolved(
        &mut self,
        pending: UnresolvedRequest,
        found: DnsResult,
        now: Instant,
    ) {
        let UnresolvedRequest {
            request,
            flow,
            target,
        } = pending;
        let result = self.forward_to_resolved(&request, &flow, &target, found, now);
        self.reject_on_error(&request, &flow, result);
    }

    fn forward_to_resolved(
        &mut self,
        request: &Message,
        flow: &Flow,
        target: &str,
        found: DnsResult,
        now: Instant,
    ) -> Result<(), Rejection> {
        let targets = found.map_err(|_| NO_ROUTE)?;
        let first = order_targets(&targets, &self.cx.peers, None, target)
            .target()
            .ok_or(NO_ROUTE)?;

        // The route was not kept during the DNS lookup.
        let route = match self.route(request, flow) {
            Routing::Proxy(route) => route,
            Routing::Reject(rejection) => return Err(rejection),
            Routing::NotProxied => return Err(NO_ROUTE),
        };
        self.forward_request(request, flow, target, first, route, now)
    }

    /// Forwards a request to the address `to` of the URI `target`, after the changes that its
    /// method requires.
    fn forward_request(
        &mut self,
        request: &Message,
        flow: &Flow,
        target: &str,
        to: Target,
        mut route: ProxyRoute,
        now: Instant,
    ) -> Result<(), Rejection> {
        let routes = self.routes_to(target);
        let hop = next_hop_uri(target, &routes);
        let uri = Uri::parse(&hop).ok();
        let name = uri.as_ref().map_or("", |uri| uri.host.as_str());
        let from = request.header(HeaderName::From).unwrap_or_default();
        let to = self.cx.flows(None).keep_transport(flow, from, name, to);
        let out_flow = self
            .cx
            .flows(None)
            .flow_to_target(flow, to, name)
            .ok_or((480, "no_way_out"))?;

        let mut headers = std::mem::take(&mut route.headers);
        // `None` if the response can be forwarded without being evaluated.
        let purpose = match request.method() {
            Method::Message if !route.is_unverified => None,
            Method::Register => {
                register::rewrite(request, &out_flow, &mut headers).ok_or(BAD_REQUEST)?;
                Some(Purpose::Register(Servers::of(&route)?))
            }
            Method::Subscribe => {
                let dialog = DialogRoute::for_endpoint(request, flow, to);
                dialog.add_record_route(
                    &self.cx.ids.sealer,
                    request,
                    &out_flow,
                    flow,
                    &mut headers,
                );
                Some(Purpose::Subscription(
                    dialog,
                    alternatives(&route.targets, target),
                ))
            }
            _ => Some(Purpose::Other),
        };

        let exchange = purpose.map(|purpose| Exchange {
            request: request.clone(),
            recipient: to.address,
            server: Some(server_id(target)),
            is_unverified: route.is_unverified,
            purpose,
        });

        let next_hop = NextHop {
            request_uri: request_uri(request, target),
            routes: &routes,
            flow: out_flow,
        };
        self.send(request, flow, next_hop, headers, exchange, now)
    }

    /// Sends a request that has arrived on `flow`, and keeps what its response will need.
    fn send(
        &mut self,
        request: &Message,
        flow: &Flow,
        next_hop: NextHop<'_>,
        mut headers: Vec<(String, String)>,
        exchange: Option<Exchange>,
        now: Instant,
    ) -> Result<(), Rejection> {
        let out_flow = next_hop.flow;
        // RFC 3261 26.2.2: a request for a `sips:` URI uses TLS on every hop.
        if is_sips(request.request_uri()) && !out_flow.transport().is_secure() {
            return Err((480, "tls_required"));
        }

        // When a server's challenge was forwarded to the endpoint, it was marked with the ID of
        // that server, so that any member can send the retry there. The server must get the
        // credentials without that mark.
        if let Some(Exchange {
            server: Some(server),
            is_unverified,
            ..
        }) = exchange
        {
            self.digest_relay(request, flow)
                .unmark(&mut headers, server, is_unverified);
        }

        let mut branch = self.proxy_branch(request, &request.top_via().map_err(|_| BAD_REQUEST)?);
        // A response can be routed by Via alone only if both hops use the same UDP socket.
        // Otherwise the source flow is kept, and our Via names the member that has it.
        let is_direct =
            !flow.is_stream() && !out_flow.is_stream() && out_flow.listener == flow.listener;
        if exchange.is_some() || !is_direct {
            let flow = flow.clone();
            let exchange = exchange.map(Box::new);
            let key = self.cx.ids.keyed_hash(&branch);
            self.state
                .transactions
                .insert(key, Transaction { flow, exchange }, now);
            branch += &format!(";{MEMBER_PARAM}={}", owner_hint(self.cx.node.me().node));
        }

        let forwarding = Forwarding {
            target: next_hop.request_uri,
            routes: next_hop.routes,
            flow: &out_flow,
            branch: &branch,
            headers: &headers,
        };
        let bytes = forward_request(request, flow.remote, &forwarding).map_err(|_| BAD_REQUEST)?;
        self.cx.sender().send_sip(None, out_flow, bytes);
        Ok(())
    }
}
