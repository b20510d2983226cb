//! Ends a leg: by BYE, CANCEL or rejection, or without a message.
//!
//! Hanging up and ending are separate steps. [`Leg::hang_up`] selects the message that suits the
//! dialog's state, but the leg stays up while a CANCEL awaits the INVITE's final response, or a BYE
//! awaits an ACK. Every path finishes in `Leg::end_by`, which rejects the pending requests, stops
//! the timers and reports [`Event::Ended`] exactly once.
//!
//! Among the end causes, `Refused` is our rejection of the peer's INVITE, and `Rejected` is the
//! failure of ours.

use crate::dialog::DialogState;
use crate::effect::{EndCause, Event};
use crate::leg::auth_retry::AuthRetries;
use crate::leg::dialler::Dialler;
use crate::leg::lifecycle::Lifecycle;
use crate::leg::{CallError, Egress, HangupOptions, Leg, Reply};
use crate::message::Message;

/// # Teardown
impl Leg {
    /// Ends the leg: with BYE if confirmed, otherwise with 480 or CANCEL. After an unacknowledged
    /// 2xx, the BYE waits for the ACK (RFC 3261 15). Returns true if a BYE is due at once.
    pub fn hang_up(&mut self) -> bool {
        let Some(up) = self.lifecycle.up_mut() else {
            return false;
        };

        let end_cause = match self.dialog.stage {
            DialogState::Ended => None,
            DialogState::Early if self.dialing.is_some() => {
                self.dialler().and_then(Dialler::cancel)
            }
            DialogState::Early => self.responder().decline_initial(),
            DialogState::Confirmed if self.subscriptions.is_standalone() => {
                self.subscriptions.stop_standalone(&mut self.out);
                None
            }
            DialogState::Confirmed => {
                self.sdp_answer.stop_waiting(); // RFC 3261 13.2.2.4: ACK first, then BYE
                let is_new = up.teardown.request_bye();
                self.out.mark_changed_if(is_new);
                return self.owes_bye();
            }
        };

        if let Some(cause) = end_cause {
            self.end(cause);
        }
        false
    }

    /// Like [`Leg::hang_up`], with extra content for the BYE, CANCEL or rejection.
    pub(crate) fn hang_up_with(&mut self, options: HangupOptions) -> bool {
        if let Some(up) = self.lifecycle.up_mut() {
            up.teardown.set_options(options);
        }
        self.hang_up()
    }

    /// Whether our BYE is due: it was requested, and no ACK is outstanding in either direction.
    #[must_use]
    pub fn owes_bye(&self) -> bool {
        let wanted = self
            .lifecycle
            .up()
            .is_some_and(|up| up.teardown.is_wanted());
        wanted && !self.is_unacked() && !self.owes_ack()
    }

    /// Returns "ACK" or "refresh" if a BYE is wanted because that message did not arrive.
    #[must_use]
    pub fn missed_message(&self) -> Option<&'static str> {
        self.lifecycle.up()?.teardown.missed()
    }

    /// Queues our BYE and ends the leg at once (RFC 3261 15.1.1). The leg also ends if the BYE
    /// cannot be built, because then no request to this peer can.
    ///
    /// # Errors
    /// [`CallError`] if the leg has ended or the BYE cannot be built.
    pub fn bye(&mut self, egress: Egress) -> Result<(), CallError> {
        let (writer, lifecycle, _) = self.writer_with_senders();
        let up = lifecycle.up_mut().ok_or(CallError::Ended)?;

        let cause = up.teardown.end_cause();
        let sent = up.teardown.send_bye(writer, egress);
        self.end(cause);
        sent
    }

    /// Ends the leg without sending a BYE. The peer has already hung up at another cluster member
    /// that also ran the call, as during a network partition (PROTOCOL.md rule 22).
    pub fn ended_elsewhere(&mut self) {
        self.end(EndCause::PeerBye);
    }

    /// Ends the leg without any message or event, because another call turned out to handle the
    /// same initial request.
    pub(crate) fn abandon(&mut self) {
        self.servers.clear();
        self.end(EndCause::Refused);
        self.out.clear();
    }

    /// Whether the leg has ended, or its BYE has been requested.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.lifecycle.up().is_none_or(|up| up.teardown.is_wanted())
    }

    /// Hangs up a leg whose peer has failed. Unlike `give_up`, its BYE still waits for an
    /// outstanding ACK. The leg ends with [`EndCause::Lost`]. Returns false if it was already
    /// ending.
    pub fn declare_lost(&mut self) -> bool {
        let is_up = !self.is_ending();
        if is_up {
            self.on_dialog_lost();
        }
        is_up
    }

    /// Ends a leg in any state without waiting for its peer, which has lost the call. An unanswered
    /// INVITE of ours ends as after a transport failure.
    #[doc(hidden)]
    pub fn give_up(&mut self) {
        if self.is_outgoing() && self.dialog.stage == DialogState::Early {
            self.hang_up();
            return self.end(EndCause::Rejected);
        }

        // Stop waiting for the ACK, which would delay the BYE.
        if let Some(up) = self.lifecycle.up_mut() {
            up.unacked.on_ack();
        }
        self.on_dialog_lost();
    }

    /// Ends the dialog after a 481 or 408 (RFC 3261 12.2.1.2). A confirmed call still sends a BYE.
    pub(in crate::leg) fn on_dialog_lost(&mut self) {
        if self.dialog.stage != DialogState::Confirmed || self.is_subscription() {
            return self.end(EndCause::Lost);
        }

        self.hang_up();
        if let Some(up) = self.lifecycle.up_mut() {
            up.teardown.on_dialog_lost();
        }
    }

    /// Ends the leg, unless it has already ended.
    pub(in crate::leg) fn end(&mut self, cause: EndCause) {
        self.end_by(cause, None);
    }

    /// Ends the leg, unless it has already ended. `request` is the peer's BYE or CANCEL that caused
    /// the end, if any, and is reported to the application.
    pub(in crate::leg) fn end_by(&mut self, cause: EndCause, request: Option<Message>) {
        if self.lifecycle.is_ended() {
            return;
        }

        // Respond to all pending requests (RFC 3261 15.1.2).
        self.responder().auto_respond_all(&Reply::new(487));

        self.lifecycle = Lifecycle::ended(cause);
        // Two members can run the same call during a network partition. When they reconcile, an end
        // that the peer has confirmed can prevail over a call that is still up (PROTOCOL.md rule
        // 22). The end is therefore confirmed only if the peer caused it. A rejection of our INVITE
        // does not count, because the other member may have called again and been answered.
        if request.is_some() || matches!(cause, EndCause::PeerBye | EndCause::Unsubscribed) {
            self.lifecycle.confirm_end();
        }

        // Drop everything that would still be sent for a live leg.
        self.dialog.stage = DialogState::Ended;
        self.provisionals.drop_all_held();
        if let Some(dialing) = &mut self.dialing {
            dialing.take_retry();
        }
        self.sdp_answer.give_up(&mut self.out);
        self.auth_retries = AuthRetries::default();
        self.subscriptions.on_leg_ended(cause);
        self.clients.on_leg_ended(cause);

        self.out.mark_changed();
        self.out.report(Event::Ended {
            cause,
            message: request,
        });
    }
}
