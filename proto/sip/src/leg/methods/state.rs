//! Read access to a leg's state.
//!
//! Several queries describe how far a leg has wound down. An *ended* leg may still have
//! transactions that absorb retransmissions, and is *terminated* when none remain. Independently, a
//! leg is *quiescent* while its snapshot can stand in for it, and *drained* while all its effects
//! have been taken.

use crate::dialog::{Dialog, DialogState, Session};
use crate::effect::EndCause;
use crate::leg::Leg;
use crate::leg::dialler::DialState;
use crate::leg::lifecycle::ActiveState;
use crate::method::Method;

/// # State
impl Leg {
    /// The leg's dialog.
    #[must_use]
    pub fn dialog(&self) -> &Dialog {
        &self.dialog
    }

    /// Why the leg ended, if it has.
    #[must_use]
    pub fn ended(&self) -> Option<EndCause> {
        self.lifecycle.end_cause()
    }

    /// Whether the peer ended the leg or responded to our BYE. Not in the leg's snapshot, because
    /// the call's replicated state has its own flag for this.
    #[must_use]
    pub fn is_end_confirmed(&self) -> bool {
        self.lifecycle.is_end_confirmed()
    }

    /// Whether the leg has ended and all its transactions and subscriptions have terminated.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        self.lifecycle.is_ended()
            && self.servers.is_empty()
            && self.clients.is_empty()
            && self.auth_retries.is_empty()
            && self.subscriptions.is_idle()
    }

    /// Whether the leg has no undrained effects or changes.
    pub(crate) fn is_drained(&self) -> bool {
        self.out.is_drained()
    }

    /// Whether the leg is a standalone subscription.
    #[must_use]
    pub fn is_subscription(&self) -> bool {
        self.subscriptions.is_standalone()
    }

    /// The final status of the initial INVITE or SUBSCRIBE, if any. Always 200 for an answered leg
    /// that was restored from a snapshot.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        let cancelled = self.ended() == Some(EndCause::Cancelled);
        self.status.or(cancelled.then_some(487))
    }

    /// The number of live transactions.
    pub(crate) fn transactions(&self) -> usize {
        self.servers.len().saturating_add(self.clients.len())
    }

    /// Whether the leg is quiescent: its snapshot captures all its state, and can replace it until
    /// the next message. Retransmissions still find their transactions in the snapshot. The code
    /// that runs the call decides whether to keep only the snapshot.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.dialog.stage != DialogState::Early
            && self.next_reconnect_at().is_none()
            && self.is_drained()
            && self.lifecycle.up().is_none_or(ActiveState::is_idle)
            && self.subscriptions.is_quiescent()
            && !self.dialing.as_ref().is_some_and(DialState::is_unsent)
            && self.sdp_answer.is_idle()
            && self.auth_retries.is_empty()
            && self.provisionals.is_empty()
            && self.servers.are_complete()
            && self.clients.are_complete()
    }

    /// Whether the leg can be dropped because all retransmissions can be answered statelessly: it
    /// has ended, and only an accepted INVITE or a BYE with a plain 200 remains.
    pub(crate) fn can_be_dropped(&self) -> bool {
        // Every retransmitted response to our INVITE needs an ACK.
        let may_owe_ack = self.clients.has_invite();

        self.lifecycle.is_ended()
            && self.is_quiescent()
            && self.servers.only_invite_or_bye()
            && !may_owe_ack
            && self.subscriptions.is_idle()
    }

    /// Whether the peer has sent a BYE or responded to ours, and nothing else remains to be sent.
    pub(crate) fn has_completed_bye(&self) -> bool {
        matches!(self.ended(), Some(EndCause::PeerBye | EndCause::OwnBye))
            && self.is_end_confirmed()
            && self.subscriptions.is_idle()
            && self.auth_retries.is_empty()
            && !self.clients.has_unsent_ack()
            && self.clients.are_complete()
    }

    /// Frees the SDP and the client transactions of a leg that has completed its BYE. A re-INVITE
    /// stays, because the ACK for its rejection cannot be built from the response alone.
    pub(crate) fn compact(&mut self) {
        self.dialog.session = Session::default();
        self.clients.retain_reinvites();
    }

    /// Whether the peer's last Allow header lists this method. Without one, all methods but UPDATE
    /// are assumed to be supported (RFC 3311 4).
    #[must_use]
    pub fn allows(&self, method: &Method) -> bool {
        self.dialog.allows(method)
    }

    /// Whether the dialog has no proxy in its route set.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.dialog.route_set.is_empty() || self.dialog.is_behind_nat()
    }
}
