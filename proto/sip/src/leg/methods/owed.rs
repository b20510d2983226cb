//! The requests that a leg has to send, but cannot build by itself.
//!
//! A new request needs an [`Egress`] from the shard, with its flow, its Via branch and a lower
//! bound for its CSeq. The leg therefore records that it *owes* the request. The shard polls
//! [`Leg::owes`], and calls [`Leg::send_owed`] or, if it has no CSeq number yet,
//! [`Leg::delay_owed`].

use callring_base::time::Instant;

use crate::leg::dialler::DialState;
use crate::leg::{CallError, Egress, Leg};

/// A request that a leg can owe, and that can be postponed. An ACK and a BYE are never postponed;
/// see [`Leg::owes_ack`] and [`Leg::owes_bye`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwedRequest {
    /// A challenged request, with credentials and a new CSeq (RFC 3261 22.2). If it cannot be
    /// built, the application gets a response event without a message.
    AuthRetry,
    /// A PRACK (RFC 3262 4). It is dropped if it cannot be built.
    Prack,
    /// A NOTIFY. If it cannot be built, it is dropped and a standalone subscription ends.
    Notify,
    /// A target or session refresh. It is dropped if it cannot be built.
    Refresh,
    /// An attempt of the initial INVITE. The leg ends if it cannot be built.
    Invite,
}

/// # Owed requests
impl Leg {
    /// Whether this request is due, and nothing in the leg blocks it.
    #[inline]
    #[must_use]
    pub fn owes(&self, request: OwedRequest, now: Instant) -> bool {
        let up = self.lifecycle.up();
        match request {
            OwedRequest::AuthRetry => self.auth_retries.is_due(now),
            OwedRequest::Prack => {
                !self.sdp_answer.is_awaited() && up.is_some_and(|up| up.pracks.is_due(now))
            }
            OwedRequest::Notify => self
                .subscriptions
                .owes_notify(&self.dialog, &self.clients, now),
            OwedRequest::Refresh => up.is_some_and(|up| {
                up.refresher.is_due(now)
                    && up.can_refresh(&self.dialog, &self.servers, &self.clients)
            }),
            OwedRequest::Invite => {
                let due = self.dialing.as_ref().and_then(DialState::retries_at);
                up.is_some() && due.is_some_and(|at| at <= now)
            }
        }
    }

    /// Postpones an owed request.
    pub fn delay_owed(&mut self, request: OwedRequest, until: Instant) {
        match (request, self.lifecycle.up_mut(), &mut self.dialing) {
            (OwedRequest::AuthRetry, ..) => self.auth_retries.delay(until),
            (OwedRequest::Notify, ..) => self.subscriptions.delay_notify(until),
            (OwedRequest::Prack, Some(up), _) => up.pracks.delay(until),
            (OwedRequest::Refresh, Some(up), _) => up.refresher.delay(until),
            (OwedRequest::Invite, _, Some(dialing)) => dialing.delay_retry(until),
            (OwedRequest::Prack | OwedRequest::Refresh | OwedRequest::Invite, ..) => {}
        }
    }

    /// Builds an owed request and queues it for the gate.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. [`OwedRequest`] gives the consequences.
    pub fn send_owed(
        &mut self,
        request: OwedRequest,
        egress: Egress,
        now: Instant,
    ) -> Result<(), CallError> {
        match request {
            OwedRequest::AuthRetry => self.send_auth_retry(egress),
            OwedRequest::Prack => self.send_prack(egress),
            OwedRequest::Notify => self.send_notify(egress, now),
            OwedRequest::Refresh => self.send_refresh(egress, now),
            OwedRequest::Invite => self.send_invite(egress),
        }
    }
}
