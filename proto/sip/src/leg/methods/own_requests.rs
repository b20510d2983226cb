//! Sends requests within the dialog: those of the application, ACKs, PRACKs and retries.

use bytes::Bytes;
use callring_base::flow::Flow;

use crate::dialog::body::find_sdp;
use crate::dialog::{DialogState, is_session_refresh};
use crate::effect::ClientRequestId;
use crate::leg::client_transaction::{ClientTx, RequestPurpose};
use crate::leg::{CallError, Egress, Leg, PendingRequest};
use crate::method::Method;

/// # Our requests
impl Leg {
    /// Queues an in-dialog request for the gate. `mark` is the application's label for it.
    ///
    /// # Errors
    /// [`CallError`] if the leg has ended, an offer or INVITE is pending, or the request cannot be
    /// built.
    pub fn request(
        &mut self,
        method: Method,
        headers: &[(String, String)],
        body: Option<(&str, &[u8])>,
        mark: u32,
        egress: Egress,
    ) -> Result<ClientRequestId, CallError> {
        if self.dialog.stage == DialogState::Ended {
            return Err(CallError::Ended);
        }
        let with_sdp =
            body.is_some_and(|(content_type, body)| find_sdp(content_type, body).is_some());
        if !self.may_request(&method, with_sdp) {
            return Err(CallError::Busy);
        }

        let headers = match self.lifecycle.refresher() {
            Some(refresher) if is_session_refresh(&method) => refresher.add_timer_fields(headers),
            _ => headers.into(),
        };
        let id = self
            .writer()
            .write(method, RequestPurpose::App, &headers, body, egress)?;
        self.clients.set_label(id, mark);
        Ok(id)
    }

    /// Whether we may send this request now. RFC 3261 14.1 and RFC 3311 5.1 restrict INVITEs and
    /// requests with SDP.
    #[must_use]
    pub fn may_request(&self, method: &Method, with_sdp: bool) -> bool {
        if !self.dialog.is_established() {
            return false;
        }

        let confirmed = self.dialog.stage == DialogState::Confirmed;
        let may_offer =
            self.negotiation.may_offer(confirmed) && !self.provisionals.has_unacked_sdp();
        match method {
            Method::Invite => {
                let has_open_invite = self.clients.has_open(&Method::Invite)
                    || self.provisionals.unanswered_invite(&self.servers).is_some();
                confirmed && may_offer && !has_open_invite && !self.is_unacked()
            }
            Method::Update if with_sdp => may_offer,
            _ => true,
        }
    }

    /// Whether a client transaction with this application label exists.
    #[must_use]
    pub fn has_labelled_request(&self, mark: u32) -> bool {
        self.clients.has_label(mark)
    }

    /// Whether a request that this side sent in the confirmed dialog has no final response.
    #[must_use]
    pub fn has_open_request(&self) -> bool {
        self.dialog.stage == DialogState::Confirmed && self.clients.iter().any(ClientTx::is_open)
    }

    /// Re-issues a request, such as one returned by `Leg::take_unanswered`.
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built.
    pub fn reissue(&mut self, pending: &PendingRequest, egress: Egress) -> Result<(), CallError> {
        self.writer().reissue(pending, egress)
    }

    /// Cancels the re-INVITE labelled `mark` as soon as it has a provisional response (RFC 3261
    /// 9.1).
    pub fn cancel_request(&mut self, mark: u32) {
        self.clients.request_cancel(mark);
        let headers = self.lifecycle.cancel_headers();
        self.clients.queue_wanted_cancel(headers, &mut self.out);
    }

    /// Sends the due retry with credentials and a new CSeq (RFC 3261 22.2).
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built. The application then gets a response event without a
    /// message.
    pub(super) fn send_auth_retry(&mut self, egress: Egress) -> Result<(), CallError> {
        let Some(pending) = self.auth_retries.take() else {
            return Ok(());
        };

        let sent = self.reissue(&pending, egress);
        if sent.is_err()
            && let Some((mark, method)) = pending.reported_as()
        {
            self.out.report_timeout(mark, method);
        }
        sent
    }

    /// Sends the PRACK that is due (RFC 3262 4).
    ///
    /// # Errors
    /// [`CallError`] if it cannot be built; it is then dropped.
    pub(super) fn send_prack(&mut self, egress: Egress) -> Result<(), CallError> {
        let (writer, lifecycle, _) = self.writer_with_senders();
        match lifecycle.up_mut() {
            Some(up) => up.pracks.send(writer, egress),
            None => Ok(()),
        }
    }

    /// Stores the application's SDP answer to an offer that the peer made in a response. Our next
    /// PRACK or ACK carries it. Empty bytes mean no answer.
    pub fn answer_offer(&mut self, sdp: Bytes) {
        self.sdp_answer.set(sdp, &mut self.out);
    }

    /// Delays the ACK or PRACK for the response just received until the application answers its
    /// offer. Has no effect once the leg has ended.
    pub fn await_answer(&mut self) {
        if let Some(up) = self.lifecycle.up()
            && (self.owes_ack() || !up.pracks.is_empty())
        {
            self.sdp_answer.wait(&mut self.out);
        }
    }

    /// Whether our ACK or PRACK is waiting for the application's SDP answer.
    #[must_use]
    pub fn awaits_answer(&self) -> bool {
        self.sdp_answer.is_awaited()
    }

    /// Whether a deferred ACK is due. It is deferred if the 2xx carried an offer or needs another
    /// flow.
    #[must_use]
    pub fn owes_ack(&self) -> bool {
        !self.sdp_answer.is_awaited() && !self.awaits_next_hop() && self.clients.is_ack_due()
    }

    /// Queues the ACKs that are due, on the given flow or else on that of their INVITEs.
    pub fn send_acks(&mut self, flow: Option<&Flow>) {
        for id in self.clients.take_owed_acks() {
            self.writer().acknowledge(id, flow);
        }

        if !self.clients.has_unsent_ack() {
            self.sweep(); // some only waited for their ACK
        }
    }
}
