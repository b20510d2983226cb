//! Sends an admin query to this node's shards and to all live members concurrently, and serves the
//! queries of other members.
//!
//! [`FanOut::query_all`] sends a [`MemberQuery`] over the cluster links. Each member, including
//! this one, executes it in [`FanOut::query_local`] and returns a [`MemberReply`]. Another member
//! that misses the time limit or replies with an error is reported as unreachable.
//!
//! Queries and replies between members are JSON, so that mixed versions interoperate: an unknown
//! query gets an error reply and does not break the link.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use callring_media::engine::{EngineReport, Engines};
use callring_media::stream::{StreamRow, Streams};
use callring_proto::base::escape::Escaped;
use callring_proto::base::ids::{CallId, MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::MemberState;
use callring_proto::io::{
    CallDetail, CallFilter, CallSummary, ControlRequest, ControlResponse, SourcesSummary,
    TraceRules, UserFilter, UserSummary,
};
use callring_runtime::config_reader::Setting;
use callring_runtime::connections::is_unassigned;
use callring_runtime::dns::unanswered_hosts;
use callring_runtime::node::replies::Replies;
use callring_runtime::node::{Node, coverage};
use callring_runtime::pki::CredentialBundle;
use callring_runtime::pki::issuer::{Keyring, SecretFile};
use callring_runtime::quality::{CallFacts, LegQuality, QualityLedger};
use callring_runtime::service_errors::{CallError, ServiceErrors};
use callring_runtime::store::Health;
use callring_runtime::util::DirectoryThreads;
use callring_runtime::util::locked;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::aggregate::total;
use super::api::{Flow, Reloaded};
use super::flows::FlowFilter;
use super::node_api::NodeApi;
use super::reload::SharedReloadState;
use super::summaries::{NodeSummary, Summaries};
use super::vip_reporter::{VipRole, VipState};
use crate::capture::{self, Batch, CaptureSlot, Poll};
use crate::trace::{
    Bucket, CallSearch, Entry, EntryQuery, Failure, HistoryStats, TraceFilter, Tracer, now_us,
};

/// The default time limit for a member's reply.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for queries that may scan a million calls, or read files.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(6);
/// The time limit for queries that may read a million calls of the history from the disk.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for capture polls. It is short because a slow member delays the next poll of the
/// others, whose buffered events are lost if they crash.
const CAPTURE_TIMEOUT: Duration = Duration::from_millis(400);
const SHARD_TIMED_OUT: &str = "a shard did not respond";

/// A query from one member's admin handler to another's.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MemberQuery {
    /// The member's counters and problems.
    Summary,
    /// The calls that match the filter.
    Calls(CallFilter),
    /// The details of one call, if the member owns it or holds a replica.
    Call(CallId),
    /// The states of those of the calls that the member owns and that run this application.
    AppStates { app: String, keys: Vec<CallId> },
    /// The effective settings, without secrets.
    Settings,
    /// The TCP, TLS and WebSocket connections.
    Flows(FlowFilter),
    /// The registered users, or their subscriptions.
    Users(UserFilter),
    /// The sources of SIP traffic, up to this many.
    Sources(usize),
    /// Carries the sender's reports on the media servers, and requests the receiver's. The reports
    /// state which servers are drained, so the exchange spreads that setting.
    Media(Vec<EngineReport>),
    /// The ring positions of the traced calls that match.
    #[serde(rename = "find")]
    FindTraces(TraceFilter),
    /// The member's trace entries for the selected calls.
    #[serde(rename = "entries")]
    TraceEntries(EntryQuery),
    /// The latest failed calls and rejected requests, up to this many of each.
    Failures(usize),
    /// The ends of the matching calls in the member's history.
    History(Box<CallSearch>),
    /// The counts of the calls that have ended since a time, in buckets of this length.
    Activity { since_us: u64, bucket_us: u64 },
    /// The audio quality of a call that the member owns.
    Quality { key: CallId, is_answered: bool },
    /// Traces the selected calls for a limited time, which a repeated query extends.
    #[serde(rename = "follow")]
    FollowTrace(TraceFilter, TraceRules),
    /// Stores copies of the sender's trace entries.
    #[serde(rename = "keep")]
    StoreTraceEntries(Vec<Entry>),
    /// Installs certificates and keys from the issuer.
    #[serde(rename = "keys")]
    InstallKeys(Box<CredentialBundle>),
    /// The next batch of captured events.
    Capture(Poll),
    /// Stops counting the dead member with this name when the majority is determined.
    Forget(String),
    /// The member's file `cluster.key`, which the issuer requests.
    ClusterKey,
    /// The service errors of the calls at these ring positions.
    CallErrors(Vec<u64>),
    /// The audio streams that the member hosts.
    Streams,
    /// Reloads the member's configuration and the files that it names.
    Reload,
    /// Registers with this peer now, if the member is responsible for that.
    Register(String),
    /// How long ago one of the member's records last moved to another owner.
    #[serde(rename = "yielded")]
    LastOwnerChange,
    /// The role of the member's host for this virtual IP.
    VipRole(IpAddr),
}

impl MemberQuery {
    /// Returns whether the replies form a list or a count of the whole cluster.
    const fn is_listing(&self) -> bool {
        matches!(
            self,
            Self::Summary
                | Self::Calls(_)
                | Self::Call(_)
                | Self::Users(_)
                | Self::Flows(_)
                | Self::Sources(_)
        )
    }

    /// Returns how long to wait for another member's reply.
    fn time_limit(&self) -> Duration {
        match self {
            Self::Calls(filter) if filter.needs_scan() => SEARCH_TIMEOUT,
            Self::Users(_) | Self::Reload => SEARCH_TIMEOUT,
            Self::FindTraces(_) | Self::History(_) | Self::Activity { .. } => HISTORY_TIMEOUT,
            Self::Capture(_) => CAPTURE_TIMEOUT,
            _ => MEMBER_TIMEOUT,
        }
    }
}

/// The reply to a [`MemberQuery`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MemberReply {
    Summary(Box<NodeSummary>),
    Calls(Vec<CallSummary>),
    Call(Option<Box<CallDetail>>),
    AppStates(Vec<(CallId, String)>),
    Settings(Vec<Setting>),
    Flows(Vec<Flow>),
    Users(Vec<UserSummary>),
    Sources(Vec<SourcesSummary>),
    Media(Vec<EngineReport>),
    /// The ring position of each matching call, and its start time in microseconds.
    #[serde(rename = "found")]
    FoundTraces(Vec<(u64, u64)>),
    /// The entries, whether more exist, and the member's wall-clock time in microseconds.
    #[serde(rename = "entries")]
    TraceEntries(Vec<Entry>, bool, u64),
    Failures(Vec<Failure>),
    History(Vec<Entry>),
    Activity(Vec<Bucket>),
    Quality(Vec<LegQuality>),
    CallErrors(Vec<(u64, CallError)>),
    Streams(Vec<(CallId, StreamRow)>),
    Batch(Batch),
    ClusterKey(SecretFile),
    Reloaded(Result<Reloaded, String>),
    /// Whether the member has started to register.
    Registering(bool),
    /// The member, and the milliseconds since one of its records last moved to another owner.
    #[serde(rename = "yielded")]
    LastOwnerChange(MemberId, Option<u32>),
    VipRole(VipRole),
    Done,
    Error(String),
}

/// A closure that returns the content of one enum variant, and `None` for the others.
macro_rules! content_of {
    ($variant:path) => {
        |value| match value {
            $variant(content) => Some(content),
            _ => None,
        }
    };
}
pub(super) use content_of;

/// Sends admin queries to all members, and serves the queries that they send.
///
/// The fields in a `OnceLock` are set after the handler has been cloned, and all clones share them.
#[derive(Clone)]
pub(super) struct FanOut {
    pub(super) node_api: Arc<dyn NodeApi>,
    pub(super) media: Arc<OnceLock<Engines>>,
    /// The node's audio streams, and the remote applications that they belong to.
    pub(super) streams: Option<Arc<Streams>>,
    pub(super) tracer: Arc<OnceLock<Arc<Tracer>>>,
    /// The node's certificate and keys, which the issuer replaces during a rotation.
    pub(super) keyring: Arc<OnceLock<Arc<Keyring>>>,
    pub(super) capture: Arc<CaptureSlot>,
    /// The state of `[virtual_ip]`, if the node has that table.
    pub(super) vip: Arc<OnceLock<Arc<VipState>>>,
    /// The number of shards, and so of the responses that a local request should get.
    shards: usize,
    /// The effective settings, without secrets. A reload replaces them.
    pub(super) settings: Arc<Mutex<Vec<Setting>>>,
    /// The reload callback, and the results of the last reloads.
    pub(super) reloads: SharedReloadState,
    /// The addresses of the SIP listeners with `scope = "cluster"`, which outlive this node.
    virtual_ips: Arc<[IpAddr]>,
    /// Whether any SIP listener has `scope = "cluster"`, including one on a wildcard address.
    has_cluster_scope: bool,
}

/// Returns the IP addresses of the SIP listeners with `scope = "cluster"`, except for wildcards.
fn virtual_ips(settings: &[Setting]) -> impl Iterator<Item = IpAddr> {
    // Each chunk has the keys of one table. Only the table of a listener has the key `scope`.
    let listeners =
        settings.chunk_by(|setting, next| setting.table == next.table && setting.item == next.item);
    listeners.filter_map(|listener| {
        let value = |key| {
            listener
                .iter()
                .find(|setting| setting.key == key)?
                .value
                .as_str()
        };
        if value("scope")? != "cluster" {
            return None;
        }

        // The address follows the `//` of the listener's URL.
        let address: SocketAddr = value("listen")?.split('/').nth(2)?.parse().ok()?;
        Some(address.ip()).filter(|ip| !ip.is_unspecified())
    })
}

/// Returns the IP address of each SIP listener, and whether this host has it.
fn sip_addresses(node: &Node) -> Vec<(IpAddr, bool)> {
    node.sip_addrs()
        .iter()
        .map(|(address, _)| address.ip())
        .map(|ip| (ip, ip.is_unspecified() || !is_unassigned(ip)))
        .collect()
}

impl FanOut {
    /// Creates the fan-out for a node with the given shard count and settings.
    pub(super) fn new(node_api: Arc<dyn NodeApi>, shards: usize, settings: &[Setting]) -> Self {
        Self {
            node_api,
            reloads: Arc::default(),
            virtual_ips: virtual_ips(settings).collect(),
            has_cluster_scope: settings
                .iter()
                .any(|setting| setting.key == "scope" && setting.value == "cluster"),
            media: Arc::default(),
            streams: None,
            tracer: Arc::default(),
            keyring: Arc::default(),
            vip: Arc::default(),
            capture: Arc::new(CaptureSlot::new()),
            shards,
            settings: Arc::new(settings.to_vec().into()),
        }
    }

    /// Serves a serialised query from another member.
    pub(super) async fn serve_query(&self, query: &[u8]) -> Bytes {
        let reply = match serde_json::from_slice(query) {
            Ok(query) => self.query_local(query).await,
            Err(error) => {
                MemberReply::Error(format!("this member cannot parse the query: {error}"))
            }
        };

        match serde_json::to_vec(&reply) {
            Ok(bytes) => bytes.into(),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot serialise the response to another member's admin query"
                );
                Bytes::new()
            }
        }
    }

    /// Sends a request to this node's shards, and returns what `pick` takes from their responses.
    pub(super) async fn query_shards<T>(
        &self,
        request: ControlRequest,
        pick: fn(ControlResponse) -> Option<T>,
    ) -> impl Iterator<Item = T> + use<T> {
        let responses = self.node_api.query_shards(request).await;
        responses.into_iter().filter_map(pick)
    }

    /// Returns the sum over this node's shards, together with the state of the node itself.
    pub(super) async fn local_summary(&self) -> NodeSummary {
        let summaries: Vec<_> = self
            .query_shards(
                ControlRequest::Summary,
                content_of!(ControlResponse::Summary),
            )
            .await
            .collect();

        let node = self.node_api.node();
        let links = self.node_api.fabric_stats().links.into_iter();
        let store = node.and_then(Node::store_health);
        let view = self.node_api.view();
        let down = view
            .members()
            .iter()
            .filter(|member| member.state == MemberState::Down);
        let stream_stats = node.map(Node::stream_stats);
        let keyring = self.keyring.get();
        let reloads = locked(&self.reloads);

        NodeSummary {
            sent_bytes: links.map(|link| (link.name, link.sent_bytes)).collect(),
            link_losses: node.map(Node::link_losses).unwrap_or_default(),
            has_equal_settings: false,
            has_moved_record: false,
            down: down.map(|member| member.name.to_string()).collect(),
            unresponsive_shards: self.shards.saturating_sub(summaries.len()),
            summary: total(summaries.iter().map(|summary| &**summary)),
            store_problem: store.and_then(Health::problem),
            has_store: store.is_some(),
            store_pending: store.map_or(0, Health::pending),
            streams: self
                .streams
                .as_ref()
                .map_or(0, |streams| streams.host.count()),
            keys_problem: keyring.and_then(|keyring| keyring.problem()),
            rotation_waits_for: keyring.and_then(|keyring| keyring.rotation_waits_for()),
            failing_services: self.service_errors().failing(),
            hanging_directories: DirectoryThreads::hanging()
                .into_iter()
                .chain(self.streams.as_deref().and_then(Streams::hanging_spool))
                .collect(),
            unanswered_hosts: unanswered_hosts(),
            audio_loss: self.quality().recent_loss(),
            history_problem: self.history_stats().problem,
            failed_reload: reloads.failed.map(|scope| scope.description().to_owned()),
            restart_pending: reloads.restart_pending.clone(),
            passwords: reloads.passwords.clone(),
            virtual_ips: self.virtual_ips.to_vec(),
            lacks_cluster_scope: !self.has_cluster_scope,
            vip: self.vip.get().map(|vip| vip.summary()),
            sip_certificates: stream_stats.unwrap_or_default().certificates,
            cluster_certificates: keyring
                .map(|keyring| keyring.expiries())
                .unwrap_or_default(),
            sip_addresses: node.map(sip_addresses).unwrap_or_default(),
        }
    }

    /// Returns this node's record of service errors.
    pub(super) fn service_errors(&self) -> ServiceErrors {
        let errors = self.node_api.node().map(|node| node.tasks().errors());
        errors.cloned().unwrap_or_default()
    }

    /// Executes a query on this node only.
    pub(super) async fn query_local(&self, query: MemberQuery) -> MemberReply {
        match query {
            MemberQuery::Summary => MemberReply::Summary(Box::new(self.local_summary().await)),
            MemberQuery::Calls(filter) => {
                let request = ControlRequest::Calls(Box::new(filter));
                let pick = content_of!(ControlResponse::Calls);
                self.shard_lists(request, pick, MemberReply::Calls).await
            }
            MemberQuery::Users(filter) => {
                let request = ControlRequest::Users(Box::new(filter));
                let pick = content_of!(ControlResponse::Users);
                self.shard_lists(request, pick, MemberReply::Users).await
            }
            MemberQuery::Call(key) => self.local_call(key).await,
            MemberQuery::AppStates { app, keys } => {
                let request = ControlRequest::AppStates { app, keys };
                let pick = content_of!(ControlResponse::AppStates);
                self.shard_lists(request, pick, MemberReply::AppStates)
                    .await
            }
            MemberQuery::LastOwnerChange => self.last_owner_change().await,
            MemberQuery::Sources(limit) => {
                let request = ControlRequest::Sources(limit);
                let shards = self.query_shards(request, content_of!(ControlResponse::Sources));
                MemberReply::Sources(shards.await.collect())
            }
            MemberQuery::Media(remote) => MemberReply::Media(self.merge_media_reports(&remote)),
            MemberQuery::FindTraces(filter) => {
                let found = async { self.tracer()?.find(&filter).await }.await;
                found.map_or_else(MemberReply::Error, MemberReply::FoundTraces)
            }
            MemberQuery::TraceEntries(wanted) => {
                let found = async { self.tracer()?.entries(&wanted).await }.await;
                found.map_or_else(MemberReply::Error, |(entries, more)| {
                    MemberReply::TraceEntries(entries, more, now_us())
                })
            }
            MemberQuery::Failures(limit) => {
                let found = async { self.tracer()?.failures(limit).await }.await;
                found.map_or_else(MemberReply::Error, MemberReply::Failures)
            }
            MemberQuery::History(search) => {
                let found = async { self.tracer()?.history.search(*search).await }.await;
                found.map_or_else(MemberReply::Error, MemberReply::History)
            }
            MemberQuery::Activity {
                since_us,
                bucket_us,
            } => {
                let found = async { self.tracer()?.history.activity(since_us, bucket_us).await };
                found
                    .await
                    .map_or_else(MemberReply::Error, MemberReply::Activity)
            }
            MemberQuery::Quality { key, is_answered } => {
                MemberReply::Quality(self.local_quality(key, is_answered).await)
            }
            MemberQuery::FollowTrace(filter, rules) => match self.tracer() {
                Ok(tracer) if tracer.lease(filter, rules).await => MemberReply::Done,
                Ok(_) => MemberReply::Error("too many traces are being followed".into()),
                Err(error) => MemberReply::Error(error),
            },
            MemberQuery::StoreTraceEntries(entries) => {
                let kept = self.tracer().map(|tracer| tracer.keep(entries));
                kept.map_or_else(MemberReply::Error, |()| MemberReply::Done)
            }
            MemberQuery::InstallKeys(bundle) => match self.keyring.get() {
                Some(keyring) => {
                    let installed = keyring.install(*bundle).await;
                    installed.map_or_else(MemberReply::Error, |()| MemberReply::Done)
                }
                None => MemberReply::Error("the member does not accept keys".to_owned()),
            },
            MemberQuery::ClusterKey => match self.keyring.get() {
                Some(keyring) => {
                    let file = keyring.cluster_key().await;
                    file.map_or_else(MemberReply::Error, MemberReply::ClusterKey)
                }
                None => MemberReply::Error("the member has no key directory".to_owned()),
            },
            MemberQuery::CallErrors(calls) => {
                MemberReply::CallErrors(self.service_errors().of_calls(&calls))
            }
            MemberQuery::VipRole(address) => {
                let state = self.vip.get().map(Arc::as_ref);
                MemberReply::VipRole(VipRole::of_host(address, state, &self.node_api.view()))
            }
            MemberQuery::Streams => MemberReply::Streams(self.local_streams()),
            MemberQuery::Reload => MemberReply::Reloaded(self.reload_in_background().await),
            MemberQuery::Register(peer) => self.register(&peer).await,
            MemberQuery::Forget(name) => self.forget(&name).await,
            MemberQuery::Capture(poll) => self.capture_batch(&poll).await,
            MemberQuery::Settings => MemberReply::Settings(locked(&self.settings).clone()),
            MemberQuery::Flows(filter) => MemberReply::Flows(self.local_flows(&filter)),
        }
    }

    /// Concatenates the lists of this node's shards. The reply is an error unless all have
    /// responded.
    async fn shard_lists<T>(
        &self,
        request: ControlRequest,
        pick: fn(ControlResponse) -> Option<Vec<T>>,
        reply: fn(Vec<T>) -> MemberReply,
    ) -> MemberReply {
        let lists = Vec::from_iter(self.query_shards(request, pick).await);
        if lists.len() < self.shards {
            return MemberReply::Error(SHARD_TIMED_OUT.into());
        }

        reply(lists.into_iter().flatten().collect())
    }

    async fn local_call(&self, key: CallId) -> MemberReply {
        let request = ControlRequest::Call(key);
        let mut details = self
            .query_shards(request, content_of!(ControlResponse::Call))
            .await;
        match details.next() {
            Some(detail) => MemberReply::Call(detail),
            None => MemberReply::Error(SHARD_TIMED_OUT.into()),
        }
    }

    /// Returns how long ago a record of this node last moved to another owner.
    async fn last_owner_change(&self) -> MemberReply {
        let request = ControlRequest::Coverage(Vec::new());
        let shards = self
            .query_shards(request, content_of!(ControlResponse::Coverage))
            .await;
        let ago_ms = shards.filter_map(|shard| shard.yielded_ms).min();
        MemberReply::LastOwnerChange(self.node_api.view().me, ago_ms)
    }

    fn local_flows(&self, filter: &FlowFilter) -> Vec<Flow> {
        let connections = self.node_api.node().map(Node::connections);
        filter.select(connections.unwrap_or_default())
    }

    pub(super) fn local_streams(&self) -> Vec<(CallId, StreamRow)> {
        self.streams
            .iter()
            .flat_map(|streams| streams.host.rows())
            .collect()
    }

    /// Returns the audio streams of all members, by call.
    pub(super) async fn streams(&self) -> BTreeMap<CallId, Vec<StreamRow>> {
        let mut by_call = BTreeMap::<_, Vec<_>>::new();
        let has_media = |streams: &Streams| !streams.engines().is_empty();
        if self.streams.as_deref().is_some_and(has_media) {
            let replies = self.query_all(MemberQuery::Streams).await;
            let replies = replies.select(content_of!(MemberReply::Streams));
            for (call, row) in replies.by_node.into_values().flatten() {
                by_call.entry(call).or_default().push(row);
            }
        }
        by_call
    }

    /// Merges the drain flags of `remote`, and returns this node's report on each media server.
    pub(super) fn merge_media_reports(&self, remote: &[EngineReport]) -> Vec<EngineReport> {
        let Some(engines) = self.media.get() else {
            return Vec::new();
        };

        engines.learn(remote);
        engines.report()
    }

    /// Runs a query against this node's tracer.
    fn tracer(&self) -> Result<&Tracer, String> {
        let tracer = self.tracer.get().map(Arc::as_ref);
        tracer.ok_or_else(|| "tracing is not available on this node".to_owned())
    }

    pub(super) fn history_stats(&self) -> HistoryStats {
        let stats = self.tracer().map(|tracer| tracer.history.stats());
        stats.unwrap_or_default()
    }

    /// Returns the audio quality of this node's calls.
    pub(super) fn quality(&self) -> QualityLedger {
        let ledger = self.node_api.node().map(|node| node.tasks().quality());
        ledger.cloned().unwrap_or_default()
    }

    /// Returns the current audio quality of a call that this node owns.
    async fn local_quality(&self, key: CallId, is_answered: bool) -> Vec<LegQuality> {
        if let Some(engines) = self.media.get() {
            engines.sample_quality(key).await;
        }
        let facts = CallFacts {
            is_answered,
            ..CallFacts::default()
        };
        self.quality().report(key, facts)
    }

    /// Returns the audio quality of a call from its owner. It is empty if the owner does not reply.
    pub(super) async fn quality_at(
        &self,
        owner: NodeId,
        key: CallId,
        is_answered: bool,
    ) -> Vec<LegQuality> {
        if owner == self.node_api.view().me.node {
            return self.local_quality(key, is_answered).await;
        }

        let query = MemberQuery::Quality { key, is_answered };
        match self.query_one(owner, &query, query.time_limit()).await {
            Ok(MemberReply::Quality(legs)) => legs,
            _ => Vec::new(),
        }
    }

    /// Returns this node's next batch of captured events.
    async fn capture_batch(&self, poll: &Poll) -> MemberReply {
        let Some(node) = self.node_api.node() else {
            return MemberReply::Error("capture is not available on this node".into());
        };

        let settings = || locked(&self.settings).clone();
        match self.capture.poll(node, settings, poll).await {
            Some(batch) => MemberReply::Batch(batch),
            None => MemberReply::Error(capture::admin::BUSY.into()),
        }
    }

    /// Registers with `peer` now, if this member is the one that registers with it.
    async fn register(&self, peer: &str) -> MemberReply {
        MemberReply::Registering(match self.node_api.node() {
            Some(node) => node.register_now(peer).await,
            None => false,
        })
    }

    /// Stops counting the member `name` towards the majority. Fails if the view lists it, but not
    /// as down.
    async fn forget(&self, name: &str) -> MemberReply {
        match self.node_api.node() {
            Some(node) if node.forget_member(name).await => MemberReply::Done,
            // A member that never knew the node has nothing to forget.
            _ if self.node_api.view().node(NodeId::of(name)).is_none() => MemberReply::Done,
            _ => MemberReply::Error(format!("{} is not down", Escaped(name))),
        }
    }

    /// Returns only this node's summary. The other members do not count as unreachable.
    pub(super) async fn own_summary(&self) -> Summaries {
        let own = Box::new(self.local_summary().await);
        let view = self.node_api.view();
        Summaries(Replies {
            by_node: BTreeMap::from([(view.me.node, own)]),
            view,
            unreachable: Vec::new(),
        })
    }

    /// Returns every member's summary.
    pub(super) async fn summaries(&self) -> Summaries {
        let began = tokio::time::Instant::now();
        let replies = self.query_all(MemberQuery::Summary).await;
        let mut summaries = replies.select(content_of!(MemberReply::Summary));

        // A record that has moved to another owner during the query may be counted twice, or not at
        // all. `yielded_ms` is the time since the last such move.
        for node in summaries.by_node.values_mut() {
            let is_recent = |ago_ms| u128::from(ago_ms) <= began.elapsed().as_millis();
            node.has_moved_record = node.summary.yielded_ms.is_some_and(is_recent);
        }

        self.compare_settings(&mut summaries).await;
        Summaries(summaries)
    }

    /// Sets `has_equal_settings` in the summaries. Another release may hash the same settings
    /// differently. For the members that differ from this node in both version and hash, the
    /// settings themselves are therefore fetched and compared.
    async fn compare_settings(&self, summaries: &mut Replies<Box<NodeSummary>>) {
        let view = summaries.view.clone();
        let Some(own) = view.node(view.me.node).map(|me| &me.meta) else {
            return;
        };

        let mut other_builds = Vec::from_iter(view.live());
        other_builds.retain(|member| {
            member.meta.version != own.version && member.meta.config_hash != own.config_hash
        });

        if other_builds.is_empty() {
            return;
        }

        let replies = self.query_all(MemberQuery::Settings).await;
        let settings = replies.select(content_of!(MemberReply::Settings));
        for node in other_builds.iter().map(|member| member.id.node) {
            if let Some(ours) = settings.own()
                && let Some(theirs) = settings.by_node.get(&node)
                && let Some(summary) = summaries.by_node.get_mut(&node)
            {
                let members = [("ours", &**ours), ("theirs", &**theirs)];
                summary.has_equal_settings = crate::config::differing_settings(&members).is_empty();
            }
        }
    }

    /// Queries one other member.
    pub(super) async fn query_one(
        &self,
        node: NodeId,
        query: &MemberQuery,
        time_limit: Duration,
    ) -> Result<MemberReply, String> {
        let request = serde_json::to_vec(query).map_err(|error| error.to_string())?;
        query_member(&*self.node_api, node, request.into(), time_limit).await
    }

    /// Queries this node and every other live member concurrently.
    pub(super) async fn query_all(&self, query: MemberQuery) -> Replies<MemberReply> {
        self.query_except(query, &[]).await
    }

    /// Like [`Self::query_all`], but skips the `failed` members and lists them as unreachable. They
    /// have just missed an earlier query, and would delay this one too.
    pub(super) async fn query_except(
        &self,
        query: MemberQuery,
        failed: &[String],
    ) -> Replies<MemberReply> {
        let is_listing = query.is_listing();
        let view = self.node_api.view();
        let me = view.me.node;
        let time_limit = query.time_limit();

        let request = serde_json::to_vec(&query).map_or_else(|_| Bytes::new(), Bytes::from);

        // The remote queries start first, so that they run during the local one.
        let mut unreachable = Vec::new();
        let mut pending = JoinSet::new();
        for member in view.live().filter(|member| member.id.node != me) {
            let node = member.id.node;
            let name = member.name.to_string();
            if failed.contains(&name) {
                unreachable.push(name);
                continue;
            }

            let node_api = self.node_api.clone();
            let request = request.clone();
            pending.spawn(async move {
                let reply = query_member(&*node_api, node, request, time_limit).await;
                (node, name, reply)
            });
        }

        let own = self.query_local(query).await;
        // A list is also incomplete if this node cannot provide its own entries.
        if is_listing && matches!(own, MemberReply::Error(_)) {
            unreachable.push(view.name(me).to_string());
        }

        let mut by_node = BTreeMap::from([(me, own)]);

        while let Some(joined) = pending.join_next().await {
            match joined {
                Ok((node, _, Ok(reply))) => {
                    by_node.insert(node, reply);
                }
                Ok((_, name, Err(error))) => {
                    tracing::debug!(member = %name, %error, "admin query to a member failed");
                    unreachable.push(name);
                }
                Err(error) => {
                    tracing::error!(%error, "admin query panicked; the result is incomplete");
                }
            }
        }

        // During a partition, the members that this node considers down may be running on the other
        // side. Their records are missing from the list, so they are reported as unreachable too.
        if is_listing && let Some(node) = self.node_api.node() {
            coverage::add_separated(node, &view, &mut unreachable).await;
        }

        unreachable.dyn_sort();
        Replies {
            view,
            by_node,
            unreachable,
        }
    }
}

/// Sends a serialised query to another member. An error reply becomes an error.
async fn query_member(
    node_api: &dyn NodeApi,
    node: NodeId,
    request: Bytes,
    time_limit: Duration,
) -> Result<MemberReply, String> {
    let result = tokio::time::timeout(time_limit, node_api.query_member(node, request)).await;
    let bytes = result.map_err(|_| "the query timed out".to_owned())??;

    match serde_json::from_slice(&bytes) {
        Ok(MemberReply::Error(error)) => Err(error),
        Ok(reply) => Ok(reply),
        Err(error) => Err(format!("cannot parse the member's response: {error}")),
    }
}

#[cfg(test)]
mod compat {
    //! Admin requests and responses between members, compared with those of the last release.

    use super::{MemberQuery, MemberReply};
    use crate::golden_tests::files::read_interface;
    use crate::golden_tests::json::assert_round_trip;

    #[test]
    fn admin_requests_round_trip() {
        let name = "members/admin-requests.jsonl";
        assert_round_trip::<MemberQuery>(name, &read_interface(name));
    }

    #[test]
    fn admin_responses_round_trip() {
        let name = "members/admin-responses.jsonl";
        assert_round_trip::<MemberReply>(name, &read_interface(name));
    }
}
