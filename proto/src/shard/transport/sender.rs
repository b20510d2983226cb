//! Sends SIP messages that need no call: through a local socket or another member, statelessly or
//! in a client transaction of their own.
//!
//! It also clears half-open connections. A UA whose connection was on a failed host gets no
//! notification and would wait for minutes. The member that now has the address resets that
//! connection (FLOWS.md F4.1). Connections that a UA has abandoned are closed too (F3.2).

use bytes::Bytes;
use callring_app::internal_dialog::{is_internal, joins_call};
use callring_app::{Apps, PeerTable};
use callring_base::flow::{Flow, Transport};
use callring_base::ids::{CallId, NodeId};
use callring_base::time::Instant;
use callring_cluster::view::MemberInfo;
use callring_cluster::wire;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::orphan_2xx::{late_ack, late_cancel};
use callring_sip::registrar::Binding;
use callring_sip::transaction::client_non_invite::ClientNonInvite;
use callring_sip::transaction::{Action, RELIABLE};

use super::external_media;
use super::layer::TransportLayer;
use super::select_flow::FlowSelector;
use super::stateless_response::{build_stateless, retry_after};
use crate::io::Output;
use crate::shard::allow::without_refer;
use crate::shard::common::{
    GatedCluster, Identifiers, LocalNode, Outbox, ShardStats, label, position_key,
};

/// No further header fields.
pub(crate) const NO_FIELDS: &[(&str, &str)] = &[];

/// Borrows the shard state that is needed to send SIP messages.
pub(crate) struct Sender<'a> {
    pub(crate) transport: &'a TransportLayer,
    pub(crate) node: &'a LocalNode,
    pub(crate) cluster: &'a mut GatedCluster,
    pub(crate) peers: &'a PeerTable,
    pub(crate) apps: &'a Apps,
    pub(crate) ids: &'a mut Identifiers,
    pub(crate) stats: &'a mut ShardStats,
    pub(crate) outbox: &'a mut Outbox,
}

impl Sender<'_> {
    fn flows(&self, key: Option<CallId>) -> FlowSelector<'_> {
        FlowSelector {
            key,
            transport: self.transport,
            node: self.node,
            cluster: self.cluster,
            peers: self.peers,
            apps: self.apps,
            ids: self.ids,
        }
    }

    /// Sends a SIP message from our own socket, or through the member that has the flow. If that
    /// member is dead, uses a live one with the same address, since a virtual address may have
    /// moved. A message for a lost inbound connection is dropped. A request from a virtual IP
    /// leaves through its holder.
    pub(crate) fn send_sip(&mut self, key: Option<CallId>, flow: Flow, mut bytes: Bytes) {
        if self.apps.hides_refer(|| self.peers.source_of(&flow)) {
            bytes = without_refer(&bytes);
        }
        if !self.apps.pbx_rules().is_empty() && !is_internal(&flow) {
            bytes = external_media::rewrite(self.apps, flow.remote.ip(), &bytes).unwrap_or(bytes);
        }
        self.stats.sip_out.count(label(&bytes));

        let me = self.node.view.me.node;
        let flows = self.flows(key);
        let Some(flow) = flows.virtual_ip().through_holder(flow, &bytes) else {
            return self.stats.rejected.count("no_way_out");
        };
        let out_flow = if flows.is_reachable(flow.ingress) {
            Some(flow)
        } else if flow.is_ours() {
            flows.equivalent_connection(&flow)
        } else if flow.is_stream() {
            return self.stats.rejected.count("flow_lost");
        } else {
            flows.flow_with_same_address(&flow)
        };
        let Some(flow) = out_flow else {
            return self.stats.rejected.count("no_way_out");
        };

        match self.cluster.connectivity().reachable(flow.ingress, key) {
            Some(member) if flow.ingress != me => {
                let egress = wire::Egress { flow, bytes };
                self.cluster.routing().send_egress(member, key, egress);
            }
            _ => self.outbox.push(Output::Sip { flow, bytes }),
        }
    }

    // ---- client transactions that belong to no leg ----

    /// Sends a request other than INVITE, and returns its transaction.
    pub(crate) fn start_request(
        &mut self,
        key: Option<CallId>,
        flow: &Flow,
        request: Bytes,
        now: Instant,
    ) -> ClientNonInvite {
        let mut actions = Vec::new();
        let transaction = ClientNonInvite::new(RELIABLE, request, now, &mut actions);
        self.send_actions(key, flow, actions);
        transaction
    }

    /// Runs a transaction's timers, and retransmits its request if that is due.
    pub(crate) fn retransmit(
        &mut self,
        key: Option<CallId>,
        flow: &Flow,
        transaction: &mut ClientNonInvite,
        now: Instant,
    ) {
        let mut actions = Vec::new();
        transaction.on_timeout(now, &mut actions);
        self.send_actions(key, flow, actions);
    }

    fn send_actions(&mut self, key: Option<CallId>, flow: &Flow, actions: Vec<Action>) {
        for action in actions {
            if let Action::Send(bytes) = action {
                self.send_sip(key, flow.clone(), bytes);
            }
        }
    }

    // ---- stateless responses ----

    /// Responds without keeping state. The To tag is derived from the request (RFC 3261 8.2.7).
    pub(crate) fn respond(&mut self, request: &Message, flow: &Flow, status: u16) {
        self.respond_with(request, flow, status, None, NO_FIELDS);
    }

    /// Like [`Sender::respond`], with a reason phrase and further header fields.
    pub(crate) fn respond_with(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        reason: Option<&str>,
        fields: &[(&str, impl AsRef<str>)],
    ) {
        if *request.method() == Method::Ack {
            return;
        }

        // Another member may have received the request and forwarded it here. The key directs the
        // response to that member's shard for the Call-ID, which is waiting for it.
        let position = self.ids.keyed_hash(request.call_id());
        let key = position_key(position);
        let built = build_stateless(&self.ids.sealer, request, flow, status, reason, fields);
        if let Some((flow, bytes)) = built {
            self.send_sip(Some(key), flow, bytes);
        }
    }

    /// Responds with 503 and Retry-After (RFC 3261 21.5.4).
    pub(crate) fn respond_unavailable(&mut self, request: &Message, flow: &Flow) {
        let retry = [("Retry-After", retry_after(request))];
        self.respond_with(request, flow, 503, None, &retry);
    }

    /// Responds to a message for a recently ended call of which only the key remains.
    pub(crate) fn respond_for_ended_call(&mut self, message: &Message, flow: &Flow) {
        if !message.is_request() {
            // The UA's BYE has crossed our re-INVITE, whose response still needs an ACK.
            if let Some(ack) = late_ack(message) {
                self.send_sip(None, flow.clone(), ack);
            }
            return;
        }

        match message.method() {
            Method::Ack => {}
            // RFC 3261 9.2: the request existed and already has its final response.
            Method::Bye | Method::Cancel => self.respond(message, flow, 200),
            _ if message.to_tag().is_none() && !joins_call(message, flow) => {} // RFC 6026 7.1
            _ if self.cluster.connectivity().is_in_grace_period() => {} // the UA will retransmit
            _ => self.respond(message, flow, 481),
        }
    }

    /// Handles a response to an INVITE that was pending when its call ended: cancels a ringing UA,
    /// or acknowledges a failure response.
    pub(crate) fn on_late_response(&mut self, key: CallId, flow: &Flow, response: &Message) {
        let request = late_ack(response).or_else(|| late_cancel(response));
        if let Some(bytes) = request {
            self.send_sip(Some(key), flow.clone(), bytes);
        }
    }

    // ---- half-open connections ----

    /// Requests a reset of a lost connection. Only the host that now has the connection's local
    /// address can send the reset. It is not known here which one that is, so all members that
    /// advertise the address get the request.
    pub(crate) fn reset_if_lost(&mut self, flow: &Flow, key: CallId) {
        // Any other close has already reached the UA.
        if self.node.is_connection_lost(flow) {
            self.request_reset(flow, Some(key));
        }
    }

    /// Requests the reset whether or not the connection's member is alive.
    pub(crate) fn request_reset(&mut self, flow: &Flow, key: Option<CallId>) {
        // Behind a proxy, the remote end is not the UA.
        if flow
            .connection
            .as_ref()
            .is_none_or(|connection| connection.proxied)
        {
            return;
        }

        for member in self.members_advertising(flow.transport(), &flow.advertise) {
            self.report_dead_flow(member, flow.clone(), key);
        }
    }

    fn members_advertising(&self, transport: Transport, advertise: &str) -> Vec<NodeId> {
        let url = format!("{}://{advertise}", transport.uri_name());
        let has_url =
            |info: &&MemberInfo| info.meta.sip.iter().any(|advertised| **advertised == *url);
        self.node
            .view
            .live()
            .filter(has_url)
            .map(|info| info.id.node)
            .collect()
    }

    /// Handles a listener's address moving to this host: the member that had it before has lost its
    /// UAs (FLOWS.md F4.6).
    pub(crate) fn on_address_arrived(&mut self, listener: u16, now: Instant) {
        let Some(listener) = self.transport.listener(listener) else {
            return;
        };

        for member in self.members_advertising(listener.transport, &listener.advertise) {
            // Every shard gets this input, but only one notifies the other members.
            match self.node.shard {
                0 => self.cluster.on_address_taken(member, now),
                _ => self.cluster.on_failure_hint(member, now),
            }
        }
    }

    /// Notifies a member that one end of a connection has gone.
    fn report_dead_flow(&mut self, node: NodeId, flow: Flow, key: Option<CallId>) {
        if node == self.node.view.me.node {
            self.on_dead_flow(flow);
        } else if let Some(member) = self.cluster.connectivity().reachable(node, key) {
            let bytes = Bytes::new();
            let egress = wire::Egress { flow, bytes };
            self.cluster.routing().send_egress(member, key, egress);
        }
    }

    /// Handles the report of a half-open connection. If the connection is on this node, the UA's
    /// end has gone, and an empty message notifies the connection's shard. Otherwise our end has
    /// gone, and the UA is sent a reset. `Output::ResetConnection` makes the runtime send the TCP
    /// segments that cause it (FLOWS.md F4.1).
    pub(crate) fn on_dead_flow(&mut self, flow: Flow) {
        let bytes = Bytes::new();
        self.outbox.push(match self.node.connection_shard(&flow) {
            Some(_) => Output::Sip { flow, bytes },
            None => Output::ResetConnection(flow),
        });
    }

    /// Closes the connection that a UA has left, given its user's bindings `before` and `after` a
    /// REGISTER. It could look alive for a minute, and messages sent on it would be lost.
    pub(crate) fn close_abandoned(
        &mut self,
        before: Vec<Binding>,
        after: &[Binding],
        key: CallId,
        now: Instant,
    ) {
        let is_direct = |binding: &Binding| binding.is_there && binding.routes.is_empty();
        let mut flows: Vec<Flow> = before
            .into_iter()
            .filter(is_direct)
            .map(|binding| binding.flow)
            .collect();
        flows.dedup();

        for flow in flows {
            let is_abandoned = after.iter().any(|binding| binding.came_by(&flow))
                && after.iter().all(|binding| binding.flow != flow);
            if is_abandoned
                && flow.is_stream()
                && !flow.is_ours()
                && !self.node.is_connection_lost(&flow)
            {
                self.cluster.on_failure_hint(flow.ingress, now);
                self.report_dead_flow(flow.ingress, flow, Some(key));
            }
        }
    }
}
