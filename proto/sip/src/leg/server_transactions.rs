//! The server transactions of a leg: their response state and response flows (RFC 3261 17.2).
//!
//! A request is *open* until its final response is chosen. That response is then queued for the
//! [gate](crate::effect), and reaches the RFC 3261 state machine only when the gate releases it,
//! which can wait until the call's record is up to date. A snapshot stores a queued response as
//! sent, so that a cluster member that takes the call over can retransmit it.
//!
//! Each transaction has its own flow for responses. That flow follows the latest retransmission of
//! the request, and is replaced when a connection is lost. The methods change only the list and the
//! outbox, and do not interpret requests or responses.

use bytes::Bytes;
use callring_base::flow::{Flow, FlowId};
use callring_base::limits::SERVER_TRANSACTIONS_PER_CALL_MAX;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::flow_switch::is_inbound;
use super::outbox::Outbox;
use crate::effect::RequestId;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::key::{Rfc2543Fields, TransactionKey};
use crate::transaction::server_invite::{ServerInvite, ServerInviteSnapshot, State};
use crate::transaction::server_non_invite::{ServerNonInvite, ServerNonInviteSnapshot};
use crate::transaction::{Action, RELIABLE};
use crate::write::{ResponseBuilder, response_target};

/// The state machine of a server transaction, by the kind of its request.
#[derive(Clone, Debug)]
enum ServerMachine {
    Invite(ServerInvite),
    NonInvite(ServerNonInvite),
}

/// How much a response may exceed twice the request's size and still be replayed over UDP.
const RESPONSE_OVERHEAD_BYTES: usize = 1_024;

/// The state of a request's final response.
#[derive(Clone, Debug)]
enum ResponseState {
    /// No final response yet. The request is kept to build one.
    Pending(Box<Message>),
    /// Built and included in snapshots, but not yet released.
    Queued { status: u16, response: Bytes },
    /// Released and held by the state machine.
    Sent,
}

/// A server transaction: one request that we have received.
#[derive(Clone, Debug)]
struct ServerTx {
    id: RequestId,
    key: TransactionKey,
    method: Method,
    cseq: u32,
    /// The flow for responses, with the remote address of RFC 3261 18.2.2.
    response_flow: Flow,
    machine: ServerMachine,
    response: ResponseState,
}

/// A [`ServerTx`] in a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ServerTxSnapshot {
    key: TransactionKey,
    method: Method,
    cseq: u32,
    reply: Flow,
    machine: MachineSnapshot,
    /// The request, while it has no final response.
    open: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum MachineSnapshot {
    Invite(ServerInviteSnapshot),
    Other(ServerNonInviteSnapshot),
}

/// A leg's server transactions, in order of arrival.
#[derive(Clone, Debug, Default)]
pub struct ServerTransactions {
    list: Vec<ServerTx>,
    /// The last request ID assigned. It survives a takeover.
    last_id: u32,
}

/// A final response that has just been released.
pub(super) struct SentResponse {
    pub(super) method: Method,
    pub(super) cseq: u32,
    pub(super) status: u16,
    pub(super) flow: Flow,
    pub(super) response: Bytes,
}

/// A server transaction that has terminated.
pub(super) struct TerminatedTx {
    pub(super) is_invite: bool,
    pub(super) cseq: u32,
    /// It never got a final response.
    pub(super) is_unanswered: bool,
}

/// A 2xx to an INVITE that is queued but not yet released.
pub(super) struct QueuedSuccess<'a> {
    pub(super) cseq: u32,
    pub(super) flow: &'a Flow,
    pub(super) response: &'a Bytes,
}

impl ServerTransactions {
    // ---- queries ----

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// Makes the key of an ACK or CANCEL match its INVITE, by copying the sent-by from the INVITE
    /// with the same branch and CSeq. A UA behind NAT may have replaced its sent-by with the public
    /// address that it learnt from our response.
    pub(super) fn adopt_sent_by(&self, key: &mut TransactionKey, cseq: u32) {
        let TransactionKey::Rfc3261 {
            branch, sent_by, ..
        } = key
        else {
            return;
        };

        for server in self.list.iter().filter(|server| server.cseq == cseq) {
            if let TransactionKey::Rfc3261 {
                branch: invite_branch,
                sent_by: invite_sent_by,
                method: Method::Invite,
            } = &server.key
                && invite_branch == branch
                && invite_sent_by != sent_by
            {
                sent_by.clone_from(invite_sent_by);
            }
        }
    }

    fn find(&self, key: &TransactionKey) -> Option<&ServerTx> {
        self.list.iter().find(|server| server.key == *key)
    }

    /// Whether the transaction `key` exists.
    #[must_use]
    pub fn has(&self, key: &TransactionKey) -> bool {
        self.find(key).is_some()
    }

    /// Whether an INVITE was accepted with a 2xx; `None` if `key` is not a known INVITE.
    pub(super) fn is_accepted(&self, key: &TransactionKey) -> Option<bool> {
        match &self.find(key)?.machine {
            ServerMachine::Invite(machine) => {
                Some(matches!(machine.state(), State::Accepted { .. }))
            }
            ServerMachine::NonInvite(_) => None,
        }
    }

    /// Whether a final response has been released.
    pub(crate) fn is_answered(&self, key: &TransactionKey) -> bool {
        self.find(key).is_some_and(|server| match &server.machine {
            ServerMachine::Invite(machine) => machine.is_answered(),
            ServerMachine::NonInvite(machine) => machine.is_answered(),
        })
    }

    /// The key of the oldest transaction with this method.
    pub(super) fn oldest_key_of(&self, method: &Method) -> Option<&TransactionKey> {
        self.list
            .iter()
            .find(|server| server.method == *method)
            .map(|server| &server.key)
    }

    /// The requests that have no final response yet.
    pub(super) fn open(&self) -> impl Iterator<Item = OpenRequest<'_>> {
        self.list.iter().filter_map(ServerTx::open)
    }

    pub(super) fn find_open(&self, id: RequestId) -> Option<OpenRequest<'_>> {
        self.open().find(|open| open.id == id)
    }

    /// Whether a request with this method has no final response yet.
    pub(super) fn has_open(&self, method: &Method) -> bool {
        self.open().any(|open| open.request.method() == method)
    }

    pub(super) fn id_of(&self, key: &TransactionKey) -> Option<RequestId> {
        self.find(key).map(|server| server.id)
    }

    /// Whether the transaction `key` still lacks a final response.
    pub(super) fn is_open(&self, key: &TransactionKey) -> bool {
        self.find(key).is_some_and(|server| server.open().is_some())
    }

    /// Whether any final response is missing or not yet released.
    pub(super) fn owes_response(&self) -> bool {
        !self.list.iter().all(ServerTx::has_sent_final)
    }

    /// Whether any transaction has not terminated.
    pub(super) fn is_live(&self) -> bool {
        self.list
            .iter()
            .any(|server| !server.machine.is_terminated())
    }

    pub(super) fn queued_success(&self) -> Option<QueuedSuccess<'_>> {
        self.list.iter().find_map(|server| match &server.response {
            ResponseState::Queued { status, response }
                if server.method == Method::Invite && *status < 300 =>
            {
                Some(QueuedSuccess {
                    cseq: server.cseq,
                    flow: &server.response_flow,
                    response,
                })
            }
            _ => None,
        })
    }

    /// The bytes of the latest INVITE while it has no final response. After that, the final
    /// response while it is queued, or while it is a failure that has had no ACK.
    pub(super) fn incomplete_invite(&self) -> Option<&Bytes> {
        let last = self
            .list
            .iter()
            .rfind(|server| server.method == Method::Invite)?;
        match &last.response {
            ResponseState::Pending(request) => Some(request.bytes()),
            ResponseState::Queued { response, .. } => Some(response),
            ResponseState::Sent => last.machine.unacked_failure(),
        }
    }

    /// The ID and response flow of the INVITE with this CSeq.
    pub(super) fn invite(&self, cseq: u32) -> Option<(RequestId, &Flow)> {
        self.list
            .iter()
            .find(|server| server.method == Method::Invite && server.cseq == cseq)
            .map(|server| (server.id, &server.response_flow))
    }

    /// Whether every final response has been released and, if necessary, acknowledged.
    pub(super) fn are_complete(&self) -> bool {
        self.list.iter().all(ServerTx::is_complete)
    }

    /// Whether all transactions are accepted INVITEs or BYEs.
    pub(super) fn only_invite_or_bye(&self) -> bool {
        self.list.iter().all(|server| match &server.machine {
            ServerMachine::Invite(machine) => matches!(machine.state(), State::Accepted { .. }),
            ServerMachine::NonInvite(_) => server.method == Method::Bye,
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.list.iter().filter_map(|server| match &server.machine {
            ServerMachine::Invite(machine) => machine.next_deadline(),
            ServerMachine::NonInvite(machine) => machine.next_deadline(),
        });
        deadlines.min()
    }

    // ---- events ----

    /// Starts a transaction. At the limit, the oldest completed one is evicted, but never that of
    /// the leg's initial request, whose method is `initial`: a delayed copy of that would create
    /// another call.
    pub(super) fn begin(
        &mut self,
        request: Message,
        flow: &Flow,
        initial: &Method,
        now: Instant,
        out: &mut Outbox,
    ) -> RequestId {
        let response_flow = reply_flow(&request, flow);
        let mut actions = Vec::new();
        // `RELIABLE` is false: the machines run as over UDP on every transport.
        let machine = if *request.method() == Method::Invite {
            let trying = ResponseBuilder::new(&request, 100)
                .source(flow.remote)
                .build()
                .unwrap_or_default();
            ServerMachine::Invite(ServerInvite::new(RELIABLE, trying, now, &mut actions))
        } else {
            ServerMachine::NonInvite(ServerNonInvite::new(RELIABLE, now))
        };
        out.send_actions(&response_flow, actions);

        if self.list.len() >= SERVER_TRANSACTIONS_PER_CALL_MAX {
            self.evict_oldest(initial);
        }

        let id = self.next_id();
        self.list.reserve_exact(1);
        self.list.push(ServerTx {
            id,
            key: server_key(&request),
            method: request.method().clone(),
            cseq: request.cseq_number(),
            response_flow,
            machine,
            response: ResponseState::Pending(Box::new(request)),
        });
        id
    }

    /// Removes the oldest transaction that has sent its final response, except for the first one
    /// with the method `initial`.
    fn evict_oldest(&mut self, initial: &Method) {
        let initial_key = self.oldest_key_of(initial);
        let may_evict =
            |server: &ServerTx| server.has_sent_final() && Some(&server.key) != initial_key;
        if let Some(oldest) = self.list.iter().position(may_evict) {
            self.list.remove(oldest);
        }
    }

    /// Redirects responses from one flow, or from the connection that replaced it, to another.
    pub(super) fn replace_flow(&mut self, previous: &Flow, new: &Flow) {
        for server in &mut self.list {
            if server.responds_on(previous) {
                server.response_flow = new.clone();
            }
        }
    }

    /// Moves responses back to the peer's connection `inbound` from the outbound connections that
    /// stood in for a lost one.
    pub(super) fn return_to_inbound(&mut self, inbound: &Flow) {
        // `ServerTx::responds_on` counts any outbound connection as `inbound`, so replacing
        // `inbound` with itself moves exactly those responses.
        self.replace_flow(inbound, inbound);
    }

    /// The Via sent-by of the latest request that arrived on `flow`.
    pub(super) fn sent_by(&self, flow: &Flow) -> Option<&str> {
        let latest = self.list.iter().rfind(|server| server.responds_on(flow))?;
        match &latest.key {
            TransactionKey::Rfc3261 { sent_by, .. } => Some(sent_by),
            TransactionKey::Rfc2543 { .. } => None,
        }
    }

    /// Redirects the responses whose connection is `lost`.
    pub(super) fn replace_connection(&mut self, lost: FlowId, new: &Flow) {
        for server in &mut self.list {
            if server.response_flow.id() == Some(lost) {
                server.response_flow = new.clone();
            }
        }
    }

    /// Retransmits the latest provisional or failure response of each unacknowledged INVITE.
    pub(super) fn retransmit_invite_responses(&mut self, out: &mut Outbox) {
        for server in &mut self.list {
            if let ServerMachine::Invite(machine) = &mut server.machine {
                let mut actions = Vec::new();
                machine.on_request(&mut actions);
                out.send_actions(&server.response_flow, actions);
            }
        }
    }

    fn next_id(&mut self) -> RequestId {
        self.last_id = self.last_id.wrapping_add(1);
        RequestId(self.last_id)
    }

    /// Handles a retransmitted request, or the ACK for a non-2xx response. Returns false if no
    /// transaction consumes it.
    pub(super) fn absorb_retransmission(
        &mut self,
        request: &Message,
        key: &TransactionKey,
        flow: &Flow,
        unacked_2xx: Option<&Bytes>,
        now: Instant,
        out: &mut Outbox,
    ) -> bool {
        let Some(server) = self.list.iter_mut().find(|server| server.key == *key) else {
            return false;
        };

        let mut actions = Vec::new();
        match &mut server.machine {
            ServerMachine::Invite(machine) if *request.method() == Method::Ack => {
                // An RFC 2543 peer acknowledges a 2xx with the INVITE's branch. That ACK belongs to
                // the dialog.
                if matches!(machine.state(), State::Accepted { .. }) {
                    return false;
                }
                machine.on_ack(now, &mut actions);
            }
            ServerMachine::Invite(machine) => machine.on_request(&mut actions),
            ServerMachine::NonInvite(machine) => machine.on_request(&mut actions),
        }

        // A retransmission may arrive on another flow; respond on that one.
        server.response_flow = reply_flow(request, flow);

        // A transaction in state Accepted absorbs a retransmitted INVITE without responding. After
        // a takeover, the caller may not have received the 2xx, so it is sent again while it has no
        // ACK (SIP.md S3.7).
        if *request.method() == Method::Invite
            && let ServerMachine::Invite(machine) = &server.machine
            && machine.is_answered()
            && actions.is_empty()
            && let Some(unacked_2xx) = unacked_2xx
        {
            actions.push(Action::Send(unacked_2xx.clone()));
        }

        // A response is about as large as its request. An attacker could send a much smaller
        // request with the same key from a spoofed address, and so use our response to amplify
        // traffic.
        let twice = request.bytes().len().saturating_mul(2);
        let limit = twice.saturating_add(RESPONSE_OVERHEAD_BYTES);
        let amplifies =
            |action: &Action| matches!(action, Action::Send(bytes) if bytes.len() > limit);
        actions.retain(|action| flow.is_stream() || !amplifies(action));

        out.send_actions(&server.response_flow, actions);
        true
    }

    /// Whether a transaction has this request's CSeq number and method.
    pub(super) fn has_same_cseq(&self, request: &Message) -> bool {
        self.list.iter().any(|server| server.matches_cseq(request))
    }

    /// Rebinds a transaction to a duplicate request with a new branch, and rewrites its responses.
    pub(super) fn rebind(&mut self, request: &Message, rewrite: impl Fn(&Bytes) -> Option<Bytes>) {
        let Some(server) = self
            .list
            .iter_mut()
            .find(|server| server.matches_cseq(request))
        else {
            return;
        };

        server.key = server_key(request);
        match &mut server.response {
            ResponseState::Pending(open) => **open = request.clone(),
            ResponseState::Queued { response, .. } => {
                if let Some(rewritten) = rewrite(response) {
                    *response = rewritten;
                }
            }
            ResponseState::Sent => {}
        }

        match &mut server.machine {
            ServerMachine::Invite(machine) => machine.rewrite(rewrite),
            ServerMachine::NonInvite(machine) => machine.rewrite(rewrite),
        }
    }

    /// Stores a request's final response until it is released.
    pub(super) fn queue_final(&mut self, id: RequestId, status: u16, response: Bytes) {
        if let Some(server) = self.list.iter_mut().find(|server| server.id == id) {
            server.response = ResponseState::Queued { status, response };
        }
    }

    /// Sends a released provisional response.
    pub(super) fn send_provisional(&mut self, id: RequestId, response: Bytes, out: &mut Outbox) {
        let Some(server) = self.list.iter_mut().find(|server| server.id == id) else {
            return;
        };

        let mut actions = Vec::new();
        match &mut server.machine {
            ServerMachine::Invite(machine) => machine.provisional(response, &mut actions),
            ServerMachine::NonInvite(machine) => machine.provisional(response, &mut actions),
        }
        out.send_actions(&server.response_flow, actions);
    }

    /// Sends the queued final response, if any.
    pub(super) fn send_final(
        &mut self,
        id: RequestId,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<SentResponse> {
        let server = self.list.iter_mut().find(|server| server.id == id)?;
        let ResponseState::Queued { status, response } = &server.response else {
            return None;
        };

        let status = *status;
        let response = response.clone();
        server.response = ResponseState::Sent;
        let mut actions = Vec::new();
        server
            .machine
            .finish(status, response.clone(), now, &mut actions);
        out.send_actions(&server.response_flow, actions);

        Some(SentResponse {
            method: server.method.clone(),
            cseq: server.cseq,
            status,
            flow: server.response_flow.clone(),
            response,
        })
    }

    pub(super) fn on_timeout(&mut self, now: Instant, out: &mut Outbox) {
        for server in &mut self.list {
            let mut actions = Vec::new();
            match &mut server.machine {
                ServerMachine::Invite(machine) => machine.on_timeout(now, &mut actions),
                ServerMachine::NonInvite(machine) => machine.on_timeout(now, &mut actions),
            }
            out.send_actions(&server.response_flow, actions);
        }
    }

    /// Removes terminated transactions and calls `on_terminated` for each. Frees the list when
    /// empty, which it usually is.
    pub(super) fn sweep(&mut self, mut on_terminated: impl FnMut(&TerminatedTx)) {
        self.list.retain(|server| {
            let is_terminated = server.machine.is_terminated();
            if is_terminated {
                on_terminated(&TerminatedTx {
                    is_invite: server.method == Method::Invite,
                    cseq: server.cseq,
                    is_unanswered: server.open().is_some(),
                });
            }
            !is_terminated
        });

        if self.list.is_empty() {
            self.list = Vec::new();
        }
    }

    pub(super) fn clear(&mut self) {
        self.list.clear();
    }

    // ---- snapshots ----

    pub(super) fn snapshot(&self, now: Instant) -> Vec<ServerTxSnapshot> {
        self.list
            .iter()
            .map(|server| server.snapshot(now))
            .collect()
    }

    /// The request IDs in snapshot order.
    pub(super) fn ids(&self) -> Vec<RequestId> {
        self.list.iter().map(|server| server.id).collect()
    }

    /// The last request ID assigned.
    pub(super) fn last_id(&self) -> u32 {
        self.last_id
    }

    /// Restores the transactions. `ids` are their IDs in the same order; a transaction without one
    /// gets a new ID. `snapshot_at` is the snapshot's time on this node's clock.
    pub(super) fn restore(
        snapshots: Vec<ServerTxSnapshot>,
        ids: Vec<RequestId>,
        last_id: u32,
        snapshot_at: Instant,
    ) -> Self {
        let mut servers = Self {
            list: Vec::with_capacity(snapshots.len()),
            last_id,
        };

        let mut ids = ids.into_iter();
        for snapshot in snapshots {
            let id = ids.next().unwrap_or_else(|| servers.next_id());
            servers
                .list
                .push(ServerTx::restore(id, snapshot, snapshot_at));
        }

        servers
    }
}

/// A received request that has no final response yet.
pub(super) struct OpenRequest<'a> {
    pub(super) id: RequestId,
    pub(super) request: &'a Message,
    /// The flow for responses.
    pub(super) response_flow: &'a Flow,
}

impl ServerMachine {
    fn is_terminated(&self) -> bool {
        match self {
            Self::Invite(machine) => machine.is_terminated(),
            Self::NonInvite(machine) => machine.is_terminated(),
        }
    }

    /// The failure response to an INVITE, while it has no ACK.
    fn unacked_failure(&self) -> Option<&Bytes> {
        if let Self::Invite(machine) = self
            && let State::Completed { response, .. } = machine.state()
        {
            return Some(response);
        }
        None
    }

    /// Passes the final response to the state machine.
    fn finish(&mut self, status: u16, bytes: Bytes, now: Instant, actions: &mut Vec<Action>) {
        match self {
            Self::Invite(machine) if status < 300 => machine.success(bytes, now, actions),
            Self::Invite(machine) => machine.failure(bytes, now, actions),
            Self::NonInvite(machine) => machine.answer(bytes, now, actions),
        }
    }
}

impl ServerTx {
    fn matches_cseq(&self, request: &Message) -> bool {
        self.cseq == request.cseq_number() && self.method == *request.method()
    }

    /// Whether responses use `flow`. If `flow` is a connection that the peer opened, any connection
    /// that we opened (`is_ours`) counts too, because it stands in for the peer's.
    fn responds_on(&self, flow: &Flow) -> bool {
        self.response_flow == *flow || (self.response_flow.is_ours() && is_inbound(flow))
    }

    fn open(&self) -> Option<OpenRequest<'_>> {
        match &self.response {
            ResponseState::Pending(request) => Some(OpenRequest {
                id: self.id,
                request,
                response_flow: &self.response_flow,
            }),
            ResponseState::Queued { .. } | ResponseState::Sent => None,
        }
    }

    fn has_sent_final(&self) -> bool {
        matches!(self.response, ResponseState::Sent)
    }

    /// Whether the final response has been released and, for a rejected INVITE, acknowledged.
    fn is_complete(&self) -> bool {
        if !self.has_sent_final() {
            return false;
        }

        match &self.machine {
            ServerMachine::Invite(machine) => !matches!(
                machine.state(),
                State::Silent { .. } | State::Proceeding { .. } | State::Completed { .. }
            ),
            ServerMachine::NonInvite(machine) => machine.is_answered(),
        }
    }

    /// Takes a snapshot. A queued response is stored as sent.
    fn snapshot(&self, now: Instant) -> ServerTxSnapshot {
        let mut machine = self.machine.clone();
        if let ResponseState::Queued { status, response } = &self.response {
            machine.finish(*status, response.clone(), now, &mut Vec::new());
        }

        ServerTxSnapshot {
            key: self.key.clone(),
            method: self.method.clone(),
            cseq: self.cseq,
            reply: self.response_flow.clone(),
            machine: match &machine {
                ServerMachine::Invite(machine) => MachineSnapshot::Invite(machine.snapshot(now)),
                ServerMachine::NonInvite(machine) => MachineSnapshot::Other(machine.snapshot(now)),
            },
            open: self.open().map(|open| open.request.bytes().clone()),
        }
    }

    fn restore(id: RequestId, snapshot: ServerTxSnapshot, snapshot_at: Instant) -> Self {
        let open = snapshot.open.and_then(|bytes| Message::parse(bytes).ok());
        Self {
            id,
            key: snapshot.key,
            method: snapshot.method,
            cseq: snapshot.cseq,
            response_flow: snapshot.reply,
            machine: match &snapshot.machine {
                MachineSnapshot::Invite(machine) => {
                    ServerMachine::Invite(ServerInvite::restore(machine, snapshot_at))
                }
                MachineSnapshot::Other(machine) => {
                    ServerMachine::NonInvite(ServerNonInvite::restore(machine, snapshot_at))
                }
            },
            response: open.map_or(ResponseState::Sent, |request| {
                ResponseState::Pending(Box::new(request))
            }),
        }
    }
}

/// The server transaction that a request belongs to (RFC 3261 17.2.3).
#[must_use]
pub fn server_key(request: &Message) -> TransactionKey {
    let via = request.top_via().ok();
    let host = via.as_ref().map_or("", |via| via.host.as_str());
    let port = via.as_ref().and_then(|via| via.port);
    let method = request.method();

    TransactionKey::server(request.branch(), host, port, method, || Rfc2543Fields {
        request_uri: request.request_uri().into(),
        to_tag: request.to_tag().unwrap_or_default().into(),
        from_tag: request.from_tag().unwrap_or_default().into(),
        call_id: request.call_id().into(),
        cseq: request.cseq_number(),
        top_via: via.as_ref().map(|via| via.raw).unwrap_or_default().into(),
    })
}

/// Returns the flow for responses to `request` (RFC 3261 18.2.2, RFC 3581 4).
#[must_use]
pub fn reply_flow(request: &Message, flow: &Flow) -> Flow {
    let mut reply = flow.clone();
    if !flow.is_stream()
        && let Ok(via) = request.top_via()
    {
        reply.remote = response_target(&via, flow.remote);
    }
    reply
}
