//! The *fabric*, which is the network between the nodes: one QUIC endpoint per node, and one
//! connection, called a *link*, per pair of members.
//!
//! It carries messages between the nodes' shards, membership datagrams, metadata gossip and
//! requests between members. The control task, which runs the membership protocol, determines which
//! nodes to link to.

mod accept;
mod congestion;
mod dial;
mod fabric;
mod handshake_slots;
mod hello;
mod icmp;
mod link;
mod link_table;
mod old_release;
mod packet_loss;
pub(crate) mod port_check;
#[cfg(feature = "server")]
mod probe;
mod quinn_runtime;
mod reload;
mod revoke;
mod rpc;
mod shard_input;
mod socket;
mod store_report;
#[cfg(test)]
mod tests;
mod tls;

pub(crate) use fabric::{Fabric, FabricConfig, FabricEvent, SeedResponse};
pub(crate) use link::{LinkSender, RemoteMember};
#[cfg(feature = "server")]
pub use packet_loss::LinkLoss;
#[cfg(feature = "server")]
pub use probe::{ProbeError, probe};
pub use revoke::{RevocationReport, RevokeError};
pub use rpc::{AdminService, FabricError};
pub(crate) use shard_input::FabricInput;
pub(crate) use tls::IDLE_TIMEOUT;
#[cfg(feature = "server")]
pub use tls::MTU_BYTES;
#[cfg(test)]
pub(crate) use tls::any_member;
