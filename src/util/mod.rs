//! Small utilities that depend on nothing else in this crate.

mod buffer_io;
mod checksum;
mod clock;
mod dscp;
#[cfg(feature = "server")]
pub(crate) mod fd_limit;
#[cfg(feature = "server")]
mod finding;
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
