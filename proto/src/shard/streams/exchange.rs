//! One request over one connection, and its answers: what the phone has said in it and was not
//! heard yet, and what it has been told. Decides; the table of them, and time, are its keeper's.

use bytes::Bytes;

use callring_base::flow::Flow;
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::transaction::timer::Retransmit;

/// An INVITE may ring so long (RFC 3261 16.6, Timer C, and some).
const RINGS: Duration = Duration::from_mins(4);

/// What becomes of a message of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Told {
    /// It is written.
    Now,
    /// The phone has had it. What it said to that is brought once more.
    Before,
}

/// Who has asked, and how far it has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// The phone has.
    Theirs {
        answered: Answered,
        /// The phone itself has asked again: it gets its answer again.
        repeated: bool,
    },
    /// We have.
    Ours {
        /// The phone's newest status; 0: none yet.
        status: u16,
        /// Its refusal has had our ACK.
        acked: bool,
        /// How often the connection has ended that it was written to.
        cuts: u8,
        /// It is to be written once more.
        owed: bool,
    },
}

/// What becomes of a request of ours whose connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cut {
    /// It was answered.
    Over,
    /// When it is said again, it is written to the next connection, once.
    Again,
    /// It was heard of: the answer comes by the next connection, if there is one.
    Waits,
    /// Nobody hears it.
    Lost,
}

/// What the phone has been told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answered {
    No,
    /// The hash of the newest provisional response.
    Provisionally(u128),
    Finally,
}

/// See the file's head.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) flow: Flow,
    part: Part,
    /// What the phone has said last in it. Empty: nothing, or it was heard.
    pub(super) said: Bytes,
    /// When that is brought again.
    again: Option<Retransmit>,
    /// Until then it is.
    brought_until: Instant,
    /// Then all of this is forgotten.
    pub(super) until: Instant,
    /// When it is to be looked at, as its keeper has noted it.
    pub(super) wake: Instant,
    /// The dialog in which it has its turn, or waits for it.
    pub(super) turn: Option<u128>,
    waits: bool,
}

impl Exchange {
    fn new(flow: &Flow, part: Part, method: &Method, now: Instant) -> Self {
        let lasts = if *method == Method::Invite {
            RINGS
        } else {
            T1_X64
        };
        Self {
            flow: flow.clone(),
            part,
            said: Bytes::new(),
            again: None,
            brought_until: now + T1_X64,
            until: now + lasts,
            wake: now,
            turn: None,
            waits: false,
        }
    }

    /// The phone asks. If it `waits` for its turn in a dialog, it is not brought yet.
    pub(super) fn theirs(
        flow: &Flow,
        request: &Message,
        (turn, waits): (Option<u128>, bool),
        now: Instant,
    ) -> Self {
        let (answered, repeated) = (Answered::No, false);
        let part = Part::Theirs { answered, repeated };
        let mut exchange = Self::new(flow, part, request.method(), now);
        exchange.said = request.bytes().clone();
        exchange.again = (!waits).then(|| Retransmit::start(now));
        (exchange.turn, exchange.waits) = (turn, waits);
        exchange
    }

    /// We ask.
    pub(super) fn ours(flow: &Flow, request: &Message, now: Instant) -> Self {
        let part = Part::Ours {
            status: 0,
            acked: false,
            cuts: 0,
            owed: false,
        };
        Self::new(flow, part, request.method(), now)
    }

    /// Whether somebody still waits for an answer, or for the ACK of a refusal.
    pub(super) fn is_open(&self) -> bool {
        match self.part {
            Part::Theirs { answered, .. } => answered != Answered::Finally,
            Part::Ours { status, acked, .. } => {
                status < 200 || status >= 300 && !acked && self.again.is_some()
            }
        }
    }

    /// The phone says something more in it. Whether that is taken now.
    pub(super) fn say(&mut self, message: &Message, now: Instant) -> bool {
        match &mut self.part {
            Part::Theirs { answered, .. } if *message.method() == Method::Ack => {
                // Of a refusal: we repeat that until this has come through.
                if *answered == Answered::Finally {
                    self.said = message.bytes().clone();
                }
                true
            }
            Part::Theirs { repeated, .. } => {
                *repeated = true;
                !self.waits
            }
            Part::Ours { status, acked, .. } => {
                let says = message.status().unwrap_or_default();
                if *status < 200 || says >= 200 {
                    (*status, *acked) = (says, false);
                    self.said = message.bytes().clone();
                }
                if says >= 200 {
                    self.until = now + T1_X64;
                    self.brought_until = self.until;
                }
                // Over a stream a refusal is not said again, though it waits for an ACK (RFC 3261
                // 17.2.1); a 2xx is (13.3.1.4). All else our own repetition asks for.
                if says >= 300 && *message.method() == Method::Invite {
                    self.again = Some(Retransmit::start(now));
                }
                true
            }
        }
    }

    /// We ask again, or acknowledge the phone's refusal.
    pub(super) fn ask(&mut self, method: &Method) -> Told {
        match &mut self.part {
            Part::Ours { acked, .. } if *method == Method::Ack => {
                self.again = None;
                if std::mem::replace(acked, true) {
                    Told::Before
                } else {
                    self.said = Bytes::new();
                    Told::Now
                }
            }
            Part::Ours { owed, .. } => {
                if std::mem::take(owed) {
                    Told::Now
                } else {
                    Told::Before
                }
            }
            Part::Theirs { .. } => Told::Before,
        }
    }

    /// The connection has ended that a request of ours was written to, or nobody could be
    /// `reached` by it.
    pub(super) fn cut(&mut self, reached: bool) -> Cut {
        let Part::Ours {
            status, cuts, owed, ..
        } = &mut self.part
        else {
            return Cut::Over;
        };
        if *status >= 200 {
            return Cut::Over;
        }
        *cuts = cuts.saturating_add(1);
        if !reached || *cuts > 1 {
            return Cut::Lost;
        }
        *owed = true;
        if *status == 0 { Cut::Again } else { Cut::Waits }
    }

    /// We answer, perhaps again; `print` is the response's hash. Whether it is the first answer of
    /// its kind.
    pub(super) fn answer(&mut self, response: &Message, print: u128, now: Instant) -> (Told, bool) {
        let Part::Theirs { answered, repeated } = self.part else {
            return (Told::Before, false);
        };
        let status = response.status().unwrap_or_default();
        let provisional = status < 200;
        // Both are repeated until the phone has said something to them: that brings back an ACK or
        // a PRACK that was lost inside.
        let insists = if provisional {
            response.lists(HeaderName::Require, "100rel")
        } else {
            status < 300 && *response.method() == Method::Invite
        };
        let is_new = match answered {
            Answered::No => true,
            Answered::Provisionally(last) => !provisional || status > 100 && last != print,
            Answered::Finally => false,
        };
        let written = is_new || insists || repeated;
        self.part = Part::Theirs {
            answered: match (is_new, provisional) {
                (false, _) => answered,
                (true, true) => Answered::Provisionally(print),
                (true, false) => Answered::Finally,
            },
            repeated: repeated && !written,
        };
        if is_new && !provisional {
            self.said = Bytes::new();
            self.again = None;
            self.until = now + T1_X64;
        }
        (if written { Told::Now } else { Told::Before }, is_new)
    }

    /// Its turn in the dialog has come.
    pub(super) fn go(&mut self, now: Instant) {
        self.waits = false;
        self.again = Some(Retransmit::start(now));
    }

    /// Whether what the phone has said is due to be brought again.
    pub(super) fn repeats(&mut self, now: Instant) -> bool {
        match &mut self.again {
            Some(again) if again.at > now => false,
            Some(again) if self.brought_until > now => {
                again.double_to_t2(now);
                true
            }
            again => {
                *again = None;
                false
            }
        }
    }

    /// When something is due.
    pub(super) fn next_deadline(&self) -> Instant {
        let again = self.again.as_ref().map(|again| again.at);
        again.map_or(self.until, |at| at.min(self.until))
    }

    /// Whether there is something that the phone has said to what we say again: its answer, or the
    /// ACK of our refusal. Its request is brought in its own time.
    pub(super) fn has_reply(&self) -> bool {
        let open = match self.part {
            Part::Theirs { answered, .. } => answered != Answered::Finally,
            Part::Ours { .. } => false,
        };
        !open && !self.said.is_empty()
    }
}
