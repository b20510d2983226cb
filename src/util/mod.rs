//! Small utilities that depend on nothing else in this crate.

mod buffer_io;
mod checksum;
mod clock;
mod dscp;
#[cfg(feature = "server")]
pub(crate) mod fd_limit;
#[cfg(feature = "server")]
mod finding;
#[cfg(feature = "server")]
pub(crate) mod former_key;
mod lock;
#[cfg(feature = "server")]
pub(crate) mod log_queue;
pub(crate) mod memory_limit;
#[cfg(feature = "server")]
pub(crate) mod metrics;
pub(crate) mod pem;
mod spawn;
mod stream;
#[cfg(test)]
pub(crate) mod testing;
pub mod text_file;
pub(crate) mod tls;
pub(crate) mod validity;

pub(crate) use self::buffer_io::BufferIo;
pub(crate) use self::checksum::{checksum, octets};
pub(crate) use self::clock::{Clock, ceiling, wall};
pub use self::dscp::Dscp;
#[cfg(feature = "server")]
pub use self::finding::{Finding, Level};
pub(crate) use self::lock::{locked, read_locked, write_locked};
#[cfg(feature = "server")]
pub(crate) use self::spawn::blocking;
pub(crate) use self::spawn::{HandleExt, JoinSetExt, spawn};
pub(crate) use self::stream::Stream;

/// Returns how long a task pauses after it has taken `count` entries from the shards. Waking it
/// costs more than an entry, so it waits longer under load, unless its queue might then fill up.
pub(crate) fn batch_pause(count: usize) -> std::time::Duration {
    std::time::Duration::from_millis(if (8..512).contains(&count) { 40 } else { 10 })
}
