//! Resumes a previous owner's transactions after a takeover (SIP.md S4).
//!
//! The successor restores the leg from the call's replicated state. The peer still has the previous
//! owner's address in our Via and Contact. If that address is dead, responses to pending requests
//! will never arrive. The successor then calls these methods: most requests are re-issued with a
//! new CSeq, a BYE and an ACK are repeated unchanged, and a pending INVITE is cancelled or
//! abandoned.

use callring_base::flow::Flow;
use callring_base::time::Instant;

use crate::dialog::offer::PendingOffer;
use crate::dialog::{DialogState, contact_value, next_hop};
use crate::effect::EndCause;
use crate::leg::client_transaction::ClientTx;
use crate::leg::dialler::DialState;
use crate::leg::methods::initial_invite::LostInvite;
use crate::leg::rewrite::with_contact;
use crate::leg::{Leg, PendingInviteSnapshot, PendingRequest};
use crate::method::Method;

/// # Takeovers
impl Leg {
    /// Takes a snapshot of the unsent INVITE and target set, which is stored beside the leg's
    /// snapshot.
    #[must_use]
    pub fn dial_snapshot(&self) -> Option<PendingInviteSnapshot> {
        if self.lifecycle.is_ended() {
            return None;
        }
        self.dialing.as_ref()?.pending_snapshot(&self.dialog)
    }

    /// Restores the unsent INVITE and target set.
    pub fn restore_dial(&mut self, snapshot: PendingInviteSnapshot, now: Instant) {
        if let Some(dialing) = &mut self.dialing {
            dialing.restore_pending(snapshot, now);
        }
    }

    /// Resumes a pending initial INVITE after a takeover.
    ///
    /// Pass a replacement flow if the INVITE's Via address died with the previous owner. No
    /// response could arrive, so the INVITE is cancelled and the leg is lost. With `None`, the leg
    /// keeps waiting. An unsent INVITE is sent from this member.
    pub(crate) fn adopt_dial(&mut self, flow: Option<&Flow>) {
        let Some(unsent) = self.dialing.as_ref().map(DialState::is_unsent) else {
            return;
        };

        // The previous owner may have failed before it released a CANCEL.
        self.clients.send_unsent_cancel(flow, &mut self.out);
        if self.dialog.stage != DialogState::Early {
            return;
        }

        let Some(id) = self
            .clients
            .unanswered_initial_invite()
            .map(|invite| invite.id)
        else {
            // No INVITE is in progress, so the leg can continue only if one is still to be sent.
            if !unsent || self.is_cancelled() {
                self.end(EndCause::Rejected);
            }
            return;
        };

        if let Some(flow) = flow {
            self.clients.change_egress(flow, |_| true);
            let lost = LostInvite {
                was_cancelled: self.is_cancelled(),
                send_cancel: true,
            };
            self.drop_lost_invite(id, lost);
        } else if let Some(mut dialler) = self.dialler() {
            dialler.send_wanted_cancel();
        }
    }

    /// Handles the death of the address in our Contact. Puts the Contact for `flow` into our
    /// unacknowledged responses.
    pub fn on_moved(&mut self, flow: &Flow) {
        if self.dialog.stage == DialogState::Early {
            self.dialog.set_contact(flow);
            // The ACK for a pending INVITE must leave from this member (SIP.md S1.1).
            self.clients.change_egress(flow, ClientTx::is_open_invite);
            let contact = &self.dialog.contact;
            self.provisionals
                .rewrite(|bytes| with_contact(bytes, contact));
        } else if let Some(up) = self.lifecycle.up_mut() {
            up.unacked
                .replace_contact(&contact_value(flow, self.dialog.secure));
        }
    }

    /// Removes and returns the requests that a successor must re-issue with a new CSeq, because
    /// their responses would go to a dead member (SIP.md S4).
    ///
    /// An INVITE stays, since a 2xx may still need an ACK. A BYE stays for [`Leg::retransmit_bye`].
    /// A refresh is dropped, since the successor schedules its own.
    pub(crate) fn take_unanswered(&mut self) -> Vec<PendingRequest> {
        // A standalone subscription drops its pending NOTIFY and schedules a new one.
        if self.is_subscription() && self.clients.has_open(&Method::Notify) {
            self.clients.remove_open(&Method::Notify);
            self.subscriptions.repeat_notify(None);
        }

        let mut unanswered = self.clients.take_unanswered();
        // Only a subscription and a probe of the server outlive the BYE. Any other request would
        // follow it, and get a 481.
        if self.ended().is_some() {
            let outliving = [Method::Notify, Method::Subscribe, Method::Options];
            unanswered.retain(|client| outliving.contains(&client.method));
        }
        // An unanswered offer of ours that is not in an INVITE belongs to one of those requests.
        if let Some(PendingOffer::Ours(_)) = self.negotiation.open()
            && !self.clients.has_open(&Method::Invite)
        {
            self.negotiation.forget_ours(); // the offer is re-issued
        }

        unanswered
            .iter()
            .filter_map(PendingRequest::from_transaction)
            .collect()
    }

    /// Retransmits our last ACK for a 2xx after a takeover. Normally a retransmitted 2xx triggers
    /// this, but the peer may be sending it to a dead address, and the previous owner may have
    /// replicated the ACK without sending it.
    pub fn retransmit_ack(&mut self) {
        self.clients.retransmit_last_ack(&mut self.out);
    }

    /// Retransmits a previous owner's pending BYE byte for byte on the given flow. A peer that
    /// already has it sees a retransmission (RFC 3261 17.2.3) and responds to the source address
    /// (18.2.1). A response that still goes to the dead owner does not matter, as the call is over.
    ///
    /// A BYE that may never have been sent is queued at the [gate](crate::effect) like a new
    /// request.
    pub fn retransmit_bye(&mut self, egress: &Flow) {
        let hop = next_hop(&self.dialog);
        let remote = hop.address().unwrap_or(self.dialog.flow.remote);
        self.clients
            .retransmit_bye(&egress.toward(remote), &mut self.out);
    }

    /// Gives up on a previous owner's pending re-INVITEs, and returns whether there were any. The
    /// successor resynchronises with its own offer. While such a transaction lives, it is
    /// retransmitted and its 2xx is acknowledged.
    pub(crate) fn abandon_reinvites(&mut self) -> bool {
        let abandoned = self.clients.give_up_reinvites(&mut self.out);
        for reinvite in &abandoned {
            self.negotiation.forget_ours();
            if let Some(label) = reinvite.app_label {
                self.out.report_timeout(label, Method::Invite);
            }
        }

        !abandoned.is_empty()
    }
}
