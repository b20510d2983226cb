//! The admin handler: queries this node and every live member, and merges their replies into the
//! responses of `api`.
//!
//! No member has the state of the whole cluster, so each response is assembled on demand through
//! [`FanOut`]. A list does not fail if a member misses the time limit: the response names that
//! member as `unreachable`. Several members may report the same call, as its owner or as replicas,
//! and the copy with the highest epoch and version is used. Drains and `safe_to_stop` concern only
//! this node, and query only its own shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use bytes::Bytes;
use callring_apps::routing::{DryRun, TestCall};
use callring_media::engine::Engines;
use callring_media::stream::Streams;
use callring_proto::app::SignalError;
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{MemberState, Role, View};
use callring_proto::io::{CallFilter, CallState, ControlRequest, ControlResponse, Summary};
use callring_runtime::config_reader::Setting;
use callring_runtime::http::server::HttpError;
use callring_runtime::node::replies::newest;
use callring_runtime::node::{Node, coverage};
use callring_runtime::pki::issuer::{self, Keyring};
use callring_runtime::util::{JoinSetExt as _, locked};
use callring_webhooks::AppStats;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time;

use super::api::{
    CallCopy, CallResponse, CallsResponse, Draining, LegQuality, Member, MembersResponse,
    PeersResponse, Reloaded, RingKey, RingResponse, SafeToStop, SettingsResponse, Share, State,
    Status, StatusResponse, Task, Timer,
};
use super::convert::{call_row, state_of};
use super::diagnosis::{Finding, Observations, diagnose, summarize};
use super::fan_out::{FanOut, MemberQuery, MemberReply, content_of};
use super::metrics::MetricsSnapshot;
use super::node_api::NodeApi;
use super::problem_cache::ProblemCache;
use super::record_list;
use super::reload::ReloadScope;
use super::safe_to_stop::{self, Assessment, StateAtRisk};
use super::summaries::Summaries;
use super::watchers::Watchers;
use crate::trace::{self, Tracer, TracerQueues};

/// The maximum number of calls in one list, which keeps the JSON below the size limit for replies
/// between members.
pub(crate) const CALLS_MAX: usize = 10_000;
/// The number of evenly spaced points at which the consistent hash ring is sampled, to estimate
/// each member's share. 1 in 4096 is precise enough for display.
const RING_SAMPLES: u64 = 4_096;
/// How long a health check is cached. `/healthz` and `/readyz` need no token, so this limits the
/// load that they can put on the shards.
const HEALTH_TTL: Duration = Duration::from_secs(1);

/// Static information about the local node, which the admin handler reports.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The cluster's name; empty for a standalone node.
    pub cluster: String,
    /// The configured replication factor.
    pub copies: usize,
    /// How many shards the node has.
    pub shards: usize,
    /// The callring version.
    pub version: String,
    /// The longest time that the node spends on handover when it leaves.
    pub stop_timeout: Duration,
    /// The effective settings and their origins, without secrets.
    pub settings: Vec<Setting>,
}

/// A callback that reloads the node's files. If it returns an error, nothing has changed.
pub type Reload = Arc<dyn Fn() -> Result<ReloadOutcome, String> + Send + Sync>;

/// A callback that routes a call by the node's current dial plan, without making it. It may block.
type RouteTester = Arc<dyn Fn(&TestCall) -> Result<DryRun, String> + Send + Sync>;

/// What a reload changed, apart from the certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReloadOutcome {
    /// The number of users in the users file; `None` if no such file is configured.
    pub users: Option<usize>,
    /// The reloaded files of applications and of the API.
    pub files: Vec<String>,
    /// Changed settings that have taken effect.
    pub changed: Vec<String>,
    /// Changed settings that take effect only after a restart.
    pub restart: Vec<String>,
    /// The new effective settings; `None` if they are unchanged.
    pub settings: Option<Vec<Setting>>,
}

/// Serves admin queries and commands for a node and its cluster.
#[derive(Clone)]
pub struct AdminHandler {
    pub(super) fan_out: FanOut,
    info: Arc<NodeInfo>,
    started: Instant,
    /// The result of the last health check. The lock is held during a check, so that concurrent
    /// probes share one query of the shards.
    health: Arc<Mutex<Option<HealthCheck>>>,
    /// The clients of `GET /v1/watch`.
    pub(super) watchers: Arc<Watchers>,
    pub(super) problem_cache: Arc<ProblemCache>,
    pub(super) route_tester: Option<RouteTester>,
}

#[derive(Clone, Copy)]
struct HealthCheck {
    checked_at: time::Instant,
    unresponsive_shards: usize,
}

/// Returns the error text for a call that none of the responding members has.
pub(crate) fn no_such_call(key: CallId, unreachable: &[String]) -> String {
    let missing = match unreachable {
        [] => String::new(),
        names => format!("; no response from: {}", names.join(", ")),
    };
    format!("no member has a call with the key {key}{missing}")
}

impl AdminHandler {
    /// Creates the handler of a running node, and starts serving queries from other members.
    ///
    /// The node and the handler refer to each other: break the cycle with [`Node::shutdown`].
    #[must_use]
    pub fn open(node: &Node, info: NodeInfo) -> Self {
        let handler = Self::with_node_api(Arc::new(node.clone()), info);
        handler.serve_members(node);
        handler
    }

    pub(crate) fn with_node_api(node_api: Arc<dyn NodeApi>, info: NodeInfo) -> Self {
        Self {
            fan_out: FanOut::new(node_api, info.shards, &info.settings),
            info: Arc::new(info),
            started: Instant::now(),
            health: Arc::default(),
            watchers: Arc::default(),
            problem_cache: Arc::default(),
            route_tester: None,
        }
    }

    /// Adds the node's audio streams and remote applications. The service that handles the requests
    /// of other members has its own clone of `fan_out`, without the streams, so that service is
    /// replaced.
    pub(crate) fn with_streams(mut self, node: &Node, streams: Arc<Streams>) -> Self {
        self.fan_out.streams = Some(streams);
        self.serve_members(node);
        self
    }

    /// Installs the service that handles the requests of other members.
    fn serve_members(&self, node: &Node) {
        let fan_out = self.fan_out.clone();
        node.set_admin_service(Arc::new(move |sender, request| {
            // The same channel carries the requests of remote applications and their audio streams.
            // `Streams` recognises and serves those. All others are admin queries.
            if let Some(streams) = &fan_out.streams
                && let Some(response) = streams.serve(sender, &request)
            {
                return response;
            }

            let fan_out = fan_out.clone();
            Box::pin(async move { fan_out.serve_query(&request).await })
        }));
    }

    /// Returns the cluster's name, which is empty for a standalone node.
    pub(super) fn cluster_name(&self) -> &str {
        &self.info.cluster
    }

    fn app_stats(&self) -> Vec<AppStats> {
        self.fan_out
            .streams
            .iter()
            .flat_map(|streams| streams.apps.apps())
            .map(|app| app.stats())
            .collect()
    }

    /// Returns the handler with reloading enabled.
    #[must_use]
    pub fn reloading(self, reload: Reload) -> Self {
        locked(&self.fan_out.reloads).reload = Some(reload);
        self
    }

    /// Returns the handler with `GET /v1/routes/test` enabled.
    #[must_use]
    pub(crate) fn testing_routes(mut self, tester: RouteTester) -> Self {
        self.route_tester = Some(tester);
        self
    }

    /// Reloads the configuration, certificates and users. Blocks.
    ///
    /// # Errors
    /// If a file is invalid. Nothing changes in that case.
    pub fn reload(&self) -> Result<Reloaded, String> {
        self.fan_out.reload()
    }

    pub(crate) fn reload_state(&self) -> super::SharedReloadState {
        self.fan_out.reloads.clone()
    }

    /// Records the result of an automatic reload of certificates, secrets and users. Such a reload
    /// does not read the configuration file.
    pub(crate) fn on_files_reloaded(&self, has_failed: bool) {
        let failed = &mut locked(&self.fan_out.reloads).failed;
        // A failed reload of the configuration file stays reported.
        if *failed != Some(ReloadScope::Configuration) {
            *failed = has_failed.then_some(ReloadScope::WatchedFiles);
        }
    }

    /// Monitors and reports on the media servers until the returned set is dropped.
    #[must_use]
    pub(crate) fn watch_media(&self, engines: Engines, node: &Node) -> JoinSet<()> {
        let engines = self.fan_out.media.get_or_init(|| engines);
        let mut tasks = JoinSet::new();
        let add_tasks = callring_media::inactivity::watch;
        tasks.spawn_boxed(engines.clone().watch(node.clone(), add_tasks));
        tasks.spawn_boxed(callring_media::admin::gossip(self.clone()));
        tasks
    }

    /// Records the node's trace events until the returned set is dropped.
    pub(crate) fn spawn_tracer(
        &self,
        node: &Node,
        tracer: Arc<Tracer>,
        queues: TracerQueues,
    ) -> JoinSet<()> {
        let tracer = self.fan_out.tracer.get_or_init(|| tracer).clone();
        trace::admin::spawn(self.clone(), node.clone(), tracer, queues)
    }

    /// Accepts new certificates and keys from the issuer. If this node's PKI directory has the CA's
    /// private key, it also acts as the issuer until the returned set is dropped.
    pub(crate) fn spawn_key_tasks(&self, node: &Node, keyring: Keyring) -> JoinSet<()> {
        let keyring = self.fan_out.keyring.get_or_init(|| Arc::new(keyring));
        let addresses = node.cluster_bound().zip(node.cluster_addr());
        issuer::spawn(Arc::new(self.clone()), keyring.clone(), addresses)
    }

    /// Returns the cluster's status and health verdict.
    pub async fn status(&self) -> StatusResponse {
        self.status_of(&self.fan_out.summaries().await)
    }

    /// Returns the cluster's problems, worst first. `sum` is the total of `replies`.
    fn findings(&self, replies: &Summaries, members: &[Member], sum: &Summary) -> Vec<Finding> {
        let view = &*replies.view;
        let node = self.fan_out.node_api.node();
        let own = replies.own().cloned().unwrap_or_default();
        let silent = names(view, own.summary.silent.iter().map(|member| member.node));

        diagnose(&Observations {
            me: &view.name(view.me.node),
            engines: &self.fan_out.merge_media_reports(&[]),
            apps: &self.app_stats(),
            duplicate_names: &node.map(Node::duplicate_names).unwrap_or_default(),
            revoked: &node.map(Node::revoked).unwrap_or_default(),
            clustered: !self.info.cluster.is_empty(),
            members,
            unreachable: &replies.unresponsive(),
            down_elsewhere: &replies.down_elsewhere(),
            equal_settings: &names(view, replies.with_equal_settings()),
            silent: &silent,
            lossy_links: &replies.lossy_links(),
            different_users: &names(view, replies.with_different_users(own.summary.users_hash)),
            store_problems: &replies.problems(|node| node.store_problem.as_ref()),
            store_pending: replies
                .by_node
                .values()
                .map(|node| node.store_pending)
                .sum(),
            streams: &replies.streams(),
            key_problems: &replies.problems(|node| node.keys_problem.as_ref()),
            nodes: &replies.named(),
            cdr_problems: &replies.cdr_problems(),
            services: &replies.failing_services(),
            rotations: &replies.problems(|node| node.rotation_waits_for.as_ref()),
            peers: &replies.peers(),
            duties: &sum.duties,
            unresponsive_shards: own.unresponsive_shards,
            is_cut_off: self.is_cut_off(),
            awaited: view.awaited(),
            has_store: own.has_store,
            copies: self.info.copies,
            under_replicated: sum.under_replicated,
            uncovered: sum.uncovered,
            in_minority: own.summary.in_minority > 0,
            out_of_memory: own.summary.out_of_memory > 0,
            sent_unreplicated: sum.degraded_total,
        })
    }

    pub(super) fn status_of(&self, replies: &Summaries) -> StatusResponse {
        let view = &*replies.view;
        let members = self.members_of(replies);
        let sum = replies.total();
        let (verdict, advice) = summarize(self.findings(replies, &members, &sum));
        let name = view.name(view.me.node).to_string();
        let in_state = |states: &[State]| {
            members
                .iter()
                .filter(|member| states.contains(&member.state))
                .count()
        };

        StatusResponse {
            status: Status {
                name,
                cluster: self.info.cluster.clone(),
                members_alive: in_state(&[State::Alive, State::Suspect]),
                members_total: in_state(&[State::Alive, State::Suspect, State::Down])
                    + replies.down_elsewhere().len(),
                view_epoch: view.epoch,
                calls_owned: sum.calls_owned,
                calls_replica: sum.calls_replica,
                in_setup: sum.in_setup,
                under_replicated: sum.under_replicated,
                uncovered: sum.uncovered,
                degraded: sum.degraded_total,
                takeovers: sum.takeovers_total,
                claimed: sum.claimed_total,
                adopted: sum.adopted_total,
                invited: sum.handovers_offered_total,
                handed_over: sum.handed_over_total,
                repaired: sum.repaired_total,
                relayed: sum.relayed_total,
                fenced: sum.fenced_total,
                gate_hold_us: sum.gate_hold,
                takeover_us: sum.takeover,
                batch_records: sum.batch_records,
                verdict,
                advice,
            },
            unreachable: replies.unreachable.clone(),
        }
    }

    /// Returns the members, sorted by name.
    pub async fn members(&self) -> MembersResponse {
        let replies = self.fan_out.summaries().await;
        MembersResponse {
            members: self.members_of(&replies),
            unreachable: replies.unresponsive(),
        }
    }

    /// Returns the effective settings of each member.
    pub async fn settings(&self) -> SettingsResponse {
        let replies = self.fan_out.query_all(MemberQuery::Settings).await;
        let replies = replies.select(content_of!(MemberReply::Settings));

        let view = replies.view;
        let members = replies
            .by_node
            .into_iter()
            .map(|(node, settings)| (view.name(node).to_string(), settings));
        SettingsResponse {
            responding_member: view.name(view.me.node).to_string(),
            members: members.collect(),
            unreachable: replies.unreachable,
        }
    }

    /// Returns the named peers, sorted by name.
    pub async fn peers(&self) -> PeersResponse {
        let replies = self.fan_out.summaries().await;
        PeersResponse {
            peers: replies.peers(),
            unreachable: replies.into_unreachable(),
        }
    }

    /// Returns the calls of the whole cluster, newest first.
    pub async fn calls(&self, filter: CallFilter) -> CallsResponse {
        let limit = filter.limit.min(CALLS_MAX);
        let filter = CallFilter { limit, ..filter };
        let query = |listing_owners| {
            MemberQuery::Calls(CallFilter {
                listing_owners,
                ..filter.clone()
            })
        };

        let replies = record_list::collect(&self.fan_out, query, content_of!(MemberReply::Calls));
        let (replies, mut streams) = tokio::join!(replies, self.fan_out.streams());

        let view = replies.view;

        let is_any_list_full = replies.by_node.values().any(|calls| calls.len() >= limit);
        let listed = replies.by_node.into_values().flatten();
        let mut calls = newest(listed, |call| (call.key, (call.epoch, call.version)));

        // A member that has filled its list may have more calls than it has sent.
        let may_lack_calls = is_any_list_full && calls.len() >= limit;

        calls.retain(|call| filter.matches(call));
        calls.dyn_sort_by_key(|call| (call.age_s, call.key));
        let more = may_lack_calls || calls.len() > limit;
        calls.truncate(limit);

        CallsResponse {
            calls: calls
                .iter()
                .map(|call| call_row(&view, call, streams.remove(&call.key)))
                .collect(),
            more,
            unreachable: replies.unreachable,
        }
    }

    /// Returns the keys of all calls that match, and the members that have not replied. The calls
    /// are fetched from the newest on, as many at a time as the filter's limit allows.
    pub(crate) async fn call_keys(
        &self,
        mut filter: CallFilter,
    ) -> Result<(BTreeSet<String>, Vec<String>), String> {
        let mut keys = BTreeSet::new();
        let mut unreachable = BTreeSet::new();
        loop {
            let found = self.calls(filter.clone()).await;
            let known = keys.len();
            // Calls only grow older, so the next list overlaps this one and leaves no gap.
            filter.older_s = found.calls.last().map(|call| call.age_s);
            keys.extend(found.calls.into_iter().map(|call| call.key));
            unreachable.extend(found.unreachable);

            if !found.more {
                return Ok((keys, Vec::from_iter(unreachable)));
            }
            if keys.len() == known {
                return Err("the cluster has too many calls to list them".to_owned());
            }
        }
    }

    /// Returns a call's details from its owner or, failing that, from the newest replica.
    pub async fn call(&self, key: CallId) -> Result<CallResponse, String> {
        let found = self.find_call(key, &[]).await;
        found.map_err(|unreachable| no_such_call(key, &unreachable))
    }

    /// Fails with 503 if a list may lack the records of the `unreachable` members. One member
    /// that has failed is tolerated, because the others list their replicas of its records.
    pub(crate) async fn check_coverage(&self, unreachable: &[String]) -> Result<(), HttpError> {
        let Some(node) = self.fan_out.node_api.node() else {
            return Ok(());
        };
        let result = coverage::check(node, unreachable).await;
        result.map_err(|error| HttpError(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
    }

    /// Like [`Self::call`], but skips the `failed` members. The error names the unreachable ones.
    pub(crate) async fn find_call(
        &self,
        key: CallId,
        failed: &[String],
    ) -> Result<CallResponse, Vec<String>> {
        let (found, mut streams) =
            tokio::join!(self.find_record(key, failed), self.fan_out.streams());
        let mut found = found?;
        found.call.streams = streams.remove(&key).unwrap_or_default();
        Ok(found)
    }

    /// Returns the audio quality of a call from its owner, if the cluster has media engines.
    pub(super) async fn quality(&self, key: CallId, call: &CallResponse) -> Vec<LegQuality> {
        let has_engines = !self.fan_out.merge_media_reports(&[]).is_empty();
        let Some(owner) = call.copies.iter().find(|copy| copy.owned && has_engines) else {
            return Vec::new();
        };

        let is_answered = call.call.state == CallState::Confirmed;
        let owner = NodeId::of(&owner.member);
        self.fan_out.quality_at(owner, key, is_answered).await
    }

    /// Returns the states of those calls of an application that have exactly one responding owner.
    /// The `skipped` members are not queried, and those that do not reply are added to them.
    pub(crate) async fn app_states(
        &self,
        app: &str,
        keys: Vec<CallId>,
        skipped: &mut Vec<String>,
    ) -> BTreeMap<CallId, String> {
        let app = app.to_owned();
        let query = MemberQuery::AppStates { app, keys };
        let replies = self.fan_out.query_except(query, skipped).await;
        let replies = replies.select(content_of!(MemberReply::AppStates));
        *skipped = replies.unreachable;

        let mut states = BTreeMap::new();
        let mut contested = Vec::new();
        for (key, state) in replies.by_node.into_values().flatten() {
            if states.insert(key, state).is_some() {
                contested.push(key);
            }
        }
        states.retain(|key, _| !contested.contains(key));
        states
    }

    /// Like [`Self::find_call`], but without the call's audio streams.
    pub(crate) async fn find_record(
        &self,
        key: CallId,
        failed: &[String],
    ) -> Result<CallResponse, Vec<String>> {
        let query = MemberQuery::Call(key);
        let replies = self.fan_out.query_except(query, failed).await;
        // Members that have no record of the call are left out.
        let details = replies
            .select(content_of!(MemberReply::Call))
            .select(|detail| detail);
        let view = details.view;
        let unreachable = details.unreachable;

        // The most authoritative copy comes first: the latest epoch, then the owner's, then the
        // latest version.
        let mut found = Vec::from_iter(details.by_node);
        found.dyn_sort_by_key(|(_, detail)| {
            let summary = &detail.summary;
            (summary.epoch, detail.owned, summary.version)
        });
        found.reverse();

        let copies = found
            .iter()
            .map(|(node, detail)| CallCopy {
                member: view.name(*node).to_string(),
                owned: detail.owned,
                epoch: detail.summary.epoch,
                version: detail.summary.version,
            })
            .collect();

        let Some((_, latest)) = found.into_iter().next() else {
            return Err(unreachable);
        };

        let mut timers = latest.timers;
        timers.dyn_sort_by_key(|(_, left_ms)| *left_ms);
        let timers = timers
            .into_iter()
            .map(|(id, left_ms)| Timer { id, left_ms })
            .collect();
        let tasks = latest
            .tasks
            .into_iter()
            .map(|(number, name)| Task { number, name })
            .collect();

        Ok(CallResponse {
            timers,
            tasks,
            call: call_row(&view, &latest.summary, None),
            degraded: latest.summary.degraded,
            user: latest.user,
            dialogs: latest.legs,
            app_state: latest.app_state,
            quality: Vec::new(),
            held: latest.held,
            record_bytes: latest.record_bytes,
            copies,
            unreachable,
        })
    }

    /// Returns each member's share of the consistent hash ring, which selects the members for a
    /// call's replicas, and the members that it selects for `key`.
    #[must_use]
    pub fn ring(&self, key: Option<CallId>) -> RingResponse {
        let view = self.fan_out.node_api.view();
        let copies = self.info.copies;

        // Counts the sampled points for which each member is the ring's first choice.
        let mut hits_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        for sample in 0..RING_SAMPLES {
            let position = sample * (u64::MAX / RING_SAMPLES);
            if let Some(member) = view.holders(position, 1).first() {
                *hits_by_node.entry(member.node).or_default() += 1;
            }
        }

        let mut shares: Vec<Share> = view
            .live()
            .map(|member| {
                let hits = hits_by_node
                    .get(&member.id.node)
                    .copied()
                    .unwrap_or_default();
                let hits = u32::try_from(hits).unwrap_or(u32::MAX);
                let samples = u32::try_from(RING_SAMPLES).unwrap_or(u32::MAX);
                Share {
                    name: member.name.to_string(),
                    zone: member.meta.zone.to_string(),
                    weight: member.meta.weight,
                    share: f64::from(hits) / f64::from(samples),
                }
            })
            .collect();
        shares.dyn_sort_by(|left, right| left.name.cmp(&right.name));

        RingResponse {
            view_epoch: view.epoch,
            shares,
            key: key.map(|key| RingKey {
                key: key.to_string(),
                proposed: view
                    .holders(key.position, copies)
                    .iter()
                    .map(|member| view.name(member.node).to_string())
                    .collect(),
            }),
        }
    }

    /// Delivers a signal to a call, on whichever member owns it.
    ///
    /// # Errors
    /// If the call did not accept the signal.
    pub async fn signal(&self, key: CallId, body: Bytes) -> Result<(), SignalError> {
        let request = ControlRequest::Signal { key, body };
        let pick = content_of!(ControlResponse::Signal);
        let result = self.fan_out.query_shards(request, pick).await.next();
        // `Unresponsive` means that no shard has responded in time.
        result.unwrap_or(Err(SignalError::Unresponsive))
    }

    /// Starts or cancels a drain of this node. Does not wait for the handover.
    pub(crate) async fn set_draining(&self, draining: bool) -> Draining {
        self.fan_out.node_api.set_draining(draining).await;
        self.drain_state().await
    }

    /// Returns this node's drain progress.
    pub(crate) async fn drain_state(&self) -> Draining {
        let view = self.fan_out.node_api.view();
        let own = self.fan_out.local_summary().await;
        Draining {
            name: view.name(view.me.node).to_string(),
            draining: self.is_draining(),
            calls_owned: own.summary.calls_owned,
            in_setup: own.summary.in_setup,
            // `has_other_serving_member` is true if another live member is not draining. Otherwise
            // UAs have no node to reconnect to, and their connections stay open until shutdown.
            connections_left: if view.has_other_serving_member() {
                own.summary.connections_left
            } else {
                0
            },
            registrations_left: own.summary.registrations_left(),
            streams_left: self.fan_out.local_streams().len(),
            shards_unresponsive: own.unresponsive_shards,
            stop_timeout_s: self.info.stop_timeout.as_secs(),
        }
    }

    /// Requests that the process hand this node's calls over and stop it.
    pub async fn leave(&self) -> Draining {
        let state = self.drain_state().await;
        self.fan_out.node_api.request_stop();
        state
    }

    /// Reports whether stopping this node at once would lose an answered call.
    pub async fn safe_to_stop(&self) -> SafeToStop {
        let view = self.fan_out.node_api.view();
        let own = self.fan_out.local_summary().await;
        // Whether another member could take over this node's records.
        let has_successor = own.summary.has_successors;

        let Assessment {
            safe,
            reason,
            mut notes,
        } = safe_to_stop::assess(&StateAtRisk {
            clustered: !self.info.cluster.is_empty(),
            is_cut_off: self.is_cut_off(),
            others: view.live().filter(|member| member.id != view.me).count(),
            unresponsive_shards: own.unresponsive_shards,
            owned: own.summary.calls_owned,
            in_setup: own.summary.in_setup,
            uncovered: own.summary.uncovered,
            without_reader: own.summary.without_reader,
            final_tasks_uncovered: own.summary.outcomes.final_tasks_uncovered,
            users_uncovered: own.summary.registrations_uncovered,
            shared_uncovered: own.summary.shared_uncovered,
            can_replicate: has_successor,
            has_store: own.has_store,
            store_failing: own.store_problem.is_some(),
        });

        if let streams @ 1.. = self.fan_out.local_streams().len() {
            notes.push(format!(
                "audio streams that would lose their connection to a bot: {streams}"
            ));
        }

        SafeToStop {
            name: view.name(view.me.node).to_string(),
            safe,
            reason,
            notes,
        }
    }

    /// Returns the problems that `replies` show, worst first.
    pub(super) fn problems(&self, replies: &Summaries) -> Vec<Finding> {
        self.findings(replies, &self.members_of(replies), &replies.total())
    }

    /// Collects this node's values for `/metrics`, without querying another member.
    pub(crate) async fn metrics(&self) -> MetricsSnapshot {
        let replies = self.fan_out.own_summary().await;
        let problems = self.problem_cache.on_scrape();
        let problems = problems.unwrap_or_else(|| self.problems(&replies));
        let view = &replies.view;
        let own = *replies.own().cloned().unwrap_or_default();

        let node = self.fan_out.node_api.node();
        let fabric = self.fan_out.node_api.fabric_stats();

        let states = [State::Alive, State::Suspect, State::Down, State::Left];
        let count = |state| {
            let count = view
                .members()
                .iter()
                .filter(|member| state_of(member.state) == state)
                .count();
            u64::try_from(count).unwrap_or(u64::MAX)
        };

        MetricsSnapshot {
            version: self.info.version.clone(),
            uptime_s: self.started.elapsed().as_secs(),
            unresponsive_shards: own.unresponsive_shards,
            draining: self.is_draining(),
            members: states.map(|state| (state, count(state))).into(),
            problems,
            virtual_ips: own.virtual_ips(),
            cluster_certificates: own.cluster_certificates,
            silent: names(view, own.summary.silent.iter().map(|member| member.node)),
            rtt_us: fabric
                .links
                .into_iter()
                .map(|link| (link.name, link.rtt_us))
                .collect(),
            link_losses: own.link_losses,
            fabric: fabric.totals,
            node: node.map(Node::node_stats).unwrap_or_default(),
            connections: node.map(Node::stream_stats).unwrap_or_default(),
            store_failing: own.store_problem.is_some(),
            log_lines_dropped: callring_runtime::util::log_queue::lines_dropped(),
            summary: own.summary,
            apps: self.app_stats(),
            service_errors: self.fan_out.service_errors().totals(),
        }
    }

    /// Returns the number of unresponsive shards, cached for up to a second.
    pub(crate) async fn unresponsive_shards(&self) -> usize {
        let mut last = self.health.lock().await;
        if let Some(check) = *last
            && check.checked_at.elapsed() < HEALTH_TTL
        {
            return check.unresponsive_shards;
        }

        let pongs = self.fan_out.node_api.query_shards(ControlRequest::Ping);
        let unresponsive_shards = self.info.shards.saturating_sub(pongs.await.len());
        *last = Some(HealthCheck {
            checked_at: time::Instant::now(),
            unresponsive_shards,
        });
        unresponsive_shards
    }

    /// Whether this node serves no SIP, because it is cut off from most members.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.fan_out.node_api.node().is_some_and(Node::is_cut_off)
    }

    /// Whether this node is draining.
    pub(crate) fn is_draining(&self) -> bool {
        let view = self.fan_out.node_api.view();
        view.node(view.me.node)
            .is_some_and(|member| member.meta.draining)
    }

    /// Returns a row for each member that this node knew of when it collected `replies`, sorted by
    /// name.
    pub(super) fn members_of(&self, replies: &Summaries) -> Vec<Member> {
        let links = self.fan_out.node_api.fabric_stats().links;
        let clustered = !self.info.cluster.is_empty();

        let mut members: Vec<Member> = replies
            .view
            .members()
            .iter()
            .map(|member| {
                let summary = replies
                    .by_node
                    .get(&member.id.node)
                    .map(|node| &node.summary);
                // The link to a member stays listed for some seconds after the member is down or
                // has left.
                let link = match member.state {
                    MemberState::Down | MemberState::Left => None,
                    MemberState::Alive | MemberState::Suspect => {
                        links.iter().find(|link| link.member == member.id)
                    }
                };

                Member {
                    name: member.name.to_string(),
                    state: state_of(member.state),
                    draining: member.meta.draining,
                    role: match member.meta.role {
                        Role::Member => "member".into(),
                        Role::Edge => "edge".into(),
                    },
                    zone: member.meta.zone.to_string(),
                    site: member.meta.site.to_string(),
                    labels: member.meta.labels.iter().map(ToString::to_string).collect(),
                    intake: Some(member.meta.admission_weight),
                    weight: member.meta.weight,
                    incarnation: member.id.incarnation.number,
                    cluster_addr: clustered.then(|| member.cluster_addr.to_string()),
                    sip: member.meta.sip.iter().map(ToString::to_string).collect(),
                    version: member.meta.version.to_string(),
                    apps: member.meta.apps.as_ref().map(|apps| {
                        let apps = apps.iter();
                        apps.map(|app| (app.name.to_string(), app.version))
                            .collect()
                    }),
                    config_hash: format!("{:016x}", member.meta.config_hash),
                    rtt_us: link.map(|link| link.rtt_us),
                    calls_owned: summary.map(|summary| summary.calls_owned),
                    calls_replica: summary.map(|summary| summary.calls_replica),
                    sip_in: summary.map(|summary| sum_matching(&summary.sip_in, |_| true)),
                    sip_out: summary.map(|summary| sum_matching(&summary.sip_out, |_| true)),
                    invites: summary
                        .map(|summary| sum_matching(&summary.sip_in, |method| method == "INVITE")),
                }
            })
            .collect();

        members.dyn_sort_by(|left, right| left.name.cmp(&right.name));
        members
    }
}

/// Sums the counts whose label satisfies the predicate.
fn sum_matching(counts: &[(String, u64)], predicate: impl Fn(&str) -> bool) -> u64 {
    counts
        .iter()
        .filter(|(label, _)| predicate(label))
        .map(|(_, count)| count)
        .sum()
}

/// Returns the names of the nodes, sorted and without duplicates.
fn names(view: &View, nodes: impl Iterator<Item = NodeId>) -> Vec<String> {
    let mut names: Vec<String> = nodes.map(|node| view.name(node).to_string()).collect();
    names.dyn_sort();
    names.dedup();
    names
}

#[cfg(test)]
pub(in crate::admin) mod fake;
#[cfg(test)]
mod tests;
