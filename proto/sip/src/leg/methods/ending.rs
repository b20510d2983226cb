//! Ends a leg: by BYE, CANCEL or rejection, or without a message.

use crate::dialog::DialogState;
use crate::effect::{EndCause, Event};
use crate::leg::auth_retry::AuthRetries;
use crate::leg::client_transaction::{ClientTx, RequestPurpose};
use crate::leg::dialler::Dialler;
use crate::leg::lifecycle::{EndState, LegOrigin, Lifecycle};
use crate::leg::notify::Subscriptions;
use crate::leg::server_transactions::OpenRequest;
use crate::leg::{CallError, Egress, HangupOptions, Leg, Reply};
use crate::message::Message;
use crate::method::Method;

/// # Teardown
impl Leg {
    /// Ends the leg: with BYE if confirmed, otherwise with 480 or CANCEL. After an unacknowledged
    /// 2xx, the BYE waits for the ACK (RFC 3261 15). Returns true if a BYE is due at once.
    pub fn hang_up(&mut self) -> bool {
        let Lifecycle::Up(up) = &mut self.lifecycle else {
            return false;
        };
        match (&mut self.origin, self.dialog.stage) {
            (_, DialogState::Ended) => {}
            (LegOrigin::Outgoing(_), DialogState::Early) => {
                let end = self.dialler().and_then(Dialler::cancel);
                self.end_if(end);
            }
            (LegOrigin::Incoming | LegOrigin::Subscribed(_), DialogState::Early) => {
                self.provisionals.drop_all_held(); // discard a held 2xx
                let begins = |one: &OpenRequest<'_>| one.request.method().may_begin();
                let open = self.servers.open().find(begins).map(|one| one.id);
                if let Some(id) = open {
                    // Cannot fail: the request is pending and the reply is minimal.
                    let mut reply = Reply::new(480);
                    reply.headers = std::mem::take(&mut up.teardown.options.headers);
                    let _ = self.respond(id, &reply);
                }
            }
            (LegOrigin::Subscribed(notifier), DialogState::Confirmed) => {
                notifier.stop(&mut self.out);
            }
            (LegOrigin::Incoming | LegOrigin::Outgoing(_), DialogState::Confirmed) => {
                self.answer.stop_waiting(); // RFC 3261 13.2.2.4: ACK first, then BYE
                self.out.mark_changed_if(up.teardown.want());
                return self.owes_bye();
            }
        }
        false
    }

    /// Like [`Leg::hang_up`], with extra content for the BYE, CANCEL or rejection.
    pub fn hang_up_with(&mut self, options: HangupOptions) -> bool {
        if let Some(up) = self.lifecycle.up_mut()
            && up.teardown.options == HangupOptions::default()
        {
            up.teardown.options = options;
        }
        self.hang_up()
    }

    /// Whether our BYE is due: it was requested, and no ACK is outstanding in either direction.
    #[must_use]
    pub fn owes_bye(&self) -> bool {
        let up = self.lifecycle.up();
        let wanted = up.is_some_and(|up| up.teardown.is_wanted());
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
        let (writer, up, _) = self.split();
        let up = up.ok_or(CallError::Ended)?;
        let (sent, cause) = up.teardown.send_bye(writer, egress);
        self.end(cause);
        sent
    }

    /// Ends the leg without a BYE, because another member accepted the peer's (PROTOCOL.md rule
    /// 22).
    pub fn ended_elsewhere(&mut self) {
        self.end(EndCause::PeerBye);
    }

    /// Ends the leg without any message or event, because another call turned out to own the
    /// request.
    pub fn abandon(&mut self) {
        self.servers.clear();
        self.end(EndCause::Refused);
        self.out.clear();
    }

    /// Whether the leg has ended, or its BYE has been requested.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.lifecycle.up().is_none_or(|up| up.teardown.is_wanted())
    }

    /// Hangs up a leg whose peer has failed. It ends with [`EndCause::Lost`]. Returns false if it
    /// was already ending.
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

    /// Ends the leg if a part has returned a cause.
    pub(in crate::leg) fn end_if(&mut self, cause: Option<EndCause>) {
        if let Some(cause) = cause {
            self.end(cause);
        }
    }

    /// Ends the leg, unless it has already ended.
    pub(in crate::leg) fn end(&mut self, cause: EndCause) {
        self.end_by(cause, None);
    }

    /// Ends the leg and reports the peer's BYE or CANCEL, if any, to the application.
    pub(in crate::leg) fn end_by(&mut self, cause: EndCause, request: Option<Message>) {
        if self.ended().is_some() {
            return;
        }
        // Respond to all pending requests (RFC 3261 15.1.2).
        self.responder().auto_respond_all(&Reply::new(487));
        // A rejection does not count (PROTOCOL.md rule 22): a successor may have redialled and been
        // answered.
        let known_to_peer =
            request.is_some() || matches!(cause, EndCause::PeerBye | EndCause::Unsubscribed);
        self.lifecycle = Lifecycle::Ended(EndState {
            cause,
            known_to_peer,
        });
        self.dialog.stage = DialogState::Ended;
        self.provisionals.drop_all_held();
        if let LegOrigin::Outgoing(dialing) = &mut self.origin {
            dialing.take_retry();
        }
        self.answer.give_up(&mut self.out);
        self.auth_retries = AuthRetries::default();
        if self.is_subscription() || !matches!(cause, EndCause::PeerBye | EndCause::OwnBye) {
            self.subscriptions = Subscriptions::default();
        }
        // A ringing INVITE has no timeout, so it would be retransmitted for ever.
        let rings = |one: &ClientTx| one.method == Method::Invite && one.is_unanswered();
        self.clients.remove_if(rings);
        if cause == EndCause::PeerBye {
            // A refresh that leaves through another node could arrive after the 200 to the BYE.
            self.clients.remove_if(|client| {
                client.purpose == RequestPurpose::Refresh
                    && client.method == Method::Update
                    && !client.is_sent()
            });
        }
        self.out.mark_changed();
        self.out.report(Event::Ended {
            cause,
            message: request,
        });
    }
}
