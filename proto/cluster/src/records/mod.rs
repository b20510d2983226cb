//! The table of the calls and named records that a shard knows, and the release marks of replicas
//! that it has dropped.
//!
//! A release mark outlives the entry and is sent with promises, so that a claim from a stale
//! replica cannot resurrect the call (PROTOCOL.md rule 13).

mod entry;
mod gauges;
mod pending_claim;
mod replica;
mod store_tracker;
mod tally;

use std::collections::{BTreeMap, VecDeque};

use callring_base::ids::{CallId, NodeId};
use callring_base::map::{BoxMap, KeyedState, Map};
use callring_base::time::Instant;

pub(super) use self::entry::{RecordEntry, Role};
#[cfg(test)]
pub(super) use self::gauges::Contribution;
pub use self::gauges::Gauges;
pub(super) use self::gauges::has_no_other_replica;
pub(super) use self::pending_claim::{ClaimStatus, PendingClaim, Recipients};
pub(super) use self::replica::Replica;
pub(super) use self::store_tracker::StoreTracker;
use self::tally::Tally;
use crate::context::{ClusterContext, ReleaseMark};
use crate::owner::OwnedCall;
use crate::wire::{Members, Record};

/// The maximum number of release marks kept (rule 13). The oldest is evicted, and a claim for it
/// then depends on the other members at its ring position.
const RELEASE_MARKS_MAX: usize = 65_536;

/// For each dropped replica, the ballot and version up to which it was released.
#[derive(Debug, Default)]
struct ReleaseMarks {
    marks: BTreeMap<CallId, ReleaseMark>,
    /// The keys in `marks`, oldest first.
    order: VecDeque<CallId>,
}

impl ReleaseMarks {
    fn insert(&mut self, key: CallId, mark: ReleaseMark) {
        match self.marks.get_mut(&key) {
            Some(existing) => *existing = mark.max(*existing),
            None => {
                self.marks.insert(key, mark);
                self.order.push_back(key);
            }
        }

        if self.order.len() > RELEASE_MARKS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.marks.remove(&oldest);
        }
    }
}

/// All records of one shard, one entry per key.
#[derive(Debug)]
pub(super) struct RecordTable<HeldOutput> {
    entries: BoxMap<CallId, RecordEntry<HeldOutput>>,
    released: ReleaseMarks,
    tally: Tally,
    /// The changes that await writing, or `None` if this member has no store.
    pub(super) store_tracker: Option<Box<StoreTracker>>,
    /// When an owned record last became a replica.
    pub(super) yielded_at: Option<Instant>,
}

impl<HeldOutput> RecordTable<HeldOutput> {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            entries: Map::with_hasher(hasher),
            released: ReleaseMarks::default(),
            tally: Tally::default(),
            store_tracker: None,
            yielded_at: None,
        }
    }

    /// Marks the key for writing to the store. Every mutable access to an entry calls this.
    pub(super) fn touch(&mut self, key: CallId) {
        if let Some(store_tracker) = &mut self.store_tracker {
            store_tracker.touch(key);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, key: CallId) -> Option<&RecordEntry<HeldOutput>> {
        self.entries.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: CallId) -> Option<&mut RecordEntry<HeldOutput>> {
        self.touch(key);
        let entry = self.entries.get_mut(&key)?;
        self.tally.on_change(key, entry);
        Some(entry)
    }

    /// Returns the entry, creating an empty one if necessary.
    pub(super) fn entry(&mut self, key: CallId, now: Instant) -> &mut RecordEntry<HeldOutput> {
        self.touch(key);
        let len = self.entries.len();
        let entry = self.entries.get_or_insert_with(key, || {
            self.tally.on_insert(key, len);
            RecordEntry::new(now)
        });
        self.tally.on_change(key, entry);
        entry
    }

    pub(super) fn insert(&mut self, key: CallId, entry: RecordEntry<HeldOutput>) {
        self.touch(key);
        self.tally.on_insert(key, self.entries.len());
        if let Some(mut replaced) = self.entries.insert(key, entry) {
            self.tally.on_change(key, &mut replaced);
        }
    }

    pub(super) fn remove(&mut self, key: CallId) {
        self.touch(key);
        if let Some(mut removed) = self.entries.remove(&key) {
            self.tally.on_change(key, &mut removed);
        }
    }

    /// See [`crate::Cluster::count_gauges`].
    pub(super) fn count_gauges(
        &mut self,
        cx: &ClusterContext<HeldOutput>,
        budget: usize,
    ) -> Option<Gauges> {
        self.tally.count(&mut self.entries, cx, budget)
    }

    pub(super) fn role(&self, key: CallId) -> Option<&Role<HeldOutput>> {
        self.get(key).map(|entry| &entry.role)
    }

    /// Returns whether this member owns the record, has a replica of it, or is claiming it.
    pub(super) fn has_role(&self, key: CallId) -> bool {
        !matches!(self.role(key), None | Some(Role::None))
    }

    pub(super) fn role_mut(&mut self, key: CallId) -> Option<&mut Role<HeldOutput>> {
        self.get_mut(key).map(|entry| &mut entry.role)
    }

    /// Returns the record, in any role.
    pub(super) fn record(&self, key: CallId) -> Option<&Record> {
        self.get(key).and_then(RecordEntry::record)
    }

    /// Returns the members that the local record lists, in their current incarnations.
    pub(super) fn members_of(&self, key: CallId, cx: &ClusterContext<HeldOutput>) -> Members {
        self.record(key)
            .into_iter()
            .flat_map(Record::listed)
            .map(|member| cx.topology.current_id(member))
            .collect()
    }

    /// Returns whether the record's owner is unreachable, and this member is its *successor*: the
    /// first listed replica that is not unreachable.
    pub(super) fn is_successor(&self, key: CallId, cx: &ClusterContext<HeldOutput>) -> bool {
        let Some(record) = self.record(key) else {
            return false;
        };

        let successor = record
            .listed()
            .map(|member| cx.topology.current_id(member))
            .find(|member| !cx.is_unreachable(*member, key));
        cx.is_unreachable(record.ballot.owner, key) && successor == Some(cx.me())
    }

    /// See [`RecordEntry::backoff_until`].
    pub(super) fn backoff_until(
        &self,
        key: CallId,
        cx: &ClusterContext<HeldOutput>,
    ) -> Option<Instant> {
        self.get(key)?.backoff_until(cx)
    }

    pub(super) fn owned(&self, key: CallId) -> Option<&OwnedCall<HeldOutput>> {
        self.get(key)?.owned()
    }

    /// Returns whether `node` owns the call, or has yet to claim it from its previous incarnation.
    pub(super) fn belongs_to_node(&self, key: CallId, node: NodeId) -> bool {
        self.get(key).is_some_and(|entry| match &entry.role {
            Role::Owned(_) => true,
            Role::None => false,
            _ => entry.promised.owner.node == node,
        })
    }

    pub(super) fn replica(&self, key: CallId) -> Option<&Replica> {
        self.get(key)?.replica()
    }

    pub(super) fn owned_mut(&mut self, key: CallId) -> Option<&mut OwnedCall<HeldOutput>> {
        match self.role_mut(key) {
            Some(Role::Owned(owned)) => Some(owned),
            _ => None,
        }
    }

    pub(super) fn claiming(&self, key: CallId) -> Option<&PendingClaim> {
        match self.role(key) {
            Some(Role::Claiming(claiming)) => Some(claiming),
            _ => None,
        }
    }

    pub(super) fn claiming_mut(&mut self, key: CallId) -> Option<&mut PendingClaim> {
        match self.role_mut(key) {
            Some(Role::Claiming(claiming)) => Some(claiming),
            _ => None,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (CallId, &RecordEntry<HeldOutput>)> + '_ {
        self.entries.iter().map(|(key, entry)| (*key, entry))
    }

    /// Iterates over the entries in one of `count` equal ranges of ring positions.
    pub(super) fn segment(
        &self,
        segment: u8,
        count: u8,
    ) -> impl Iterator<Item = (CallId, &RecordEntry<HeldOutput>)> {
        self.entries
            .segment(segment, count)
            .map(|(key, entry)| (*key, entry))
    }

    /// Returns the keys of the matching entries, sorted so that runs are deterministic.
    pub(super) fn keys_where(
        &self,
        matching: impl Fn(CallId, &RecordEntry<HeldOutput>) -> bool,
    ) -> Vec<CallId> {
        let mut keys: Vec<CallId> = self
            .iter()
            .filter(|(key, entry)| matching(*key, entry))
            .map(|(key, _)| key)
            .collect();
        keys.sort_unstable();
        keys
    }

    /// Records that a replica was released up to `mark`.
    pub(super) fn set_release_mark(&mut self, key: CallId, mark: ReleaseMark) {
        self.released.insert(key, mark);
    }

    /// Returns the release mark that was kept when the local record was dropped.
    pub(super) fn release_mark(&self, key: CallId) -> Option<ReleaseMark> {
        self.released.marks.get(&key).copied()
    }

    /// Clears the release marks, as a restart does.
    #[cfg(test)]
    pub(super) fn forget_marks(&mut self) {
        self.released = ReleaseMarks::default();
    }
}
