//! Finds the owner of a CANCEL or ACK that has no local tag and whose INVITE this member has not
//! seen (SIP.md S3.2).
//!
//! The owner of a new call reserves its INVITE transaction with the arbiters. This module queries
//! them. A forged CANCEL or ACK costs an attacker nothing, so queries are rate-limited and their
//! queues are bounded.
//!
//! The table in `context/mod.rs` defines `may_reply`.

use callring_base::ids::{CallId, MemberId};
use callring_base::limits::TRANSACTION_LOOKUPS_MAX;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_base::token_bucket::TokenBucket;
use smallvec::SmallVec;

use super::pending::Arbiters;
use super::{SetupHandler, TransactionKey};
use crate::context::MemberShard;
use crate::effect::Effect;
use crate::message_queue::RoutedMessage;
use crate::wire::{Frame, RelayPayload, TransactionQuery, TransactionReply};
use crate::work_queue::{RateLimit, Work};

/// The retransmission interval of a query.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
/// Queued requests are dropped after this long. The client retransmits them.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of requests queued per transaction.
const WAITING_MAX: usize = 4;

/// A query for the owner of one transaction.
#[derive(Debug)]
struct PendingQuery {
    position: u64,
    /// The arbiters that have yet to reply.
    waiting: Arbiters,
    /// The requests that wait for the result.
    messages: SmallVec<RelayPayload, 1>,
    since: Instant,
    asked_at: Instant,
}

/// The transaction queries in progress.
#[derive(Debug)]
pub(crate) struct TransactionLookups {
    open: Map<TransactionKey, PendingQuery>,
    /// The allowance for new queries.
    pub(crate) tokens: TokenBucket,
    /// The allowance for retransmitted queries.
    retransmissions: TokenBucket,
}

impl TransactionLookups {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            open: Map::with_hasher(hasher),
            // The rate per second, and the burst size.
            tokens: TokenBucket::new(1_000, 2_000),
            retransmissions: TokenBucket::new(50, 500),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Routes a request to the owner of its INVITE transaction.
    pub(crate) fn route_by_transaction(
        &mut self,
        position: u64,
        transaction: TransactionKey,
        message: RelayPayload,
        now: Instant,
    ) {
        if let Some((key, owner)) = self.setup.call_of(transaction) {
            return self.route_to_owner(key, owner, message, now);
        }

        if let Some(pending) = self.setup.queries.open.get_mut(&transaction) {
            if pending.messages.len() < WAITING_MAX && !pending.messages.contains(&message) {
                pending.messages.push(message);
            }
            return;
        }

        let key = placeholder_key(position);
        let copies = self.cx.policy.copies;
        let mut waiting = Arbiters::new();
        for member in self.cx.topology.recent_holders(position, copies) {
            let is_new = member != self.cx.me() && !waiting.contains(&member);

            // After a local stall, an arbiter whose link is not back yet may hold the reservation.
            // Without it, the request could wrongly be reported as unroutable.
            if is_new && self.cx.may_reply(member, key) {
                waiting.push(member);
            }
        }
        if waiting.is_empty() {
            return self.cx.effects.push(Effect::Unroutable { message });
        }

        let queries = &mut self.setup.queries;
        if queries.open.len() >= TRANSACTION_LOOKUPS_MAX || !queries.tokens.take(now) {
            self.cx.stats.dropped += 1;
            return;
        }

        let pending = PendingQuery {
            position,
            waiting,
            messages: SmallVec::from_iter([message]),
            since: now,
            asked_at: now,
        };
        self.send_queries(transaction, &pending);
        self.setup.queries.open.insert(transaction, pending);
        self.start_ticking(now);
    }

    fn send_queries(&mut self, transaction: TransactionKey, pending: &PendingQuery) {
        let position = pending.position;
        for member in &pending.waiting {
            let query = TransactionQuery {
                position,
                transaction,
            };
            self.cx.send(
                *member,
                placeholder_key(position),
                Frame::TransactionQuery(query),
            );
        }
    }

    pub(super) fn on_transaction_query(&mut self, from: MemberShard, query: &TransactionQuery) {
        let transaction = query.transaction;
        let found = self.setup.call_of(transaction);
        let reply = TransactionReply { transaction, found };
        self.cx.send_shard(from, Frame::TransactionReply(reply));
    }

    pub(super) fn on_transaction_reply(
        &mut self,
        from: MemberId,
        reply: &TransactionReply,
        now: Instant,
    ) {
        let transaction = reply.transaction;
        let Some(pending) = self.setup.queries.open.get_mut(&transaction) else {
            return;
        };
        let Some((key, owner)) = reply.found else {
            pending.waiting.retain(|member| *member != from);
            return self.conclude_query(transaction);
        };

        let pending = self.setup.queries.open.remove(&transaction);
        for message in pending.into_iter().flat_map(|pending| pending.messages) {
            self.route_to_owner(key, owner, message, now);
        }
    }

    /// Reports the queued requests as unroutable ([`Effect::Unroutable`]) once no arbiter is left
    /// to reply.
    fn conclude_query(&mut self, transaction: TransactionKey) {
        let queries = &mut self.setup.queries.open;
        let pending = queries.get(&transaction);
        if pending.is_none_or(|pending| !pending.waiting.is_empty()) {
            return;
        }

        let pending = queries.remove(&transaction);
        for message in pending.into_iter().flat_map(|pending| pending.messages) {
            self.cx.effects.push(Effect::Unroutable { message });
        }
    }

    /// Retransmits the open queries, and ends those that have timed out or have no arbiter left.
    pub(super) fn advance_queries(&mut self, now: Instant) {
        if self.setup.queries.is_empty() {
            return;
        }

        let mut open: Vec<TransactionKey> = self.setup.queries.open.keys().copied().collect();
        open.sort_unstable();
        for transaction in open {
            let Some(mut pending) = self.setup.queries.open.remove(&transaction) else {
                continue;
            };
            if now.since(pending.since) >= TIMEOUT {
                self.cx.stats.dropped += pending.messages.len() as u64;
                continue;
            }

            let key = placeholder_key(pending.position);
            pending
                .waiting
                .retain(|arbiter| self.cx.may_reply(*arbiter, key));
            if now.since(pending.asked_at) >= RETRANSMIT_INTERVAL
                && self.setup.queries.retransmissions.take(now)
            {
                pending.asked_at = now;
                self.send_queries(transaction, &pending);
            }

            self.setup.queries.open.insert(transaction, pending);
            self.conclude_query(transaction);
        }
    }

    /// Routes a message whose owner is known. If the call turns out to be lost, the message may
    /// start a new one.
    pub(crate) fn route_to_owner(
        &mut self,
        key: CallId,
        owner: MemberId,
        message: RelayPayload,
        now: Instant,
    ) {
        self.cx.work.add(Work::Route {
            key,
            hint: Some(owner).filter(|owner| *owner != self.cx.me()),
            routed: RoutedMessage::for_call_setup(message, now),
            rate_limit: RateLimit::Shared,
        });
    }
}

/// Returns a placeholder key for a call at `position` that has no key yet.
pub(crate) fn placeholder_key(position: u64) -> CallId {
    CallId { position, nonce: 0 }
}
