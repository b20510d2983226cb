//! A callring node: the threads, sockets, stores and certificates around the sans-IO core.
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

#[cfg(feature = "server")]
#[allow(missing_docs, reason = "internal")]
pub mod config_reader;
pub mod dns;
#[cfg(all(test, feature = "server"))]
mod golden_tests;
#[allow(missing_docs, reason = "internal")]
pub mod http;
pub mod node;
pub mod pki;
pub mod runtime;
#[allow(missing_docs, reason = "internal")]
pub mod service_errors;
pub mod store;
pub mod tasks;
#[allow(missing_docs, reason = "internal")]
pub mod util;
