//! Small utilities that depend on nothing else in this crate.

mod buffer_io;
mod checksum;
mod clock;
mod dscp;
#[cfg(feature = "server")]
pub mod fd_limit;
#[cfg(feature = "server")]
mod finding;
#[cfg(feature = "server")]
pub mod former_key;
mod lock;
#[cfg(feature = "server")]
pub mod log_queue;
pub mod memory_limit;
#[cfg(feature = "server")]
pub mod metrics;
pub mod pem;
mod spawn;
mod stream;
pub mod text_file;
pub(crate) mod tls;
pub(crate) mod validity;

pub use self::buffer_io::BufferIo;
pub use self::checksum::{checksum, octets};
pub use self::clock::wall;
pub(crate) use self::clock::{Clock, ceiling};
pub use self::dscp::Dscp;
#[cfg(feature = "server")]
pub use self::finding::{Finding, Level};
pub use self::lock::locked;
pub(crate) use self::lock::{read_locked, write_locked};
#[cfg(feature = "server")]
pub use self::spawn::blocking;
pub use self::spawn::{HandleExt, JoinSetExt, spawn, spawn_blocking};
pub use self::stream::Stream;

/// Returns how long a task pauses after it has taken `count` entries from the shards. Waking it
/// costs more than an entry, so it waits longer under load, unless its queue might then fill up.
pub fn batch_pause(count: usize) -> std::time::Duration {
    std::time::Duration::from_millis(if (8..512).contains(&count) { 40 } else { 10 })
}
