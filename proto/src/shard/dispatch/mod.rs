//! The [`Shard`] state machine: dispatches inputs and timeouts to its components, and yields
//! outputs.
//!
//! Components return their results here instead of calling each other in a cycle, so the handling
//! of every input terminates.

mod cluster_effects;
mod control;
mod delivery;
mod record_kinds;
pub(super) mod test_probe;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{Apps, PeerRules, Source, shared_record};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::map::KeyedState;
use callring_base::rng;
use callring_base::task::TaskRun;
use callring_base::time::{Duration, Instant};
use callring_base::tls_failure::TlsFailure;
use callring_cluster::Sabotage;
use callring_cluster::recovery::{AssessedRecord, RecoveryCounts};
use callring_cluster::wire::PeerConnection;
use callring_cluster::wire::Record;
use callring_queues::ShardAddress;
use callring_sip::digest::Login;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;

use self::record_kinds::AllKinds;
use super::admission::Pace;
use super::auth::PinProbes;
use super::calls::task_right::TaskRight;
use super::calls::{CallTable, CallsHandler, NodeCounts, TargetRefreshes};
use super::cdr_queue::CdrQueue;
use super::common::{RunId, earliest, forward};
use super::config::ShardConfig;
use super::connections::{AffectedCall, ClosedConnection, ConnectionTable, Redelivery};
use super::context::ShardContext;
use super::dialog_probes::DialogProbes;
use super::duties::Duties;
use super::incoming_call;
use super::ingress::{Backlog, Dequeued, IngressHandler, IngressRoute, Stage};
use super::inspect::Scans;
use super::orphan_dialogs::OrphanDialogs;
use super::partition::{ContactProbes, DiscardedRecords};
use super::peers::{OptionsPings, PeerResolver};
use super::pending_requests::PendingRequests;
use super::proxy::ProxyState;
use super::queues;
use super::registrar::{RegisterQueue, Registrar, report_connection_lost};
use super::shared_record::SharedOps;
use super::subscriptions::Subscriptions;
use super::transport::{DnsRequester, DnsResult, UNSPECIFIED};
use crate::io::{FlowEnd, ForwardedSip, Input, NewCallCounts, Output};

/// The maximum number of call deadlines processed in one batch. Many calls can expire at once.
const DUE_MAX: usize = 200;

/// One shard of a node: a sans-IO state machine that owns a part of the node's calls.
///
/// Pass it inputs with `handle`, then call `poll_output` until it returns `None`. At
/// `next_deadline`, call `handle_timeout` and poll again.
pub struct Shard {
    cx: ShardContext,
    calls: CallTable,
    cdrs: CdrQueue,
    /// The probes of addresses that UAs may have left.
    pin_probes: PinProbes,
    refreshes: TargetRefreshes,
    connections: ConnectionTable,
    /// The control requests that wait for an outcome.
    control_requests: PendingRequests,
    registrar: Registrar,
    shared_ops: SharedOps,
    /// The unwanted dialogs that are being ended.
    orphans: OrphanDialogs,
    /// The probes of calls that were loaded from an outdated store.
    dialog_probes: DialogProbes,
    contact_probes: ContactProbes,
    /// The records that this member has given up, until their next owner confirms them.
    discarded: DiscardedRecords,
    /// The cluster-wide tasks that this shard may be responsible for.
    duties: Duties,
    peer_resolver: PeerResolver,
    backlog: Backlog,
    register_queue: RegisterQueue,
    proxy_state: ProxyState,
    subscriptions: Subscriptions,
    scans: Scans,
}

/// The settings on which the outbound registration with a peer depends.
struct TrunkAccount {
    rules: PeerRules,
    login: Option<Arc<Login>>,
}

impl TrunkAccount {
    /// Returns the account of each peer, in the order of the peer table.
    fn all(apps: &Apps) -> Vec<Self> {
        let account = |rules: PeerRules| {
            let login = apps.login(Source {
                peer: Some(&rules.name),
                ..Source::from(UNSPECIFIED.ip())
            });
            Self { rules, login }
        };
        apps.peers().into_iter().map(account).collect()
    }

    /// Returns whether both accounts send the same REGISTER over the same connection.
    fn registers_like(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.rules, &other.rules);
        ours.register == theirs.register
            && self.login == other.login
            && ours.addresses == theirs.addresses
            && ours.names == theirs.names
            && ours.identity == theirs.identity
            && ours.single == theirs.single
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.cx.node.shard;
        let me = self.cx.node.me();
        let calls = self.calls.sizes().calls;
        write!(f, "Shard {shard} of {me:?}, {calls} calls")
    }
}

impl Shard {
    /// Creates a shard that owns no calls.
    #[must_use]
    pub fn new(config: ShardConfig) -> Self {
        use rand::Rng as _;
        let mut rng = rng::from_seed(config.seed);
        let hasher = KeyedState::new(rng.next_u64(), rng.next_u64());

        let connections = ConnectionTable::new(hasher, config.move_rate);
        let node_counts = NodeCounts::new(&config.apps, config.shard, config.shards);
        let calls = CallTable::new(hasher, &config.sealer, node_counts);
        let mut cx = ShardContext::new(config, &AllKinds, hasher, rng);
        queues::on_view(&mut cx, Instant::START);
        queues::on_apps(&mut cx, Instant::START);

        Self {
            duties: Duties::new(&cx),
            peer_resolver: PeerResolver::new(&cx.peers),
            cx,
            calls,
            cdrs: CdrQueue::default(),
            pin_probes: PinProbes::default(),
            refreshes: TargetRefreshes::new(),
            connections,
            control_requests: PendingRequests::default(),
            registrar: Registrar::default(),
            shared_ops: SharedOps::default(),
            orphans: OrphanDialogs::default(),
            dialog_probes: DialogProbes::default(),
            contact_probes: ContactProbes::default(),
            discarded: DiscardedRecords::default(),
            backlog: Backlog::default(),
            register_queue: RegisterQueue::new(hasher),
            proxy_state: ProxyState::default(),
            subscriptions: Subscriptions::default(),
            scans: Scans::default(),
        }
    }

    /// Deliberately breaks protocol rules, to test that the checkers detect it.
    pub fn sabotage(&mut self, sabotage: Sabotage) {
        self.cx.cluster.sabotage(sabotage);
    }

    /// Makes the owner of a call emit one [`Output::CallEnded`] when the call ends.
    pub fn report_call_ends(&mut self) {
        self.cx.reports_ends = true;
    }

    /// Logs the undelivered CDRs that no other member has. Call it before the node stops.
    pub fn log_undelivered_cdrs(&self, now: Instant) {
        self.cdrs.log_unreplicated(&self.cx, now);
    }

    /// Logs the tasks of ended calls that no other member would run. Call it before a node without
    /// a store stops.
    pub fn log_unfinished_tasks(&self) {
        super::calls::final_tasks::log_uncovered(&self.calls, &self.cx);
    }

    /// Returns this member's id.
    #[must_use]
    pub fn me(&self) -> MemberId {
        self.cx.node.me()
    }

    /// Returns the number of live calls that this shard runs.
    #[must_use]
    pub fn load(&self) -> u32 {
        self.calls.live()
    }

    /// Returns how many new calls this shard was offered, and how many of them failed.
    #[must_use]
    pub fn new_call_counts(&self) -> NewCallCounts {
        NewCallCounts {
            offered: self.cx.stats.calls_offered,
            failed: self.cx.stats.calls_failed,
        }
    }

    /// Returns whether this shard has yet to move UAs away from a draining member's address, which
    /// it does with target refreshes (re-INVITE or UPDATE).
    #[must_use]
    pub fn has_refreshes_for_drain(&self) -> bool {
        self.refreshes.has_refreshes_for_drain()
    }

    /// Returns whether this member is cut off from most others, and serves no SIP. Health checks
    /// should then send the endpoints to another node.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.cx.cluster.connectivity().is_aside()
    }

    // ---- reload ----

    /// Replaces the keys that encrypt and decrypt the call keys in tags and branches. The secret
    /// that hashes Call-IDs to ring positions must not change.
    pub fn rekey(&mut self, sealer: Arc<Sealer>) {
        self.cx.ids.sealer = sealer;
    }

    /// Replaces the applications. They must include every previous application name, and the same
    /// periodic tasks. Existing calls are unaffected, because they refer to their application and
    /// peers only by name. Bindings are kept, and so is a user table that is already installed.
    pub fn set_apps(&mut self, apps: Apps, now: Instant) {
        let before = TrunkAccount::all(&self.cx.apps);
        let after = TrunkAccount::all(&apps);

        // Of several peers with one name, the first counts.
        let mut index_by_name = BTreeMap::new();
        for (index, account) in after.iter().enumerate() {
            index_by_name.entry(&account.rules.name).or_insert(index);
        }
        // A trunk keeps its registration if nothing that it depends on has changed.
        let new_index = |old_index: usize| {
            let old = before.get(old_index)?;
            let index = *index_by_name.get(&old.rules.name)?;
            after[index].registers_like(old).then_some(index)
        };

        let node_counts = NodeCounts::new(&apps, self.cx.node.shard, self.cx.node.shards);
        self.calls.set_node_counts(node_counts);
        self.cx.peers.renew(apps.peers(), now);
        self.on_peers_changed(now);
        self.cx.set_apps(apps);
        queues::on_apps(&mut self.cx, now);

        self.cdrs.reload(&mut self.cx, now);
        self.cx.transport.update_single_peers(&self.cx.peers);
        self.peer_resolver.reload(&self.cx.peers);
        self.duties.pings = OptionsPings::default();
        self.duties.trunks.reload(&self.cx, new_index);
        self.duties.reassign(&mut self.cx, now);
    }

    // ---- the interface to a store (PROTOCOL.md rule 31) ----

    /// Starts to track changes for a store that is empty.
    pub fn store_all(&mut self) {
        self.cx.cluster.store().store_all();
    }

    /// Starts to track changes for a store that holds entries under `keys`.
    pub fn resync_store(&mut self, keys: &[CallId]) {
        self.cx.cluster.store().resync_store(keys);
    }

    /// Returns whether a record may differ from its stored version.
    #[must_use]
    pub fn has_unstored(&self) -> bool {
        self.cx.cluster.records().has_unstored()
    }

    /// Returns the records to write and the keys to delete, for at most `max` calls.
    pub fn take_unstored(&mut self, max: usize, now: Instant) -> Vec<(CallId, Option<Record>)> {
        self.cx.cluster.store().take_unstored(max, now)
    }

    /// Sets whether outputs and replication acknowledgements wait until the store has written their
    /// records durably (PROTOCOL.md rule 31h).
    #[doc(hidden)]
    pub fn wait_for_store(&mut self, waits: bool, now: Instant) {
        self.cx.cluster.store().wait_for_store(waits, now);
    }

    /// Returns the changes that outputs or replication acknowledgements wait for, unless a write is
    /// under way.
    #[doc(hidden)]
    pub fn begin_durable_write(&mut self, now: Instant) -> Option<Vec<(CallId, Option<Record>)>> {
        self.cx.cluster.store().begin_durable_write(now)
    }

    /// Reports that those changes and all earlier ones are durable.
    #[doc(hidden)]
    pub fn end_durable_write(&mut self, now: Instant) {
        self.cx.cluster.store().end_durable_write(now);
    }

    /// Loads a record from the store. It waits up to `timeout` for the nodes that it lists.
    pub fn load_record(&mut self, record: AssessedRecord, timeout: Duration, now: Instant) {
        self.cx.cluster.store().load(record, timeout, now);
    }

    /// Returns the outcomes of the loaded records.
    #[must_use]
    pub fn recovery_counts(&self) -> RecoveryCounts {
        self.cx.cluster.records().recovery_counts()
    }

    // ---- handlers ----

    fn calls(&mut self) -> CallsHandler<'_> {
        CallsHandler {
            cx: &mut self.cx,
            calls: &mut self.calls,
            pin_probes: &mut self.pin_probes,
            refreshes: &mut self.refreshes,
        }
    }

    fn ingress(&mut self) -> IngressHandler<'_> {
        IngressHandler {
            cx: &mut self.cx,
            orphans: &mut self.orphans,
            backlog: &mut self.backlog,
            register_queue: &mut self.register_queue,
            proxy_state: &mut self.proxy_state,
            calls: &self.calls,
            logins: &self.connections.logins,
            discarded: &self.discarded,
        }
    }

    // ---- event loop ----

    /// Charges a message to its source before it is parsed. If this returns false, drop the message
    /// instead of passing it as [`Input::Sip`].
    pub fn admits(&mut self, now: Instant, flow: &Flow, bytes: &[u8]) -> bool {
        self.cx.admission_state.now = now;
        let is_proven = || self.connections.is_proven(flow);
        self.cx
            .admission()
            .admit_unparsed(flow, bytes, is_proven, now)
    }

    /// Returns the key of the call of an incoming or outgoing message, if that call is traced. If
    /// the message has no tag of ours, the key has only the hash ring position of its Call-ID, and
    /// the nonce 0.
    #[must_use]
    pub fn traced(&self, flow: &Flow, bytes: &Bytes) -> Option<CallId> {
        let mut message = Message::parse(bytes.clone());
        super::ingress::repair_received(&mut bytes.clone(), &mut message);
        let message = match message {
            Ok(message) => message,
            Err(malformed) => *malformed.partial?,
        };
        self.cx.tracer.traced_call_of(
            &self.cx.apps,
            &self.cx.peers,
            &self.cx.ids.sealer,
            &message,
            flow,
        )
    }

    /// Returns whether some source is currently being throttled.
    #[must_use]
    pub fn is_shedding(&self) -> bool {
        self.cx.admission_state.is_shedding()
    }

    /// Sets whether new requests are served on arrival, or queued.
    pub fn set_pace(&mut self, pace: Pace) {
        self.cx.admission_state.pace = pace;
    }

    /// Sets whether inputs are unread for too long. While they are, [`Shard::admits`] drops the
    /// out-of-dialog datagrams of the busiest sources. Unlike [`Input::Overloaded`], this has no
    /// lasting effect.
    pub fn set_behind(&mut self, is_behind: bool) {
        self.cx.admission_state.is_behind = is_behind;
    }

    /// Returns whether new requests wait for [`Shard::serve_queued_request`].
    #[must_use]
    pub fn has_queued_requests(&self) -> bool {
        !self.backlog.is_empty() || self.register_queue.is_ready(&self.cx)
    }

    /// Serves the queued request whose turn it is. Returns false if there is none.
    pub fn serve_queued_request(&mut self, now: Instant) -> bool {
        self.cx.admission_state.now = now;
        if let Some(dequeued) = self.ingress().serve_queued(now) {
            self.dispatch_dequeued(dequeued, now);
            return true;
        }
        self.register_queue.is_ready(&self.cx) && self.register_queue.serve_next(&mut self.cx, now)
    }

    /// Sheds one request that has been queued for too long. Returns false if there is none.
    pub fn shed_overdue_request(&mut self, now: Instant) -> bool {
        self.cx.admission_state.now = now;
        let Some(dequeued) = self.ingress().shed_overdue(now) else {
            return false;
        };
        self.dispatch_dequeued(dequeued, now);
        true
    }

    /// Returns whether a run from [`Output::Task`] may have effects now. The runtime asks before it
    /// starts the run, and repeatedly until the run ends.
    #[doc(hidden)]
    pub fn task_right(&mut self, run: &TaskRun, now: Instant) -> TaskRight {
        self.calls().task_right(run, now)
    }

    /// Handles one input. Several inputs may be handled before outputs are polled.
    pub fn handle(&mut self, now: Instant, input: Input) {
        self.cx.admission_state.now = now;
        self.cx.transport.holders.expire(now);
        match input {
            Input::Sip { flow, bytes } => self.on_sip(flow, bytes, now),
            Input::ForwardedSip(sip) => self.on_forwarded_sip(*sip, now),
            Input::ConnectionOpened(flow) => self.connections.on_opened(&self.cx, &flow, now),
            Input::ConnectionClosed { flow, cause } => self.on_connection_ended(&flow, cause, now),
            Input::Congestion {
                number,
                is_congested,
            } => self.connections.set_congested(number, is_congested),
            Input::SendOnConnection { flow, bytes } => {
                self.cx.outbox.push(Output::Sip { flow, bytes });
            }
            Input::Frame {
                from,
                session,
                bytes,
            } => self.cx.on_frame(from, session, &bytes, now),
            Input::View(view) => {
                let before = self.cx.set_view(view, now);
                queues::on_view(&mut self.cx, now);
                self.subscriptions.on_view(&self.cx, now);
                self.refreshes.on_view(&self.cx, &before, now);
                self.duties.reassign(&mut self.cx, now);
                self.connections
                    .set_draining(self.cx.node.should_shed_connections(), now);
            }
            Input::LinkUp {
                member,
                session,
                shards,
            } => {
                self.cx.cluster.on_link_up(member, session, shards, now);
                self.cx.node.link_up(member);
                self.cx.admission().sync_bans(member, shards, now);
            }
            Input::LinkDown { member, session } => {
                self.cx.cluster.on_link_down(member, session, now);
            }
            Input::PortClosed(member) => self.cx.cluster.on_connection_refused(member, now),
            Input::Peers(reports) => {
                self.cx.peers.on_reports(&reports);
                self.on_peers_changed(now);
            }
            Input::Users(users) => self.cx.set_users(users),
            Input::ReplicateFrom(when) => self.cx.policy.when = when,
            Input::NonceEpoch(epoch) => self.cx.auth.set_nonce_epoch(epoch),
            Input::Overloaded(overloaded) => {
                self.cx.admission_state.set_overloaded(overloaded, now);
            }
            Input::FreeMemory(bytes) => self.cx.admission_state.free_bytes = bytes,
            Input::Ban(ban) => self.cx.admission().on_ban(ban, now),
            Input::Logins(report) => self.cx.admission().on_logins(&report, now),
            Input::PeerConnection(message) => self.on_peer_connection(&message, now),
            Input::Counts(counts) => self.calls.on_counts(&counts),
            Input::Queues(shard, message) => {
                let member = self.me();
                let message = Arc::unwrap_or_clone(message);
                let from = ShardAddress { member, shard };
                self.cx.queues.core.on_message(from, message, now);
            }
            Input::VirtualIpAcquired(listener) => {
                self.cx.sender().on_address_arrived(listener, now);
            }
            Input::Trace(rules) => self.cx.tracer.rules = Some(rules),
            Input::NewIncarnation(me) => self.cx.cluster.on_renamed(me, now),
            Input::TaskDone {
                key,
                number,
                epoch,
                outcome,
            } => self.on_task_done(key, RunId { number, epoch }, outcome, now),
            Input::Resolved { question, reply } => {
                self.cx.dns.on_reply(&question, reply, now);
            }
            Input::Control { id, request } => self.on_control_request(id, request, now),
        }
    }

    /// Processes the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.cx.admission_state.now = now;
        self.cx.transport.holders.expire(now);
        // This comes first, so that no tombstone with an undelivered CDR is purged after a stall.
        self.cdrs.on_timeout(&mut self.cx, now);
        self.cx.cluster.on_timeout(now);
        self.cx.dns.on_timeout(now);
        self.duties.await_holder(&mut self.cx, now);
        if !self.is_cut_off() {
            self.duties.on_timeout(&mut self.cx, now);
        }
        self.connections.close_reassigned(&mut self.cx, now);
        let has_new_addresses = self.peer_resolver.on_timeout(&mut self.cx, now);
        if has_new_addresses {
            self.apply_peer_addresses(now);
        }

        self.calls.begin_poll(now);
        // The remainder stays due, and is processed after the inputs that have arrived meanwhile.
        for _ in 0..DUE_MAX {
            let Some(key) = self.calls.next_due(now) else {
                break;
            };
            self.calls().on_deadline(key, now);
        }
        self.calls.ended.expire(now);

        self.register_queue.serve(&mut self.cx, now);
        self.calls().on_refresh_timeout(now);
        self.calls().monitor_servers(now);
        self.calls
            .given_up_dialogs
            .on_timeout(&mut self.cx, &mut self.orphans, now);

        let mut messages = self.connections.take_due(now);
        if self.is_cut_off() || self.cx.cluster.connectivity().has_returned_alone() {
            // This member has been cut off, so a UA may have repeated its request at another member
            // (PROTOCOL.md rule 39). It is redelivered only if the UA still seems to be here.
            let cluster = &self.cx.cluster;
            messages.retain(|(flow, _)| {
                self.connections.is_open(flow) && !cluster.connectivity().may_have_lost_endpoints()
            });
        }
        messages.extend(self.pin_probes.on_timeout(&mut self.cx.sender(), now));
        messages.extend(self.subscriptions.on_timeout(&mut self.cx, now));
        self.redeliver(messages, now);

        for closed in self.connections.close_due(now) {
            self.close_connection(closed, now);
        }

        self.registrar.on_timeout(&mut self.cx, now);
        self.shared_ops.on_timeout(&mut self.cx, now);
        queues::on_timeout(&mut self.cx, now);
        self.orphans.on_timeout(&mut self.cx, now);
        self.dialog_probes.on_timeout(&mut self.cx, now);
        self.discarded.on_timeout(&mut self.cx, now);
        self.control_requests.expire(&mut self.cx, now);
        if self.scans.next_deadline().is_some_and(|at| at <= now) {
            self.advance_scans(now);
        }
    }

    /// Returns the next action for the runtime, or `None` if there is none.
    ///
    /// Outputs for this shard itself are executed here, and so is the follow-up work of the
    /// components. Each may queue further outputs, so the loop starts again after it.
    pub fn poll_output(&mut self, now: Instant) -> Option<Output> {
        loop {
            match self.cx.next_output() {
                Some(Output::Sip { flow, bytes }) if flow.is_stream() => {
                    match self.send_on_connection(flow, bytes, now) {
                        None => continue,
                        output => return output,
                    }
                }
                // A dialog between two calls of the cluster. Its messages never reach a socket.
                Some(Output::Sip { flow, bytes }) if is_internal(&flow) => {
                    self.on_sip(flow, bytes, now);
                    continue;
                }
                // The request may have waited in a buffer while another member accepted a copy of
                // it. An endpoint that still waits for a response retransmits its request.
                Some(Output::Sip { bytes, .. })
                    if self.cx.cluster.setup().may_have_stale_requests(now)
                        && bytes.starts_with(b"SIP/2.0 481 ") =>
                {
                    self.cx.stats.rejected.count("cut_off");
                    continue;
                }
                Some(Output::Sip { mut flow, bytes }) => {
                    flow.listener = self.cx.transport.equivalent_listener(&flow);
                    return Some(Output::Sip { flow, bytes });
                }
                Some(Output::Task(run)) if run.task.name == shared_record::FUNCTION => {
                    self.start_shared_op(&run, now);
                    continue;
                }
                Some(Output::Forward {
                    shard,
                    input: Input::PeerConnection(message),
                    ..
                }) if shard == self.cx.node.shard => {
                    self.on_peer_connection(&message, now);
                    continue;
                }
                None => {}
                output => return output,
            }

            if let Some((requester, found)) = self.cx.dns.poll_result() {
                self.on_resolved(requester, found, now);
                continue;
            }
            if let Some((key, pending)) = self.cdrs.poll_confirmed() {
                self.calls().on_cdr_confirmed(key, pending, now);
                continue;
            }

            // A record that this member has given up must reach the call's next owner before any
            // message that the effects below route there.
            if let Some((record, winner)) = self.cx.cluster.poll_discarded() {
                self.on_discarded(record, winner, now);
                continue;
            }

            match self.cx.cluster.poll_effect(now) {
                Some(effect) => self.on_effect(effect, now),
                None if queues::poll(&mut self.calls(), now) => {}
                None if self.cx.cluster.connectivity_mut().poll_contact_probe(now) => {
                    self.contact_probes.send(&mut self.cx, now);
                }
                None => {
                    let Some(event) = self.cx.cluster.store().poll_probe() else {
                        let counts = self.calls.poll_counts(now);
                        return counts.or_else(|| self.poll_peer_reports(now));
                    };
                    self.dialog_probes.on_event(&mut self.cx, event, now);
                }
            }
        }
    }

    fn on_peers_changed(&mut self, now: Instant) {
        self.calls.server_monitor.wake(now);
        self.subscriptions.wake(now);
        self.registrar.spares.on_peers_changed(&mut self.cx, now);
        self.duties.trunks.on_peers_changed(&self.cx, now);
    }

    /// Keeps those calls out of the peers' report that would start again on another member if this
    /// one failed. They would find their own channel taken there (SIP.md S8).
    fn withhold_restartable_calls(&mut self) {
        let cx = &mut self.cx;
        cx.unreported_calls.retain(|key| {
            let owned = cx.cluster.owned(*key);
            let has_replica = !owned.is_unreplicated() && owned.has_committed(1);
            let Some(call) = self.calls.get(*key) else {
                return false;
            };
            if has_replica || call.has_responded || !call.index.is_counted {
                return false;
            }

            for (_, peer) in &call.peers {
                cx.peers.withhold(peer);
            }
            true
        });
    }

    fn poll_peer_reports(&mut self, now: Instant) -> Option<Output> {
        let connectivity = self.cx.cluster.connectivity();
        let is_absent = |node| connectivity.is_absent(node);
        self.cx.peers.update_absences(is_absent, now);

        if self.cx.peers.next_deadline().is_some_and(|at| at <= now) {
            self.withhold_restartable_calls();
        }
        let reports = self.cx.peers.take_due_report(now)?;
        self.on_peers_changed(now); // This shard's own pings may have failed.
        Some(Output::Peers(reports))
    }

    /// Returns when [`Shard::handle_timeout`] should next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        earliest([
            self.cx.cluster.next_deadline(),
            self.next_component_deadline(),
        ])
    }

    /// Like [`Shard::next_deadline`], but without the timers of the cluster layer. A test can
    /// postpone those while nothing else happens.
    #[must_use]
    pub fn next_component_deadline(&self) -> Option<Instant> {
        earliest([
            self.cx.dns.next_deadline(),
            self.pin_probes.next_deadline(),
            self.calls.next_deadline(),
            self.cdrs.next_deadline(),
            self.refreshes.next_deadline(),
            self.connections.next_deadline(),
            self.control_requests.next_deadline(),
            self.registrar.next_deadline(),
            self.shared_ops.next_deadline(),
            self.cx.queues.next_deadline(),
            self.subscriptions.next_deadline(),
            self.cx.sent_reports.next_deadline(),
            self.orphans.next_deadline(),
            self.dialog_probes.next_deadline(),
            self.discarded.next_deadline(),
            if self.is_cut_off() {
                None
            } else {
                self.duties.next_deadline(&self.cx)
            },
            self.peer_resolver.next_deadline(),
            self.cx.peers.next_deadline(),
            self.scans.next_deadline(),
            self.register_queue.next_deadline(),
        ])
    }

    // ---- SIP input and output ----

    fn on_sip(&mut self, flow: Flow, mut bytes: Bytes, now: Instant) {
        let mut parsed = Message::parse(bytes.clone());
        if parsed.is_err() {
            super::ingress::repair_received(&mut bytes, &mut parsed);
        }
        if let Ok(message) = &mut parsed
            && let Some(recovered) = callring_sip::repair::recover_sdp(message, &bytes)
        {
            bytes = recovered.bytes().clone();
            *message = recovered;
        }

        // A message from another shard's connection has already been sequenced there.
        if self.cx.node.holds_connection(&flow)
            && let Ok(message) = &parsed
        {
            let may_deliver = self
                .connections
                .on_received(&mut self.cx, &flow, message, now);
            if !may_deliver {
                return; // it waits behind an earlier request of its dialog
            }
        }

        let route = self.ingress().on_sip(flow, bytes, parsed, now);
        self.dispatch(route, now);
    }

    fn on_forwarded_sip(&mut self, sip: ForwardedSip, now: Instant) {
        let ForwardedSip {
            flow,
            bytes,
            message,
            locator,
        } = sip;
        let route = self
            .ingress()
            .on_message(flow, bytes, message, locator, now);
        self.dispatch(route, now);
    }

    fn on_connection_ended(&mut self, flow: &Flow, cause: FlowEnd, now: Instant) {
        if cause == FlowEnd::Moved && !flow.is_ours() {
            self.cx.sender().request_reset(flow, None);
        }

        // A connection that we have opened (`is_ours`) may have carried a trunk's registration.
        // That matters unless we have closed it ourselves (`FlowEnd::ClosedLocally`) while still
        // serving.
        if flow.is_ours() && (cause != FlowEnd::ClosedLocally || self.is_cut_off()) {
            self.duties.trunks.on_lost(&mut self.cx, flow, cause, now);
            // Another shard may have registered over it. Only the shard that holds the connection
            // broadcasts its end, so the recipients do not pass it on.
            if self.cx.node.holds_connection(flow) {
                let ended = || Input::ConnectionClosed {
                    flow: flow.clone(),
                    cause,
                };
                self.cx.outbox.broadcast(&self.cx.node, ended);
            }
        }

        if self.cx.cluster.connectivity().may_have_lost_endpoints() {
            // This member has been cut off, and its endpoints may have moved to others. Reporting
            // the lost connection would make this member take over their calls. Nothing is
            // reported, and the owners notice the loss when they next send.
            self.connections.on_closed(&mut self.cx, flow, cause);
            return;
        }

        if let Some(flow_id) = flow.id() {
            for user in self.connections.take_users(flow_id) {
                report_connection_lost(&mut self.cx, user, flow_id, now);
            }
        }
        for call in self.connections.on_closed(&mut self.cx, flow, cause) {
            self.report_flow_lost(call, flow, cause.tls_failure(), now);
        }
    }

    fn on_peer_connection(&mut self, message: &PeerConnection, now: Instant) {
        match message {
            PeerConnection::Search(search) => {
                self.connections.peers.on_search(&mut self.cx, search, now);
            }
            PeerConnection::Found { key, lost, flow } => {
                self.calls().on_peer_reconnected(*key, *lost, flow, now);
            }
        }
    }

    /// Feeds buffered SIP messages in again, as if they had just arrived.
    fn redeliver(&mut self, messages: Vec<Redelivery>, now: Instant) {
        for (flow, bytes) in messages {
            let parsed = Message::parse(bytes.clone());
            let route = self.ingress().on_sip(flow, bytes, parsed, now);
            self.dispatch(route, now);
        }
    }

    /// Sends a message on one of this node's connections. The shard that holds the connection
    /// filters out retransmissions.
    fn send_on_connection(&mut self, flow: Flow, bytes: Bytes, now: Instant) -> Option<Output> {
        let shard = self.cx.node.connection_shard(&flow)?;
        if shard != self.cx.node.shard {
            return Some(forward(shard, Input::SendOnConnection { flow, bytes }));
        }

        // An empty message reports that the UA has registered over another connection.
        if bytes.is_empty() && !flow.is_ours() {
            let closed = self.connections.close_if_abandoned(&flow)?;
            self.close_connection(closed, now);
            return None;
        }

        let outcome = self.connections.on_send(&mut self.cx, &flow, &bytes, now);
        self.redeliver(outcome.redeliver, now);
        if let Some(call) = outcome.lost {
            self.report_flow_lost(call, &flow, None, now);
        }
        outcome.must_write.then_some(Output::Sip { flow, bytes })
    }

    fn report_flow_lost(
        &mut self,
        call: AffectedCall,
        flow: &Flow,
        tls_failure: Option<TlsFailure>,
        now: Instant,
    ) {
        self.cx
            .report_flow_lost(call.locator, flow, call.unsent_branch, tls_failure, now);
    }

    /// Closes a connection, and notifies the owners of its calls.
    fn close_connection(&mut self, closed: ClosedConnection, now: Instant) {
        let ClosedConnection { flow, calls } = closed;
        for call in calls {
            self.report_flow_lost(call, &flow, None, now);
        }
        self.cx.outbox.push(Output::Close {
            flow,
            graceful: true,
        });
    }

    // ---- dispatch ----

    /// Dispatches a message to the component that ingress selected.
    fn dispatch(&mut self, route: Option<IngressRoute>, now: Instant) {
        match route {
            None => {}
            Some(IngressRoute::Call(key, message, flow)) => self.deliver(key, message, &flow, now),
            Some(IngressRoute::Peer(position, response)) => {
                self.duties
                    .on_response(&mut self.cx, position, &response, now);
            }
            Some(IngressRoute::NewCall(initial)) => {
                let created = incoming_call::create(&mut self.cx, &self.calls, initial, now);
                if let Some((key, call)) = created {
                    self.calls().start(key, call, None, now);
                }
            }
        }
    }

    fn dispatch_dequeued(&mut self, dequeued: Dequeued, now: Instant) {
        self.dispatch(dequeued.route, now);
        if let Some(cancel) = dequeued.cancel {
            let route = self.ingress().on_out_of_dialog(cancel, Stage::Arrived, now);
            self.dispatch(route, now);
        }
    }

    /// Applies the resolved addresses of the peer table to the transport and the duties.
    fn apply_peer_addresses(&mut self, now: Instant) {
        self.cx.transport.update_single_peers(&self.cx.peers);
        self.duties.reassign(&mut self.cx, now);
    }

    /// Passes a DNS result to its requester.
    fn on_resolved(&mut self, requester: DnsRequester, found: DnsResult, now: Instant) {
        match requester {
            DnsRequester::Leg(key, leg) => self.calls().on_target_resolved(key, leg, found, now),
            DnsRequester::NextHop(key, leg, hop) => {
                self.calls()
                    .on_next_hop_resolved(key, leg, &hop, found, now);
            }
            DnsRequester::Peers(index) => {
                let resolver = &mut self.peer_resolver;
                let must_apply = resolver.on_resolved(&mut self.cx.peers, index, found, now);
                if must_apply {
                    self.apply_peer_addresses(now);
                }
            }
            DnsRequester::Message(message) => self
                .ingress()
                .proxy()
                .on_target_resolved(*message, found, now),
        }
    }
}
