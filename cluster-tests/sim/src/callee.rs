//! A phone at the other end of a joined call: RFC 3261's UAS over UDP, as far as one dialog needs
//! it. It rings, answers or declines, takes part, may hang up, and complains of what a strict phone
//! complains of.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;
use callring_proto::sip::{HeaderName, Message, Method, RequestBuilder, ResponseBuilder};
use rand::RngExt as _;

use super::hears::REORDERED;
use super::invariants::Invariant;
use super::phone::{FIRST_PORT, T1, T1_X64, T2, Wish, pick};

const SDP: &[u8] = b"v=0\r\no=b 1 1 IN IP4 192.0.2.2\r\ns=-\r\n\
    c=IN IP4 192.0.2.2\r\nt=0 0\r\nm=audio 6000 RTP/AVP 0\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Ringing,
    Up,
    Over,
}

/// Something that is repeated until it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    /// The 2xx of the INVITE with this number.
    Accepted(u32),
    Refusal,
    Bye,
}

#[derive(Debug)]
struct Repeated {
    what: What,
    bytes: Bytes,
    /// Where it goes; none: to whichever node.
    node: Option<usize>,
    again: Instant,
    interval: Duration,
    gives_up: Instant,
}

/// One dialog of it.
#[derive(Debug)]
pub(super) struct Callee {
    /// The phone that calls.
    pub(super) caller: usize,
    pub(super) call_id: String,
    contact: String,
    tag: String,
    invite: Message,
    /// Where the INVITE's answers go: the node that its Via names.
    node: usize,
    stage: Stage,
    /// What it does of itself, last first.
    plans: Vec<(Instant, Intent)>,
    pending: Vec<Repeated>,
    theirs: u32,
    heard: Vec<String>,
    heard_at: Instant,
    /// Datagrams are lost, so that a request may be overtaken by the next.
    lossy: bool,
    /// When the dialog was over.
    pub(super) over_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent {
    Ring,
    Answer,
    Decline,
    HangUp,
}

impl Callee {
    /// An INVITE from `node` begins it; `talks`: after how long it hangs up, if it does.
    pub(super) fn new(
        (caller, number): (usize, usize),
        (invite, node): (Message, usize),
        now: Instant,
        (talks, lossy): (Option<Duration>, bool),
        rng: &mut Rng,
    ) -> Self {
        let port = usize::from(FIRST_PORT) + caller;
        let rings = now + Duration::from_millis(rng.random_range(0..50));
        let decides = rings + Duration::from_millis(rng.random_range(0..1_500));
        let mut plans = vec![(rings, Intent::Ring)];
        match rng.random_range(0..20) {
            0 => {} // nobody is there
            1 => plans.push((decides, Intent::Decline)),
            _ => plans.push((decides, Intent::Answer)),
        }
        plans.extend(talks.map(|talks| (decides + talks, Intent::HangUp)));
        plans.reverse();
        Self {
            caller,
            call_id: invite.call_id().to_owned(),
            contact: format!("<sip:callee@192.0.2.2:{port}>"),
            tag: format!("callee{number}"),
            theirs: invite.cseq_number(),
            invite,
            node,
            stage: Stage::Ringing,
            plans,
            pending: Vec::new(),
            heard: Vec::new(),
            heard_at: now,
            lossy,
            over_at: None,
        }
    }

    /// Whether nothing will happen any more that the run must wait for.
    pub(super) fn is_done(&self) -> bool {
        self.stage == Stage::Over && self.pending.is_empty()
    }

    /// What is wrong with it when the run is over.
    pub(super) fn is_left_hanging(&self) -> Option<String> {
        (self.stage != Stage::Over).then(|| format!("the callee is left {:?}", self.stage))
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let repeats = self.pending.iter().map(|one| one.again.min(one.gives_up));
        let plan = self.plans.last().map(|(at, _)| *at);
        repeats.chain(plan).min()
    }

    fn over(&mut self, now: Instant) {
        self.stage = Stage::Over;
        self.over_at = Some(now);
        self.plans.clear();
        self.pending.retain(|one| one.what != What::Bye);
    }

    fn repeat(&mut self, what: What, bytes: Bytes, node: Option<usize>, now: Instant) {
        self.pending.push(Repeated {
            what,
            bytes,
            node,
            again: now,
            interval: T1,
            gives_up: now + T1_X64,
        });
    }

    /// Lets happen what is due. `live`: nodes to choose from.
    pub(super) fn on_time(&mut self, now: Instant, live: &[usize], rng: &mut Rng) -> Vec<Wish> {
        let mut wishes = Vec::new();
        while let Some((_, intent)) = self.plans.pop_if(|(at, _)| *at <= now) {
            match intent {
                Intent::Ring => wishes.push(Wish::Send(self.node, self.reply(180, b""))),
                Intent::Answer => self.accept(&self.invite.clone(), self.node, now),
                Intent::Decline => self.refuse(486, now),
                // RFC 3261 15: not before the ACK.
                Intent::HangUp if self.is_unacknowledged() => {
                    let later = now + Duration::from_millis(200);
                    self.plans.push((later, Intent::HangUp));
                }
                Intent::HangUp => self.hang_up(now),
            }
        }
        let lost = self.pending.iter().filter(|one| one.gives_up <= now);
        let lost: Vec<What> = lost.map(|one| one.what).collect();
        self.pending.retain(|one| one.gives_up > now);
        for what in lost {
            match what {
                // RFC 3261 13.3.1.4: nobody has acknowledged it.
                What::Accepted(_) => self.hang_up(now),
                What::Bye => self.over(now),
                What::Refusal => {}
            }
        }
        for one in self.pending.iter_mut().filter(|one| one.again <= now) {
            let node = one.node.unwrap_or_else(|| pick(live, rng));
            wishes.push(Wish::Send(node, one.bytes.clone()));
            one.again = now + one.interval;
            one.interval = (one.interval * 2).min(T2);
        }
        wishes
    }

    fn is_unacknowledged(&self) -> bool {
        let mut pending = self.pending.iter();
        pending.any(|one| matches!(one.what, What::Accepted(_)))
    }

    fn accept(&mut self, invite: &Message, node: usize, now: Instant) {
        if self.stage == Stage::Ringing {
            self.stage = Stage::Up;
        }
        let ok = self.answer(invite, 200, SDP);
        self.repeat(What::Accepted(invite.cseq_number()), ok, Some(node), now);
    }

    fn refuse(&mut self, status: u16, now: Instant) {
        if self.stage == Stage::Ringing {
            let refusal = self.reply(status, b"");
            self.over(now);
            self.repeat(What::Refusal, refusal, Some(self.node), now);
        }
    }

    fn hang_up(&mut self, now: Instant) {
        let ends = self.pending.iter().any(|one| one.what == What::Bye);
        if self.stage != Stage::Up || ends {
            return;
        }
        let field = |name| self.invite.header(name).unwrap_or_default();
        let bye = RequestBuilder::new(Method::Bye, "sip:b2bua@example.com")
            .via(
                Transport::Udp,
                "192.0.2.2:5060",
                format!("z9hG4bK-{}-bye", self.tag),
            )
            .from(format!("{};tag={}", field(HeaderName::To), self.tag))
            .to(field(HeaderName::From).to_owned())
            .call_id(self.call_id.clone())
            .cseq(1);
        let bye = bye.build().expect("a BYE can be written");
        self.repeat(What::Bye, bye, None, now);
    }

    /// An answer to the INVITE that began it.
    fn reply(&self, status: u16, body: &[u8]) -> Bytes {
        self.answer(&self.invite, status, body)
    }

    fn answer(&self, request: &Message, status: u16, body: &[u8]) -> Bytes {
        let mut answer = ResponseBuilder::new(request, status);
        if request.to_tag().is_none() {
            answer = answer.to_tag(&self.tag);
        }
        if matches!(request.method(), Method::Invite | Method::Update) && status < 300 {
            answer = answer.contact(&self.contact);
        }
        if !body.is_empty() {
            answer = answer.body("application/sdp", body);
        }
        answer.build().expect("an answer can be written")
    }

    /// A message from a node.
    pub(super) fn on_message(&mut self, message: &Message, from: usize, now: Instant) -> Vec<Wish> {
        let mut wishes = Vec::new();
        if !message.is_request() {
            if *message.method() == Method::Bye && message.status() >= Some(200) {
                self.over(now);
            }
            return wishes;
        }
        match message.method() {
            // A repetition: so is what it was answered.
            Method::Invite if message.to_tag().is_none() => {
                if self.stage == Stage::Ringing {
                    wishes.push(Wish::Send(from, self.reply(180, b"")));
                }
            }
            Method::Ack => {
                let number = message.cseq_number();
                let done = [What::Accepted(number), What::Refusal];
                self.pending.retain(|one| !done.contains(&one.what));
            }
            Method::Cancel => {
                wishes.push(Wish::Send(from, self.answer(message, 200, b"")));
                self.refuse(487, now);
            }
            _ => self.in_dialog(message, from, now, &mut wishes),
        }
        wishes
    }

    fn in_dialog(&mut self, message: &Message, from: usize, now: Instant, wishes: &mut Vec<Wish>) {
        let method = message.method();
        if message.to_tag() != Some(self.tag.as_str()) {
            let what = format!("the callee's tag changed in {method}");
            wishes.push(Wish::Blame(Invariant::OneTag, what));
            return;
        }
        let branch = message.branch().unwrap_or_default().to_owned();
        let fresh = !self.heard.contains(&branch);
        if fresh {
            let overtaken = now.since(self.heard_at) < REORDERED;
            if message.cseq_number() <= self.theirs && self.lossy {
                // RFC 3261 12.2.2.
                return wishes.push(Wish::Send(from, self.answer(message, 500, b"")));
            }
            let talks = self.stage == Stage::Up; // who bids farewell twice is told 481
            if message.cseq_number() <= self.theirs && !overtaken && talks {
                let (number, last) = (message.cseq_number(), self.theirs);
                let what = format!("CSeq {number} after {last} at the callee");
                wishes.push(Wish::Blame(Invariant::RealTimeOrder, what));
            }
            self.theirs = self.theirs.max(message.cseq_number());
            self.heard_at = now;
            self.heard.push(branch);
        }
        match (self.stage, method) {
            (_, Method::Bye) => {
                wishes.push(Wish::Send(from, self.answer(message, 200, b"")));
                if self.stage == Stage::Ringing {
                    self.refuse(487, now); // RFC 3261 15.1.2
                } else if self.stage == Stage::Up {
                    self.over(now);
                    self.pending.clear();
                }
            }
            (Stage::Over, _) => wishes.push(Wish::Send(from, self.answer(message, 481, b""))),
            (_, Method::Invite) if fresh => self.accept(message, from, now),
            (_, Method::Invite) => {}
            _ => {
                let body = if message.body().is_empty() { b"" } else { SDP };
                wishes.push(Wish::Send(from, self.answer(message, 200, body)));
            }
        }
    }
}
