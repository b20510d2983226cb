//! The reservations held by this member, which map an INVITE transaction to its call before a To
//! tag is known (SIP.md S3.1).
//!
//! This member holds them as an arbiter. An entry rejects a second call for the same transaction,
//! identifies merged requests, and has the *fallback response*, a failure response to send if the
//! call's owner fails.
//!
//! The cost of an operation does not depend on the number of reservations for a Call-ID, so a
//! sender that repeats one Call-ID cannot starve others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::{RESERVATIONS_MAX, T1_X64};
use callring_base::map::{BoxMap, Key, KeyedState, Map};
use callring_base::time::Instant;

use super::TransactionKey;
use super::used_nonces::{AUTHENTICATED, UsedNonces};
use crate::context::MemberShard;
use crate::wire::{InviteOutcome, Reservation};

/// Identifies a request on whatever path it arrives (RFC 3261 8.2.2.2). The fields are those of
/// [`Reservation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RequestId {
    /// A hash of the Call-ID, From tag and CSeq number, or of the digest nonce.
    attempt: u64,
    /// A hash of the Request-URI, or [`AUTHENTICATED`].
    target: u64,
}

impl RequestId {
    fn of(reservation: &Reservation) -> Self {
        Self {
            attempt: reservation.attempt,
            target: reservation.target,
        }
    }
}

impl Key for RequestId {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        (self.attempt, self.target).hash_in(state)
    }
}

/// A stored reservation and the state of its transaction.
#[derive(Debug)]
pub(crate) struct ReservationEntry {
    pub(super) key: CallId,
    pub(crate) owner: MemberShard,
    request: RequestId,
    /// What is needed if the owner fails before its final response. It is boxed, because most
    /// entries stay for 32 s after it is no longer needed.
    pub(super) fallback: Option<Box<Fallback>>,
    /// The final response that the owner has reported, if any.
    pub(crate) outcome: Option<InviteOutcome>,
    /// When the reservation arrived.
    pub(super) since: Instant,
    /// When the owner last sent the reservation.
    pub(super) confirmed_at: Instant,
    /// The owner has sent the reservation again as a *refresh*, which shows that the caller has had
    /// a provisional response.
    pub(super) is_refreshed: bool,
    /// The transaction has ended. The entry stops a duplicate of the request, in flight or queued
    /// at another member, from starting a new call.
    pub(super) terminated: bool,
    /// Its key in [`ReservationTable::order`].
    sequence: u64,
}

/// What an arbiter needs if the owner of a reservation dies.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    /// The response to send. Empty once it is not needed.
    pub(super) response: Bytes,
    /// When the call's record was last looked up because the owner was absent.
    pub(super) looked_up_at: Option<Instant>,
    /// When a lookup last showed that the call had not been answered.
    pub(super) not_found_at: Option<Instant>,
    /// Set once the response is due.
    pub(super) sent: Option<Transmissions>,
}

/// When a fallback response was first sent, and how many times.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transmissions {
    pub(super) first_at: Instant,
    pub(super) count: u8,
}

impl ReservationEntry {
    /// See [`Fallback::sent`].
    pub(super) fn fallback_sent(&self) -> Option<Transmissions> {
        self.fallback.as_ref()?.sent
    }

    /// Replaces the fallback response, and frees the [`Fallback`] if nothing in it is needed.
    fn set_fallback(&mut self, response: Bytes) {
        let is_used =
            |fallback: &Fallback| fallback.sent.is_some() || fallback.looked_up_at.is_some();
        if !response.is_empty() || self.fallback.as_deref().is_some_and(is_used) {
            self.fallback.get_or_insert_default().response = response;
        } else {
            self.fallback = None;
        }
    }
}

/// The reservations held by one shard.
#[derive(Debug)]
pub(crate) struct ReservationTable {
    /// The reservations, by transaction.
    entries: BoxMap<TransactionKey, ReservationEntry>,
    /// The transaction of each call.
    keys: Map<CallId, TransactionKey>,
    /// The newest transaction for each attempt and target.
    attempts: Map<RequestId, TransactionKey>,
    /// The transactions of each owner that have not ended.
    owners: BTreeMap<MemberShard, BTreeSet<TransactionKey>>,
    /// The transactions by sequence number, and so oldest first.
    order: BTreeMap<u64, TransactionKey>,
    /// The expiry time and sequence number of each terminated entry.
    expiries: VecDeque<(Instant, u64)>,
    next_sequence: u64,
    used_nonces: UsedNonces,
}

impl ReservationTable {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            entries: Map::with_hasher(hasher),
            keys: Map::with_hasher(hasher),
            attempts: Map::with_hasher(hasher),
            owners: BTreeMap::new(),
            order: BTreeMap::new(),
            expiries: VecDeque::new(),
            next_sequence: 0,
            used_nonces: UsedNonces::new(hasher),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, transaction: TransactionKey) -> Option<&ReservationEntry> {
        self.entries.get(&transaction)
    }

    pub(super) fn by_key(&self, key: CallId) -> Option<&ReservationEntry> {
        self.entries.get(self.keys.get(&key)?)
    }

    pub(super) fn by_key_mut(&mut self, key: CallId) -> Option<&mut ReservationEntry> {
        let transaction = self.keys.get(&key)?;
        self.entries.get_mut(transaction)
    }

    /// Returns a call's reservation without its fallback response, or `None` if the transaction has
    /// ended.
    pub(super) fn reservation(&self, key: CallId) -> Option<Reservation> {
        let transaction = *self.keys.get(&key)?;
        let entry = self
            .entries
            .get(&transaction)
            .filter(|entry| !entry.terminated)?;

        let RequestId { attempt, target } = entry.request;
        Some(Reservation {
            key,
            transaction,
            attempt,
            target,
            replaces: None,
            fallback_response: Bytes::new(),
        })
    }

    /// Returns the newest other transaction that carries the same request by another path.
    pub(crate) fn rival(&self, reservation: &Reservation) -> Option<&ReservationEntry> {
        let transaction = self.attempts.get(&RequestId::of(reservation))?;
        let rival = self.entries.get(transaction)?;
        (*transaction != reservation.transaction).then_some(rival)
    }

    /// Returns whether the request uses a digest nonce with which another call was answered.
    pub(super) fn is_replayed(&self, reservation: &Reservation) -> bool {
        reservation.target == AUTHENTICATED
            && self
                .used_nonces
                .is_used_by_other(reservation.attempt, reservation.key)
    }

    /// Inserts a reservation, replacing any other for its transaction. Evicts the oldest if the
    /// table is full.
    pub(super) fn insert(&mut self, owner: MemberShard, reservation: Reservation, now: Instant) {
        let transaction = reservation.transaction;
        let is_refresh = reservation.is_refresh();
        let request = RequestId::of(&reservation);
        let fallback_response = reservation.fallback_response;

        // The owner has sent the same reservation again.
        if let Some(existing) = self.entries.get_mut(&transaction)
            && existing.key == reservation.key
        {
            if existing.outcome.is_none() {
                existing.set_fallback(fallback_response);
                existing.confirmed_at = now;
                existing.is_refreshed |= is_refresh;
            }
            return;
        }

        self.remove(transaction);
        if self.entries.len() >= RESERVATIONS_MAX
            && let Some((_, oldest)) = self.order.first_key_value()
        {
            self.remove(*oldest);
        }

        let sequence = self.next_sequence;
        self.next_sequence = self.next_sequence.wrapping_add(1);
        self.keys.insert(reservation.key, transaction);
        self.attempts.insert(request, transaction);
        self.owners.entry(owner).or_default().insert(transaction);
        self.order.insert(sequence, transaction);

        let mut entry = ReservationEntry {
            key: reservation.key,
            owner,
            request,
            fallback: None,
            outcome: None,
            since: now,
            confirmed_at: now,
            is_refreshed: is_refresh,
            terminated: false,
            sequence,
        };
        entry.set_fallback(fallback_response);
        self.entries.insert(transaction, entry);
    }

    pub(super) fn remove(&mut self, transaction: TransactionKey) {
        let Some(entry) = self.entries.remove(&transaction) else {
            return;
        };

        self.keys.remove(&entry.key);
        self.order.remove(&entry.sequence);
        self.unindex(transaction, entry.request, entry.owner);
    }

    /// Removes a transaction from the attempt and owner indexes.
    fn unindex(&mut self, transaction: TransactionKey, request: RequestId, owner: MemberShard) {
        if self.attempts.get(&request) == Some(&transaction) {
            self.attempts.remove(&request);
        }
        if let Some(of_owner) = self.owners.get_mut(&owner) {
            of_owner.remove(&transaction);
            if of_owner.is_empty() {
                self.owners.remove(&owner);
            }
        }
    }

    /// Records the outcome reported by the owner. An ended transaction is kept for as long as its
    /// request may be retransmitted, or dropped at once if it had no final response.
    pub(super) fn set_outcome(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        let Some(transaction) = self.keys.get(&key).copied() else {
            return;
        };
        let Some(entry) = self.entries.get_mut(&transaction) else {
            return;
        };

        if outcome == InviteOutcome::Answered && entry.request.target == AUTHENTICATED {
            self.used_nonces.insert(entry.request.attempt, key, now);
        }

        if outcome != InviteOutcome::Over {
            // The caller has a final response, and needs no fallback.
            entry.outcome = Some(outcome);
            entry.set_fallback(Bytes::new());
            return;
        }

        let had_final_response = entry.outcome.is_some();
        if !had_final_response {
            return self.remove(transaction);
        }

        if !entry.terminated {
            entry.terminated = true;
            let (request, owner) = (entry.request, entry.owner);
            self.expiries
                .push_back((entry.since + T1_X64, entry.sequence));
            self.unindex(transaction, request, owner);
            self.expire(now);
        }
    }

    /// Removes expired entries of ended transactions.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((until, sequence)) = self.expiries.front().copied()
            && until <= now
        {
            self.expiries.pop_front();
            if let Some(transaction) = self.order.get(&sequence).copied() {
                self.remove(transaction);
            }
        }
    }

    /// Returns the owners of the open reservations.
    pub(super) fn owners(&self) -> impl Iterator<Item = MemberShard> + '_ {
        self.owners.keys().copied()
    }

    /// Returns the transactions that `owner` has reserved.
    pub(super) fn transactions_of(&self, owner: MemberShard) -> impl Iterator<Item = u128> + '_ {
        self.owners.get(&owner).into_iter().flatten().copied()
    }

    /// Returns any one of the calls of `owner`.
    pub(super) fn any_call_of(&self, owner: MemberShard) -> Option<CallId> {
        let transaction = self.transactions_of(owner).next()?;
        Some(self.entries.get(&transaction)?.key)
    }

    /// Returns the call of a transaction and the member that reserved it.
    pub(super) fn owner_of(&self, transaction: TransactionKey) -> Option<(CallId, MemberId)> {
        let entry = self.entries.get(&transaction)?;
        Some((entry.key, entry.owner.member))
    }
}

#[cfg(test)]
mod tests {
    use callring_base::time::Duration;

    use super::*;
    use crate::test_fixtures::member_id;

    fn owner(node: u64) -> MemberShard {
        let member = member_id(node);
        MemberShard { member, shard: 0 }
    }

    fn reservation(nonce: u64, transaction: TransactionKey) -> Reservation {
        Reservation {
            key: CallId { position: 7, nonce },
            transaction,
            attempt: 1,
            target: 2,
            replaces: None,
            fallback_response: Bytes::from_static(b"end"),
        }
    }

    // Applies seeded random insertions, outcomes and removals, and compares the indexes after each.
    #[test]
    fn indexes_stay_consistent() {
        use rand::RngExt as _;
        let mut rng = callring_base::rng::from_seed([3; 32]);
        let mut table = ReservationTable::new(KeyedState::default());
        for nonce in 0..5_000 {
            let transaction = rng.random_range(0..20_u128);
            let now = Instant::START + Duration::from_millis(100) * u32::try_from(nonce).unwrap();
            match rng.random_range(0..4) {
                0 => table.remove(transaction),
                1 => {
                    let key = table.owner_of(transaction).map(|(key, _)| key);
                    let outcome = [
                        InviteOutcome::Answered,
                        InviteOutcome::Refused,
                        InviteOutcome::Over,
                    ];
                    let outcome = outcome[rng.random_range(0..3)];
                    table.set_outcome(key.unwrap_or_default(), outcome, now);
                    table.expire(now);
                }
                _ => table.insert(
                    owner(rng.random_range(0..3)),
                    reservation(nonce, transaction),
                    now,
                ),
            }
            let count = table.entries.len();
            assert_eq!((table.keys.len(), table.order.len()), (count, count));
            let open = table.entries.values().filter(|entry| !entry.terminated);
            let listed: usize = table.owners.values().map(BTreeSet::len).sum();
            assert_eq!(listed, open.count());
            assert!(table.attempts.len() <= 1 && table.expiries.len() <= 400);
        }
    }

    // All reservations share one Call-ID, which must not slow insertion down.
    #[test]
    fn full_table_evicts_oldest() {
        let mut table = ReservationTable::new(KeyedState::default());
        for n in 0..=RESERVATIONS_MAX as u64 {
            table.insert(owner(1), reservation(n, u128::from(n)), Instant::START);
        }
        assert_eq!(table.entries.len(), RESERVATIONS_MAX);
        assert!(table.get(0).is_none() && table.get(1).is_some());
    }
}
