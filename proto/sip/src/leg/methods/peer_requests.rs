//! Responds to the peer's requests.
//!
//! A request is *open* until its final response is chosen. That response is then queued at the
//! [gate](crate::effect). The queries here find the open requests, and the outcome of the leg's
//! initial transaction.

use crate::dialog::DialogState;
use crate::effect::{EndCause, RequestId};
use crate::leg::{CallError, Leg, Reply};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::key::TransactionKey;

/// # The peer's requests
impl Leg {
    /// Responds to a request. Any number of provisional responses may precede the final one.
    ///
    /// # Errors
    /// [`CallError`] if the request already has a final response or the response cannot be built.
    pub fn respond(&mut self, id: RequestId, reply: &Reply) -> Result<(), CallError> {
        if let Some(cause) = self.responder().respond(id, reply)? {
            self.end(cause);
        }
        Ok(())
    }

    /// The requests without a final response. A successor rejects those that the application does
    /// not resume.
    #[must_use]
    pub fn open_requests(&self) -> Vec<(RequestId, Method)> {
        self.provisionals
            .unanswered(&self.servers)
            .map(|open| (open.id, open.request.method().clone()))
            .collect()
    }

    /// Returns a request if it has no final response yet.
    #[must_use]
    pub fn open_request(&self, id: RequestId) -> Option<Message> {
        let open = self.servers.find_open(id)?;
        Some(open.request.clone())
    }

    /// The received INVITE that has no final response yet, if any.
    #[must_use]
    pub fn open_invite(&self) -> Option<(RequestId, Message)> {
        let invite = self.provisionals.unanswered_invite(&self.servers)?;
        Some((invite.id, invite.request.clone()))
    }

    /// The peer's latest INVITE or our final response to it, unless the peer has acknowledged that.
    #[doc(hidden)]
    #[must_use]
    pub fn incomplete_invite(&self) -> Option<Message> {
        // Look for an open INVITE first. The latest INVITE may be a later one that overlapped it
        // and has been rejected.
        if let Some((_, pending)) = self.open_invite() {
            return Some(pending);
        }

        let success = || self.lifecycle.up()?.unacked.response();
        let bytes = self.servers.incomplete_invite().or_else(success)?;
        Message::parse(bytes.clone()).ok()
    }

    /// The key of the initial INVITE or SUBSCRIBE server transaction, while it lives.
    #[must_use]
    pub fn invite_key(&self) -> Option<&TransactionKey> {
        self.servers
            .oldest_key_of(self.subscriptions.initial_method())
    }

    /// For the leg's initial transaction `key`, returns `Some(true)` if a 2xx was released,
    /// `Some(false)` if it failed or is pending, and `None` once it has terminated.
    pub(crate) fn outcome_of(&self, key: &TransactionKey) -> Option<bool> {
        if !self.servers.has(key) {
            return None;
        }

        // `Refused` means that we rejected the initial request.
        let refused = self.ended() == Some(EndCause::Refused);
        let accepted = self.dialog.stage != DialogState::Early && !refused;
        Some(self.servers.is_accepted(key).unwrap_or(accepted))
    }

    /// Whether a 2xx is held until a provisional response gets its PRACK (RFC 3262 3).
    #[must_use]
    pub fn holds_success(&self) -> bool {
        self.provisionals.held().is_some()
    }

    /// Whether a 2xx that we have queued or sent is waiting for its ACK.
    #[must_use]
    pub fn is_unacked(&self) -> bool {
        match self.lifecycle.up() {
            Some(up) => up.is_unacked(&self.servers),
            None => self.servers.queued_success().is_some(),
        }
    }
}
