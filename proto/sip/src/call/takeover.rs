//! The transactions that the previous owner left pending in a call (SIP.md S4).
//!
//! A record lists the transactions that were in progress when it was written. After a takeover, our
//! own requests are sent again. The UA's requests are offered to the application, and those that it
//! does not keep pending are rejected with a status that makes the UA retry.

use super::SipCall;
use crate::dialog::DialogState;
use crate::effect::{LegId, RequestId};
use crate::leg::{PendingRequest, Reply};
use crate::method::Method;

/// The transactions that the previous owner left pending in one leg.
#[derive(Debug)]
pub struct PendingLeg {
    /// The leg.
    pub id: LegId,
    /// Our requests that had no final response.
    pub sent_requests: Vec<PendingRequest>,
    /// Whether an INVITE of ours had no final response.
    pub has_pending_invite: bool,
    /// Whether the dialog is early.
    is_early: bool,
    /// The UA's requests that had no final response.
    received_requests: Vec<(RequestId, Method)>,
}

impl PendingLeg {
    /// Extracts the pending transactions of each leg from a call that has just been restored.
    pub fn take(call: &mut SipCall) -> Vec<Self> {
        call.all_mut()
            .map(|entry| Self {
                id: entry.id,
                sent_requests: entry.leg.take_unanswered(),
                has_pending_invite: entry.leg.abandon_reinvites(),
                is_early: entry.leg.dialog().stage == DialogState::Early,
                received_requests: entry.leg.open_requests(),
            })
            .collect()
    }

    /// Rejects the UA's pending requests that the application did not keep.
    pub fn reject_unless_kept(&self, call: &mut SipCall, kept: &[(LegId, RequestId)]) {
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
            if let Some(leg) = call.leg_mut(self.id) {
                // This fails if the application has responded.
                let _ = leg.respond(*id, &reply);
            }
        }
    }
}
