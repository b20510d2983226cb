//! The sans-IO core of callring: a function of bytes, time and a seed.
//!
//! Nothing in this crate waits, spawns, locks, opens a file or reads a clock. The runtime (the
//! `callring` crate, or the simulator) passes [`io::Input`]s to a [`shard::Shard`], drains its
//! [`io::Output`]s and asks for its next deadline. [`shard`] shows the loop.
//!
//! The lower layers are crates of their own, which this crate re-exports:
//!
//! | module | crate | depends on |
//! |---|---|---|
//! | [`base`] | `callring-base` | nothing |
//! | [`sip`] | `callring-sip` | base |
//! | [`cluster`] | `callring-cluster` | base |
//! | [`app`] | `callring-app` | base, sip |

pub mod io;
pub mod shard;

pub use callring_app as app;
pub use callring_base as base;
pub use callring_cluster as cluster;
pub use callring_queues as queues;
pub use callring_sip as sip;
/// The version of the rsip crate that `sip::rsip_bridge` converts to and from.
#[cfg(feature = "rsip")]
pub use rsip;
