//! The configuration with which a shard is created.

use std::net::IpAddr;
use std::sync::Arc;

use callring_app::Apps;
use callring_base::flow::Transport;
use callring_base::quota::Net;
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
    /// The IP address that the listener serves, if it has cluster scope and the members report
    /// which of them holds that address.
    pub shared: Option<SharedAddress>,
}

/// An IP address of cluster scope, and the destinations that it reaches (SIP.md S6.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedAddress {
    /// The address.
    pub ip: IpAddr,
    /// Whether the configuration declares it as a virtual IP. Otherwise it may be an anycast
    /// address.
    pub is_declared_virtual: bool,
    /// The host's routes, the most specific first. The address reaches a destination that none of
    /// them covers.
    pub routes: Vec<(Net, Reach)>,
}

/// Whether an address of cluster scope can be the source of packets to a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The destination is routed through the address's interface.
    Direct,
    /// The destination is routed through another interface, so it may have no route back.
    Indirect,
    /// The destination is on loopback, or of the other address family.
    None,
}

impl SharedAddress {
    /// Returns whether the address reaches `destination`.
    #[must_use]
    pub fn reach(&self, destination: IpAddr) -> Reach {
        let destination = destination.to_canonical();
        if destination.is_ipv4() != self.ip.is_ipv4()
            || destination.is_loopback() != self.ip.is_loopback()
        {
            return Reach::None;
        }

        let host = Net::around(destination, 128);
        let route = self
            .routes
            .iter()
            .find(|(network, _)| network.contains(host));
        route.map_or(Reach::Direct, |(_, reach)| *reach)
    }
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
