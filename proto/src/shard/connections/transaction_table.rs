//! Bridges reliable connections and the lossy path to a call's owner (FLOWS.md F1.2).
//!
//! Any hop inside the cluster may lose a message, but a UA on a connection does not retransmit.
//! This table therefore keeps the UA's message and redelivers it, as if it had arrived again, until
//! the owner responds. The owner retransmits as over UDP. Its retransmissions are not written to
//! the connection; they trigger the redelivery of the UA's reply.
//!
//! ```text
//!   UA ──> buffered ── redelivered, T1 to T2 ──> call ──────> written once ──> UA
//!             ^                                                    │
//!             └──────────── the UA's earlier reply <───────────────┘ on a retransmission
//! ```
//!
//! The requests of a dialog are delivered one at a time, because a request would be rejected for
//! its CSeq if a later one overtook it.

use std::collections::{BTreeSet, VecDeque};

use callring_base::flow::Flow;
use callring_base::limits::{ORDERED_REQUESTS_MAX, STREAM_TRANSACTIONS_MAX};
use callring_base::map::{Key, KeyedState, Map};
use callring_base::time::Instant;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::transaction::key::id_of_branch;

use super::transaction::{DisconnectOutcome, Disposition, StreamTransaction};
use super::{Redelivery, SendOutcome};
use crate::shard::context::ShardContext;

/// The maximum number of messages redelivered in one batch. The remainder stays due.
const REDELIVER_MAX: usize = 256;

/// Identifies a transaction: a hash of the connection, top Via and method (RFC 3261 17.1.3,
/// 17.2.3). An ACK has the ID of its INVITE.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TransactionId(u128);

impl Key for TransactionId {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        self.0.hash_in(state)
    }
}

impl TransactionId {
    /// Returns `None` if the branch has no RFC 3261 ID. Such messages pass through untracked.
    pub(super) fn of(cx: &ShardContext, flow: &Flow, message: &Message) -> Option<Self> {
        let number = flow.connection.as_ref()?.number;
        let via = message.top_via().ok()?;
        let branch = via.branch.filter(|branch| id_of_branch(branch).is_some())?;
        let method = match message.method() {
            Method::Ack => &Method::Invite,
            other => other,
        };
        let port = via.port.unwrap_or_default();

        Some(Self(cx.ids.sealer.fingerprint(&[
            b"exchange",
            &number.to_be_bytes(),
            branch.as_bytes(),
            via.host.as_str().as_bytes(),
            &port.to_be_bytes(),
            method.as_bytes(),
        ])))
    }
}

/// Identifies the queue of one dialog's requests: a hash of the connection, Call-ID and tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DialogQueueId(u128);

impl Key for DialogQueueId {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        self.0.hash_in(state)
    }
}

impl DialogQueueId {
    /// Returns `None` for a request that is never queued: a CANCEL, or one outside a dialog.
    fn of(cx: &ShardContext, flow: &Flow, request: &Message) -> Option<Self> {
        let number = flow.connection.as_ref()?.number;
        if *request.method() == Method::Cancel {
            return None;
        }

        let tag = request.to_tag()?;
        Some(Self(cx.ids.sealer.fingerprint(&[
            b"turn",
            &number.to_be_bytes(),
            request.call_id().as_bytes(),
            request.from_tag().unwrap_or_default().as_bytes(),
            tag.as_bytes(),
        ])))
    }
}

/// The transactions on all connections of one shard.
#[derive(Debug)]
pub(super) struct TransactionTable {
    transactions: Map<TransactionId, StreamTransaction>,
    /// When each transaction is next redelivered or expires, earliest first.
    due: BTreeSet<(Instant, TransactionId)>,
    /// Per dialog: the request that has no response yet, and those queued behind it.
    queues: Map<DialogQueueId, VecDeque<TransactionId>>,
}

impl TransactionTable {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            transactions: Map::with_hasher(hasher),
            due: BTreeSet::new(),
            queues: Map::with_hasher(hasher),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(super) fn contains(&self, id: TransactionId) -> bool {
        self.transactions.contains_key(&id)
    }

    /// Returns the connection of each transaction that is still open.
    pub(super) fn busy_flows(&self) -> impl Iterator<Item = &Flow> {
        self.transactions
            .values()
            .filter(|transaction| transaction.is_open())
            .map(|transaction| &transaction.flow)
    }

    /// Returns the connection of each INVITE from a UA that has no final response yet.
    pub(super) fn unanswered_invites(&self) -> impl Iterator<Item = &Flow> {
        self.transactions
            .values()
            .filter(|transaction| transaction.is_unanswered_invite())
            .map(|transaction| &transaction.flow)
    }

    /// Handles a UA's message. Returns whether to deliver it now; otherwise it is queued. A request
    /// that exceeds a limit of the table is delivered once, without being tracked.
    pub(super) fn on_received(
        &mut self,
        cx: &ShardContext,
        flow: &Flow,
        message: &Message,
        now: Instant,
    ) -> bool {
        let Some(id) = TransactionId::of(cx, flow, message) else {
            return true;
        };
        if let Some(transaction) = self.transactions.get_mut(&id) {
            let deliver = transaction.on_received(message, now);
            self.schedule(id);
            return deliver;
        }

        if !message.is_request() || *message.method() == Method::Ack {
            return true;
        }
        if self.transactions.len() >= STREAM_TRANSACTIONS_MAX {
            return true;
        }

        let queue = DialogQueueId::of(cx, flow, message);
        let mut is_queued = false;
        if let Some(queue) = queue {
            let queued = self.queues.get_or_insert_with(queue, VecDeque::new);
            if queued.len() >= ORDERED_REQUESTS_MAX {
                return true;
            }
            is_queued = !queued.is_empty();
            queued.push_back(id);
        }

        let transaction = StreamTransaction::server(flow, message, queue, is_queued, now);
        self.transactions.insert(id, transaction);
        self.schedule(id);
        !is_queued
    }

    /// Decides whether a message from a call's owner is written to the connection, and which of the
    /// UA's messages are redelivered because of it.
    pub(super) fn on_send(
        &mut self,
        cx: &ShardContext,
        id: TransactionId,
        flow: &Flow,
        message: &Message,
        now: Instant,
    ) -> SendOutcome {
        let Some(transaction) = self.transactions.get_mut(&id) else {
            // The ACK for a 2xx is a separate request, and is written for every 2xx.
            let is_request = message.is_request() && *message.method() != Method::Ack;
            if is_request && self.transactions.len() < STREAM_TRANSACTIONS_MAX {
                self.transactions
                    .insert(id, StreamTransaction::client(flow, message, now));
                self.schedule(id);
            }
            return SendOutcome::write();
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

        // A retransmission suggests that the UA's reply has not reached the owner.
        let mut redeliver = Vec::new();
        if !must_write && transaction.has_reply() {
            redeliver.push(redelivery(transaction));
        }

        // A response shows that the request has arrived, so the dialog's next one may follow.
        let queue = if is_new_response {
            transaction.queue.take()
        } else {
            None
        };
        self.schedule(id);
        redeliver.extend(self.advance_queue(queue, id, now));

        SendOutcome {
            lost: None,
            must_write,
            redeliver,
        }
    }

    /// Handles the close of the outbound connection that carried our message `id`.
    pub(super) fn on_disconnect(
        &mut self,
        id: TransactionId,
        was_established: bool,
    ) -> DisconnectOutcome {
        let outcome = match self.transactions.get_mut(&id) {
            Some(transaction) => transaction.on_disconnect(was_established),
            // The ACK for a 2xx or a redirected response, neither of which gets a response.
            None if was_established => DisconnectOutcome::Completed,
            None => DisconnectOutcome::Lost,
        };

        if outcome == DisconnectOutcome::Lost {
            self.remove(id);
        }
        outcome
    }

    /// Forgets the transaction of our request.
    pub(super) fn remove(&mut self, id: TransactionId) {
        if let Some(transaction) = self.transactions.remove(&id) {
            self.due.remove(&(transaction.deadline, id));
        }
    }

    /// Returns the messages whose redelivery is due. Removes the transactions that have expired,
    /// and passes each to `on_expired` with its connection.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        is_open: impl Fn(&Flow) -> bool,
        mut on_expired: impl FnMut(&Flow, TransactionId),
    ) -> Vec<Redelivery> {
        let mut redeliver = Vec::new();
        while redeliver.len() < REDELIVER_MAX {
            if self.due.first().is_none_or(|(at, _)| *at > now) {
                break;
            }
            // Remove the entry first in any case: it may be left over from an earlier transaction
            // with the same ID.
            let Some((_, id)) = self.due.pop_first() else {
                break;
            };

            let Some(transaction) = self.transactions.get_mut(&id) else {
                continue;
            };

            if transaction.expires_at <= now {
                let queue = transaction.queue;
                on_expired(&transaction.flow, id);
                self.transactions.remove(&id);
                redeliver.extend(self.advance_queue(queue, id, now));
                continue;
            }

            // A copy of an INVITE would direct its responses back to the closed connection.
            let is_obsolete = transaction.is_proceeding_invite() && !is_open(&transaction.flow);
            if transaction.poll_redelivery(now) && !is_obsolete {
                redeliver.push(redelivery(transaction));
            }
            self.schedule(id);
        }
        redeliver
    }

    /// Removes a request that has a response, or has expired, from its dialog's queue. Returns the
    /// next request to deliver.
    fn advance_queue(
        &mut self,
        queue: Option<DialogQueueId>,
        id: TransactionId,
        now: Instant,
    ) -> Option<Redelivery> {
        let queue = queue?;
        let queued = self.queues.get_mut(&queue)?;
        let was_head = queued.front() == Some(&id);
        queued.retain(|other| *other != id);

        let Some(next) = queued.front().copied() else {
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
    fn schedule(&mut self, id: TransactionId) {
        if let Some(transaction) = self.transactions.get_mut(&id) {
            let deadline = transaction.next_deadline();
            self.due.remove(&(transaction.deadline, id));
            transaction.deadline = deadline;
            self.due.insert((deadline, id));
        }
    }
}

/// Returns the UA's latest message in a transaction.
fn redelivery(transaction: &StreamTransaction) -> Redelivery {
    (transaction.flow.clone(), transaction.received.clone())
}
