//! The client transactions of a leg (RFC 3261 9.1, 13.2.2.4, 17.1).
//!
//! The methods change only the list and the outbox. They return outcomes for the leg to interpret.

use super::client_transaction::{AckState, ClientTx, InviteState, RequestPurpose, StoredAck};
use super::outbox::Outbox;
use crate::dialog::has_sdp;
use crate::effect::{Class, ClientRequestId, OutgoingKind};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::Action;
use crate::transaction::client_invite::ClientInvite;
use crate::transaction::key::ClientKey;
use crate::write::cancel_of;
use callring_base::flow::{Flow, FlowId};
use callring_base::time::Instant;

/// A leg's client transactions, in order of creation.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientTransactions {
    list: Vec<ClientTx>,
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
        self.list.iter().find(|one| one.id == id)
    }

    fn find_mut(&mut self, id: ClientRequestId) -> Option<&mut ClientTx> {
        self.list.iter_mut().find(|one| one.id == id)
    }

    fn invite_mut(&mut self, id: ClientRequestId) -> Option<&mut InviteState> {
        self.find_mut(id)?.invite_mut()
    }

    /// Returns the sent, still pending transaction that `response` matches.
    pub(super) fn pending_for(&mut self, response: &Message) -> Option<&mut ClientTx> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let mut open = self.list.iter_mut();
        open.find(|one| one.key == key && one.is_sent() && one.is_unanswered())
    }

    /// The leg's initial INVITE.
    pub(super) fn dial(&self) -> Option<&ClientTx> {
        self.iter().find(|one| one.is_dial())
    }

    /// The initial INVITE, while it has no final response.
    pub(super) fn open_dial(&self) -> Option<&ClientTx> {
        self.iter().find(|one| one.is_dial() && one.is_unanswered())
    }

    /// Stops retransmitting the cancelled initial INVITE on a stream.
    pub(super) fn stop_dial_on_stream(&mut self) {
        let dials = self.list.iter_mut().filter(|one| one.is_dial());
        dials.for_each(ClientTx::stop_on_stream);
    }

    pub(super) fn has_open(&self, method: &Method) -> bool {
        let mut list = self.list.iter();
        list.any(|one| one.method == *method && one.is_open())
    }

    /// Whether a target or session refresh is pending.
    pub(super) fn has_open_refresh(&self) -> bool {
        let mut open = self.list.iter().filter(|one| one.is_open());
        open.any(|one| one.purpose == RequestPurpose::Refresh)
    }

    /// Whether the ACK of a 2xx is due.
    pub(super) fn owe_ack(&self) -> bool {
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

    fn push(&mut self, request: ClientTx) -> ClientRequestId {
        self.last_id = self.last_id.wrapping_add(1);
        let id = ClientRequestId(self.last_id);
        self.list.reserve_exact(1);
        self.list.push(ClientTx { id, ..request });
        id
    }

    /// Sets the application's label for a request.
    pub(super) fn mark(&mut self, id: ClientRequestId, mark: u32) {
        if let Some(client) = self.find_mut(id) {
            client.mark = mark;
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
        let client = self.list.iter_mut().find(|one| one.key == key)?;
        if !client.is_sent() {
            return None;
        }
        let open = client.is_unanswered();
        let mut actions = Vec::new();
        client.on_response(status, response, now, &mut actions);
        let delivered = status >= 200 && actions.contains(&Action::Deliver);
        out.send_actions(&client.flow, actions);
        Some(MatchedResponse {
            id: client.id,
            method: client.method.clone(),
            was_pending: open,
            delivered,
        })
    }

    /// Retransmits what is due and returns the requests that timed out. A request that may wait for
    /// a replacement of the lost connection is restarted instead.
    pub(super) fn on_timeout(
        &mut self,
        (lost_flow, ended): (Option<FlowId>, bool),
        now: Instant,
        out: &mut Outbox,
    ) -> Vec<ClientRequestId> {
        let mut lost = Vec::new();
        for client in &mut self.list {
            let mut actions = Vec::new();
            client.on_timeout(now, &mut actions);
            let fired = !actions.is_empty();
            client.retransmits = client.retransmits.saturating_add(fired.into());
            let failed = |action: &Action| matches!(action, Action::Failed(_));
            if actions.iter().any(failed) {
                if lost_flow.is_some() && client.flow.id() == lost_flow && client.may_wait(ended) {
                    client.start(now, &mut actions);
                } else {
                    lost.push(client.id);
                }
            }
            out.send_actions(&client.flow, actions);
        }
        lost
    }

    /// Discards the digest state of the matching requests, which move to another server.
    pub(super) fn reset_digests(&mut self, predicate: impl Fn(&ClientTx) -> bool) {
        let matching = self.list.iter_mut().filter(|one| predicate(one));
        for digest in matching.filter_map(|one| one.digest.as_mut()) {
            digest.reset();
        }
    }

    /// Moves a queued in-dialog request from UDP to the connection that `select` returns for its
    /// flow and size, if any.
    pub(super) fn move_to_tcp(
        &mut self,
        id: ClientRequestId,
        select: &dyn Fn(&Flow, usize) -> Option<Flow>,
    ) {
        // A CANCEL must use the transport of its INVITE (RFC 3261 9.1).
        if let Some(client) = self.find_mut(id)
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
        let mut list = self.list.iter_mut();
        let Some(client) = list.find(|one| *one.key.branch == *branch && one.is_open()) else {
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
        self.list.iter_mut().for_each(|one| one.retransmits = 0);
    }

    /// Clears the undelivered flags, because further retransmissions may reach the peer.
    pub(super) fn clear_undelivered(&mut self) {
        self.list.iter_mut().for_each(|one| one.undelivered = false);
    }

    /// Records that the request with this branch found no connection.
    pub(super) fn mark_undelivered(&mut self, branch: Option<&str>) {
        let mut list = self.list.iter_mut();
        if let Some(client) = list.find(|one| Some(&*one.key.branch) == branch) {
            client.undelivered = true;
        }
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
        let mut unknown = Vec::new();
        let open = |one: &&mut ClientTx| one.is_unanswered() && predicate(one);
        for client in self.list.iter_mut().filter(open) {
            client.move_to(flow);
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
                unknown.push(client.id);
            }
        }
        unknown
    }

    /// Stops waiting for an INVITE's outcome. Returns false if it was already given up.
    pub(super) fn give_up(&mut self, id: ClientRequestId) -> bool {
        let invite = self.invite_mut(id);
        invite.is_some_and(|invite| !std::mem::replace(&mut invite.given_up, true))
    }

    /// Removes terminated transactions. Frees the list when empty, which it usually is.
    pub(super) fn sweep(&mut self) {
        self.list.retain(|one| !one.is_terminated());
        if self.list.is_empty() {
            self.list = Vec::new();
        }
    }

    pub(super) fn remove_if(&mut self, predicate: impl Fn(&ClientTx) -> bool) {
        self.list.retain(|one| !predicate(one));
    }

    pub(super) fn remove(&mut self, id: ClientRequestId) {
        self.remove_if(|one| one.id == id);
    }

    // ---- INVITEs ----

    /// Accepts a reliable provisional response if its RSeq is the next one. Returns false for a
    /// duplicate or out-of-order one, which is neither acknowledged nor processed (RFC 3262 4).
    pub(super) fn on_reliable(&mut self, id: ClientRequestId, rseq: u32) -> bool {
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
    pub(super) fn owe_ack_of(&mut self, id: ClientRequestId) {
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
        let mut invites = self.list.iter().filter_map(ClientTx::invite);
        invites.any(|invite| matches!(invite.ack, AckState::Queued(_)))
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
        let sent = |invite: &&ClientTx| {
            let invite = invite.invite().filter(|_| !invite.is_unanswered());
            invite.is_some_and(|invite| matches!(invite.ack, AckState::Sent(_)))
        };
        if let Some(last) = self.list.iter().rfind(sent) {
            self.retransmit_ack(last.id, out);
        }
    }

    /// Marks the INVITE with this application label for cancellation.
    pub(super) fn request_cancel(&mut self, mark: u32) {
        let mut list = self.list.iter_mut();
        let found = list.find(|one| one.mark == mark && one.is_open_invite());
        if let Some(invite) = found.and_then(ClientTx::invite_mut) {
            invite.cancel_wanted = true;
        }
    }

    /// Queues the CANCEL for an INVITE that is marked for cancellation and has a provisional
    /// response.
    pub(super) fn cancel_marked(&mut self, headers: &[(String, String)], out: &mut Outbox) {
        let mut list = self.list.iter_mut().filter(|one| one.is_proceeding());
        let unmark = |one: &mut ClientTx| {
            std::mem::take(&mut one.invite_mut()?.cancel_wanted).then_some(one.id)
        };
        if let Some(id) = list.find_map(unmark) {
            self.cancel(id, headers, out);
        }
    }

    /// Queues a CANCEL for our INVITE. Returns false if it could not be built.
    pub(super) fn cancel(
        &mut self,
        id: ClientRequestId,
        headers: &[(String, String)],
        out: &mut Outbox,
    ) -> bool {
        let Some(invite) = self.find(id) else {
            return false;
        };
        let (flow, branch) = (invite.flow.clone(), invite.key.branch.clone());
        let Some(invite) = invite.message() else {
            return false;
        };
        let cancel = cancel_of(&invite).headers(headers);
        let Ok(request) = cancel.build().or_else(|_| cancel_of(&invite).build()) else {
            return false;
        };
        let purpose = RequestPurpose::Cancel;
        let client = ClientTx::new(&branch, Method::Cancel, flow, request, purpose, None);
        self.begin(client, out);
        true
    }

    /// Whether a successor has sent a newer offer since this INVITE of the previous owner. The
    /// newer offer's answer wins, even if it arrived first.
    pub(super) fn is_superseded(&self, id: ClientRequestId) -> bool {
        let number = |client: &ClientTx| {
            let request = client.message()?;
            has_sdp(&request).then(|| request.cseq_number())
        };
        let one = self.find(id);
        let one = one.filter(|client| client.is_given_up()).and_then(number);
        one.is_some_and(|one| self.iter().filter_map(number).any(|other| other > one))
    }

    /// Demotes the initial INVITE before a retry. It then only absorbs retransmissions of its
    /// rejection.
    pub(super) fn retire_dial(&mut self) {
        for client in self.list.iter_mut().filter(|one| one.is_dial()) {
            client.purpose = RequestPurpose::Cancel;
        }
    }

    /// Copies the initial INVITE for a new fork, without its RSeq and ACK state.
    pub(super) fn fork(&self) -> Self {
        let mut list: Vec<_> = self.dial().cloned().into_iter().collect();
        for invite in list.iter_mut().filter_map(ClientTx::invite_mut) {
            (invite.rseq, invite.ack) = (None, AckState::Absent);
        }
        Self {
            list,
            last_id: self.last_id,
        }
    }

    // ---- after a takeover ----

    /// Changes the egress of matching requests but keeps their destinations.
    pub(super) fn reroute(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool) {
        let matching = self.list.iter_mut().filter(|one| predicate(one));
        matching.for_each(|one| one.reroute(flow));
    }

    /// Replaces the flow of matching requests.
    pub(super) fn set_flow(&mut self, flow: &Flow, predicate: impl Fn(&ClientTx) -> bool) {
        let matching = self.list.iter_mut().filter(|one| predicate(one));
        matching.for_each(|one| one.flow = flow.clone());
    }

    /// Removes and returns the requests that a successor must re-issue with new CSeq numbers.
    pub(super) fn take_unanswered(&mut self) -> Vec<ClientTx> {
        let mut pending = Vec::new();
        for client in std::mem::take(&mut self.list) {
            match client.method {
                Method::Invite => self.list.push(client),
                Method::Cancel => self.list.push(client), // only valid unchanged
                Method::Bye if client.is_open() => self.list.push(client),
                // A completed transaction only absorbs retransmitted responses.
                _ if !client.is_open() || client.purpose == RequestPurpose::Refresh => {}
                _ => pending.push(client),
            }
        }
        pending
    }

    /// Retransmits a pending BYE on `flow`, or queues it for the gate if it may never have been
    /// sent.
    pub(super) fn retransmit_bye(&mut self, flow: &Flow, out: &mut Outbox) {
        let byes = |one: &&mut ClientTx| one.method == Method::Bye && one.is_open();
        for client in self.list.iter_mut().filter(byes) {
            client.flow = flow.clone();
            if client.is_sent() {
                out.send(flow.clone(), client.request.clone());
            } else {
                out.queue(Class::Request, OutgoingKind::Request(client.id));
            }
        }
    }

    /// Queues a CANCEL that the record shows as unreleased, on the new flow if one is given. It may
    /// already have been sent, but a retransmission is harmless.
    pub(super) fn send_unsent_cancel(&mut self, flow: Option<&Flow>, out: &mut Outbox) {
        let unsent = |one: &&mut ClientTx| one.method == Method::Cancel && !one.is_sent();
        for client in self.list.iter_mut().filter(unsent) {
            if let Some(flow) = flow {
                client.reroute(flow);
            }
            out.queue(Class::Request, OutgoingKind::Request(client.id));
        }
    }

    /// Gives up on pending re-INVITEs and returns their purposes and application labels.
    pub(super) fn give_up_invites(&mut self, out: &mut Outbox) -> Vec<(RequestPurpose, u32)> {
        let open = |one: &&mut ClientTx| one.is_open_invite() && !one.is_dial();
        let mut lost = Vec::new();
        for client in self.list.iter_mut().filter(open) {
            let machine = client.invite().and_then(|invite| invite.machine.as_ref());
            // It may never have been sent, and no request with a higher CSeq may overtake it.
            if machine.is_some_and(ClientInvite::is_calling) {
                out.send(client.flow.clone(), client.request.clone());
            }
            if let Some(invite) = client.invite_mut() {
                invite.given_up = true;
            }
            lost.push((client.purpose, client.mark));
        }
        lost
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
