//! Fuzz driver for an incoming call or subscription: requests and responses in both directions,
//! time and takeovers.
//!
//! It checks that a snapshot restores the same leg, that increasing CSeq numbers are never rejected
//! as out of order, and that the leg terminates after hang-up.

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::effect::{Effect, Event, RequestId};
use callring_proto::sip::leg::{
    CallError, Egress, Leg, LegSnapshot, LegSnapshotExt, OwedRequest, Reliability, Reply,
};
use callring_proto::sip::{HeaderName, Message, Method, ResponseBuilder};
use callring_testkit::{CALLER, OFFER, request, udp_flow};

const TAG: &str = "ours";

const SUBSCRIPTION: &str = "Event: presence\r\nExpires: 40\r\n";

fn flow() -> Flow {
    udp_flow(CALLER)
}

/// Turns fuzz input into choices, one byte each. Picks the first option once it is exhausted.
pub(crate) struct Choices<'a>(pub(crate) &'a [u8]);

impl Choices<'_> {
    /// A number below `bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        let Some((first, rest)) = self.0.split_first() else {
            return 0;
        };
        self.0 = rest;
        usize::from(*first) % bound
    }

    pub(crate) fn has_input(&self) -> bool {
        !self.0.is_empty()
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.below(2) == 1
    }
}

/// An incoming leg and the messages exchanged with its peer.
pub(crate) struct IncomingLegDriver<'a> {
    call: Leg,
    now: Instant,
    choices: Choices<'a>,
    cseq: u32,
    branches: u32,
    /// Requests of the peer that the application has not answered.
    open: Vec<RequestId>,
    pub(crate) sent: Vec<Message>,
    /// The peer's requests, kept for retransmission.
    peer_requests: Vec<Bytes>,
    pub(crate) log: Vec<String>,
}

fn text(method: &str, cseq: u32, branch: u32, to: &str, extra: &str, body: &str) -> Bytes {
    let request = request(method, "c", cseq, &branch.to_string(), extra);
    request.to_tag(to).sdp(body).bytes()
}

fn parsed(bytes: &Bytes) -> Message {
    Message::parse(bytes.clone()).expect("a valid message")
}

impl<'a> IncomingLegDriver<'a> {
    pub(crate) fn new(mut choices: Choices<'a>) -> Self {
        let body = if choices.flag() { OFFER } else { "" };
        let extra = [
            "",
            "Supported: 100rel, timer\r\nSession-Expires: 90;refresher=uas\r\n",
            "Require: 100rel\r\n",
            SUBSCRIPTION,
        ][choices.below(4)];
        let method = if extra == SUBSCRIPTION {
            "SUBSCRIBE"
        } else {
            "INVITE"
        };
        let invite = text(method, 7, 0, "", extra, body);
        let now = Instant::START + Duration::from_secs(1);
        let mut driver = Self {
            call: Leg::incoming(parsed(&invite), &flow(), TAG, now),
            now,
            choices,
            cseq: 7,
            branches: 0,
            open: Vec::new(),
            sent: Vec::new(),
            peer_requests: vec![invite],
            log: Vec::new(),
        };
        driver.drain();
        driver
    }

    /// Releases all of the leg's outputs.
    fn drain(&mut self) {
        loop {
            let effects = self.call.take_effects();
            if effects.is_empty() && self.call.owes(OwedRequest::Notify, self.now) {
                let egress = self.egress();
                let result = self.call.send_owed(OwedRequest::Notify, egress, self.now);
                result.expect("a NOTIFY can be written");
                continue;
            }
            if effects.is_empty() && !self.call.owes_ack() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Send { bytes, .. } => self.sent.push(parsed(&bytes)),
                    Effect::Ready(outgoing) => self.call.emit(outgoing, self.now),
                    Effect::Event(event) => {
                        if let Event::Request { id, .. } = *event {
                            self.open.push(id);
                        }
                    }
                }
            }
            self.call.send_acks(None);
        }
    }

    fn egress(&mut self) -> Egress {
        self.branches += 1;
        Egress {
            flow: flow(),
            branch: format!("z9hG4bKours{}", self.branches).into(),
            ack_branch: Some(format!("z9hG4bKack{}", self.branches).into()),
            cseq_floor: 0,
        }
    }

    fn peer_request(&mut self, method: &str, cseq: u32, extra: &str) {
        self.branches += 1;
        let body = if self.choices.flag() { OFFER } else { "" };
        let bytes = text(method, cseq, self.branches, TAG, extra, body);
        self.peer_requests.push(bytes.clone());
        self.call.on_request(parsed(&bytes), &flow(), self.now);
    }

    fn next_peer_request(&mut self) {
        self.cseq += 1 + u32::try_from(self.choices.below(3)).expect("small");
        let methods = [
            "INVITE",
            "UPDATE",
            "INFO",
            "OPTIONS",
            "PRACK",
            "FOO",
            "REFER",
            "SUBSCRIBE",
        ];
        let method = methods[self.choices.below(methods.len())];
        let rseq = self.sent.iter().rev();
        let rseq = rseq
            .filter_map(|message| Some((message.header(HeaderName::RSeq)?, message.cseq_number())));
        let rack = rseq.map(|(rseq, cseq)| format!("RAck: {rseq} {cseq} INVITE\r\n"));
        let rack = rack.take(1).collect::<String>();
        let event = format!(
            "Event: presence\r\nExpires: {}\r\n",
            self.choices.below(3) * 20
        );
        let extra = if method == "SUBSCRIBE" { event } else { rack };
        self.peer_request(method, self.cseq, &extra);
    }

    fn app_respond(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let at = self.choices.below(self.open.len());
        let status = [180, 183, 200, 200, 488][self.choices.below(5)];
        let mut reply = Reply::new(status).reliably(Reliability::Wanted);
        if self.choices.flag() {
            let port = 1 + self.choices.below(8);
            let description = OFFER.replace("4000", &port.to_string());
            reply = reply.body("application/sdp", description);
        }
        match self.call.respond(self.open[at], &reply) {
            Ok(()) if status < 200 => {}
            Ok(()) | Err(CallError::Answered) => drop(self.open.remove(at)),
            Err(_) => {}
        }
    }

    fn request(&mut self) {
        if self.call.is_subscription() {
            let state = Bytes::from(self.choices.below(256).to_string());
            let _ = self.call.publish("text/plain", state);
            return;
        }
        let egress = self.egress();
        let method = [Method::Invite, Method::Update, Method::Info][self.choices.below(3)].clone();
        let body = self
            .choices
            .flag()
            .then_some(("application/sdp", OFFER.as_bytes()));
        let _ = self.call.request(method, &[], body, 0, egress);
    }

    /// Makes the peer respond to our latest request or the one before it.
    fn peer_respond(&mut self) {
        let req = self
            .sent
            .iter()
            .rev()
            .filter(|message| message.is_request());
        let mut req = req.filter(|request| *request.method() != Method::Ack);
        let Some(req) = req.nth(self.choices.below(2)).cloned() else {
            return;
        };
        let status = [180, 183, 200, 200, 491, 488][self.choices.below(6)];
        let mut answer = ResponseBuilder::new(&req, status).contact("<sip:b@192.0.2.9:5070>");
        if status < 200 {
            let rseq = (1 + self.choices.below(3)).to_string();
            answer = answer.header("Require", "100rel").header("RSeq", rseq);
        }
        if self.choices.flag() {
            answer = answer.body("application/sdp", OFFER.as_bytes());
        }
        let answer = answer.build().expect("a valid message");
        self.call.on_response(&parsed(&answer), self.now);
        if self.call.owes(OwedRequest::Prack, self.now) {
            let egress = self.egress();
            self.call
                .send_owed(OwedRequest::Prack, egress, self.now)
                .expect("a PRACK can be written");
        }
    }

    fn advance(&mut self) {
        let span = [10, 500, 4_000, 33_000][self.choices.below(4)];
        self.now += Duration::from_millis(span);
        self.call.on_timeout(self.now);
    }

    pub(crate) fn has_input(&self) -> bool {
        self.choices.has_input()
    }

    pub(crate) fn step(&mut self) {
        let what = self.choices.below(16);
        let before = self.sent.len();
        self.log.push(format!("{what}"));
        match what {
            0..=3 => self.next_peer_request(),
            4..=7 => self.app_respond(),
            8 => {
                let invites = self.sent.iter().rev();
                let mut oks = invites.filter(|message| message.status() == Some(200));
                let ok = oks.find(|response| *response.method() == Method::Invite);
                if let Some(number) = ok.map(Message::cseq_number) {
                    self.peer_request("ACK", number, "");
                }
            }
            9 => {
                let again =
                    self.peer_requests[self.choices.below(self.peer_requests.len())].clone();
                self.call.on_request(parsed(&again), &flow(), self.now);
            }
            10 | 11 => self.request(),
            12 | 13 => self.peer_respond(),
            14 => self.advance(),
            _ => self.take_over(),
        }
        self.drain();
        // A retransmission that outlives its transaction really is out of order.
        if what != 9 {
            self.check_cseq_order(before);
        }
    }

    /// Checks that the snapshot survives encoding and restoring, and returns it.
    pub(crate) fn round_trip(&self) -> (LegSnapshot, LegSnapshotExt) {
        let snapshots = (
            self.call.snapshot(self.now),
            self.call.extra_snapshot(self.now),
        );
        let bytes = postcard::to_vec(&snapshots).expect("plain data");
        let read: (LegSnapshot, LegSnapshotExt) =
            postcard::from_bytes(&bytes).expect("the snapshot decodes");
        assert_eq!(read, snapshots, "after {:?}", self.log);
        let (snapshot, more) = read.clone();
        let back = Leg::restore(snapshot, more, self.now);
        let again = (back.snapshot(self.now), back.extra_snapshot(self.now));
        assert_eq!(again, snapshots, "after {:?}", self.log);
        read
    }

    fn take_over(&mut self) {
        let (snapshot, more) = self.round_trip();
        self.call = Leg::restore(snapshot, more, self.now);
        let open = self.call.open_requests();
        self.open = open.into_iter().map(|(id, _)| id).collect();
    }

    /// Hangs up and checks that the leg terminates without any further response.
    pub(crate) fn finish(mut self) {
        for id in std::mem::take(&mut self.open) {
            let _ = self.call.respond(id, &Reply::new(200));
        }
        self.call.hang_up();
        for _ in 0..200 {
            self.drain();
            if self.call.owes_bye() {
                let egress = self.egress();
                self.call.bye(egress).expect("a BYE can be written");
                continue;
            }
            let Some(next) = self.call.next_deadline() else {
                break;
            };
            self.now = self.now.max(next);
            self.call.on_timeout(self.now);
        }
        assert!(
            self.call.is_terminated(),
            "{:?} after {:?}",
            self.call,
            self.log
        );
    }

    /// CSeq numbers only increase here, so every 500 must be temporary (Retry-After).
    fn check_cseq_order(&self, from: usize) {
        for sent in self.sent.iter().skip(from) {
            let busy = sent.header(HeaderName::RetryAfter).is_some();
            let refused = sent.status() == Some(500) && !busy;
            assert!(!refused, "{sent:?} after {:?}", self.log);
        }
    }
}
