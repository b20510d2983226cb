//! Builds our in-dialog requests and ACKs, and keeps requests that are to be re-issued (RFC 3261
//! 12.2.1, 13.2.2.4, 15.1.1).
//!
//! [`RequestWriter`] combines three inputs: the dialog, the method, headers and body, and the
//! [`Egress`] (transport path, Via branch and CSeq bound) from the shard. It allocates the CSeq,
//! records any offer, and queues the request in a new client transaction.
//!
//! A request must be built again after a challenge, a 422, a failover to another server, or a
//! takeover, in which another cluster member becomes the call's owner. [`PendingRequest`] keeps the
//! parts that stay the same, and drops the headers that the writer generates.

use bytes::Bytes;
use callring_base::flow::Flow;
use serde::{Deserialize, Serialize};

use super::client_transaction::{AckState, ClientTx, RequestPurpose, StoredAck};
use super::client_transactions::ClientTransactions;
use super::dial::Dial;
use super::error::CallError;
use super::offers::{HeldAnswer, version_sdp};
use super::outbox::Outbox;
use crate::capabilities::{ALLOW, SUPPORTED_VALUE};
use crate::dialog::body::map_sdp;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, is_session_refresh, is_target_refresh, next_hop, request_flow};
use crate::digest::{DigestClient, SignedRequest};
use crate::effect::ClientRequestId;
use crate::header::HeaderName;
use crate::message::Field;
use crate::method::Method;

/// The values that the shard supplies for an outgoing request.
#[derive(Clone, Debug)]
pub struct Egress {
    /// The flow to send on. Its remote address is the fallback if the next hop is a host name.
    pub flow: Flow,
    /// The request's Via branch, which contains a [locator](crate::locator).
    pub branch: Box<str>,
    /// For an INVITE, the branch of its ACK.
    pub ack_branch: Option<Box<str>>,
    /// Our CSeq numbers start above this. A previous owner of the call may have used numbers that
    /// it did not replicate, and the peer rejects a number that it has already seen (PROTOCOL.md
    /// rule 23).
    pub cseq_floor: u32,
}

/// A request that is waiting to be sent or re-issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRequest {
    /// A fixed CSeq, for a leg's first request or a failover. `None` allocates a new one.
    fixed_cseq: Option<u32>,
    method: Method,
    headers: Vec<(String, String)>,
    body: Option<(String, Bytes)>,
    purpose: RequestPurpose,
    /// The application's label for the request, or 0.
    mark: u32,
    /// Digest authentication state. Not replicated: a new owner is challenged again.
    #[serde(skip)]
    digest: Option<Box<DigestClient>>,
}

/// The headers that carry credentials.
const CREDENTIALS: [HeaderName; 2] = [HeaderName::Authorization, HeaderName::ProxyAuthorization];

impl PendingRequest {
    /// The first attempt of a leg's initial INVITE.
    pub(super) fn first(dial: &Dial) -> Self {
        Self {
            fixed_cseq: Some(1),
            method: Method::Invite,
            headers: dial.fields(),
            body: dial.body.clone(),
            purpose: RequestPurpose::Dial,
            mark: 0,
            digest: None,
        }
    }

    /// The same request for another server. Only the branch changes (RFC 3263 4.3), so that a UA
    /// behind both servers rings once (RFC 3261 8.2.2.2).
    pub(super) fn for_next_target(client: &ClientTx) -> Option<Self> {
        let fixed_cseq = client.cseq();
        Self::from_transaction(client).map(|pending| Self {
            fixed_cseq,
            ..pending
        })
    }

    /// Recovers a transaction's request, to be sent with a new CSeq. Returns `None` if the stored
    /// request cannot be parsed.
    pub(super) fn from_transaction(client: &ClientTx) -> Option<Self> {
        let request = client.message()?;

        // If we authenticate the request ourselves, `write` computes new credentials, so the
        // existing ones are dropped.
        let has_digest = client.digest.is_some();
        // The headers that `write` generates.
        let is_generated = |field: &Field<'_>| match field.name {
            HeaderName::Via
            | HeaderName::MaxForwards
            | HeaderName::Route
            | HeaderName::From
            | HeaderName::To
            | HeaderName::CallId
            | HeaderName::CSeq
            | HeaderName::Contact
            | HeaderName::Allow
            | HeaderName::ContentType
            | HeaderName::ContentLength => true,
            HeaderName::Supported => is_own_supported(field.value),
            name => has_digest && CREDENTIALS.contains(&name),
        };

        let fields = request.fields().filter(|field| !is_generated(field));
        let content_type = request.content_type().map(str::to_owned);
        Some(Self {
            fixed_cseq: None,
            method: client.method.clone(),
            headers: fields
                .map(|field| (field.name_text.to_owned(), field.value.to_owned()))
                .collect(),
            body: content_type
                .map(|content_type| (content_type, Bytes::copy_from_slice(request.body()))),
            purpose: client.purpose,
            mark: client.label,
            digest: client.digest.clone(),
        })
    }

    /// The CSeq number that the request must use, if any.
    pub(super) fn fixed_cseq(&self) -> Option<u32> {
        self.fixed_cseq
    }

    /// Returns a copy without Authorization and Proxy-Authorization.
    #[must_use]
    pub fn without_credentials(&self) -> Self {
        let mut bare = self.clone();
        let is_credential =
            |name: &str| CREDENTIALS.contains(&HeaderName::from_bytes(name.as_bytes()));
        bare.headers.retain(|(name, _)| !is_credential(name));
        bare
    }

    /// The label and method, if the application awaits the outcome.
    pub(super) fn reported_as(&self) -> Option<(u32, Method)> {
        let reported = self.purpose == RequestPurpose::App && self.method != Method::Bye;
        reported.then(|| (self.mark, self.method.clone()))
    }

    /// Sets a header that may occur only once.
    pub(super) fn replace(&mut self, name: &str, value: &str) {
        self.headers
            .retain(|(other, _)| !other.eq_ignore_ascii_case(name));
        self.headers.push((name.to_owned(), value.to_owned()));
    }
}

/// Borrows the fields of a leg that are needed to build a request.
pub(super) struct RequestWriter<'a> {
    pub(super) dialog: &'a mut Dialog,
    pub(super) clients: &'a mut ClientTransactions,
    pub(super) negotiation: &'a mut Negotiation,
    pub(super) sdp_answer: &'a mut HeldAnswer,
    pub(super) out: &'a mut Outbox,
    /// The Max-Forwards of the initial INVITE.
    pub(super) dial_max_forwards: u8,
    /// The digest state for the next request.
    pub(super) digest: Option<Box<DigestClient>>,
}

impl RequestWriter<'_> {
    /// Builds and queues an in-dialog request or the initial INVITE.
    pub(super) fn write(
        &mut self,
        method: Method,
        purpose: RequestPurpose,
        headers: &[(String, String)],
        body: Option<(&str, &[u8])>,
        egress: Egress,
    ) -> Result<ClientRequestId, CallError> {
        let hop = next_hop(self.dialog);
        // A next hop that is a host name is reached on the flow of the peer's last request (SIP.md
        // S6).
        let flow = request_flow(&egress.flow, self.dialog, &hop);
        let cseq = self.dialog.next_seq(egress.cseq_floor);

        let offer = self.record_offer(&method, body, cseq);
        let body =
            body.map(|(content_type, body)| (content_type, offer.as_deref().unwrap_or(body)));

        let signed = SignedRequest {
            method: method.as_str(),
            uri: &hop.uri,
            body: body.map(|(_, body)| body).unwrap_or_default(),
        };
        let credentials = self
            .digest
            .as_mut()
            .map(|digest| digest.authorization_fields(&signed, &egress.branch));

        if is_target_refresh(&method) {
            self.dialog.set_contact(&flow);
        }

        let dialog = &self.dialog;
        let mut builder = dialog.request(method.clone(), hop, &flow, &egress.branch);
        if purpose == RequestPurpose::Dial {
            builder = builder.max_forwards(self.dial_max_forwards);
        }
        if is_target_refresh(&method) {
            builder = builder.contact(dialog.contact.as_str());
        }
        if is_session_refresh(&method) {
            builder = builder.header("Allow", ALLOW);

            // If the INVITE has no offer, a reliable 1xx would carry one, and our PRACK would need
            // an answer (RFC 3262 5). Only the application can supply that answer, so it decides
            // whether to list 100rel.
            let is_offerless_dial = purpose == RequestPurpose::Dial && body.is_none();
            if !is_offerless_dial {
                builder = builder.header("Supported", SUPPORTED_VALUE);
            } else if !lists_100rel_and_timer(headers) {
                builder = builder.header("Supported", "timer");
            }
        }

        builder = builder.headers(headers.iter().chain(credentials.iter().flatten()));
        if let Some((content_type, body)) = body {
            builder = builder.body(content_type, body);
        }
        let request = builder.cseq(cseq).build()?;

        let client = ClientTx {
            digest: self.digest.take(),
            ..ClientTx::new(
                &egress.branch,
                method,
                flow,
                request,
                purpose,
                egress.ack_branch,
            )
        };
        Ok(self.clients.begin(client, self.out))
    }

    /// Builds and queues a stored request.
    pub(super) fn reissue(
        &mut self,
        request: &PendingRequest,
        egress: Egress,
    ) -> Result<(), CallError> {
        self.digest.clone_from(&request.digest);
        let id = self.write(
            request.method.clone(),
            request.purpose,
            &request.headers,
            as_body(&request.body),
            egress,
        )?;
        self.clients.set_label(id, request.mark);
        Ok(())
    }

    /// Records an offer in our request and returns the body with the correct SDP version. Returns
    /// `None` if the request makes no offer.
    fn record_offer(
        &mut self,
        method: &Method,
        body: Option<(&str, &[u8])>,
        cseq: u32,
    ) -> Option<Bytes> {
        if !is_session_refresh(method) {
            return None;
        }

        let (content_type, body) = body?;
        let offer = map_sdp(content_type, body, |offer| {
            version_sdp(self.negotiation, &self.dialog.session, offer)
        })?;
        self.negotiation.on_our_offer(cseq);
        Some(offer)
    }

    /// Acknowledges a previous owner's re-INVITEs without having seen their 2xx. The peer may be
    /// sending that 2xx to a dead address or connection, and ends the call if no ACK arrives
    /// (SIP.md S4). This runs when a later INVITE or UPDATE of ours, `later`, has got a final
    /// response with `status`.
    pub(super) fn acknowledge_abandoned(&mut self, later: ClientRequestId, status: u16) {
        let Some(later) = self.clients.find(later) else {
            return;
        };
        if !is_session_refresh(&later.method) || later.is_given_up() {
            return;
        }

        let mut ids = Vec::new();
        for client in self.clients.iter() {
            // The 2xx may never reach us if the re-INVITE used a connection, or was sent from
            // another address of ours than `later`.
            let may_miss_2xx =
                client.flow.is_stream() || client.flow.advertise != later.flow.advertise;
            if may_miss_2xx && client.is_abandoned_reinvite() {
                ids.push(client.id);
            }
        }
        if ids.is_empty() {
            return;
        }

        // A peer accepts an INVITE only after it has sent its final response to the previous one
        // (RFC 3261 14.2). A 2xx to `later` therefore shows that the earlier re-INVITEs are over.
        let is_completed = later.method == Method::Invite && status < 300;
        let flow = later.flow.clone();
        for id in ids {
            let invite = self.clients.find(id).and_then(ClientTx::invite);
            match invite.map(|invite| &invite.ack) {
                Some(AckState::Absent) => self.acknowledge(id, Some(&flow)),
                Some(AckState::Sent(_)) => {
                    self.clients.retransmit_ack(id, self.out);
                    if is_completed {
                        self.clients.remove(id);
                    }
                }
                _ => {}
            }
        }
    }

    /// Builds the ACK for a 2xx, which is a separate in-dialog request (RFC 3261 13.2.2.4). The ACK
    /// confirms the change to the peer, so it waits at the [gate](crate::effect) until the change
    /// is replicated. It uses the given flow, or else the INVITE's.
    pub(super) fn acknowledge(&mut self, id: ClientRequestId, egress: Option<&Flow>) {
        let Some(client) = self.clients.find(id) else {
            return;
        };
        let Some(invite) = client.message() else {
            return;
        };

        let cseq = invite.cseq_number();
        let session = &mut self.dialog.session;
        let answer = if client.is_unanswered() {
            // The 2xx has not arrived; see `acknowledge_abandoned`. If the INVITE had no offer, the
            // 2xx has one, and our last SDP serves as the answer.
            let had_prack = client.invite().is_some_and(|state| state.rseq.is_some());
            let owes_answer = !client.has_offer() && !had_prack && !session.local.is_empty();
            owes_answer.then(|| session.local.clone())
        } else {
            self.sdp_answer.take(cseq, self.negotiation, session)
        };

        let hop = next_hop(self.dialog);
        let Some(branch) = client.invite().and_then(|state| state.ack_branch.as_ref()) else {
            return;
        };
        let flow = request_flow(egress.unwrap_or(&client.flow), self.dialog, &hop);
        let mut ack = self.dialog.request(Method::Ack, hop, &flow, branch);

        // An ACK cannot be challenged, so it copies the INVITE's credentials (RFC 3261 13.2.2.4).
        for name in CREDENTIALS {
            for value in invite.headers(name) {
                ack = ack.header(name.as_str(), value);
            }
        }
        if let Some(answer) = &answer {
            ack = ack.body("application/sdp", answer.as_ref());
        }

        let Ok(bytes) = ack.cseq(cseq).build() else {
            return;
        };
        self.clients
            .queue_ack(id, StoredAck { flow, bytes }, self.out);
    }
}

/// Whether one of the application's Supported fields lists both `100rel` and `timer`.
fn lists_100rel_and_timer(headers: &[(String, String)]) -> bool {
    headers.iter().any(|(name, value)| {
        name == "Supported" && value.contains("100rel") && value.contains("timer")
    })
}

/// Whether this Supported value came from `write` and not from the application.
fn is_own_supported(value: &str) -> bool {
    matches!(value, SUPPORTED_VALUE | "timer")
}

/// Borrows a stored Content-Type and body.
pub(super) fn as_body(body: &Option<(String, Bytes)>) -> Option<(&str, &[u8])> {
    body.as_ref()
        .map(|(content_type, body)| (&**content_type, &**body))
}
