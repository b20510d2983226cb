//! SIP ingress: determines which call or component an incoming message belongs to.
//!
//! Our To tags and Via branches contain a [`Locator`] (SIP.md S2.2). Only the locator decides where
//! a message goes, and never a host name (S1.4): to a call on this shard, to another shard, or
//! through the cluster layer to the call's owner. A message with a tag that is not ours is rejected
//! at constant cost. A request without a To tag is handled in [`out_of_dialog`].
//!
//! Ingress runs no call. It returns the messages for local calls to the dispatcher.
//!
//! A request that belongs to no call, such as a ping, has a key with only a ring position.

mod backlog;
mod cut_off;
mod out_of_dialog;
mod overload;

use bytes::Bytes;
use callring_app::internal_dialog;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::reason::Reason;
use callring_base::time::Instant;
use callring_cluster::wire;
use callring_sip::dialog::{has_sdp, sdp_of};
use callring_sip::locator::{Locator, is_stateless_tag, owner_hint};
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::parse::Malformed;
use callring_sip::repair::repair;
use callring_sip::{ResponseBuilder, stun};

pub(crate) use self::backlog::Backlog;
pub(crate) use self::overload::{Dequeued, Stage};
use super::auth::ConnectionLogins;
use super::calls::CallTable;
use super::common::{is_position_key, label};
use super::context::ShardContext;
use super::forwarded_response;
use super::incoming_call::InitialInvite;
use super::orphan_dialogs::OrphanDialogs;
use super::partition::DiscardedRecords;
use super::proxy::{self, Arrival, Proxy, ProxyState};
use super::registrar::RegisterQueue;
use super::transport::{InboundRequest, NO_FIELDS};
use crate::io::{ForwardedSip, Output};

/// Replaces a malformed message and its parse error with the repaired message, if there is one
/// (SIP.md S10).
#[cold]
pub(crate) fn repair_received(bytes: &mut Bytes, parsed: &mut Result<Message, Malformed>) {
    if let Err(fault) = parsed
        && let Some(message) = repair(bytes)
    {
        tracing::debug!(
            call_id = message.call_id(),
            fault = fault.reason,
            "repaired a malformed SIP message"
        );
        *bytes = message.bytes().clone();
        *parsed = Ok(message);
    }
}

/// A message that ingress returns for dispatch.
pub(crate) enum IngressRoute {
    /// A message for a call that runs here.
    Call(CallId, Message, Flow),
    /// A peer's response to our OPTIONS ping or trunk REGISTER, with the position that identifies
    /// that request.
    Peer(u64, Message),
    /// A request that starts a call here.
    NewCall(InitialInvite),
}

/// Borrows the shard state that ingress needs.
pub(crate) struct IngressHandler<'a> {
    pub(crate) cx: &'a mut ShardContext,
    pub(crate) orphans: &'a mut OrphanDialogs,
    pub(crate) backlog: &'a mut Backlog,
    pub(crate) register_queue: &'a mut RegisterQueue,
    pub(crate) proxy_state: &'a mut ProxyState,
    pub(crate) calls: &'a CallTable,
    pub(crate) logins: &'a ConnectionLogins,
    pub(crate) discarded: &'a DiscardedRecords,
}

impl IngressHandler<'_> {
    /// Proxies the requests that start no call.
    pub(crate) fn proxy(&mut self) -> Proxy<'_> {
        Proxy {
            cx: self.cx,
            state: self.proxy_state,
        }
    }

    /// Routes a message from a SIP socket, given its bytes and the parse result.
    pub(crate) fn on_sip(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        parsed: Result<Message, Malformed>,
        now: Instant,
    ) -> Option<IngressRoute> {
        match parsed {
            Ok(message) => self.on_message(flow, bytes, message, None, now),
            Err(malformed) => {
                self.on_unparsed(flow, &bytes, malformed);
                None
            }
        }
    }

    /// Routes a valid message. `locator` is its locator, if another shard has already opened that.
    pub(crate) fn on_message(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        message: Message,
        locator: Option<Locator>,
        now: Instant,
    ) -> Option<IngressRoute> {
        self.cx.stats.sip_in.count(label(&bytes));
        if self.cx.startup.poll_active(&self.cx.node, now) {
            self.cx.stats.rejected.count("joining");
            return None;
        }

        if self.cx.cluster.connectivity().is_aside()
            && self.refuse_while_cut_off(&message, &flow, now)
        {
            return None;
        }
        if self.is_sdp_too_large(&message) {
            self.reject_large_sdp(&message, &flow);
            return self.end_rejected_dialog(flow, &message, now);
        }

        if let Some(locator) = locator {
            return self.on_located(locator, flow, bytes, message, now);
        }
        if let Some(accepted) = proxy::as_accepted_notify(&message, &flow) {
            return self.on_response(flow, accepted.bytes().clone(), accepted, now);
        }
        if !message.is_request() {
            return self.on_response(flow, bytes, message, now);
        }

        let Some(tag) = message.to_tag() else {
            return self.on_untagged_request(flow, bytes, message, now);
        };

        let call_id = message.call_id().as_bytes();
        if let Some(locator) = self.cx.ids.sealer.open_tag(call_id, tag) {
            return self.on_located(locator, flow, bytes, message, now);
        }

        // The dialog of a proxied subscription has its server's tag, which is not a locator.
        let is_proxied = self.proxy().on_in_dialog(&message, &flow, now);
        if !is_proxied {
            self.on_foreign_tag(&message, &flow);
        }
        None
    }

    /// Routes a request that has no To tag.
    fn on_untagged_request(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        request: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        // An internal dialog joins two calls of the cluster. Its INVITE or CANCEL names the call in
        // the Request-URI (SIP.md S7.2).
        if internal_dialog::joins_call(&request, &flow) {
            let call = internal_dialog::call_in(request.request_uri())?;
            let hint = owner_hint(self.cx.node.me().node);
            return self.on_located(Locator { call, hint }, flow, bytes, request, now);
        }

        let cx = &*self.cx;
        let asserted = self
            .logins
            .assert_identity(&cx.auth, &cx.ids, &cx.node, &request, &flow, now);
        let (bytes, request) = match asserted {
            Some(asserted) => (asserted.bytes().clone(), asserted),
            None => (bytes, request),
        };

        let inbound = InboundRequest {
            flow,
            bytes,
            request,
            hops: 0,
        };
        self.on_out_of_dialog(inbound, Stage::Arrived, now)
    }

    /// Handles bytes that are not a valid SIP message: STUN, a keep-alive or a malformed message.
    fn on_unparsed(&mut self, flow: Flow, bytes: &Bytes, malformed: Malformed) {
        if let Some(bytes) = stun::binding_response(bytes, flow.remote) {
            self.cx.outbox.push(Output::Sip { flow, bytes });
            return;
        }
        if malformed.is_keep_alive() {
            return;
        }

        self.cx.admission().charge_and_log_drop("malformed", &flow);
        if let Some(request) = malformed.partial {
            let Malformed { status, reason, .. } = malformed;
            self.cx.admission().count_and_trace_rejection(
                &request,
                &flow,
                status,
                Reason::InvalidRequest,
                reason,
            );
            self.cx
                .sender()
                .respond_with(&request, &flow, status, Some(reason), NO_FIELDS);
        }
    }

    /// Returns whether a message's SDP exceeds the quota. It would be stored and replicated for the
    /// whole call.
    fn is_sdp_too_large(&self, message: &Message) -> bool {
        let quotas = self.cx.quotas();
        let max = quotas.map_or(usize::MAX, |quotas| quotas.sdp_bytes);
        message.bytes().len() > max && has_sdp(message) && sdp_of(message).len() > max
    }

    /// Logs a message with oversized SDP, and responds with 413 if it is a request.
    fn reject_large_sdp(&mut self, message: &Message, flow: &Flow) {
        self.cx
            .admission()
            .charge_and_log_rejection(message, flow, 413, "sdp_bytes");
        if message.is_request() {
            self.cx.sender().respond(message, flow, 413);
        }
    }

    /// Sends ACK and BYE if the rejected message is a 2xx to our INVITE (RFC 3261 13.2.2.4). The
    /// call receives a 408 in its place, which ends the leg even after a re-INVITE.
    #[cold]
    fn end_rejected_dialog(
        &mut self,
        flow: Flow,
        message: &Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        if !matches!(message.status()?, 200..=299) || *message.method() != Method::Invite {
            return None;
        }

        let call_id = message.call_id().as_bytes();
        let branch = message.branch()?;
        let locator = self.cx.ids.sealer.open_branch(call_id, branch)?;

        if let Some(shard) = self.cx.node.other_shard(locator.call.position) {
            self.cx.forward_sip(shard, ForwardedSip::of(message, &flow));
            return None;
        }

        self.orphans
            .ack_and_bye(self.cx, locator.call, &flow, message, now);

        let bytes = ResponseBuilder::new(message, 408).build().ok()?;
        let failure = Message::parse(bytes.clone()).ok()?;
        self.on_located(locator, flow, bytes, failure, now)
    }

    /// Rejects a request whose To tag is not ours, at constant cost and without cluster traffic
    /// (SIP.md S2.3).
    fn on_foreign_tag(&mut self, request: &Message, flow: &Flow) {
        // The ACK of a stateless rejection is expected. No ACK gets a response.
        let is_ack = *request.method() == Method::Ack;
        if is_ack && request.to_tag().is_some_and(is_stateless_tag) {
            return;
        }

        self.cx.admission().charge_and_log_drop("foreign_tag", flow);
        if !is_ack {
            let text = "its To tag was not issued by this cluster";
            self.cx.admission().count_and_trace_rejection(
                request,
                flow,
                481,
                Reason::UnknownDialog,
                text,
            );
        }
        self.cx.sender().respond(request, flow, 481);
    }

    /// Routes a response by the locator in its branch. Without one, it is offered to the proxy.
    fn on_response(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        response: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        let branch = response.branch().unwrap_or_default();
        let call_id = response.call_id().as_bytes();
        if let Some(locator) = self.cx.ids.sealer.open_branch(call_id, branch) {
            return self.on_located(locator, flow, bytes, response, now);
        }

        let is_proxied = self
            .proxy()
            .on_response(&flow, &response, Arrival::Direct, now);
        if !is_proxied {
            self.cx
                .admission()
                .charge_and_log_drop("stray_response", &flow);
        }
        None
    }

    /// Handles the response to a request that this shard has sent outside any call: a ping, a trunk
    /// REGISTER, or the BYE in an unwanted dialog.
    fn on_own_response(
        &mut self,
        position: u64,
        response: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        if *response.method() == Method::Bye {
            self.orphans.on_response(self.cx, &response, now);
            return None;
        }
        Some(IngressRoute::Peer(position, response))
    }

    /// Handles a response that arrived at another member on `flow`. It is not forwarded again.
    fn on_forwarded_response(
        &mut self,
        flow: &Flow,
        response: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        let call_id = response.call_id().as_bytes();
        let branch = response.branch()?;
        if let Some(locator) = self.cx.ids.sealer.open_branch(call_id, branch) {
            self.cx.cluster.connectivity_mut().on_endpoint_contact(now);
            return self.on_own_response(locator.call.position, response, now);
        }

        self.proxy()
            .on_response(flow, &response, Arrival::Forwarded, now);
        None
    }

    /// Handles a message for a recently ended call of which only the key remains.
    pub(crate) fn on_ended_call(
        &mut self,
        key: CallId,
        message: &Message,
        flow: &Flow,
        now: Instant,
    ) {
        if self.calls.ended.is_new_dialog(key, message) {
            self.orphans.ack_and_bye(self.cx, key, flow, message, now);
        } else {
            self.cx.sender().respond_for_ended_call(message, flow);
        }
    }

    /// Routes a message whose call key is known: to this shard, another shard or another member.
    fn on_located(
        &mut self,
        locator: Locator,
        flow: Flow,
        bytes: Bytes,
        message: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        let key = locator.call;
        self.note_contact(&message, &flow, now);

        if let Some(shard) = self.cx.node.other_shard(key.position) {
            let sip = ForwardedSip {
                flow,
                bytes,
                message,
                locator: Some(locator),
            };
            self.cx.forward_sip(shard, sip);
        } else if is_position_key(key) {
            // This is the response to a request that belongs to no call, so only the member that
            // sent that request can handle it.
            forwarded_response::forward(self.cx, locator.hint, key.position, &flow, &message);
            if locator.hint == owner_hint(self.cx.node.me().node) {
                return self.on_own_response(key.position, message, now);
            }
        } else if self.calls.contains(key) && self.cx.cluster.owned(key).is_active() {
            return Some(IngressRoute::Call(key, message, flow));
        } else if self.calls.ended.contains(key) {
            self.on_ended_call(key, &message, &flow, now);
        } else {
            // The call does not run here. The cluster layer finds its owner, or takes it over. Any
            // state of the call that this member has given up is sent first, so that the owner
            // reconciles it before it handles the message.
            self.discarded.resend(self.cx, key, locator.hint, now);
            let message = wire::RelayPayload::Sip { flow, bytes };
            self.cx
                .cluster
                .routing()
                .route(key, Some(locator.hint), message, now);
        }
        None
    }
}
