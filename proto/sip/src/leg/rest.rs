//! When a leg is at rest: nothing is under way in it but what its image tells, so that the image
//! may take its place until the next message. What repeats may still come: it finds the transaction
//! in the image.
//!
//! Reads only. How long a call must have been quiet, and where its image lies, is the switchboard's
//! to know.

use super::client::ClientTx;
use super::life::{Origin, Underway};
use super::{Leg, Stage};
use crate::method::Method;

impl Leg {
    /// Whether its image says all there is to say of it.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let decided = matches!(self.dialog.stage, Stage::Confirmed | Stage::Ended);
        let quiet = self.up().is_none_or(Underway::is_idle);
        decided
            && self.wants_way_back().is_none()
            && self.is_silent()
            && quiet
            && self.is_origin_settled()
            && self.answer.is_idle()
            && self.challenged.is_empty()
            && self.provisionals.is_empty()
            && self.servers.are_settled()
            && self.clients.iter().all(ClientTx::is_settled)
    }

    /// Whether a request that this side sent in the confirmed dialog has no final response.
    #[must_use]
    pub fn has_open_request(&self) -> bool {
        self.dialog.stage == Stage::Confirmed && self.clients.iter().any(ClientTx::is_open)
    }

    /// Whether all that may still come to it is answered by what the message itself says: it was
    /// answered and has ended, and the last words were a BYE and its bare 200.
    #[must_use]
    pub fn is_forgettable(&self) -> bool {
        // What answers an INVITE of ours is acknowledged as often as it comes.
        let ours = |one: &ClientTx| one.method != Method::Invite;
        let known = self.servers.are_bare() && self.clients.iter().all(ours);
        self.ended().is_some() && self.is_at_rest() && known
    }

    /// Whether nothing more comes of what began it. Of a subscription something always may.
    fn is_origin_settled(&self) -> bool {
        match &self.origin {
            Origin::Called => true,
            Origin::Dialled(dialing) => !dialing.is_unsent(),
            Origin::Subscribed(_) => false,
        }
    }
}
