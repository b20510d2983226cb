//! All requests of our own in a leg, until nothing of them repeats any more: the only place that
//! changes one. RFC 3261 9.1, 13.2.2.4, 17.1.
//!
//! Touches its own list and the outbox. Whoever knows what an outcome means for the leg hears of it
//! by what these methods return.

use super::client::{Ack, Acked, ClientTx, Purpose};
use super::outbox::Outbox;
use crate::effect::{Class, OwnRequestId, What};
use crate::message::Message;
use crate::method::Method;
use crate::transaction::Action;
use crate::transaction::client_invite::ClientInvite;
use crate::transaction::key::ClientKey;
use callring_base::flow::{Flow, FlowId};
use callring_base::time::Instant;

/// Requests of our own, in the order in which they were made.
#[derive(Clone, Debug, Default)]
pub(super) struct Clients {
    list: Vec<ClientTx>,
    last_id: u32,
}

/// What a response was to the request that it answers.
pub(super) struct Heard {
    pub(super) id: OwnRequestId,
    pub(super) method: Method,
    /// There was no final one before it.
    pub(super) open: bool,
    /// A final one that is to be looked at.
    pub(super) delivered: bool,
}

impl Clients {
    // ---- what there is --------------------------------------------------------------------

    pub(super) fn iter(&self) -> impl Iterator<Item = &ClientTx> + Clone {
        self.list.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn find(&self, id: OwnRequestId) -> Option<&ClientTx> {
        self.list.iter().find(|one| one.id == id)
    }

    fn find_mut(&mut self, id: OwnRequestId) -> Option<&mut ClientTx> {
        self.list.iter_mut().find(|one| one.id == id)
    }

    /// The request that `response` is to, if it was let out and has no final one.
    pub(super) fn open_of(&mut self, response: &Message) -> Option<&mut ClientTx> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let mut open = self.list.iter_mut();
        open.find(|one| one.key == key && one.is_out() && one.is_unanswered())
    }

    /// The INVITE that began the leg.
    pub(super) fn dial(&self) -> Option<&ClientTx> {
        self.list.iter().find(|one| one.purpose == Purpose::Dial)
    }

    /// The same, while it has no final response.
    pub(super) fn open_dial(&self) -> Option<&ClientTx> {
        let open = |one: &&ClientTx| one.purpose == Purpose::Dial && one.is_unanswered();
        self.list.iter().find(open)
    }

    /// It was taken back.
    pub(super) fn hush_dial(&mut self) {
        let dials = |one: &&mut ClientTx| one.purpose == Purpose::Dial;
        self.list.iter_mut().filter(dials).for_each(ClientTx::hush);
    }

    pub(super) fn has_open(&self, method: &Method) -> bool {
        let mut list = self.list.iter();
        list.any(|one| one.method == *method && one.is_open())
    }

    /// Whether the peer is being told where the call is, or asked whether it is there.
    pub(super) fn has_open_refresh(&self) -> bool {
        let mut open = self.list.iter().filter(|one| one.is_open());
        open.any(|one| one.purpose == Purpose::Refresh)
    }

    /// Whether the ACK of a 2xx is due.
    pub(super) fn owe_ack(&self) -> bool {
        self.list.iter().any(ClientTx::owes_ack)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.list.iter().filter_map(ClientTx::next_deadline).min()
    }

    // ---- what happens to them -------------------------------------------------------------

    /// A request that is to be let out.
    pub(super) fn begin(&mut self, request: ClientTx, out: &mut Outbox) -> OwnRequestId {
        let id = self.push(request);
        out.change();
        out.ready(Class::Request, What::Request(id));
        id
    }

    fn push(&mut self, request: ClientTx) -> OwnRequestId {
        self.last_id = self.last_id.wrapping_add(1);
        let id = OwnRequestId(self.last_id);
        self.list.push(ClientTx { id, ..request });
        id
    }

    /// The application calls it so.
    pub(super) fn mark(&mut self, id: OwnRequestId, mark: u32) {
        if let Some(client) = self.find_mut(id) {
            client.mark = mark;
        }
    }

    /// ACKs that were to leave by a connection go by another way, those at once that had left.
    pub(super) fn turn_acks(&mut self, lost: FlowId, way: &Flow, out: &mut Outbox) {
        for invite in self.list.iter_mut().filter_map(ClientTx::invite_mut) {
            let left = matches!(invite.ack, Acked::Out(_));
            if let Acked::Decided(ack) | Acked::Out(ack) = &mut invite.ack
                && ack.flow.id() == Some(lost)
            {
                ack.flow = way.clone();
                if left {
                    out.send(ack.flow.clone(), ack.bytes.clone());
                }
            }
        }
    }

    /// It is let out. On whose behalf it was sent.
    pub(super) fn emit(
        &mut self,
        id: OwnRequestId,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<Purpose> {
        let client = self.find_mut(id)?;
        let mut actions = Vec::new();
        client.start(now, &mut actions);
        out.act(&client.flow, actions);
        Some(client.purpose)
    }

    /// Nothing comes of a response to what is not known, or was never let out.
    pub(super) fn on_response(
        &mut self,
        response: &Message,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<Heard> {
        let key = ClientKey::new(response.branch()?, response.method().as_str());
        let status = response.status().unwrap_or(500);
        let client = self.list.iter_mut().find(|one| one.key == key)?;
        if !client.is_out() {
            return None;
        }
        let open = client.is_unanswered();
        let mut actions = Vec::new();
        client.on_response(status, response, now, &mut actions);
        let delivered = status >= 200 && actions.contains(&Action::Deliver);
        out.act(&client.flow, actions);
        Some(Heard {
            id: client.id,
            method: client.method.clone(),
            open,
            delivered,
        })
    }

    /// What is due is sent again. The requests that were not answered in time; those to the
    /// connection that is `gone` have not had theirs.
    pub(super) fn on_timeout(
        &mut self,
        (gone, ended): (Option<FlowId>, bool),
        now: Instant,
        out: &mut Outbox,
    ) -> Vec<OwnRequestId> {
        let mut lost = Vec::new();
        for client in &mut self.list {
            let mut actions = Vec::new();
            client.on_timeout(now, &mut actions);
            client.repeats = client.repeats.saturating_add((!actions.is_empty()).into());
            let failed = |action: &Action| matches!(action, Action::Failed(_));
            if actions.iter().any(failed) {
                if gone.is_some() && client.flow.id() == gone && client.may_wait(ended) {
                    client.start(now, &mut actions);
                } else {
                    lost.push(client.id);
                }
            }
            out.act(&client.flow, actions);
        }
        lost
    }

    /// Repetitions are counted from here on.
    pub(super) fn count_anew(&mut self) {
        self.list.iter_mut().for_each(|one| one.repeats = 0);
    }

    /// What is repeated from now on may be heard.
    pub(super) fn forget_unsaid(&mut self) {
        self.list.iter_mut().for_each(|one| one.unsaid = false);
    }

    /// The request with this branch found no connection: the peer has not heard it.
    pub(super) fn note_unsaid(&mut self, branch: Option<&str>) {
        let found = self
            .list
            .iter_mut()
            .find(|one| Some(&*one.key.branch) == branch);
        if let Some(client) = found {
            client.unsaid = true;
        }
    }

    /// Unanswered requests that are so go by another connection. Those about which nobody knows
    /// whether they were heard, and that may not be said twice, are over; these are they.
    pub(super) fn carry_over(
        &mut self,
        flow: &Flow,
        is: impl Fn(&ClientTx) -> bool,
        now: Instant,
        out: &mut Outbox,
    ) -> Vec<OwnRequestId> {
        let mut unknown = Vec::new();
        let open = |one: &&mut ClientTx| one.is_unanswered() && is(one);
        for client in self.list.iter_mut().filter(open) {
            client.flow = flow.clone();
            if !client.is_out() {
                continue; // it leaves when it is let out
            }
            if client.may_go_again() {
                client.unsaid = false;
                let mut actions = Vec::new();
                client.start(now, &mut actions);
                out.act(&client.flow, actions);
            } else {
                client.stop();
                unknown.push(client.id);
            }
        }
        unknown
    }

    /// A request is not waited for any longer. False if it was not before.
    pub(super) fn give_up(&mut self, id: OwnRequestId) -> bool {
        let invite = self.find_mut(id).and_then(ClientTx::invite_mut);
        invite.is_some_and(|invite| !std::mem::replace(&mut invite.given_up, true))
    }

    /// Nothing of those that are over is kept. A leg has none most of its life, and no room for
    /// any.
    pub(super) fn sweep(&mut self) {
        self.list.retain(|one| !one.is_over());
        if self.list.is_empty() {
            self.list = Vec::new();
        }
    }

    /// Those are not known any more that are so.
    pub(super) fn forget(&mut self, is: impl Fn(&ClientTx) -> bool) {
        self.list.retain(|one| !is(one));
    }

    // ---- INVITEs --------------------------------------------------------------------------

    /// RFC 3262 4: reliable provisionals count in order, and each once; anything else is neither
    /// acknowledged nor seen. Whether this one counts.
    pub(super) fn on_reliable(&mut self, id: OwnRequestId, rseq: u32) -> bool {
        let Some(invite) = self.find_mut(id).and_then(ClientTx::invite_mut) else {
            return false;
        };
        let next = invite.rseq.map(|last| last.saturating_add(1));
        if next.is_some_and(|next| next != rseq) {
            return false;
        }
        invite.rseq = Some(rseq);
        true
    }

    /// The ACK of its 2xx is due.
    pub(super) fn owe_ack_of(&mut self, id: OwnRequestId) {
        if let Some(invite) = self.find_mut(id).and_then(ClientTx::invite_mut) {
            invite.ack = Acked::Due;
        }
    }

    /// The INVITEs whose ACKs are due; they are not owed any more.
    pub(super) fn take_owed_acks(&mut self) -> Vec<OwnRequestId> {
        let mut due = Vec::new();
        for client in &mut self.list {
            let id = client.id;
            if let Some(invite) = client
                .invite_mut()
                .filter(|one| matches!(one.ack, Acked::Due))
            {
                invite.ack = Acked::No;
                due.push(id);
            }
        }
        due
    }

    /// The ACK of a 2xx was written, and is to be let out.
    pub(super) fn decide_ack(&mut self, id: OwnRequestId, ack: Ack, out: &mut Outbox) {
        if let Some(invite) = self.find_mut(id).and_then(ClientTx::invite_mut) {
            invite.ack = Acked::Decided(ack);
            out.change();
            out.ready(Class::Request, What::Ack(id));
        }
    }

    /// Whether an ACK was decided on and not let out yet.
    pub(super) fn has_unsent_ack(&self) -> bool {
        let mut invites = self.list.iter().filter_map(ClientTx::invite);
        invites.any(|invite| matches!(invite.ack, Acked::Decided(_)))
    }

    /// The ACK of a 2xx is let out.
    pub(super) fn emit_ack(&mut self, id: OwnRequestId, out: &mut Outbox) {
        let Some(invite) = self.find_mut(id).and_then(ClientTx::invite_mut) else {
            return;
        };
        if let Acked::Decided(ack) = &invite.ack {
            let ack = ack.clone();
            out.send(ack.flow.clone(), ack.bytes.clone());
            invite.ack = Acked::Out(ack);
        }
    }

    /// The peer has not got the ACK of this INVITE's 2xx.
    pub(super) fn repeat_ack_of(&self, id: OwnRequestId, out: &mut Outbox) {
        let invite = self.find(id).and_then(ClientTx::invite);
        if let Some(Acked::Out(ack)) = invite.map(|invite| &invite.ack) {
            out.send(ack.flow.clone(), ack.bytes.clone());
        }
    }

    /// The last ACK that was let out goes once more: by it the peer has agreed to the next one.
    pub(super) fn repeat_ack(&self, out: &mut Outbox) {
        let sent = |invite: &&ClientTx| {
            let invite = invite.invite();
            invite.is_some_and(|invite| matches!(invite.ack, Acked::Out(_)))
        };
        if let Some(last) = self.list.iter().rfind(sent) {
            self.repeat_ack_of(last.id, out);
        }
    }

    /// The INVITE that the application calls so is to be taken back.
    pub(super) fn take_back(&mut self, mark: u32) {
        let mut list = self.list.iter_mut();
        let found = list.find(|one| one.mark == mark && one.is_open_invite());
        if let Some(invite) = found.and_then(ClientTx::invite_mut) {
            invite.unwanted = true;
        }
    }

    /// One that is to be taken back, and can be; it is no more.
    pub(super) fn take_unwanted(&mut self) -> Option<OwnRequestId> {
        let mut list = self.list.iter_mut().filter(|one| one.is_heard_of());
        list.find_map(|one| {
            let id = one.id;
            let invite = one.invite_mut()?;
            std::mem::take(&mut invite.unwanted).then_some(id)
        })
    }

    /// The INVITE that began the leg is to be sent anew: this one only waits for repetitions of its
    /// refusal, and began nothing.
    pub(super) fn retire_dial(&mut self) {
        let dials = |one: &&mut ClientTx| one.purpose == Purpose::Dial;
        for client in self.list.iter_mut().filter(dials) {
            client.purpose = Purpose::Cancel;
        }
    }

    /// The INVITE that began the leg, as it stands before its first response, for another dialog.
    pub(super) fn fork(&self) -> Self {
        let mut list: Vec<_> = self.dial().cloned().into_iter().collect();
        for invite in list.iter_mut().filter_map(ClientTx::invite_mut) {
            (invite.rseq, invite.ack) = (None, Acked::No);
        }
        Self {
            list,
            last_id: self.last_id,
        }
    }

    // ---- after a takeover -----------------------------------------------------------------

    /// Those that are so leave by another way from now on.
    pub(super) fn go_by(&mut self, way: &Flow, is: impl Fn(&ClientTx) -> bool) {
        let meant = self.list.iter_mut().filter(|one| is(one));
        meant.for_each(|one| one.go_by(way));
    }

    /// Those that are so belong to another connection from now on.
    pub(super) fn follow(&mut self, flow: &Flow, is: impl Fn(&ClientTx) -> bool) {
        let meant = self.list.iter_mut().filter(|one| is(one));
        meant.for_each(|one| one.flow = flow.clone());
    }

    /// Those that an heir sends anew, with numbers of their own; they are not known any more.
    pub(super) fn take_unanswered(&mut self) -> Vec<ClientTx> {
        let mut again = Vec::new();
        for client in std::mem::take(&mut self.list) {
            match client.method {
                Method::Invite => self.list.push(client),
                Method::Cancel => self.list.push(client), // it is of use as it stands only
                Method::Bye if client.is_open() => self.list.push(client),
                // One that was answered only waits for repetitions of its answer.
                _ if !client.is_open() || client.purpose == Purpose::Refresh => {}
                _ => again.push(client),
            }
        }
        again
    }

    /// A BYE that nobody has answered leaves by this flow, once more or, if it may never have left,
    /// by the policy table.
    pub(super) fn repeat_bye(&mut self, flow: &Flow, out: &mut Outbox) {
        let byes = |one: &&mut ClientTx| one.method == Method::Bye && one.is_open();
        for client in self.list.iter_mut().filter(byes) {
            client.flow = flow.clone();
            if client.is_out() {
                out.send(flow.clone(), client.request.clone());
            } else {
                out.ready(Class::Request, What::Request(client.id));
            }
        }
    }

    /// A CANCEL that was not let out yet by the record: whether it has left is not known, and a
    /// repetition does no harm. It goes by `way`, if there is another than before.
    pub(super) fn send_unsent_cancel(&mut self, way: Option<&Flow>, out: &mut Outbox) {
        let unsent = |one: &&mut ClientTx| one.method == Method::Cancel && !one.is_out();
        for client in self.list.iter_mut().filter(unsent) {
            if let Some(way) = way {
                client.go_by(way);
            }
            out.ready(Class::Request, What::Request(client.id));
        }
    }

    /// INVITEs inside the dialog are not waited for any longer. What they were for, and what the
    /// application called them.
    pub(super) fn give_up_invites(&mut self, out: &mut Outbox) -> Vec<(Purpose, u32)> {
        let open = |one: &&mut ClientTx| one.is_open_invite() && one.purpose != Purpose::Dial;
        let mut lost = Vec::new();
        for client in self.list.iter_mut().filter(open) {
            let machine = client.invite().and_then(|invite| invite.machine.as_ref());
            // It may never have left: no request with a higher number goes before it.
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

    // ---- in a record ----------------------------------------------------------------------

    pub(super) fn restore(requests: impl Iterator<Item = ClientTx>) -> Self {
        let mut clients = Self::default();
        for request in requests {
            clients.push(request);
        }
        clients
    }
}
