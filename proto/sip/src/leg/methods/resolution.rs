//! Resolves the next hop, and fails over to its next target (RFC 3263).
//!
//! The leg performs no DNS lookups. It reports which URI it needs, and the shard (the worker thread
//! that runs the call) supplies the result. This happens in three situations: before the initial
//! INVITE, when the callee's Contact or Record-Route names another host, and when a server stops
//! responding to in-dialog requests.
//!
//! A *target* is one transport and address that a URI resolves to.

use crate::effect::{EndCause, Outgoing, OutgoingKind};
use crate::leg::client_transaction::ClientTx;
use crate::leg::dialler::DialState;
use crate::leg::remote_target_dns::{hostname_hop, target_on_other_transport};
use crate::leg::{Egress, Leg};
use crate::message::Message;
use crate::resolve::{Target, TargetSet};
use callring_base::flow::Flow;
use callring_base::time::Instant;

/// # DNS resolution and target failover
impl Leg {
    /// The URI that must be resolved before the initial INVITE can be sent, if any.
    #[must_use]
    pub fn uri_to_resolve(&self) -> Option<String> {
        let dialing = self.dialing.as_ref()?;
        (dialing.is_resolving() && !self.lifecycle.is_ended()).then(|| dialing.next_hop())
    }

    /// The address of the peer. It is `None` until the initial INVITE has been sent to a target.
    #[must_use]
    pub fn remote_address(&self) -> Option<std::net::SocketAddr> {
        let is_unsent = self.is_outgoing() && self.dialog.local_seq == 0; // no CSeq used yet
        let remote = self.dialog.flow.remote;
        (!is_unsent && !remote.ip().is_unspecified()).then_some(remote)
    }

    /// The host of the initial INVITE's next hop, for an outgoing leg.
    #[must_use]
    pub fn next_hop_host(&self) -> Option<String> {
        self.dialing.as_ref()?.host()
    }

    /// Supplies the resolved targets, which makes the initial INVITE due.
    pub fn set_targets(&mut self, targets: TargetSet) {
        if let Some(dialing) = &mut self.dialing {
            dialing.set_targets(targets);
            self.out.mark_changed();
        }
    }

    /// An estimate of the size of the unsent INVITE in bytes; 0 if there is none.
    #[must_use]
    pub fn unsent_size(&self) -> usize {
        let egress = Egress {
            flow: self.dialog.flow.clone(),
            // No branch has been generated yet. Our tag stands in for it, since a branch is the
            // magic cookie followed by a token of the same length.
            branch: format!("z9hG4bK{}", self.dialog.local_tag).into(),
            ack_branch: None,
            cseq_floor: 0,
        };
        self.invite_size(&egress).unwrap_or(0)
    }

    /// The exact size in bytes that the unsent INVITE would have with this egress.
    #[must_use]
    pub fn invite_size(&self, egress: &Egress) -> Option<usize> {
        if !self.dialing.as_ref()?.is_unsent() {
            return None;
        }

        // Build the INVITE in a copy of the leg, which is then discarded with its effects.
        let mut trial = self.clone();
        trial.send_invite(egress.clone()).ok()?;
        Some(trial.clients.unanswered_initial_invite()?.request.len())
    }

    /// Directs the unsent INVITE to TCP at its current target's address, with UDP as the fallback.
    /// Returns false if TCP has already failed.
    pub fn try_tcp_first(&mut self) -> bool {
        self.dialing.as_mut().is_some_and(DialState::try_tcp_first)
    }

    /// Moves a queued in-dialog request to the connection that `select` returns for its flow and
    /// size, if any. It returns to UDP if the connection fails (RFC 3261 18.1.1).
    pub fn move_to_tcp(
        &mut self,
        queued: &Outgoing,
        select: &dyn Fn(&Flow, usize) -> Option<Flow>,
    ) {
        if let OutgoingKind::Request(id) = queued.kind {
            self.clients.move_to_tcp(id, select);
        }
    }

    /// Skips the unsent INVITE's current target. The leg ends if that was the last.
    pub fn skip_target(&mut self) {
        let next = self.dialing.as_mut().and_then(DialState::next_target);
        if next.is_none() {
            self.end_early_fork(EndCause::Rejected);
        }
    }

    /// The flow of the pending initial INVITE, if `response` belongs to it.
    #[must_use]
    pub fn dial_flow_of(&self, response: &Message) -> Option<&Flow> {
        self.clients.initial_invite_flow_of(response)
    }

    /// The initial INVITE's current target, if it was resolved.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.dialing.as_ref()?.target()
    }

    /// Whether the INVITE has failed over from a server, which may still respond.
    #[must_use]
    pub fn has_failed_over(&self) -> bool {
        self.dialing
            .as_ref()
            .is_some_and(DialState::has_failed_over)
    }

    /// For a leg that has ended with [`EndCause::Lost`], returns the next-hop URI and target set,
    /// so that a new attempt can continue at the same target.
    #[must_use]
    pub fn resolved_targets(&self) -> Option<(String, TargetSet)> {
        if self.ended() != Some(EndCause::Lost) {
            return None;
        }

        let dialing = self.dialing.as_ref()?;
        Some((dialing.next_hop(), dialing.targets()?.clone()))
    }

    /// The target for in-dialog requests, if it needs a different transport from the current flow.
    #[must_use]
    pub fn in_dialog_target(&self) -> Option<Target> {
        target_on_other_transport(&self.dialog)
    }

    /// The URI from the callee's Contact or Record-Route that must be resolved before the ACK can
    /// be sent, if any. [`Leg::uri_to_resolve`] is the counterpart for the initial INVITE.
    #[must_use]
    pub fn next_hop_to_resolve(&self) -> Option<String> {
        self.target_lookup.uri_to_resolve(&self.dialog)
    }

    /// Records that the lookup of [`Leg::next_hop_to_resolve`] has started.
    pub fn start_next_hop_lookup(&mut self) {
        self.target_lookup.start();
    }

    /// Whether the ACK is waiting for the lookup.
    #[must_use]
    pub fn awaits_next_hop(&self) -> bool {
        self.target_lookup.is_pending()
    }

    /// Completes the lookup. `None` keeps the current flow.
    pub fn set_next_hop(&mut self, flow: Option<Flow>) {
        self.target_lookup.complete(&mut self.dialog, flow);
        self.out.mark_changed();
    }

    /// Sends requests on the dialog's flow instead of to its remote target, without a lookup.
    pub fn keep_flow(&mut self) {
        self.dialog.keep_flow();
        self.set_next_hop(None);
    }

    /// The resolved flow, if it replaced the INVITE's.
    #[must_use]
    pub fn resolved_flow(&self) -> Option<&Flow> {
        self.target_lookup.resolved_flow(&self.dialog)
    }

    /// The address to which the initial INVITE went, if a host name in the peer's Contact or
    /// Record-Route may have moved the flow since.
    #[doc(hidden)]
    #[must_use]
    pub fn address_before_lookup(&self) -> Option<std::net::IpAddr> {
        if let Some(previous) = self.target_lookup.previous_flow() {
            return Some(previous.remote.ip());
        }

        // A restored leg has the moved flow, but not the state of the lookup.
        if let Some(target) = self.target() {
            return Some(target.address.ip());
        }

        // Otherwise the INVITE went to an IP literal. The flow can have moved only if the dialog's
        // next hop is a host name.
        hostname_hop(&self.dialog)?;
        let host = self.next_hop_host()?;
        host.trim_matches(['[', ']']).parse().ok()
    }

    /// Whether an in-dialog request has been retransmitted so often that a live server would have
    /// responded.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        self.clients.iter().any(ClientTx::is_unresponsive)
    }

    /// Whether the initial INVITE is open and has had no response.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_first_response(&self) -> bool {
        self.clients
            .unanswered_initial_invite()
            .is_some_and(|invite| !invite.is_proceeding())
    }

    /// The initial INVITE's target, if it is about to be left for another because it has not
    /// responded. The URI of the next hop and all its resolved targets follow it.
    #[must_use]
    pub fn unresponsive_target(&self, now: Instant) -> Option<(Target, String, &[Target])> {
        let dialing = self.dialing.as_ref()?;
        let invite = self.clients.unanswered_initial_invite()?;
        if !dialing.is_unresponsive(invite, now) {
            return None;
        }

        let target = Target {
            transport: invite.flow.transport(),
            address: invite.flow.remote,
        };
        let resolved = dialing.targets().map_or(&[][..], TargetSet::all);
        Some((target, dialing.next_hop(), resolved))
    }

    /// Starts a failover from a server that has stopped responding to in-dialog requests. Resets
    /// the retransmission counts, and returns the next-hop URI to resolve if it has a host name.
    pub fn take_unresponsive_hop(&mut self) -> Option<String> {
        self.clients.reset_retransmits();
        hostname_hop(&self.dialog)
    }

    /// Re-sends unanswered requests to another server of the same host, and uses it from then on.
    pub fn try_server(&mut self, flow: Flow) {
        if self.clients.resend_to_other_server(&flow, &mut self.out) {
            self.dialog.flow = flow;
            self.out.mark_changed();
        }
    }
}
