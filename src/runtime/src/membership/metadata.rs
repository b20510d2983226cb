//! Gossips each member's metadata as key-value pairs. It uses the chitchat library over the
//! [`Fabric`], which holds the QUIC links to other nodes.
//!
//! chitchat has its own clock and tasks, so it cannot be part of the sans-IO core. Its failure
//! detector is ignored: every node's *state* (its set of keys) is read, and matched to a member of
//! the membership protocol by name and incarnation.
//!
//! Any member can write any key in chitchat, so each signs its own keys, and the `verified` module
//! checks the signatures. chitchat gossips only once a second. After a change, this module starts
//! extra rounds, so that the change spreads sooner.

#[cfg(all(test, feature = "server"))]
mod golden_tests;
mod transport;
mod verified;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use callring_proto::base::app_version::AppVersion;
use callring_proto::base::cdr::CdrSink;
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::Identity;
use callring_proto::cluster::recovery::RecoveryState;
use callring_proto::cluster::view::{Metadata, Role, SharedIp, View};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat,
};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use self::transport::FabricTransport;
use self::verified::{Keys, SIGNATURE_KEY, VerifiedMetadata, proof};
use crate::peer_gossip;
use crate::pki::{Revocations, Signer};
use crate::quic::{Fabric, RemoteMember};
use crate::util::max_plausible_number;

/// The gossip interval while nothing changes. This is most of an idle node's work.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);
/// How long extra gossip rounds continue after a change.
const SPREAD_TIME: Duration = Duration::from_secs(2);
/// How many members each extra round contacts.
const FANOUT: usize = 3;
/// How long a dead member's state is retained and gossiped.
const DEAD_GRACE: Duration = Duration::from_mins(15);
/// How long chitchat retains the marker of a deleted key.
const DELETED_GRACE: Duration = Duration::from_mins(15);
/// The minimum time between chitchat restarts. Each one leaves a stale state behind for a while.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// This key is written last, so its presence means that all other keys have arrived.
const COMPLETE_KEY: &str = "complete";
/// The key prefix for reports on SIP peers, such as trunks. The name of the peer follows it.
const PEER_KEY_PREFIX: &str = "peer.";
/// The key of the nonce epoch, the cluster-wide counter by which digest nonces age.
const NONCE_EPOCH_KEY: &str = "era";
/// The maximum number of SIP listeners, of shared IPs and of labels read from a member's metadata.
const LISTED_MAX: usize = 16;

/// chitchat messages from the fabric, with their sender's address. The receiver is shared because
/// each new incarnation starts a new chitchat instance.
pub(crate) type Inbound = Arc<Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>>;

/// chitchat's versions of one node's state, as `NodeState::monotonic_property` returns them.
type StateVersions = (u64, u64);

/// A running chitchat instance that publishes this node's metadata and verifies that of others.
pub(crate) struct MetadataGossip {
    pub(crate) handle: ChitchatHandle,
    transport: FabricTransport,
    me: Identity,
    signer: Signer,
    /// This node's keys and values.
    own_keys: Keys,
    /// Counts the changes of `own_keys`. It is signed with them, so that an older state cannot
    /// replace a newer one.
    serial: u64,
    /// chitchat's versions of this node's state. An unexpected change means that another member
    /// wrote to it.
    expected_versions: StateVersions,
    verified: VerifiedMetadata,
    /// Changes when a certificate is revoked, which causes a restart of chitchat.
    revoked: watch::Receiver<Revocations>,
    /// When chitchat was last restarted.
    last_restart: Option<Instant>,
    /// The time of the last change that other members may not have yet.
    last_change: Option<Instant>,
}

/// Starts an empty chitchat instance in which this node's ID is `name`.
async fn spawn(
    me: &Identity,
    name: &str,
    transport: &FabricTransport,
) -> anyhow::Result<ChitchatHandle> {
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(name, generation(me.incarnation), me.addr),
        cluster_id: transport.fabric.pki.cluster_id.clone(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: me.addr,
        // The control task contacts members as membership discovers them.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            dead_node_grace_period: DEAD_GRACE,
            ..FailureDetectorConfig::default()
        },
        marked_for_deletion_grace_period: DELETED_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V0,
    };
    spawn_chitchat(config, Vec::new(), transport).await
}

impl MetadataGossip {
    /// Starts gossiping, and publishes `meta` for `me`.
    pub(crate) async fn start(
        me: &Identity,
        meta: &Metadata,
        fabric: Arc<Fabric>,
        inbound: Inbound,
    ) -> anyhow::Result<Self> {
        let signer =
            Signer::new(&fabric.pki.key_pem).context("cannot sign with the node's private key")?;
        let revoked = fabric.revoked.subscribe();
        let transport = FabricTransport { fabric, inbound };

        let mut gossip = Self {
            handle: spawn(me, &me.name, &transport).await?,
            transport,
            me: me.clone(),
            signer,
            own_keys: Keys::new(),
            serial: 0,
            expected_versions: (0, 0),
            verified: VerifiedMetadata::default(),
            revoked,
            last_restart: None,
            last_change: None,
        };
        gossip.publish(meta).await;
        Ok(gossip)
    }

    /// Adds or updates `keys` and signs the whole state. Only changed keys are gossiped.
    async fn set_keys(&mut self, keys: impl IntoIterator<Item = (String, String)>) {
        self.own_keys.extend(keys);
        self.serial += 1;
        let proof = proof(
            &self.signer,
            self.me.incarnation,
            self.serial,
            &self.own_keys,
        );

        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let state = chitchat.self_node_state();
        // A forged state may have the maximum version, which cannot be incremented. It is left
        // alone, and `refresh` publishes the keys after it has restarted chitchat.
        let is_forged = state.monotonic_property() != self.expected_versions;
        if is_forged {
            return;
        }

        // `COMPLETE_KEY` goes after the other keys, and the signature after all of them.
        let other_keys = self.own_keys.iter().filter(|(key, _)| *key != COMPLETE_KEY);
        for (key, value) in other_keys.chain(self.own_keys.get_key_value(COMPLETE_KEY)) {
            state.set(key, value);
        }
        state.set(SIGNATURE_KEY, proof);
        self.expected_versions = state.monotonic_property();
    }

    /// Verifies the states received from the members of `view`, and restarts chitchat if necessary.
    ///
    /// A member may forge another node's state with a higher version. The forgery fails
    /// verification, but chitchat then discards the genuine updates as older. Gossip also delivers
    /// the forged state to the node that it belongs to, which then restarts chitchat under a new
    /// ID. All members restart chitchat after a certificate has been revoked.
    pub(crate) async fn refresh(&mut self, view: &View, now: Instant) {
        let is_forged = self
            .handle
            .with_chitchat(|chitchat| {
                self.verified.refresh(chitchat.node_states(), view);
                chitchat.self_node_state().monotonic_property() != self.expected_versions
            })
            .await;
        // chitchat panics on inconsistent input, so a task that has ended also indicates forgery.
        let is_corrupted = is_forged || self.has_ended();
        let needs_restart = is_corrupted || self.revoked.has_changed().unwrap_or_default();
        let has_just_restarted = self
            .last_restart
            .is_some_and(|at| now.since(at) < RESTART_INTERVAL);
        if !needs_restart || has_just_restarted {
            return;
        }

        if is_corrupted {
            tracing::warn!("a member forged this node's metadata; a private key may be stolen");
        }
        self.restart(now).await;
    }

    /// Replaces chitchat by an empty instance with a new ID, and publishes this node's keys in it.
    async fn restart(&mut self, now: Instant) {
        self.revoked.mark_unchanged();
        self.last_restart = Some(now);
        self.handle.abort();

        let name = format!(
            "{}/{:x}",
            self.me.name,
            getrandom::u64().unwrap_or(self.serial)
        );
        match spawn(&self.me, &name, &self.transport).await {
            Ok(handle) => {
                self.handle = handle;
                self.expected_versions = (0, 0);
            }
            Err(error) => {
                return tracing::warn!(%error, "cannot publish this node's metadata for now");
            }
        }

        self.set_keys([]).await;
        self.mark_changed(now);
    }

    /// Returns whether chitchat's task has ended, without waiting for it.
    fn has_ended(&self) -> bool {
        let ended = pin!(self.handle.termination_watcher());
        ended
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    }

    /// Records a new link's certificate for verifying the member's metadata, and gossips with the
    /// member.
    pub(crate) fn on_link_up(&mut self, remote: &RemoteMember) {
        self.verified.on_link_up(remote);
        self.gossip_with(remote.address);
    }

    /// Publishes this node's metadata.
    pub(crate) async fn publish(&mut self, meta: &Metadata) {
        self.set_keys(encode_metadata(meta)).await;
    }

    /// Returns the known metadata of every other member.
    pub(crate) fn read_metadata(&self) -> Vec<(MemberId, Metadata)> {
        let meta = |keys: &Keys| decode_metadata(|key| keys.get(key).map(String::as_str));
        self.verified
            .all()
            .filter_map(|(id, keys)| Some((id, meta(keys)?)))
            .collect()
    }

    /// Publishes this node's peer reports. Each peer has its own key, so only changes are gossiped.
    pub(crate) async fn publish_peers(&mut self, reports: &PeerReportMap) {
        let entries = reports.to_entries();
        let keys = entries
            .iter()
            .map(|(name, peer)| (format!("{PEER_KEY_PREFIX}{name}"), peer_gossip::write(peer)));
        self.set_keys(keys.collect::<Keys>()).await;
    }

    /// Returns the other members' peer reports.
    pub(crate) fn read_peers(&self) -> Vec<(MemberId, PeerReportMap)> {
        let reports_of = |keys: &Keys| -> PeerReportMap {
            let mut reports = PeerReportMap::default();
            for (key, value) in keys {
                if let Some(name) = key.strip_prefix(PEER_KEY_PREFIX) {
                    reports.insert_entry(name, peer_gossip::read(value));
                }
            }
            reports
        };

        self.verified
            .all()
            .map(|(id, keys)| (id, reports_of(keys)))
            .filter(|(_, reports)| *reports != PeerReportMap::default())
            .collect()
    }

    /// Publishes this node's nonce epoch.
    pub(crate) async fn publish_nonce_epoch(&mut self, epoch: u32) {
        self.set_keys([(NONCE_EPOCH_KEY.to_owned(), epoch.to_string())])
            .await;
    }

    /// Returns the highest nonce epoch in gossip. Implausibly high values are ignored, so that no
    /// member can exhaust the counter.
    pub(crate) async fn read_nonce_epoch(&self) -> u32 {
        self.handle
            .with_chitchat(|chitchat| {
                let max = max_plausible_number();
                chitchat
                    .node_states()
                    .values()
                    .filter_map(|state| state.get(NONCE_EPOCH_KEY)?.parse().ok())
                    .filter(|epoch| *epoch <= max)
                    .max()
                    .unwrap_or_default()
            })
            .await
    }

    /// Starts extra gossip rounds, because this node has a change that others may lack.
    pub(crate) fn mark_changed(&mut self, now: Instant) {
        self.last_change = Some(now);
    }

    /// Gossips with a few of `members` if there was a recent change.
    pub(crate) fn spread(&mut self, members: &[SocketAddr], now: Instant) {
        let Some(changed_at) = self.last_change else {
            return;
        };
        if now.since(changed_at) >= SPREAD_TIME {
            self.last_change = None;
            return;
        }

        // The random offset only keeps nodes from all contacting the same members.
        let random = getrandom::u32()
            .ok()
            .and_then(|random| usize::try_from(random).ok())
            .unwrap_or_default();
        let offset = random.checked_rem(members.len()).unwrap_or_default();
        for member in members
            .iter()
            .cycle()
            .skip(offset)
            .take(members.len().min(FANOUT))
        {
            self.gossip_with(*member);
        }
    }

    /// Starts one gossip exchange with `address`.
    pub(crate) fn gossip_with(&self, address: SocketAddr) {
        let _ = self.handle.gossip(address);
    }

    /// Shuts chitchat down, waiting at most one second.
    pub(crate) async fn stop(self) {
        let _ = timeout(Duration::from_secs(1), self.handle.shutdown()).await;
    }
}

/// Encodes an incarnation as a chitchat generation, preserving order.
fn generation(incarnation: Incarnation) -> u64 {
    (u64::from(incarnation.number) << 32) | u64::from(incarnation.boot)
}

/// Returns the member that a chitchat ID belongs to. After a restart of chitchat, the ID's name has
/// a random suffix that begins with a slash.
fn member_of(id: &ChitchatId) -> MemberId {
    let low = |value: u64| value as u32;
    MemberId {
        node: NodeId::of(id.node_id.split('/').next().unwrap_or_default()),
        incarnation: Incarnation {
            number: low(id.generation_id >> 32),
            boot: low(id.generation_id),
        },
    }
}

/// Encodes metadata as keys and values. The key names are shared with earlier releases: `intake` is
/// the percentage of its normal share of new calls that the member accepts, `telling` is whether it
/// is sending target refreshes, and `night` is the state of recovery from the store.
fn encode_metadata(meta: &Metadata) -> Vec<(String, String)> {
    let role = match meta.role {
        Role::Member => "member",
        Role::Edge => "edge",
    };

    let recovery = &meta.recovery;
    let is_unread = recovery.is_store_unread();
    // In memory, an unread store is `Recovered` with a placeholder member in its list. A release
    // that does not know the placeholder would mistake it for a real member, so the list is sent
    // empty, and the key `store_unread` carries the flag.
    let published_recovery = if is_unread {
        RecoveryState::Recovered([].into())
    } else {
        recovery.clone()
    };

    let started = meta.started_ms.map(|ms| ("started_ms", ms.to_string()));
    let cdr_sinks = meta.cdr_sinks.as_ref().map(|sinks| {
        let names: Vec<&str> = sinks.iter().map(|sink| sink.name()).collect();
        ("cdr_sinks", names.join(" "))
    });
    let apps = meta.apps.as_ref().map(|apps| {
        let versions = BTreeMap::from_iter(apps.iter().map(|app| (&*app.name, app.version)));
        ("apps", serde_json::json!(versions).to_string())
    });

    [
        ("zone", meta.zone.to_string()),
        ("site", meta.site.to_string()),
        ("labels", meta.labels.join(" ")),
        ("intake", meta.admission_weight.to_string()),
        ("weight", meta.weight.to_string()),
        ("role", role.to_owned()),
        ("draining", meta.draining.to_string()),
        ("sip", meta.sip.join(" ")),
        ("version", meta.version.to_string()),
        ("wire", meta.wire.to_string()),
        ("shards", meta.shards.to_string()),
        ("config_hash", format!("{:016x}", meta.config_hash)),
        ("load", meta.load.to_string()),
        ("telling", meta.is_notifying_endpoints.to_string()),
        ("night", serde_json::json!(published_recovery).to_string()),
        ("store_unread", is_unread.to_string()),
        ("shared_ips", serde_json::json!(meta.shared_ips).to_string()),
        (COMPLETE_KEY, "1".to_owned()),
    ]
    .into_iter()
    .chain(started)
    .chain(cdr_sinks)
    .chain(apps)
    .map(|(key, value)| (key.to_owned(), value))
    .collect()
}

/// Parses metadata, using the default for any value that this build cannot read. Returns `None` if
/// the keys are incomplete.
fn decode_metadata<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Option<Metadata> {
    get(COMPLETE_KEY)?;
    let default = Metadata::default();
    let number = |key: &str| get(key).and_then(|value| value.parse::<u64>().ok());
    let number_u16 = |key: &str| number(key).and_then(|value| u16::try_from(value).ok());
    let sip = get("sip").unwrap_or_default().split_whitespace();
    let labels = get("labels").unwrap_or_default().split_whitespace();

    let shared_ips: Vec<SharedIp> =
        serde_json::from_str(get("shared_ips").unwrap_or_default()).unwrap_or_default();
    let cdr_sinks = get("cdr_sinks").map(|names| {
        let is_named = |sink: &CdrSink| names.split(' ').any(|name| name == sink.name());
        CdrSink::ALL.into_iter().filter(is_named).collect()
    });
    let apps = get("apps").and_then(|json| {
        let versions: BTreeMap<String, u16> = serde_json::from_str(json).ok()?;
        let apps = versions.iter();
        Some(
            apps.map(|(name, version)| AppVersion::new(name, *version))
                .collect(),
        )
    });

    Some(Metadata {
        zone: get("zone").unwrap_or_default().into(),
        site: get("site").unwrap_or_default().into(),
        labels: labels.take(LISTED_MAX).map(Into::into).collect(),
        admission_weight: number("intake")
            .and_then(|percent| u8::try_from(percent.min(100)).ok())
            .unwrap_or(default.admission_weight),
        weight: number_u16("weight").unwrap_or(default.weight),
        role: match get("role") {
            Some("edge") => Role::Edge,
            _ => Role::Member,
        },
        draining: get("draining") == Some("true"),
        sip: sip.take(LISTED_MAX).map(Into::into).collect(),
        version: get("version").unwrap_or_default().into(),
        wire: number_u16("wire")
            .and_then(|wire| u8::try_from(wire).ok())
            .unwrap_or(default.wire),
        shards: number_u16("shards").unwrap_or(default.shards),
        config_hash: get("config_hash")
            .and_then(|text| u64::from_str_radix(text, 16).ok())
            .unwrap_or_default(),
        load: number("load")
            .and_then(|load| u32::try_from(load).ok())
            .unwrap_or_default(),
        started_ms: number("started_ms"),
        is_notifying_endpoints: get("telling") == Some("true"),
        recovery: match get("store_unread") {
            Some("true") => RecoveryState::store_unread(),
            _ => serde_json::from_str(get("night").unwrap_or_default()).unwrap_or_default(),
        },
        shared_ips: shared_ips.into_iter().take(LISTED_MAX).collect(),
        cdr_sinks,
        apps,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(
        meta: &Metadata,
        change: impl Fn(&mut BTreeMap<String, String>),
    ) -> Option<Metadata> {
        let mut keys: BTreeMap<_, _> = encode_metadata(meta).into_iter().collect();
        change(&mut keys);
        decode_metadata(|key| keys.get(key).map(String::as_str))
    }

    /// Values that cannot be parsed fall back to their defaults.
    #[test]
    fn metadata_round_trips_through_keys() {
        let meta = Metadata {
            zone: "rack-a".into(),
            site: "west".into(),
            labels: vec!["gpu".into(), "tier=2".into()],
            admission_weight: 30,
            weight: 250,
            role: Role::Edge,
            draining: true,
            sip: vec!["udp://10.0.0.1:5060".into(), "udp://[::1]:5060".into()],
            version: "1.2.3".into(),
            wire: 2,
            shards: 8,
            config_hash: u64::MAX - 1,
            load: 77,
            started_ms: Some(1_800_000_000_000),
            is_notifying_endpoints: true,
            recovery: RecoveryState::store_unread(),
            shared_ips: vec![SharedIp {
                address: [10, 0, 0, 10].into(),
                is_held: true,
            }],
            cdr_sinks: Some(vec![CdrSink::Url]),
            apps: Some(vec![AppVersion::new("a b", 2), AppVersion::new("b2bua", 5)]),
        };
        assert_eq!(round_trip(&meta, |_| ()), Some(meta.clone()));
        let strange = round_trip(&meta, |keys| {
            for key in ["weight", "shards", "wire", "load", "config_hash", "role"] {
                keys.insert(key.into(), "-99999999999999999999".into());
            }
        });
        let strange = strange.unwrap();
        assert_eq!(strange.weight, Metadata::default().weight);
        assert_eq!((strange.role, strange.load), (Role::Member, 0));
        let half = round_trip(&meta, |keys| {
            keys.remove(COMPLETE_KEY);
        });
        assert_eq!(half, None);
        let released = round_trip(&meta, |keys| {
            keys.remove("apps");
        });
        assert_eq!(released.unwrap().apps, None);
    }

    #[test]
    fn generation_preserves_incarnation_and_order() {
        let incarnation = |number, boot| Incarnation { number, boot };
        assert!(generation(incarnation(2, 0)) > generation(incarnation(1, u32::MAX)));
        let id = ChitchatId::new(
            "a",
            generation(incarnation(7, 9)),
            ([127, 0, 0, 1], 1).into(),
        );
        let expected = MemberId {
            node: NodeId::of("a"),
            incarnation: incarnation(7, 9),
        };
        assert_eq!(member_of(&id), expected);
    }
}
