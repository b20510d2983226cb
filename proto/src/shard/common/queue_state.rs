//! The state of a shard's part in the queues. The module `queues` drives it.

use std::collections::{BTreeMap, BTreeSet};

use callring_base::ids::{CallId, Version};
use callring_base::time::Instant;
use callring_queues::{BucketValue, Queues, Ticket};

#[derive(Default)]
pub(crate) struct QueueState {
    pub(crate) core: Queues,
    /// The tickets that have changed in a record that is not committed yet.
    pub(crate) uncommitted: BTreeMap<CallId, ChangedTickets>,
    /// The same for buckets, each with a version of its record that has the value.
    pub(crate) uncommitted_buckets: BTreeMap<u8, (Version, BucketValue)>,
    /// Set from the start of a term until the shard has every call that it will inherit.
    pub(crate) settling: Option<Settling>,
    /// The next segment of the ring in which the calls of newly watched agents are searched.
    pub(crate) search_segment: Option<u8>,
    /// When the search or the settling continues.
    pub(crate) continue_at: Option<Instant>,
    /// When the registrations and the buckets are next read.
    pub(crate) refresh_at: Option<Instant>,
    /// Whether a bucket has been written, and its committed value is still to be reported.
    pub(crate) has_bucket_changed: bool,
}

pub(crate) struct ChangedTickets {
    pub(crate) tickets: Vec<Ticket>,
    /// The first version of the call's record that has them. The latest one may never be committed
    /// while the host repeats an order, because each repetition adds a version.
    pub(crate) version: Version,
    /// The start of the call.
    pub(crate) started: Instant,
}

pub(crate) struct Settling {
    /// When the shard stops waiting for orphans.
    pub(crate) until: Instant,
    /// Whether the last count has found no orphan.
    pub(crate) has_adopted: bool,
    /// The calls that may have accepted an order of the previous host, and are not committed yet.
    pub(crate) awaited: BTreeSet<CallId>,
}

impl QueueState {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        if self.core.is_unused() && self.continue_at.is_none() && self.refresh_at.is_none() {
            return None;
        }
        super::earliest([self.core.next_deadline(), self.continue_at, self.refresh_at])
    }
}
