//! Forwards the responses to proxied requests (RFC 3261 16.7).
//!
//! The response to a plain MESSAGE over UDP follows its Via from any member. Every other response
//! needs the transaction, so it is first forwarded to the shard and member that have it. A final
//! response from a server is also evaluated on its way: it may count as a failed login, complete a
//! registration or change a subscription's record. An [`Exchange`] holds the request for that.

use std::borrow::Cow;

use callring_base::flow::Flow;
use callring_base::reason::Reason;
use callring_base::time::Instant;
use callring_sip::digest::relay::{LoginOutcome, is_challenge, rejects_login, server_id};
use callring_sip::leg::reply_flow;
use callring_sip::locator::owner_hint;
use callring_sip::message::{Field, Message};
use callring_sip::method::Method;
use callring_sip::stateless_proxy::{forward_response, forward_response_with, upstream_via};

use super::transactions::{Exchange, Purpose, Transaction};
use super::{MEMBER_PARAM, Proxy, subscription};
use crate::shard::forwarded_response;
use crate::shard::registrar::status_label;

/// How a response has reached this member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// From a SIP socket.
    Direct,
    /// From the member at which it has arrived. It is not forwarded again.
    Forwarded,
}

/// What this shard has done with a response for which it may have kept a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransactionMatch {
    /// The response was evaluated, forwarded or dropped.
    Handled,
    /// This shard has no transaction for it, but another member may.
    Unmatched,
}

/// Returns whether the response and its request both use UDP, and the request is a MESSAGE. Any
/// member can then forward the response to the address in its Via.
fn is_udp_message(response: &Message, flow: &Flow) -> bool {
    *response.method() == Method::Message
        && !flow.is_stream()
        && upstream_via(response).is_some_and(|via| via.transport == "UDP")
}

/// Returns the value of [`MEMBER_PARAM`] in our Via.
fn member_hint(response: &Message) -> Option<u16> {
    let via = response.top_via().ok()?;
    via.params.get(MEMBER_PARAM)?.text().parse().ok()
}

/// Returns a 200 in place of a 500 that only rejects the retransmission of a proxied NOTIFY.
///
/// A server on UDP retransmits its NOTIFY. An endpoint on a connection keeps no completed
/// transaction, so it rejects the copy for its CSeq (RFC 3261 12.2.2). It has already received that
/// NOTIFY, and forwarding the 500 would end the subscription.
pub(crate) fn as_accepted_notify(response: &Message, flow: &Flow) -> Option<Message> {
    let is_repeated = response.status() == Some(500)
        && *response.method() == Method::Notify
        && flow.is_stream()
        && response.header_named("Retry-After").is_none()
        && upstream_via(response).is_some_and(|via| via.transport == "UDP");
    if !is_repeated {
        return None;
    }

    let bytes = response.bytes();
    let line_end = bytes
        .iter()
        .position(|byte| matches!(byte, b'\r' | b'\n'))?;
    Message::parse([b"SIP/2.0 200 OK", &bytes[line_end..]].concat().into()).ok()
}

impl Proxy<'_> {
    /// Forwards a response to a proxied request. Returns false if it is not one.
    pub(crate) fn on_response(
        &mut self,
        flow: &Flow,
        response: &Message,
        arrival: Arrival,
        now: Instant,
    ) -> bool {
        if !self.has_our_via(response) {
            return false;
        }

        // RFC 3261 16.7: a 100 is not forwarded. Other provisional ones are, but only for MESSAGE.
        let is_message = *response.method() == Method::Message;
        if response.status() == Some(100) || (!is_message && response.status() < Some(200)) {
            return true;
        }

        // Our Via has a hint, which names a member, only if that member has kept a transaction.
        let hint = member_hint(response);
        let can_follow_via = is_udp_message(response, flow);
        if can_follow_via && hint.is_none() {
            self.forward_by_via(response, flow);
            return true;
        }

        let is_on_other_shard = self.forward_to_other_shard(response, flow);
        if is_on_other_shard {
            return true;
        }
        self.state.deactivated.on_response(self.cx, response);
        if self.match_transaction(flow, response, hint, now) == TransactionMatch::Handled {
            return true;
        }

        if arrival == Arrival::Direct
            && let Some(hint) = hint
        {
            let position = self.position_of(response);
            let has_member = forwarded_response::forward(self.cx, hint, position, flow, response);
            if has_member {
                return true;
            }
        }

        // The transaction has expired, or was lost with its member.
        if can_follow_via {
            self.forward_by_via(response, flow);
        } else {
            self.cx.stats.rejected.count("stray_response");
        }
        true
    }

    /// Handles a response if this shard has its transaction. `hint` is the member in our Via.
    fn match_transaction(
        &mut self,
        flow: &Flow,
        response: &Message,
        hint: Option<u16>,
        now: Instant,
    ) -> TransactionMatch {
        let key = self
            .cx
            .ids
            .keyed_hash(response.branch().unwrap_or_default());
        let Some(kept) = self.state.transactions.get(key) else {
            return TransactionMatch::Unmatched;
        };

        let Some(exchange) = &kept.exchange else {
            let source = kept.flow.clone();
            if is_udp_message(response, flow) {
                self.forward_by_via(response, &source);
            } else {
                self.forward_on(response, source);
            }
            return TransactionMatch::Handled;
        };

        if self.is_from_recipient(flow, exchange) {
            if response.status() < Some(200) {
                let source = reply_flow(&exchange.request, &kept.flow);
                self.forward_on(response, source);
            } else {
                self.on_final_response(key, response, now);
            }
            return TransactionMatch::Handled;
        }

        // Another member may have sent a retransmission of the REGISTER to another server.
        let is_register = matches!(exchange.purpose, Purpose::Register(_));
        if is_register && hint != Some(owner_hint(self.cx.node.me().node)) {
            return TransactionMatch::Unmatched;
        }
        self.cx.stats.rejected.count("stray_response");
        TransactionMatch::Handled
    }

    /// Returns whether a response on `flow` comes from the recipient of the exchange's request.
    ///
    /// A server with several addresses may respond from another one. The retransmission of a
    /// REGISTER may have gone to another server, however, and the first may still respond.
    fn is_from_recipient(&self, flow: &Flow, exchange: &Exchange) -> bool {
        if let Purpose::Register(servers) = &exchange.purpose
            && flow.remote != exchange.recipient
        {
            let mut others = servers
                .targets
                .iter()
                .filter(|target| Some(server_id(target)) != exchange.server);
            if others.any(|target| self.cx.peers.leads_to(target, flow.remote)) {
                return false;
            }
        }

        flow.remote.ip() == exchange.recipient.ip() || self.cx.peer_of(flow).is_some()
    }

    /// Forwards a response unchanged on `flow`.
    fn forward_on(&mut self, response: &Message, flow: Flow) {
        if let Some((_, bytes)) = forward_response(response) {
            self.cx.sender().send_sip(None, flow, bytes);
        }
    }

    /// Forwards a response unchanged from the socket of `flow` to the address in its Via.
    fn forward_by_via(&mut self, response: &Message, flow: &Flow) {
        if let Some((to, bytes)) = forward_response(response) {
            self.cx.sender().send_sip(None, flow.toward(to), bytes);
        }
    }

    /// Handles the final response of an exchange.
    fn on_final_response(&mut self, key: u64, response: &Message, now: Instant) {
        let Some(Transaction {
            flow,
            exchange: Some(exchange),
        }) = self.state.transactions.remove(key)
        else {
            return;
        };

        let request = &exchange.request;
        let status = response.status().unwrap_or_default();
        let relay = self.digest_relay(request, &flow);
        let credentials = exchange
            .server
            .and_then(|server| relay.credentials_for(server));
        let is_login_rejected = credentials.is_some() && rejects_login(response);
        let is_challenge_only = matches!(status, 401 | 407) && !is_login_rejected;

        // Set if the request is a REGISTER, whose refusal may be hidden from the endpoint if it
        // comes from a spare.
        let attempt = exchange.attempt(&flow);
        // A challenge to a retry counts as a refusal, because the endpoint may treat a second
        // challenge as a wrong password.
        let is_retry = credentials.is_some_and(|credentials| credentials.is_retry);
        let is_refusal = status >= 300 && (is_retry || !is_challenge_only);
        if is_refusal
            && let Some(attempt) = attempt
            && self.hide_refusal(attempt, status, now)
        {
            return;
        }

        if exchange.is_unverified
            && let Some((credentials, outcome)) = credentials.zip(LoginOutcome::of(response))
        {
            self.cx
                .admission()
                .on_server_login(request, &flow, credentials.login, outcome, now);
        }

        // A 423 is the normal negotiation of the expiry.
        let has_failed =
            exchange.server.is_some() && status >= 400 && status != 423 && !is_challenge_only;
        if has_failed {
            let reason = if is_login_rejected {
                Reason::WrongPassword
            } else {
                Reason::Rejected
            };
            self.cx.admission().log_server_rejection(
                request,
                &flow,
                exchange.recipient,
                status,
                reason,
            );
        }

        if let Some(attempt) = attempt {
            if status < 300 {
                self.on_registered(attempt, response, now);
                return;
            }
            if is_refusal && self.retry_at_preferred(attempt, now) {
                return;
            }
            self.cx.stats.registers.count(status_label(status));
        } else if let Purpose::Subscription(route, alternatives) = exchange.purpose {
            subscription::on_response(self.cx, request, response, route, alternatives, now);
        }
        self.forward_marked(request, &flow, response, exchange.server);
    }

    /// Forwards a response. If it comes from a server, its challenges get a mark that names that
    /// server, so that the endpoint's retry goes there through any member (SIP.md S14).
    fn forward_marked(
        &mut self,
        request: &Message,
        flow: &Flow,
        response: &Message,
        server: Option<u32>,
    ) {
        let relay = self.digest_relay(request, flow);
        let forwarded = forward_response_with(response, |field: &Field<'_>| match server {
            Some(server) if is_challenge(field.name) => {
                Cow::Owned(relay.mark_challenge(field.value, server))
            }
            _ => Cow::Borrowed(field.value),
        });

        if let Some(server) = server {
            for key in relay.retry_keys(response) {
                self.cx.peers.challenges.insert(key, server);
            }
        }

        if let Some((_, bytes)) = forwarded {
            self.cx
                .sender()
                .send_sip(None, reply_flow(request, flow), bytes);
        }
    }
}
