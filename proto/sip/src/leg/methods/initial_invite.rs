//! Inspects, cancels and retries the initial INVITE of an outgoing leg.
//!
//! That INVITE is called the *dial*. It may take several attempts, after a challenge, a 422 or the
//! failure of a server. The shard polls [`Leg::owes`] and calls [`Leg::send_owed`] for each, and
//! the dialog is reset in between. A forked INVITE has one leg per fork; those legs share the
//! cancellation and pass the INVITE's deadline on when one of them ends.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::time::Instant;

use crate::dialog::DialogState;
use crate::effect::{ClientRequestId, EndCause};
use crate::leg::client_transaction::ClientTx;
use crate::leg::dialler::DialState;
use crate::leg::provisional::Provisionals;
use crate::leg::{CallError, Egress, Leg};

/// How a pending initial INVITE is dropped when its responses can no longer arrive.
pub(super) struct LostInvite {
    /// The INVITE was cancelled before the loss, so the leg ends as rejected instead of as lost.
    pub(super) was_cancelled: bool,
    /// Whether to queue a CANCEL first.
    pub(super) send_cancel: bool,
}

/// # The initial INVITE of an outgoing leg
impl Leg {
    /// Whether this is an outgoing leg.
    #[must_use]
    pub fn is_outgoing(&self) -> bool {
        self.dialing.is_some()
    }

    /// Whether this is an outgoing leg that has received a 2xx.
    #[must_use]
    pub fn has_received_2xx(&self) -> bool {
        self.dialing.as_ref().is_some_and(DialState::is_answered)
    }

    /// Whether this is an outgoing leg that ended without a 2xx.
    #[must_use]
    pub fn has_dial_failed(&self) -> bool {
        self.lifecycle.is_ended() && self.is_outgoing() && !self.has_received_2xx()
    }

    /// Whether our initial INVITE has no final response yet.
    #[must_use]
    pub fn is_dialing(&self) -> bool {
        self.clients.unanswered_initial_invite().is_some()
    }

    /// Whether the initial INVITE has been, or is to be, cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.dialing.as_ref().is_some_and(DialState::is_cancelled)
    }

    /// Synthesises the 180 of a ringing callee, from which another cluster member can cancel the
    /// INVITE. Returns it with the INVITE's flow, or `None` unless the leg is an outgoing early
    /// dialog.
    #[must_use]
    pub fn ringing(&self) -> Option<(Flow, Bytes)> {
        if !self.dialog.is_established() {
            return None;
        }
        self.presumed_180()
    }

    /// Like [`Leg::ringing`], but also if no response to the pending initial INVITE has arrived
    /// here.
    #[doc(hidden)]
    #[must_use]
    pub fn presumed_180(&self) -> Option<(Flow, Bytes)> {
        let invite = self
            .clients
            .initial_invite()
            .filter(|invite| invite.is_open())?;
        Some((invite.flow.clone(), invite.presumed_180(&self.dialog)?))
    }

    /// Sends the due INVITE: a first attempt, a retry with a new CSeq (RFC 3261 8.1.3.5), or a
    /// failover to another server.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built, which ends the leg.
    pub(super) fn send_invite(&mut self, mut egress: Egress) -> Result<(), CallError> {
        let Some(dialing) = &mut self.dialing else {
            return Ok(());
        };
        let Some(pending) = dialing.take_retry() else {
            return Ok(());
        };

        // The writer increments the last CSeq, so to reuse a fixed number, set the last CSeq to one
        // less and remove the floor.
        let mut last_cseq = self.dialog.local_seq;
        if let Some(cseq) = pending.fixed_cseq() {
            last_cseq = cseq.saturating_sub(1);
            egress.cseq_floor = 0;
        }

        // Discard what the responses to the previous attempt have set.
        self.negotiation = dialing.reset_dialog(&mut self.dialog, self.clients.initial_invite());
        self.provisionals = Provisionals::default();
        self.dialog.local_seq = last_cseq;
        if dialing.target().is_some() {
            self.dialog.flow = egress.flow.clone();
        }
        self.clients.retire_initial_invite();

        let sent = self.reissue(&pending, egress);
        if sent.is_err() {
            self.end(EndCause::Rejected);
        }
        sent
    }

    /// Ends an early leg because another fork answered or the INVITE was rejected.
    pub fn end_early_fork(&mut self, cause: EndCause) {
        if self.dialog.stage == DialogState::Early {
            self.end(cause);
            self.clients.remove_if(ClientTx::is_initial_invite);
        }
    }

    /// Marks this fork as cancelled, because another fork of the INVITE was.
    pub(crate) fn mark_cancelled(&mut self) {
        if let Some(dialing) = &mut self.dialing
            && !dialing.is_cancelled()
        {
            dialing.on_cancel();
            self.out.mark_changed();
        }
    }

    /// Takes the INVITE's deadline from an ended fork. One fork holds the timer for all, so another
    /// must take it over.
    pub(crate) fn take_invite_deadline(&mut self) -> Option<Instant> {
        if !self.lifecycle.is_ended() {
            return None;
        }
        self.dialing.as_mut()?.take_deadline()
    }

    /// Accepts a deadline from another fork's `Leg::take_invite_deadline`. Returns false if this
    /// leg cannot hold it.
    pub(crate) fn set_invite_deadline(&mut self, at: Instant) -> bool {
        if self.lifecycle.is_ended() || !self.is_dialing() {
            return false;
        }
        self.dialing
            .as_mut()
            .is_some_and(|dialing| dialing.adopt_deadline(at))
    }

    /// Ends the leg and drops its initial INVITE `id`, whose responses can no longer arrive.
    pub(super) fn drop_lost_invite(&mut self, id: ClientRequestId, lost: LostInvite) {
        if lost.send_cancel
            && let Some(mut dialler) = self.dialler()
        {
            dialler.force_cancel();
        }

        let cause = if lost.was_cancelled {
            EndCause::Rejected
        } else {
            EndCause::Lost
        };
        self.end(cause);

        // A retransmission would make the callee ring again.
        self.clients.remove(id);
    }
}
