//! Resolves the next hop, and fails over to its next target (RFC 3263).
//!
//! The leg performs no DNS lookups. It reports which URI it needs, and the shard supplies the
//! result. This happens in three situations: before the initial INVITE, when the callee's Contact
//! or Record-Route names another host, and when a server stops responding to in-dialog requests.

use callring_base::flow::Flow;
use callring_base::time::Instant;

use crate::effect::EndCause;
use crate::leg::client_transaction::ClientTx;
use crate::leg::dialler::DialState;
use crate::leg::remote_target_dns::hostname_hop;
use crate::leg::{Egress, Leg};
use crate::resolve::{Target, TargetSet};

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

    /// Supplies the resolved targets, which makes the initial INVITE due.
    pub fn set_targets(&mut self, targets: TargetSet) {
        if let Some(dialing) = &mut self.dialing {
            dialing.set_targets(targets);
            self.out.mark_changed();
        }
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

    /// Skips the unsent INVITE's current target. The leg ends if that was the last.
    pub fn skip_target(&mut self) {
        let next = self.dialing.as_mut().and_then(DialState::next_target);
        if next.is_none() {
            self.end_early_fork(EndCause::Rejected);
        }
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

    /// Returns the URI from the callee's Contact or Record-Route that must be resolved before the
    /// ACK can be sent, and records that its lookup has started. [`Leg::uri_to_resolve`] is the
    /// counterpart for the initial INVITE.
    pub(crate) fn take_hop_to_resolve(&mut self) -> Option<String> {
        let hop = self.target_lookup.uri_to_resolve(&self.dialog)?;
        self.target_lookup.start();
        Some(hop)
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
        let dialing = self.dialing.as_ref()?;
        if let Some(target) = dialing.target() {
            return Some(target.address.ip());
        }

        // Otherwise the INVITE went to an IP literal. The flow can have moved only if the dialog's
        // next hop is a host name.
        hostname_hop(&self.dialog)?;
        let host = dialing.host()?;
        host.trim_matches(['[', ']']).parse().ok()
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

    /// Starts a failover if an in-dialog request has been retransmitted so often that a live server
    /// would have responded. Resets the retransmission counts, and returns the next-hop URI to
    /// resolve if it has a host name.
    pub(crate) fn take_unresponsive_hop(&mut self) -> Option<String> {
        if !self.clients.iter().any(ClientTx::is_unresponsive) {
            return None;
        }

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
