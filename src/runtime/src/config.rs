//! The configuration of a node, and the errors that keep it from starting.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use callring_proto::app::Apps;
pub use callring_proto::base::flow::Transport;
use callring_proto::cluster::membership::MembershipConfig;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::Role;
use callring_proto::shard::Scope;
use callring_proto::sip::locator::{BadSealKeys, SealKeys};

use crate::pki::{Identity, Pki};
use crate::store::StoreOptions;
use crate::tasks::Tasks;
use crate::trace_events::Tracing;
use crate::util::Dscp;

/// The configuration of a node. [`Node::start`](crate::node::Node::start) checks what depends on
/// the machine, such as whether addresses can be bound and certificates are usable.
#[derive(Clone)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The node's name, a single DNS label. In a cluster, it must be the first DNS name of the
    /// node's certificate.
    pub name: String,
    /// The node's failure domain, or empty for none.
    pub zone: String,
    /// The node's site, and which new calls it receives.
    pub placement: Placement,
    /// The node's relative share of replicas. 100 is normal; with 0 it holds none.
    pub weight: u16,
    /// The node's role in the cluster.
    pub role: Role,
    /// SIP listeners. At least one is required.
    pub sip: Vec<SipListener>,
    /// Server certificates for TLS listeners.
    pub certificates: Vec<SipCertificate>,
    /// The DSCP of all SIP packets that the node sends. `None` leaves them unmarked.
    pub dscp: Option<Dscp>,
    /// Limits on SIP connections.
    pub limits: SipLimits,
    /// Cluster settings, or `None` for a standalone node.
    pub cluster: Option<ClusterConfig>,
    /// The number of shards. A shard is a worker thread with calls of its own. At least 1.
    pub shards: u16,
    /// Replication policy.
    pub replication: Replication,
    /// Where the node persists its records (the replicated state of calls and registrations), so
    /// that they survive an outage of all members. A standalone node uses it only together with
    /// `standalone_keys`.
    pub store: Option<StoreOptions>,
    /// The keys of a standalone node, in place of [`ClusterConfig::keys`]. `None` generates new
    /// ones at each start, with which the node cannot recognise the dialogs of an earlier run.
    pub standalone_keys: Option<SealKeys>,
    /// A hash of the settings that must match on all members. It is only reported, never enforced.
    pub config_hash: u64,
    /// The applications.
    pub apps: Apps,
    /// The functions that durable tasks run. A durable task is an operation, such as an HTTP
    /// request, that an application has the node perform at least once. The functions must be the
    /// same on all members.
    pub tasks: Tasks,
    /// Where the shards send trace events, from their first message on.
    pub tracing: Option<Tracing>,
    /// The longest that [`Node::stop`](crate::node::Node::stop) waits for calls to be handed over.
    pub stop_timeout: Duration,
}

impl NodeConfig {
    /// Configures a standalone node with one UDP listener and one shard. All other settings have
    /// the configuration file's defaults. Set `cluster` to make it a cluster member.
    #[must_use]
    pub fn standalone(name: &str, listen: SocketAddr, app: impl Into<Apps>) -> Self {
        Self::with_listeners(name, vec![SipListener::new(listen)], app.into())
    }

    /// A standalone node with these listeners, and the default for everything else.
    #[doc(hidden)]
    pub fn with_listeners(name: &str, sip: Vec<SipListener>, apps: Apps) -> Self {
        Self {
            name: name.to_owned(),
            zone: String::new(),
            placement: Placement::default(),
            weight: 100,
            role: Role::Member,
            sip,
            certificates: Vec::new(),
            dscp: None,
            limits: SipLimits::default(),
            cluster: None,
            shards: 1,
            replication: Replication::default(),
            store: None,
            standalone_keys: None,
            config_hash: 0,
            apps,
            tasks: Tasks::builtin(),
            tracing: None,
            stop_timeout: Duration::from_secs(30),
        }
    }
}

impl ClusterConfig {
    /// Configures membership of the cluster that `identity` belongs to, with the links to other
    /// members on the UDP address `listen`. Every member but the first also needs
    /// [`ClusterConfig::seeds`].
    #[must_use]
    pub fn new(listen: SocketAddr, identity: Identity) -> Self {
        Self {
            listen,
            advertise: None,
            seeds: Vec::new(),
            members_file: None,
            pki: identity.pki,
            keys: identity.keys,
            membership: MembershipPreset::default(),
        }
    }
}

/// A node's cluster settings.
#[derive(Clone)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The UDP address to bind for the QUIC links to other members. With port 0, the system chooses
    /// the port.
    pub listen: SocketAddr,
    /// The address that other members connect to. `None` uses the bound address, which must then
    /// not be a wildcard.
    pub advertise: Option<SocketAddr>,
    /// The `host:port` of members to join through, resolved again on each attempt. The list may
    /// include this node.
    pub seeds: Vec<String>,
    /// The file in which the node remembers the other members. Without one, a node that restarts
    /// while it is cut off cannot know that it lacks the majority.
    pub members_file: Option<PathBuf>,
    /// The certificates that authenticate links.
    pub pki: Pki,
    /// The keys that encrypt a call's key into the tags and URIs sent to endpoints. All members
    /// need the same keys to locate each other's calls. `callring pki init` creates them and
    /// [`crate::pki::load`] reads them.
    pub keys: SealKeys,
    /// How quickly the membership protocol detects a dead member.
    pub membership: MembershipPreset,
}

impl fmt::Debug for ClusterConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterConfig")
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("seeds", &self.seeds)
            .field("pki", &self.pki)
            .finish_non_exhaustive()
    }
}

/// Timing of the membership protocol, which trades detection time against false positives. It must
/// be the same on all members.
///
/// A takeover need not wait for this protocol. It can start much earlier, once the owner's reply on
/// its link is overdue and, for example, a SIP message arrives for the call or the owner's port is
/// closed. The membership protocol triggers the remaining takeovers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MembershipPreset {
    /// A single host, for demonstrations and tests. A failure is detected in about two seconds.
    Local,
    /// A single site. Detection typically takes six to eight seconds, and eleven for the last
    /// member.
    #[default]
    Lan,
    /// Several sites. Detection typically takes about 20 seconds, and 30 for the last member.
    Wan,
}

/// Why a node could not start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// [`NodeConfig::name`] is invalid.
    #[error("\"{}\" is not a valid node name: expected 1 to 63 characters", .0.escape_debug())]
    Name(String),
    /// [`NodeConfig::sip`] is empty or has too many entries.
    #[error("no SIP listener is configured; a node needs one")]
    NoListener,
    /// [`NodeConfig::shards`] is 0.
    #[error("0 shards are configured; a node needs at least one")]
    NoShard,
    /// A listener is bound to a wildcard address and has no advertised address.
    #[error("{what} {address} is a wildcard address, so it needs an address to advertise")]
    NoAddress {
        /// `SIP listener` or `cluster listener`.
        what: &'static str,
        /// The bound address.
        address: SocketAddr,
    },
    /// [`ClusterConfig::keys`] is invalid.
    #[error(transparent)]
    Keys(#[from] BadSealKeys),
    /// An address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The cluster certificates do not match each other or the node.
    #[error("cluster certificates: {0}")]
    Pki(String),
    /// A SIP server certificate, or a CA for client certificates, is unusable.
    #[error("SIP certificates: {0}")]
    Certificate(String),
    /// The system failed to provide a thread or random numbers.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The system's error.
        source: std::io::Error,
    },
}

/// A member's placement settings. The default has no site, labels or ramp-up, and enables back-off.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// A location that may fail as a whole, or empty for none. Each call has a replica at another
    /// site.
    pub site: String,
    /// Labels, without spaces, that new calls can require with
    /// [`PlacementHint::label`](callring_proto::app::PlacementHint::label).
    pub labels: Vec<String>,
    /// If true, the member holds replicas and takes calls over, but serves new calls only while no
    /// other member does.
    pub standby: bool,
    /// The time over which the member's share of new calls grows to its full value, after it starts
    /// and after a back-off.
    pub ramp_up: Duration,
    /// If true, the member temporarily receives few new calls after it has rejected most of them
    /// with a 5xx.
    pub back_off: bool,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            site: String::new(),
            labels: Vec::new(),
            standby: false,
            ramp_up: Duration::ZERO,
            back_off: true,
        }
    }
}

/// The configuration of one SIP listening socket.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SipListener {
    /// The transport protocol.
    pub transport: Transport,
    /// The address to bind. With port 0, the system chooses the port.
    pub listen: SocketAddr,
    /// The `host[:port]` used in Contact and Via. `None` uses the bound address, which must then
    /// not be a wildcard.
    pub advertise: Option<String>,
    /// Whether the advertised address outlives the node.
    pub scope: Scope,
    /// The declared virtual IP, if the listener is bound to it or serves it as a wildcard.
    pub virtual_ip: Option<IpAddr>,
    /// WebSocket only: the required request path. `None` accepts any path.
    pub path: Option<String>,
    /// WebSocket only: the permitted origins, as `https://HOST[:PORT]`. An empty list permits all.
    /// A request without an Origin header is not from a browser and is always accepted.
    pub origins: Vec<String>,
    /// TLS only: CAs for client certificates, in PEM. If set, the listener requests a certificate
    /// and trusts it if one of these CAs signed it. Clients without a certificate are still
    /// accepted.
    pub clients_pem: Option<Vec<u8>>,
    /// Load balancers in front of this listener. Each of their connections must start with a PROXY
    /// protocol v2 header, which gives the client's address.
    pub proxies: Vec<IpAddr>,
}

/// A TLS certificate for SIP domains. The links between members use a separate certificate.
#[derive(Clone)]
pub struct SipCertificate {
    /// A name for error messages.
    pub name: String,
    /// The certificate and its chain, in PEM.
    pub chain_pem: Vec<u8>,
    /// Its private key, PEM.
    pub key_pem: Vec<u8>,
}

impl fmt::Debug for SipCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SipCertificate")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Limits on SIP connections. A connection on which a call or a REGISTER was accepted counts only
/// towards the total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SipLimits {
    /// The total limit. Above it, the oldest connection that has carried no call is closed, or else
    /// the new one.
    pub connections: usize,
    /// The limit per IP address (per /64 for IPv6) on connections that have carried no call.
    /// Further connections wait.
    pub connections_per_source: usize,
    /// How many connections a draining node closes per second, so that clients move to other nodes.
    pub move_rate: u32,
}

impl Default for SipLimits {
    fn default() -> Self {
        Self {
            connections: 20_000,
            connections_per_source: 64,
            move_rate: 200,
        }
    }
}

impl SipListener {
    /// Configures a UDP listener at `listen`, an address that belongs to this node only.
    #[must_use]
    pub const fn new(listen: SocketAddr) -> Self {
        Self::over(Transport::Udp, listen)
    }

    /// Configures a listener for the given transport. TLS and secure WebSocket need
    /// [`certificates`](NodeConfig::certificates).
    #[must_use]
    pub const fn over(transport: Transport, listen: SocketAddr) -> Self {
        Self {
            transport,
            listen,
            advertise: None,
            scope: Scope::Node,
            virtual_ip: None,
            path: None,
            origins: Vec::new(),
            clients_pem: None,
            proxies: Vec::new(),
        }
    }

    /// Returns the IP address of cluster scope that the listener serves, if it is known.
    #[must_use]
    pub fn shared_ip(&self) -> Option<IpAddr> {
        let bound = Some(self.listen.ip()).filter(|address| !address.is_unspecified());
        let address = bound.or(self.virtual_ip);
        address.filter(|_| self.scope == Scope::Cluster)
    }
}

impl MembershipPreset {
    /// The timers and limits of the membership protocol.
    #[doc(hidden)]
    #[must_use]
    pub fn timing(self) -> MembershipConfig {
        match self {
            Self::Local => MembershipConfig::local(),
            Self::Lan => MembershipConfig::lan(),
            Self::Wan => MembershipConfig::wan(),
        }
    }
}
