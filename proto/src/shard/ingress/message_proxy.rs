//! Statelessly proxies out-of-dialog MESSAGE requests (RFC 3428, RFC 3261 16.11).
//!
//! If a member fails, the UA's retransmission takes the same route through another one. For a UA on
//! a connection, the node retransmits on its behalf until a response passes.

use std::collections::{BTreeMap, VecDeque};

use super::forwarded_response;
use crate::shard::context::ShardContext;
use crate::shard::registrar::send_message;
use crate::shard::transport::{DnsRequester, DnsResult, usable_first};
use callring_app::{Callee, OutOfDialogRoute, Source};
use callring_base::flow::{Flow, Transport};
use callring_base::limits::T1_X64;
use callring_base::time::Instant;
use callring_sip::dialog::{next_hop_uri, udp_destination};
use callring_sip::header::Via;
use callring_sip::leg::ALLOW;
use callring_sip::locator::owner_hint;
use callring_sip::message::Message;
use callring_sip::resolve::Target;
use callring_sip::screening::unsupported;
use callring_sip::stateless_proxy::{Forwarding, forward_request, forward_response, upstream_via};
use callring_sip::uri::Uri;

const MAGIC_COOKIE: &str = "z9hG4bK";
/// The Via parameter with the owner hint of the member that has the response path. It is not part
/// of the branch, which must be the same on every member.
const MEMBER_PARAM: &str = "member";

/// A status code, and the reason's counter label.
type Rejection = (u16, &'static str);
const BAD_REQUEST: Rejection = (400, "screened");
const NO_ROUTE: Rejection = (480, "no_route");

/// The maximum number of entries. The oldest is evicted, and its sender retransmits if it is still
/// waiting.
const PATHS_MAX: usize = 4_096;

/// The source flows of proxied MESSAGEs that used a connection or two listeners, by our branch,
/// which an outsider cannot choose. Their responses cannot be routed by Via alone. The entries are
/// lost with the socket, so they are not replicated.
#[derive(Default)]
pub(crate) struct ResponsePaths {
    flows: BTreeMap<String, Flow>,
    order: VecDeque<(Instant, String)>,
}

impl ResponsePaths {
    /// Records that the request forwarded with this branch arrived on `flow`.
    fn insert(&mut self, branch: &str, flow: &Flow, now: Instant) {
        let old = |at: &Instant| now.since(*at) >= T1_X64;
        while let Some((at, _)) = self.order.front()
            && (old(at) || self.order.len() >= PATHS_MAX)
            && let Some((_, gone)) = self.order.pop_front()
        {
            self.flows.remove(&gone);
        }
        if self.flows.insert(branch.to_owned(), flow.clone()).is_none() {
            self.order.push_back((now, branch.to_owned()));
        }
    }

    /// Returns the flow for responses with this branch.
    fn find(&self, branch: &str) -> Option<&Flow> {
        self.flows.get(branch)
    }
}

/// Borrows the shard state that is needed to proxy MESSAGEs.
pub(crate) struct MessageProxy<'a> {
    pub(super) cx: &'a mut ShardContext,
    pub(super) response_paths: &'a mut ResponsePaths,
}

impl MessageProxy<'_> {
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

    pub(super) fn on_request(&mut self, request: &Message, flow: &Flow, now: Instant) {
        if !self.cx.authenticator().ensure_credentials(request, flow) {
            return;
        }
        let result = self.try_proxy(request, flow, now);
        self.reject_on_error(request, flow, result);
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

    fn try_proxy(&mut self, request: &Message, flow: &Flow, now: Instant) -> Result<(), Rejection> {
        let via = request.top_via().map_err(|_| BAD_REQUEST)?;
        if request.max_forwards() == Some(0) {
            return Err((483, "screened"));
        }
        if unsupported(request).is_some() {
            return Err((420, "screened"));
        }
        if self.has_our_via(request) {
            return Err((482, "loop"));
        }
        let route = self.route_message(request, flow)?;
        let mut targets = route.targets.iter();
        let target = targets.find(|target| !self.cx.peers.is_target_down(target));
        let target = target.or_else(|| route.targets.first());
        let target = target.ok_or(NO_ROUTE)?;
        let registered = self.cx.peers.registered_target(target);
        if let Some(callee) = Callee::of(registered.as_ref().unwrap_or(target)) {
            if !self.cx.auth.has_user(callee.user) {
                return Err((404, "no_route"));
            }
            send_message(self.cx, callee, (request, flow), route.headers, now);
            return Ok(());
        }
        let routes = self.routes_to(target);
        match udp_destination(target, &routes) {
            Some(address) => {
                let to = Target {
                    transport: Transport::Udp,
                    address,
                };
                self.forward_message(request, flow, (target, to), &route.headers, now)
            }
            None => {
                // A member that receives the retransmission must derive the same target order.
                let branch = self.proxy_branch(request, &via);
                let seed = self.cx.ids.seed_of(&[b"passing", branch.as_bytes()]);
                let pending = Box::new((request.clone(), flow.clone(), target.clone()));
                let (searches, hop) = (&mut self.cx.dns, next_hop_uri(target, &routes));
                searches.begin(&hop, DnsRequester::Message(pending), Some(seed), now);
                Ok(())
            }
        }
    }

    /// Returns the Route values for `target`: its peer's outbound proxy, if it has one.
    fn routes_to(&self, target: &str) -> Vec<String> {
        let peer = self.cx.flows(None).egress_rules(None, target);
        Vec::from_iter(peer.and_then(|peer| peer.route_to(target)))
    }

    fn route_message(
        &mut self,
        request: &Message,
        flow: &Flow,
    ) -> Result<OutOfDialogRoute, Rejection> {
        let (_, user) = self.cx.authenticator().authenticate(request, flow);
        let source = Source {
            user: user.as_deref(),
            ..self.cx.peers.source_of(flow)
        };
        let (auth, apps, sealer) = (&self.cx.auth, &self.cx.apps, &self.cx.ids.sealer);
        if auth.is_impersonating(apps, sealer, request, flow, source) {
            return Err((403, "not_served"));
        }
        let route = self.cx.apps.pass(request, source);
        let mut route = route.map_err(|status| (status, "no_route"))?;
        self.cx.auth.strip_own_auth(&mut route.headers);
        Ok(route)
    }

    /// Forwards a MESSAGE whose target has been resolved.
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
            let route = here.route_message(&request, &flow)?;
            here.forward_message(&request, &flow, (&target, first), &route.headers, now)
        };
        let result = to_first(self);
        self.reject_on_error(&request, &flow, result);
    }

    fn forward_message(
        &mut self,
        request: &Message,
        flow: &Flow,
        (target, to): (&str, Target),
        headers: &[(String, String)],
        now: Instant,
    ) -> Result<(), Rejection> {
        let via = request.top_via().map_err(|_| BAD_REQUEST)?;
        let routes = self.routes_to(target);
        let hop = next_hop_uri(target, &routes);
        let uri = Uri::parse(&hop).ok();
        let name = uri.as_ref().map_or("", |uri| uri.host.as_str());
        let out_flow = self.cx.flows(None).flow_to_target(flow, to, name);
        let out_flow = out_flow.ok_or((480, "no_way_out"))?;
        let mut branch = self.proxy_branch(request, &via);
        if flow.is_stream() || out_flow.is_stream() || out_flow.listener != flow.listener {
            self.response_paths.insert(&branch, flow, now);
            branch += &format!(";{MEMBER_PARAM}={}", owner_hint(self.cx.node.me().node));
        }
        let forwarding = Forwarding {
            target,
            routes: &routes,
            flow: &out_flow,
            branch: &branch,
            headers,
        };
        let bytes = forward_request(request, flow.remote, &forwarding).map_err(|_| BAD_REQUEST)?;
        self.cx.sender().send_sip(None, out_flow, bytes);
        Ok(())
    }

    /// Returns whether a member of this cluster added the top Via.
    fn has_our_via(&self, message: &Message) -> bool {
        let ours = upstream_via(message).map(|via| self.proxy_branch(message, &via));
        ours.is_some() && message.branch() == ours.as_deref()
    }

    /// Forwards a response to a proxied MESSAGE. Returns false if it is not one. `is_forwarded`
    /// means that it arrived at another member.
    pub(super) fn on_response(
        &mut self,
        flow: &Flow,
        response: &Message,
        is_forwarded: bool,
    ) -> bool {
        if !self.has_our_via(response) {
            return false;
        }
        // RFC 3261 16.7: a 100 is not forwarded.
        let passes = response.status() != Some(100);
        let Some((to, forwarded)) = forward_response(response).filter(|_| passes) else {
            return true;
        };
        let by_datagram = upstream_via(response).is_some_and(|via| via.transport == "UDP");
        let all_udp = by_datagram && !flow.is_stream();
        // A peer's identity may have selected another listener than the sender's.
        if all_udp && !self.cx.peers.has_egress_rules() {
            self.cx.sender().send_sip(None, flow.toward(to), forwarded);
            return true;
        }
        // The Vias do not identify a connection, but the shard that sent the request knows it.
        let position = self.cx.ids.position(response.call_id());
        let branch = response.branch().unwrap_or_default();
        if let Some(shard) = self.cx.node.other_shard(position) {
            let bytes = response.bytes().clone();
            self.cx.forward_sip(shard, flow.clone(), bytes, false);
            return true;
        }
        let path = self.response_paths.find(branch);
        if path.is_none()
            && !is_forwarded
            && let Some(hint) = member_hint(response)
            && forwarded_response::forward(self.cx, (hint, position), flow, response)
        {
            return true;
        }
        if all_udp {
            let out_flow = path.unwrap_or(flow).toward(to);
            self.cx.sender().send_sip(None, out_flow, forwarded);
        } else if let Some(out_flow) = path {
            self.cx.sender().send_sip(None, out_flow.clone(), forwarded);
        } else {
            self.cx.stats.rejected.count("stray_response");
        }
        true
    }
}

/// Returns the value of [`MEMBER_PARAM`] in our Via.
fn member_hint(response: &Message) -> Option<u16> {
    let via = response.top_via().ok()?;
    via.params.get(MEMBER_PARAM)?.text().parse().ok()
}
