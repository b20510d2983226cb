//! `callring vip`, which keeps the virtual IP on a node that can serve calls.
//!
//! It is a process of its own, because it needs privileges that the node does not have, and must
//! act when the node cannot. keepalived does the VRRP. This module generates its configuration, and
//! sets its priority from the reports that the node sends over a Unix socket.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervisor` | the main loop, which connects the other modules |
//! | `protocol`, `node_connection` | the node's reports, and the connection on which they arrive |
//! | `priority` | whether this host may hold the address, and with which priority |
//! | `peers` | the hosts to which keepalived sends its advertisements |
//! | `keepalived`, `nftables`, `on_acquire` | the programs that it runs |
//! | `conflict` | other hosts that use the address |
//! | `host` | the interface, the programs and the privileges that it needs |
//!
//! `src/admin/vip_reporter.rs` is the node's side of the connection.

pub(crate) mod conflict;
pub(crate) mod host;
pub(crate) mod keepalived;
pub(crate) mod nftables;
mod node_connection;
mod on_acquire;
mod peers;
mod priority;
pub(crate) mod protocol;
mod supervisor;

pub(crate) use self::supervisor::run;
