//! The admin interface: the HTTP API through which operators, scripts and Prometheus inspect a node
//! and its cluster.
//!
//! It reports the nodes' counters, delivers signals to calls, and makes a node drain or leave. It
//! takes no decisions about calls or membership, and reads neither the configuration nor the
//! environment.

mod aggregate;
pub mod api;
mod auth;
mod client;
mod convert;
mod diagnosis;
mod duties;
mod fan_out;
mod features;
mod flows;
mod metrics;
mod node_api;
mod problem_cache;
pub(crate) mod queues;
mod record_list;
mod reload;
mod safe_to_stop;
mod secrets;
mod server;
mod servers;
mod service;
mod sources;
mod starting;
mod summaries;
#[cfg(test)]
mod tests;
mod vip_reporter;
mod watch;
mod watchers;
pub(crate) mod web_ui;

pub use callring_runtime::http::server::access::Access;
pub use callring_runtime::http::server::tokens::Tokens;

pub use self::client::{Client, ClientError, Credentials};
pub(crate) use self::reload::SharedReloadState;
pub use self::server::serve;
pub(crate) use self::server::serve_on;
pub(crate) use self::service::no_such_call;
pub use self::service::{AdminHandler, NodeInfo, Reload, ReloadOutcome};
pub(crate) use self::starting::Starting;
pub(crate) use self::vip_reporter::VipReporter;

/// The default URL of the admin interface.
pub const DEFAULT_URL: &str = "http://127.0.0.1:8060";
