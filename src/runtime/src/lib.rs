//! A callring node: the threads, sockets, stores and certificates around the sans-IO core.
//!
//! A node has one thread per `shard`, each with calls of its own. SIP reaches the shards through
//! `udp` and `connections`. `quic` links the node to the other members, and `membership` tracks
//! which of them are live. `node` starts and stops all of these.
//!
//! This crate is an internal part of `callring`, which re-exports the stable items. Everything else
//! is public only for the crates above this one, and may change in any release.

#![cfg_attr(
    not(feature = "server"),
    allow(
        unreachable_pub,
        reason = "some items are exported only to the program"
    )
)]

mod config;
#[cfg(feature = "server")]
#[allow(missing_docs, reason = "internal")]
pub mod config_reader;
pub mod connections;
pub mod dns;
#[cfg(all(test, feature = "server"))]
mod golden_tests;
#[allow(missing_docs, reason = "internal")]
pub mod http;
pub mod listeners;
pub mod membership;
pub mod node;
mod peer_gossip;
pub mod pki;
#[cfg(feature = "server")]
#[allow(missing_docs, reason = "internal")]
pub mod quality;
pub mod quic;
mod readiness;
mod routes;
#[allow(missing_docs, reason = "internal")]
pub mod service_errors;
pub mod shard;
pub mod stats;
pub mod store;
pub mod tasks;
#[cfg(test)]
mod testing;
pub mod timeline;
pub mod trace_events;
pub mod udp;
#[allow(missing_docs, reason = "internal")]
pub mod util;
