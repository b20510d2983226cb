//! The logins of agents and the stored queues, which outlive every call (QUEUES.md Q6).
//!
//! They are spread over a fixed number of shared records, the *buckets*. The owner of a bucket
//! reports its committed value, and only the host writes it, on the condition that it has the
//! reported version.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::ids::NodeId;
use callring_base::time::{Duration, Instant};
use serde::{Deserialize, Serialize};

use crate::request::QueueError;
use crate::ticket::{Agent, QueueName};

/// The number of buckets.
pub const BUCKETS: u8 = 64;
/// How long a bucket lasts after a write. A record counts that time in 32 bits of milliseconds.
pub const BUCKET_LIFETIME: Duration = Duration::from_hours(45 * 24);
/// The interval at which a host writes an unchanged bucket again.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(24);
/// How long a change is retried. Its requester has given up by then.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const BUCKET_BYTES_MAX: usize = 16 * 1024;

/// What an agent has last requested of a queue. Buckets store the index of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Login {
    /// It takes callers.
    Available,
    /// It stays logged in, and takes no callers.
    Paused,
    /// It is no agent of the queue, even if the queue's settings list it.
    LoggedOut,
}

/// The committed value of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketValue {
    /// The epoch of the record's owner.
    pub epoch: u32,
    /// The version of the value, if there is one.
    pub version: Option<u64>,
    /// The value.
    pub bytes: Bytes,
}

/// A conditional write of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketWrite {
    /// The index of the bucket.
    pub bucket: u8,
    /// The version that it must have.
    pub version: Option<u64>,
    /// Its new value.
    pub bytes: Bytes,
}

/// Identifies an entry: a queue, and the identity of an agent unless the entry is the queue's own.
pub(crate) type EntryKey = (QueueName, Option<String>);

/// The value of an entry. Buckets store it in postcard, so variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
    Queue { max: u32 },
    Login(Agent, Login),
}

type Entries = BTreeMap<EntryKey, Entry>;

#[derive(Default)]
struct Bucket {
    epoch: u32,
    version: Option<u64>,
    entries: Entries,
    /// Whether the value could not be decoded. It is then never overwritten.
    is_unreadable: bool,
    /// The changes that the value lacks, each with the time at which it is given up.
    pending: BTreeMap<EntryKey, (Option<Entry>, Instant)>,
    /// Whether a write has been sent since the last report or retry.
    is_writing: bool,
    /// When this host last saw the value change.
    written_at: Option<Instant>,
}

impl Bucket {
    fn desired(&self) -> Bytes {
        let mut entries = self.entries.clone();
        for (key, (entry, _)) in &self.pending {
            match entry {
                Some(entry) => entries.insert(key.clone(), entry.clone()),
                None => entries.remove(key),
            };
        }
        let bytes = postcard::to_vec(&entries).expect("writing to a Vec cannot fail");
        bytes.into()
    }

    fn needs_write(&self, now: Instant) -> bool {
        let is_old = |at| now.since(at) >= RENEWAL_INTERVAL;
        let needs_renewal = !self.entries.is_empty() && self.written_at.is_none_or(is_old);
        !self.pending.is_empty() || needs_renewal
    }
}

fn bucket_of(key: &EntryKey) -> u8 {
    let (QueueName { app, name }, agent) = key;
    let hash = NodeId::of(&format!("{app}/{name}/{}", agent.as_deref().unwrap_or(""))).0;
    hash.to_le_bytes()[0] % BUCKETS
}

/// The host's copy of the buckets.
#[derive(Default)]
pub(crate) struct Directory {
    buckets: BTreeMap<u8, Bucket>,
    /// Whether a bucket may need a write.
    is_dirty: bool,
}

impl Directory {
    /// Applies the report of a bucket's owner. Returns the entries that have changed.
    pub(crate) fn on_report(
        &mut self,
        index: u8,
        value: &BucketValue,
        now: Instant,
    ) -> Vec<(EntryKey, Option<Entry>)> {
        let bucket = self.buckets.entry(index).or_default();
        if value.epoch < bucket.epoch {
            return Vec::new();
        }
        // After a partition, an owner may lack the value until the other side's has been merged.
        if value.version.is_none() {
            self.is_dirty |= bucket.version.take().is_some();
            bucket.is_unreadable = false;
            return Vec::new();
        }
        bucket.epoch = value.epoch;
        if value.version == bucket.version {
            return Vec::new();
        }

        let decoded = postcard::from_bytes::<Entries>(&value.bytes);
        if let Err(error) = &decoded {
            tracing::error!(bucket = index, %error, "cannot decode stored logins of agents");
        }
        bucket.is_unreadable = decoded.is_err();
        let before = std::mem::replace(&mut bucket.entries, decoded.unwrap_or_default());
        if bucket.is_writing || bucket.version.is_some() {
            bucket.written_at = Some(now);
        }
        bucket.version = value.version;
        bucket.is_writing = false;
        self.is_dirty = true;

        let entries = &bucket.entries;
        bucket
            .pending
            .retain(|key, (entry, _)| entries.get(key) != entry.as_ref());
        let removed = before.keys().filter(|key| !entries.contains_key(*key));
        let changed = entries
            .iter()
            .filter(|(key, entry)| before.get(*key) != Some(*entry));
        removed
            .map(|key| (key.clone(), None))
            .chain(changed.map(|(key, entry)| (key.clone(), Some(entry.clone()))))
            .collect()
    }

    /// Requests a change, unless the committed value has it already.
    pub(crate) fn set(
        &mut self,
        key: EntryKey,
        entry: Option<Entry>,
        now: Instant,
    ) -> Result<(), QueueError> {
        let bucket = self.buckets.entry(bucket_of(&key)).or_default();
        if bucket.is_unreadable {
            return Err(QueueError::Unavailable);
        }
        if bucket.entries.get(&key) == entry.as_ref() && !bucket.pending.contains_key(&key) {
            return Ok(());
        }

        let is_addition = entry.is_some() && !bucket.entries.contains_key(&key);
        let until = now + CHANGE_TIMEOUT;
        let is_new = bucket.pending.insert(key.clone(), (entry, until)).is_none();
        while is_new && is_addition && bucket.desired().len() > BUCKET_BYTES_MAX {
            // A full bucket makes room by forgetting a logout.
            let logout = bucket.entries.iter().find(|(key, entry)| {
                matches!(entry, Entry::Login(_, Login::LoggedOut))
                    && !bucket.pending.contains_key(*key)
            });
            let Some((logout, _)) = logout else {
                bucket.pending.remove(&key);
                return Err(QueueError::DirectoryFull);
            };
            bucket.pending.insert(logout.clone(), (None, until));
        }
        self.is_dirty = true;
        Ok(())
    }

    /// Returns whether the committed value of an entry is `entry`, and no change of it is pending.
    pub(crate) fn has(&self, key: &EntryKey, entry: Option<&Entry>) -> bool {
        self.buckets
            .get(&bucket_of(key))
            .map_or(entry.is_none(), |bucket| {
                bucket.entries.get(key) == entry && !bucket.pending.contains_key(key)
            })
    }

    /// Returns the agents of a queue whose login is being written.
    pub(crate) fn pending_logins(&self, queue: &QueueName) -> impl Iterator<Item = &String> {
        let pending = self.buckets.values().flat_map(|bucket| &bucket.pending);
        pending.filter_map(move |((name, agent), (entry, _))| {
            let is_login =
                matches!(entry, Some(Entry::Login(_, login)) if *login != Login::LoggedOut);
            agent.as_ref().filter(|_| is_login && name == queue)
        })
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.buckets.values().any(|bucket| bucket.is_writing)
    }

    /// Returns when the next renewal is due.
    pub(crate) fn next_renewal(&self) -> Option<Instant> {
        let used = self
            .buckets
            .values()
            .filter(|bucket| !bucket.entries.is_empty());
        let oldest = used.filter_map(|bucket| bucket.written_at).min()?;
        Some(oldest + RENEWAL_INTERVAL)
    }

    /// Lets [`Self::take_writes`] repeat the writes that have had no effect, and renew buckets.
    pub(crate) fn retry(&mut self, now: Instant) {
        for bucket in self.buckets.values_mut() {
            bucket.pending.retain(|_, (_, until)| now < *until);
            bucket.is_writing = false;
        }
        self.is_dirty = true;
    }

    pub(crate) fn take_writes(&mut self, now: Instant) -> Vec<BucketWrite> {
        let mut writes = Vec::new();
        if !std::mem::take(&mut self.is_dirty) {
            return writes;
        }

        for (index, bucket) in &mut self.buckets {
            if !bucket.is_writing && bucket.needs_write(now) {
                bucket.is_writing = true;
                writes.push(BucketWrite {
                    bucket: *index,
                    version: bucket.version,
                    bytes: bucket.desired(),
                });
            }
        }
        writes
    }
}
