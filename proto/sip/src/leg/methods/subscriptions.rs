//! Standalone subscriptions and those that a REFER creates (RFC 6665, RFC 3515).
//!
//! A standalone subscription is a leg of its own, and the application sets its state with
//! [`Leg::publish`]. A REFER subscription lives in a call's dialog, and the application reports the
//! transfer's progress with [`Leg::notify`]. In both cases the shard polls [`Leg::owes`], and then
//! sends or postpones the NOTIFY.

use bytes::Bytes;
use callring_base::time::Instant;

use crate::effect::EndCause;
use crate::leg::{CallError, Egress, Leg};

/// # Subscriptions
impl Leg {
    /// Reports the progress of the REFER with CSeq `refer` as a status line. `last` terminates the
    /// subscription. Does nothing if it has already ended.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        self.subscriptions
            .notify_referrer(refer, line, last, &mut self.out);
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

    /// Sends the NOTIFY that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. It is then dropped, and a standalone subscription ends.
    pub(super) fn send_notify(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let (writer, lifecycle, subscriptions) = self.writer_with_senders();
        let sent = subscriptions.send(writer, egress, lifecycle.is_ended(), now);

        if sent.is_err() && self.is_subscription() {
            self.end(EndCause::Lost);
        }
        sent
    }
}
