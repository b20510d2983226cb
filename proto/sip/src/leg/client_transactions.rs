//! The client transactions of a leg (RFC 3261 9.1, 13.2.2.4, 17.1).
//!
//! A request is queued at the [gate](crate::effect) when its transaction begins. It is *open* while
//! the leg awaits its final response.
//!
//! The list also stores the ACK for each 2xx, and moves requests to another flow when a connection
//! is lost, or when another cluster member takes the call over from its previous owner. The methods
//! change only the list and the outbox. They return outcomes for the leg to interpret.

use std::sync::Arc;

use bytes::Bytes;
use callring_base::flow::{Flow, FlowId};
use callring_base::time::Instant;

use super::client_transaction::{AckState, ClientTx, InviteState, RequestPurpose, StoredAck};
use super::outbox::Outbox;
use crate::dialog::has_sdp;
use crate::digest::{ChallengeOutcome, Login};
use crate::effect::{Class, ClientRequestId, EndCause, Outgoing, OutgoingKind};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::Action;
use crate::transaction::client_invite::ClientInvite;
use crate::transaction::key::ClientKey;
use crate::write::cancel_of;

/// A leg's client transactions, in order of creation.
#[derive(Clone, Debug, Default)]
pub struct ClientTransactions {
    list: Vec<ClientTx>,
    /// The last request ID assigned.
    last_id: u32,
}

/// The transaction that a response matched, and its state.
pub(super) struct MatchedResponse {
    pub(super) id: ClientRequestId,
    pub(super) method: Method,
    /// The transaction had no final response before this one.
    pub(super) was_pending: bool,
    /// This is a final response that the transaction passes up to the leg.
    pub(super) delivered: bool,
}

/// A previous owner's re-INVITE whose outcome is no longer awaited.
pub(super) struct AbandonedReinvite {
    /// The application's label, if the application sent it.
    pub(super) app_label: Option<u32>,
}

impl ClientTransactions {
    // ---- queries ----

    pub(super) fn iter(&self) -> impl Iterator<Item = &ClientTx> + Clone {
        self.list.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn find(&self, id: ClientRequestId) -> Option<&ClientTx> {
        self.list.iter().find(|client| client.id == id)
    }

    fn find_mut(&mut self, id: ClientRequestId) -> Option<&mut ClientTx> {
        self.list.iter_mut().find(|client| client.id == id)
    }

    fn invite_mut(&mut self, id: ClientRequestId) -> Option<&mut InviteState> {
        self.find_mut(id)?.invite_mut()
    }

    /// Returns the sent, still pending transaction that `response` matches.
    pub(super) fn pending_for(&mut self, response: &Message) -> Option<&mut ClientTx> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        self.list
            .iter_mut()
            .find(|client| client.key == key && client.is_sent() && client.is_unanswered())
    }

    /// Whether `response` belongs to one of the transactions.
    #[must_use]
    pub fn matches(&self, response: &Message) -> bool {
        let branch = response.branch().unwrap_or_default();
        let key = ClientKey::new(branch, response.method().as_str());
        let is_success = matches!(response.status(), Some(200..=299));

        self.iter().any(|client| {
            // When a rejected initial INVITE is retried, `retire_initial_invite` gives its old
            // transaction the purpose `Cancel`. A proxy may still forward a 2xx for that attempt
            // (RFC 3261 16.7), which does not belong to this leg.
            let is_retired =
                client.method == Method::Invite && client.purpose == RequestPurpose::Cancel;
            client.key == key && !(is_success && is_retired)
        })
    }

    /// Whether `response` has the branch of a pending refresh.
    pub(super) fn is_for_open_refresh(&self, response: &Message) -> bool {
        self.iter().any(|client| {
            client.purpose == RequestPurpose::Refresh
                && client.is_open()
                && response.branch() == Some(&client.key.branch)
        })
    }

    /// The leg's initial INVITE.
    pub(super) fn initial_invite(&self) -> Option<&ClientTx> {
        self.iter().find(|client| client.is_initial_invite())
    }

    /// The initial INVITE, while it has no final response.
    pub(super) fn unanswered_initial_invite(&self) -> Option<&ClientTx> {
        self.iter()
            .find(|client| client.is_initial_invite() && client.is_unanswered())
    }

    /// Whether the initial INVITE has this branch.
    pub(crate) fn has_initial_invite_with(&self, branch: &str) -> bool {
        let key = ClientKey::new(branch, "INVITE");
        self.iter()
            .any(|client| client.is_initial_invite() && client.key == key)
    }

    /// The flow of the pending initial INVITE, if `response` belongs to it.
    #[must_use]
    pub fn initial_invite_flow_of(&self, response: &Message) -> Option<&Flow> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let invite = self.unanswered_initial_invite()?;
        (invite.key == key).then_some(&invite.flow)
    }

    /// The Via transport and sent-by of the pending initial INVITE, which is where its responses
    /// go.
    #[must_use]
    pub fn response_address(&self) -> Option<(String, String)> {
        self.unanswered_initial_invite()?.response_address()
    }

    /// The flows of the requests whose final response is awaited.
    pub(super) fn open_flows(&self) -> impl Iterator<Item = &Flow> {
        self.iter()
            .filter(|client| client.is_open())
            .map(|client| &client.flow)
    }

    pub(super) fn has_invite(&self) -> bool {
        self.iter().any(|client| client.method == Method::Invite)
    }

    /// Whether a transaction has this application label.
    pub(super) fn has_label(&self, label: u32) -> bool {
        self.iter().any(|client| client.label == label)
    }

    /// Whether every final response has arrived and, if necessary, been acknowledged.
    pub(super) fn are_complete(&self) -> bool {
        self.iter().all(ClientTx::is_complete)
    }

    pub(super) fn has_open(&self, method: &Method) -> bool {
        self.iter()
            .any(|client| client.method == *method && client.is_open())
    }

    /// Whether our BYE has had no final response yet.
    #[must_use]
    pub fn has_open_bye(&self) -> bool {
        self.has_open(&Method::Bye)
    }

    /// Whether an in-dialog request is being retransmitted over UDP without any response.
    #[must_use]
    pub fn is_retransmitting(&self) -> bool {
        self.iter().any(ClientTx::lacks_udp_response)
    }

    /// Whether a target or session refresh is pending.
    pub(super) fn has_open_refresh(&self) -> bool {
        self.iter()
            .any(|client| client.is_open() && client.purpose == RequestPurpose::Refresh)
    }

    /// Whether the ACK for any 2xx has yet to be built.
    pub(super) fn is_ack_due(&self) -> bool {
        self.list.iter().any(ClientTx::owes_ack)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.list.iter().filter_map(ClientTx::next_deadline).min()
    }

    // ---- events ----

    /// Adds a transaction and queues its request for the gate.
    pub(super) fn begin(&mut self, request: ClientTx, out: &mut Outbox) -> ClientRequestId {
        let id = self.push(request);
        out.mark_changed();
        out.queue(Class::Request, OutgoingKind::Request(id));
        id
    }

    /// Assigns the next ID to a transaction and stores it.
    fn push(&mut self, request: ClientTx) -> ClientRequestId {
        self.last_id = self.last_id.wrapping_add(1);
        let id = ClientRequestId(self.last_id);

        self.list.reserve_exact(1);
        self.list.push(ClientTx { id, ..request });
        id
    }

    /// Sets the application's label for a request.
    pub(super) fn set_label(&mut self, id: ClientRequestId, label: u32) {
        if let Some(client) = self.find_mut(id) {
            client.label = label;
        }
    }

    /// Moves ACKs from a lost connection to another flow, and re-sends those already sent.
    pub(super) fn reroute_acks(
        &mut self,
        is_lost: impl Fn(&Flow) -> bool,
        flow: &Flow,
        out: &mut Outbox,
    ) {
        for invite in self.list.iter_mut().filter_map(ClientTx::invite_mut) {
            let was_sent = matches!(invite.ack, AckState::Sent(_));
            if let AckState::Queued(ack) | AckState::Sent(ack) = &mut invite.ack
                && is_lost(&ack.flow)
            {
                ack.flow = flow.clone();
                if was_sent {
                    out.send(ack.flow.clone(), ack.bytes.clone());
                }
            }
        }
    }

    /// Sends a released request and returns its purpose.
    pub(super) fn emit(
        &mut self,
        id: ClientRequestId,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<RequestPurpose> {
        let client = self.find_mut(id)?;

        let mut actions = Vec::new();
        client.start(now, &mut actions);
        out.send_actions(&client.flow, actions);
        Some(client.purpose)
    }

    /// Passes a response to its transaction. Returns `None` if that is unknown or unreleased.
    pub(super) fn on_response(
        &mut self,
        response: &Message,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<MatchedResponse> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let status = response.status().unwrap_or(500);
        let client = self.list.iter_mut().find(|client| client.key == key)?;
        if !client.is_sent() {
            return None;
        }

        let was_pending = client.is_unanswered();
        let mut actions = Vec::new();
        client.on_response(status, response, now, &mut actions);
        let delivered = status >= 200 && actions.contains(&Action::Deliver);
        out.send_actions(&client.flow, actions);

        Some(MatchedResponse {
            id: client.id,
            method: client.method.clone(),
            was_pending,
            delivered,
        })
    }

    /// Processes the challenge in a 401 or 407, before the leg gets that response. `login` returns
    /// our credentials for the request's flow. Returns `None` if there are none or the request
    /// already has a final response.
    pub(crate) fn on_challenge(
        &mut self,
        rejection: &Message,
        login: &dyn Fn(&Flow) -> Option<Arc<Login>>,
    ) -> Option<ChallengeOutcome> {
        self.pending_for(rejection)?.on_challenge(rejection, login)
    }

    /// Retransmits what is due and returns the requests that timed out. A request that may wait for
    /// a replacement of the connection `lost_flow` is restarted instead.
    pub(super) fn on_timeout(
        &mut self,
        lost_flow: Option<FlowId>,
        leg_ended: bool,
        now: Instant,
        out: &mut Outbox,
    ) -> Vec<ClientRequestId> {
        let mut timed_out = Vec::new();
        for client in &mut self.list {
            let mut actions = Vec::new();
            client.on_timeout(now, &mut actions);
            let fired = !actions.is_empty();
            client.retransmits = client.retransmits.saturating_add(fired.into());

            let has_failed = actions
                .iter()
                .any(|action| matches!(action, Action::Failed(_)));
            if has_failed {
                let is_on_lost_flow = lost_flow.is_some() && client.flow.id() == lost_flow;
                // Restarting the state machine also restarts the transaction's timeout.
                if is_on_lost_flow && client.may_await_reconnect(leg_ended) {
                    client.start(now, &mut actions);
                } else {
                    timed_out.push(client.id);
                }
            }

            out.send_actions(&client.flow, actions);
        }

        timed_out
    }

    /// Discards the digest state of the matching requests, which move to another server.
    pub(super) fn reset_digests(&mut self, predicate: impl Fn(&ClientTx) -> bool) {
        let matching = self.list.iter_mut().filter(|client| predicate(client));
        for digest in matching.filter_map(|client| client.digest.as_mut()) {
            digest.reset();
        }
    }

    /// Moves the in-dialog requests that have had no response over UDP to another server, and
    /// re-sends them. Returns false if there are none.
    pub(super) fn resend_to_other_server(&mut self, flow: &Flow, out: &mut Outbox) -> bool {
        if !self.iter().any(ClientTx::lacks_udp_response) {
            return false;
        }

        self.reset_digests(ClientTx::lacks_udp_response);
        self.set_flow(flow, ClientTx::lacks_udp_response);
        for client in self.iter().filter(|client| client.lacks_udp_response()) {
            out.send(flow.clone(), client.request.clone());
        }
        true
    }

    /// Moves a queued in-dialog request from UDP to the connection that `select` returns for its
    /// flow and size, if any. It returns to UDP if the connection fails (RFC 3261 18.1.1).
    pub fn move_to_tcp(
        &mut self,
        queued: &Outgoing,
        select: &dyn Fn(&Flow, usize) -> Option<Flow>,
    ) {
        // A CANCEL must use the transport of its INVITE (RFC 3261 9.1).
        if let OutgoingKind::Request(id) = queued.kind
            && let Some(client) = self.find_mut(id)
            && !matches!(
                client.purpose,
                RequestPurpose::Dial | RequestPurpose::Cancel
            )
            && let Some(tcp) = select(&client.flow, client.request.len())
        {
            client.udp_fallback = client.change_transport(tcp).map(Box::new);
        }
    }

    /// Re-sends the request with this branch over UDP, if only its size had moved it to TCP.
    /// Returns whether it did.
    pub(super) fn fall_back_to_udp(
        &mut self,
        branch: &str,
        now: Instant,
        out: &mut Outbox,
    ) -> bool {
        let has_branch = |client: &&mut ClientTx| *client.key.branch == *branch && client.is_open();
        let Some(client) = self.list.iter_mut().find(has_branch) else {
            return false;
        };
        let Some(udp) = client.udp_fallback.take() else {
            return false;
        };

        client.change_transport(*udp);
        let id = client.id;
        self.emit(id, now, out);
        out.mark_changed();
        true
    }

    pub(super) fn reset_retransmits(&mut self) {
        for client in &mut self.list {
            client.retransmits = 0;
        }
    }

    /// Clears the undelivered flags, because further retransmissions may reach the peer.
    pub fn clear_undelivered(&mut self) {
        for client in &mut self.list {
            client.undelivered = false;
        }
    }

    /// Records that the request with this branch found no connection.
    pub(super) fn mark_undelivered(&mut self, branch: Option<&str>) {
        let has_branch = |client: &&mut ClientTx| Some(&*client.key.branch) == branch;
        if let Some(client) = self.list.iter_mut().find(has_branch) {
            client.undelivered = true;
        }
    }

    /// Records that `request` could not leave this member. Only a non-idempotent request needs
    /// this: it may be re-sent on another connection only if the peer cannot have received it.
    pub fn on_unsent(&mut self, request: &Bytes) {
        let branch = self
            .iter()
            .find(|client| client.is_non_idempotent() && client.request == *request)
            .map(|client| client.key.branch.clone());
        self.mark_undelivered(branch.as_deref());
    }

    /// Moves matching pending requests to `flow` and re-sends them. Terminates and returns those
    /// that may have been delivered and must not be sent twice.
    pub(super) fn move_to_flow(
        &mut self,
        flow: &Flow,
        predicate: impl Fn(&ClientTx) -> bool,
        now: Instant,
        out: &mut Outbox,
    ) -> Vec<ClientRequestId> {
        let mut terminated = Vec::new();
        let moves = |client: &&mut ClientTx| client.is_unanswered() && predicate(client);
        for client in self.list.iter_mut().filter(moves) {
            client.move_to_flow(flow);
            if !client.is_sent() {
                continue; // sent when released
            }

            if client.may_resend() {
                client.undelivered = false;
                let mut actions = Vec::new();
                client.start(now, &mut actions);
                out.send_actions(&client.flow, actions);
            } else {
                client.stop();
                terminated.push(client.id);
            }
        }

        terminated
    }

    /// Stops waiting for an INVITE's outcome. Returns false if it was already given up.
    pub(super) fn give_up(&mut self, id: ClientRequestId) -> bool {
        match self.invite_mut(id) {
            Some(invite) => !std::mem::replace(&mut invite.given_up, true),
            None => false,
        }
    }

    /// Removes terminated transactions. Frees the list when empty, which it usually is.
    pub(super) fn sweep(&mut self) {
        self.list.retain(|client| !client.is_terminated());
        if self.list.is_empty() {
            self.list = Vec::new();
        }
    }

    pub(super) fn remove_if(&mut self, predicate: impl Fn(&ClientTx) -> bool) {
        self.list.retain(|client| !predicate(client));
    }

    pub(super) fn remove(&mut self, id: ClientRequestId) {
        self.remove_if(|client| client.id == id);
    }

    /// Removes the requests with this method whose final response is awaited.
    pub(super) fn remove_open(&mut self, method: &Method) {
        self.remove_if(|client| client.method == *method && client.is_open());
    }

    /// Stops retransmitting our BYE. Another cluster member that also ran the call, as during a
    /// network partition, has already used its CSeq number.
    pub fn remove_bye(&mut self) {
        self.remove_if(|client| client.method == Method::Bye);
    }

    /// Removes all transactions but re-INVITEs.
    pub(super) fn retain_reinvites(&mut self) {
        self.remove_if(|client| client.is_initial_invite() || client.method != Method::Invite);
    }

    /// Removes the requests that must not be sent after the leg's end.
    pub(super) fn on_leg_ended(&mut self, cause: EndCause) {
        // A ringing INVITE has no timeout, so it would be retransmitted for ever.
        self.remove_if(|client| client.method == Method::Invite && client.is_unanswered());

        if cause == EndCause::PeerBye {
            // Drop an unreleased UPDATE refresh. If it left through another node, it could reach
            // the peer after our 200 to the BYE.
            self.remove_if(|client| {
                client.purpose == RequestPurpose::Refresh
                    && client.method == Method::Update
                    && !client.is_sent()
            });
        }
    }

    // ---- INVITEs ----

    /// Stops retransmitting the cancelled initial INVITE on a stream.
    pub(super) fn stop_initial_invite_on_stream(&mut self) {
        for invite in self
            .list
            .iter_mut()
            .filter(|client| client.is_initial_invite())
        {
            invite.stop_on_stream();
        }
    }

    /// Accepts a reliable provisional response if its RSeq is the next one. Returns false for a
    /// duplicate or out-of-order one, which is neither acknowledged nor processed (RFC 3262 4).
    pub(super) fn try_accept_rseq(&mut self, id: ClientRequestId, rseq: u32) -> bool {
        let Some(invite) = self.invite_mut(id) else {
            return false;
        };

        let next = invite.rseq.map(|last| last.saturating_add(1));
        if next.is_some_and(|next| next != rseq) {
            return false;
        }

        invite.rseq = Some(rseq);
        true
    }

    /// Marks the ACK for this INVITE's 2xx as due.
    pub(super) fn mark_ack_due(&mut self, id: ClientRequestId) {
        if let Some(invite) = self.invite_mut(id) {
            invite.ack = AckState::Due;
        }
    }

    /// Returns the INVITEs whose ACKs are due, and clears that state.
    pub(super) fn take_owed_acks(&mut self) -> Vec<ClientRequestId> {
        let mut due = Vec::new();
        for client in &mut self.list {
            if client.owes_ack()
                && let Some(invite) = client.invite_mut()
            {
                invite.ack = AckState::Absent;
                due.push(client.id);
            }
        }
        due
    }

    /// Stores the ACK for a 2xx and queues it for the gate.
    pub(super) fn queue_ack(&mut self, id: ClientRequestId, ack: StoredAck, out: &mut Outbox) {
        if let Some(invite) = self.invite_mut(id) {
            invite.ack = AckState::Queued(ack);
            out.mark_changed();
            out.queue(Class::Request, OutgoingKind::Ack(id));
        }
    }

    /// Whether an ACK is queued but not yet released.
    pub(super) fn has_unsent_ack(&self) -> bool {
        self.iter()
            .filter_map(ClientTx::invite)
            .any(|invite| matches!(invite.ack, AckState::Queued(_)))
    }

    /// Sends the released ACK for a 2xx.
    pub(super) fn emit_ack(&mut self, id: ClientRequestId, out: &mut Outbox) {
        let Some(invite) = self.invite_mut(id) else {
            return;
        };
        if let AckState::Queued(ack) = &invite.ack {
            let ack = ack.clone();
            out.send(ack.flow.clone(), ack.bytes.clone());
            invite.ack = AckState::Sent(ack);
        }
    }

    /// Retransmits the ACK for this INVITE's 2xx.
    pub(super) fn retransmit_ack(&self, id: ClientRequestId, out: &mut Outbox) {
        let invite = self.find(id).and_then(ClientTx::invite);
        if let Some(AckState::Sent(ack)) = invite.map(|invite| &invite.ack) {
            out.send(ack.flow.clone(), ack.bytes.clone());
        }
    }

    /// Retransmits the ACK for the most recent 2xx.
    pub(super) fn retransmit_last_ack(&self, out: &mut Outbox) {
        let has_sent_ack = |client: &&ClientTx| {
            !client.is_unanswered()
                && client
                    .invite()
                    .is_some_and(|invite| matches!(invite.ack, AckState::Sent(_)))
        };
        if let Some(last) = self.list.iter().rfind(has_sent_ack) {
            self.retransmit_ack(last.id, out);
        }
    }

    /// Records that the INVITE with this application label is to be cancelled. The CANCEL itself is
    /// queued by [`Self::queue_wanted_cancel`].
    pub(super) fn request_cancel(&mut self, label: u32) {
        let found = self
            .list
            .iter_mut()
            .find(|client| client.label == label && client.is_open_invite());
        if let Some(invite) = found.and_then(ClientTx::invite_mut) {
            invite.cancel_wanted = true;
        }
    }

    /// Queues the CANCEL for an INVITE that is to be cancelled and has a provisional response.
    pub(super) fn queue_wanted_cancel(&mut self, headers: &[(String, String)], out: &mut Outbox) {
        for client in self.list.iter_mut().filter(|client| client.is_proceeding()) {
            if let Some(invite) = client.invite_mut()
                && invite.cancel_wanted
            {
                invite.cancel_wanted = false;
                let id = client.id;
                self.cancel(id, headers, out);
                return;
            }
        }
    }

    /// Queues a CANCEL for our INVITE. Returns false if it could not be built.
    pub(super) fn cancel(
        &mut self,
        id: ClientRequestId,
        headers: &[(String, String)],
        out: &mut Outbox,
    ) -> bool {
        let Some(client) = self.find(id) else {
            return false;
        };
        let Some(invite) = client.message() else {
            return false;
        };

        // If the application's header fields are invalid, the CANCEL is sent without them.
        let with_headers = cancel_of(&invite).headers(headers);
        let Ok(request) = with_headers.build().or_else(|_| cancel_of(&invite).build()) else {
            return false;
        };

        let cancel = ClientTx::new(
            &client.key.branch,
            Method::Cancel,
            client.flow.clone(),
            request,
            RequestPurpose::Cancel,
            None,
        );
        self.begin(cancel, out);
        true
    }

    /// Whether we have sent a newer offer since this INVITE of the previous owner. The newer
    /// offer's answer wins, even if it arrived first.
    pub(super) fn is_superseded(&self, id: ClientRequestId) -> bool {
        let offer_cseq = |client: &ClientTx| {
            let request = client.message()?;
            has_sdp(&request).then(|| request.cseq_number())
        };

        let given_up = self.find(id).filter(|client| client.is_given_up());
        let Some(cseq) = given_up.and_then(offer_cseq) else {
            return false;
        };
        self.iter().filter_map(offer_cseq).any(|other| other > cseq)
    }

    /// Retires the initial INVITE before a retry. It gets the purpose `Cancel`, whose outcome is
    /// ignored, and then only absorbs retransmissions of its rejection.
    pub(super) fn retire_initial_invite(&mut self) {
        for client in self
            .list
            .iter_mut()
            .filter(|client| client.is_initial_invite())
        {
            client.purpose = RequestPurpose::Cancel;
        }
    }

    /// Copies the initial INVITE for a new fork, without its RSeq and ACK state.
    pub(super) fn fork(&self) -> Self {
        let mut list: Vec<_> = self.initial_invite().cloned().into_iter().collect();
        for invite in list.iter_mut().filter_map(ClientTx::invite_mut) {
            invite.rseq = None;
            invite.ack = AckState::Absent;
        }

        Self {
            list,
            last_id: self.last_id,
        }
    }

    // ---- after a takeover ----

    /// Sends the matching requests from the member and listener of `flow`, but keeps their
    /// destination addresses. Nothing is re-sent now.
    pub(super) fn change_egress(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool) {
        for client in self.list.iter_mut().filter(|client| predicate(client)) {
            client.change_egress(flow);
        }
    }

    /// Replaces the whole flow of the matching requests, including the destination. Nothing is
    /// re-sent now.
    pub(super) fn set_flow(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool) {
        for client in self.list.iter_mut().filter(|client| predicate(client)) {
            client.flow = flow.clone();
        }
    }

    /// Removes and returns the requests that the new owner must re-issue with new CSeq numbers.
    pub(super) fn take_unanswered(&mut self) -> Vec<ClientTx> {
        let mut pending = Vec::new();
        for client in std::mem::take(&mut self.list) {
            match client.method {
                // These stay. An INVITE's 2xx may still need an ACK, a CANCEL is only valid
                // unchanged, and a BYE is retransmitted as it is.
                Method::Invite | Method::Cancel => self.list.push(client),
                Method::Bye if client.is_open() => self.list.push(client),
                // These are dropped. A completed transaction only absorbs retransmitted responses,
                // and the new owner schedules its own refresh.
                _ if !client.is_open() || client.purpose == RequestPurpose::Refresh => {}
                _ => pending.push(client),
            }
        }
        pending
    }

    /// Retransmits a pending BYE on `flow`, or queues it for the gate if it may never have been
    /// sent.
    pub(super) fn retransmit_bye(&mut self, flow: &Flow, out: &mut Outbox) {
        let is_open_bye = |client: &&mut ClientTx| client.method == Method::Bye && client.is_open();
        for client in self.list.iter_mut().filter(is_open_bye) {
            client.flow = flow.clone();
            if client.is_sent() {
                out.send(flow.clone(), client.request.clone());
            } else {
                out.queue(Class::Request, OutgoingKind::Request(client.id));
            }
        }
    }

    /// Queues a CANCEL that the restored snapshot shows as unreleased, on the new flow if one is
    /// given. It may already have been sent, but a retransmission is harmless.
    pub(super) fn send_unsent_cancel(&mut self, flow: Option<&Flow>, out: &mut Outbox) {
        let unsent = |client: &&mut ClientTx| client.method == Method::Cancel && !client.is_sent();
        for client in self.list.iter_mut().filter(unsent) {
            if let Some(flow) = flow {
                client.change_egress(flow);
            }
            out.queue(Class::Request, OutgoingKind::Request(client.id));
        }
    }

    /// Gives up on pending re-INVITEs and returns them.
    pub(super) fn give_up_reinvites(&mut self, out: &mut Outbox) -> Vec<AbandonedReinvite> {
        let is_open_reinvite =
            |client: &&mut ClientTx| client.is_open_invite() && !client.is_initial_invite();

        let mut abandoned = Vec::new();
        for client in self.list.iter_mut().filter(is_open_reinvite) {
            let machine = client.invite().and_then(|invite| invite.machine.as_ref());
            // The previous owner may never have sent this re-INVITE. Send it now, so that it
            // reaches the peer before any request with a higher CSeq.
            if machine.is_some_and(ClientInvite::is_calling) {
                out.send(client.flow.clone(), client.request.clone());
            }

            if let Some(invite) = client.invite_mut() {
                invite.given_up = true;
            }
            abandoned.push(AbandonedReinvite {
                app_label: (client.purpose == RequestPurpose::App).then_some(client.label),
            });
        }

        abandoned
    }

    // ---- snapshots ----

    pub(super) fn restore(requests: impl Iterator<Item = ClientTx>) -> Self {
        let mut clients = Self::default();
        for request in requests {
            clients.push(request);
        }
        clients
    }
}
