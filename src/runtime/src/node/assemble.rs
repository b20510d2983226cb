//! Builds a node's components from its configuration: fabric, keys and metadata.
//!
//! The fabric is started here, because the seeds must first be queried for this node's incarnation
//! number.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use callring_proto::base::rng::Seed;
use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::{Identity, MembershipConfig};
use callring_proto::cluster::view::Metadata;
use callring_proto::shard::Listener;
use callring_proto::sip::locator::{SealKey, SealKeys, Sealer};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::config::{ClusterConfig, NodeConfig, StartError};
use crate::membership::admission_weight::AdmissionWeight;
use crate::membership::control::{self, ClusterParts};
use crate::membership::former_members::FormerMembers;
use crate::membership::join;
use crate::membership::shared_ips;
use crate::quic::{Fabric, FabricConfig};
use crate::shard::ShardInbox;
use crate::store::Recovery;
use crate::util::Clock;

/// The capacity of the queue of incoming messages of chitchat, which gossips the members' metadata.
/// The next gossip round makes up for a dropped message.
const METADATA_QUEUE: usize = 256;

/// The result of [`join_cluster`].
pub(crate) struct Joined {
    pub(crate) identity: Identity,
    /// Whether a running member has responded.
    pub(crate) has_members: bool,
    /// Whether any seed has responded, even one that is still starting.
    pub(crate) has_seeds: bool,
    /// `None` for a standalone node.
    pub(crate) cluster: Option<ClusterParts>,
}

/// Starts the fabric and queries the seeds for this node's incarnation number.
pub(crate) async fn join_cluster(
    config: &NodeConfig,
    recovery: Option<&Recovery>,
    inboxes: &Arc<[ShardInbox]>,
    clock: Clock,
    runtime: Handle,
) -> Result<Joined, StartError> {
    let stored_number = recovery.map_or(0, Recovery::incarnation);
    let mut incarnation = join::new_incarnation(stored_number.saturating_add(1))
        .map_err(|source| system_error("randomness", source))?;
    let identity = |addr, incarnation| Identity {
        name: config.name.as_str().into(),
        addr,
        incarnation,
    };
    let Some(cluster) = &config.cluster else {
        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        return Ok(Joined {
            identity: identity(unspecified, incarnation),
            has_members: false,
            has_seeds: false,
            cluster: None,
        });
    };

    let mut parts = start_fabric(&config.name, cluster, inboxes, clock, runtime)?;
    let responses = join::query_seeds(&parts.fabric, &cluster.seeds).await;
    if responses.count == 0 && !cluster.seeds.is_empty() {
        tracing::warn!(seeds = ?cluster.seeds, "no seed responded; starting alone");
    }
    if responses.count == 0 {
        parts.former_members.drop_stopped().await;
    }

    // The store may have a higher number than the seeds, for example after all members were down.
    let highest_used = responses.highest_incarnation_number.max(stored_number);
    incarnation.number = highest_used.saturating_add(1);
    parts.fabric.set_incarnation(incarnation);

    Ok(Joined {
        identity: identity(parts.fabric.address(), incarnation),
        has_members: responses.members > 0,
        has_seeds: responses.count > 0,
        cluster: Some(parts),
    })
}

fn start_fabric(
    name: &str,
    cluster: &ClusterConfig,
    inboxes: &Arc<[ShardInbox]>,
    clock: Clock,
    runtime: Handle,
) -> Result<ClusterParts, StartError> {
    let (events, event_receiver) = mpsc::channel(control::EVENT_QUEUE);
    let (metadata, inbound) = mpsc::channel(METADATA_QUEUE);
    let fabric = Fabric::start(FabricConfig {
        name,
        listen: cluster.listen,
        advertise: cluster.advertise,
        pki: &cluster.pki,
        inboxes: inboxes.iter().map(|inbox| inbox.fabric.clone()).collect(),
        clock,
        events,
        metadata,
        link_runtime: runtime,
    })?;

    Ok(ClusterParts {
        fabric,
        events: event_receiver,
        inbound: Arc::new(tokio::sync::Mutex::new(inbound)),
        seeds: cluster.seeds.clone(),
        former_members: cluster
            .members_file
            .as_deref()
            .map(FormerMembers::open)
            .unwrap_or_default(),
    })
}

/// Returns the timing of the membership protocol. A standalone node uses the default.
pub(crate) fn membership_timing(cluster: Option<&ClusterConfig>) -> MembershipConfig {
    cluster
        .map(|cluster| cluster.membership)
        .unwrap_or_default()
        .timing()
}

/// Creates the sealer, which encrypts a call's key into the tags and URIs that endpoints send back.
pub(crate) fn sealer(config: &NodeConfig) -> Result<Arc<Sealer>, StartError> {
    let keys = match (&config.cluster, &config.standalone_keys) {
        (Some(cluster), _) => cluster.keys.clone(),
        (None, Some(keys)) => keys.clone(),
        (None, None) => random_keys()?,
    };
    Ok(Arc::new(Sealer::new(keys)?))
}

pub(crate) fn random_keys() -> Result<SealKeys, StartError> {
    let key = random_seed()?;
    let secrets = random_seed()?;
    let (position, stateless) = secrets.split_at(16);
    let half = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).expect("a seed has 32 bytes");

    Ok(SealKeys {
        current: SealKey { id: 0, key },
        previous: None,
        position_secret: half(position),
        stateless_secret: half(stateless),
    })
}

/// Builds the metadata that this member gossips at startup.
pub(crate) fn own_metadata(
    config: &NodeConfig,
    version: &str,
    sip: &[Listener],
    recovery: Option<&Recovery>,
) -> Metadata {
    Metadata {
        zone: config.zone.as_str().into(),
        site: config.placement.site.as_str().into(),
        labels: config
            .placement
            .labels
            .iter()
            .map(|label| label.as_str().into())
            .collect(),
        admission_weight: AdmissionWeight::new(&config.placement).percent(Instant::START),
        weight: config.weight,
        role: config.role,
        draining: false,
        sip: sip
            .iter()
            .map(|listener| {
                format!("{}://{}", listener.transport.uri_name(), listener.advertise).into()
            })
            .collect(),
        version: version.into(),
        wire: callring_proto::cluster::wire::VERSION,
        shards: config.shards,
        config_hash: config.config_hash,
        load: 0,
        started_ms: u64::try_from(crate::util::wall().as_millis()).ok(),
        is_notifying_endpoints: false,
        recovery: recovery.map(Recovery::first_state).unwrap_or_default(),
        shared_ips: shared_ips::of_listeners(&config.sip),
        cdr_sinks: Some(config.apps.cdr_sinks().to_vec()),
        apps: Some(config.apps.versions()),
    }
}

/// Draws a random seed from the operating system.
pub(crate) fn random_seed() -> Result<Seed, StartError> {
    let mut seed = Seed::default();
    getrandom::fill(&mut seed)
        .map_err(|error| system_error("randomness", std::io::Error::other(error)))?;
    Ok(seed)
}

pub(crate) fn system_error(what: &'static str, source: std::io::Error) -> StartError {
    StartError::System { what, source }
}
