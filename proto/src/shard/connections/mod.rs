//! Bridges this shard's reliable connections and the lossy path to a call's owner (FLOWS.md F1.2).
//! A message is written to the connection once, but retransmitted inside the cluster as over UDP.
//!
//! A UA on TCP does not retransmit, so this module does it on the UA's behalf until the owner
//! responds. The owner's retransmissions are not written; they trigger redelivery of the UA's
//! reply. The requests of a dialog are delivered one at a time, because an overtaken one would be
//! rejected for its CSeq.
//!
//! ```text
//!   UA ──> buffered ── redelivered, T1 to T2 ──> call ──────> written once ──> UA
//!             ^                                                    │
//!             └──────────── the UA's earlier reply <───────────────┘ on a retransmission
//! ```
//!
//! This state is not replicated, because the connections fail with this member.

mod drain;
mod state;
mod transaction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use self::drain::DrainPacer;
use self::state::{AffectedCall, ConnectionState, DrainState};
use self::transaction::{DisconnectOutcome, Disposition, StreamTransaction};
use super::auth::ConnectionLogins;
use super::common::{earliest, key_of_registration};
use super::context::ShardContext;
use crate::io::{FlowEnd, Output};
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::limits::{ORDERED_REQUESTS_MAX, STREAM_TRANSACTIONS_MAX};
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_sip::header::HeaderName;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::transaction::key::id_of_branch;

/// The maximum number of messages redelivered in one batch. The remainder stays due.
const REDELIVER_MAX: usize = 256;

/// The maximum number of calls per connection whose owners are notified when it closes. The others
/// find out when they next send.
const CALLS_MAX: usize = 32;

/// Requests of calls up to this size are never dropped. A desk phone's INVITE is smaller.
const SMALL: usize = 4 << 10;

/// The interval between checks of a connection to a peer that allows only one.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A closed connection, and the calls whose owners must be notified.
pub(crate) type ClosedConnection = (Flow, Vec<AffectedCall>);

/// A UA's message to handle as if it had just arrived.
pub(crate) type Redelivery = (Flow, Bytes);

/// The result of sending a message on a connection.
#[derive(Debug, Default)]
pub(crate) struct SendOutcome {
    /// Set if the connection has gone. The call's owner must be notified.
    pub(crate) lost: Option<AffectedCall>,
    /// Whether to write the message.
    pub(crate) written: bool,
    /// The UA's earlier messages to deliver now.
    pub(crate) redeliver: Vec<Redelivery>,
}

/// The header field that has our tag.
#[derive(Clone, Copy)]
enum OurTag {
    To,
    From,
}

/// The connections of one shard, and their transactions.
#[derive(Debug)]
pub(crate) struct ConnectionTable {
    /// The open connections by number.
    open: BTreeMap<u64, ConnectionState>,
    transactions: Map<u128, StreamTransaction>,
    due: BTreeSet<(Instant, u128)>,
    /// Per dialog: the request that has no response yet, and those queued behind it.
    queues: Map<u128, VecDeque<u128>>,
    drain: DrainPacer,
    /// The open connections to peers that allow only one, and when each is next checked.
    singles: Vec<(Flow, Instant)>,
    /// The users that have registered over these connections.
    pub(crate) logins: ConnectionLogins,
}

impl ConnectionTable {
    /// Creates an empty table. `move_rate` is the number of connections closed per second in a
    /// drain.
    pub(crate) fn new(hasher: KeyedState, move_rate: u32) -> Self {
        Self {
            drain: DrainPacer::new(move_rate),
            singles: Vec::new(),
            logins: ConnectionLogins::default(),
            open: BTreeMap::new(),
            transactions: Map::with_hasher(hasher),
            due: BTreeSet::new(),
            queues: Map::with_hasher(hasher),
        }
    }

    fn state_of(&mut self, flow: &Flow) -> Option<&mut ConnectionState> {
        self.open.get_mut(&flow.connection.as_ref()?.number)
    }

    pub(crate) fn is_open(&self, flow: &Flow) -> bool {
        flow.id()
            .is_some_and(|id| self.open.contains_key(&id.number))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let due = self.due.first().map(|(at, _)| *at);
        let single = self.singles.iter().map(|(_, due)| *due).min();
        earliest([due, single, self.drain.next_deadline()])
    }

    pub(crate) fn on_opened(&mut self, cx: &ShardContext, flow: &Flow, now: Instant) {
        if cx.transport.is_single(flow) {
            self.singles.push((flow.clone(), now + CHECK_INTERVAL));
        }
        if let Some(connection) = flow
            .connection
            .as_ref()
            .filter(|connection| !connection.is_ours())
        {
            let state = ConnectionState {
                flow: Some(flow.clone()),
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
        self.singles.retain(|(single, _)| single.id() != flow.id());
        self.logins.forget(flow);

        let Some(state) = flow.id().and_then(|id| self.open.remove(&id.number)) else {
            return Vec::new();
        };
        if !flow.is_ours() {
            return affected_calls(state.calls);
        }

        let mut unsent = Vec::new();
        let mut waiting = BTreeMap::new();
        let reached = cause != FlowEnd::Unreached;
        for (key, request) in state.requests {
            let outcome = match self.transactions.get_mut(&key) {
                Some(transaction) => transaction.on_disconnect(reached),
                // The ACK for a 2xx or a redirected response, neither of which gets a response.
                None if reached => DisconnectOutcome::Completed,
                None => DisconnectOutcome::Lost,
            };

            match outcome {
                DisconnectOutcome::Completed | DisconnectOutcome::Rewrite => {}
                DisconnectOutcome::Waits => {
                    waiting.insert(key, request);
                }
                DisconnectOutcome::Lost => {
                    if let Some(transaction) = self.transactions.remove(&key) {
                        self.due.remove(&(transaction.deadline, key));
                    }
                    unsent.extend(request);
                }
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
        let our_tag = if message.is_request() {
            OurTag::To
        } else {
            OurTag::From
        };
        let call = self.note_carried(cx, flow, message, our_tag);
        if call.is_some() {
            // Our sealed tag is required, since anyone can send a 200.
            self.note_call(cx, flow, message);
        }
        self.logins.on_request(&cx.auth, &cx.ids, message, flow);

        let Some(key) = key(cx, flow, message) else {
            return true;
        };
        if let Some(transaction) = self.transactions.get_mut(&key) {
            let deliver = transaction.on_received(message, now);
            self.schedule(key);
            return deliver;
        }

        if !message.is_request() || *message.method() == Method::Ack {
            return true;
        }
        if self.transactions.len() >= STREAM_TRANSACTIONS_MAX {
            return true;
        }

        let queue = queue_key(cx, flow, message);
        let mut is_queued = false;
        if let Some(queue) = queue {
            let others = self.queues.get_or_insert_with(queue, VecDeque::new);
            if others.len() >= ORDERED_REQUESTS_MAX {
                return true;
            }
            is_queued = !others.is_empty();
            others.push_back(key);
        }

        let transaction = StreamTransaction::server(flow, message, queue, is_queued, now);
        self.transactions.insert(key, transaction);
        self.schedule(key);
        !is_queued
    }

    /// Handles a message that is to be sent on one of this shard's connections.
    pub(crate) fn on_send(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        bytes: &Bytes,
        now: Instant,
    ) -> SendOutcome {
        let mut outcome = SendOutcome {
            lost: None,
            written: true,
            redeliver: Vec::new(),
        };

        self.ensure_outbound(flow);
        let mut carried = None;
        // An unparsable message is our response to an unparsable request.
        if let Ok(message) = Message::parse(bytes.clone()) {
            if self.should_drop(flow, &message) {
                cx.stats.rejected.count("choked");
                outcome.written = false;
                return outcome;
            }

            self.note_call(cx, flow, &message);
            self.note_registered(cx, flow, &message);
            self.logins
                .on_response(&cx.auth, &cx.ids, &message, flow, now);

            let our_tag = if message.is_request() {
                OurTag::From
            } else {
                OurTag::To
            };
            let call = self.note_carried(cx, flow, &message, our_tag);
            let branch = if message.is_request() {
                message.branch()
            } else {
                None
            };
            carried = call.map(|call| (call, branch.map(str::to_owned)));
            if let Some(key) = key(cx, flow, &message) {
                self.track_sent(cx, key, flow, &message, &mut outcome, now);
                // A response without a transaction here replaces one for a lost connection.
                let redirected = || flow.is_ours() && self.transactions.get(&key).is_none();
                if outcome.written && (message.is_request() || redirected()) {
                    self.note_request(flow, key, carried.as_ref());
                }
            }
        }

        let state = self.state_of(flow);
        if outcome.written && state.is_none_or(|state| state.drain == DrainState::Closed) {
            cx.stats.rejected.count("flow_lost");
            outcome.written = false;
            outcome.lost = carried;
        }
        outcome
    }

    fn track_sent(
        &mut self,
        cx: &ShardContext,
        key: u128,
        flow: &Flow,
        message: &Message,
        outcome: &mut SendOutcome,
        now: Instant,
    ) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            // The ACK for a 2xx is a separate request, and is written for every 2xx.
            let is_request = message.is_request() && *message.method() != Method::Ack;
            if is_request && self.transactions.len() < STREAM_TRANSACTIONS_MAX {
                self.transactions
                    .insert(key, StreamTransaction::client(flow, message, now));
                self.schedule(key);
            }
            return;
        };

        let Disposition {
            must_write,
            is_new_response,
        } = if message.is_request() {
            Disposition {
                must_write: transaction.on_send_request(message.method()),
                is_new_response: false,
            }
        } else {
            let hash = cx.ids.sealer.fingerprint(&[message.bytes()]);
            transaction.on_send_response(message, hash, now)
        };
        outcome.written = must_write;
        if !outcome.written && transaction.has_reply() {
            outcome.redeliver.push(redelivery(transaction));
        }

        let queue = if is_new_response {
            transaction.queue.take()
        } else {
            None
        };
        self.schedule(key);
        let next = self.advance_queue(queue, key, now);
        outcome.redeliver.extend(next);
    }

    /// Marks the connection as known once a call on it has been accepted.
    fn note_call(&mut self, cx: &mut ShardContext, flow: &Flow, response: &Message) {
        if matches!(response.status(), Some(200..300))
            && response.method().may_begin()
            && let Some(state) = self.state_of(flow)
        {
            state.mark_known(cx, flow);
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
            state.shared |= response.values(HeaderName::Via).nth(1).is_some();
            state.mark_known(cx, flow);
        }
    }

    /// Returns the users that registered over a closed connection.
    pub(crate) fn take_users(&mut self, closed: FlowId) -> Vec<CallId> {
        let state = self.open.get_mut(&closed.number);
        state.map_or_else(Vec::new, |state| std::mem::take(&mut state.users))
    }

    /// Finds a message's call by our sealed tag in To or From, and updates the connection's list of
    /// calls.
    fn note_carried(
        &mut self,
        cx: &ShardContext,
        flow: &Flow,
        message: &Message,
        our_tag: OurTag,
    ) -> Option<Locator> {
        let tag = match our_tag {
            OurTag::To => message.to_tag(),
            OurTag::From => message.from_tag(),
        };
        let locator = cx.ids.sealer.open_tag(message.call_id().as_bytes(), tag?)?;

        let number = flow.connection.as_ref()?.number;
        if let Some(state) = self.open.get_mut(&number) {
            let has_ended = *message.method() == Method::Bye && message.status() >= Some(200);
            if state.calls.back() != Some(&locator) || has_ended {
                state.calls.retain(|known| known.call != locator.call);
                if !has_ended {
                    state.calls.push_back(locator);
                }
            }
            if state.calls.len() > CALLS_MAX {
                state.calls.pop_front();
            }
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
                known: true,
                ..ConnectionState::default()
            };
            self.open.entry(connection.number).or_insert_with(new);
        }
    }

    /// Records a message whose call must be notified if its outbound connection fails.
    fn note_request(&mut self, flow: &Flow, key: u128, call: Option<&AffectedCall>) {
        if flow.is_ours()
            && let Some(state) = self.state_of(flow)
        {
            state.requests.insert(key, call.cloned());
        }
    }

    /// Returns the messages whose redelivery is due.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<Redelivery> {
        let mut redeliver = Vec::new();
        while redeliver.len() < REDELIVER_MAX {
            if self.due.first().is_none_or(|(at, _)| *at > now) {
                break;
            }
            // Remove the entry first in any case: it may be left over from an earlier transaction
            // with the same key.
            let Some((_, key)) = self.due.pop_first() else {
                break;
            };

            let Some(transaction) = self.transactions.get_mut(&key) else {
                continue;
            };

            if transaction.until <= now {
                let queue = transaction.queue;
                let id = transaction.flow.id();
                if let Some(state) = id.and_then(|id| self.open.get_mut(&id.number)) {
                    state.requests.remove(&key);
                }
                self.transactions.remove(&key);
                redeliver.extend(self.advance_queue(queue, key, now));
                continue;
            }

            if transaction.poll_redelivery(now) {
                redeliver.push(redelivery(transaction));
            }
            self.schedule(key);
        }
        redeliver
    }

    /// Removes a request that has a response, or has expired, from its dialog's queue. Returns the
    /// next request to deliver.
    fn advance_queue(
        &mut self,
        queue: Option<u128>,
        key: u128,
        now: Instant,
    ) -> Option<Redelivery> {
        let queue = queue?;
        let others = self.queues.get_mut(&queue)?;
        let was_head = others.front() == Some(&key);
        others.retain(|other| *other != key);

        let Some(next) = others.front().copied() else {
            self.queues.remove(&queue);
            return None;
        };
        if !was_head {
            return None;
        }

        let transaction = self.transactions.get_mut(&next)?;
        transaction.start(now);
        let message = redelivery(transaction);
        self.schedule(next);
        Some(message)
    }

    /// Updates a transaction's entry in the deadline index.
    fn schedule(&mut self, key: u128) {
        if let Some(transaction) = self.transactions.get_mut(&key) {
            let deadline = transaction.next_deadline();
            self.due.remove(&(transaction.deadline, key));
            transaction.deadline = deadline;
            self.due.insert((deadline, key));
        }
    }

    // ---- backpressure ----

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
            _ => message.bytes().len() > SMALL,
        };
        let state = || self.open.get(&flow.connection.as_ref()?.number);
        is_bulk && state().is_some_and(|state| state.congested)
    }

    // ---- closing ----

    /// Closes our idle connection to a peer that allows only one (`connect = "one"`) once another
    /// member is responsible for it.
    pub(crate) fn close_reassigned(&mut self, cx: &mut ShardContext, now: Instant) {
        for (flow, due) in self.singles.iter_mut().filter(|(_, due)| *due <= now) {
            *due = now + CHECK_INTERVAL;
            let assigned = cx.flows(None).assigned_connection(flow);
            let is_busy = || {
                self.transactions
                    .values()
                    .any(|transaction| transaction.is_open() && transaction.flow.id() == flow.id())
            };
            if assigned.is_some_and(|assigned| assigned.ingress != flow.ingress) && !is_busy() {
                cx.outbox.push(Output::Close {
                    flow: flow.clone(),
                    quietly: false,
                });
            }
        }
    }

    /// Starts or stops closing inbound connections.
    pub(crate) fn set_draining(&mut self, draining: bool, now: Instant) {
        if draining == self.drain.is_active() {
            return;
        }

        let (before, after) = if draining {
            self.drain.begin(now);
            (DrainState::Keep, DrainState::ToClose)
        } else {
            self.drain.stop();
            (DrainState::ToClose, DrainState::Keep)
        };

        let inbound = self.open.values_mut().filter(|state| state.flow.is_some());
        for state in inbound.filter(|state| state.drain == before) {
            state.drain = after;
        }
    }

    /// Returns the inbound connections that the drain still waits for, including half-closed ones,
    /// since a BYE may cross our close. Outside a drain, counts the open ones.
    pub(crate) fn remaining(&self) -> usize {
        let is_draining = self.drain.is_active();
        self.open
            .values()
            .filter(|state| state.flow.is_some())
            .filter(|state| (state.drain != DrainState::Keep) == is_draining)
            .count()
    }

    /// Closes the next batch of idle connections.
    pub(crate) fn close_due(&mut self, now: Instant) -> Vec<ClosedConnection> {
        let count = self.drain.take_due(now);
        if count == 0 {
            return Vec::new();
        }

        let busy: BTreeSet<u64> = self
            .transactions
            .values()
            .filter(|transaction| transaction.is_open())
            .filter_map(|transaction| Some(transaction.flow.id()?.number))
            .collect();
        let mut idle = Vec::new();
        for (number, state) in &self.open {
            if state.drain == DrainState::ToClose && !busy.contains(number) {
                idle.push((!state.calls.is_empty(), *number));
            }
        }

        // Connections without calls come first.
        idle.sort_unstable();
        idle.into_iter()
            .take(count)
            .filter_map(|(_, number)| self.close(number))
            .collect()
    }

    /// Records that a UA has registered over another connection, and closes this one if no binding
    /// is left on it (F3.2).
    pub(crate) fn close_if_abandoned(&mut self, flow: &Flow) -> Option<ClosedConnection> {
        let number = flow.id()?.number;
        let is_abandoned = self.open.get_mut(&number)?.on_binding_moved();
        if is_abandoned {
            self.close(number)
        } else {
            None
        }
    }

    fn close(&mut self, number: u64) -> Option<ClosedConnection> {
        let state = self.open.get_mut(&number)?;
        let flow = state.flow.clone()?;
        state.drain = DrainState::Closed;
        Some((flow, affected_calls(std::mem::take(&mut state.calls))))
    }
}

/// Lists the calls of a closed connection for notification.
fn affected_calls(calls: VecDeque<Locator>) -> Vec<AffectedCall> {
    calls.into_iter().map(|call| (call, None)).collect()
}

/// Returns the UA's latest message in a transaction.
fn redelivery(transaction: &StreamTransaction) -> Redelivery {
    (transaction.flow.clone(), transaction.received.clone())
}

/// Returns a transaction's key: a hash of the connection, top Via and method (RFC 3261 17.1.3,
/// 17.2.3). An ACK has its INVITE's key. `None` if the branch has no RFC 3261 id; such messages
/// pass through untracked.
fn key(cx: &ShardContext, flow: &Flow, message: &Message) -> Option<u128> {
    let number = flow.connection.as_ref()?.number;
    let via = message.top_via().ok()?;
    let branch = via.branch.filter(|branch| id_of_branch(branch).is_some())?;
    let method = match message.method() {
        Method::Ack => &Method::Invite,
        other => other,
    };
    let port = via.port.unwrap_or_default();
    Some(cx.ids.sealer.fingerprint(&[
        b"exchange",
        &number.to_be_bytes(),
        branch.as_bytes(),
        via.host.as_str().as_bytes(),
        &port.to_be_bytes(),
        method.as_bytes(),
    ]))
}

/// Returns the key of the dialog queue for a request. A CANCEL is never queued.
fn queue_key(cx: &ShardContext, flow: &Flow, request: &Message) -> Option<u128> {
    let number = flow.connection.as_ref()?.number;
    if *request.method() == Method::Cancel {
        return None;
    }

    let tag = request.to_tag()?;
    Some(cx.ids.sealer.fingerprint(&[
        b"turn",
        &number.to_be_bytes(),
        request.call_id().as_bytes(),
        request.from_tag().unwrap_or_default().as_bytes(),
        tag.as_bytes(),
    ]))
}
