//! Target refreshes and session refreshes (RFC 3261 12.2, RFC 4028).

use crate::dialog::{Dialog, Session};
use crate::leg::client_transaction::{ClientTx, RequestPurpose};
use crate::leg::lifecycle::{ActiveState, LegOrigin, Lifecycle};
use crate::leg::{CallError, Egress, Leg};
use crate::message::Message;
use crate::method::Method;
use callring_base::time::Instant;

/// # Target and session refreshes
impl Leg {
    /// Schedules a target refresh at or soon after `at`.
    pub fn plan_refresh(&mut self, at: Instant) {
        let Lifecycle::Up(up) = &mut self.lifecycle else {
            return;
        };
        match &mut self.origin {
            LegOrigin::Incoming | LegOrigin::Outgoing(_) => up.refresher.plan_target_refresh(at),
            // A NOTIFY is a target refresh too.
            LegOrigin::Subscribed(notifier) => {
                notifier.request_notify();
                self.subscriptions.notify_at = Some(at);
            }
        }
    }

    /// Whether a refresh is due and not blocked.
    #[must_use]
    pub fn owes_refresh(&self, now: Instant) -> bool {
        let can = |up: &ActiveState| up.can_refresh(&self.dialog, &self.servers, &self.clients);
        let up = self.lifecycle.up();
        up.is_some_and(|up| up.refresher.is_due(now) && can(up))
    }

    /// Whether a target refresh is scheduled.
    #[must_use]
    pub fn has_refresh(&self) -> bool {
        let up = self.lifecycle.up();
        up.is_some_and(|up| {
            up.refresher.has_target_refresh() || self.subscriptions.notify_at.is_some()
        })
    }

    /// Makes the scheduled refresh a re-INVITE with the current SDP.
    #[doc(hidden)]
    pub fn refresh_with_offer(&mut self) {
        let has_sdp = !self.dialog.session.local.is_empty();
        if let Some(up) = self.lifecycle.up_mut().filter(|_| has_sdp) {
            up.refresher.require_offer();
        }
    }

    /// Replaces the SDP with that which another owner of the call has negotiated, and the peer's
    /// address with that of its `newer` dialog.
    #[doc(hidden)]
    pub fn merge_dialog(&mut self, session: Session, newer: Option<&Dialog>) {
        self.dialog.session = session;
        if let Some(newer) = newer {
            self.dialog.remote_target.clone_from(&newer.remote_target);
            self.dialog.route_set.clone_from(&newer.route_set);
            self.dialog.flow = newer.flow.clone();
        }
    }

    /// Whether our BYE has had no final response yet.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_bye_response(&self) -> bool {
        let mut clients = self.clients.iter();
        clients.any(|one| one.method == Method::Bye && one.is_open())
    }

    /// Stops retransmitting our BYE, because another owner of the call has used its CSeq number.
    #[doc(hidden)]
    pub fn drop_bye(&mut self) {
        self.clients.remove_if(|one| one.method == Method::Bye);
    }

    /// Whether a refresh is under way.
    #[must_use]
    pub fn is_refreshing(&self) -> bool {
        self.clients.has_open_refresh()
    }

    /// Postpones the scheduled refresh.
    pub fn delay_refresh(&mut self, at: Instant) {
        if let Some(up) = self.lifecycle.up_mut() {
            up.refresher.delay(at);
        }
    }

    /// Sends the refresh that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built; it is then dropped.
    pub fn send_refresh(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let (mut writer, Some(up), _) = self.split() else {
            return Ok(());
        };
        let sent = up.refresher.send(&mut writer, egress, now);
        if sent != Ok(true) {
            up.on_refresh_failed(writer.out);
        }
        sent.map(drop)
    }

    /// Whether our session refresh is overdue, as after a period without an owner.
    #[must_use]
    pub fn is_session_overdue(&self, now: Instant) -> bool {
        let up = self.lifecycle.up();
        up.is_some_and(|up| up.refresher.is_overdue(now))
    }

    /// Whether `response` is a 481 to our refresh, which means that the peer has dropped the call.
    #[must_use]
    pub fn has_hung_up(&self, response: &Message) -> bool {
        let is_probe = |one: &ClientTx| {
            one.purpose == RequestPurpose::Refresh
                && one.is_open()
                && response.branch() == Some(&one.key.branch)
        };
        response.status() == Some(481) && !self.is_unacked() && self.clients.iter().any(is_probe)
    }
}
