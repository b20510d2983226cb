//! The IO runtime: the threads, sockets, clocks and tasks that drive the sans-IO core.
//!
//! A node has one thread per *shard*, each with calls of its own (`shard_loop`, `thread`). SIP
//! reaches the shards through `udp` and `connections`. The *fabric* (`quic`) links the node to the
//! other members, and the `control` task runs the membership protocol. `node_runtime` starts all of
//! these, and `drain` and `shutdown` stop them.

mod admission_weight;
mod assemble;
mod call_log;
mod config;
mod connections;
mod control;
mod dns_runner;
mod drain;
mod duplicate_name;
mod former_members;
mod join;
mod listeners;
mod local_addresses;
mod metadata;
mod node_runtime;
mod nonce_epoch;
mod peer_gossip;
mod pktinfo;
mod quic;
mod readiness;
mod recorder;
mod shard_loop;
mod shard_requests;
mod shared_ips;
mod shutdown;
mod stats;
mod store_host;
mod task_lease;
mod task_runner;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod thread;
mod trace_tap;
mod udp;

#[cfg(feature = "server")]
pub use admission_weight::BACK_OFF_PERCENT;
pub use config::{
    ClusterConfig, MembershipPreset, NodeConfig, Placement, SipCertificate, SipLimits, SipListener,
    StartError, Transport,
};
pub use connections::{AddressWatcher, ConnectionCounts, ConnectionInfo, StreamStats};
#[cfg(feature = "server")]
pub use connections::{can_tickle, is_unassigned};
pub use drain::DrainTimeout;
pub use duplicate_name::DuplicateNodeName;
#[cfg(feature = "server")]
pub use listeners::open as open_tcp;
pub(crate) use node_runtime::NodeRuntime;
pub use nonce_epoch::NONCE_EPOCH;
pub use quic::{AdminService, FabricError, RevocationReport, RevokeError};
#[cfg(feature = "server")]
pub use quic::{LinkLoss, MTU_BYTES, ProbeError, port_check::is_port_closed, probe};
pub use recorder::{RecordedEvent, Recording};
pub use shutdown::LEAVE_FLUSH;
pub(crate) use shutdown::shut_down;
pub use stats::{FabricStats, FabricTotals, LinkStats, NodeStats};
pub use trace_tap::{TraceEvent, TraceEventKind};
#[cfg(feature = "server")]
pub use udp::{BindOptions, SOCKET_BUFFER_BYTES, open};
