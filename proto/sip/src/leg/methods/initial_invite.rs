//! Inspects, cancels and retries the initial INVITE of an outgoing leg.

use bytes::Bytes;

use crate::dialog::DialogState;
use crate::effect::{ClientRequestId, EndCause};
use crate::header::HeaderName;
use crate::leg::client_transaction::ClientTx;
use crate::leg::dialler::DialState;
use crate::leg::provisional::Provisionals;
use crate::leg::{CallError, Egress, Leg};
use crate::orphan_2xx::TARGET_PARAMETER;
use crate::transaction::key::ClientKey;
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;
use callring_base::time::Instant;

/// # The initial INVITE of an outgoing leg
impl Leg {
    /// Whether this is an outgoing leg.
    #[must_use]
    pub fn is_outgoing(&self) -> bool {
        self.origin.dialing().is_some()
    }

    /// Whether this is an outgoing leg that has received a 2xx.
    #[must_use]
    pub fn has_received_2xx(&self) -> bool {
        self.origin.dialing().is_some_and(|one| one.answered)
    }

    /// Whether this is an outgoing leg that ended without a 2xx.
    #[must_use]
    pub fn has_dial_failed(&self) -> bool {
        self.ended().is_some() && self.is_outgoing() && !self.has_received_2xx()
    }

    /// Whether our initial INVITE has no final response yet.
    #[must_use]
    pub fn is_dialing(&self) -> bool {
        self.clients.open_dial().is_some()
    }

    /// Whether the initial INVITE has been, or is to be, cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.origin.dialing().is_some_and(DialState::is_cancelled)
    }

    /// The Via transport and sent-by of the pending initial INVITE, which is where its responses
    /// go.
    #[must_use]
    pub fn response_address(&self) -> Option<(String, String)> {
        let invite = self.clients.open_dial()?.message()?;
        let (protocol, rest) = invite.header(HeaderName::Via)?.split_once(' ')?;
        let transport = protocol.rsplit('/').next()?;
        let sent_by = rest.split(';').next()?;
        Some((transport.to_ascii_lowercase(), sent_by.to_owned()))
    }

    /// Whether our initial INVITE was sent with this branch.
    #[must_use]
    pub fn dialled_with(&self, branch: &str) -> bool {
        let key = ClientKey::new(branch, "INVITE");
        let mut clients = self.clients.iter();
        clients.any(|one| one.is_dial() && one.key == key)
    }

    /// Synthesises the 180 of a ringing callee, with its flow, for the call's new owner. Returns
    /// `None` unless the leg is an outgoing early dialog.
    #[must_use]
    pub fn ringing(&self) -> Option<(Flow, Bytes)> {
        self.dialog.is_established().then(|| self.presumed_180())?
    }

    /// Synthesises a 180 to the pending initial INVITE, even if no response has arrived here.
    #[doc(hidden)]
    #[must_use]
    pub fn presumed_180(&self) -> Option<(Flow, Bytes)> {
        let invite = self.clients.dial().filter(|one| one.is_open())?;
        let request = invite.message()?;
        // A CANCEL that is built from this response must repeat these (RFC 3261 9.1).
        let target = format!("<{}>{TARGET_PARAMETER}", request.request_uri());
        let mut response = ResponseBuilder::new(&request, 180);
        for route in request.values(HeaderName::Route).chain([&*target]) {
            response = response.header("Route", route);
        }
        if self.dialog.is_established() {
            response = response.to_tag(self.dialog.remote_tag.as_str());
        }
        Some((invite.flow.clone(), response.build().ok()?))
    }

    /// Whether the initial INVITE is due to be sent or retried.
    #[must_use]
    pub fn owes_invite(&self, now: Instant) -> bool {
        let at = self.origin.dialing().and_then(DialState::retries_at);
        self.ended().is_none() && at.is_some_and(|at| at <= now)
    }

    /// Whether the unsent INVITE needs a new CSeq number.
    #[must_use]
    pub fn needs_new_cseq(&self) -> bool {
        self.origin.dialing().is_some_and(DialState::needs_new_cseq)
    }

    /// Postpones the unsent INVITE.
    pub fn delay_invite(&mut self, until: Instant) {
        if let Some(dialing) = self.origin.dialing_mut() {
            dialing.delay_retry(until);
        }
    }

    /// Sends the due INVITE: a first attempt, a retry with a new CSeq (RFC 3261 8.1.3.5), or a
    /// failover to another server.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built, which ends the leg.
    pub fn send_invite(&mut self, mut egress: Egress) -> Result<(), CallError> {
        let Some(dialing) = self.origin.dialing_mut() else {
            return Ok(());
        };
        let Some(pending) = dialing.take_retry() else {
            return Ok(());
        };
        let mut before = self.dialog.local_seq;
        if let Some(number) = pending.number {
            (before, egress.cseq_floor) = (number.saturating_sub(1), 0);
        }
        self.negotiation = dialing.reset_dialog(&mut self.dialog, self.clients.dial());
        self.provisionals = Provisionals::default();
        self.dialog.local_seq = before;
        if self.target().is_some() {
            self.dialog.flow = egress.flow.clone();
        }
        self.clients.retire_dial();
        let sent = self.reissue(&pending, egress);
        sent.inspect_err(|_| self.end(EndCause::Rejected))
    }

    /// Ends an early leg because another fork answered or the INVITE was rejected.
    pub fn end_early_fork(&mut self, cause: EndCause) {
        if self.dialog.stage == DialogState::Early {
            self.end(cause);
            self.clients.remove_if(ClientTx::is_dial);
        }
    }

    /// Marks this fork as cancelled, because another fork of the INVITE was.
    pub fn mark_cancelled(&mut self) {
        if let Some(dialing) = self.origin.dialing_mut()
            && !dialing.is_cancelled()
        {
            dialing.on_cancel();
            self.out.mark_changed();
        }
    }

    /// Takes the INVITE's deadline from an ended fork. One fork holds the timer for all, so another
    /// must take it over.
    pub fn take_invite_deadline(&mut self) -> Option<Instant> {
        self.ended()?;
        self.origin.dialing_mut()?.deadline_mut()?.take()
    }

    /// Accepts a deadline from another fork's [`Leg::take_invite_deadline`]. Returns false if this
    /// leg cannot hold it.
    pub fn set_invite_deadline(&mut self, at: Instant) -> bool {
        let waits = self.ended().is_none() && self.is_dialing();
        let clock = self.origin.dialing_mut().and_then(DialState::deadline_mut);
        let Some(clock) = clock.filter(|one| waits && one.is_none()) else {
            return false;
        };
        *clock = Some(at);
        true
    }

    /// Ends the leg and drops its INVITE, as rejected if it was `cancelled` before and otherwise as
    /// lost. With `cancel`, a CANCEL is queued first.
    pub(in crate::leg) fn lose_dial(&mut self, id: ClientRequestId, cancelled: bool, cancel: bool) {
        if let Some(mut dialler) = self.dialler().filter(|_| cancel) {
            dialler.write_cancel();
        }
        self.end(if cancelled {
            EndCause::Rejected
        } else {
            EndCause::Lost
        });
        // A retransmission would make the callee ring again.
        self.clients.remove(id);
    }
}
