//! The transactions that the previous owner left pending in a call (SIP.md S4).
//!
//! A record lists the transactions that were in progress when it was written. After a takeover, our
//! own requests are sent again. The UA's requests are offered to the application, and those that it
//! does not keep pending are rejected with a status that makes the UA retry.

use callring_app::Reply;
use callring_sip::call::SipCall;
use callring_sip::dialog::DialogState;
use callring_sip::effect::{LegId, RequestId};
use callring_sip::leg::PendingRequest;
use callring_sip::method::Method;

/// The transactions that the previous owner left pending in one leg.
pub(crate) struct PendingLeg {
    pub(crate) id: LegId,
    /// Our requests that had no final response.
    pub(super) sent_requests: Vec<PendingRequest>,
    /// Whether an INVITE of ours had no final response.
    pub(crate) has_pending_invite: bool,
    /// Whether the dialog is early.
    is_early: bool,
    /// The UA's requests that had no final response.
    received_requests: Vec<(RequestId, Method)>,
}

impl PendingLeg {
    /// Extracts the pending state from a call that has just been decoded.
    pub(crate) fn take(sip: &mut SipCall) -> Vec<Self> {
        let mut pending = Vec::new();
        for id in sip.leg_ids() {
            let Some(leg) = sip.leg_mut(id) else {
                continue;
            };
            pending.push(Self {
                id,
                sent_requests: leg.take_unanswered(),
                has_pending_invite: leg.abandon_reinvites(),
                is_early: leg.dialog().stage == DialogState::Early,
                received_requests: leg.open_requests(),
            });
        }
        pending
    }

    /// Rejects the UA's pending requests that the application did not keep.
    pub(super) fn reject_unless_kept(&self, sip: &mut SipCall, kept: &[(LegId, RequestId)]) {
        for (id, method) in &self.received_requests {
            if kept.contains(&(self.id, *id)) {
                continue;
            }

            let is_invite = *method == Method::Invite;
            if self.is_early && is_invite {
                continue; // the initial INVITE keeps ringing
            }

            // After a 491, the UA retries its re-INVITE (RFC 3261 14.1).
            let reply = if is_invite {
                Reply::new(491)
            } else {
                Reply::new(500).header("Retry-After", "1")
            };
            if let Some(leg) = sip.leg_mut(self.id) {
                // This fails if the application has responded.
                let _ = leg.respond(*id, &reply);
            }
        }
    }
}
