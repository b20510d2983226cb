//! Requests of the peer: which are repetitions, which are refused, and which are the application's.
//! RFC 3261 8.2, 9.2, 12.2.2, 13.3, 14.2, 15.1.2.
//!
//! It asks the part whose business a request is. Must not know how an answer is written or sent.

use super::client::chance_of;
use super::life::{Life, Origin};
use super::notifier::Notifier;
use super::reply::Reply;
use super::server::Open;
use super::{ALLOW, Leg, server_key};
use crate::dialog::offer::Admission;
use crate::dialog::session_timer::{MIN_SE, is_too_small};
use crate::dialog::{Dialog, Order, Stage, has_sdp, is_session_refresh};
use crate::effect::{Cause, Class, Event, RequestId};
use crate::header::{HeaderName, RAck};
use crate::message::Message;
use crate::method::Method;
use crate::reception::unsupported;
use crate::transaction::key::TransactionKey;
use callring_base::flow::Flow;
use callring_base::time::Instant;

impl Leg {
    /// The call that an INVITE without To tag begins, or a SUBSCRIBE; `local_tag` is its sealed
    /// locator.
    #[must_use]
    pub fn incoming(invite: Message, flow: &Flow, local_tag: &str, now: Instant) -> Self {
        let subscribes = *invite.method() == Method::Subscribe;
        let origin = if subscribes {
            Origin::Subscribed(Notifier::of(&invite))
        } else {
            Origin::Called
        };
        let mut call = Self::of(Dialog::incoming(&invite, local_tag, flow), origin);
        if !subscribes && has_sdp(&invite) {
            call.negotiation.on_their_offer(invite.cseq_number());
        }
        call.open(invite, flow, now, true);
        call
    }

    /// A request for this call: inside its dialog, or of a transaction it has.
    pub fn on_request(&mut self, request: Message, flow: &Flow, now: Instant) {
        let before = self.dialog.flow.id();
        self.hear(request, flow, now);
        self.go_by_new_flow(before, now);
    }

    fn hear(&mut self, request: Message, flow: &Flow, now: Instant) {
        let key = server_key(&request);
        if self.repeated(&request, &key, flow, now) {
            return;
        }
        match request.method() {
            Method::Ack => self.on_ack(&request),
            Method::Cancel => self.on_cancel(&request, &key, flow),
            _ if self.is_of_unheard_fork(&request) => {}
            _ if !self.dialog.matches(&request) => {
                self.answers().bare(&request, flow, 481, Class::Refusal);
            }
            // Two BYEs that cross, or one that another member has taken: both ends want the same,
            // and are told that it is so. An heir must know of the end, whoever brought the news.
            Method::Bye if matches!(self.ended(), Some(Cause::OwnBye | Cause::PeerBye)) => {
                self.answers().bare(&request, flow, 200, Class::End);
            }
            _ if self.ended().is_some() => self.answers().bare(&request, flow, 481, Class::End),
            _ => self.on_fresh(request, flow, now),
        }
    }

    /// Whether it is in a dialog that our open INVITE may have made, by a response that is late or
    /// lost: both are repeated, the response first. A 481 would end what a phone has just answered.
    fn is_of_unheard_fork(&self, request: &Message) -> bool {
        let ours = request.to_tag() == Some(&self.dialog.local_tag);
        let other = request.from_tag() != Some(&self.dialog.remote_tag);
        ours && other && self.is_dialing() && self.ended().is_none()
    }

    /// A request that a transaction of ours has seen, or the ACK that ends one.
    pub(super) fn repeated(
        &mut self,
        request: &Message,
        key: &TransactionKey,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let success = match &self.life {
            Life::Up(up) => up.unacked.response(),
            Life::Ended(_) => None,
        };
        let out = &mut self.out;
        let known = self.servers.repeats(request, key, flow, success, now, out);
        if known {
            self.sweep();
        }
        known
    }

    fn on_fresh(&mut self, request: Message, flow: &Flow, now: Instant) {
        // Whoever has overheard the tags may have raised the number: a phone can always hang up.
        if self.dialog.order(&request) == Order::Stale && *request.method() != Method::Bye {
            if self.is_by_another_way(&request, flow, now) {
                return;
            }
            return self.answers().bare(&request, flow, 500, Class::Refusal); // RFC 3261 12.2.2
        }
        if let Err(refusal) = self.screen(&request) {
            return self.refuse(request, flow, now, &refusal);
        }
        let asked = self.clients.has_open(&Method::Refer);
        let Life::Up(up) = &mut self.life else {
            return;
        };
        let admitted = match (&self.origin, request.method()) {
            (_, Method::Subscribe) => return self.on_subscribe(request, flow, now),
            (Origin::Subscribed(_), _) => Notifier::admit(&request),
            (_, Method::Bye) => return self.on_bye(request, flow, now),
            (_, Method::Prack) => return self.on_prack(request, flow, now),
            (_, Method::Invite | Method::Update) => self.admit(&request),
            (_, Method::Info | Method::Options | Method::Message) => Ok(()),
            (_, Method::Refer) => up.referrals.admit(&request),
            (_, Method::Notify) => up.referrals.hear(&request, asked),
            _ => Err(Reply::new(405).header("Allow", ALLOW)),
        };
        match admitted {
            Ok(()) => self.take(request, flow, now),
            Err(refusal) => self.refuse(request, flow, now, &refusal),
        }
    }

    /// Whether it asks for what we have: extensions, and a session long enough.
    fn screen(&self, request: &Message) -> Result<(), Reply> {
        let unknown = unsupported(request);
        if let Some(unknown) = unknown.filter(|tags| !self.dialog.has_required(tags)) {
            return Err(Reply::new(420).header("Unsupported", &unknown)); // RFC 3261 8.2.2.3
        }
        if is_session_refresh(request.method()) && is_too_small(request) {
            return Err(Reply::new(422).header("Min-SE", &MIN_SE.to_string())); // RFC 4028 9
        }
        Ok(())
    }

    /// SUBSCRIBE inside the dialog renews or ends what a REFER began, or what the leg is.
    fn on_subscribe(&mut self, request: Message, flow: &Flow, now: Instant) {
        let Life::Up(up) = &mut self.life else {
            return;
        };
        let (own, renewed) = match &mut self.origin {
            Origin::Called | Origin::Dialled(_) => {
                (false, up.referrals.renew(&request, now, &mut self.out))
            }
            Origin::Subscribed(notifier) => (true, notifier.renew(&request, now)),
        };
        let seconds = match renewed {
            Ok(seconds) => seconds,
            Err(refusal) => return self.refuse(request, flow, now, &refusal),
        };
        self.dialog.on_request(&request, flow);
        self.out.change();
        let reply = Reply::new(200).header("Expires", &seconds.to_string());
        if own {
            self.dialog.set_contact(flow);
            let id = self.answers().take(request, flow, now);
            // Its faults are impossible: the request is open, and the reply bare.
            let _ = self.respond(id, &reply);
        } else {
            let mut answers = self.answers();
            let id = answers.take(request, flow, now);
            answers.quietly(id, &reply);
        }
    }

    fn refuse(&mut self, request: Message, flow: &Flow, now: Instant, reply: &Reply) {
        self.answers().refuse(request, flow, now, reply);
    }

    fn take(&mut self, request: Message, flow: &Flow, now: Instant) {
        self.dialog.on_request(&request, flow);
        if is_session_refresh(request.method()) {
            self.dialog.set_contact(flow); // nothing else changes the target that the peer has
        }
        self.out.change();
        if *request.method() == Method::Invite
            && let Life::Up(up) = &mut self.life
        {
            up.unacked.is_known(); // RFC 3261 14.1: it has had our 2xx
        }
        if is_session_refresh(request.method()) && has_sdp(&request) {
            self.negotiation.on_their_offer(request.cseq_number());
        }
        self.open(request, flow, now, false);
    }

    /// RFC 3262 3: a PRACK that names what is out is answered with 2xx; one that doesn't, 481.
    fn on_prack(&mut self, request: Message, flow: &Flow, now: Instant) {
        let rack = request.header(HeaderName::RAck).map(RAck::parse);
        let Some(Ok(rack)) = rack else {
            return self.refuse(request, flow, now, &Reply::new(400));
        };
        if !self.provisionals.acknowledge(&rack) {
            return self.refuse(request, flow, now, &Reply::new(481));
        }
        self.dialog.on_request(&request, flow);
        self.out.change();
        let described = has_sdp(&request);
        let answered = self.negotiation.on_their_ack(rack.cseq.number);
        match self.negotiation.admits() {
            // RFC 3262 5: an offer of the peer's own, which our 2xx answers.
            Admission::Take if described && !answered => {
                self.negotiation.on_their_offer(request.cseq_number());
                self.open(request, flow, now, false);
            }
            Admission::Glare | Admission::Busy if described && !answered => {
                let refusal = busy(&request);
                self.refuse(request, flow, now, &refusal);
            }
            Admission::Take | Admission::Glare | Admission::Busy => {
                let mut answers = self.answers();
                let id = answers.take(request, flow, now);
                answers.quietly(id, &Reply::new(200));
            }
        }
        self.provisionals.next(&mut self.out);
        self.release_success();
    }

    /// What may change the session meets what is under way.
    fn admit(&self, request: &Message) -> Result<(), Reply> {
        let method = request.method();
        let invite = *method == Method::Invite;
        let mut open = self.servers.open();
        // RFC 3261 14.2: their INVITE meets one of ours.
        let admission = if invite && self.clients.has_open(&Method::Invite) {
            Admission::Glare
        // RFC 3261 14.2, RFC 3311 5.2: one at a time.
        } else if open.any(|one| one.request.method() == method) {
            Admission::Busy
        } else if invite || has_sdp(request) {
            self.negotiation.admits()
        } else {
            Admission::Take
        };
        match admission {
            Admission::Take => Ok(()),
            Admission::Glare => Err(Reply::new(491)),
            Admission::Busy => Err(busy(request)),
        }
    }

    /// RFC 3261 15.1.2.
    fn on_bye(&mut self, request: Message, flow: &Flow, now: Instant) {
        self.dialog.on_request(&request, flow);
        let heard = request.clone();
        let mut answers = self.answers();
        answers.all_quietly(&Reply::new(487));
        let id = answers.take(request, flow, now);
        answers.quietly(id, &Reply::new(200));
        self.end_by(Cause::PeerBye, Some(heard));
    }

    /// RFC 3261 9.2: a CANCEL is answered for itself, and the INVITE, if still open, with 487.
    fn on_cancel(&mut self, cancel: &Message, key: &TransactionKey, flow: &Flow) {
        let invite = key.cancelled_invite();
        let found = invite.and_then(|key| self.servers.named(&key));
        let Some((id, open)) = found else {
            return self.answers().bare(cancel, flow, 481, Class::Refusal);
        };
        // Where members know of the call, whoever takes it over must know that it was cancelled.
        let class = if open && self.dialog.stage == Stage::Early {
            Class::End
        } else {
            Class::Refusal
        };
        self.answers().bare(cancel, flow, 200, class);
        if open {
            self.answers().quietly(id, &Reply::new(487));
            if self.dialog.stage == Stage::Early {
                self.end_by(Cause::Cancelled, Some(cancel.clone()));
            } else {
                self.out.tell(Event::Cancelled(id));
            }
        }
    }

    fn on_ack(&mut self, ack: &Message) {
        // RFC 3261 13.3.1.4: the ACK of a 2xx has the INVITE's number and no transaction.
        let cseq = ack.cseq_number();
        if let Life::Up(up) = &mut self.life
            && up.unacked.is_of(cseq)
            && self.dialog.matches(ack)
        {
            up.unacked.on_ack();
            self.dialog.take_remote_session(ack);
            self.negotiation.on_their_ack(cseq);
            self.out.change();
            self.out.tell(Event::Ack {
                message: ack.clone(),
            });
        }
    }

    fn open(&mut self, request: Message, flow: &Flow, now: Instant, initial: bool) {
        let message = request.clone();
        let id = self.answers().take(request, flow, now);
        self.out.tell(Event::Request {
            id,
            message,
            initial,
        });
    }

    /// Requests that nobody has answered: what an heir finds when the application won't resume
    /// them.
    #[must_use]
    pub fn open_requests(&self) -> Vec<(RequestId, Method)> {
        let open = self.unanswered();
        open.map(|one| (one.id, one.request.method().clone()))
            .collect()
    }

    /// A request that nobody has answered finally.
    #[must_use]
    pub fn open_request(&self, id: RequestId) -> Option<Message> {
        let open = self.servers.find_open(id)?;
        Some(open.request.clone())
    }

    /// The INVITE that nobody has answered finally.
    #[must_use]
    pub fn open_invite(&self) -> Option<(RequestId, Message)> {
        let mut open = self.unanswered();
        let invite = open.find(|one| *one.request.method() == Method::Invite)?;
        Some((invite.id, invite.request.clone()))
    }

    /// Not even by a 2xx that waits.
    fn unanswered(&self) -> impl Iterator<Item = Open<'_>> {
        let held = |one: &Open<'_>| self.provisionals.is_held(one.request.cseq_number());
        self.servers.open().filter(move |one| !held(one))
    }
}

/// What refuses an offer while another is open. RFC 3261 14.2: 0 to 10 s for Retry-After, by
/// chance; the peer's branch is as good as any.
fn busy(request: &Message) -> Reply {
    let pause = chance_of(request.branch().unwrap_or_default()) % 11;
    Reply::new(500).header("Retry-After", &pause.to_string())
}
