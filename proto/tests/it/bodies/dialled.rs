//! Fuzz driver for an outgoing call: forked responses, requests from peers, hang-ups, time and
//! takeovers.
//!
//! It checks that a snapshot restores the same call, that an INVITE has only one CANCEL, that every
//! 2xx that creates a dialog is acknowledged (at once, or with the answer to its offer), and that
//! the call terminates after hang-up.

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::call::{OtherLegsSnapshot, ResponseDisposition, SipCall};
use callring_proto::sip::effect::{Effect, Event, LegId, RequestId};
use callring_proto::sip::leg::{
    Dial, Egress, HangupOptions, Leg, LegSnapshot, LegSnapshotExt, OwedRequest, Reply,
};
use callring_proto::sip::{HeaderName, Message, Method, ResponseBuilder};
use callring_testkit::{CALLER, OFFER, request, response, udp_flow};

use super::history::Choices;

const TAGS: [&str; 4] = ["w", "x", "y", "z"];

fn flow() -> Flow {
    udp_flow(CALLER)
}

fn egress(branches: &mut u32) -> Egress {
    *branches += 1;
    Egress {
        flow: flow(),
        branch: format!("z9hG4bKours{branches}").into(),
        ack_branch: Some(format!("z9hG4bKack{branches}").into()),
        cseq_floor: 0,
    }
}

/// An outgoing call and the messages it has sent.
pub(crate) struct OutgoingCallDriver<'a> {
    call: SipCall,
    now: Instant,
    choices: Choices<'a>,
    branches: u32,
    cseq: u32,
    open: Vec<(LegId, RequestId)>,
    sent: Vec<Message>,
}

impl<'a> OutgoingCallDriver<'a> {
    pub(crate) fn new(mut choices: Choices<'a>) -> Self {
        let mut dial = Dial::new("sip:b@192.0.2.9:5070", "<sip:a@192.0.2.1>");
        if choices.flag() {
            dial = dial.offer(OFFER.as_bytes());
        }
        dial.session_expires = choices.flag().then_some(100);
        dial.ring_timeout = Duration::from_secs([10, 180][choices.below(2)]);
        let mut branches = 0;
        let next = egress(&mut branches);
        let call = SipCall::outgoing(&dial, ["c", "ours"], next).expect("a valid message");
        let mut dialled = Self {
            call,
            now: Instant::START + Duration::from_secs(1),
            choices,
            branches,
            cseq: 0,
            open: Vec::new(),
            sent: Vec::new(),
        };
        dialled.drain();
        dialled
    }

    pub(crate) fn has_input(&self) -> bool {
        self.choices.has_input()
    }

    /// Releases all outputs and sends what the legs owe, as a shard does.
    fn drain(&mut self) {
        loop {
            let effects = self.call.take_effects();
            if effects.is_empty() && !self.send_owed() {
                return;
            }
            for (id, effect) in effects {
                match effect {
                    Effect::Send { bytes, .. } => {
                        self.sent
                            .push(Message::parse(bytes).expect("a valid message"));
                    }
                    Effect::Ready(outgoing) => {
                        if let Some(leg) = self.call.leg_mut(id) {
                            leg.emit(outgoing, self.now);
                        }
                    }
                    Effect::Event(event) => match *event {
                        Event::Request { id: request, .. } => self.open.push((id, request)),
                        Event::Response { .. } if self.choices.flag() => {
                            if let Some(leg) = self.call.leg_mut(id) {
                                // no effect unless an answer is owed
                                leg.await_answer();
                            }
                        }
                        _ => {}
                    },
                }
            }
        }
    }

    fn send_owed(&mut self) -> bool {
        let now = self.now;
        let owes = |leg: &Leg| {
            leg.owes_ack()
                || leg.owes(OwedRequest::Prack, now)
                || leg.owes(OwedRequest::Invite, now)
                || leg.owes_bye()
        };
        let Some(id) = self.call.find(owes) else {
            return false;
        };
        let next = egress(&mut self.branches);
        let leg = self.call.leg_mut(id).expect("the leg exists");
        let result = if leg.owes_bye() {
            leg.bye(next)
        } else if leg.owes_ack() {
            leg.send_acks(None);
            Ok(())
        } else if leg.owes(OwedRequest::Prack, now) {
            leg.send_owed(OwedRequest::Prack, next, now)
        } else {
            leg.send_owed(OwedRequest::Invite, next, now)
        };
        result.expect("a valid message");
        true
    }

    fn leg(&mut self) -> LegId {
        let names = self.call.leg_ids();
        names[self.choices.below(names.len())]
    }

    fn newest(&self, is: impl Fn(&Message) -> bool) -> Option<Message> {
        let mut sent = self
            .sent
            .iter()
            .rev()
            .filter(|message| message.is_request());
        sent.find(|request| is(request)).cloned()
    }

    fn respond_to_invite(&mut self) {
        let initial =
            |request: &Message| *request.method() == Method::Invite && request.to_tag().is_none();
        let invite = self.newest(initial).expect("the message was sent");
        let status = [100, 180, 183, 183, 200, 200, 302, 422, 486, 487][self.choices.below(10)];
        let tag = TAGS[self.choices.below(TAGS.len())];
        let contact = format!("<sip:{tag}@192.0.2.9:5070>");
        let mut answer = ResponseBuilder::new(&invite, status).contact(contact.as_str());
        if status > 100 {
            answer = answer.to_tag(tag);
        }
        if status == 422 {
            answer = answer.header("Min-SE", "200");
        }
        if (101..200).contains(&status) && self.choices.flag() {
            let rseq = (1 + self.choices.below(3)).to_string();
            answer = answer.header("Require", "100rel").header("RSeq", rseq);
        }
        if status > 100 && self.choices.flag() {
            answer = answer.body("application/sdp", OFFER.as_bytes());
        }
        let answer = Message::parse(answer.build().expect("a response")).expect("a valid message");
        let disposition = self.call.on_response(&answer, self.now);
        self.drain();
        let has_dialog = self
            .call
            .legs()
            .any(|(_, leg)| leg.dialog().remote_tag == tag);
        let waits = self.call.legs().any(|(_, leg)| leg.awaits_answer());
        if status == 200 && disposition == ResponseDisposition::Taken && has_dialog && !waits {
            let acked = |request: &Message| {
                *request.method() == Method::Ack && request.to_tag() == Some(tag)
            };
            assert!(
                self.newest(acked).is_some(),
                "{answer:?}: {}",
                self.describe()
            );
        }
    }

    fn describe(&self) -> String {
        let legs = self.call.legs().map(|(id, leg)| {
            let dialog = leg.dialog();
            let tag = &dialog.remote_tag;
            format!("{id:?} {tag} {:?} {:?}", dialog.stage, leg.ended())
        });
        let legs: Vec<String> = legs.collect();
        format!("legs {legs:?}, sent {:?}", self.sent)
    }

    fn respond_to_other(&mut self) {
        let other = |request: &Message| {
            let initial = *request.method() == Method::Invite && request.to_tag().is_none();
            !initial && *request.method() != Method::Ack
        };
        let Some(req) = self.newest(other) else {
            return;
        };
        let status = [200, 200, 481, 500, 180][self.choices.below(5)];
        let answer = response(&req, status, "Contact: <sip:b@192.0.2.9:5070>", "");
        let answer = Message::parse(answer).expect("a valid message");
        self.call.on_response(&answer, self.now);
    }

    fn peer_request(&mut self) {
        let method = ["BYE", "INFO", "INVITE", "UPDATE", "ACK"][self.choices.below(5)];
        let tag = TAGS[self.choices.below(TAGS.len())];
        self.cseq += u32::from(method != "ACK");
        let body = if self.choices.flag() { OFFER } else { "" };
        let branch = format!("{method}{}{tag}", self.cseq);
        let kind = "Content-Type: application/sdp\n";
        let request = request(method, "c", self.cseq, &branch, kind);
        let request = request.contact(&format!("<sip:{tag}@{CALLER}>"));
        let request = request.tag(tag).to_tag("ours").body(body).parsed();
        self.call.on_request(request, &flow(), self.now);
    }

    fn respond_to_peer(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let (id, request) = self.open.remove(0);
        let status = [200, 488][self.choices.below(2)];
        let reply = Reply::new(status).body("application/sdp", OFFER.as_bytes());
        if let Some(leg) = self.call.leg_mut(id) {
            let _ = leg.respond(request, &reply);
        }
    }

    fn request(&mut self) {
        if let Some(id) = self.call.find(Leg::awaits_answer) {
            let answer = [OFFER, ""][self.choices.below(2)];
            let leg = self.call.leg_mut(id).expect("the leg exists");
            return leg.answer_offer(Bytes::from_static(answer.as_bytes()));
        }
        let id = self.leg();
        let next = egress(&mut self.branches);
        let method = [Method::Info, Method::Update, Method::Invite][self.choices.below(3)].clone();
        let leg = self.call.leg_mut(id).expect("the item exists");
        let _ = leg.request(method, &[], None, 3, next);
    }

    pub(crate) fn step(&mut self) {
        match self.choices.below(16) {
            0..=5 => self.respond_to_invite(),
            6 | 7 => self.respond_to_other(),
            8 => self.peer_request(),
            9 => {
                let id = self.leg();
                self.call.hang_up(id, HangupOptions::default());
            }
            10 => self.respond_to_peer(),
            11 | 12 => {
                let span = [10, 500, 4_000, 33_000][self.choices.below(4)];
                self.now += Duration::from_millis(span);
                self.call.on_timeout(self.now);
            }
            13 => self.take_over(false),
            14 => self.take_over(true),
            _ => self.request(),
        }
        self.drain();
        self.check();
    }

    /// An INVITE has one CANCEL, however often it is retransmitted (RFC 3261 9.1).
    fn check(&self) {
        let is_cancel =
            |message: &&Message| message.is_request() && *message.method() == Method::Cancel;
        let cancels: Vec<&Message> = self.sent.iter().filter(is_cancel).collect();
        for one in &cancels {
            let mut same = cancels
                .iter()
                .filter(|other| other.branch() == one.branch());
            assert!(same.all(|other| other.bytes() == one.bytes()));
            let invite = |other: &&Message| {
                *other.method() == Method::Invite && other.branch() == one.branch()
            };
            let invite = self.sent.iter().find(invite).expect("the cancelled INVITE");
            let from = HeaderName::From;
            assert_eq!(invite.header(from), one.header(from));
        }
        self.round_trip();
    }

    fn snapshots(call: &SipCall, now: Instant) -> (LegSnapshot, LegSnapshotExt, OtherLegsSnapshot) {
        let first = call.first();
        (
            first.snapshot(now),
            first.extra_snapshot(now),
            call.snapshot_other_legs(now),
        )
    }

    fn round_trip(&self) -> SipCall {
        let snapshots = Self::snapshots(&self.call, self.now);
        let bytes = postcard::to_vec(&snapshots).expect("plain data");
        let read: (LegSnapshot, LegSnapshotExt, OtherLegsSnapshot) =
            postcard::from_bytes(&bytes).expect("a valid snapshot");
        assert_eq!(read, snapshots);
        let (snapshot, more, legs) = read;
        let back = SipCall::restore(snapshot, more, legs, self.now);
        assert_eq!(Self::snapshots(&back, self.now), snapshots);
        back
    }

    fn take_over(&mut self, moved: bool) {
        self.call = self.round_trip();
        self.call.adopt_dials(|_| moved.then(flow));
    }

    /// Hangs up and checks that the call terminates without any further response.
    pub(crate) fn finish(&mut self) {
        self.call.hang_up_all();
        for _ in 0..300 {
            self.drain();
            let Some(next) = self.call.next_deadline() else {
                break;
            };
            self.now = self.now.max(next);
            self.call.on_timeout(self.now);
        }
        self.drain();
        let left: Vec<_> = self
            .call
            .legs()
            .map(|(id, leg)| (id, leg.ended()))
            .collect();
        assert!(self.call.is_terminated(), "{left:?}");
    }
}
