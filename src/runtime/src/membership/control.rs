//! The control task, which drives the membership protocol.
//!
//! It feeds datagrams and gossiped metadata to the sans-IO `Membership`, and publishes the
//! resulting views to the shards, the fabric and the node handle. It waits only on its own queues.
//!
//! Three mechanisms meet here. `Membership` decides which members are alive, and a *view* is its
//! current list of them. *Metadata*, such as a member's load and listeners, is spread by a separate
//! gossip protocol. A node that the others have declared down rejoins as a new incarnation.
//!
//! All periodic work runs from one tick, and slower jobs run at every n-th tick.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::rng;
use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::{
    Identity, Membership, MembershipConfig, MembershipEffect,
};
use callring_proto::cluster::view::{FormerMember, MemberState, Metadata, SharedIp, View};
use callring_proto::io::Input;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::duplicate_name::DuplicateDetector;
use super::former_members::FormerMembers;
use super::join;
use super::metadata::{Inbound, MetadataGossip};
use super::nonce_epoch::{EpochChange, NonceEpoch};
use super::shared_ips;
use crate::peer_gossip::{PeerReports, ReportTracker};
use crate::quic::{Fabric, FabricEvent};
use crate::shard::{LocalInput, ShardInbox, call_log};
use crate::stats::NodeCounters;
use crate::util::{Clock, max_plausible_number, spawn};

/// The interval of link and metadata maintenance.
const TICK: Duration = Duration::from_millis(100);
/// The minimum time between rejoins. Two nodes with the same name would otherwise supersede each
/// other in a tight loop.
const REJOIN_INTERVAL: Duration = Duration::from_secs(10);
/// Ticks between extra gossip rounds after a metadata change.
const EXTRA_GOSSIP_TICKS: u64 = 2;
/// Ticks between gossip exchanges with members whose metadata is still unknown.
const MISSING_METADATA_TICKS: u64 = 5;
/// Ticks between two checks whether the port of a member that is down is closed.
const PORT_CHECK_TICKS: u64 = 5;
/// Ticks between samples of the node's call load.
const LOAD_TICKS: u64 = 20;
/// Ticks between DNS lookups of the seeds.
const SEED_TICKS: u64 = 50;
/// Ticks between samples of the packet loss.
const LOSS_TICKS: u64 = 10;
/// The capacity of the fabric's event queue. Datagrams are dropped when it is full.
pub(crate) const EVENT_QUEUE: usize = 1_024;

/// A command to the control task.
pub(crate) enum Command {
    /// Sets the draining flag, publishes it to the members and the shards, and then replies.
    Draining(bool, oneshot::Sender<()>),
    /// Modifies and publishes this member's metadata.
    UpdateMetadata(Box<dyn FnOnce(&mut Metadata) + Send>),
    /// Makes digest nonces age from now on, because a reload has enabled authentication.
    StartNonceEpoch,
    /// Treats a member that is down as one that has left. The reply is false if it is not down.
    Forget(NodeId, oneshot::Sender<bool>),
    /// Leaves the cluster and ends the control task.
    Leave(oneshot::Sender<()>),
}

/// The parts that only a cluster member has.
pub(crate) struct ClusterParts {
    pub(crate) fabric: Arc<Fabric>,
    pub(crate) events: mpsc::Receiver<FabricEvent>,
    pub(crate) inbound: Inbound,
    pub(crate) seeds: Vec<String>,
    pub(crate) former_members: FormerMembers,
}

/// The arguments for starting the control task.
pub(crate) struct ControlParts {
    pub(crate) identity: Identity,
    pub(crate) config: MembershipConfig,
    pub(crate) rng_seed: rng::Seed,
    pub(crate) meta: Metadata,
    pub(crate) clock: Clock,
    pub(crate) inboxes: Arc<[ShardInbox]>,
    pub(crate) views: watch::Sender<Arc<View>>,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) duplicates: Arc<DuplicateDetector>,
    /// The shards' reports on SIP peers, such as trunks.
    pub(crate) peer_reports: Arc<PeerReports>,
    /// Whether digest authentication is enabled.
    pub(crate) uses_auth: bool,
    /// Set if a seed has responded: the time by which this node should have joined.
    pub(crate) joining_until: Option<Instant>,
    pub(crate) cluster: Option<ClusterParts>,
}

/// The state of the control task.
pub(crate) struct ControlTask {
    membership: Membership,
    config: MembershipConfig,
    rng: rng::Rng,
    /// This member's own metadata.
    meta: Metadata,
    /// The clock that the shards also use.
    clock: Clock,
    inboxes: Arc<[ShardInbox]>,
    views: watch::Sender<Arc<View>>,
    /// Added to each view's `epoch`, which is its sequence number. The published numbers thus keep
    /// increasing after a rejoin has replaced `membership`.
    epoch_base: u64,
    commands: mpsc::Receiver<Command>,
    counters: Arc<NodeCounters>,
    duplicates: Arc<DuplicateDetector>,
    /// The call counts, call rates and reachability of SIP peers, as this node's shards report
    /// them.
    peer_reports: Arc<PeerReports>,
    report_tracker: ReportTracker,
    /// The cluster-wide counter by which digest nonces age. `None` if digest authentication is
    /// disabled.
    nonce_epoch: Option<NonceEpoch>,
    /// `None` on a standalone node.
    cluster: Option<ClusterParts>,
    /// `None` on a standalone node, and after a failed restart of the gossip.
    gossip: Option<MetadataGossip>,
    /// The metadata last passed to `membership`, by member.
    applied_metadata: BTreeMap<MemberId, Metadata>,
    /// The queue through which DNS lookups of the seeds return their results.
    resolved_sender: mpsc::Sender<Vec<SocketAddr>>,
    resolved_receiver: mpsc::Receiver<Vec<SocketAddr>>,
    /// The addresses to join through: the resolved seeds, and after a rejoin the former members.
    seeds: Vec<SocketAddr>,
    /// When this node last rejoined because a later incarnation with its name was known.
    last_rejoin: Option<Instant>,
    /// Until this time, the views name no awaited members, because this node is about to meet them.
    joining_until: Option<Instant>,
    /// The number of ticks so far, which schedules the slower jobs.
    ticks: u64,
}

/// The reason why the control task has woken up.
enum Wakeup {
    Event(FabricEvent),
    Command(Option<Command>),
    Seeds(Vec<SocketAddr>),
    PeerReports,
    Tick,
    Deadline,
}

impl ControlTask {
    /// Creates a membership that contains only this node, and sends its view to the shards.
    pub(crate) async fn start(parts: ControlParts) -> anyhow::Result<Self> {
        let mut rng = rng::from_seed(parts.rng_seed);
        let now = parts.clock.now();
        let membership_rng = rng::fork(&mut rng);
        let membership = Membership::new(parts.identity, parts.config, membership_rng, now);
        let (resolved_sender, resolved_receiver) = mpsc::channel(1);

        let mut control = Self {
            membership,
            config: parts.config,
            rng,
            meta: parts.meta,
            clock: parts.clock,
            inboxes: parts.inboxes,
            views: parts.views,
            epoch_base: 0,
            commands: parts.commands,
            counters: parts.counters,
            duplicates: parts.duplicates,
            peer_reports: parts.peer_reports,
            report_tracker: ReportTracker::default(),
            nonce_epoch: parts.uses_auth.then(|| NonceEpoch::new(now)),
            cluster: parts.cluster,
            gossip: None,
            applied_metadata: BTreeMap::new(),
            resolved_sender,
            resolved_receiver,
            seeds: Vec::new(),
            last_rejoin: None,
            joining_until: parts.joining_until,
            ticks: 0,
        };

        control.start_metadata_gossip().await?;
        control.apply_own_metadata();
        control.apply_effects().await;
        Ok(control)
    }

    /// Runs until it receives `Command::Leave` or all command senders are dropped.
    pub(crate) async fn run(mut self) {
        self.resolve_seeds();
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            let distant = self.clock.now() + Duration::from_hours(1);
            let deadline = self.membership.next_deadline().unwrap_or(distant);
            let next = tokio::select! {
                Some(event) = next_event(&mut self.cluster) => Wakeup::Event(event),
                command = self.commands.recv() => Wakeup::Command(command),
                Some(seeds) = self.resolved_receiver.recv() => Wakeup::Seeds(seeds),
                () = self.peer_reports.urgent.notified() => Wakeup::PeerReports,
                _ = tick.tick() => Wakeup::Tick,
                () = sleep_until(self.clock.wake_at(deadline)) => Wakeup::Deadline,
            };

            let now = self.clock.now();
            match next {
                Wakeup::Event(event) => self.on_event(event).await,
                Wakeup::Command(Some(Command::Leave(done))) => {
                    self.leave().await;
                    let _ = done.send(());
                    return;
                }
                Wakeup::Command(None) => return self.leave().await,
                Wakeup::Command(Some(Command::Draining(draining, done))) => {
                    self.meta.draining = draining;
                    self.publish_own_metadata().await;
                    self.apply_effects().await;
                    // The requester may have stopped waiting.
                    let _ = done.send(());
                }
                Wakeup::Command(Some(Command::UpdateMetadata(change))) => {
                    change(&mut self.meta);
                    self.publish_own_metadata().await;
                }
                Wakeup::Command(Some(Command::StartNonceEpoch)) => {
                    self.nonce_epoch.get_or_insert_with(|| NonceEpoch::new(now));
                    self.update_nonce_epoch().await;
                }
                Wakeup::Command(Some(Command::Forget(node, done))) => {
                    let was_awaited = self.stop_awaiting(node).await;
                    let is_forgotten = self.membership.mark_left(node, now);
                    self.apply_effects().await;
                    let _ = done.send(is_forgotten || was_awaited);
                }
                Wakeup::Seeds(seeds) => {
                    if seeds != self.seeds {
                        self.seeds = seeds;
                        self.membership.join(&self.seeds, now);
                    }
                }
                Wakeup::PeerReports => self.exchange_peer_reports().await,
                Wakeup::Tick => self.on_tick().await,
                Wakeup::Deadline => self.membership.handle_timeout(now),
            }
            self.apply_effects().await;
        }
    }

    async fn on_event(&mut self, event: FabricEvent) {
        let now = self.clock.now();
        // The highest plausible incarnation number rises with the wall clock, which the sans-IO
        // membership cannot read.
        self.membership.set_ceiling(max_plausible_number());

        match event {
            FabricEvent::MembershipDatagram(from, bytes) => {
                self.membership.handle_gossip(from, &bytes, now);
            }
            FabricEvent::LinkUp(remote) => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.on_link_up(&remote);
                }
                // The link may lead to a node that the view lacks, so join through it too.
                if !self.membership.view().is_live(remote.member) {
                    let mut seeds = self.seeds.clone();
                    seeds.push(remote.address);
                    self.membership.join(&seeds, now);
                }
                self.membership.set_linked(remote.identity(), now);
            }
            FabricEvent::LinkDown(remote) => {
                tracing::debug!(
                    peer = %remote.name,
                    "link lost; leaving failure detection to the membership protocol"
                );
            }
            FabricEvent::Superseded(by) => self.rejoin(by).await,
            FabricEvent::Stopped(member) => {
                if self.membership.view().is_live(member) {
                    self.duplicates.note_stopped(member);
                }
                self.stop_awaiting(member.node).await;
            }
        }
    }

    async fn on_tick(&mut self) {
        self.ticks += 1;
        if let Some(gossip) = &mut self.gossip {
            gossip
                .refresh(self.membership.view(), self.clock.now())
                .await;
        }

        self.exchange_peer_reports().await;
        self.update_nonce_epoch().await;
        self.publish_shared_ips().await;
        if self.cluster.is_none() {
            return;
        }

        let now = self.clock.now();
        self.maintain_links(now);
        self.exchange_metadata(now);
        self.publish_activity().await;
        if self.joining_until.take_if(|until| *until <= now).is_some() && !self.awaited().is_empty()
        {
            self.publish_view_again().await;
        }

        if self.ticks.is_multiple_of(SEED_TICKS) {
            let view = self.membership.view().clone();
            self.applied_metadata
                .retain(|member, _| view.member(*member).is_some());
            self.resolve_seeds();
        }
    }

    /// Passes the links' activity to the membership protocol, and runs the fabric's periodic work.
    fn maintain_links(&mut self, now: Instant) {
        let Some(ClusterParts { fabric, .. }) = &self.cluster else {
            return;
        };

        let active = fabric.take_active_members();
        // If nothing arrives from any member, closed ports show that they have died, and that this
        // node is not merely cut off.
        if active.is_empty() {
            fabric.check_all_ports();
        }
        for member in active {
            // Any packet on a link is a sign of life.
            self.membership.on_frame_from_member(member, now);
        }

        fabric.dial_due();
        if self.ticks.is_multiple_of(LOSS_TICKS) {
            fabric.sample_loss();
        }

        if self.ticks.is_multiple_of(PORT_CHECK_TICKS) {
            self.check_port_of_down_member(fabric);
        }
    }

    /// Checks the port of one of the members that are down or awaited, taking them in turn. A
    /// closed port proves that the member is dead, and not only partitioned from this node.
    fn check_port_of_down_member(&self, fabric: &Arc<Fabric>) {
        let awaited = self.awaited().iter();
        let down: Vec<_> = self
            .membership
            .view()
            .members()
            .iter()
            .filter(|member| member.state == MemberState::Down)
            .map(|member| (member.cluster_addr, member.id))
            .chain(awaited.map(|member| (member.cluster_addr, member.id)))
            .collect();
        if down.is_empty() {
            return;
        }

        let round = usize::try_from(self.ticks / PORT_CHECK_TICKS).unwrap_or_default();
        let (address, member) = down[round % down.len()];
        fabric.check_port(address, member);
    }

    /// See [`View::awaited`].
    fn awaited(&self) -> &[FormerMember] {
        match &self.cluster {
            Some(cluster) if self.joining_until.is_none() => cluster.former_members.awaited(),
            _ => &[],
        }
    }

    /// Stops waiting for a member of this node's previous run. Returns whether it was awaited.
    async fn stop_awaiting(&mut self, node: NodeId) -> bool {
        let cluster = self.cluster.as_mut();
        let was_awaited = cluster.is_some_and(|cluster| cluster.former_members.forget(node));
        if was_awaited {
            self.publish_view_again().await;
        }
        was_awaited
    }

    /// Publishes whether this host holds its addresses of cluster scope, if that has changed.
    async fn publish_shared_ips(&mut self) {
        let check = |shared: &SharedIp| shared_ips::check(shared.address);
        let current: Vec<SharedIp> = self.meta.shared_ips.iter().map(check).collect();
        if current != self.meta.shared_ips {
            self.meta.shared_ips = current;
            self.publish_own_metadata().await;
        }
    }

    /// Passes changed metadata to the membership protocol, and starts the extra gossip rounds.
    fn exchange_metadata(&mut self, now: Instant) {
        let Some(gossip) = &mut self.gossip else {
            return;
        };

        for (member, meta) in gossip.read_metadata() {
            if self.applied_metadata.get(&member) != Some(&meta) {
                self.applied_metadata.insert(member, meta.clone());
                self.membership.set_metadata(member, meta);
                gossip.mark_changed(now);
            }
        }

        let view = self.membership.view();
        if self.ticks.is_multiple_of(EXTRA_GOSSIP_TICKS) {
            let own_address = self.membership.identity().addr;
            let others: Vec<SocketAddr> = view
                .live()
                .map(|member| member.cluster_addr)
                .filter(|address| *address != own_address)
                .collect();
            gossip.spread(&others, now);
        }
        if self.ticks.is_multiple_of(MISSING_METADATA_TICKS) {
            // A member is `known` once its metadata has arrived.
            for member in view.live().filter(|member| !member.known) {
                gossip.gossip_with(member.cluster_addr);
            }
        }
    }

    /// Publishes this node's load, and whether it is sending target refreshes for calls taken over
    /// from a draining member, if either changed.
    async fn publish_activity(&mut self) {
        let is_refreshing = self.counters.is_refreshing_targets();
        if is_refreshing != self.meta.is_notifying_endpoints {
            self.meta.is_notifying_endpoints = is_refreshing;
            self.publish_own_metadata().await;
        }

        if self.ticks.is_multiple_of(LOAD_TICKS) {
            let load = quantise_load(self.counters.load());
            if load != self.meta.load {
                self.meta.load = load;
                self.publish_own_metadata().await;
            }
        }
    }

    /// Exchanges peer reports among the local shards and the other members.
    async fn exchange_peer_reports(&mut self) {
        let now = self.clock.now();
        let mut member_reports = Vec::new();
        if let Some(gossip) = &mut self.gossip {
            if let Some(own) = self.report_tracker.take_own_change(&self.peer_reports) {
                gossip.publish_peers(&own).await;
                gossip.mark_changed(now);
            }
            member_reports = gossip.read_peers();
        }

        let view = self.membership.view();
        let is_live = |member| view.is_live(member);
        let shards = self.inboxes.len();
        let changed_reports = self.report_tracker.take_shard_changes(
            shards,
            &self.peer_reports,
            &member_reports,
            is_live,
        );
        if !changed_reports.is_empty()
            && let Some(gossip) = &mut self.gossip
        {
            gossip.mark_changed(now);
        }

        for (shard, report) in changed_reports {
            let input = LocalInput::Input(Input::Peers(report));
            let _ = self.inboxes[shard].local.send(input).await; // see `send_to_shards`
        }
    }

    /// Adopts or increments the nonce epoch, and passes a change to the shards as
    /// [`Input::NonceEpoch`].
    async fn update_nonce_epoch(&mut self) {
        let now = self.clock.now();
        let Some(epoch) = &mut self.nonce_epoch else {
            return;
        };

        let received = match &self.gossip {
            Some(gossip) => gossip.read_nonce_epoch().await,
            None => 0,
        };
        let Some(change) = epoch.update(received, now) else {
            return;
        };

        if let (EpochChange::Raised(number), Some(gossip)) = (change, &mut self.gossip) {
            gossip.publish_nonce_epoch(number).await;
            gossip.mark_changed(now);
        }
        let (EpochChange::Received(number) | EpochChange::Raised(number)) = change;
        self.send_to_shards(&Input::NonceEpoch(number)).await;
    }

    /// Executes membership's pending effects.
    async fn apply_effects(&mut self) {
        while let Some(effect) = self.membership.poll() {
            match effect {
                MembershipEffect::Send { to, bytes } => {
                    if let Some(cluster) = &self.cluster {
                        cluster.fabric.send_membership_datagram(to, bytes);
                    }
                }
                MembershipEffect::View(view) => self.publish_view(view).await,
                // The node keeps its name, and only its incarnation changes.
                MembershipEffect::Renamed(me) => self.on_new_incarnation(me).await,
            }
        }
    }

    /// Publishes the current view with a new epoch, because the awaited members have changed.
    async fn publish_view_again(&mut self) {
        self.apply_effects().await;
        self.epoch_base += 1;
        self.publish_view(self.membership.view().clone()).await;
    }

    /// Passes a new view to the fabric, the node handle and the shards.
    async fn publish_view(&mut self, view: Arc<View>) {
        if let Some(cluster) = &mut self.cluster {
            cluster.former_members.on_view(&view);
        }

        let view = if self.epoch_base == 0 && self.awaited().is_empty() {
            view
        } else {
            let mut later = View::clone(&view).with_awaited(self.awaited().to_vec());
            later.epoch += self.epoch_base;
            Arc::new(later)
        };

        if let Some(cluster) = &self.cluster {
            cluster.fabric.set_view(&view);
        }
        tracing::debug!(epoch = view.epoch, live = view.live().count(), "view");
        call_log::log_member_changes(&self.views.borrow(), &view);
        self.duplicates.note_view(&view, self.clock.now());
        self.views.send_replace(view.clone());
        self.send_to_shards(&Input::View(view)).await;
    }

    /// Switches the shards, the fabric and the gossip to this node's new incarnation `me`.
    async fn on_new_incarnation(&mut self, me: MemberId) {
        tracing::warn!(
            ?me,
            "the other members declared this node down; rejoining with its calls"
        );
        self.send_to_shards(&Input::NewIncarnation(me)).await;

        if let Some(cluster) = &self.cluster {
            cluster.fabric.set_incarnation(me.incarnation);
        }
        if let Some(gossip) = self.gossip.take() {
            gossip.stop().await;
        }
        self.report_tracker.reset();

        if let Err(error) = self.start_metadata_gossip().await {
            tracing::error!(
                %error,
                "cannot restart metadata gossip; restart this node"
            );
        }
        self.apply_own_metadata();
    }

    /// Rejoins with an incarnation above `superseding`, a later incarnation of this node's name
    /// that another member knows. That member refuses to link to this node. The membership protocol
    /// needs a link, so it cannot resolve the conflict itself.
    async fn rejoin(&mut self, superseding: Incarnation) {
        let now = self.clock.now();
        let own = self.membership.identity();
        if superseding <= own.incarnation {
            return;
        }
        let node = own.member().node;
        self.duplicates
            .note_superseded(node, &own.name, own.addr, superseding, now);

        let has_just_rejoined = self
            .last_rejoin
            .is_some_and(|at| now.since(at) < REJOIN_INTERVAL);
        if has_just_rejoined {
            return;
        }
        let Some(number) = superseding.number.checked_add(1) else {
            return;
        };

        tracing::warn!(
            known = superseding.number,
            "a member knows a later incarnation of this node, so it is rejoining; if this \
             repeats, two nodes have the same name"
        );
        let Ok(incarnation) = join::new_incarnation(number) else {
            return;
        };

        let identity = Identity {
            incarnation,
            ..own.clone()
        };
        let me = identity.member();
        let view = self.membership.view().clone();
        // The new membership counts its views from the start, and knows no other member.
        self.epoch_base += view.epoch;
        let others = view.live().map(|member| member.cluster_addr);
        self.seeds.extend(others);
        self.applied_metadata.clear();
        self.last_rejoin = Some(now);

        let membership_rng = rng::fork(&mut self.rng);
        self.membership = Membership::new(identity, self.config, membership_rng, now);
        self.on_new_incarnation(me).await;
        self.membership.join(&self.seeds, now);
    }

    async fn send_to_shards(&self, input: &Input) {
        for inbox in self.inboxes.iter() {
            // A shard never waits for the control task, so this cannot deadlock.
            let _ = inbox.local.send(LocalInput::Input(input.clone())).await;
        }
    }

    async fn start_metadata_gossip(&mut self) -> anyhow::Result<()> {
        if let Some(cluster) = &self.cluster {
            let gossip = MetadataGossip::start(
                self.membership.identity(),
                &self.meta,
                cluster.fabric.clone(),
                cluster.inbound.clone(),
            );
            self.gossip = Some(gossip.await?);
        }
        Ok(())
    }

    /// Gossips this member's metadata to the others, and passes it to the local membership
    /// protocol.
    async fn publish_own_metadata(&mut self) {
        if let Some(gossip) = &mut self.gossip {
            gossip.publish(&self.meta).await;
            gossip.mark_changed(self.clock.now());
        }
        self.apply_own_metadata();
    }

    /// Passes this member's metadata to the local membership protocol only.
    fn apply_own_metadata(&mut self) {
        let me = self.membership.identity().member();
        self.membership.set_metadata(me, self.meta.clone());
    }

    /// Looks the seeds up in the background. The result arrives as [`Wakeup::Seeds`].
    fn resolve_seeds(&self) {
        if let Some(cluster) = &self.cluster
            && !cluster.seeds.is_empty()
        {
            let seeds = cluster.seeds.clone();
            let resolved = self.resolved_sender.clone();
            spawn(async move {
                let addresses = join::resolve_all(seeds).await;
                // If the queue is full, an equally good result is already waiting.
                let _ = resolved.try_send(addresses);
            });
        }
    }

    async fn leave(&mut self) {
        let now = self.clock.now();
        self.membership.leave(now);
        self.apply_effects().await;
        if let Some(gossip) = self.gossip.take() {
            gossip.stop().await;
        }
    }
}

/// Rounds the load for gossip. Every metadata change creates a new view on all members, so only
/// changes of about a quarter are published, and loads below 16 count as 0.
fn quantise_load(load: u32) -> u32 {
    // Keep the three most significant bits.
    let dropped_bits = (u32::BITS - load.leading_zeros()).saturating_sub(3);
    if load < 16 {
        0
    } else {
        load >> dropped_bits << dropped_bits
    }
}

/// Returns the fabric's next event. Never completes on a standalone node.
async fn next_event(cluster: &mut Option<ClusterParts>) -> Option<FabricEvent> {
    match cluster {
        Some(cluster) => cluster.events.recv().await,
        None => std::future::pending().await,
    }
}
