//! Standalone subscriptions and those that a REFER creates (RFC 6665, RFC 3515).
//!
//! A standalone subscription is a leg of its own, and the application sets its state with
//! [`Leg::publish`]. A REFER subscription lives in a call's dialog, and the application reports the
//! transfer's progress with [`Leg::notify`]. In both cases the shard (the worker thread that runs
//! the call) polls [`Leg::owes_notify`], and then sends or postpones the NOTIFY.

use bytes::Bytes;

use crate::effect::EndCause;
use crate::leg::{CallError, Egress, Leg};
use callring_base::time::Instant;

/// # Subscriptions
impl Leg {
    /// Reports the progress of the REFER with CSeq `refer` as a status line. `last` terminates the
    /// subscription. Does nothing if it has already ended.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        self.subscriptions
            .notify_referrer(refer, line, last, &mut self.out);
    }

    /// Makes the leg report every NOTIFY and SUBSCRIBE of a package other than `refer` instead of
    /// rejecting it, and a REFER's NOTIFYs even after the leg has ended. A snapshot omits this.
    pub fn forward_events(&mut self) {
        self.subscriptions.forward_events();
    }

    /// When the next REFER subscription expires, if there is one.
    #[must_use]
    pub fn refer_expiry(&self) -> Option<Instant> {
        self.subscriptions.refer_expiry()
    }

    /// Sets the subscription's state. It is notified at once and after each refresh.
    ///
    /// # Errors
    /// [`CallError::Ended`] if the leg is not a subscription or is terminating.
    pub fn publish(&mut self, content_type: &str, body: Bytes) -> Result<(), CallError> {
        if self.lifecycle.is_ended() || !self.subscriptions.publish(content_type, body) {
            return Err(CallError::Ended);
        }

        self.out.mark_changed();
        Ok(())
    }

    /// Whether a NOTIFY of ours is due.
    #[must_use]
    pub fn owes_notify(&self, now: Instant) -> bool {
        self.subscriptions
            .owes_notify(&self.dialog, &self.clients, now)
    }

    /// Postpones the due NOTIFY.
    pub fn delay_notify(&mut self, at: Instant) {
        self.subscriptions.delay_notify(at);
    }

    /// Sends the NOTIFY that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. It is then dropped, and a standalone subscription ends.
    pub fn send_notify(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let (writer, lifecycle, subscriptions) = self.writer_with_senders();
        let sent = subscriptions.send(writer, egress, lifecycle.is_ended(), now);

        if sent.is_err() && self.is_subscription() {
            self.end(EndCause::Lost);
        }
        sent
    }
}
