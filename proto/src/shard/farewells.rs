//! Farewells: dialogs that exist only because somebody answered an INVITE of ours that nobody wants
//! any more, or whose call nobody has (SIP.md S3.4; RFC 3261 13.2.2.4). The 2xx is acknowledged,
//! and a BYE repeated until it is answered, for after the ACK the peer says nothing more by itself.
//!
//! Such a dialog belongs to no call, so this lies beside them and in no record: if this node dies
//! too, the session timer of the peer is left.
//!
//! May touch its own list, and what leaves.

use bytes::Bytes;

use super::ground::Ground;
use callring_app::Books;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::FAREWELLS_MAX;
use callring_base::time::Instant;
use callring_sip::dialog::Dialog;
use callring_sip::digest::{Heard, Proof};
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::orphan::{bye_again, bye_in, farewell};
use callring_sip::transaction::client_other::ClientOther;
use callring_sip::transaction::{Action, RELIABLE};

/// A BYE that is under way.
struct Farewell {
    key: CallId,
    call_id: Box<str>,
    peer_tag: Box<str>,
    branch: Box<str>,
    way: Flow,
    said: Bytes,
    bye: ClientOther,
    /// What it shows, once somebody has asked who we are.
    proof: Option<Proof>,
}

impl Farewell {
    /// The BYE was refused by somebody who asks who sends it: it goes again, if he knows us.
    fn show_who_we_are(
        &mut self,
        (ground, books): (&mut Ground, &Books),
        refusal: &Message,
        now: Instant,
    ) {
        if self.proof.is_none() {
            let peer = books.source(self.way.remote.ip());
            self.proof = ground.apps().login(peer).map(Proof::new);
        }
        let Some(proof) = &mut self.proof else {
            return;
        };
        let Ok(bye) = Message::parse(self.said.clone()) else {
            return;
        };
        if proof.hear(refusal) != Heard::Asked {
            return;
        }
        let branch = ground.seal_branch(self.key, &self.call_id);
        let Some(said) = bye_again(&bye, &self.way, &branch, proof) else {
            return;
        };
        let mut actions = Vec::new();
        self.bye = ClientOther::new(RELIABLE, said.clone(), now, &mut actions);
        (self.said, self.branch) = (said, branch);
        ground.carry_out(Some(self.key), &self.way, actions);
    }
}

/// All of one shard.
#[derive(Default)]
pub(super) struct Farewells {
    under_way: Vec<Farewell>,
    next: Option<Instant>,
}

impl Farewells {
    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.next
    }

    pub(super) fn len(&self) -> usize {
        self.under_way.len()
    }

    fn look_ahead(&mut self) {
        self.under_way
            .retain(|one| one.bye.next_deadline().is_some());
        let deadlines = self.under_way.iter().map(|one| one.bye.next_deadline());
        self.next = deadlines.flatten().min();
    }
    /// A 2xx to an INVITE of ours, by its sealed branch, that makes a dialog nobody wants.
    pub(super) fn bid(
        &mut self,
        ground: &mut Ground,
        key: CallId,
        flow: &Flow,
        response: &Message,
        now: Instant,
    ) {
        let Some(mut way) = ground.way_out(flow, Some(key)) else {
            return;
        };
        let call_id = response.call_id();
        let branches = [(); 2].map(|()| ground.seal_branch(key, call_id));
        let [ack, bye] = &branches;
        let Some(farewell) = farewell(response, &way, [ack, bye]) else {
            return ground.answer_late(key, flow, response);
        };
        ground.counts.rejected.count("orphan_2xx");
        if !way.is_stream() {
            way.remote = farewell.next_hop.unwrap_or(flow.remote);
        }
        ground.send_sip(Some(key), way.clone(), farewell.ack);
        let names = [call_id, response.to_tag().unwrap_or_default(), bye];
        self.say(ground, key, names, (way, farewell.bye), now);
    }

    /// Ends a dialog that an owner had made who has lost the call (PROTOCOL.md rule 29).
    pub(super) fn end(&mut self, ground: &mut Ground, key: CallId, dialog: &Dialog, now: Instant) {
        let branch = ground.seal_branch(key, &dialog.call_id);
        let way = ground.way_to(dialog, Some(key));
        if let Some(bye) = way.and_then(|way| bye_in(dialog, &way, &branch)) {
            let names = [dialog.call_id.as_str(), &dialog.remote_tag, &branch];
            self.say(ground, key, names, bye, now);
        }
    }

    /// Says a BYE, unless one is being repeated in that dialog.
    fn say(
        &mut self,
        ground: &mut Ground,
        key: CallId,
        [call_id, peer_tag, branch]: [&str; 3],
        (way, said): (Flow, Bytes),
        now: Instant,
    ) {
        let same = |one: &Farewell| {
            *one.call_id == *call_id && one.peer_tag.eq_ignore_ascii_case(peer_tag)
        };
        if self.under_way.iter().any(same) {
            return;
        }
        let mut actions = Vec::new();
        let bye = ClientOther::new(RELIABLE, said.clone(), now, &mut actions);
        ground.carry_out(Some(key), &way, actions);
        if self.len() < FAREWELLS_MAX {
            self.under_way.push(Farewell {
                key,
                call_id: call_id.into(),
                peer_tag: peer_tag.into(),
                branch: branch.into(),
                way,
                said,
                bye,
                proof: None,
            });
            self.look_ahead();
        }
    }

    /// Whether a response is to one of these; it is taken then.
    pub(super) fn take(
        &mut self,
        ground: (&mut Ground, &Books),
        response: &Message,
        now: Instant,
    ) -> bool {
        if self.under_way.is_empty() || *response.method() != Method::Bye {
            return false;
        }
        let mut said = self.under_way.iter_mut();
        let Some(one) = said.find(|one| Some(&*one.branch) == response.branch()) else {
            return false;
        };
        let status = response.status().unwrap_or_default();
        let mut actions = Vec::new();
        one.bye.on_response(status, now, &mut actions);
        if actions.contains(&Action::Deliver) && matches!(status, 401 | 407) {
            one.show_who_we_are(ground, response, now);
        }
        self.look_ahead();
        true
    }

    /// Repeats what is due.
    pub(super) fn repeat(&mut self, ground: &mut Ground, now: Instant) {
        if self.next.is_none_or(|at| at > now) {
            return;
        }
        for one in &mut self.under_way {
            let mut actions = Vec::new();
            one.bye.on_timeout(now, &mut actions);
            ground.carry_out(Some(one.key), &one.way, actions);
        }
        self.look_ahead();
    }
}
