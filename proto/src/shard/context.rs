//! The services that all components of a shard share: the cluster layer, transport, admission,
//! authentication and the output queue. It knows calls only by key.
//!
//! Each service owns its state. One that needs others is used through a handler that borrows them:
//! see [`ShardContext::flows`], [`ShardContext::sender`], [`ShardContext::admission`] and
//! [`ShardContext::authenticator`].

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use callring_app::{Apps, FlowLost, PeerTable};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId, shard_of};
use callring_base::map::KeyedState;
use callring_base::quota::Quotas;
use callring_base::rng::{self, Rng};
use callring_base::time::{Duration, Instant};
use callring_base::tls_failure::TlsFailure;
use callring_cluster::Cluster;
use callring_cluster::named_record::NamedRecordMerge;
use callring_cluster::policy::Replication;
use callring_cluster::view::View;
use callring_cluster::wire::{self, Frame};
use callring_sip::htdigest::Users;
use callring_sip::locator::Locator;
use callring_sip::message::Message;

use super::admission::{Admission, AdmissionControl};
use super::auth::{AuthState, Authenticator};
use super::common::{
    GatedCluster, Identifiers, LocalNode, Outbox, QueueState, SentReports, ShardStats, forward,
    label,
};
use super::config::ShardConfig;
use super::startup_hold::StartupHold;
use super::trace::Tracer;
use super::transport::{
    DnsLookups, FlowSelector, InboundRequest, Sender, TransportLayer, note_final_response,
};
use crate::io::{ControlRequest, ForwardedSip, Input, Output, Step};

/// The request id of a signal that expects no response.
pub(crate) const NO_REPLY: u64 = 0;

/// The state that every component of a shard borrows.
pub(crate) struct ShardContext {
    pub(crate) node: LocalNode,
    /// Holds SIP and the queues back until the node has met the other members.
    pub(crate) startup: StartupHold,
    pub(crate) apps: Apps,
    pub(crate) peers: PeerTable,
    /// The calls that were counted for a peer during their setup, until they are reported.
    pub(crate) unreported_calls: BTreeSet<CallId>,
    pub(crate) policy: Replication,
    /// The cluster layer: ownership, replication and held outputs.
    pub(crate) cluster: GatedCluster,
    pub(crate) ids: Identifiers,
    pub(crate) transport: TransportLayer,
    pub(crate) dns: DnsLookups,
    /// The admission state: load per source address, the shedding threshold and the bans.
    pub(crate) admission_state: Admission,
    pub(crate) auth: AuthState,
    pub(crate) tracer: Tracer,
    /// The subscriptions that were recently reported to their records.
    pub(crate) sent_reports: SentReports,
    pub(crate) stats: ShardStats,
    pub(crate) outbox: Outbox,
    pub(crate) queues: QueueState,
    /// Whether to emit [`Output::CallEnded`].
    pub(crate) reports_ends: bool,
    /// How long the SIP message that is being processed has waited for its call's owner.
    pub(crate) input_wait: Duration,
}

impl ShardContext {
    /// Creates the context. `kinds` has the merge rules of the named records.
    pub(crate) fn new(
        config: ShardConfig,
        kinds: &'static dyn NamedRecordMerge,
        hasher: KeyedState,
        mut rng: Rng,
    ) -> Self {
        let node = LocalNode::new(&config);
        let policy = config.replication;
        let mut cluster = Cluster::new(
            (config.view, config.shard),
            policy.clone(),
            kinds,
            rng::fork(&mut rng),
        );
        cluster.report_discarded();
        cluster
            .connectivity_mut()
            .set_minority_policy(config.apps.minority_policy());
        if config.joined_by.is_none() {
            cluster.connectivity_mut().start_without_seeds();
        }

        let mut dns = DnsLookups::new(rng::fork(&mut rng), &config.listeners);
        let peers = config.apps.peers();
        let mut transport = TransportLayer::new(node.me().node, config.listeners, peers);
        transport.on_view(&node.view, Instant::START);
        dns.set_transports(transport.supported_transports(&node.view));

        let mut cx = Self {
            ids: Identifiers::new(config.sealer, node.me().node, rng),
            peers: PeerTable::new(config.apps.peers()).on_node(node.me().node),
            node,
            startup: StartupHold {
                until: config.joined_by,
            },
            unreported_calls: BTreeSet::new(),
            auth: AuthState::default(),
            apps: config.apps,
            policy,
            cluster,
            transport,
            dns,
            admission_state: Admission::new(hasher),
            tracer: Tracer::default(),
            sent_reports: SentReports::default(),
            stats: ShardStats::default(),
            outbox: Outbox::default(),
            queues: QueueState::default(),
            reports_ends: false,
            input_wait: Duration::ZERO,
        };

        cx.on_new_apps();
        cx
    }

    // ---- handlers ----

    /// Selects flows for the call or named record `key`, or for messages that belong to none.
    pub(crate) fn flows(&self, key: impl Into<Option<CallId>>) -> FlowSelector<'_> {
        FlowSelector {
            key: key.into(),
            transport: &self.transport,
            node: &self.node,
            cluster: &self.cluster,
            peers: &self.peers,
            apps: &self.apps,
            ids: &self.ids,
        }
    }

    /// Sends SIP messages.
    pub(crate) fn sender(&mut self) -> Sender<'_> {
        self.authenticator().sender
    }

    /// Verifies credentials and sends challenges.
    pub(crate) fn authenticator(&mut self) -> Authenticator<'_> {
        let sender = Sender {
            transport: &self.transport,
            node: &self.node,
            cluster: &mut self.cluster,
            peers: &self.peers,
            apps: &self.apps,
            ids: &mut self.ids,
            stats: &mut self.stats,
            outbox: &mut self.outbox,
        };
        Authenticator {
            state: &mut self.auth,
            admission_state: &mut self.admission_state,
            is_tracing: self.tracer.rules.is_some(),
            sender,
        }
    }

    /// Admits, rejects and bans sources.
    pub(crate) fn admission(&mut self) -> AdmissionControl<'_> {
        AdmissionControl {
            admission_state: &mut self.admission_state,
            apps: &self.apps,
            peers: &self.peers,
            node: &self.node,
            sealer: &self.ids.sealer,
            is_tracing: self.tracer.rules.is_some(),
            stats: &mut self.stats,
            outbox: &mut self.outbox,
        }
    }

    // ---- operations that span several services ----

    /// Returns the name of the peer at the remote end of a flow.
    pub(crate) fn peer_of<'a>(&'a self, flow: &'a Flow) -> Option<&'a str> {
        self.apps.peer(self.peers.source_of(flow))
    }

    /// Rejects a request statelessly, and logs that. `label` names the cause in the metrics.
    pub(crate) fn reject(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        label: &'static str,
    ) {
        self.admission()
            .charge_and_log_rejection(request, flow, status, label);
        self.sender().respond(request, flow, status);
    }

    /// Like [`ShardContext::reject`], with 503 and Retry-After.
    pub(crate) fn reject_unavailable(
        &mut self,
        request: &Message,
        flow: &Flow,
        label: &'static str,
    ) {
        self.admission()
            .charge_and_log_rejection(request, flow, 503, label);
        self.sender().respond_unavailable(request, flow);
    }

    /// Emits a trace event, if tracing is enabled.
    pub(crate) fn trace_step(&mut self, key: CallId, step: Step) {
        if self.tracer.rules.is_some() && !key.is_name() {
            self.outbox.push(Output::Step(key, Box::new(step)));
        }
    }

    /// Adds a problem that has been logged to the call's trace, where `callring why` shows it.
    pub(crate) fn trace_warning(&mut self, key: CallId, text: String) {
        self.trace_step(key, Step::Warning { text });
    }

    /// Adds a change of an audio stream to the log and the trace.
    pub(crate) fn log_and_trace_stream_change(&mut self, key: CallId, text: String) {
        let what = callring_base::escape::Escaped(&text);
        tracing::info!(target: "callring::calls", %key, %what, "stream changed");
        self.trace_note(key, text);
    }

    /// Adds a text to the trace.
    pub(crate) fn trace_note(&mut self, key: CallId, text: String) {
        self.trace_step(key, Step::Note { text });
    }

    /// Sends a SIP message on behalf of a call's owner on another member. That owner has already
    /// counted the message in its statistics.
    pub(crate) fn send_for_owner(&mut self, egress: wire::Egress) {
        let wire::Egress { flow, bytes } = egress;
        if bytes.is_empty() {
            return self.sender().on_dead_flow(flow); // an empty message reports a dead connection
        }

        let users = self.auth.users.as_deref();
        note_final_response(&mut self.cluster, &self.ids, users, &bytes);
        self.outbox.push(Output::Sip { flow, bytes });
    }

    /// Installs a user table.
    pub(crate) fn set_users(&mut self, users: Arc<Users>) {
        self.auth.users = Some(users);
        self.update_local_domains();
    }

    /// With a registrar, the realms of the user table are the cluster's own domains.
    fn update_local_domains(&mut self) {
        let has_registrar = self.apps.registration_limits().is_some();
        match self.auth.users.as_ref().filter(|_| has_registrar) {
            Some(users) => self.peers.set_local_domains(users.domains()),
            None => self.peers.set_local_domains(&[]),
        }
    }

    /// Installs a new membership view. Returns the previous one.
    pub(crate) fn set_view(&mut self, view: Arc<View>, now: Instant) -> Arc<View> {
        let transports = self.transport.supported_transports(&view);
        self.dns.set_transports(transports);
        self.transport.on_view(&view, now);

        self.cluster.on_view(Arc::clone(&view), now);
        let before = self.node.set_view(view, now);
        self.update_missing_cdr_sink();
        before
    }

    /// Installs the applications of a reload.
    pub(crate) fn set_apps(&mut self, apps: Apps) {
        self.cluster
            .connectivity_mut()
            .set_minority_policy(apps.minority_policy());
        self.apps = apps;
        self.on_new_apps();
    }

    fn on_new_apps(&mut self) {
        self.cluster.report_superseded(self.apps.any_lingers());
        self.auth.configure(&self.apps);
        self.update_local_domains();
        self.update_missing_cdr_sink();
    }

    fn update_missing_cdr_sink(&mut self) {
        let missing = self.node.view.missing_cdr_sink(self.apps.cdr_sinks());
        self.apps.set_missing_cdr_sink(missing);
    }

    /// Returns the node's resource quotas, if any are configured.
    pub(crate) fn quotas(&self) -> Option<&Quotas> {
        self.apps.configured_quotas()
    }

    /// Returns whether `calls` reaches this shard's part of the limit on legless calls, which are
    /// those that continue without any dialog.
    pub(crate) fn is_legless_limit_reached(&self, calls: u32) -> bool {
        let max = self.quotas().map(|quotas| quotas.legless_calls);
        max.is_some_and(|max| calls >= max.div_ceil(self.node.shards.into()))
    }

    /// Builds a signal whose response returns to this shard under the given request id.
    pub(crate) fn signal_message(&self, request_id: u64, body: Bytes) -> wire::RelayPayload {
        wire::RelayPayload::Signal {
            requester: self.node.me(),
            shard: self.node.shard,
            request_id,
            body,
        }
    }

    /// Handles a frame from a member. An undecodable frame is counted and dropped.
    pub(crate) fn on_frame(&mut self, from: MemberId, session: u64, bytes: &Bytes, now: Instant) {
        match wire::decode(bytes) {
            Ok((_, Frame::Bans(wire::Bans { bans }))) => {
                for ban in bans {
                    self.admission().on_ban(ban, now);
                }
            }
            Ok((_, Frame::Logins(report))) => self.admission().on_member_logins(report, now),
            Ok((_, Frame::PeerConnection(message))) => self.distribute_peer_connection(message),
            Ok((address, frame)) => self.cluster.on_frame(from, session, address, frame, now),
            Err(error) => {
                self.stats.frames_bad += 1;
                tracing::warn!(
                    ?from,
                    %error,
                    "dropping an undecodable message from another member"
                );
            }
        }
    }

    pub(crate) fn next_output(&mut self) -> Option<Output> {
        self.outbox
            .pop()
            .or_else(|| self.dns.poll_query().map(Output::Resolve))
    }

    /// Forwards a message that starts no call to another shard of this node.
    pub(crate) fn forward_sip(&mut self, shard: u16, sip: ForwardedSip) {
        self.stats.sip_in.uncount(label(&sip.bytes));
        let input = Input::ForwardedSip(Box::new(sip));
        self.outbox.push(forward(shard, input));
    }

    /// Forwards an out-of-dialog request, which may start a call, to another shard of this node.
    pub(crate) fn forward_out_of_dialog(&mut self, shard: u16, inbound: InboundRequest) {
        let may_start_call = inbound.request.method().may_begin();
        let sip = ForwardedSip {
            flow: inbound.flow,
            bytes: inbound.bytes,
            message: inbound.request,
            locator: None,
        };

        self.stats.sip_in.uncount(label(&sip.bytes));
        self.outbox.push(Output::Forward {
            shard,
            input: Input::ForwardedSip(Box::new(sip)),
            may_start_call,
        });
    }

    /// Routes a signal to a call's owner. Unlike `send_signal`, this takes a request ID for the
    /// response, and does not pass the signal to another shard of this node first.
    pub(crate) fn route_signal(&mut self, request_id: u64, key: CallId, body: Bytes, now: Instant) {
        let hint = FlowLost::read(&body).map(|lost| lost.hint);
        let message = self.signal_message(request_id, body);
        self.cluster.routing().route(key, hint, message, now);
    }

    /// Notifies a call's owner that a connection of this node was lost. `unsent` is the branch of a
    /// request that could not be sent on it.
    pub(crate) fn report_flow_lost(
        &mut self,
        call: Locator,
        flow: &Flow,
        unsent: Option<String>,
        tls_failure: Option<TlsFailure>,
        now: Instant,
    ) {
        if let Some(flow) = flow.id() {
            let lost = FlowLost {
                flow,
                hint: call.hint,
                unsaid: unsent,
                tls_failure,
            };
            self.send_signal(call.call, lost.body(), now);
        }
    }

    /// Sends a search for a peer's connection, or its result, to a member that can read it.
    pub(crate) fn send_peer_connection(&mut self, to: MemberId, message: wire::PeerConnection) {
        if to == self.node.me() {
            return self.distribute_peer_connection(message);
        }

        let info = self.node.view.member(to);
        if info.is_some_and(|info| !info.meta.version.starts_with("0.1.")) {
            let address = wire::Address {
                from_shard: self.node.shard,
                to_shard: 0,
            };
            let frame = Frame::PeerConnection(message);
            self.outbox.send_frame(to, address, &frame);
        }
    }

    /// Passes a search to every shard of this node, and a result to the shard of its call.
    fn distribute_peer_connection(&mut self, message: wire::PeerConnection) {
        let shards = match &message {
            wire::PeerConnection::Search(_) => 0..=self.node.shards - 1,
            wire::PeerConnection::Found { key, .. } => {
                let shard = shard_of(key.position, self.node.shards);
                shard..=shard
            }
        };

        let message = Arc::new(message);
        for shard in shards {
            let input = Input::PeerConnection(Arc::clone(&message));
            self.outbox.push(forward(shard, input));
        }
    }

    /// Sends a signal that expects no response, through the shard that is responsible for `key`.
    pub(crate) fn send_signal(&mut self, key: CallId, body: Bytes, now: Instant) {
        let Some(shard) = self.node.other_shard(key.position) else {
            return self.route_signal(NO_REPLY, key, body, now);
        };

        let input = Input::Control {
            id: NO_REPLY,
            request: ControlRequest::Signal { key, body },
        };
        self.outbox.push(forward(shard, input));
    }
}
