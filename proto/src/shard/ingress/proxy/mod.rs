//! Proxies the requests that start no call: MESSAGE (RFC 3428), and the methods that a route names
//! (RFC 3261 16.11, SIP.md S14).
//!
//! If a member fails, the UA's retransmission takes the same route through another one. For a UA on
//! a connection, the node retransmits on its behalf until a response passes.

mod deactivated;
mod register;
mod response;
mod subscription;
mod transactions;
mod turns;

use self::deactivated::Deactivated;
use self::register::Servers;
pub(super) use self::response::as_accepted_notify;
use self::transactions::{Exchange, Purpose, Transaction, Transactions};
use self::turns::Turns;
use crate::shard::context::ShardContext;
use crate::shard::registrar::send_message;
use crate::shard::subscriptions::Alternatives;
use crate::shard::transport::{DialogRoute, DnsRequester, DnsResult, usable_first};
use callring_app::{Callee, ProxyRoute, Source};
use callring_base::flow::{Flow, Transport};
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

const MAGIC_COOKIE: &str = "z9hG4bK";
/// The Via parameter with the owner hint of the member that has the transaction. It is not part of
/// the branch, which must be the same on every member.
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

/// Returns the Request-URI for `target`. An endpoint's digest covers its own, and a server may
/// select the tenant by it, so it is kept unless the route changes the user.
fn request_uri<'a>(request: &'a Message, target: &'a str) -> &'a str {
    let user = Uri::parse(target).ok().and_then(|uri| uri.user_text());
    let is_same = user.is_none() || user == request.uri().ok().and_then(|uri| uri.user_text());
    match is_same && *request.method() != Method::Message {
        true => request.request_uri(),
        false => target,
    }
}

/// Returns the servers before `target` and from it on, without their users.
fn alternatives(targets: &[String], target: &str) -> Alternatives {
    let server = |one: &String| match one.split_once(':').zip(one.rsplit_once('@')) {
        Some(((scheme, _), (_, host))) => format!("{scheme}:{host}"),
        None => one.clone(),
    };
    let mut preferred = Vec::from_iter(targets.iter().map(server));
    let others = preferred.split_off(targets.iter().position(|one| one == target).unwrap_or(0));
    Alternatives { preferred, others }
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
        let ours = upstream_via(message).map(|via| self.proxy_branch(message, &via));
        ours.is_some() && message.branch() == ours.as_deref()
    }

    /// Returns the ring position whose shard keeps a transaction. An endpoint's REGISTERs meet on
    /// one shard although their Call-IDs may differ.
    fn position_of(&self, message: &Message) -> u64 {
        let to = message
            .to()
            .ok()
            .filter(|_| *message.method() == Method::Register);
        let name = to.map_or(message.call_id(), |to| to.uri.as_str());
        self.cx.ids.position(name)
    }

    /// Forwards a message to the shard that keeps its transaction, unless that is this one.
    fn is_for_other_shard(&mut self, message: &Message, flow: &Flow) -> bool {
        let shard = self.cx.node.other_shard(self.position_of(message));
        if let Some(shard) = shard {
            self.cx
                .forward_sip(shard, flow.clone(), message.bytes().clone(), false);
        }
        shard.is_some()
    }

    /// Handles an out-of-dialog request. Returns false if it is not to be proxied.
    pub(super) fn on_request(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        let is_proxied = match request.method() {
            Method::Message => true,
            Method::Invite => false,
            // These only check or keep the way to callring.
            Method::Options if request.uri().is_ok_and(|uri| uri.user.is_none()) => false,
            Method::Notify if is_keep_alive(request) => false,
            method => self.cx.apps.proxying(method).is_some(),
        };
        if !is_proxied {
            return false;
        }
        if *request.method() != Method::Register
            && !self.cx.authenticator().ensure_credentials(request, flow)
        {
            return true;
        }
        let Some(route) = self.route(request, flow) else {
            return false;
        };
        if !self.is_for_other_shard(request, flow) {
            let result = self.screen(request).and(route);
            let result = result.and_then(|route| self.try_proxy(request, flow, route, now));
            self.reject_on_error(request, flow, result);
        }
        true
    }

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
        cx.admission().log_rejection(request, flow, status, reason);
        let unknown = unsupported(request).unwrap_or_default();
        let headers: &[(&str, &str)] = match status {
            405 => &[("Allow", ALLOW.trim_end_matches(", MESSAGE"))],
            420 => &[("Unsupported", &unknown)],
            _ => &[],
        };
        cx.sender()
            .respond_with(request, flow, status, None, headers);
    }

    fn screen(&self, request: &Message) -> Result<(), Rejection> {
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

    /// Returns `None` if no route passes the request on.
    fn route(&mut self, request: &Message, flow: &Flow) -> Option<Result<ProxyRoute, Rejection>> {
        let (cx, method) = (&mut *self.cx, request.method());
        let is_register = *method == Method::Register;
        let user = (!is_register)
            .then(|| cx.authenticator().authenticate(request, flow).1)
            .flatten();
        let source = Source {
            user: user.as_deref(),
            ..cx.peers.source_of(flow)
        };
        let named = cx
            .apps
            .proxying(method)
            .and_then(|one| one.proxy_route(request, source));
        let route = named.or_else(|| {
            let route = (*method == Method::Message).then(|| cx.apps.pass(request, source))?;
            Some(route.map(|route| ProxyRoute {
                targets: route.targets,
                headers: route.headers,
                peer: None,
                is_unverified: false,
                has_spares: false,
            }))
        })?;
        if cx
            .auth
            .is_impersonating(&cx.apps, &cx.ids.sealer, request, flow, source)
        {
            return Some(Err((403, "not_served")));
        }
        Some(match route {
            Ok(mut route) => {
                cx.auth.strip_own_auth(&mut route.headers);
                Ok(route)
            }
            // A route has matched, so its `permit` is the cause.
            Err(403) if cx.apps.is_unverified(request, source) => Err((403, "permit")),
            Err(403) if is_register => Err((403, "no_server")),
            Err(status) => Err((status, "no_route")),
        })
    }

    /// Returns the first target that is up, or the active server of a PBX. If that has none, the
    /// request waits for one that is stalled.
    fn select_target(&self, route: &ProxyRoute) -> Result<String, Rejection> {
        let (peers, targets) = (&self.cx.peers, &route.targets);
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

    fn try_proxy(
        &mut self,
        request: &Message,
        flow: &Flow,
        route: ProxyRoute,
        now: Instant,
    ) -> Result<(), Rejection> {
        self.admit(request, route.is_unverified, flow, now)?;

        let active = self.select_target(&route)?;
        let target = match *request.method() == Method::Register && route.targets.len() > 1 {
            true => self.take_turn(request, flow, &route, active, now)?,
            false => Some(active),
        };
        target.map_or(Ok(()), |target| {
            self.proxy_to(request, flow, target, route, now)
        })
    }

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
            send_message(self.cx, callee, (request, flow), route.headers, now);
            return Ok(());
        }
        let routes = self.routes_to(&target);
        let Some(address) = udp_destination(&target, &routes) else {
            // A member that receives the retransmission must derive the same target order.
            let branch = self.proxy_branch(request, &request.top_via().map_err(|_| BAD_REQUEST)?);
            let seed = self.cx.ids.seed_of(&[b"passing", branch.as_bytes()]);
            let hop = next_hop_uri(&target, &routes);
            let pending = Box::new((request.clone(), flow.clone(), target));
            self.cx
                .dns
                .begin(&hop, DnsRequester::Message(pending), Some(seed), now);
            return Ok(());
        };
        let to = Target {
            transport: Transport::Udp,
            address,
        };
        self.forward_request((request, flow), (&target, to), route, now)
    }

    /// Returns the Route values for `target`: its peer's outbound proxy, if it has one.
    fn routes_to(&self, target: &str) -> Vec<String> {
        let peer = self.cx.flows(None).egress_rules(None, target);
        Vec::from_iter(peer.and_then(|peer| peer.route_to(target)))
    }

    /// Forwards a request whose target has been resolved.
    pub(crate) fn on_target_resolved(
        &mut self,
        (request, flow, target): (Message, Flow, String),
        found: DnsResult,
        now: Instant,
    ) {
        let to_first = |here: &mut Self| {
            let targets = found.map_err(|_| NO_ROUTE)?;
            let first = usable_first(&targets, &here.cx.peers).target();
            let first = first.ok_or(NO_ROUTE)?;
            let route = here.route(&request, &flow).ok_or(NO_ROUTE)??;
            here.forward_request((&request, &flow), (&target, first), route, now)
        };
        let result = to_first(self);
        self.reject_on_error(&request, &flow, result);
    }

    fn forward_request(
        &mut self,
        (request, flow): (&Message, &Flow),
        (target, to): (&str, Target),
        mut route: ProxyRoute,
        now: Instant,
    ) -> Result<(), Rejection> {
        let routes = self.routes_to(target);
        let hop = next_hop_uri(target, &routes);
        let uri = Uri::parse(&hop).ok();
        let name = uri.as_ref().map_or("", |uri| uri.host.as_str());
        let from = request.header(HeaderName::From).unwrap_or_default();
        let to = self.cx.flows(None).keep_transport(flow, from, name, to);
        let out_flow = self.cx.flows(None).flow_to_target(flow, to, name);
        let out_flow = out_flow.ok_or((480, "no_way_out"))?;
        let mut headers = std::mem::take(&mut route.headers);
        let purpose = match request.method() {
            Method::Message if !route.is_unverified => None,
            Method::Register => {
                register::rewrite(request, &out_flow, &mut headers).ok_or(BAD_REQUEST)?;
                Some(Purpose::Register(Servers::of(&route)?))
            }
            Method::Subscribe => {
                let dialog = DialogRoute::for_endpoint(request, flow, to);
                dialog.record(
                    &self.cx.ids.sealer,
                    request,
                    [&out_flow, flow],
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
        let to = (request_uri(request, target), &routes[..], out_flow);
        self.send((request, flow), to, headers, exchange, now)
    }

    /// Sends a request with this Request-URI and these Route values on a flow.
    fn send(
        &mut self,
        (request, flow): (&Message, &Flow),
        (target, routes, out_flow): (&str, &[String], Flow),
        mut headers: Vec<(String, String)>,
        exchange: Option<Exchange>,
        now: Instant,
    ) -> Result<(), Rejection> {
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
        let is_direct =
            !flow.is_stream() && !out_flow.is_stream() && out_flow.listener == flow.listener;
        if exchange.is_some() || !is_direct {
            let (flow, exchange) = (flow.clone(), exchange.map(Box::new));
            let key = self.cx.ids.position(&branch);
            self.state
                .transactions
                .insert(key, Transaction { flow, exchange }, now);
            branch += &format!(";{MEMBER_PARAM}={}", owner_hint(self.cx.node.me().node));
        }
        let forwarding = Forwarding {
            target,
            routes,
            flow: &out_flow,
            branch: &branch,
            headers: &headers,
        };
        let bytes = forward_request(request, flow.remote, &forwarding).map_err(|_| BAD_REQUEST)?;
        self.cx.sender().send_sip(None, out_flow, bytes);
        Ok(())
    }
}
