//! Where a member keeps its records beside its memory, for the day when all members are down at
//! once: a file, Redis, or a [`Store`] of yours.
//!
//! Bytes under keys. Must not know what they say, nor whether they still count.

mod disk;
#[cfg(feature = "redis")]
mod redis;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use self::disk::Disk;
#[cfg(feature = "redis")]
pub use self::redis::Redis;

/// Names a record.
pub type Key = [u8; 16];

/// Records that nobody has written for so long are not read, and a store may drop them all.
pub const EXPIRY: Duration = Duration::from_hours(48);

/// What one member keeps. It is called from a thread of its own, and may block.
///
/// After an error nothing is assumed of it: it is cleared until that works, and given all again.
pub trait Store: Send + 'static {
    /// All that it has.
    ///
    /// # Errors
    /// If it can't be asked. What is damaged is left out instead.
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>>;

    /// Keeps these, in this order, and drops those without bytes. Returns when that would outlast a
    /// power cut. Each second in which nothing has changed it is called with none.
    ///
    /// # Errors
    /// If it has not, or has lost something.
    fn write(&mut self, changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()>;

    /// Drops all.
    ///
    /// # Errors
    /// If it has not.
    fn clear(&mut self) -> io::Result<()>;
}

/// A store, and how a node uses it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Keeping {
    pub(crate) store: Arc<Mutex<dyn Store>>,
    /// Nothing leaves the node before the store has what was changed until then.
    pub waits: bool,
    /// How long a node that finds records waits for the members that it knew.
    pub patience: Duration,
}

impl Keeping {
    /// The usual [`Keeping::patience`].
    pub const PATIENCE: Duration = Duration::from_secs(30);

    /// One that nothing waits for.
    pub fn new(store: impl Store) -> Self {
        Self {
            store: Arc::new(Mutex::new(store)),
            waits: false,
            patience: Self::PATIENCE,
        }
    }
}
