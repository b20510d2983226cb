//! Small utilities that depend on nothing else in this crate.

mod batch_pacer;
mod buffer_io;
mod bulkhead;
mod checksum;
mod clock;
#[cfg(feature = "server")]
mod directory_threads;
mod dscp;
#[cfg(feature = "server")]
pub mod fd_limit;
#[cfg(feature = "server")]
mod finding;
mod lock;
#[cfg(feature = "server")]
pub mod log_queue;
pub mod memory_limit;
#[cfg(feature = "server")]
pub mod metrics;
pub mod pem;
mod requeue;
mod spawn;
mod stream;
pub mod text_file;
mod timer;
pub(crate) mod tls;
pub(crate) mod validity;

pub use self::batch_pacer::BatchPacer;
pub use self::buffer_io::BufferIo;
#[cfg(feature = "server")]
pub use self::bulkhead::Stall;
pub use self::bulkhead::{Bulkhead, BulkheadLimits, BulkheadRefusal, Bulkheads};
pub use self::checksum::{checksum, octets};
pub use self::clock::wall;
pub(crate) use self::clock::{Clock, max_plausible_number};
#[cfg(feature = "server")]
pub use self::directory_threads::DirectoryThreads;
pub use self::dscp::Dscp;
#[cfg(feature = "server")]
pub use self::finding::{Finding, Level};
pub use self::lock::locked;
pub(crate) use self::lock::{read_locked, write_locked};
pub(crate) use self::requeue::requeue;
#[cfg(feature = "server")]
pub use self::spawn::blocking;
pub use self::spawn::{HandleExt, JoinSetExt, spawn, spawn_blocking};
pub use self::stream::Stream;
pub(crate) use self::timer::Timer;
