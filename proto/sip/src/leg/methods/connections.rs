//! Keeps a leg while its peer's connection is lost, and moves it to a new one (FLOWS.md).
//!
//! A connection can end without the call ending, as when the cluster member that holds it fails.
//! The shard reports the loss, and the leg's requests then wait for one of three replacements: the
//! peer sends a message on a new connection, it registers again, or we open an outbound connection
//! to it.
//!
//! A loss is only *presumed* if the member that holds the connection was declared down, or is
//! silent and has lost the virtual IP. The connection is used again if that member returns.

use callring_base::flow::{Flow, FlowId, Transport};
use callring_base::time::Instant;

use crate::dialog::DialogState;
use crate::effect::EndCause;
use crate::leg::client_transaction::ClientTx;
use crate::leg::flow_switch::{FlowSwitcher, is_inbound};
use crate::leg::methods::initial_invite::LostInvite;
use crate::leg::{HangupOptions, Leg};
use crate::message::Message;

/// # Lost connections
impl Leg {
    /// Whether the peer's most recent connection is lost.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.recovery.is_lost()
    }

    /// Whether a BYE waits for the peer's next connection.
    #[must_use]
    pub fn has_waiting_bye(&self) -> bool {
        self.is_disconnected() && self.clients.has_open_bye()
    }

    /// Whether an in-dialog request is being retransmitted over UDP directly to the peer.
    #[must_use]
    pub fn is_retransmitting_directly(&self) -> bool {
        !self.dialog.flow.is_stream()
            && !self.is_dialing()
            && self.is_direct()
            && self.clients.iter().any(ClientTx::is_retransmitting)
    }

    /// Handles a lost connection. The branch, if given, is that of a request that could not be
    /// delivered on it.
    pub fn on_flow_lost(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        // `is_ours` means that we opened this connection, so there is no peer that would reconnect.
        if lost.is_ours() {
            return self.on_connect_failed(lost, undelivered, now);
        }

        self.clients.mark_undelivered(undelivered);
        // An initial INVITE that never reached the callee fails at once.
        let invite = self.clients.unanswered_initial_invite();
        if invite.is_some_and(ClientTx::is_unreachable) {
            return self.end_early_fork(EndCause::Rejected);
        }

        if self.dialog.flow.id() != Some(lost) {
            // The peer has already reconnected.
            if self.dialog.flow.is_stream() {
                self.servers.replace_connection(lost, &self.dialog.flow);
            }
            return self.on_new_flow(Some(lost), now);
        }

        self.recovery.on_lost(now);
        self.recovery.set_presumed(false);
        if self.is_waiting_caller() {
            self.recovery.set_before_answer();
        }
        self.resend_on_outbound(now); // the request was retransmitted on the lost flow
    }

    /// Like [`Leg::on_flow_lost`], for each inbound connection of the dialog or of a pending
    /// request whose member is gone and may yet return.
    pub fn presume_flows_lost(&mut self, is_member_gone: impl Fn(&Flow) -> bool, now: Instant) {
        let flows = self.clients.open_flows().chain([&self.dialog.flow]);
        let lost_flows: Vec<FlowId> = flows
            .filter(|flow| is_inbound(flow) && is_member_gone(flow))
            .filter_map(Flow::id)
            .collect();

        for lost in lost_flows {
            self.on_flow_lost(lost, None, now);
            if self.dialog.flow.id() == Some(lost) {
                self.recovery.set_presumed(true);
            }
        }
    }

    /// Uses a connection again that was only presumed lost (FLOWS.md F2.3). If it has ended
    /// meanwhile, its member reports that at the next message.
    #[doc(hidden)]
    pub fn revoke_presumed_loss(&mut self, now: Instant) {
        if self.recovery.is_presumed() {
            let terminated = self.flow_switcher().return_to_connection(now);
            self.time_out_requests(terminated, now);
            self.recovery.on_recovered();
        }
    }

    /// Handles the failure of an outbound connection. An initial INVITE moves to the next target at
    /// once, even after ringing; without one it counts as rejected (RFC 3261 8.1.3.1). Other
    /// requests and ACKs fall back to the previous flow or are retransmitted.
    fn on_connect_failed(&mut self, lost: FlowId, undelivered: Option<&str>, now: Instant) {
        self.recovery.on_connect_failed(lost);
        if let Some(branch) = undelivered
            && self.clients.fall_back_to_udp(branch, now, &mut self.out)
        {
            return;
        }

        if let Some(invite) = self.clients.unanswered_initial_invite()
            && Some(&*invite.key.branch) == undelivered
        {
            let id = invite.id;
            let has_next_target = self
                .dialler()
                .is_some_and(|mut dialler| dialler.fail_over(id));
            if !has_next_target {
                self.end_early_fork(EndCause::Rejected);
            }
            return;
        }

        if !self.dialog.is_established() || self.is_disconnected() {
            return;
        }

        let has_fallback = self.target_lookup.fall_back(&mut self.dialog, lost);
        if has_fallback {
            let terminated = self.flow_switcher().fall_back(lost, now);
            self.time_out_requests(terminated, now);
        }
    }

    /// When to next try to find a flow to a disconnected peer. `None` if the attempts are exhausted
    /// or there is nothing left to send.
    #[must_use]
    pub fn next_reconnect_at(&self) -> Option<Instant> {
        let at = self.recovery.next_attempt()?;
        let pending = self.clients.iter().any(ClientTx::is_open) || !self.servers.are_complete();
        (!self.lifecycle.is_ended() || pending).then_some(at)
    }

    /// Records the result of an attempt to find a flow, and re-sends pending requests on it.
    pub fn set_replacement_flow(&mut self, outbound: Option<Flow>, now: Instant) {
        self.recovery.on_attempt(outbound, now);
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
        self.flow_switcher().respond_over(flow);
    }

    /// Moves pending requests and our unacknowledged 2xx to the outbound connections that replace
    /// the lost one.
    fn resend_on_outbound(&mut self, now: Instant) {
        let terminated = self.flow_switcher().move_to_outbound(now);
        self.time_out_requests(terminated, now);

        if let Some(flow) = self.recovery.response_flow()
            && let Some(up) = self.lifecycle.up_mut()
        {
            up.unacked.move_to_flow(flow, now);
        }
    }

    /// Moves pending requests to the dialog's flow, if that is no longer the connection `previous`.
    pub(in crate::leg) fn on_new_flow(&mut self, previous: Option<FlowId>, now: Instant) {
        if let Some(previous) = previous
            && self.dialog.flow.id() != Some(previous)
        {
            let terminated = self.flow_switcher().follow_peer(previous, now);
            self.time_out_requests(terminated, now);
            self.recovery.on_recovered();
        }
    }

    /// Replaces the peer's unusable connection with `flow`, on which the peer has sent `message`.
    /// Pending requests move to it as after a reconnect.
    #[doc(hidden)]
    pub fn adopt_connection(&mut self, flow: &Flow, message: &Message, now: Instant) {
        if let Some(client) = self.clients.pending_for(message) {
            client.flow = flow.clone();
        }
        self.replace_inbound_connection(flow, now);
    }

    /// Replaces the peer's lost connection with one that it has opened for another request
    /// (FLOWS.md F5.5), and repeats the latest response to a pending INVITE there.
    #[doc(hidden)]
    pub fn move_to_peer_connection(&mut self, flow: &Flow, now: Instant) {
        self.replace_inbound_connection(flow, now);
        self.servers.retransmit_invite_responses(&mut self.out);
    }

    fn replace_inbound_connection(&mut self, flow: &Flow, now: Instant) {
        // Treat the previous connection as lost, so that its transactions move as on a reconnect.
        let previous = std::mem::replace(&mut self.dialog.flow, flow.clone());
        self.out.mark_changed();
        self.recovery.on_lost(now);
        self.on_new_flow(previous.id(), now);
    }

    /// Moves the leg from its outbound connection, which is lost, to the one that replaces it
    /// (FLOWS.md F6.9). The initial INVITE and the recent ACKs are repeated on it.
    #[doc(hidden)]
    pub fn replace_outbound_connection(&mut self, flow: &Flow) {
        let lost = std::mem::replace(&mut self.dialog.flow, flow.clone());
        let is_lost = |flow: &Flow| flow.id() == lost.id();
        self.clients.set_flow(flow, |client| is_lost(&client.flow));
        self.clients.reroute_acks(is_lost, flow, &mut self.out);

        if let Some(invite) = self.clients.unanswered_initial_invite()
            && invite.is_sent()
            && !self.is_cancelled()
        {
            self.out.send(flow.clone(), invite.request.clone());
        }
        self.out.mark_changed();
    }

    /// Moves the leg to the flow on which the peer has re-registered.
    pub fn move_to_registered_flow(&mut self, flow: &Flow, now: Instant) {
        if self.dialog.flow == *flow {
            return;
        }

        // A ringing callee responds to the address in our Via (RFC 3261 18.2.2), which is probably
        // dead if the UA has now registered at a different address of ours.
        let same_address = self.dialog.flow.advertise == flow.advertise;
        let is_direct = self.is_direct();
        self.flow_switcher().adopt_registered_flow(flow, is_direct);

        if let Some(invite) = self.clients.unanswered_initial_invite() {
            let id = invite.id;
            let is_ringing = invite.is_proceeding();
            self.clients.set_flow(flow, |_| true);

            // A browser drops a ringing call together with its WebSocket.
            let is_browser = matches!(flow.transport(), Transport::Ws | Transport::Wss);
            let keeps_ringing = is_ringing && same_address && !is_browser;
            if !keeps_ringing {
                // The leg ends, so that the UA can be dialled again (FLOWS.md F5.4). A UA other
                // than a browser gets a CANCEL first, or the redial would ring as a second call. A
                // UA that has not responded yet gets the CANCEL too, since the INVITE may have
                // arrived.
                let lost = LostInvite {
                    was_cancelled: self.is_cancelled(),
                    send_cancel: !is_browser,
                };
                if lost.send_cancel {
                    self.hang_up_with(HangupOptions::elsewhere());
                }
                self.drop_lost_invite(id, lost);
            }
        } else {
            let terminated = self.flow_switcher().move_all(flow, now);
            self.time_out_requests(terminated, now);
        }

        self.recovery.on_recovered();
    }

    /// Adopts the connection on which the callee responded to our initial INVITE, in place of the
    /// lost one that carried the INVITE. Unlike `adopt_connection`, this re-sends only ACKs.
    pub(crate) fn adopt_response_flow(&mut self, flow: &Flow) {
        self.flow_switcher().adopt_response_flow(flow);
    }

    /// When a disconnected caller that has not been answered counts as having cancelled.
    pub(in crate::leg) fn caller_deadline(&self) -> Option<Instant> {
        if self.lifecycle.is_ended() || !self.is_waiting_caller() {
            return None;
        }
        self.recovery.caller_deadline()
    }

    /// Whether the peer is a caller whose INVITE has no final response yet.
    #[doc(hidden)]
    #[must_use]
    pub fn is_waiting_caller(&self) -> bool {
        self.dialog.stage == DialogState::Early && !self.is_outgoing() && !self.is_subscription()
    }

    fn flow_switcher(&mut self) -> FlowSwitcher<'_> {
        FlowSwitcher {
            is_waiting_caller: self.is_waiting_caller(),
            dialog: &mut self.dialog,
            servers: &mut self.servers,
            clients: &mut self.clients,
            recovery: &mut self.recovery,
            unacked: self.lifecycle.up_mut().map(|up| &mut up.unacked),
            out: &mut self.out,
        }
    }
}
