//! A phone with one dialog, in either role: RFC 3261's user agent over UDP, with RFC 3262 and RFC
//! 3311 if it knows them. Here: what it asks, and what it makes of the answers.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;
use callring_proto::sip::write::ack_of;
use callring_proto::sip::{HeaderName, Message, Method, RequestBuilder};
use rand::RngExt as _;

use super::called::{Does, Invited, Told};
use super::manner::{Manner, Step};
use super::media::Media;
use crate::phone::{T1, T1_X64, T2, pick};

/// A request that can't be sent yet is looked at again after this.
pub(super) const SOON: Duration = Duration::from_millis(300);
/// Times that a step is tried which the other side has no time for.
const TRIES: u8 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The INVITE has no final answer.
    Early,
    Up,
    Over,
}

/// A request without a final answer.
#[derive(Debug)]
pub(super) struct Asked {
    step: Step,
    tries: u8,
    pub(super) method: Method,
    cseq: u32,
    branch: String,
    bytes: Bytes,
    node: usize,
    again: Instant,
    interval: Duration,
    gives_up: Instant,
    provisional: bool,
}

/// What a phone wants.
#[derive(Debug)]
pub(super) enum Wish {
    /// To this node.
    Send(usize, Bytes),
    Blame(String),
}

/// What is the same for as long as something happens.
pub(super) struct Now<'a> {
    pub(super) at: Instant,
    /// Nodes that live.
    pub(super) live: &'a [usize],
    pub(super) rng: &'a mut Rng,
    pub(super) wishes: Vec<Wish>,
}

impl Now<'_> {
    pub(super) fn blame(&mut self, what: impl Into<String>) {
        self.wishes.push(Wish::Blame(what.into()));
    }

    /// An offer or an answer that a phone takes, or complains of.
    pub(super) fn heard<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result.map_err(|what| self.blame(what)).ok()
    }
}

#[derive(Debug)]
pub(super) struct User {
    /// Which talk it is of.
    pub(super) talk: usize,
    pub(super) manner: Manner,
    /// Its own URI and the other's, and where it is reached.
    pub(super) own: String,
    pub(super) other: String,
    pub(super) contact: String,
    pub(super) call_id: String,
    pub(super) tag: String,
    pub(super) peer: Option<String>,
    pub(super) stage: Stage,
    pub(super) media: Media,
    pub(super) asked: Vec<Asked>,
    pub(super) told: Vec<Told>,
    /// Answers by branch and method, for requests that come again.
    pub(super) answers: Vec<(String, Bytes)>,
    /// ACKs of 2xx by number, for 2xx that come again.
    acks: Vec<(u32, Bytes)>,
    /// What it does, last first.
    pub(super) plans: Vec<(Instant, Does)>,
    /// Its owner died while it rang, and it rings anew: who has answered before that was heard
    /// can't be told more than that it is over.
    pub(super) is_called_anew: bool,
    /// The INVITE that it is called by.
    pub(super) invited: Option<Invited>,
    /// Descriptions have been exchanged reliably before the answer.
    pub(super) early: bool,
    /// The other side takes UPDATE.
    pub(super) takes_update: bool,
    cseq: u32,
    pub(super) heard: u32,
    pub(super) rseq: u32,
    branches: u32,
}

impl User {
    /// A phone that will be in this talk.
    pub(super) fn new(
        talk: usize,
        manner: Manner,
        (tag, base): (String, u16),
        at: Instant,
    ) -> Self {
        let steps = manner.steps.iter();
        let plans = steps.map(|(after, step)| (at + *after, Does::Step(*step, 0)));
        let mut user = Self {
            talk,
            plans: plans.collect(),
            manner,
            own: String::new(),
            other: String::new(),
            contact: String::new(),
            call_id: String::new(),
            media: Media::new(&tag, base),
            tag,
            peer: None,
            stage: Stage::Early,
            asked: Vec::new(),
            told: Vec::new(),
            answers: Vec::new(),
            acks: Vec::new(),
            is_called_anew: false,
            invited: None,
            early: false,
            takes_update: false,
            cseq: 0,
            heard: 0,
            rseq: 0,
            branches: 0,
        };
        user.sort();
        user
    }

    pub(super) fn is_caller(&self) -> bool {
        self.invited.is_none()
    }

    pub(super) fn plan(&mut self, at: Instant, does: Does) {
        self.plans.push((at, does));
        self.sort();
    }

    fn sort(&mut self) {
        self.plans.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    }

    pub(super) fn over(&mut self) {
        self.stage = Stage::Over;
        self.plans.clear();
        self.asked.clear();
        self.told.clear();
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let asked = self.asked.iter().map(|one| one.again.min(one.gives_up));
        let told = self.told.iter().map(Told::due);
        let plan = self.plans.last().map(|(at, _)| *at);
        asked.chain(told).chain(plan).min()
    }

    /// Lets happen what is due.
    pub(super) fn on_time(&mut self, now: &mut Now<'_>) {
        while let Some((_, does)) = self.plans.pop_if(|(at, _)| *at <= now.at) {
            match does {
                Does::Step(step, tries) if self.may(step) => self.ask(step, tries, now),
                Does::Step(..) => self.plan(now.at + SOON, does),
                other => self.on_called(other, now),
            }
        }
        let late = |one: &Asked| one.gives_up <= now.at;
        let (lost, rest) = std::mem::take(&mut self.asked).into_iter().partition(late);
        self.asked = rest;
        let lost: Vec<Asked> = lost;
        for one in lost {
            now.blame(format!("{} {} was never answered", one.method, one.cseq));
            self.over();
        }
        for one in &mut self.asked {
            if one.again <= now.at {
                one.repeat(now);
            }
        }
        self.repeat_told(now);
    }

    /// Whether this can be asked now.
    fn may(&self, step: Step) -> bool {
        let changes = matches!(step, Step::Change | Step::Ask | Step::Update);
        let invite = |one: &Asked| one.method == Method::Invite;
        let open = self.asked.iter().any(invite) || !self.told.is_empty();
        match self.stage {
            Stage::Early => match step {
                Step::Invite | Step::Prack => true,
                Step::Update => self.early && self.takes_update && !self.media.is_waiting(),
                _ => false,
            },
            Stage::Up => !changes || !(open || self.media.is_waiting()),
            Stage::Over => false,
        }
    }

    pub(super) fn ask(&mut self, step: Step, tries: u8, now: &mut Now<'_>) {
        let (method, offers) = match step {
            Step::Invite => (Method::Invite, !self.manner.delayed),
            Step::Change => (Method::Invite, true),
            Step::Ask => (Method::Invite, false),
            Step::Update if self.takes_update => (Method::Update, true),
            Step::Update => (Method::Invite, true),
            Step::Info => (Method::Info, false),
            Step::Prack => (Method::Prack, false),
        };
        let body = offers.then(|| self.media.offer());
        self.send((step, tries, method), body, None, now);
    }

    pub(super) fn send(
        &mut self,
        (step, tries, method): (Step, u8, Method),
        body: Option<Bytes>,
        rack: Option<String>,
        now: &mut Now<'_>,
    ) {
        self.cseq += 1;
        let branch = self.branch();
        let rack = rack.map(|value| ("RAck", value));
        let bytes = self.write(&method, (self.cseq, &branch), body, rack);
        let node = pick(now.live, now.rng);
        now.wishes.push(Wish::Send(node, bytes.clone()));
        self.asked.push(Asked {
            step,
            tries,
            method,
            cseq: self.cseq,
            branch,
            bytes,
            node,
            again: now.at + T1,
            interval: T1,
            gives_up: now.at + T1_X64,
            provisional: false,
        });
    }

    fn branch(&mut self) -> String {
        self.branches += 1;
        format!("z9hG4bK-{}-{}", self.tag, self.branches)
    }

    fn write(
        &self,
        method: &Method,
        (cseq, branch): (u32, &str),
        body: Option<Bytes>,
        extra: Option<(&'static str, String)>,
    ) -> Bytes {
        let peer = self.peer.as_ref();
        let to = peer.map_or(self.other.clone(), |tag| {
            format!("{};tag={tag}", self.other)
        });
        let mut request = RequestBuilder::new(method.clone(), "sip:b2bua@example.com")
            .via(Transport::Udp, "192.0.2.9:5060", branch.to_owned())
            .from(format!("{};tag={}", self.own, self.tag))
            .to(to)
            .call_id(self.call_id.clone())
            .cseq(cseq);
        if matches!(method, Method::Invite | Method::Update) {
            request = request.contact(&self.contact).header("Allow", self.allow());
            if self.manner.reliable {
                request = request.header("Supported", "100rel");
            }
        }
        if let Some((name, value)) = extra {
            request = request.header(name, value);
        }
        if let Some(body) = body {
            request = request.body("application/sdp", body.to_vec());
        }
        request.build().expect("a phone's request can be written")
    }

    pub(super) fn allow(&self) -> &'static str {
        match (self.manner.reliable, self.manner.update) {
            (true, true) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, PRACK, UPDATE",
            (true, false) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, PRACK",
            (false, true) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO, UPDATE",
            (false, false) => "INVITE, ACK, CANCEL, BYE, OPTIONS, INFO",
        }
    }

    pub(super) fn learn(&mut self, message: &Message) {
        if message.header(HeaderName::Allow).is_some() {
            self.takes_update = message.lists(HeaderName::Allow, "UPDATE");
        }
    }

    /// An answer from a node.
    pub(super) fn on_response(&mut self, message: &Message, now: &mut Now<'_>) {
        let (status, method) = (message.status().unwrap_or(0), message.method());
        let number = message.cseq_number();
        let of = |one: &Asked| message.branch() == Some(&one.branch) && one.method == *method;
        let Some(at) = self.asked.iter().position(of) else {
            let ack = self.acks.iter().find(|(of, _)| *of == number);
            if *method == Method::Invite && status < 300 {
                let ack = ack.map(|(_, ack)| Wish::Send(pick(now.live, now.rng), ack.clone()));
                now.wishes.extend(ack);
            }
            return;
        };
        self.learn(message);
        if status < 200 {
            self.asked[at].provisional = true;
            if self.stage == Stage::Early && status > 100 {
                self.on_progress(message, now);
            }
            return;
        }
        let done = self.asked.remove(at);
        if status < 300 {
            return self.on_accepted(&done, message, now);
        }
        if done.method == Method::Invite {
            let sent = Message::parse(done.bytes.clone()).expect("our own");
            let ack = ack_of(&sent, message).max_forwards(70).build();
            let ack = ack.expect("an ACK can be written");
            now.wishes.push(Wish::Send(done.node, ack));
        }
        self.on_refused(&done, message, now);
    }

    /// A provisional response to the INVITE that begins the call.
    fn on_progress(&mut self, message: &Message, now: &mut Now<'_>) {
        self.peer = message.to_tag().map(str::to_owned).or(self.peer.take());
        let reliable = message.require().any(|tag| tag == "100rel");
        if !reliable {
            return; // what it says of media is a preview
        }
        if !self.manner.reliable {
            return now.blame("a reliable response to a phone that knows none");
        }
        let rseq = message.header(HeaderName::RSeq);
        let rseq = rseq.and_then(|text| text.parse().ok()).unwrap_or(0);
        if rseq <= self.rseq {
            return; // it has come before
        }
        self.rseq = rseq;
        let body = message.body();
        let mut answer = None;
        if !body.is_empty() {
            if self.media.is_waiting() {
                now.heard(self.media.answered(body));
            } else if !self.media.is_agreed() {
                answer = now.heard(self.media.answer(body, false));
            }
        }
        let rack = format!("{rseq} {} INVITE", message.cseq_number());
        self.send((Step::Prack, 0, Method::Prack), answer, Some(rack), now);
    }

    fn on_accepted(&mut self, done: &Asked, message: &Message, now: &mut Now<'_>) {
        let body = message.body();
        let mut answer = None;
        match done.step {
            Step::Info => {}
            Step::Prack => self.early = self.media.is_agreed(),
            Step::Invite if body.is_empty() && self.media.is_described() => {} // before the answer
            _ if body.is_empty() && self.media.is_agreed() && !self.media.is_waiting() => {}
            _ if body.is_empty() => {
                now.blame(format!("{:?}: a 2xx without a description", done.step));
                self.media.refused();
            }
            _ if self.media.is_waiting() => {
                now.heard(self.media.answered(body));
            }
            Step::Ask => answer = now.heard(self.media.answer(body, self.manner.restless)),
            Step::Invite if !self.media.is_agreed() => {
                answer = now.heard(self.media.answer(body, false));
            }
            _ => {} // it was said before
        }
        if done.step == Step::Invite {
            self.stage = Stage::Up;
            self.peer = message.to_tag().map(str::to_owned);
        }
        if done.method == Method::Invite {
            let branch = self.branch();
            let ack = self.write(&Method::Ack, (done.cseq, &branch), answer, None);
            self.acks.push((done.cseq, ack.clone()));
            now.wishes.push(Wish::Send(pick(now.live, now.rng), ack));
        }
    }

    fn on_refused(&mut self, done: &Asked, message: &Message, now: &mut Now<'_>) {
        if !matches!(done.step, Step::Info | Step::Prack) {
            self.media.refused();
        }
        let status = message.status().unwrap_or(0);
        let early = self.stage == Stage::Early;
        match status {
            // RFC 3261 12.2.2: a request of its own has overtaken it.
            500 if done.step == Step::Prack => {}
            _ if done.step == Step::Invite => self.over(), // the other phone is not to be up either
            // It is called anew.
            481 if !self.is_caller() && (early || !self.told.is_empty()) => self.over(),
            481 | 408 => {
                now.blame(format!("{:?} got {status}", done.step));
                self.over();
            }
            491 | 500 | 503 | 504 if done.tries < TRIES => {
                // RFC 3261 14.1: who has called waits longer.
                let waits = match self.invited {
                    None => now.rng.random_range(2_100..4_000),
                    Some(_) => now.rng.random_range(0..2_000),
                };
                let after = message.header(HeaderName::RetryAfter);
                let after: u64 = after.and_then(|text| text.parse().ok()).unwrap_or(0);
                let at = now.at + Duration::from_millis(waits) + Duration::from_secs(after);
                self.plan(at, Does::Step(done.step, done.tries + 1));
            }
            _ => now.blame(format!("{:?} got {status}", done.step)),
        }
    }
}

impl Asked {
    fn repeat(&mut self, now: &mut Now<'_>) {
        // An INVITE that makes a call stays where it was heard; a proxy that hears nothing fails
        // over.
        let stays = self.step == Step::Invite;
        let there = now.live.contains(&self.node) && self.interval < T1 * 4;
        if !(stays && (there || self.provisional)) {
            self.node = pick(now.live, now.rng);
        }
        self.interval = (self.interval * 2).min(T2);
        if self.method == Method::Invite && self.provisional {
            self.interval = T1_X64; // RFC 3261 17.1.1.2
        }
        self.again = now.at + self.interval;
        now.wishes.push(Wish::Send(self.node, self.bytes.clone()));
    }
}
