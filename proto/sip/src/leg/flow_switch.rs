//! Moves a leg's transactions from a lost connection to another flow (FLOWS.md F2.3, F5).
//!
//! A connection is *inbound* if the peer opened it, and *outbound* if we did (`is_ours`). While an
//! inbound connection is lost, an outbound one may stand in for it. When the peer reconnects, the
//! pending requests, the responses, our ACKs and our unacknowledged 2xx all move to the new
//! connection.
//!
//! A request that may have been delivered, and must not be executed twice, cannot move. The methods
//! terminate such requests and return their IDs, and the leg completes them as timed out.

use callring_base::flow::{Flow, FlowId};
use callring_base::time::Instant;

use super::await_ack::AckWait;
use super::client_transaction::ClientTx;
use super::client_transactions::ClientTransactions;
use super::flow_lost::FlowRecovery;
use super::outbox::Outbox;
use super::server_transactions::ServerTransactions;
use crate::dialog::Dialog;
use crate::effect::ClientRequestId;

/// Borrows the fields of a leg that are needed to change its flow.
pub(super) struct FlowSwitcher<'a> {
    pub(super) dialog: &'a mut Dialog,
    pub(super) servers: &'a mut ServerTransactions,
    pub(super) clients: &'a mut ClientTransactions,
    pub(super) recovery: &'a mut FlowRecovery,
    /// Our unacknowledged 2xx. `None` once the leg has ended.
    pub(super) unacked: Option<&'a mut AckWait>,
    /// Whether the peer is a caller whose INVITE has no final response yet.
    pub(super) is_waiting_caller: bool,
    pub(super) out: &'a mut Outbox,
}

impl FlowSwitcher<'_> {
    /// Moves the transactions to the dialog's flow, on which the peer has replaced the connection
    /// `previous`.
    pub(super) fn follow_peer(&mut self, previous: FlowId, now: Instant) -> Vec<ClientRequestId> {
        let flow = self.dialog.flow.clone();
        let has_reconnected = self.recovery.is_lost() && is_inbound(&flow);
        if self.recovery.is_lost() && flow.is_stream() {
            self.servers.replace_connection(previous, &flow);
            self.servers.return_to_inbound(&flow);
        }

        // Mark the connection as lost until the leg has completed the terminated requests. They
        // count as timed out, and a timeout would otherwise end the call.
        self.recovery.on_lost(now);
        let moves = |client: &ClientTx| {
            client.flow.id() == Some(previous) || (has_reconnected && waits_on_outbound(client))
        };
        self.move_to_flow(&flow, moves, now)
    }

    /// Moves the transactions back to the dialog's connection, which counted as lost only because
    /// the cluster member that holds it seemed to have failed.
    pub(super) fn return_to_connection(&mut self, now: Instant) -> Vec<ClientRequestId> {
        let flow = self.dialog.flow.clone();
        self.servers.return_to_inbound(&flow);
        self.servers.retransmit_invite_responses(self.out);

        self.move_to_flow(&flow, waits_on_outbound, now)
    }

    /// Moves requests and ACKs from an outbound connection that has `failed` to the dialog's flow.
    pub(super) fn fall_back(&mut self, failed: FlowId, now: Instant) -> Vec<ClientRequestId> {
        let current = self.dialog.flow.clone();
        let has_failed = |flow: &Flow| flow.id() == Some(failed);

        self.clients.reroute_acks(has_failed, &current, self.out);
        self.out.mark_changed();
        self.move_to_flow(&current, |client| has_failed(&client.flow), now)
    }

    /// Moves requests from the lost connection to the outbound one that replaces it, if any.
    pub(super) fn move_to_outbound(&mut self, now: Instant) -> Vec<ClientRequestId> {
        let Some(outbound) = self.recovery.outbound().cloned() else {
            return Vec::new();
        };

        let lost = self.dialog.flow.id();
        self.move_to_flow(&outbound, |client| client.flow.id() == lost, now)
    }

    /// Moves all pending requests to `flow`. Like [`Self::follow_peer`], it marks the connection as
    /// lost, so that a terminated request does not end the call.
    pub(super) fn move_all(&mut self, flow: &Flow, now: Instant) -> Vec<ClientRequestId> {
        self.recovery.on_lost(now);
        self.move_to_flow(flow, |_| true, now)
    }

    /// Sends responses over an outbound connection in place of the lost one (FLOWS.md F5.3).
    pub(super) fn respond_over(&mut self, flow: &Flow) {
        if self.recovery.set_response_flow(flow) {
            self.servers.replace_flow(&self.dialog.flow, flow);
            self.servers.retransmit_invite_responses(self.out);
            // The transaction does not keep a 2xx, whose next retransmission may be T2 away.
            if let Some(success) = self.unacked.as_deref().and_then(AckWait::response) {
                self.out.send(flow.clone(), success.clone());
            }
        }
    }

    /// Moves the dialog and our responses to the flow on which the peer has re-registered.
    /// `is_direct` is true if there is no proxy in between.
    pub(super) fn adopt_registered_flow(&mut self, flow: &Flow, is_direct: bool) {
        if !flow.is_stream() && is_direct {
            self.dialog.keep_flow(); // use the flow, because the peer's Contact is stale
        }

        self.servers.replace_flow(&self.dialog.flow, flow);
        self.dialog.flow = flow.clone();
        self.out.mark_changed();
    }

    /// Replaces the callee's connection with the one on which it has responded, if they differ.
    pub(super) fn adopt_response_flow(&mut self, flow: &Flow) {
        let current = &self.dialog.flow;
        if !is_inbound(current) || !is_inbound(flow) || current.id() == flow.id() {
            return;
        }

        self.clients.set_flow(flow, |_| true);
        self.move_acks(flow);
        self.dialog.flow = flow.clone();
        self.recovery.on_recovered();
        self.out.mark_changed();
    }

    /// Repeats our recent ACKs on another connection. They may have been lost with the previous
    /// connection, and not every UA retransmits its 2xx on a connection.
    fn move_acks(&mut self, flow: &Flow) {
        let is_replaced = |previous: &Flow| {
            previous.transport() == flow.transport() && previous.id() != flow.id()
        };
        self.clients.reroute_acks(is_replaced, flow, self.out);
    }

    /// Moves our ACKs, our unacknowledged 2xx and the matching pending requests to `flow`.
    fn move_to_flow(
        &mut self,
        flow: &Flow,
        predicate: impl Fn(&ClientTx) -> bool,
        now: Instant,
    ) -> Vec<ClientRequestId> {
        self.move_acks(flow);

        if let Some(unacked) = &mut self.unacked {
            unacked.move_to_flow(flow, now);
            let awaits_2xx = self.is_waiting_caller || self.servers.queued_success().is_some();
            if awaits_2xx && is_inbound(flow) {
                unacked.on_caller_reconnected();
            }
        }

        self.clients.move_to_flow(flow, predicate, now, self.out)
    }
}

/// Whether `flow` is a connection that the peer has opened.
pub(super) fn is_inbound(flow: &Flow) -> bool {
    flow.is_stream() && !flow.is_ours()
}

/// Whether a request waits on a connection that we have tried to open in place of a lost one.
fn waits_on_outbound(client: &ClientTx) -> bool {
    client.flow.is_ours() && client.may_resend() && !client.is_proceeding()
}
