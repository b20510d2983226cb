//! The far end of one leg: an [`Agent`] with a single call, and what it has received.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{InDialogRequest, Message, Method, Reply};
use callring_proto::base::ids::CallId;
use callring_test_ua::{Agent, Call, CallNo, CallState, Content, Outcome, TransactionNo};

use super::invite::{Invite, Offer};
use crate::node::{SIP_ADDRESS, sealer};

const CALL: CallNo = CallNo(0);
/// The first transaction of a caller.
pub(super) const INVITE: TransactionNo = TransactionNo(0);

/// A message that an endpoint has received.
pub(super) struct Received {
    pub(super) message: Message,
    /// Whether the test has been given it as an expected message.
    is_taken: bool,
}

pub(super) struct Leg {
    pub(super) agent: Agent,
    pub(super) address: SocketAddr,
    /// The INVITE that a callee has received. A caller has none.
    pub(super) invite: Option<Message>,
    /// The messages without their retransmissions.
    pub(super) received: Vec<Received>,
    /// When the dialog or its setup has ended.
    pub(super) ended_at: Option<Duration>,
    /// The INVITEs without an offer, whose ACKs have the answer.
    offerless: Vec<TransactionNo>,
}

pub(super) fn cluster_address() -> SocketAddr {
    SIP_ADDRESS.parse().expect("a valid address")
}

impl Leg {
    fn new(number: usize, address: SocketAddr) -> Self {
        let mut agent = Agent::new(address, &format!("leg{number}"));
        agent.set_strict();

        Self {
            agent,
            address,
            invite: None,
            received: Vec::new(),
            ended_at: None,
            offerless: Vec::new(),
        }
    }

    /// Creates a caller that has sent its INVITE. `number` makes its identifiers unique.
    pub(super) fn caller(number: usize, invite: Invite, now: Duration) -> Self {
        let mut leg = Self::new(number, invite.source);
        let call_id = format!("call-{number}@{}", invite.source.ip());
        leg.agent
            .open(call_id, &invite.from, &invite.to, &invite.uri);

        let offer = match invite.offer {
            Offer::Generated => Some(leg.agent.next_sdp(CALL)),
            Offer::Given(sdp) => Some(sdp),
            Offer::Delayed => None,
        };
        let request = InDialogRequest {
            method: Method::Invite,
            headers: invite.headers,
            body: offer.map(sdp_body),
        };
        leg.send(request, now);
        leg
    }

    /// Creates a callee that has received `invite`.
    pub(super) fn callee(
        number: usize,
        address: SocketAddr,
        invite: &Message,
        now: Duration,
    ) -> Self {
        let mut leg = Self::new(number, address);
        leg.agent.receive_request(now, cluster_address(), invite);
        leg.invite = Some(invite.clone());
        leg.keep(invite);
        leg
    }

    pub(super) fn call(&self) -> &Call {
        self.agent.call(CALL)
    }

    /// The key in the cluster's tag. A caller has no tag until it receives a response.
    pub(super) fn key(&self) -> Option<CallId> {
        let call = self.call();
        let locator = sealer().open_tag(call.call_id.as_bytes(), call.remote_tag.as_ref()?);
        locator.map(|locator| locator.call)
    }

    pub(super) fn receive(&mut self, message: &Message, now: Duration) {
        self.keep(message);

        let cluster = cluster_address();
        if message.is_request() {
            self.agent
                .on_datagram(now, cluster, message.bytes().clone());
        } else if let Some(transaction) = self.agent.receive_response(now, cluster, message)
            && *message.method() == Method::Invite
            && matches!(message.status(), Some(200..300))
        {
            let is_offerless = self.offerless.contains(&transaction);
            let answer = is_offerless.then(|| self.agent.next_sdp(CALL));
            self.agent
                .ack_with(transaction, cluster, &Content::sdp(answer));
        }
    }

    /// Stores a message unless it is a retransmission.
    fn keep(&mut self, message: &Message) {
        // An INVITE can have several provisional responses with one status.
        let is_provisional = matches!(message.status(), Some(..200));
        let is_repeated = self.received.iter().any(|earlier| {
            let earlier = &earlier.message;
            earlier.status() == message.status()
                && earlier.cseq() == message.cseq()
                && (!is_provisional || earlier.bytes() == message.bytes())
        });

        if !is_repeated {
            self.received.push(Received {
                message: message.clone(),
                is_taken: false,
            });
        }
    }

    /// Returns the oldest matching message that this has not returned before.
    pub(super) fn take(&mut self, matches: impl Fn(&Message) -> bool) -> Option<Message> {
        let mut untaken = self.received.iter_mut().filter(|it| !it.is_taken);
        let received = untaken.find(|received| matches(&received.message))?;
        received.is_taken = true;
        Some(received.message.clone())
    }

    pub(super) fn send(&mut self, request: InDialogRequest, now: Duration) -> TransactionNo {
        let is_invite = request.method == Method::Invite;
        let is_offerless = is_invite && request.body.is_none();
        let mut content = content(request.headers, request.body);
        if is_invite {
            content = content.with_allow();
        }

        let transaction =
            self.agent
                .request_with(now, (CALL, request.method), cluster_address(), &content);
        self.offerless.extend(is_offerless.then_some(transaction));
        transaction
    }

    /// Responds to the INVITE of a callee. A 2xx without a body gets the agent's SDP.
    pub(super) fn respond(&mut self, reply: Reply, now: Duration) {
        let is_answer = (200..300).contains(&reply.status);
        let body = reply
            .body
            .or_else(|| is_answer.then(|| sdp_body(self.agent.next_sdp(CALL))));

        let content = content(reply.headers, body).with_allow();
        self.agent.respond_with(now, CALL, reply.status, &content);
    }

    /// Returns the final response to a request, or `None` while it is pending.
    pub(super) fn response(&self, request: TransactionNo) -> Option<Result<Message, String>> {
        let transaction = self.agent.exchange(request);
        Some(match transaction.outcome.as_ref()? {
            Outcome::Answered(response) => Ok(response.message.clone()),
            Outcome::TimedOut(_) => Err(format!("the {} has timed out", transaction.method)),
        })
    }

    /// Returns whether this is a caller that has stopped retransmitting its INVITE, and still waits
    /// for the final response.
    pub(super) fn is_proceeding(&self) -> bool {
        self.invite.is_none() && {
            let invite = self.agent.exchange(INVITE);
            invite.outcome.is_none() && !invite.provisional.is_empty()
        }
    }

    /// Records the time if the leg has just ended.
    pub(super) fn note_end(&mut self, now: Duration) {
        if matches!(self.call().state, CallState::Ended(_)) {
            self.ended_at.get_or_insert(now);
        }
    }
}

pub(super) fn sdp_body(sdp: Bytes) -> (String, Bytes) {
    ("application/sdp".to_owned(), sdp)
}

fn content(headers: Vec<(String, String)>, body: Option<(String, Bytes)>) -> Content {
    let (content_type, sdp) = body.unzip();
    Content {
        headers,
        content_type,
        ..Content::sdp(sdp)
    }
}
