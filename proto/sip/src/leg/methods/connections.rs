//! Keeps a leg while its peer's connection is lost, and moves it to a new one (FLOWS.md).

use bytes::Bytes;

use crate::dialog::DialogState;
use crate::effect::EndCause;
use crate::leg::client_transaction::ClientTx;
use crate::leg::lifecycle::LegOrigin;
use crate::leg::{HangupOptions, Leg};
use crate::message::Message;
use crate::method::Method;
use callring_base::flow::{Flow, FlowId, Transport};
use callring_base::time::{Duration, Instant};

/// Whether a request waits on a connection that we have tried to open in place of a lost one.
fn waits_on_outbound(client: &ClientTx) -> bool {
    client.flow.is_ours() && client.may_resend() && !client.is_proceeding()
}

/// # Lost connections
impl Leg {
    /// Whether the peer's most recent connection is lost.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.flow_lost.is_lost()
    }

    /// Whether a BYE waits for the peer's next connection.
    #[must_use]
    pub fn has_waiting_bye(&self) -> bool {
        self.is_disconnected() && self.clients.has_open(&Method::Bye)
    }

    /// How long the peer's connection has been known to be lost; zero if it is not.
    #[must_use]
    pub fn disconnected_for(&self, now: Instant) -> Duration {
        let since = self.flow_lost.lost_since();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Records that a released message could not leave this member. A non-idempotent request may
    /// then be re-sent on the next connection.
    pub fn on_unsent(&mut self, bytes: &Bytes) {
        let matches = |one: &&ClientTx| one.is_non_idempotent() && one.request == *bytes;
        let client = self.clients.iter().find(matches);
        let branch = client.map(|one| one.key.branch.clone());
        self.clients.mark_undelivered(branch.as_deref());
    }

    /// Records that the member holding the peer's connection is reachable, so requests may be
    /// delivered again.
    pub fn on_flow_reachable(&mut self) {
        self.clients.clear_undelivered();
    }

    /// The inbound connections that this leg's dialog and pending requests use.
    #[must_use]
    pub fn connections(&self) -> Vec<Flow> {
        let clients = self.clients.iter().filter(|one| one.is_open());
        let all = clients.map(|client| &client.flow);
        let all = all.chain([&self.dialog.flow]);
        let theirs = |flow: &&Flow| flow.is_stream() && !flow.is_ours();
        all.filter(theirs).cloned().collect()
    }

    /// Whether an in-dialog request is being retransmitted over UDP directly to the peer.
    #[must_use]
    pub fn is_retransmitting_directly(&self) -> bool {
        let open = |one: &ClientTx| one.is_open() && one.is_sent() && !one.is_proceeding();
        !self.dialog.flow.is_stream()
            && !self.is_dialing()
            && self.is_direct()
            && self.clients.iter().any(open)
    }

    /// Handles a lost connection. The branch, if given, is that of a request that could not be
    /// delivered on it.
    pub fn on_flow_lost(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        if lost.is_ours() {
            return self.on_connect_failed(lost, undelivered, now);
        }
        self.clients.mark_undelivered(undelivered);
        let dial = self.clients.open_dial();
        if dial.is_some_and(|one| one.undelivered && !one.is_proceeding()) {
            return self.end_early_fork(EndCause::Rejected); // the callee was unreachable
        }
        if self.dialog.flow.id() != Some(lost) {
            // The peer has already reconnected.
            if self.dialog.flow.is_stream() {
                self.servers.replace_connection(lost, &self.dialog.flow);
            }
            return self.on_new_flow(Some(lost), now);
        }
        self.flow_lost.on_lost(now);
        self.flow_lost.set_presumed(false);
        self.resend_on_outbound(now); // the request was retransmitted on the lost flow
    }

    /// Like [`Leg::on_flow_lost`], for a connection whose member is gone and may yet return.
    #[doc(hidden)]
    pub fn presume_flow_lost(&mut self, lost: FlowId, now: Instant) {
        self.on_flow_lost(lost, None, now);
        if self.dialog.flow.id() == Some(lost) {
            self.flow_lost.set_presumed(true);
        }
    }

    /// Uses a connection again that was only presumed lost (FLOWS.md F2.3). If it has ended
    /// meanwhile, its member reports that at the next message.
    #[doc(hidden)]
    pub fn revoke_presumed_loss(&mut self, now: Instant) {
        if self.flow_lost.is_presumed() {
            let flow = self.dialog.flow.clone();
            self.servers.replace_flow(&flow, &flow); // those on a connection that we opened
            self.servers.retransmit_invite_responses(&mut self.out);
            self.move_to_flow(&flow, waits_on_outbound, now);
            self.flow_lost.on_recovered();
        }
    }

    /// Keeps the loss of a caller's connection from counting as a CANCEL at this time.
    #[doc(hidden)]
    pub fn extend_caller_wait(&mut self, now: Instant) {
        self.flow_lost.extend_wait(now);
    }

    /// Handles the failure of an outbound connection. An initial INVITE moves to the next target at
    /// once, even after ringing; without one it counts as rejected (RFC 3261 8.1.3.1). Other
    /// requests and ACKs fall back to the previous flow or are retransmitted.
    fn on_connect_failed(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        self.flow_lost.on_connect_failed(lost);
        if undelivered.is_some_and(|one| self.clients.fall_back_to_udp(one, now, &mut self.out)) {
            return;
        }
        let open = self.clients.open_dial();
        let open = open.filter(|one| Some(&*one.key.branch) == undelivered);
        if let Some(id) = open.map(|one| one.id) {
            if !self.dialler().is_some_and(|mut one| one.fail_over(id)) {
                self.end_early_fork(EndCause::Rejected);
            }
        } else if self.dialog.is_established()
            && !self.is_disconnected()
            && self.target_lookup.fall_back(&mut self.dialog, lost)
        {
            let current = self.dialog.flow.clone();
            self.clients
                .reroute_acks(|one| one.id() == Some(lost), &current, &mut self.out);
            self.move_to_flow(&current, |one| one.flow.id() == Some(lost), now);
            self.out.mark_changed();
        }
    }

    /// When to next try to find a flow to a disconnected peer. `None` if the attempts are exhausted
    /// or there is nothing left to send.
    #[must_use]
    pub fn next_reconnect_at(&self) -> Option<Instant> {
        let at = self.flow_lost.next_attempt()?;
        let pending = self.clients.iter().any(ClientTx::is_open) || !self.servers.are_complete();
        (self.ended().is_none() || pending).then_some(at)
    }

    /// The outbound connection that replaces the lost one, if any.
    #[must_use]
    pub fn replacement_flow(&self) -> Option<&Flow> {
        self.flow_lost.outbound()
    }

    /// Records the result of an attempt to find a flow, and re-sends pending requests on it.
    pub fn set_replacement_flow(&mut self, outbound: Option<Flow>, now: Instant) {
        self.flow_lost.on_attempt(outbound, now);
        self.resend_on_outbound(now);
    }

    /// The Via sent-by of the peer's latest request on the dialog's flow, while its transaction
    /// lives.
    #[must_use]
    pub fn peer_sent_by(&self) -> Option<&str> {
        self.servers.sent_by(&self.dialog.flow)
    }

    /// Sends responses over an outbound connection in place of the lost one (FLOWS.md F5.3). The
    /// latest response to a pending INVITE is repeated, which shows whether the peer is listening.
    pub fn respond_over(&mut self, flow: &Flow) {
        if self.flow_lost.set_response_flow(flow) {
            self.servers.replace_flow(&self.dialog.flow, flow);
            self.servers.retransmit_invite_responses(&mut self.out);
        }
    }

    fn resend_on_outbound(&mut self, now: Instant) {
        let lost = self.dialog.flow.id();
        if let Some(outbound) = self.replacement_flow().cloned() {
            self.move_to_flow(&outbound, |one| one.flow.id() == lost, now);
        }
        if let (Some(flow), Some(up)) = (self.flow_lost.response_flow(), self.lifecycle.up_mut()) {
            up.unacked.move_to_flow(flow, false, now);
        }
    }

    /// Moves pending requests to the peer's new connection.
    pub(in crate::leg) fn on_new_flow(&mut self, before: Option<FlowId>, now: Instant) {
        if before.is_none() || self.dialog.flow.id() == before {
            return;
        }
        let flow = self.dialog.flow.clone();
        let has_returned = self.is_disconnected() && flow.is_stream() && !flow.is_ours();
        if let Some(lost) = before.filter(|_| self.is_disconnected() && flow.is_stream()) {
            self.servers.replace_connection(lost, &flow);
            self.servers.replace_flow(&flow, &flow); // those on a connection that we opened
        }
        // Stay in the flow-lost state meanwhile, so that a request with unknown outcome does not
        // end the call.
        self.flow_lost.on_lost(now);
        let moves =
            |one: &ClientTx| one.flow.id() == before || has_returned && waits_on_outbound(one);
        self.move_to_flow(&flow, moves, now);
        self.flow_lost.on_recovered();
    }

    /// Replaces the peer's unusable connection with the one on which it has sent `message`.
    #[doc(hidden)]
    pub fn adopt_connection(&mut self, flow: &Flow, message: &Message, now: Instant) {
        if let Some(answered) = self.clients.pending_for(message) {
            answered.flow = flow.clone();
        }
        let before = std::mem::replace(&mut self.dialog.flow, flow.clone());
        self.out.mark_changed();
        self.flow_lost.on_lost(now);
        self.on_new_flow(before.id(), now);
    }

    /// Moves the leg to the flow on which the peer has re-registered.
    pub fn move_to_registered_flow(&mut self, flow: &Flow, now: Instant) {
        if self.dialog.flow == *flow {
            return;
        }
        // A ringing callee responds to the address in our Via (RFC 3261 18.2.2), which is probably
        // dead if the UA has switched to another.
        let same_address = self.dialog.flow.advertise == flow.advertise;
        if !flow.is_stream() && self.is_direct() {
            self.dialog.go_as_before(); // its Contact is stale
        }
        self.servers.replace_flow(&self.dialog.flow, flow);
        self.dialog.flow = flow.clone();
        self.out.mark_changed();
        let dial = self.clients.open_dial();
        if let Some((id, ringing)) = dial.map(|one| (one.id, one.is_proceeding())) {
            // A browser drops a ringing call together with its WebSocket.
            let forgets = matches!(flow.transport(), Transport::Ws | Transport::Wss);
            self.clients.set_flow(flow, |_| true);
            if forgets || !ringing || !same_address {
                // Any other UA gets a CANCEL first, or a redial would ring as a second call. The
                // INVITE may have arrived even without a response; if not, the CANCEL is harmless
                // because nothing overtakes it.
                let cancelled = self.is_cancelled();
                if !forgets {
                    self.hang_up_with(HangupOptions::elsewhere());
                }
                self.lose_dial(id, cancelled, !forgets);
            }
        } else {
            self.flow_lost.on_lost(now);
            self.move_to_flow(flow, |_| true, now);
        }
        self.flow_lost.on_recovered();
    }

    /// Adopts the connection on which the callee responded, in place of the lost one that carried
    /// the INVITE.
    pub fn adopt_response_flow(&mut self, flow: &Flow) {
        let current = &self.dialog.flow;
        let inbound = |one: &Flow| one.is_stream() && !one.is_ours();
        if inbound(current) && inbound(flow) && current.id() != flow.id() {
            self.clients.set_flow(flow, |_| true);
            self.move_acks(flow);
            self.dialog.flow = flow.clone();
            self.flow_lost.on_recovered();
            self.out.mark_changed();
        }
    }

    /// Repeats our recent ACKs on another connection. They may have been lost with the last one,
    /// and not every UA retransmits its 2xx on a connection.
    fn move_acks(&mut self, flow: &Flow) {
        let is_other = |one: &Flow| one.transport() == flow.transport() && one.id() != flow.id();
        self.clients.reroute_acks(is_other, flow, &mut self.out);
    }

    /// Moves our ACKs, our unacknowledged 2xx and the matching pending requests to `flow`.
    fn move_to_flow(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool, now: Instant) {
        self.move_acks(flow);
        let ringing = self.is_waiting_caller() || self.servers.queued_success().is_some();
        if let Some(up) = self.lifecycle.up_mut() {
            up.unacked.move_to_flow(flow, ringing, now);
        }
        let out = &mut self.out;
        for id in self.clients.move_to_flow(flow, predicate, now, out) {
            self.on_request_done(id, None, now);
        }
    }

    pub(in crate::leg) fn caller_deadline(&self) -> Option<Instant> {
        let until = self.lifecycle.up().and(self.flow_lost.caller_deadline());
        until.filter(|_| self.is_waiting_caller())
    }

    fn is_waiting_caller(&self) -> bool {
        self.dialog.stage == DialogState::Early && matches!(self.origin, LegOrigin::Incoming)
    }
}
