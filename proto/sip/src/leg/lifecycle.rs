//! A leg's origin and lifecycle state, and the handling of its ACK timeout, refresh outcomes and
//! session expiry. The early or confirmed state is the [dialog's](DialogState).
//!
//! ```text
//!                  LegOrigin                            Lifecycle
//!   received INVITE   Incoming       +----+  BYE, CANCEL, rejection  +-------+
//!   sent INVITE       Outgoing   --> | Up | -----------------------> | Ended |
//!   SUBSCRIBE         Subscribed     +----+  timeout, ...            +-------+
//! ```
//!
//! The origin is still needed after the end, because another fork may answer the same INVITE. Only
//! `Leg::end` ends a leg.

use super::await_ack::{AckTimeout, AckWait};
use super::client_transaction::{ClientOutcome, ClientTx, branch_hash};
use super::client_transactions::ClientTransactions;
use super::dialler::DialState;
use super::flow_lost::FlowRecovery;
use super::notifier::Notifier;
use super::outbox::Outbox;
use super::prack::Pracks;
use super::refresh::{RefreshOutcome, Refresher, glare_backoff};
use super::server_transactions::ServerTransactions;
use super::teardown::Teardown;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState};
use crate::effect::EndCause;
use crate::method::Method;
use crate::transaction::timer::earliest;
use callring_base::time::Instant;

/// The request that created a leg.
#[derive(Clone, Debug)]
pub(super) enum LegOrigin {
    /// A received INVITE.
    Incoming,
    /// An INVITE that we sent, with its state.
    Outgoing(DialState),
    /// An out-of-dialog SUBSCRIBE: the leg is a standalone subscription.
    Subscribed(Notifier),
}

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
    pub(super) cause: EndCause,
    /// The peer ended the leg or responded to our BYE. Not in the leg's snapshot, because the
    /// record has its own flag.
    pub(super) known_to_peer: bool,
}

impl LegOrigin {
    /// The state of the initial INVITE, for an outgoing leg.
    pub(super) fn dialing(&self) -> Option<&DialState> {
        match self {
            Self::Outgoing(dialing) => Some(dialing),
            Self::Incoming | Self::Subscribed(_) => None,
        }
    }

    pub(super) fn dialing_mut(&mut self) -> Option<&mut DialState> {
        match self {
            Self::Outgoing(dialing) => Some(dialing),
            Self::Incoming | Self::Subscribed(_) => None,
        }
    }

    /// The subscription state, for a standalone subscription.
    pub(super) fn notifier(&self) -> Option<&Notifier> {
        match self {
            Self::Subscribed(notifier) => Some(notifier),
            Self::Incoming | Self::Outgoing(_) => None,
        }
    }

    pub(super) fn notifier_mut(&mut self) -> Option<&mut Notifier> {
        match self {
            Self::Subscribed(notifier) => Some(notifier),
            Self::Incoming | Self::Outgoing(_) => None,
        }
    }

    /// The method of the initial request.
    pub(super) fn method(&self) -> &'static Method {
        match self {
            Self::Subscribed(_) => &Method::Subscribe,
            Self::Incoming | Self::Outgoing(_) => &Method::Invite,
        }
    }

    /// Whether the initial request causes no further activity. Never true for a subscription.
    pub(super) fn is_settled(&self) -> bool {
        match self {
            Self::Incoming => true,
            Self::Outgoing(dialing) => !dialing.is_unsent(),
            Self::Subscribed(_) => false,
        }
    }
}

impl Lifecycle {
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

    pub(super) fn end_cause(&self) -> Option<EndCause> {
        match self {
            Self::Up(_) => None,
            Self::Ended(end) => Some(end.cause),
        }
    }

    /// The application's header fields for a CANCEL.
    pub(super) fn cancel_headers(&self) -> &[(String, String)] {
        self.up().map_or(&[], |up| &up.teardown.options.headers)
    }
}

impl ActiveState {
    /// Whether a snapshot would capture all of this state.
    pub(super) fn is_idle(&self) -> bool {
        self.unacked.is_idle()
            && self.refresher.is_as_planned()
            && self.pracks.is_empty()
            && !self.teardown.is_wanted()
    }

    /// A PRACK is not due while it `awaits_answer`.
    pub(super) fn next_deadline(&self, awaits_answer: bool) -> Option<Instant> {
        let refresh = self.refresher.next_deadline(self.teardown.is_wanted());
        let all = [
            self.unacked.next_deadline(),
            refresh,
            self.pracks.next_deadline().filter(|_| !awaits_answer),
        ];
        all.into_iter().fold(None, earliest)
    }

    /// Whether a 2xx that we have queued or sent is waiting for its ACK.
    pub(super) fn is_unacked(&self, servers: &ServerTransactions) -> bool {
        self.unacked.is_waiting() || servers.queued_success().is_some()
    }

    /// Retransmits our 2xx. When the wait for its ACK is over, probes the peer or requests a BYE.
    pub(super) fn on_ack_timeout(
        &mut self,
        clients: &ClientTransactions,
        negotiation: &mut Negotiation,
        keeps_2xx: bool,
        now: Instant,
        out: &mut Outbox,
    ) {
        let bye_wanted = self.teardown.is_wanted();
        let Some((cseq, action)) = self.unacked.on_timeout((bye_wanted, keeps_2xx), now, out)
        else {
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
            AckTimeout::End => self.teardown.miss_ack(),
        }
    }

    /// No offer while another is pending, and no re-INVITE before the ACK (RFC 3261 14.1, RFC 3311
    /// 5.1).
    pub(super) fn can_refresh(
        &self,
        dialog: &Dialog,
        servers: &ServerTransactions,
        clients: &ClientTransactions,
    ) -> bool {
        let ours = |client: &ClientTx| client.is_open() || client.owes_ack();
        let busy = servers.owes_response() || clients.iter().any(ours);
        // The peer keeps sending its ACK to the dead address until it gets a new target.
        let misrouted = self.unacked.may_be_misrouted() && self.refresher.may_update(dialog);
        dialog.stage == DialogState::Confirmed && (!self.is_unacked(servers) || misrouted) && !busy
    }

    /// Handles the outcome of our refresh. Returns true if the peer does not have the dialog.
    pub(super) fn on_refresh_outcome(
        &mut self,
        outcome: &ClientOutcome<'_>,
        dialog: &Dialog,
        servers: &ServerTransactions,
        clients: &ClientTransactions,
        out: &mut Outbox,
    ) -> bool {
        if outcome.status == 491 && self.refresher.has_refresh() {
            // The peer may be waiting for an ACK and retransmitting its 2xx to a dead address.
            clients.retransmit_last_ack(out);
        }
        let client = clients.find(outcome.id);
        let random = client.map_or(0, |client| branch_hash(&client.key.branch));
        let backoff = glare_backoff(dialog.orientation, random);
        let unacked = self.is_unacked(servers);
        match self.refresher.on_outcome(outcome, backoff, unacked) {
            RefreshOutcome::Accepted => self.unacked.on_session_confirmed(),
            RefreshOutcome::Retry => {}
            RefreshOutcome::Failed => self.on_refresh_failed(out),
            RefreshOutcome::Lost => return true,
        }
        false
    }

    /// Requests a BYE if the failed refresh was a probe for a missing ACK.
    pub(super) fn on_refresh_failed(&mut self, out: &mut Outbox) {
        if self.unacked.on_probe_failed() {
            self.teardown.miss_ack();
            out.mark_changed();
        }
    }

    /// Ends the session if it was not refreshed in time (RFC 4028 10).
    pub(super) fn on_session_timeout(
        &mut self,
        flow: &mut FlowRecovery,
        now: Instant,
        out: &mut Outbox,
    ) {
        if !self.teardown.is_wanted()
            && self.refresher.expires_at().is_some_and(|at| at <= now)
            && !self.refresher.extend(|| flow.take_grace())
        {
            self.teardown.miss_refresh();
            out.mark_changed();
        }
    }
}
