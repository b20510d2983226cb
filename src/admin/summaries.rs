//! Each member's counters and problems, and their totals for the cluster.
//!
//! A [`NodeSummary`] is a member's reply to the summary query. Members of different releases
//! exchange it as JSON, so a new field needs a default. [`Summaries`] holds all
//! replies, and derives from them what the status, the diagnosis and the metrics need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_proto::app::CdrSink;
use callring_proto::base::ids::NodeId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::Role;
use callring_proto::io::Summary;
use callring_runtime::node::replies::Replies;
use callring_runtime::quality::PeerLoss;
use callring_runtime::quic::LinkLoss;
use callring_runtime::service_errors::FailingService;
use callring_runtime::util::Stall;
use serde::{Deserialize, Serialize};

use super::aggregate::total;
use super::api::Peer;
use super::convert::peer_row;

/// One node's counters, summed over its shards, and its problems.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct NodeSummary {
    pub(super) summary: Summary,
    /// The number of shards that did not respond, and are missing from `summary`.
    #[serde(rename = "shards_mute")]
    pub(super) unresponsive_shards: usize,
    /// Bytes sent to each member over the current link.
    #[serde(default)]
    pub(super) sent_bytes: BTreeMap<String, u64>,
    /// The recent packet loss of its links.
    #[serde(default)]
    pub(super) link_losses: Vec<LinkLoss>,
    /// Whether its shared settings equal this node's, although its build gives them another hash.
    /// The querying member sets this.
    #[serde(skip)]
    pub(super) has_equal_settings: bool,
    /// Whether one of its calls or other replicated records has moved to another owner while the
    /// members were counting. The querying member sets this.
    #[serde(skip)]
    pub(super) has_moved_record: bool,
    /// The names of the members that are down in its view.
    #[serde(default)]
    pub(super) down: Vec<String>,
    /// The reason why its store (disk or Redis) is failing, if it is.
    #[serde(default)]
    pub(super) store_problem: Option<String>,
    /// Whether it has a store.
    #[serde(default)]
    pub(super) has_store: bool,
    /// Stored records that are neither restored nor dropped yet.
    #[serde(default)]
    pub(super) store_pending: usize,
    /// The audio streams that it hosts.
    #[serde(default)]
    pub(super) streams: usize,
    /// The reason why it rejected new keys from the issuer, if it did.
    #[serde(default)]
    pub(super) keys_problem: Option<String>,
    /// What the key rotation waits for, if it is the issuer and one is in progress.
    #[serde(default)]
    pub(super) rotation_waits_for: Option<String>,
    /// The services whose last attempt failed.
    #[serde(default)]
    pub(super) failing_services: Vec<FailingService>,
    /// The directories in which its file operations hang.
    #[serde(default)]
    pub(super) hanging_directories: Vec<Stall>,
    /// The host names for which DNS does not answer it.
    #[serde(default)]
    pub(super) unanswered_hosts: Vec<Stall>,
    /// The packet loss in its recent calls, by peer.
    #[serde(default)]
    pub(super) audio_loss: Vec<PeerLoss>,
    /// Why its call history is incomplete, or will not outlast a restart.
    #[serde(default)]
    pub(super) history_problem: Option<String>,
    /// What it has failed to reload.
    #[serde(default)]
    pub(super) failed_reload: Option<String>,
    /// The address of each SIP listener, and whether its host has it.
    #[serde(default)]
    pub(super) sip_addresses: Vec<(IpAddr, bool)>,
    /// The addresses of the SIP listeners with `scope = "cluster"`, which outlive the node.
    #[serde(default)]
    pub(super) virtual_ips: Vec<IpAddr>,
    /// Whether none of its SIP listeners has cluster scope. Release 0.1.2 does not report this.
    #[serde(default)]
    pub(super) lacks_cluster_scope: bool,
    /// The state of its `[virtual_ip]`, if it has that table.
    #[serde(default)]
    pub(super) vip: Option<VipSummary>,
    /// The changed settings that take effect only after its restart.
    #[serde(default)]
    pub(super) restart_pending: Vec<String>,
    /// A keyed hash of its password for each peer.
    #[serde(default)]
    pub(super) passwords: BTreeMap<String, u64>,
    /// The seconds until each SIP certificate expires, by file name.
    #[serde(default)]
    pub(super) sip_certificates: Vec<(String, i64)>,
    /// The seconds until its own certificate and the CA's expire, named `node` and `ca`.
    #[serde(default)]
    pub(super) cluster_certificates: Vec<(String, i64)>,
}

/// The address of `[virtual_ip]` on one node's host.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct VipSummary {
    pub(super) address: IpAddr,
    pub(super) is_held: bool,
    /// Whether `callring vip` follows the node.
    pub(super) is_managed: bool,
    /// Whether the host has kept the address ever since its `callring vip` disconnected.
    #[serde(default)]
    pub(super) is_abandoned: bool,
}

impl NodeSummary {
    /// Returns false if a shard is missing from its counts, or if a record is between two owners.
    /// Such a record may be counted by both or by neither.
    fn counts_each_record_once(&self) -> bool {
        self.unresponsive_shards == 0 && self.summary.ownerless == 0 && !self.has_moved_record
    }

    /// Returns each of its virtual IPs, and whether its host has it.
    pub(super) fn virtual_ips(&self) -> BTreeMap<IpAddr, bool> {
        self.sip_addresses
            .iter()
            .copied()
            .filter(|(ip, _)| self.virtual_ips.contains(ip))
            .chain(self.vip.map(|vip| (vip.address, vip.is_held)))
            .collect()
    }
}

/// Every member's summary.
pub(super) struct Summaries(pub(super) Replies<Box<NodeSummary>>);

impl std::ops::Deref for Summaries {
    type Target = Replies<Box<NodeSummary>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Summaries {
    /// Returns the names of the members that did not reply.
    pub(super) fn into_unreachable(self) -> Vec<String> {
        self.0.unreachable
    }

    /// The sum over all members.
    pub(super) fn total(&self) -> Summary {
        total(self.by_node.values().map(|node| &node.summary))
    }

    /// Returns whether the totals count every record, and none twice.
    pub(super) fn is_complete(&self) -> bool {
        self.unreachable.is_empty()
            && self
                .by_node
                .values()
                .all(|node| node.counts_each_record_once())
    }

    /// Returns the names of the unreachable members that are not down.
    pub(super) fn unresponsive(&self) -> Vec<String> {
        let is_live = |name: &&String| {
            self.view
                .node(NodeId::of(name))
                .is_some_and(|member| member.state.is_live())
        };
        self.unreachable.iter().filter(is_live).cloned().collect()
    }

    /// Returns the peers, summed over all members and sorted by name.
    pub(super) fn peers(&self) -> Vec<Peer> {
        let mut peers: Vec<Peer> = self.total().peers.into_iter().map(peer_row).collect();
        peers.dyn_sort_by(|left, right| left.name.cmp(&right.name));
        peers
    }

    /// The members that cannot deliver CDRs, by name, and the state of each failing sink.
    pub(super) fn cdr_problems(&self) -> Vec<(String, String)> {
        let mut problems = Vec::new();
        for (id, node) in &self.by_node {
            let sinks = node.summary.outcomes.cdr_sinks.iter();
            let texts = sinks.filter_map(crate::cdr::problem);
            let missing = self.missing_cdr_sink(*id);
            let texts = texts.chain(missing.map(crate::cdr::missing_sink_problem));
            problems.extend(texts.map(|text| (self.view.name(*id).to_string(), text)));
        }
        problems
    }

    /// Returns a sink that a member lacks, although others have it.
    fn missing_cdr_sink(&self, node: NodeId) -> Option<CdrSink> {
        let meta = &self.view.node(node)?.meta;
        let own = meta
            .cdr_sinks
            .as_ref()
            .filter(|_| meta.role == Role::Member)?;
        self.view.missing_cdr_sink(own)
    }

    /// Returns the links with heavy packet loss, each with the name of its sending member.
    pub(super) fn lossy_links(&self) -> Vec<(String, LinkLoss)> {
        let mut links = Vec::new();
        for (id, node) in &self.by_node {
            let heavy = node.link_losses.iter().filter(|link| link.is_heavy);
            links.extend(heavy.map(|link| (self.view.name(*id).to_string(), link.clone())));
        }
        links
    }

    /// Returns the members that another member lists as down, and that this node does not list at
    /// all. That happens after this node's start, because a starting node learns only of live
    /// members.
    pub(super) fn down_elsewhere(&self) -> Vec<String> {
        let down = self.by_node.values().flat_map(|node| &node.down);
        let unknown = down.filter(|name| self.view.node(NodeId::of(name)).is_none());
        Vec::from_iter(BTreeSet::from_iter(unknown.cloned()))
    }

    /// Returns the members whose shared settings are known to equal this node's, despite the hash.
    pub(super) fn with_equal_settings(&self) -> impl Iterator<Item = NodeId> {
        self.by_node
            .iter()
            .filter(|(_, node)| node.has_equal_settings)
            .map(|(id, _)| *id)
    }

    /// Returns the number of audio streams that each member hosts.
    pub(super) fn streams(&self) -> Vec<(String, usize)> {
        self.by_node
            .iter()
            .map(|(id, node)| (self.view.name(*id).to_string(), node.streams))
            .collect()
    }

    /// Returns each member's name and summary, sorted by name.
    pub(super) fn named(&self) -> Vec<(String, &NodeSummary)> {
        let mut nodes: Vec<_> = self
            .by_node
            .iter()
            .map(|(id, node)| (self.view.name(*id).to_string(), &**node))
            .collect();
        nodes.dyn_sort_by(|(left, _), (right, _)| left.cmp(right));
        nodes
    }

    /// Returns the names of the members whose hosts have each virtual IP.
    pub(super) fn virtual_ips(&self) -> BTreeMap<String, Vec<String>> {
        let mut holders_by_address = BTreeMap::<_, Vec<_>>::new();
        for (name, node) in self.named() {
            for (address, is_held) in node.virtual_ips() {
                // An address that no host has is listed too.
                let holders = holders_by_address.entry(address.to_string()).or_default();
                if is_held {
                    holders.push(name.clone());
                }
            }
        }
        holders_by_address
    }

    /// The failing services of each member, by name.
    pub(super) fn failing_services(&self) -> Vec<(String, Vec<FailingService>)> {
        self.named()
            .into_iter()
            .map(|(name, node)| (name, node.failing_services.clone()))
            .collect()
    }

    /// The members that report a problem, by name, and their problems.
    pub(super) fn problems(
        &self,
        problem_of: fn(&NodeSummary) -> Option<&String>,
    ) -> Vec<(String, String)> {
        self.named()
            .into_iter()
            .filter_map(|(name, node)| Some((name, problem_of(node)?.clone())))
            .collect()
    }

    /// Returns the members whose users file has another hash than `own`, which is this node's.
    pub(super) fn with_different_users(&self, own: Option<u64>) -> impl Iterator<Item = NodeId> {
        self.by_node
            .iter()
            .filter(move |(_, node)| match (own, node.summary.users_hash) {
                (Some(own), Some(other)) => own != other,
                _ => false,
            })
            .map(|(id, _)| *id)
    }
}
