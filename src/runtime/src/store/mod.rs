//! Durable storage for a member's records, from which the cluster recovers after all members were
//! down: a file, Redis, or your own [`Store`].
//!
//! A *record* is the replicated state of a call, or of a user's registrations or similar. At
//! startup, `recovery` reads the store and passes its records to the shards, the node's worker
//! threads. From then on, each shard sends its changes through a `shard_link` to the `writer`
//! thread, which alone writes. Besides the records, a store has a *head*: an entry that names the
//! cluster and its last members.

#[cfg(feature = "server")]
pub mod config;
mod disk;
mod health;
mod latency;
#[cfg(feature = "server")]
pub mod preflight;
mod recovery;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "redis")]
mod redis_connection;
mod shard_link;
mod writer;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::recovery::ActivityReport;
use callring_proto::cluster::recovery::RecoveryState;

pub use self::disk::Disk;
#[doc(hidden)]
pub use self::disk::DiskContents;
pub use self::health::Health;
pub(crate) use self::health::WRITE_TIMEOUT;
pub(crate) use self::recovery::Recovery;
#[cfg(feature = "redis")]
pub use self::redis::Redis;
pub(crate) use self::shard_link::{HeldOutputs, StoreInput, StoreLink};

/// The key of a record.
pub type Key = [u8; 16];

/// Records are not restored from a store that has not been written for this long, so a store may
/// drop them.
pub const EXPIRY: Duration = callring_proto::cluster::recovery::EXPIRY;

/// The hash by which the head of a store identifies its cluster. `position` is keyed with a secret
/// of the cluster that never changes.
pub(crate) fn cluster_hash(sealer: &callring_proto::sip::locator::Sealer) -> u64 {
    sealer.position(b"store")
}

/// Why the contents of a store are archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Archive {
    /// The node has started, and is about to replace or drop the records.
    Previous,
    /// They are damaged, or were written by another cluster or a later release.
    Unreadable,
}

impl Archive {
    const fn name(self) -> &'static str {
        match self {
            Self::Previous => "previous",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Stores one member's records as opaque bytes. Its methods may block.
///
/// The node calls [`Store::list`] until it succeeds, and writes nothing before that. After a failed
/// write it calls [`Store::repair`] and [`Store::list`], and then writes every record again.
pub trait Store: Send + 'static {
    /// Returns all entries.
    ///
    /// # Errors
    /// If the store cannot be reached. Damaged entries are left out instead.
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>>;

    /// Writes the entries in order, and deletes those without a value. Returns when the changes are
    /// durable. It is called at least once a second, without changes if there are none.
    ///
    /// # Errors
    /// If the changes are not durable, or the store has lost earlier ones.
    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()>;

    /// Deletes all entries.
    ///
    /// # Errors
    /// If entries may remain.
    fn clear(&mut self) -> io::Result<()>;

    /// Makes the store usable after a failed write. The default calls [`Store::clear`]. Override it
    /// to keep the entries, so that they survive a power cut before they are written again.
    ///
    /// # Errors
    /// If the store is still unusable.
    fn repair(&mut self) -> io::Result<()> {
        self.clear()
    }

    /// Keeps a copy of the present entries, and returns its location for the log. The default keeps
    /// none.
    ///
    /// # Errors
    /// If the copy cannot be made.
    fn archive(&mut self, _kind: Archive) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// A store and the options with which a node uses it.
#[derive(Clone)]
#[non_exhaustive]
pub struct StoreOptions {
    pub(crate) store: Arc<Mutex<dyn Store>>,
    #[doc(hidden)]
    pub health: Arc<Health>,
    /// Synchronous persistence. If true, outgoing messages are held until the store has durably
    /// written all earlier changes.
    pub waits: bool,
    /// How long a starting node waits for its store, and then for the members that it knew.
    pub patience: Duration,
}

impl StoreOptions {
    /// The default of [`StoreOptions::patience`].
    pub const PATIENCE: Duration = Duration::from_secs(30);

    /// Uses `store` asynchronously: outgoing messages do not wait for it.
    pub fn new(store: impl Store) -> Self {
        Self {
            store: Arc::new(Mutex::new(store)),
            health: Arc::default(),
            waits: false,
            patience: Self::PATIENCE,
        }
    }
}

/// Makes this node's report on when each node was last seen to serve. A recovering member uses it
/// to find its outdated records.
pub(crate) type Reporter = Box<dyn Fn() -> ActivityReport + Send + Sync>;

/// What recovery and the writer need from their node. An implementation does not keep the node
/// alive, and drops what is sent to a node that is stopping.
#[async_trait]
pub(crate) trait StoreHost: Send + Sync {
    fn shards(&self) -> u16;
    fn is_running(&self) -> bool;
    fn count_failure(&self);
    async fn send(&self, shard: u16, input: StoreInput);
    fn blocking_send(&self, shard: u16, input: StoreInput);
    /// Advertises the state of recovery to the other members.
    async fn publish(&self, state: RecoveryState);
    fn set_reporter(&self, reporter: Reporter);
    /// Requests a member's report.
    async fn request_report(&self, member: NodeId) -> Result<ActivityReport, String>;
}
