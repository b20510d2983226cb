//! Standalone subscriptions and those that a REFER creates (RFC 6665, RFC 3515).

use bytes::Bytes;

use crate::dialog::DialogState;
use crate::effect::EndCause;
use crate::leg::client_transaction::ClientOutcome;
use crate::leg::lifecycle::Lifecycle;
use crate::leg::{CallError, Egress, Leg};
use crate::method::Method;
use callring_base::time::Instant;

/// # Subscriptions
impl Leg {
    /// Reports the progress of the REFER with CSeq `refer` as a status line. `last` terminates the
    /// subscription. Does nothing if it has already ended.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        self.subscriptions
            .referrals
            .notify(refer, line, last, &mut self.out);
    }

    /// Makes the leg report every NOTIFY and SUBSCRIBE of a package other than `refer` instead of
    /// rejecting it, and a REFER's NOTIFYs even after the leg has ended. A snapshot omits this.
    pub fn forward_events(&mut self) {
        self.subscriptions.forwarded = true;
    }

    /// When the next REFER subscription expires, if there is one.
    #[must_use]
    pub fn refer_expiry(&self) -> Option<Instant> {
        self.subscriptions.referrals.next_deadline()
    }

    /// Sets the subscription's state. It is notified at once and after each refresh.
    ///
    /// # Errors
    /// [`CallError::Ended`] if the leg is not a subscription or is terminating.
    pub fn publish(&mut self, content_type: &str, body: Bytes) -> Result<(), CallError> {
        let notifier = self.lifecycle.up().and(self.origin.notifier_mut());
        if !notifier.is_some_and(|one| one.publish(content_type, body)) {
            return Err(CallError::Ended);
        }
        self.out.mark_changed();
        Ok(())
    }

    /// Whether a NOTIFY of ours is due.
    #[must_use]
    pub fn owes_notify(&self, now: Instant) -> bool {
        let subscriptions = &self.subscriptions;
        match self.origin.notifier() {
            _ if subscriptions.notify_at.is_some_and(|at| at > now) => false,
            None => subscriptions.referrals.owes_notify(),
            Some(notifier) => {
                let in_flight = self.clients.has_open(&Method::Notify);
                notifier.owes_notify() && self.dialog.stage == DialogState::Confirmed && !in_flight
            }
        }
    }

    /// Postpones the due NOTIFY.
    pub fn delay_notify(&mut self, at: Instant) {
        self.subscriptions.notify_at = Some(at);
    }

    /// Sends the NOTIFY that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. It is then dropped, and a standalone subscription ends.
    pub fn send_notify(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let mut subscriptions = std::mem::take(&mut self.subscriptions);
        let (writer, up, origin) = self.split();
        let sent = subscriptions.send(up.and(origin.notifier_mut()), writer, egress, now);
        self.subscriptions = subscriptions;
        if sent.is_err() && self.is_subscription() {
            self.end(EndCause::Lost);
        }
        sent
    }

    /// Handles the outcome of our REFER or NOTIFY.
    pub(in crate::leg) fn on_subscription_outcome(&mut self, outcome: &ClientOutcome<'_>) {
        if self.ended().is_none() || !self.is_subscription() {
            let subscriptions = &mut self.subscriptions;
            let notifier = self.origin.notifier_mut();
            let end = subscriptions.on_outcome(notifier, outcome, &self.clients, &mut self.out);
            self.end_if(end);
        }
        if let Lifecycle::Ended(end) = &mut self.lifecycle {
            end.known_to_peer |= outcome.response.is_some() && self.origin.notifier().is_some();
        }
    }
}
