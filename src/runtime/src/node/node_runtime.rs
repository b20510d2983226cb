//! Starts a node's components in order, and owns them while the node runs.
//!
//! The listeners are bound first, so that a port conflict fails the start at once. The store and
//! the seeds (the configured addresses of other nodes) then give the incarnation number, which
//! identifies this run of the node. The shards, its workers, need that number. The control
//! task runs the membership protocol, and starts after the shards because it sends them its views
//! of the members. SIP connections are accepted last, once stored calls have been restored.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use callring_proto::app::Apps;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::NAME_BYTES_MAX;
use callring_proto::cluster::view::{Role, View};
use callring_proto::shard::{Listener, Scope, ShardConfig};
use callring_proto::sip::locator::Sealer;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::assemble::{
    Joined, join_cluster, membership_timing, own_metadata, random_seed, sealer, system_error,
};
use super::store_host::NodeStoreHost;
use crate::config::{NodeConfig, SipLimits, StartError};
use crate::connections::{
    ConnectionContext, ConnectionContextParts, ConnectionCounters, Dialer, ListenerTasks,
    PendingListeners, SipCertificates,
};
use crate::listeners::{Sockets, listen};
use crate::membership::admission_weight::AdmissionWeight;
use crate::membership::control::{Command, ControlParts, ControlTask};
use crate::membership::duplicate_name::DuplicateDetector;
use crate::peer_gossip::PeerReports;
use crate::quic::Fabric;
use crate::shard::dns_runner::DnsRunner;
use crate::shard::recorder::{CaptureSink, Recording, capture_channel};
use crate::shard::task_runner::TaskRunner;
use crate::shard::thread::{self, ShardThread};
use crate::shard::{LocalInput, ShardInbox, ShardMachine, ShardParts, ShardQueues, new_inbox};
use crate::stats::NodeCounters;
use crate::store::{Health, Recovery};
use crate::tasks::Tasks;
use crate::udp::local_addresses::LocalAddresses;
use crate::util::memory_limit::{MemoryMonitor, ResidentSize};
use crate::util::{Clock, locked, spawn};

/// How long startup waits for other members to appear after a seed has responded.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of the control task's command queue.
const COMMAND_QUEUE: usize = 64;
/// How long a drain waits for the control task to announce it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The components of a running node, behind the public `Node` handle.
pub struct NodeRuntime {
    pub(crate) name: String,
    /// The bound and the advertised address of each SIP listener.
    pub(crate) sip: Vec<(SocketAddr, Arc<str>)>,
    /// The bound address of each listener, as `TRANSPORT://ADDRESS`.
    pub(crate) urls: Vec<String>,
    pub(crate) views: watch::Receiver<Arc<View>>,
    /// The input queues of the shards, by index.
    pub(crate) inboxes: Arc<[ShardInbox]>,
    pub(crate) counters: Arc<NodeCounters>,
    /// The task functions, which hold the node's service errors and HTTP settings.
    pub(crate) tasks: Tasks,
    pub(crate) connection_counters: Arc<ConnectionCounters>,
    /// The TLS certificates for SIP connections.
    pub(crate) certificates: Arc<SipCertificates>,
    /// State shared by all SIP connections. It is set before the shards start.
    pub(crate) connection_context: OnceLock<Arc<ConnectionContext>>,
    /// The connection listeners. They are started last.
    pub(crate) listener_tasks: OnceLock<ListenerTasks>,
    pub peer_reports: Arc<PeerReports>,
    pub(crate) duplicates: Arc<DuplicateDetector>,
    /// The sink of the most recent capture.
    pub(crate) capture: Mutex<Option<CaptureSink>>,
    pub(crate) clock: Clock,
    /// `None` if the node has no store.
    pub(crate) store: Option<Arc<Health>>,
    /// If true, a stop hangs up the calls that no member takes over, even if the node has a store.
    pub(crate) is_hang_up_requested: AtomicBool,
    /// The QUIC endpoint and the links to other nodes. `None` on a standalone node.
    pub(crate) fabric: Option<Arc<Fabric>>,
    /// The control task's queue.
    pub(crate) commands: mpsc::Sender<Command>,
    /// The threads of the shards and the links, which the shutdown joins.
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
    /// Holds the reason once a shard has failed.
    failed: watch::Receiver<Option<String>>,
    pub(crate) stop_timeout: Duration,
    pub(crate) stop_requested: watch::Sender<bool>,
    /// Whether a shutdown has begun. It stays locked during the shutdown, so that a second call
    /// waits for the first.
    pub(crate) stopping: tokio::sync::Mutex<bool>,
    /// The current keys that protect call keys in tags and URIs. A reload replaces them.
    pub(crate) sealer: watch::Sender<Arc<Sealer>>,
    /// The applications that the shards run. A reload replaces them.
    pub(crate) apps: watch::Sender<Apps>,
    /// A round-robin counter that picks the shard for an originated call.
    pub(crate) next_shard: AtomicUsize,
    /// Whether endpoints are given an address that does not outlive this node.
    pub(crate) has_node_scoped_address: bool,
}

impl NodeRuntime {
    /// Starts the node with the given shard implementation.
    pub(crate) async fn start<M: ShardMachine + 'static>(
        config: NodeConfig,
        version: &str,
        build: impl Fn(ShardConfig) -> M + Clone + Send + 'static,
    ) -> Result<Self, StartError> {
        check(&config)?;
        let clock = Clock::start();
        let (sealer, sealer_receiver) = watch::channel(sealer(&config)?);
        let listening = listen(&config, &sealer_receiver)?;

        let listeners = &listening.descriptors;
        let (shared_thread, threads) = thread::start(config.shards, clock)
            .map_err(|source| system_error("a shard's thread", source))?;
        let (inboxes, queues): (Vec<_>, Vec<_>) = (0..config.shards).map(|_| new_inbox()).unzip();
        let inboxes: Arc<[ShardInbox]> = inboxes.into();

        let counters = Arc::<NodeCounters>::default();
        let initial_sealer = sealer_receiver.borrow().clone();
        let recovery = read_store(&config, &initial_sealer, &counters).await;
        let link_runtime = shared_thread.runtime().clone();
        let Joined {
            identity,
            has_members,
            has_seeds,
            cluster,
        } = join_cluster(
            &config,
            recovery.as_ref(),
            &inboxes,
            clock,
            link_runtime.clone(),
        )
        .await?;

        let me = identity.member();
        let (failed, failed_receiver) = watch::channel(None);
        let (commands, command_receiver) = mpsc::channel(COMMAND_QUEUE);
        let (views, view_receiver) = watch::channel(Arc::new(View::new(0, me, Vec::new())));
        let node = Self {
            name: config.name.clone(),
            sip: listening.addresses,
            urls: listening.urls,
            views: view_receiver,
            inboxes: inboxes.clone(),
            counters,
            tasks: config.tasks.clone(),
            store: recovery.as_ref().map(Recovery::health),
            is_hang_up_requested: AtomicBool::new(false),
            connection_counters: Arc::default(),
            certificates: listening.stream_listeners.certificates(),
            connection_context: OnceLock::new(),
            listener_tasks: OnceLock::new(),
            peer_reports: Arc::default(),
            duplicates: Arc::default(),
            capture: Mutex::default(),
            clock,
            fabric: cluster.as_ref().map(|parts| parts.fabric.clone()),
            commands,
            threads: Mutex::default(),
            failed: failed_receiver,
            stop_timeout: config.stop_timeout,
            stop_requested: watch::Sender::new(false),
            sealer,
            apps: watch::Sender::new(config.apps.clone()),
            next_shard: AtomicUsize::new(0),
            has_node_scoped_address: listeners
                .iter()
                .any(|listener| listener.scope == Scope::Node),
            stopping: tokio::sync::Mutex::new(false),
        };

        let context = node.init_connection_context(me, config.limits);
        // If other members may exist, the shards drop SIP until their links are up or this deadline
        // has passed.
        let join_deadline = (has_members || recovery.is_some()).then(|| clock.now() + JOIN_TIMEOUT);
        let dialer = Dialer::new(
            &context,
            &listening.stream_listeners,
            node.bound_addresses(),
        );
        let launcher = node.launcher(listeners, me, join_deadline, dialer);
        let shards = threads.into_iter().zip(queues).zip(listening.sockets).map(
            |((thread, queues), sockets)| ShardResources {
                thread,
                queues,
                sockets,
            },
        );
        locked(&node.threads).push(shared_thread.run(node.fabric.clone()));
        launcher.start(shards, &config, &build, &failed)?;

        let parts = ControlParts {
            identity,
            config: membership_timing(config.cluster.as_ref()),
            rng_seed: random_seed()?,
            meta: own_metadata(&config, version, listeners, recovery.as_ref()),
            clock,
            inboxes,
            views,
            commands: command_receiver,
            counters: node.counters.clone(),
            duplicates: node.duplicates.clone(),
            peer_reports: node.peer_reports.clone(),
            uses_auth: config.apps.has_users(),
            joining_until: has_seeds.then(|| clock.now() + JOIN_TIMEOUT),
            cluster,
        };
        node.start_control(parts, &config, has_members, &link_runtime)
            .await?;

        node.start_accepting(recovery, listening.stream_listeners, &context)
            .await?;
        Ok(node)
    }

    /// Restores calls from the store, if any, and then starts accepting connections.
    async fn start_accepting(
        &self,
        recovery: Option<Recovery>,
        listeners: PendingListeners,
        context: &Arc<ConnectionContext>,
    ) -> Result<(), StartError> {
        if let Some(recovery) = recovery {
            let host = Arc::new(NodeStoreHost {
                inboxes: self.inboxes.clone(),
                counters: self.counters.clone(),
                fabric: self.fabric.as_ref().map(Arc::downgrade).unwrap_or_default(),
                commands: self.commands.downgrade(),
            });
            recovery
                .run(host, self.views.clone(), self.clock)
                .await
                .map_err(|source| system_error("the store's thread", source))?;
        }

        // This runs only once.
        let _ = self
            .listener_tasks
            .set(ListenerTasks::open(listeners, context));
        Ok(())
    }

    /// Collects what is needed to start the shards.
    fn launcher(
        &self,
        listeners: &[Listener],
        me: MemberId,
        join_deadline: Option<Instant>,
        dialer: Dialer,
    ) -> ShardLauncher<'_> {
        let listener_count = u16::try_from(listeners.len()).unwrap_or(u16::MAX);
        let virtual_ips = listeners
            .iter()
            .map(|listener| Some(listener.shared.as_ref()?.ip))
            .collect();
        let local_addresses = LocalAddresses::new(listener_count).with_virtual_ips(virtual_ips);
        ShardLauncher {
            runtime: self,
            tasks: TaskRunner::new(self.tasks.clone(), self.counters.clone()),
            local_addresses: Arc::new(local_addresses),
            dialer,
            peer_reports: self.peer_reports.clone(),
            resident_size: ResidentSize::new(),
            me,
            listeners: listeners.to_vec(),
            join_deadline,
        }
    }

    /// Creates the state shared by all SIP connections.
    fn init_connection_context(&self, me: MemberId, limits: SipLimits) -> Arc<ConnectionContext> {
        let new = || {
            let inboxes = self.inboxes.iter().map(|inbox| inbox.streams.clone());
            Arc::new(ConnectionContext::new(ConnectionContextParts {
                me,
                clock: self.clock,
                inboxes: inboxes.collect(),
                limits,
                counters: self.connection_counters.clone(),
            }))
        };
        self.connection_context.get_or_init(new).clone()
    }

    /// Starts the control task, and with it the membership protocol, on the `runtime` of the links
    /// that carry its messages. `has_members` is true if a seed that is already a member has
    /// responded.
    async fn start_control(
        &self,
        parts: ControlParts,
        config: &NodeConfig,
        has_members: bool,
        runtime: &Handle,
    ) -> Result<(), StartError> {
        let me = parts.identity.member();
        let started = runtime.spawn(async {
            spawn(ControlTask::start(parts).await?.run());
            anyhow::Ok(())
        });
        let started = started.await.unwrap_or_else(|error| Err(error.into()));
        started.map_err(|error| system_error("metadata gossip", std::io::Error::other(error)))?;

        let weight = AdmissionWeight::new(&config.placement);
        spawn(weight.run(self.clock, self.counters.clone(), self.commands.downgrade()));

        if has_members {
            self.wait_for_members().await;
        }
        let shards = self.inboxes.len();
        tracing::info!(name = self.name, ?me, shards, "node started");
        Ok(())
    }

    #[cfg(feature = "server")]
    pub(crate) fn recently_active(&self, span: Duration) -> Vec<MemberId> {
        let fabric = self.fabric.as_ref();
        fabric.map_or_else(Vec::new, |fabric| fabric.recently_active(span))
    }

    /// Waits briefly for another member. A member is `known` once its metadata has arrived. Calls
    /// served before then would have no replica.
    async fn wait_for_members(&self) {
        let mut views = self.views.clone();
        let has_members = |view: &Arc<View>| {
            view.live()
                .any(|member| member.id != view.me && member.known)
        };
        if timeout(JOIN_TIMEOUT, views.wait_for(has_members))
            .await
            .is_err()
        {
            tracing::warn!(
                "a seed responded, but no member is known yet; starting alone, without replicas"
            );
        }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    /// The bound addresses of the SIP listeners.
    pub(crate) fn bound_addresses(&self) -> Arc<[SocketAddr]> {
        self.sip.iter().map(|(address, _)| *address).collect()
    }

    pub(crate) async fn set_draining(&self, draining: bool) {
        let (done, applied) = oneshot::channel();
        let command = Command::Draining(draining, done);
        if self.commands.send(command).await.is_ok() {
            // The control task may have ended, or hang with a shard that shares its thread.
            let _ = timeout(COMMAND_TIMEOUT, applied).await;
        }
    }

    /// Starts a capture in every shard.
    pub(crate) async fn record(&self) -> Recording {
        let (sink, recording) = capture_channel(self.sealer.subscribe());
        *locked(&self.capture) = Some(sink.clone());
        self.broadcast(|| LocalInput::Record(sink.clone())).await;
        recording
    }

    pub(crate) async fn forget_member(&self, node: NodeId) -> bool {
        let (done, forgotten) = oneshot::channel();
        let _ = self.commands.send(Command::Forget(node, done)).await;
        forgotten.await.unwrap_or_default()
    }

    /// Waits until a shard fails or this node's certificate is revoked, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        let Some(fabric) = &self.fabric else {
            return self.shard_failed().await;
        };
        tokio::select! {
            reason = self.shard_failed() => reason,
            reason = fabric.wait_until_revoked() => reason,
        }
    }

    async fn shard_failed(&self) -> String {
        let mut failed = self.failed.clone();
        match failed.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // Every shard stopped normally.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for NodeRuntime {
    fn drop(&mut self) {
        // The control task ends when its command queue closes, and announces that this node leaves
        // if the links are still open.
        for inbox in self.inboxes.iter() {
            let _ = inbox.local.try_send(LocalInput::Stop);
        }
        if let Some(fabric) = &self.fabric {
            fabric.close_without_waiting();
        }
    }
}

/// Reads the store, if one is configured. An edge node has no records, and those of a node without
/// lasting keys could not be restored.
async fn read_store(
    config: &NodeConfig,
    sealer: &Sealer,
    counters: &NodeCounters,
) -> Option<Recovery> {
    let has_lasting_keys = config.cluster.is_some() || config.standalone_keys.is_some();
    if !has_lasting_keys || config.role != Role::Member {
        return None;
    }

    let options = config.store.clone()?;
    Some(Recovery::read(options, sealer, &|| counters.store_failures.increment()).await)
}

fn check(config: &NodeConfig) -> Result<(), StartError> {
    if config.name.is_empty() || config.name.len() > NAME_BYTES_MAX {
        return Err(StartError::Name(config.name.clone()));
    }
    if config.sip.is_empty() || config.sip.len() > usize::from(u16::MAX) {
        return Err(StartError::NoListener);
    }
    if config.shards == 0 {
        return Err(StartError::NoShard);
    }
    Ok(())
}

/// What each shard has for itself.
struct ShardResources {
    thread: ShardThread,
    queues: ShardQueues,
    sockets: Sockets,
}

/// Builds and starts a node's shards.
struct ShardLauncher<'a> {
    runtime: &'a NodeRuntime,
    tasks: TaskRunner,
    local_addresses: Arc<LocalAddresses>,
    dialer: Dialer,
    peer_reports: Arc<PeerReports>,
    resident_size: Arc<ResidentSize>,
    me: MemberId,
    listeners: Vec<Listener>,
    /// Until when the shards may drop SIP while they wait for links to other members.
    join_deadline: Option<Instant>,
}

impl ShardLauncher<'_> {
    /// Starts each shard from its thread.
    fn start<M: ShardMachine + 'static>(
        &self,
        shards: impl Iterator<Item = ShardResources>,
        config: &NodeConfig,
        build: &(impl Fn(ShardConfig) -> M + Clone + Send + 'static),
        failed: &watch::Sender<Option<String>>,
    ) -> Result<(), StartError> {
        for (shard, resources) in (0..).zip(shards) {
            let ShardResources {
                thread,
                queues,
                sockets,
            } = resources;
            let parts = self.parts(shard, queues, sockets, config);
            let core = self.shard_config(shard, config)?;

            let build = build.clone();
            let thread = thread.run(parts, move || build(core), on_end(failed.clone()));
            locked(&self.runtime.threads).push(thread);
        }
        Ok(())
    }

    fn parts(
        &self,
        shard: u16,
        queues: ShardQueues,
        sockets: Sockets,
        config: &NodeConfig,
    ) -> ShardParts {
        ShardParts {
            shard,
            node: self.me.node,
            clock: self.runtime.clock,
            sockets,
            queues,
            inboxes: self.runtime.inboxes.clone(),
            counters: self.runtime.counters.clone(),
            local_addresses: self.local_addresses.clone(),
            tasks: self.tasks.clone(),
            dns: DnsRunner::new(self.runtime.counters.clone()),
            dialer: self.dialer.clone(),
            peer_reports: self.peer_reports.clone(),
            memory: MemoryMonitor::new(self.resident_size.clone(), &config.apps),
            tap: config
                .tracing
                .clone()
                .map(|tracing| self.runtime.trace_tap(tracing)),
        }
    }

    fn shard_config(&self, shard: u16, config: &NodeConfig) -> Result<ShardConfig, StartError> {
        Ok(ShardConfig {
            shard,
            shards: config.shards,
            listeners: self.listeners.clone(),
            replication: config.replication.clone(),
            sealer: self.runtime.sealer.borrow().clone(),
            apps: config.apps.clone().with_node_defaults(),
            view: Arc::new(View::new(0, self.me, Vec::new())),
            seed: random_seed()?,
            joined_by: self.join_deadline,
            move_rate: config.limits.move_rate / u32::from(config.shards.max(1)),
        })
    }
}

/// Returns a callback that marks the node as failed if a shard's thread ends with an error.
fn on_end(failed: watch::Sender<Option<String>>) -> impl FnOnce(Option<String>) {
    move |reason| {
        if reason.is_some() {
            failed.send_replace(reason);
        }
    }
}
