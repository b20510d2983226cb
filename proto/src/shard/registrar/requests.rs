//! Requests to the owner of a user's bindings. They travel as signals.
//!
//! Any member may receive a REGISTER or need a user's bindings, but only the owner of the record
//! reads and changes them. A signal with the prefix `RelayPayload::CREATE` creates the record if
//! there is none. [`respond_not_registered`] handles the others in that case.

use bytes::Bytes;
use callring_app::Phones;
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::reason::Reason;
use callring_base::time::Instant;
use callring_cluster::wire::RelayPayload;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::registrar::{Callee, TokenId};
use callring_sip::stateless_proxy::with_field;
use serde::{Deserialize, Serialize};

use super::message_fork::ForwardedMessage;
use super::server_outcome::ServerOutcome;
use crate::io::ControlRequest;
use crate::shard::common::{codec, key_of_user};
use crate::shard::context::ShardContext;

/// The header field in which the member that authenticated a REGISTER passes the user's binding
/// limit to the record's owner.
pub(super) const LIMIT_HEADER: &str = "Callring-Contacts";

/// A request to the owner of a user's bindings.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RegistrarRequest {
    /// A call requests the bindings.
    Phones { user: String, call: CallId },
    /// This connection was lost, so the bindings registered over it are unreachable.
    Gone { flow: FlowId },
    /// Removes all bindings, or the one with this URI.
    Unbind { uri: Option<String> },
    /// A REGISTER whose credentials could not be checked.
    Refresh { flow: Flow, bytes: Bytes },
    /// A MESSAGE, or another proxied request, for the user's UAs.
    Message(ForwardedMessage),
    /// A REGISTER that a server has accepted.
    Accepted(AcceptedRegister),
    /// The push service has rejected this token. A member that runs 0.1.2 ignores the request.
    TokenRejected(TokenId),
}

/// A proxied REGISTER that a server has accepted (NAMES.md N25).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AcceptedRegister {
    pub(crate) user: String,
    pub(crate) flow: Flow,
    pub(crate) bytes: Bytes,
    /// The longest expiry to grant.
    pub(crate) max_s: u32,
    /// The expiry of the first Contact that the request binds, or 1 if it binds none.
    pub(crate) requested_s: u32,
}

/// Routes the request to the owner of the user's bindings, which responds to it. The outcome
/// follows the request in the signal.
pub(crate) fn store_accepted(
    cx: &mut ShardContext,
    accepted: AcceptedRegister,
    outcome: Option<&ServerOutcome>,
    now: Instant,
) {
    let key = key_of_user(&cx.ids.sealer, &accepted.user);
    let request = RegistrarRequest::Accepted(accepted);
    let body = codec::encode_signal(RelayPayload::CREATE, &(request, outcome));
    cx.send_signal(key, body, now);
}

impl RegistrarRequest {
    fn body(&self) -> Bytes {
        codec::encode(self).into()
    }
}

/// Builds the control request that removes all of a user's bindings, or the one with `uri`. Send it
/// to the shard of its key.
#[must_use]
pub fn unregister(sealer: &Sealer, user: &str, uri: Option<&str>) -> ControlRequest {
    let uri = uri.map(str::to_owned);
    ControlRequest::Signal {
        key: key_of_user(sealer, user),
        body: RegistrarRequest::Unbind { uri }.body(),
    }
}

/// Requests a user's bindings for a call.
pub(crate) fn request_bindings(cx: &mut ShardContext, call: CallId, user: &str, now: Instant) {
    let key = key_of_user(&cx.ids.sealer, user);
    let user = user.to_owned();
    cx.send_signal(key, RegistrarRequest::Phones { user, call }.body(), now);
}

/// Reports the loss of a connection over which this user registered.
pub(crate) fn report_connection_lost(
    cx: &mut ShardContext,
    user: CallId,
    flow: FlowId,
    now: Instant,
) {
    cx.send_signal(user, RegistrarRequest::Gone { flow }.body(), now);
}

/// Reports that the push service has rejected one of this user's tokens.
pub(super) fn report_rejected_token(
    cx: &mut ShardContext,
    user: CallId,
    id: TokenId,
    now: Instant,
) {
    cx.send_signal(user, RegistrarRequest::TokenRejected(id).body(), now);
}

/// Adds the binding limit to a REGISTER for the record's owner. Only the first such field counts
/// there, so the UA cannot forge it.
pub(super) fn with_binding_limit(request: &Message, contacts: Option<usize>) -> Bytes {
    if contacts.is_none() && request.header_named(LIMIT_HEADER).is_none() {
        return request.bytes().clone();
    }

    // A value that is not a number selects the configured limit.
    let contacts = contacts.map_or_else(|| "usual".to_owned(), |max| max.to_string());
    with_field(request, LIMIT_HEADER, &contacts)
}

/// Forwards a REGISTER whose credentials cannot be checked. It may only refresh existing bindings.
pub(super) fn request_unverified_refresh(
    cx: &mut ShardContext,
    key: CallId,
    request: &Message,
    flow: &Flow,
    now: Instant,
) {
    let flow = flow.clone();
    let bytes = request.bytes().clone();
    cx.send_signal(key, RegistrarRequest::Refresh { flow, bytes }.body(), now);
}

/// Routes a request to the owner of the user's bindings, with the header fields to forward.
pub(crate) fn send_message(
    cx: &mut ShardContext,
    callee: Callee<'_>,
    request: &Message,
    flow: &Flow,
    headers: Vec<(String, String)>,
    now: Instant,
) {
    let key = key_of_user(&cx.ids.sealer, callee.user);
    let forwarded = ForwardedMessage {
        flow: flow.clone(),
        bytes: request.bytes().clone(),
        headers,
        instance: callee.instance.map(str::to_owned),
    };
    cx.send_signal(key, RegistrarRequest::Message(forwarded).body(), now);
}

/// Responds to a request for a user that has no record.
pub(crate) fn respond_not_registered(cx: &mut ShardContext, request_body: &[u8], now: Instant) {
    match postcard::from_bytes(request_body) {
        Ok(RegistrarRequest::Phones { user, call }) => {
            let phones = Vec::new();
            cx.send_signal(call, Phones { user, phones }.body(), now);
        }
        Ok(RegistrarRequest::Refresh { flow, bytes }) => {
            if let Ok(request) = Message::parse(bytes) {
                cx.authenticator().reject_unverifiable(&request, &flow);
            }
        }
        Ok(RegistrarRequest::Message(forwarded)) => {
            // An in-dialog request is also sent over its own flow.
            if let Ok(request) = Message::parse(forwarded.bytes.clone())
                && request.to_tag().is_none()
            {
                if forwarded.may_precede_binding(&request) {
                    // A retransmission will find the record.
                    return cx.stats.rejected.count("not_registered");
                }

                let flow = forwarded.flow;
                cx.admission()
                    .log_uncharged_rejection(&request, &flow, 480, Reason::NotRegistered);
                cx.sender().respond(&request, &flow, 480);
            }
        }
        Ok(_) | Err(_) => {}
    }
}
