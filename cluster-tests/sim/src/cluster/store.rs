//! A node's store, and what the runtime does to read, load and write a real one. The format and the
//! assessment of records are the real code.

use std::collections::BTreeMap;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant, millis};
use callring_proto::cluster::recovery::{
    Activity, AssessedRecord, Change, Contents, Evidence, Head, Key, encode_change,
};
use callring_proto::cluster::recovery::{LastMembership, RecoveryState};
use callring_proto::cluster::view::{MemberInfo, View};
use rand::RngExt as _;

use crate::node::NodeInstance;
use crate::outage::Mutation;
use crate::plan::StoreFault;

/// The wall clock at the start of a run.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// `store_wait_s`.
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(8);
/// The delay before changes are written, as in the runtime.
pub(crate) const WRITE_DELAY: Duration = Duration::from_millis(50);

/// The persistent state of a node, and the running process's use of it.
#[derive(Debug, Default)]
pub(crate) struct Store {
    entries: BTreeMap<Key, Vec<u8>>,
    backup: BTreeMap<Key, Vec<u8>>,
    readable_at: Option<Instant>,
    writable_at: Option<Instant>,
    /// The error of the node's wall clock, which only the store uses.
    pub(super) clock_offset_s: i64,
    pub(super) recovery: Recovery,
}

/// A running node's progress in recovering from its store.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The contents that were read but not yet loaded, and the deadline of the wait for other
    /// members.
    pub(super) unloaded: Option<(Contents, Instant)>,
    pub(super) activity: Activity,
    head: Head,
    head_due: Option<Instant>,
    /// `None` until the records are loaded.
    pins: Option<Vec<Change>>,
    is_tracking: bool,
    /// Whether the shards are set to wait for writes.
    waits: bool,
    /// The time by which the node has had contact with the running members.
    pub(super) joined_at: Option<Instant>,
    pub(super) is_write_due: bool,
    /// The shards that wait for a flush, and its changes. A crash loses those.
    flush: Option<(Vec<usize>, Vec<Change>)>,
}

/// What has become of the writes that commits and acks wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteProgress {
    Unchanged,
    Begun,
    /// The store had the records already, or has failed.
    Ended,
}

impl Store {
    pub(crate) fn list(&self) -> Vec<(Key, Vec<u8>)> {
        self.entries.clone().into_iter().collect()
    }

    pub(super) fn wall(&self, now: Instant) -> Duration {
        let wall = EPOCH + now.since(Instant::START);
        let seconds = wall.as_secs().saturating_add_signed(self.clock_offset_s);
        Duration::new(seconds, wall.subsec_nanos())
    }

    pub(super) fn inject(&mut self, fault: StoreFault, now: Instant, rng: &mut Rng) {
        match fault {
            StoreFault::Backup => self.backup = self.entries.clone(),
            StoreFault::Restore => self.entries = std::mem::take(&mut self.backup),
            StoreFault::Erase => self.entries.clear(),
            StoreFault::Tear => self.entries.retain(|_, _| rng.random_range(0..3) > 0),
            StoreFault::Full(span) => self.writable_at = Some(now + span),
            StoreFault::Unreadable(span) => self.readable_at = Some(now + span),
            StoreFault::Clock(offset_s) => self.clock_offset_s = offset_s,
        }
    }

    /// Reads the contents, unless the process has done so. Returns false if they are unreadable.
    pub(super) fn read(&mut self, now: Instant) -> bool {
        if self.recovery.unloaded.is_some() || self.recovery.pins.is_some() {
            return true;
        }
        if Some(now) < self.readable_at {
            return false;
        }

        let contents = Contents::parse(&self.list());
        let head = contents.head.clone().unwrap_or_default();
        self.recovery.activity.extend(&head.served);
        self.recovery.head.current_at = head.current_at;
        self.recovery.unloaded = Some((contents, now + STORE_WAIT));
        true
    }

    /// Returns the head of the contents that were read but not yet loaded.
    pub(super) fn unloaded_head(&self) -> Head {
        let unloaded = self.recovery.unloaded.as_ref();
        let head = unloaded.and_then(|(contents, _)| contents.head.clone());
        head.unwrap_or_default()
    }

    /// Loads the records that were read. Returns for each one whether it is outdated.
    pub(super) fn load(
        &mut self,
        instance: &mut NodeInstance,
        evidence: &Evidence,
        mutation: Option<Mutation>,
        now: Instant,
    ) -> Vec<bool> {
        let wall = self.wall(now);
        let (contents, until) = self.recovery.unloaded.take().expect("the store was read");
        if !contents.records.is_empty() {
            self.recovery.activity.merge(evidence);
        }

        let view = instance.membership.view().clone();
        let is_dropped = contents
            .head
            .is_none_or(|head| is_whole_store_outdated(&head.members, &view));
        let mut pins = Vec::new();
        let mut outdated = Vec::new();
        let local = instance.local(now);
        let shards = instance.shard_count();

        for stored in &contents.records {
            let assessed = evidence.assess(stored, &view, wall);
            let assessed = match mutation {
                Some(Mutation::PerStore) => assessed.filter(|_| !is_dropped),
                Some(Mutation::TrustEveryRecord) => assessed.map(|entry| AssessedRecord {
                    outdated: false,
                    ..entry
                }),
                Some(Mutation::TrustOwnClock) => assessed.map(|mut entry| {
                    let downtime = millis(wall.saturating_sub(stored.current_at));
                    entry.record.age_ms = stored.record.age_ms.saturating_add(downtime);
                    entry
                }),
                None => assessed,
            };
            let Some(assessed) = assessed else { continue };

            outdated.push(assessed.outdated);
            pins.push(stored.pin(assessed.outdated));
            let shard = &mut instance.shards[usize::from(assessed.record.key.shard(shards))];
            shard.load_record(assessed, until.since(now), local);
        }
        self.recovery.pins = Some(pins);

        outdated
    }

    fn apply(&mut self, changes: impl IntoIterator<Item = Change>) {
        for (key, value) in changes {
            match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
    }

    /// Writes the node's changes.
    pub(super) fn write(&mut self, instance: &mut NodeInstance, now: Instant) {
        let wall = self.wall(now);
        let is_full = Some(now) < self.writable_at;
        let local = instance.local(now);
        let shards = instance.shard_count();
        self.recovery.is_tracking &= !is_full;

        let earlier = self.recovery.flush.as_mut();
        let earlier = earlier.map(|(_, changes)| std::mem::take(changes));
        if !is_full && let Some(changes) = earlier {
            self.apply(changes);
        }

        if !self.recovery.is_tracking
            && !is_full
            && let Some(pins) = self.recovery.pins.as_mut().map(std::mem::take)
        {
            let keys = Contents::keys(&self.list());
            self.apply(pins);
            for (number, shard) in (0..shards).zip(&mut instance.shards) {
                let own = keys.iter().filter(|key| key.shard(shards) == number);
                shard.resync_store(&Vec::from_iter(own.copied()));
            }
            self.recovery.is_tracking = true;
            self.recovery.head_due = None;
        }

        for shard in instance
            .shards
            .iter_mut()
            .filter(|shard| shard.has_unstored())
        {
            let changes = shard.take_unstored(usize::MAX, local);
            if self.recovery.is_tracking {
                self.apply(changes.iter().map(|change| encode_change(change, wall)));
            }
        }
    }

    /// Takes the changes that the node's commits and acks wait for, unless a flush is under way.
    pub(super) fn begin_durable_write(
        &mut self,
        instance: &mut NodeInstance,
        now: Instant,
    ) -> WriteProgress {
        if self.recovery.flush.is_some() {
            return WriteProgress::Unchanged;
        }

        if !self.recovery.is_tracking {
            self.write(instance, now);
        }
        let wall = self.wall(now);
        let local = instance.local(now);
        let mut shards = Vec::new();
        let mut changes = Vec::new();
        let waits = self.recovery.is_tracking;
        let has_failed = std::mem::replace(&mut self.recovery.waits, waits) && !waits;

        for (number, shard) in instance.shards.iter_mut().enumerate() {
            shard.wait_for_store(waits, local);
            if let Some(own) = shard.begin_durable_write(local) {
                shards.push(number);
                changes.extend(own.iter().map(|change| encode_change(change, wall)));
            }
        }

        if shards.is_empty() && !has_failed {
            return WriteProgress::Unchanged;
        }

        let is_needed = !changes.is_empty();
        self.recovery.flush = Some((shards, changes));
        if is_needed {
            return WriteProgress::Begun;
        }

        self.end_durable_write(instance, now);
        WriteProgress::Ended
    }

    /// Completes the flush that is under way.
    pub(super) fn end_durable_write(&mut self, instance: &mut NodeInstance, now: Instant) {
        let (shards, changes) = self.recovery.flush.take().unwrap_or_default();
        self.recovery.is_tracking &= Some(now) >= self.writable_at;
        if self.recovery.is_tracking {
            self.apply(changes);
        }

        let local = instance.local(now);
        for shard in shards {
            instance.shards[shard].end_durable_write(local);
        }
    }

    /// Tracks the members' activity, and writes the head when that is due.
    pub(super) fn write_head(&mut self, instance: &NodeInstance, now: Instant) {
        let wall = self.wall(now);
        let view = instance.membership.view();
        let recovery = &mut self.recovery;
        recovery.activity.observe(view, instance.local(now), wall);

        let members = recovery.head.members.next(view);
        if recovery.is_tracking
            && (Some(now) >= recovery.head_due || members != recovery.head.members)
        {
            recovery.head = Head {
                cluster: 0,
                members,
                current_at: wall,
                served: recovery.activity.report(wall).served,
            };
            recovery.head_due = Some(now + Duration::from_secs(5));
            let head = recovery.head.encode();
            self.apply([head]);
        }
    }
}

/// The decision of [`Mutation::PerStore`]: all records are dropped if the cluster was never down,
/// or went down later than this member.
fn is_whole_store_outdated(last: &LastMembership, view: &View) -> bool {
    let others = || {
        view.live().filter(|info| {
            info.id != view.me && info.known && info.meta.recovery != RecoveryState::NoStore
        })
    };
    let has_survived = |other: &MemberInfo| {
        other.meta.recovery == RecoveryState::Established || last.incarnations.contains(&other.id)
    };
    let has_served_longer = |other: &MemberInfo| match &other.meta.recovery {
        RecoveryState::Waiting(members) | RecoveryState::Recovered(members) => {
            // Two members that each dropped the other were partitioned, and both have served.
            let was_listed = last
                .incarnations
                .iter()
                .any(|former| former.node == other.id.node);
            was_listed && !members.is_empty() && !members.contains(&last.me)
        }
        RecoveryState::NoStore | RecoveryState::Established => false,
    };
    others().any(|other| has_survived(other) || has_served_longer(other))
}
