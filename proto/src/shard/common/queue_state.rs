//! The state of a shard's part in the queues. The module `queues` drives it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::ids::{CallId, Version};
use callring_base::time::{Duration, Instant};
use callring_queues::{BucketValue, Queues, Ticket};

/// How long a call that has left the shard keeps its channel, while its next owner claims it.
const MOVED_CALL_LIFETIME: Duration = Duration::from_secs(4);

/// The calls with trunks that have recently left the shard without ending (QUEUES.md Q7).
#[derive(Default)]
pub(crate) struct MovedCalls(BTreeMap<String, VecDeque<Instant>>);

impl MovedCalls {
    pub(crate) fn count(&self, trunk: &str) -> u32 {
        let calls = self.0.get(trunk).map_or(0, VecDeque::len);
        u32::try_from(calls).unwrap_or(u32::MAX)
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, deadlines| {
            while deadlines.pop_front_if(|until| *until <= now).is_some() {}
            !deadlines.is_empty()
        });
    }
}

#[derive(Default)]
pub(crate) struct QueueState {
    pub(crate) core: Queues,
    /// The tickets that have changed in a record that is not committed yet.
    pub(crate) uncommitted: BTreeMap<CallId, ChangedTickets>,
    /// The same for buckets, each with a version of its record that has the value.
    pub(crate) uncommitted_buckets: BTreeMap<u8, (Version, BucketValue)>,
    pub(crate) moved_calls: MovedCalls,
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
    /// Notes that a call with `trunk` has left the shard without ending.
    pub(crate) fn on_call_moved(&mut self, trunk: &str, now: Instant) {
        if !self.core.is_unused() {
            let deadlines = self.moved_calls.0.entry(trunk.to_owned()).or_default();
            deadlines.push_back(now + MOVED_CALL_LIFETIME);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        if self.core.is_unused() && self.continue_at.is_none() && self.refresh_at.is_none() {
            return None;
        }
        super::earliest([self.core.next_deadline(), self.continue_at, self.refresh_at])
    }
}
