//! Replay protection: a digest nonce authorises only one answered call (FLOWS.md F8.4).
//!
//! Before a member answers an INVITE, it reserves it with other members, which detect merged
//! requests (RFC 3261 8.2.2.2) by two hashes, `attempt` and `target`. For an authenticated request,
//! the target is [`AUTHENTICATED`] and the attempt is the hash of the nonce. All requests with one
//! nonce therefore compete like merged requests.

use std::collections::VecDeque;

use callring_base::ids::CallId;
use callring_base::limits::RESERVATIONS_MAX;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};

/// The target in the reservation of a digest-authenticated request.
pub const AUTHENTICATED: u64 = 0;

/// Twice the lifetime of a nonce, because members learn of a new nonce epoch late.
const RETENTION: Duration = Duration::from_secs(60);

/// The nonces of the answered calls that one shard knows.
#[derive(Debug)]
pub(super) struct UsedNonces {
    /// The call that was answered with each nonce, by the nonce's hash.
    calls: Map<u64, CallId>,
    /// Oldest first.
    order: VecDeque<(Instant, u64)>,
}

impl UsedNonces {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            calls: Map::with_hasher(hasher),
            order: VecDeque::new(),
        }
    }

    /// Records that call `key` was answered with this nonce. Evicts the oldest if the set is full.
    pub(super) fn insert(&mut self, nonce: u64, key: CallId, now: Instant) {
        while let Some((since, oldest)) = self.order.front().copied()
            && (now.since(since) >= RETENTION || self.order.len() >= RESERVATIONS_MAX)
        {
            self.order.pop_front();
            self.calls.remove(&oldest);
        }

        if self.calls.insert(nonce, key).is_none() {
            self.order.push_back((now, nonce));
        }
    }

    /// Returns whether a call other than `key` was answered with this nonce.
    pub(super) fn is_used_by_other(&self, nonce: u64, key: CallId) -> bool {
        self.calls.get(&nonce).is_some_and(|call| *call != key)
    }
}
