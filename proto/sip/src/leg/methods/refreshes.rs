//! Target refreshes and session refreshes (RFC 3261 12.2, RFC 4028).
//!
//! Both are an UPDATE or a re-INVITE. A target refresh gives the peer our current Contact, as after
//! another cluster member has taken the call over. The shard schedules it. The leg schedules
//! session refreshes itself. For both, the shard polls [`Leg::owes`] and then sends or postpones
//! the request.

use callring_base::time::Instant;

use crate::dialog::{Dialog, Session};
use crate::leg::{CallError, Egress, Leg};
use crate::message::Message;

/// # Target and session refreshes
impl Leg {
    /// Schedules a target refresh at or soon after `at`.
    pub fn plan_refresh(&mut self, at: Instant) {
        let Some(refresher) = self.lifecycle.refresher_mut() else {
            return;
        };

        if self.subscriptions.is_standalone() {
            self.subscriptions.repeat_notify(Some(at)); // a NOTIFY is a target refresh too
        } else {
            refresher.plan_target_refresh(at);
        }
    }

    /// Whether a target refresh is scheduled.
    #[must_use]
    pub fn has_refresh(&self) -> bool {
        self.lifecycle.refresher().is_some_and(|refresher| {
            refresher.has_target_refresh() || self.subscriptions.has_scheduled_notify()
        })
    }

    /// Makes the scheduled refresh a re-INVITE with the current SDP.
    #[doc(hidden)]
    pub fn refresh_with_offer(&mut self) {
        let has_sdp = !self.dialog.session.local.is_empty();
        if has_sdp && let Some(refresher) = self.lifecycle.refresher_mut() {
            refresher.require_offer();
        }
    }

    /// Merges in the state of another member that has run the same call, as during a network
    /// partition. `session` replaces the SDP. `newer` is that member's dialog if it is more recent
    /// than ours, and then replaces the remote target, route set and flow too.
    #[doc(hidden)]
    pub fn merge_dialog(&mut self, session: Session, newer: Option<&Dialog>) {
        self.dialog.session = session;
        if let Some(newer) = newer {
            self.dialog.remote_target.clone_from(&newer.remote_target);
            self.dialog.route_set.clone_from(&newer.route_set);
            self.dialog.flow = newer.flow.clone();
        }
    }

    /// Whether a refresh is under way.
    #[must_use]
    pub fn is_refreshing(&self) -> bool {
        self.clients.has_open_refresh()
    }

    /// Sends the refresh that is due.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built; it is then dropped.
    pub(super) fn send_refresh(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let (writer, lifecycle, _) = self.writer_with_senders();
        match lifecycle.up_mut() {
            Some(up) => up.send_refresh(writer, egress, now),
            None => Ok(()),
        }
    }

    /// Whether `response` is a 481 to our refresh, which means that the peer has dropped the call.
    #[must_use]
    pub fn has_hung_up(&self, response: &Message) -> bool {
        response.status() == Some(481)
            && !self.is_unacked()
            && self.clients.is_for_open_refresh(response)
    }
}
