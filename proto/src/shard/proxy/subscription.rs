//! Proxies the requests within a subscription, and reports its progress to its record (SIP.md S14).
//!
//! callring stays in the dialog's path with a Record-Route value that holds both ends (see
//! [`DialogRoute`]), so any member can forward a SUBSCRIBE or NOTIFY without a lookup. The record
//! is needed only to end the subscription when it must move to another server.

use callring_app::Callee;
use callring_base::flow::Flow;
use callring_base::time::Instant;
use callring_sip::digest::relay::server_id;
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::{aor_among, aor_of, proxied};
use callring_sip::resolve::Target;
use callring_sip::stateless_proxy::is_trust_domain_header;

use super::transactions::{Exchange, Purpose};
use super::{NextHop, Proxy, Rejection};
use crate::shard::context::ShardContext;
use crate::shard::registrar::send_message;
use crate::shard::subscriptions::{self, Alternatives, SubscriptionDialog};
use crate::shard::transport::DialogRoute;

/// Returns the header fields that `forward_request` does not write itself.
fn end_to_end_fields(request: &Message) -> Vec<(String, String)> {
    use HeaderName::{CSeq, CallId, ContentLength, ContentType, From, MaxForwards, Route, To, Via};
    let rewritten = [
        Via,
        MaxForwards,
        Route,
        From,
        To,
        CallId,
        CSeq,
        ContentType,
        ContentLength,
    ];

    request
        .fields()
        .filter(|field| {
            !rewritten.contains(&field.name) && !is_trust_domain_header(field.name_text)
        })
        .map(|field| (field.full_name().to_owned(), field.value.to_owned()))
        .collect()
}

/// Returns the flow to an endpoint, from this member if it has the address that the endpoint knows.
fn flow_to_endpoint(cx: &ShardContext, flow: &Flow) -> Option<Flow> {
    let flows = cx.flows(None);
    flows
        .reply_path(flow)
        .filter(|own| !own.is_stream() && own.advertise == flow.advertise)
        .or_else(|| flows.binding_flow(flow))
}

/// Returns whether `flow` comes from the subscription's server or another address of its peer.
fn is_from_server(cx: &ShardContext, flow: &Flow, route: &DialogRoute) -> bool {
    let peer = cx.apps.peer(cx.peers.source(route.server.ip()));
    flow.remote.ip() == route.server.ip() || (peer.is_some() && cx.peer_of(flow) == peer)
}

/// Returns the user under which the endpoint in the To of a server's request is registered: at our
/// own registrar, or else at that server.
fn registered_user(cx: &ShardContext, request: &Message, flow: &Flow) -> Option<String> {
    let to = request.to().ok()?.uri;
    if let Some(users) = &cx.auth.users
        && let Some(aor) = aor_among(&to, users.domains())
    {
        return Some(aor.trim_start_matches("sip:").to_owned());
    }
    Some(proxied::user_at(&aor_of(&to)?, cx.peer_of(flow)?))
}

impl Proxy<'_> {
    /// Forwards a SUBSCRIBE or NOTIFY that has our Route value. Returns false if it has none.
    pub(crate) fn on_in_dialog(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        if !matches!(request.method(), Method::Subscribe | Method::Notify) {
            return false;
        }
        let Some((route, routes)) = DialogRoute::of(&self.cx.ids.sealer, request) else {
            return false;
        };

        let is_on_other_shard = self.forward_to_other_shard(request, flow);
        if !is_on_other_shard {
            let result = self.try_in_dialog(request, flow, route, routes, now);
            self.reject_on_error(request, flow, result);
        }
        true
    }

    /// Forwards a request to the other end of its subscription. `routes` are the Route values that
    /// follow ours.
    fn try_in_dialog(
        &mut self,
        request: &Message,
        flow: &Flow,
        route: DialogRoute,
        routes: Vec<String>,
        now: Instant,
    ) -> Result<(), Rejection> {
        self.validate(request)?;

        // A SUBSCRIBE goes to the notifier and a NOTIFY to the subscriber. The server may be
        // either.
        let is_for_server = route.endpoint_subscribes == (*request.method() == Method::Subscribe);
        let is_unverified = is_for_server && self.cx.peer_of(flow).is_none();

        let mut headers = end_to_end_fields(request);
        let out_flow = if is_for_server {
            self.admit(request, is_unverified, flow, now)?;
            let target = Target {
                transport: route.transport,
                address: route.server,
            };
            let name = self.cx.peers.name_at(target).unwrap_or_default();
            self.cx
                .flows(None)
                .flow_to_target(flow, target, name)
                .ok_or((480, "no_way_out"))?
        } else {
            if !is_from_server(self.cx, flow, &route) {
                return Err((403, "not_server"));
            }

            if self.state.deactivated.contains(self.cx, request) {
                self.cx.sender().respond(request, flow, 481);
                return Ok(());
            }
            if route.endpoint.is_stream() {
                self.send_to_new_connection(request, flow, &route, &headers, now);
            }
            let Some(out_flow) = flow_to_endpoint(self.cx, &route.endpoint) else {
                return Ok(()); // The endpoint may reconnect while the server retransmits.
            };
            out_flow
        };

        // A NOTIFY that overtakes the 2xx establishes the subscriber's route set (RFC 6665 4.3).
        if *request.method() == Method::Notify {
            route.add_record_route(&self.cx.ids.sealer, request, &out_flow, flow, &mut headers);
        }

        let exchange = Exchange {
            request: request.clone(),
            recipient: out_flow.remote,
            server: is_for_server.then(|| server_id(&format!("sip:{}", route.server))),
            is_unverified,
            purpose: Purpose::Subscription(route, Alternatives::default()),
        };
        let next_hop = NextHop {
            request_uri: request.request_uri(),
            routes: &routes,
            flow: out_flow,
        };
        self.send(request, flow, next_hop, headers, Some(exchange), now)
    }

    /// Sends a request to the endpoint's binding as well, in case it has registered over another
    /// connection. Only the member that had the old connection knows whether it is closed.
    fn send_to_new_connection(
        &mut self,
        request: &Message,
        flow: &Flow,
        route: &DialogRoute,
        headers: &[(String, String)],
        now: Instant,
    ) {
        let Some(user) = registered_user(self.cx, request, flow) else {
            return;
        };

        let instance = proxied::moved_from(&route.endpoint);
        let callee = Callee {
            user: &user,
            instance: Some(&instance),
        };
        send_message(self.cx, callee, request, flow, headers.to_vec(), now);
    }
}

/// Reports what the final response to a request of a subscription means for its record.
pub(super) fn on_response(
    cx: &mut ShardContext,
    request: &Message,
    response: &Message,
    route: DialogRoute,
    mut alternatives: Alternatives,
    now: Instant,
) {
    // A subscription of a server at an endpoint has no record.
    if !route.endpoint_subscribes {
        return;
    }
    let Some(status) = response.status() else {
        return;
    };
    let is_notify = *request.method() == Method::Notify;

    // The subscriber's tag comes first.
    let tags = if is_notify {
        [response.to_tag(), response.from_tag()]
    } else {
        [response.from_tag(), response.to_tag()]
    };
    let key = subscriptions::key_of(cx, request.call_id(), tags);

    let state = request
        .header(HeaderName::SubscriptionState)
        .unwrap_or_default();
    let is_terminated = state
        .get(.."terminated".len())
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("terminated"));

    let granted = if status < 300 && !is_notify {
        response.expires().or_else(|| request.expires())
    } else {
        None
    };
    if status == 481 || is_terminated || granted == Some(0) {
        if request.to_tag().is_some() {
            subscriptions::report_end(cx, key, now);
        }
        return;
    }

    let Some(seconds) = granted else {
        return;
    };
    if alternatives.others.is_empty() {
        // `others` lists the subscription's own server and the less preferred ones. It is empty for
        // a refresh, which creates the record if the first report was lost. A refresh has not
        // passed the configured route, so all servers of the peer count as alternatives.
        let peer = cx.apps.peer(cx.peers.source(route.server.ip()));
        alternatives.others = cx
            .peers
            .all_servers()
            .into_iter()
            .filter(|(name, _)| Some(name.as_str()) == peer)
            .map(|(_, address)| format!("sip:{address}"))
            .collect();
    }

    if let Some(dialog) = accepted_dialog(request, response, route, alternatives) {
        subscriptions::report_accepted(cx, key, dialog, request.cseq_number(), seconds, now);
    }
}

/// Returns the dialog of a SUBSCRIBE and its 2xx, or `None` if a required header field is missing.
fn accepted_dialog(
    request: &Message,
    response: &Message,
    route: DialogRoute,
    alternatives: Alternatives,
) -> Option<SubscriptionDialog> {
    Some(SubscriptionDialog {
        call_id: request.call_id().to_owned(),
        subscriber: request.header(HeaderName::From)?.to_owned(),
        resource: response.header(HeaderName::To)?.to_owned(),
        event: request.header(HeaderName::Event)?.to_owned(),
        contact: request.contact()?.uri.without_headers().to_owned(),
        proxies: request
            .values(HeaderName::RecordRoute)
            .map(str::to_owned)
            .collect(),
        route,
        alternatives,
    })
}
