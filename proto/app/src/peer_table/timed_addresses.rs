//! A cluster-wide set of addresses, each of which stays in it for a period.
//!
//! The shard that has added an address reports it to all other shards until the period ends, so
//! clocks need not agree. If that shard's node fails, the period ends early.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_base::time::Instant;

/// The maximum number of addresses that one shard reports.
const ADDRESSES_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct TimedAddresses {
    /// The end of each period that this shard has started.
    local: BTreeMap<SocketAddr, Instant>,
    /// The addresses that other shards and members report.
    remote: Vec<SocketAddr>,
    /// Whether this shard has ever added an address. From then on it also reports an empty set,
    /// because the other members keep its last report until a new one replaces it.
    has_ever_added: bool,
}

impl TimedAddresses {
    pub(super) fn contains(&self, address: SocketAddr) -> bool {
        self.local.contains_key(&address) || self.remote.contains(&address)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }

    /// When this shard's period for an address ends, if it has started one.
    pub(super) fn own_end(&self, address: SocketAddr) -> Option<Instant> {
        self.local.get(&address).copied()
    }

    /// Ends this shard's period for an address.
    pub(super) fn remove(&mut self, address: SocketAddr) {
        self.local.remove(&address);
    }

    /// Starts or extends the period of an address.
    pub(super) fn insert(&mut self, address: SocketAddr, end: Instant) {
        if let Some(until) = self.local.get_mut(&address) {
            *until = end.max(*until);
        } else if self.local.len() < ADDRESSES_MAX {
            self.local.insert(address, end);
            self.has_ever_added = true;
        } else {
            tracing::warn!(%address, "too many peer addresses have problems; ignoring this one");
        }
    }

    /// Replaces the addresses that other shards and members report.
    pub(super) fn on_report(&mut self, addresses: &[SocketAddr]) {
        self.remote = addresses.to_vec();
    }

    /// When the next period ends.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.local.values().copied().min()
    }

    /// Removes the periods that have ended, and reports the rest.
    pub(super) fn report(&mut self, now: Instant) -> Option<Vec<SocketAddr>> {
        self.local.retain(|_, until| *until > now);
        self.has_ever_added
            .then(|| self.local.keys().copied().collect())
    }
}
