//! What a phone does when it is called, and what it answers to requests.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::time::Instant;
use callring_proto::sip::{HeaderName, Message, Method, ResponseBuilder};

use super::manner::{Rings, Step};
use super::media::Media;
use super::user::{Now, SOON, Stage, User, Wish};
use crate::phone::{T1, T1_X64, T2};

/// Something that a phone does of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Does {
    /// Asks something, so many times before.
    Step(Step, u8),
    Ring,
    PickUp,
}

/// The INVITE that a phone is called by.
#[derive(Debug)]
pub(super) struct Invited {
    message: Message,
    node: usize,
    /// Somebody else who speaks before the phone is answered, with a tag of its own.
    announcer: Option<(String, Media)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    /// The 2xx of the INVITE with this number.
    Accepted(u32),
    /// The INVITE that began it was taken back.
    Refusal,
    /// A reliable provisional response.
    Progress,
}

/// An answer that is repeated until it is acknowledged.
#[derive(Debug)]
pub(super) struct Told {
    what: What,
    bytes: Bytes,
    node: usize,
    again: Instant,
    interval: Duration,
    gives_up: Instant,
}

impl Told {
    pub(super) fn due(&self) -> Instant {
        self.again.min(self.gives_up)
    }
}

fn key(message: &Message) -> String {
    let branch = message.branch().unwrap_or_default();
    format!("{branch} {}", message.method())
}

impl User {
    /// The phone is called.
    pub(super) fn is_called(&mut self, message: Message, node: usize, at: Instant) {
        let value = |name| message.header(name).unwrap_or_default();
        self.own = value(HeaderName::To).to_owned();
        self.other = match value(HeaderName::From).split_once(";tag=") {
            Some((uri, _)) => uri.to_owned(),
            None => value(HeaderName::From).to_owned(),
        };
        self.call_id = message.call_id().to_owned();
        self.peer = message.from_tag().map(str::to_owned);
        self.heard = message.cseq_number();
        self.learn(&message);
        self.invited = Some(Invited {
            message,
            node,
            announcer: None,
        });
        self.plan(at + self.manner.picks_up / 4, Does::Ring);
        self.plan(at + self.manner.picks_up, Does::PickUp);
    }

    pub(super) fn on_called(&mut self, does: Does, now: &mut Now<'_>) {
        if self.stage != Stage::Early {
            return;
        }
        match does {
            Does::Step(..) => {}
            Does::Ring => self.ring(now),
            Does::PickUp if !self.told.is_empty() || !self.asked.is_empty() => {
                self.plan(now.at + SOON, does); // RFC 3262 5, RFC 6337 3.1.1
            }
            Does::PickUp => self.pick_up(now),
        }
    }

    fn tell(&mut self, what: What, bytes: Bytes, node: usize, at: Instant) {
        self.told.push(Told {
            what,
            bytes,
            node,
            again: at,
            interval: T1,
            gives_up: at + T1_X64,
        });
    }

    fn ring(&mut self, now: &mut Now<'_>) {
        let Some(mut invited) = self.invited.take() else {
            return;
        };
        let invite = &invited.message;
        let offer = invite.body();
        let can = |name| invite.lists(name, "100rel");
        let reliable = self.manner.reliable && can(HeaderName::Supported);
        let mut announcer = None;
        let says = match self.manner.rings {
            Rings::Plainly => None,
            Rings::Preview if reliable => None,
            // RFC 3261 13.2.1: an offer has to be reliable.
            _ if offer.is_empty() && !reliable => None,
            Rings::Announced => {
                let tag = format!("{}-announces", self.tag);
                let mut media = Media::new(&tag, 30_000);
                let says = match offer.is_empty() {
                    true => Some(media.offer()),
                    false => now.heard(media.answer(offer, false)),
                };
                announcer = Some((tag, media));
                says
            }
            Rings::Early | Rings::Preview if offer.is_empty() => Some(self.media.offer()),
            Rings::Early | Rings::Preview => now.heard(self.media.answer(offer, false)),
        };
        let tag = announcer.as_ref().map_or(&self.tag, |(tag, _)| tag);
        let mut answer = ResponseBuilder::new(invite, if says.is_some() { 183 } else { 180 })
            .to_tag(tag)
            .contact(&self.contact)
            .header("Allow", self.allow());
        let reliable = reliable && says.is_some();
        if reliable {
            answer = answer.header("Require", "100rel").header("RSeq", "1");
        }
        if let Some(says) = says {
            answer = answer.body("application/sdp", says.to_vec());
        }
        let answer = answer.build().expect("an answer can be written");
        let node = invited.node;
        invited.announcer = announcer;
        self.invited = Some(invited);
        if reliable {
            self.tell(What::Progress, answer, node, now.at);
        } else {
            now.wishes.push(Wish::Send(node, answer));
        }
    }

    fn pick_up(&mut self, now: &mut Now<'_>) {
        let Some(invited) = self.invited.take() else {
            return;
        };
        self.stage = Stage::Up;
        let invite = &invited.message;
        let body = match invite.body() {
            _ if self.early => None, // RFC 6337 3.1.1: it was said
            [] => Some(self.media.offer()),
            offer => {
                let anew = self.manner.rings == Rings::Preview;
                now.heard(self.media.answer(offer, anew))
            }
        };
        let answer = self.answer(invite, 200, body);
        let (number, node) = (invite.cseq_number(), invited.node);
        self.invited = Some(invited);
        self.tell(What::Accepted(number), answer, node, now.at);
    }

    pub(super) fn repeat_told(&mut self, now: &mut Now<'_>) {
        let lost = |one: &&Told| one.gives_up <= now.at;
        match self.told.iter().find(lost).map(|one| one.what) {
            None => {}
            Some(What::Refusal) => self.told.clear(), // whoever sent the INVITE may have died
            Some(what) => {
                now.blame(format!("{what:?} was never acknowledged"));
                return self.over();
            }
        }
        for one in self.told.iter_mut().filter(|one| one.again <= now.at) {
            now.wishes.push(Wish::Send(one.node, one.bytes.clone()));
            one.again = now.at + one.interval;
            one.interval = (one.interval * 2).min(T2);
        }
    }

    fn answer(&self, request: &Message, status: u16, body: Option<Bytes>) -> Bytes {
        let mut answer = ResponseBuilder::new(request, status);
        if request.to_tag().is_none() {
            answer = answer.to_tag(&self.tag);
        }
        if matches!(request.method(), Method::Invite | Method::Update) && status < 300 {
            answer = answer.contact(&self.contact).header("Allow", self.allow());
        }
        if let Some(body) = body {
            answer = answer.body("application/sdp", body.to_vec());
        }
        answer.build().expect("an answer can be written")
    }

    /// A request from a node.
    pub(super) fn on_request(&mut self, message: &Message, from: usize, now: &mut Now<'_>) {
        if *message.method() == Method::Ack {
            return self.on_ack(message, now);
        }
        let key = key(message);
        if let Some((_, known)) = self.answers.iter().find(|(of, _)| *of == key) {
            return now.wishes.push(Wish::Send(from, known.clone()));
        }
        let first = self.invited.as_ref();
        if first.is_some_and(|first| first.message.branch() == message.branch())
            && *message.method() == Method::Invite
        {
            return; // it will be answered, or has been
        }
        let (status, body) = match self.judge(message, now) {
            Ok(body) => (200, body),
            Err(status) => (status, None),
        };
        let answer = self.answer(message, status, body);
        if *message.method() == Method::Invite && status < 300 {
            let number = message.cseq_number();
            self.told.retain(|one| one.what == What::Progress);
            self.answers.push((key, answer.clone()));
            return self.tell(What::Accepted(number), answer, from, now.at);
        }
        self.answers.push((key, answer.clone()));
        now.wishes.push(Wish::Send(from, answer));
        if *message.method() == Method::Bye {
            self.over();
        }
        if *message.method() == Method::Cancel && self.stage == Stage::Early {
            self.is_taken_back(now);
        }
    }

    /// The INVITE is wanted no more.
    fn is_taken_back(&mut self, now: &mut Now<'_>) {
        self.over();
        if let Some(Invited { message, node, .. }) = &self.invited {
            let answer = self.answer(message, 487, None);
            self.tell(What::Refusal, answer, *node, now.at);
        }
    }

    /// What to say to a request in the dialog: a description, or why not.
    fn judge(&mut self, message: &Message, now: &mut Now<'_>) -> Result<Option<Bytes>, u16> {
        let method = message.method();
        if *method == Method::Cancel {
            return Ok(None);
        }
        let invited = self.invited.as_mut();
        let announcer = invited.and_then(|invited| invited.announcer.as_mut());
        if let Some((tag, media)) = announcer
            && message.to_tag() == Some(tag)
        {
            if *method == Method::Prack {
                self.told.retain(|one| one.what != What::Progress);
            }
            return Ok(match message.body() {
                [] => None,
                body if media.is_waiting() => now.heard(media.answered(body)).and(None),
                body => now.heard(media.answer(body, false)),
            });
        }
        if message.to_tag() != Some(&self.tag) || self.stage == Stage::Over {
            return Err(481);
        }
        if message.cseq_number() < self.heard {
            return Err(500);
        }
        self.heard = message.cseq_number();
        self.learn(message);
        let body = message.body();
        match method {
            Method::Prack => {
                self.told.retain(|one| one.what != What::Progress);
                let says = match body {
                    [] => None,
                    body if self.media.is_waiting() => {
                        now.heard(self.media.answered(body)).and(None)
                    }
                    body => now.heard(self.media.answer(body, false)),
                };
                self.early = self.media.is_agreed();
                Ok(says)
            }
            Method::Invite | Method::Update => {
                let asks = |one: &super::user::Asked| one.method == Method::Invite;
                let busy = *method == Method::Invite && self.asked.iter().any(asks);
                if (busy && self.stage == Stage::Up) || self.media.is_waiting() {
                    return Err(491);
                }
                match body {
                    [] if *method == Method::Invite => Ok(Some(self.media.offer())),
                    [] => Ok(None),
                    body => Ok(now.heard(self.media.answer(body, self.manner.restless))),
                }
            }
            Method::Info | Method::Options | Method::Bye => Ok(None),
            _ => Err(405),
        }
    }

    fn on_ack(&mut self, message: &Message, now: &mut Now<'_>) {
        let number = message.cseq_number();
        let before = self.told.len();
        let done = [What::Accepted(number), What::Refusal];
        self.told.retain(|one| !done.contains(&one.what));
        if before == self.told.len() || !self.media.is_waiting() || self.stage != Stage::Up {
            return;
        }
        if message.body().is_empty() {
            self.media.refused();
            return now.blame("an offer in a 2xx, and an ACK without an answer");
        }
        now.heard(self.media.answered(message.body()));
    }
}
