//! Dispatches control requests. Some are completed at once, and others later.
//!
//! Statistics and listings wait for a scan that runs in batches. Signals (messages to a call from
//! outside SIP) and originate requests wait for the call's owner or for replication. Every response
//! carries the `id` of its request.

use bytes::Bytes;
use callring_app::{Signal, agent};
use callring_base::error::{SignalError, SignalRejection};
use callring_base::ids::{CallId, NodeId};
use callring_base::time::Instant;
use callring_cluster::wire::RelayPayload;
use callring_sip::method::Method;

use super::Shard;
use crate::io::{ControlRequest, ControlResponse, Coverage};
use crate::shard::common::{GatedOutput, Trigger, key_of_user, position_key};
use crate::shard::context::NO_REPLY;
use crate::shard::inspect::{self, Components, Inspector, ScanResult};
use crate::shard::pending_requests::PendingOp;
use crate::shard::{originate, queues};

/// Returns whether a signal body is reserved for the cluster's own use, and must not be accepted
/// from outside. Some prefixes are allowed if `id` is `NO_REPLY`, because other shards of this node
/// forward their signals that way.
fn is_internal(id: u64, body: &[u8]) -> bool {
    body.starts_with(RelayPayload::ORIGINATE)
        || body.starts_with(RelayPayload::SUPERSEDED)
        || body.starts_with(agent::ORDER_PREFIX)
        || (id != NO_REPLY
            && [RelayPayload::SHARED, RelayPayload::CREATE]
                .iter()
                .any(|prefix| body.starts_with(prefix)))
}

impl Shard {
    /// Handles a control request.
    pub(super) fn on_control_request(&mut self, id: u64, request: ControlRequest, now: Instant) {
        let response = match request {
            ControlRequest::Summary => {
                self.scans.queue_totals(id);
                return self.advance_scans(now);
            }
            ControlRequest::Calls(filter) => {
                let position = filter.call_id.as_ref().map(|id| self.cx.ids.keyed_hash(id));
                self.scans.queue_call_listing(id, *filter, position, now);
                return self.advance_scans(now);
            }
            ControlRequest::Users(filter) => {
                // A user's record can be found directly from its address. That does not work for a
                // subscription or for a user who is registered at a PBX, whose keys depend on more.
                let is_direct =
                    !filter.subscriptions && self.cx.apps.proxying(&Method::Register).is_none();
                let position = match &filter.user {
                    Some(user) if is_direct && user.contains('@') => {
                        Some(key_of_user(&self.cx.ids.sealer, user).position)
                    }
                    _ => None,
                };

                self.scans.queue_user_listing(id, *filter, position, now);
                return self.advance_scans(now);
            }
            ControlRequest::Sources(max) => {
                let calls = |net| self.calls.of_source(net);
                ControlResponse::Sources(self.cx.admission_state.list(max, calls, now))
            }
            ControlRequest::Ban { net, seconds } => {
                ControlResponse::Banned(self.cx.admission().apply_operator_ban(net, seconds, now))
            }
            ControlRequest::Coverage(nodes) => ControlResponse::Coverage(self.coverage(nodes, now)),
            ControlRequest::HasWaitingCaller => {
                ControlResponse::HasWaitingCaller(self.connections.has_waiting_caller(&self.cx))
            }
            ControlRequest::Outage(node) => {
                // A shard without records sends no heartbeats, and would not notice a failure.
                let cluster = &mut self.cx.cluster;
                cluster.connectivity_mut().ping(node, position_key(0), now);
                ControlResponse::Outage(cluster.connectivity().outage(node, now))
            }
            ControlRequest::Call(key) => {
                let cx = &self.cx;
                let calls = &self.calls;
                let inspector = Inspector { cx, calls };
                ControlResponse::Call(inspector.detail(key, now).map(Box::new))
            }
            ControlRequest::AppStates { app, keys } => {
                let cx = &self.cx;
                let calls = &self.calls;
                ControlResponse::AppStates(Inspector { cx, calls }.app_states(&app, keys))
            }
            ControlRequest::Ping => ControlResponse::Pong,
            ControlRequest::Queues(request) => {
                return queues::on_request(&mut self.cx, id, request, now);
            }
            ControlRequest::OriginateOnce { key, app, order } => {
                match originate::encode_request(&mut self.cx, app, order) {
                    Ok(body) => {
                        self.control_requests
                            .wait_for(id, PendingOp::OriginateOnce(key), now);
                        return self.cx.route_signal(id, key, body, now);
                    }
                    Err(error) => ControlResponse::OriginatedOnce(Err(error)),
                }
            }
            ControlRequest::Signal { key, body } => {
                let trunks = &mut self.duties.trunks;
                match trunks.on_signal(&mut self.cx, key, &body, now) {
                    Some(result) => ControlResponse::Signal(result),
                    None => match self.route_external_signal(id, key, body, now) {
                        Ok(()) => return,
                        error => ControlResponse::Signal(error),
                    },
                }
            }
            ControlRequest::Originate { order } => {
                match originate::create(&mut self.cx, &self.calls, &order, now) {
                    Ok((key, call)) => {
                        self.control_requests
                            .wait_for(id, PendingOp::Originate, now);
                        self.calls().start(key, call, None, now);
                        // The response is held for the same replication as the INVITE.
                        let response = GatedOutput::Originated(id);
                        response.pass_or_hold(&mut self.cx.cluster, key, Trigger::Input, now);
                        return;
                    }
                    Err(error) => ControlResponse::Originated(Err(error)),
                }
            }
        };

        self.cx.outbox.answer(id, response);
    }

    /// Reports which of `nodes` this shard cannot reach, and what it knows of a partition.
    fn coverage(&mut self, mut nodes: Vec<NodeId>, now: Instant) -> Coverage {
        // A shard without records sends no heartbeats, and would not notice a failure.
        let cluster = &mut self.cx.cluster;
        let key = position_key(0);
        for node in &nodes {
            cluster.connectivity_mut().ping(*node, key, now);
        }

        nodes.retain(|node| cluster.connectivity().reachable(*node, Some(key)).is_none());
        Coverage {
            failed: nodes,
            separated: cluster.connectivity().separated_members(),
            yielded_ms: cluster.records().yielded_ms(now),
        }
    }

    /// Routes a signal from outside to its call, and waits for the outcome unless `id` is
    /// `NO_REPLY`.
    fn route_external_signal(
        &mut self,
        id: u64,
        key: CallId,
        mut body: Bytes,
        now: Instant,
    ) -> Result<(), SignalError> {
        // This prefix requests that the signal fail if this member may be cut off from the
        // majority.
        if let Some(rest) = body.strip_prefix(Signal::WITH_MAJORITY) {
            if !self.cx.cluster.connectivity_mut().may_act(key, now) {
                return Err(SignalError::NoOwner);
            }
            body = body.slice_ref(rest);
        }

        if is_internal(id, &body) {
            return Err(SignalError::Refused(SignalRejection::Forbidden));
        }

        if id != NO_REPLY {
            self.control_requests
                .wait_for(id, PendingOp::Signal(key), now);
        }
        self.cx.route_signal(id, key, body, now);
        Ok(())
    }

    /// Advances the running scans, and responds to those that have finished.
    pub(super) fn advance_scans(&mut self, now: Instant) {
        for found in self.scans.advance(&mut self.cx, &self.calls, now) {
            match found {
                ScanResult::Totals(requesters, totals) => {
                    let components = Components {
                        calls: &self.calls,
                        cdrs: &self.cdrs,
                        duties: &self.duties,
                        connections_left: self.connections.remaining(),
                        subscriptions: self.subscriptions.len(),
                        missing_registrations: self.registrar.spares.missing(&self.cx.peers),
                    };
                    let summary = inspect::summary(&self.cx, components, &totals, now);

                    for id in requesters {
                        let response = ControlResponse::Summary(Box::new(summary.clone()));
                        self.cx.outbox.answer(id, response);
                    }
                }
                ScanResult::Listing(id, response) => self.cx.outbox.answer(id, response),
            }
        }
    }
}
