//! What a shell needs that keeps a shard's records in a store (PROTOCOL.md rule 31). All of it is
//! the cluster room's.

use super::Shard;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::Record;

impl Shard {
    /// The store is empty, and is to have every record from now on.
    pub fn store_all(&mut self) {
        self.ground.cluster.store_all();
    }

    /// Whether a record may differ from what the store was given.
    #[must_use]
    pub fn has_unstored(&self) -> bool {
        self.ground.cluster.has_unstored()
    }

    /// What the store has to take or, without a record, to drop; of so many calls at most.
    pub fn take_unstored(&mut self, most: usize, now: Instant) -> Vec<(CallId, Option<Record>)> {
        self.ground.cluster.take_unstored(most, now)
    }

    /// Takes up a record that the store had when all members were down. Its age has to include that
    /// time.
    pub fn restore(&mut self, record: Record, now: Instant) {
        self.ground.cluster.restore(record, now);
    }
}
