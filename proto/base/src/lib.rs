//! Basic types shared by all protocol crates: time, identifiers, limits, flows, deterministic hash
//! tables and random numbers, DNS data, quotas, durable tasks, reason codes and CDRs.

pub mod app_version;
pub mod cdr;
pub mod dns;
pub mod error;
#[doc(hidden)]
pub mod escape;
#[doc(hidden)]
pub mod extension;
pub mod flow;
pub mod ids;
pub mod limits;
pub mod map;
pub mod minority;
pub mod peer;
pub mod quota;
pub mod reason;
pub mod rng;
#[doc(hidden)]
pub mod sort;
mod stored;
pub mod task;
pub mod time;
pub mod tls_failure;
pub mod token_bucket;
