//! The configuration with which a shard is created.

use std::sync::Arc;

use callring_app::Apps;
use callring_base::flow::Transport;
use callring_base::rng::Seed;
use callring_base::time::Instant;
use callring_cluster::policy::Replication;
use callring_cluster::view::View;
use callring_sip::locator::Sealer;

/// Whether a listener's advertised address outlives its node (SIP.md S1.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The address outlives the node, and does not change at a takeover.
    Cluster,
    /// The address fails with the node, so a successor must send a target refresh.
    #[default]
    Node,
}

/// A SIP listener of this node, as it is advertised in messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// Its transport.
    pub transport: Transport,
    /// `host[:port]` for Contact and Via sent-by (SIP.md S1.1).
    pub advertise: Arc<str>,
    /// Whether that address outlives the node.
    pub scope: Scope,
}

/// The configuration with which a shard is created.
#[derive(Clone)]
pub struct ShardConfig {
    /// This shard's index within the node.
    pub shard: u16,
    /// The node's number of shards.
    pub shards: u16,
    /// The node's SIP listeners. A [`callring_base::flow::Flow`] refers to one by its index modulo
    /// their number. The runtime uses the quotient to distinguish a listener's local addresses
    /// (SIP.md S1.3).
    pub listeners: Vec<Listener>,
    /// Replication policy.
    pub replication: Replication,
    /// Encrypts and decrypts the call keys in our tags and branches, and hashes Call-IDs to
    /// positions on the hash ring.
    pub sealer: Arc<Sealer>,
    /// The applications.
    pub apps: Apps,
    /// The initial membership view. Its `me` is this member.
    pub view: Arc<View>,
    /// This shard's random seed.
    pub seed: Seed,
    /// Set if other members are known to exist. SIP is dropped until their links are up, or until
    /// this deadline.
    pub joined_by: Option<Instant>,
    /// The number of UA connections closed per second during a drain (FLOWS.md F7).
    pub move_rate: u32,
}
