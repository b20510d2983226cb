//! Whether a leg is up or has ended, and the handling of its ACK timeout, refresh outcomes and
//! session expiry while it is up. The early or confirmed state is the [dialog's](DialogState).
//!
//! ```text
//!   +----+  BYE, CANCEL, rejection  +-------+
//!   | Up | -----------------------> | Ended |
//!   +----+  timeout, ...            +-------+
//! ```
//!
//! [`ActiveState`] holds the components that exist only while the leg is up, so ending the leg
//! drops their timers together. Its methods coordinate those components. A missing ACK may trigger
//! a *probe*, which is a refresh (an UPDATE or re-INVITE) that tests whether the peer has the
//! session. A failed probe or an expired session requests a BYE.

use callring_base::time::Instant;

use super::await_ack::{AckTimeout, AckWait, MissingAck, ProbePolicy};
use super::client_transaction::{ClientOutcome, ClientTx, branch_hash};
use super::client_transactions::ClientTransactions;
use super::error::CallError;
use super::flow_lost::FlowRecovery;
use super::outbox::Outbox;
use super::prack::Pracks;
use super::refresh::{BLOCKED_RETRY, RefreshOutcome, RefreshSend, Refresher, glare_backoff};
use super::server_transactions::ServerTransactions;
use super::teardown::Teardown;
use super::uac::{Egress, RequestWriter};
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState};
use crate::effect::EndCause;
use crate::message::Message;
use crate::transaction::timer::{after, earliest};

/// Whether a leg is active or has ended.
#[expect(
    clippy::large_enum_variant,
    reason = "a quiescent leg is kept as its snapshot, and an active one needs no box"
)]
#[derive(Clone, Debug)]
pub(super) enum Lifecycle {
    Up(ActiveState),
    /// Only REFER subscriptions and transactions that absorb or send retransmissions remain.
    Ended(EndState),
}

/// The state that exists only until the leg ends.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveState {
    /// Our unacknowledged 2xx.
    pub(super) unacked: AckWait,
    /// Scheduled session and target refreshes.
    pub(super) refresher: Refresher,
    /// Pending PRACKs.
    pub(super) pracks: Pracks,
    /// Our BYE.
    pub(super) teardown: Teardown,
}

/// How a leg has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndState {
    cause: EndCause,
    /// The peer ended the leg or responded to our BYE. Not in the leg's snapshot, because the
    /// call's replicated state has its own flag for this.
    known_to_peer: bool,
}

impl Lifecycle {
    /// The state of a leg that has ended, which the peer is not yet known to have noticed.
    pub(super) fn ended(cause: EndCause) -> Self {
        Self::Ended(EndState {
            cause,
            known_to_peer: false,
        })
    }

    /// The active state; `None` once the leg has ended.
    pub(super) fn up(&self) -> Option<&ActiveState> {
        match self {
            Self::Up(up) => Some(up),
            Self::Ended(_) => None,
        }
    }

    pub(super) fn up_mut(&mut self) -> Option<&mut ActiveState> {
        match self {
            Self::Up(up) => Some(up),
            Self::Ended(_) => None,
        }
    }

    pub(super) fn refresher(&self) -> Option<&Refresher> {
        self.up().map(|up| &up.refresher)
    }

    pub(super) fn refresher_mut(&mut self) -> Option<&mut Refresher> {
        self.up_mut().map(|up| &mut up.refresher)
    }

    pub(super) fn is_ended(&self) -> bool {
        matches!(self, Self::Ended(_))
    }

    pub(super) fn end_cause(&self) -> Option<EndCause> {
        match self {
            Self::Up(_) => None,
            Self::Ended(end) => Some(end.cause),
        }
    }

    /// Whether the peer ended the leg or responded to our BYE.
    pub(super) fn is_end_confirmed(&self) -> bool {
        matches!(self, Self::Ended(end) if end.known_to_peer)
    }

    /// Records that the peer knows of the end. Does nothing while the leg is up.
    pub(super) fn confirm_end(&mut self) {
        if let Self::Ended(end) = self {
            end.known_to_peer = true;
        }
    }

    /// Handles the final response to our BYE, or `None` on a timeout.
    pub(super) fn on_bye_outcome(&mut self, response: Option<&Message>) {
        // A leg with one of these causes was not the dialog that the call wanted, so a response to
        // its BYE does not show that the call has ended.
        let was_unwanted = matches!(
            self.end_cause(),
            Some(EndCause::Rejected | EndCause::Elsewhere)
        );
        // A peer that rejects the BYE for its CSeq keeps the dialog (RFC 3261 12.2.2).
        let is_accepted = response.is_some_and(|response| response.status() != Some(500));

        if is_accepted && !was_unwanted {
            self.confirm_end();
        }
    }

    /// The application's header fields for a CANCEL.
    pub(super) fn cancel_headers(&self) -> &[(String, String)] {
        self.up().map_or(&[], |up| up.teardown.headers())
    }
}

impl ActiveState {
    /// Whether a snapshot would capture all of this state.
    pub(super) fn is_idle(&self) -> bool {
        self.unacked.is_idle()
            && self.refresher.has_only_regular_refresh()
            && self.pracks.is_empty()
            && !self.teardown.is_wanted()
    }

    /// When the next timer is due. The PRACK is left out while the leg `awaits_answer`, because it
    /// must carry the application's SDP answer.
    pub(super) fn next_deadline(&self, awaits_answer: bool) -> Option<Instant> {
        let prack = if awaits_answer {
            None
        } else {
            self.pracks.next_deadline()
        };
        let refresh = self.refresher.next_deadline(self.teardown.is_wanted());
        earliest(self.unacked.next_deadline(), earliest(refresh, prack))
    }

    /// Whether a 2xx that we have queued or sent is waiting for its ACK.
    pub(super) fn is_unacked(&self, servers: &ServerTransactions) -> bool {
        self.unacked.is_waiting() || servers.queued_success().is_some()
    }

    /// How the peer may be probed if the ACK for our 2xx times out.
    pub(super) fn probe_policy(&self, recovery: &FlowRecovery, dialog: &Dialog) -> ProbePolicy {
        // The caller's connection may only be presumed lost, because the cluster member that holds
        // it was declared down. If that member rejoins, the caller may still be waiting for the
        // 2xx, so the 2xx is kept (FLOWS.md F5.1).
        let caller_may_wait = recovery.is_presumed() && recovery.response_flow().is_none();
        // An unacknowledged 2xx would block a probe by re-INVITE over our outbound connection.
        let blocks_probe =
            || recovery.outbound().is_some() && !self.refresher.allows_update(dialog);

        ProbePolicy {
            may_probe: !self.teardown.is_wanted(),
            keeps_2xx: caller_may_wait && !blocks_probe(),
        }
    }

    /// Retransmits our 2xx. When the wait for its ACK is over, probes the peer or requests a BYE.
    pub(super) fn on_ack_timeout(
        &mut self,
        clients: &ClientTransactions,
        negotiation: &mut Negotiation,
        policy: ProbePolicy,
        now: Instant,
        out: &mut Outbox,
    ) {
        let Some(MissingAck { cseq, action }) = self.unacked.on_timeout(policy, now, out) else {
            return;
        };

        if !self.unacked.is_waiting() {
            negotiation.on_our_response_lost(cseq);
        }
        out.mark_changed();

        match action {
            AckTimeout::Ignore => {}
            AckTimeout::Probe if clients.has_open_refresh() => {}
            AckTimeout::Probe => self.refresher.plan_target_refresh(now),
            AckTimeout::End => self.teardown.on_ack_missing(),
        }
    }

    /// Whether a refresh may be sent now. There must be no offer while another is pending, and no
    /// re-INVITE before the ACK (RFC 3261 14.1, RFC 3311 5.1).
    pub(super) fn can_refresh(
        &self,
        dialog: &Dialog,
        servers: &ServerTransactions,
        clients: &ClientTransactions,
    ) -> bool {
        // A refresh follows a liveness probe that the peer ignores (SIP.md S11.1).
        let is_pending = |client: &ClientTx| {
            (client.is_open() && client.label != super::LIVENESS_MARK) || client.owes_ack()
        };
        let busy = servers.owes_response() || clients.iter().any(is_pending);

        // If our Contact was the address of a member that has died, the peer keeps sending its ACK
        // there until it gets a new target. The UPDATE supplies that target, so it must not wait
        // for the ACK.
        let may_precede_ack =
            self.unacked.may_be_misrouted() && self.refresher.allows_update(dialog);
        let must_await_ack = self.is_unacked(servers) && !may_precede_ack;

        dialog.stage == DialogState::Confirmed && !must_await_ack && !busy
    }

    /// Postpones a refresh that is due but cannot be sent now.
    pub(super) fn delay_blocked_refresh(
        &mut self,
        dialog: &Dialog,
        servers: &ServerTransactions,
        clients: &ClientTransactions,
        now: Instant,
    ) {
        if self.refresher.is_due(now) && !self.can_refresh(dialog, servers, clients) {
            self.refresher.delay(after(now, BLOCKED_RETRY));
        }
    }

    /// Queues the refresh that is due. One that cannot be built counts as failed.
    pub(super) fn send_refresh(
        &mut self,
        mut writer: RequestWriter<'_>,
        egress: Egress,
        now: Instant,
    ) -> Result<(), CallError> {
        let sent = self.refresher.send(&mut writer, egress, now);
        if matches!(sent, Ok(RefreshSend::NoSdp) | Err(_)) {
            self.on_refresh_failed(writer.out);
        }
        sent.map(drop)
    }

    /// Handles the outcome of our refresh. The leg must handle [`RefreshOutcome::Lost`] itself.
    pub(super) fn on_refresh_outcome(
        &mut self,
        outcome: &ClientOutcome<'_>,
        dialog: &Dialog,
        servers: &ServerTransactions,
        clients: &ClientTransactions,
        out: &mut Outbox,
    ) -> RefreshOutcome {
        if outcome.status == 491 && self.refresher.has_refresh() {
            // A 491 may mean that the peer still waits for our ACK, and is retransmitting its 2xx
            // to the address of a dead member.
            clients.retransmit_last_ack(out);
        }

        let client = clients.find(outcome.id);
        let random = client.map_or(0, |client| branch_hash(&client.key.branch));
        let backoff = glare_backoff(dialog.orientation, random);
        let unacked = self.is_unacked(servers);

        let result = self.refresher.on_outcome(outcome, backoff, unacked);
        match result {
            RefreshOutcome::Accepted => self.unacked.on_session_confirmed(),
            RefreshOutcome::Failed => self.on_refresh_failed(out),
            RefreshOutcome::Retry | RefreshOutcome::Lost => {}
        }
        result
    }

    /// Requests a BYE if the failed refresh was a probe for a missing ACK.
    fn on_refresh_failed(&mut self, out: &mut Outbox) {
        if self.unacked.on_probe_failed() {
            self.teardown.on_ack_missing();
            out.mark_changed();
        }
    }

    /// Ends the session if it was not refreshed in time (RFC 4028 10).
    pub(super) fn on_session_timeout(
        &mut self,
        recovery: &mut FlowRecovery,
        now: Instant,
        out: &mut Outbox,
    ) {
        let has_expired = self.refresher.expires_at().is_some_and(|at| at <= now);
        if !has_expired || self.teardown.is_wanted() {
            return;
        }

        // If the peer is reconnecting, our refresh may yet reach it.
        if self.refresher.we_refresh() && recovery.take_grace() {
            self.refresher.postpone_bye();
            return;
        }

        self.teardown.on_session_expired();
        out.mark_changed();
    }
}
