//! Audio streams between calls and bots (SIP.md S12).
//!
//! A stream's *host* is the member that has its RTP socket and its WebSocket. `host` holds those
//! streams, and runs one `task` for each on the `threads`. The call's owner uses `client` to reach
//! the host, which may be another member, and to detect its failure.

mod client;
mod connect;
mod connection;
mod host;
mod reporter;
mod task;
mod threads;
mod url;

pub(super) use self::client::HostMonitor;
pub(crate) use self::client::StreamHandle;
pub(super) use self::connect::connect_early;
pub(super) use self::connection::check;
pub use self::host::StreamRow;
pub(super) use self::host::{AppStreams, Host};
pub(crate) use self::host::{HostStatus, NewStream, StreamCounters, StreamUpdate};
pub(crate) use self::url::BotUrl;
pub(super) use client::check_capacity;
