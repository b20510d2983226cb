//! Our answers to the peer's requests: from an application's verb, or our own, to a response that
//! its transaction repeats. RFC 3261 8.2.6, 12.1.1, 13.3.1, 14.2.
//!
//! [`Answers`] touches what an answer is made of. What an answer means for the leg, and what
//! follows when it has been let out, is in [`Leg::respond`] and [`Leg::emit`].

use std::borrow::Cow;

use bytes::Bytes;

use super::client::chance_of;
use super::life::{Life, Origin};
use super::offers::{follow, settle};
use super::outbox::Outbox;
use super::provisional::Provisionals;
use super::reply::{Reliability, Reply, Setting, write_reply};
use super::server::Servers;
use super::{CallError, Leg, reply_flow};
use crate::dialog::body::{with_description, without_description};
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, Stage, has_sdp, is_session_refresh};
use crate::effect::{Cause, Class, Outgoing, RequestId, What};
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::write::ResponseBuilder;
use callring_base::flow::Flow;
use callring_base::time::Instant;

const SDP: &str = "application/sdp";

/// What answering may touch.
pub(super) struct Answers<'a> {
    dialog: &'a mut Dialog,
    servers: &'a mut Servers,
    provisionals: &'a mut Provisionals,
    negotiation: &'a mut Negotiation,
    out: &'a mut Outbox,
    /// The method that made the leg.
    made: &'a Method,
}

impl Answers<'_> {
    /// A request that is to be answered.
    pub(super) fn take(&mut self, request: Message, flow: &Flow, now: Instant) -> RequestId {
        self.servers.begin(request, flow, self.made, now, self.out)
    }

    /// Refuses a request of the dialog: its number counts, and its repetitions get the same answer.
    pub(super) fn refuse(&mut self, request: Message, flow: &Flow, now: Instant, reply: &Reply) {
        self.dialog.remote_seq = Some(request.cseq_number());
        self.out.change();
        let id = self.take(request, flow, now);
        self.decide(id, reply, Class::Refusal);
    }

    /// Answers without a transaction: the same request would be answered the same again.
    pub(super) fn bare(&mut self, request: &Message, flow: &Flow, status: u16, class: Class) {
        let builder = ResponseBuilder::new(request, status)
            .source(flow.remote)
            .to_tag(self.dialog.local_tag.as_str());
        if let Ok(bytes) = builder.build() {
            // It may tell of a state that is not safe yet (an end, say): behind what is held.
            let what = What::Bare(Box::new(reply_flow(request, flow)), bytes);
            self.out.ready(class, what);
        }
    }

    /// An answer of our own, which the application need not hear of.
    pub(super) fn quietly(&mut self, id: RequestId, reply: &Reply) {
        let class = if self.dialog.stage == Stage::Early {
            Class::End
        } else {
            Class::Answer
        };
        self.decide(id, reply, class);
    }

    /// The same to all that are open.
    pub(super) fn all_quietly(&mut self, reply: &Reply) {
        let open: Vec<RequestId> = self.servers.open().map(|one| one.id).collect();
        for id in open {
            self.quietly(id, reply);
        }
    }

    fn decide(&mut self, id: RequestId, reply: &Reply, class: Class) {
        let Some(open) = self.servers.find_open(id) else {
            return;
        };
        let request = Message::clone(open.request);
        let setting = Setting {
            local_tag: &self.dialog.local_tag,
            ..Setting::default()
        };
        let Ok(bytes) = write_reply(&request, reply, open.reply, setting) else {
            return;
        };
        self.on_decided(&request, reply);
        self.settle(id, reply.status, bytes, class);
    }

    /// A final response was decided on: what hangs on its request is over.
    fn on_decided(&mut self, request: &Message, reply: &Reply) {
        let cseq = request.cseq_number();
        if *request.method() == Method::Invite {
            self.provisionals.on_final(cseq);
        }
        if !reply.is_accepting() {
            self.negotiation.on_our_response_lost(cseq);
        }
        self.negotiation.on_their_request_done(cseq);
    }

    fn settle(&mut self, id: RequestId, status: u16, bytes: Bytes, class: Class) {
        self.servers.decide(id, status, bytes);
        self.out.ready(class, What::Final(id));
    }

    /// A provisional response, reliably if it is wanted and can be.
    fn provisionally(
        &mut self,
        id: RequestId,
        request: &Message,
        reply: &Reply,
        flow: &Flow,
    ) -> Result<(), CallError> {
        let invite = *request.method() == Method::Invite;
        let forced = request.lists(HeaderName::Require, "100rel");
        let able = forced || request.lists(HeaderName::Supported, "100rel");
        let wanted = forced || reply.reliability != Reliability::Plain;
        let cseq = request.cseq_number();
        // RFC 3261 13.2.1: who has made no offer finds one in the first reliable response.
        let early = !has_sdp(request) && !reply.is_described();
        let early = early && !self.negotiation.has_answered(cseq);
        if invite && forced && early && reply.status > 100 {
            return Ok(()); // it takes no other, so it hears nothing yet
        }
        let reliable = invite && able && wanted && !early && reply.status > 100;
        let rseq = if reliable {
            let chance = chance_of(request.branch().unwrap_or_default());
            let drawn = self.provisionals.draw_rseq(cseq, chance);
            Some(drawn.ok_or(CallError::TooMany)?)
        } else {
            None
        };
        let reply = if reliable {
            self.described(request, reply)
        } else {
            Cow::Borrowed(reply)
        };
        let refresh = is_session_refresh(request.method());
        let setting = Setting {
            local_tag: &self.dialog.local_tag,
            contact: refresh.then(|| self.dialog.contact.clone()),
            initial: self.dialog.stage == Stage::Early,
            timer: None,
            rseq,
        };
        let bytes = write_reply(request, &reply, flow, setting)?;
        if let Some(rseq) = rseq {
            let described = reply.is_described();
            let provisionals = &mut self.provisionals;
            provisionals.queue((cseq, rseq), described, bytes, self.out);
        } else {
            let what = What::Provisional(id, bytes);
            self.out.ready(Class::Provisional, what);
        }
        Ok(())
    }

    /// The reply with its session description as it may be said: with the right version, and only
    /// where offer and answer have a place for it.
    fn described<'r>(&mut self, request: &Message, reply: &'r Reply) -> Cow<'r, Reply> {
        if reply.status >= 300 {
            return Cow::Borrowed(reply);
        }
        let invite = *request.method() == Method::Invite;
        let mut reply = Cow::Borrowed(reply);
        let local = &self.dialog.session.local;
        // RFC 3261 14.2: what asks for an offer gets the last description at least.
        if invite && reply.is_accepting() && reply.body.is_none() && !has_sdp(request) {
            let body = (!local.is_empty()).then(|| (SDP.to_owned(), local.clone()));
            reply.to_mut().body = body;
        }
        if !reply.is_described() {
            return reply;
        }
        let cseq = request.cseq_number();
        if invite && !self.negotiation.on_our_response(cseq) {
            // RFC 3261 13.2.1: it was said reliably before. What stands beside it was not.
            let others = |(kind, body): (String, Bytes)| without_description(&kind, &body);
            let own = reply.to_mut();
            own.body = own.body.take().and_then(others);
            return reply;
        }
        if let Some((kind, body)) = &mut reply.to_mut().body
            && let Some(said) = with_description(kind, body, |answer| {
                follow(self.negotiation, &self.dialog.session, answer)
            })
        {
            *body = said;
        }
        if !invite {
            self.negotiation.on_our_answer(cseq);
        }
        settle(self.negotiation, &mut self.dialog.session);
        reply
    }
}

/// Whether the sender of an INVITE takes reliable provisionals (RFC 3262 3).
fn knows_reliables(invite: &Message) -> bool {
    let lists = |name| invite.lists(name, "100rel");
    lists(HeaderName::Require) || lists(HeaderName::Supported)
}

impl Leg {
    /// Whether a 2xx waits for the PRACK of a provisional (RFC 3262 3).
    #[must_use]
    pub fn holds_success(&self) -> bool {
        self.provisionals.held().is_some()
    }

    pub(super) fn answers(&mut self) -> Answers<'_> {
        let made = self.made_by();
        Answers {
            dialog: &mut self.dialog,
            servers: &mut self.servers,
            provisionals: &mut self.provisionals,
            negotiation: &mut self.negotiation,
            out: &mut self.out,
            made,
        }
    }

    /// Answers a request. A provisional may be followed by others, a final by nothing.
    ///
    /// # Errors
    /// [`CallError`] if it was answered before or the response can't be written.
    pub fn respond(&mut self, id: RequestId, reply: &Reply) -> Result<(), CallError> {
        let open = self.servers.find_open(id).ok_or(CallError::Answered)?;
        let cseq = open.request.cseq_number();
        if self.provisionals.is_held(cseq) {
            return Err(CallError::Answered);
        }
        let (request, flow) = (Message::clone(open.request), open.reply.clone());
        let invite = *request.method() == Method::Invite;
        if reply.status < 200 {
            if invite && reply.reliability == Reliability::Needed && !knows_reliables(&request) {
                // RFC 3261 21.4.16.
                return self.respond(id, &Reply::new(421).header("Require", "100rel"));
            }
            return self.answers().provisionally(id, &request, reply, &flow);
        }
        if invite && reply.is_accepting() && self.provisionals.must_wait(cseq, &self.negotiation) {
            // RFC 3262 3: no 2xx while a description of ours is not acknowledged.
            self.provisionals.hold(cseq, reply.clone());
            self.out.change();
            return Ok(());
        }
        self.respond_finally(id, &request, reply, &flow)
    }

    /// Decides on a 2xx that had to wait, if it needn't any more.
    pub(super) fn release_success(&mut self) {
        if let Some((cseq, reply)) = self.provisionals.take_ready(&self.negotiation)
            && let Some((id, _)) = self.servers.invite(cseq)
        {
            // It was an application's, and the request is open still.
            let _ = self.respond(id, &reply);
        }
    }

    fn respond_finally(
        &mut self,
        id: RequestId,
        request: &Message,
        reply: &Reply,
        flow: &Flow,
    ) -> Result<(), CallError> {
        let method = request.method();
        let invite = *method == Method::Invite;
        let initial = self.dialog.stage == Stage::Early;
        let accepted = reply.is_accepting();
        let refresh = is_session_refresh(method) && reply.status < 300;
        let subscribes = *method == Method::Subscribe;
        let creates = initial && (invite || subscribes);
        let timer = (refresh && accepted)
            .then(|| reply.timer(request, flow))
            .flatten();
        let mut reply = self.answers().described(request, reply);
        match (&mut self.origin, &mut self.life) {
            (Origin::Subscribed(notifier), _) if subscribes && accepted => {
                notifier.accept(request, reply.to_mut());
            }
            (_, Life::Up(up)) if *method == Method::Refer && accepted => {
                up.referrals.accept(request, reply.to_mut());
            }
            _ => {}
        }
        let setting = Setting {
            local_tag: &self.dialog.local_tag,
            contact: (refresh || subscribes && accepted).then(|| self.dialog.contact.clone()),
            initial,
            timer,
            rseq: None,
        };
        let bytes = write_reply(request, &reply, flow, setting)?;
        let class = if creates && !accepted {
            Class::End
        } else {
            Class::Answer
        };
        self.out.change_if(class == Class::Answer);
        if creates {
            self.status = Some(reply.status);
        }
        self.answers().on_decided(request, &reply);
        if creates && accepted {
            self.dialog.stage = Stage::Confirmed;
        }
        if refresh {
            if !creates {
                // The first one counts from the start, and others may have come since.
                self.dialog.take_remote_session(request);
            }
            // Its Contact is the word that an heir would have sent, and it is a sign of life.
            if let Life::Up(up) = &mut self.life {
                up.upkeep.agree(timer);
            }
        }
        self.answers().settle(id, reply.status, bytes, class);
        if class == Class::End {
            self.end(Cause::Refused);
        }
        if !invite {
            self.release_success();
        }
        Ok(())
    }

    /// Lets an output out: its transaction sends it, and its timers start now.
    pub fn emit(&mut self, outgoing: Outgoing, now: Instant) {
        let (servers, out) = (&mut self.servers, &mut self.out);
        match outgoing.what {
            What::Bare(flow, bytes) => out.send(*flow, bytes),
            What::Provisional(id, bytes) => servers.provisional(id, bytes, out),
            What::Reliable(rseq) => self.provisionals.emit(rseq, servers, now, out),
            What::Final(id) => self.emit_final(id, now),
            What::Request(id) => self.emit_request(id, now),
            What::Ack(id) => self.emit_ack(id),
        }
    }

    fn emit_final(&mut self, id: RequestId, now: Instant) {
        let Some(sent) = self.servers.finish(id, now, &mut self.out) else {
            return;
        };
        if sent.status < 300
            && let Life::Up(up) = &mut self.life
        {
            let refreshed = is_session_refresh(&sent.method);
            let told_at_once = match (&mut self.origin, &sent.method) {
                (Origin::Subscribed(notifier), Method::Subscribe) => notifier.start(now),
                (_, Method::Refer) => up.referrals.start(sent.cseq, now),
                _ => false,
            };
            if told_at_once {
                up.pace.at = Some(now);
            }
            if sent.method == Method::Invite {
                up.unacked.begin(sent, now);
            }
            if refreshed {
                up.upkeep.start(now);
            }
        }
        self.sweep();
    }
}
