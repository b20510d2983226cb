//! Tracks this shard's TCP, TLS and WebSocket connections, and the calls and users on each.
//!
//! A connection stays with the member that accepted it, while its calls may be owned by any member.
//! Every message on a connection passes through [`ConnectionTable`], which notes the calls and
//! registered users that depend on the connection. Their owners are notified when it closes
//! (FLOWS.md F2.3). The table also drops bulk requests while a connection is congested.
//!
//! [`transaction_table`] makes up for messages that are lost between this member and a call's
//! owner, and [`closing`] decides when we close a connection ourselves. None of this state is
//! replicated, because the connections fail with this member.
//!
//! A connection is *proven* once it has carried a call or a registration, and is then the last to
//! be closed when the node lacks capacity.

mod closing;
mod drain;
mod peer_connections;
mod state;
mod transaction;
mod transaction_table;

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::map::KeyedState;
use callring_base::time::Instant;
use callring_sip::header::HeaderName;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
use callring_sip::method::Method;

use self::closing::{CHECK_INTERVAL, SoleConnection};
use self::drain::DrainPacer;
use self::peer_connections::PeerConnections;
pub(crate) use self::state::AffectedCall;
use self::state::{ConnectionState, DrainState};
use self::transaction::DisconnectOutcome;
use self::transaction_table::{TransactionId, TransactionTable};
use super::auth::ConnectionLogins;
use super::common::{earliest, key_of_registration};
use super::context::ShardContext;
use crate::io::{FlowEnd, Output};

/// Requests of calls up to this size are never dropped. A desk phone's INVITE is smaller.
const SMALL_REQUEST_BYTES: usize = 4 << 10;

/// A closed connection, and the calls whose owners must be notified.
pub(crate) struct ClosedConnection {
    pub(crate) flow: Flow,
    pub(crate) calls: Vec<AffectedCall>,
}

/// A UA's message to handle as if it had just arrived.
pub(crate) type Redelivery = (Flow, Bytes);

/// The result of sending a message on a connection.
#[derive(Debug, Default)]
pub(crate) struct SendOutcome {
    /// Set if the connection has gone. The call's owner must be notified.
    pub(crate) lost: Option<AffectedCall>,
    /// Whether to write the message.
    pub(crate) must_write: bool,
    /// The UA's earlier messages to deliver now.
    pub(crate) redeliver: Vec<Redelivery>,
}

impl SendOutcome {
    /// The message is to be written, and nothing else follows from it.
    fn write() -> Self {
        Self {
            must_write: true,
            ..Self::default()
        }
    }
}

/// The connections of one shard, and their transactions.
#[derive(Debug)]
pub(crate) struct ConnectionTable {
    /// The open connections by number.
    open: BTreeMap<u64, ConnectionState>,
    transactions: TransactionTable,
    drain: DrainPacer,
    /// Our open connections to peers that allow only one.
    sole_connections: Vec<SoleConnection>,
    /// The users that have registered over these connections.
    pub(crate) logins: ConnectionLogins,
    pub(crate) peers: PeerConnections,
}

impl ConnectionTable {
    /// Creates an empty table. `move_rate` is the number of connections closed per second in a
    /// drain.
    pub(crate) fn new(hasher: KeyedState, move_rate: u32) -> Self {
        Self {
            drain: DrainPacer::new(move_rate),
            sole_connections: Vec::new(),
            logins: ConnectionLogins::default(),
            peers: PeerConnections::default(),
            open: BTreeMap::new(),
            transactions: TransactionTable::new(hasher),
        }
    }

    fn state_of(&mut self, flow: &Flow) -> Option<&mut ConnectionState> {
        self.open.get_mut(&flow.connection.as_ref()?.number)
    }

    /// Returns whether a call or a registration was accepted on the flow's connection.
    pub(crate) fn is_proven(&self, flow: &Flow) -> bool {
        let state = flow.id().and_then(|id| self.open.get(&id.number));
        state.is_some_and(|state| state.is_proven)
    }

    pub(crate) fn is_open(&self, flow: &Flow) -> bool {
        flow.id()
            .is_some_and(|id| self.open.contains_key(&id.number))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let check = self.sole_connections.iter().map(|sole| sole.check_at).min();
        earliest([
            self.transactions.next_deadline(),
            check,
            self.drain.next_deadline(),
            self.peers.next_deadline(),
        ])
    }

    /// Returns whether an INVITE waits for its final response on an inbound connection to an
    /// address of cluster scope.
    pub(crate) fn has_waiting_caller(&self, cx: &ShardContext) -> bool {
        self.transactions.unanswered_invites().any(|flow| {
            self.is_open(flow)
                && cx.transport.has_shared_address()
                && !cx.transport.bypasses_shared_address(flow)
        })
    }

    pub(crate) fn on_opened(&mut self, cx: &ShardContext, flow: &Flow, now: Instant) {
        if cx.transport.is_single_peer_connection(flow) {
            self.sole_connections.push(SoleConnection {
                flow: flow.clone(),
                check_at: now + CHECK_INTERVAL,
            });
        }

        if let Some(connection) = flow
            .connection
            .as_ref()
            .filter(|connection| !connection.is_ours())
        {
            let state = ConnectionState {
                inbound_flow: Some(flow.clone()),
                ..ConnectionState::default()
            };
            self.open.insert(connection.number, state);
        }
        self.ensure_outbound(flow); // an outbound connection opens only to send something
    }

    /// Handles a closed connection. Returns the calls whose owners must be notified (FLOWS.md
    /// F2.3). Messages already received, such as a BYE, are still redelivered.
    ///
    /// An outbound connection reopens on the next message, and unanswered requests are written once
    /// more when they are retransmitted. Their owners are notified only if connecting fails or that
    /// connection closes too (F6.4).
    pub(crate) fn on_closed(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        cause: FlowEnd,
    ) -> Vec<AffectedCall> {
        self.sole_connections
            .retain(|sole| sole.flow.id() != flow.id());
        self.logins.forget(flow);
        self.peers.on_closed(flow);

        let Some(mut state) = flow.id().and_then(|id| self.open.remove(&id.number)) else {
            return Vec::new();
        };
        if !flow.is_ours() {
            return state.take_calls();
        }

        if cause == FlowEnd::Moved && flow.source().is_some() {
            // The owners continue these requests through the address's next holder (F6.9).
            for id in state.requests.into_keys() {
                self.transactions.remove(id);
            }
            return Vec::new();
        }

        let mut unsent = Vec::new();
        let mut waiting = BTreeMap::new();
        let was_established = !cause.is_connect_failure();
        for (id, call) in state.requests {
            match self.transactions.on_disconnect(id, was_established) {
                DisconnectOutcome::Completed | DisconnectOutcome::Rewrite => {}
                DisconnectOutcome::AwaitsFinalResponse => {
                    waiting.insert(id, call);
                }
                DisconnectOutcome::Lost => unsent.extend(call),
            }
        }

        if !waiting.is_empty() {
            // An empty message reopens the connection, which shows whether the server is still
            // there.
            self.ensure_outbound(flow);
            if let Some(state) = self.state_of(flow) {
                state.requests.append(&mut waiting);
            }
            let flow = flow.clone();
            let bytes = Bytes::new();
            cx.outbox.push(Output::Sip { flow, bytes });
        }
        unsent
    }

    /// Handles a message from one of this shard's connections. Returns whether to deliver it now;
    /// otherwise it is queued.
    pub(crate) fn on_received(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        message: &Message,
        now: Instant,
    ) -> bool {
        // Anyone can send a 200, so it counts only if it has a tag that this cluster has issued.
        let our_tag = if message.is_request() {
            message.to_tag()
        } else {
            message.from_tag()
        };
        if self.track_call(cx, flow, message, our_tag).is_some() {
            self.mark_proven_if_call_accepted(cx, flow, message);
        }
        self.logins.on_request(&cx.auth, &cx.ids, message, flow);

        if message.is_request()
            && let Some(state) = self.state_of(flow)
            && state.is_inbound()
            && state.drain != DrainState::Closed
            && !std::mem::replace(&mut state.has_request, true)
        {
            self.peers.on_first_request(cx, flow, message);
        }

        self.transactions.on_received(cx, flow, message, now)
    }

    /// Handles a message that is to be sent on one of this shard's connections.
    pub(crate) fn on_send(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        bytes: &Bytes,
        now: Instant,
    ) -> SendOutcome {
        self.ensure_outbound(flow);
        let Ok(message) = Message::parse(bytes.clone()) else {
            // An unparsable message is our response to an unparsable request.
            return self.drop_if_closed(cx, flow, SendOutcome::write(), None);
        };
        if self.should_drop(flow, &message) {
            cx.stats.rejected.count("choked");
            return SendOutcome::default();
        }

        self.mark_proven_if_call_accepted(cx, flow, &message);
        self.note_registered(cx, flow, &message);
        self.logins
            .on_response(&cx.auth, &cx.ids, &message, flow, now);

        let (our_tag, branch) = if message.is_request() {
            (message.from_tag(), message.branch())
        } else {
            (message.to_tag(), None)
        };
        let call = self
            .track_call(cx, flow, &message, our_tag)
            .map(|locator| AffectedCall {
                locator,
                unsent_branch: branch.map(str::to_owned),
            });

        let Some(id) = TransactionId::of(cx, flow, &message) else {
            return self.drop_if_closed(cx, flow, SendOutcome::write(), call);
        };
        let outcome = self.transactions.on_send(cx, id, flow, &message, now);

        // A response on our own connection that has no transaction here was redirected to it,
        // because the connection of its request is lost (FLOWS.md F5.3).
        let is_redirected = || flow.is_ours() && !self.transactions.contains(id);
        if outcome.must_write && (message.is_request() || is_redirected()) {
            self.note_request(flow, id, call.as_ref());
        }

        self.drop_if_closed(cx, flow, outcome, call)
    }

    /// Returns `outcome`, unless its message would be written to a connection that is closed. The
    /// message is then dropped, and the owner of its `call` must be notified.
    fn drop_if_closed(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        outcome: SendOutcome,
        call: Option<AffectedCall>,
    ) -> SendOutcome {
        let is_closed = self
            .state_of(flow)
            .is_none_or(|state| state.drain == DrainState::Closed);
        if !(outcome.must_write && is_closed) {
            return outcome;
        }

        cx.stats.rejected.count("flow_lost");
        SendOutcome {
            lost: call,
            must_write: false,
            ..outcome
        }
    }

    /// Marks the connection as proven if `response` accepts a call on it.
    fn mark_proven_if_call_accepted(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        response: &Message,
    ) {
        if matches!(response.status(), Some(200..300))
            && response.method().may_begin()
            && let Some(state) = self.state_of(flow)
        {
            state.mark_proven(cx, flow);
        }
    }

    /// Records a successful REGISTER on its connection.
    fn note_registered(&mut self, cx: &mut ShardContext, flow: &Flow, response: &Message) {
        if *response.method() != Method::Register || response.status() != Some(200) {
            return;
        }

        let user = key_of_registration(&cx.ids.sealer, cx.auth.users.as_deref(), response);
        if let (Some(user), Some(state)) = (user, self.state_of(flow)) {
            state.on_registered(user);
            state.is_shared |= response.values(HeaderName::Via).nth(1).is_some();
            state.mark_proven(cx, flow);
        }
    }

    /// Returns the users that registered over a closed connection.
    pub(crate) fn take_users(&mut self, closed: FlowId) -> Vec<CallId> {
        let state = self.open.get_mut(&closed.number);
        state.map_or_else(Vec::new, |state| std::mem::take(&mut state.users))
    }

    /// Returns the call whose key is encrypted in `our_tag`, the message's local tag (SIP.md S2.2).
    /// Adds that call to those of the connection, or removes it if the message completes a BYE.
    fn track_call(
        &mut self,
        cx: &ShardContext,
        flow: &Flow,
        message: &Message,
        our_tag: Option<&str>,
    ) -> Option<Locator> {
        let locator = cx
            .ids
            .sealer
            .open_tag(message.call_id().as_bytes(), our_tag?)?;

        let number = flow.connection.as_ref()?.number;
        if let Some(state) = self.open.get_mut(&number) {
            let has_ended = *message.method() == Method::Bye && message.status() >= Some(200);
            state.on_call_message(locator, has_ended);
        }
        Some(locator)
    }

    /// Creates the state of an outbound connection, which the runtime opens on the first write.
    fn ensure_outbound(&mut self, flow: &Flow) {
        if let Some(connection) = flow
            .connection
            .as_ref()
            .filter(|connection| connection.is_ours())
        {
            let new = || ConnectionState {
                is_proven: true,
                ..ConnectionState::default()
            };
            self.open.entry(connection.number).or_insert_with(new);
        }
    }

    /// Records a message whose call must be notified if its outbound connection fails.
    fn note_request(&mut self, flow: &Flow, id: TransactionId, call: Option<&AffectedCall>) {
        if flow.is_ours()
            && let Some(state) = self.state_of(flow)
        {
            state.requests.insert(id, call.cloned());
        }
    }

    /// Returns the messages whose redelivery is due.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<Redelivery> {
        self.peers.expire(now);

        let mut expired = Vec::new();
        let is_open = |flow: &Flow| {
            flow.id()
                .is_some_and(|id| self.open.contains_key(&id.number))
        };
        let due = self
            .transactions
            .take_due(now, is_open, |flow, transaction| {
                expired.extend(flow.id().map(|id| (id.number, transaction)));
            });

        for (number, transaction) in expired {
            if let Some(state) = self.open.get_mut(&number) {
                state.requests.remove(&transaction);
            }
        }
        due
    }

    // ---- backpressure ----

    /// Records whether the send queue of the connection with this number is too long.
    pub(crate) fn set_congested(&mut self, number: u64, congested: bool) {
        if let Some(state) = self.open.get_mut(&number) {
            state.congested = congested;
        }
    }

    /// Returns whether to drop the message and rely on its retransmission.
    ///
    /// A connection whose send queue fills is closed (FLOWS.md F1.3), so any caller could
    /// disconnect a UA or trunk by flooding it. Bulk requests are therefore dropped first, as if
    /// lost inside the cluster, and are retransmitted (F1.2).
    fn should_drop(&self, flow: &Flow, message: &Message) -> bool {
        let is_bulk = match message.method() {
            _ if !message.is_request() => false,
            Method::Message => true,
            Method::Notify if message.to_tag().is_none() => true,
            Method::Ack => false, // an ACK has no retransmission timer
            _ => message.bytes().len() > SMALL_REQUEST_BYTES,
        };
        let state = || self.open.get(&flow.connection.as_ref()?.number);
        is_bulk && state().is_some_and(|state| state.congested)
    }
}
