//! The behaviour of the two parties of one call.
//!
//! Each party has a user agent of its own, so that a long run does not slow down. The parties take
//! turns at random, and a call has one open request at a time.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::flow::Transport;
use callring_proto::sip::{Message, Method, RequestBuilder};
use callring_test_ua::{
    Agent, CallNo, CallState, End, Outgoing, TRANSACTION_TIMEOUT, TransactionNo,
};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::phones::{SERVICE, Side};

/// The only call of each user agent.
const CALL: CallNo = CallNo(0);
/// How long a party waits before it sends a rejected BYE again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a party waits for a final response after a provisional one, or repeats its BYE.
const PATIENCE: Duration = Duration::from_secs(65);

/// What the parties of a call do.
#[derive(Clone, Debug)]
pub struct CallPlan {
    /// The user that is called. Unless it is a registered phone, it must be `callee`.
    pub callee: String,
    /// How long the callee rings.
    pub ring: Duration,
    /// The mean time between an INFO or re-INVITE and the next. `None` sends none.
    pub gap: Option<Duration>,
    /// How long the call lasts before a party hangs up. `None` lasts until the schedule ends it.
    pub hold: Option<Duration>,
}

impl Default for CallPlan {
    fn default() -> Self {
        Self {
            callee: "callee".into(),
            ring: Duration::ZERO,
            gap: None,
            hold: None,
        }
    }
}

/// One endpoint of a call.
#[derive(Debug)]
struct Party {
    side: Side,
    agent: Agent,
    address: SocketAddr,
    /// The Call-ID of its dialog, and for a callee the cluster's tag.
    call_id: String,
    cluster_tag: Option<String>,
    /// When a ringing callee answers.
    answers_at: Option<Duration>,
    /// Its latest request.
    request: Option<TransactionNo>,
    /// When it sent its first BYE.
    hung_up: Option<Duration>,
}

impl Party {
    fn state(&self) -> CallState {
        self.agent.call(CALL).state
    }

    fn is_in_call(&self) -> bool {
        self.state() == CallState::Answered && self.hung_up.is_none()
    }

    fn is_waiting(&self, now: Duration) -> bool {
        let request = self.request.map(|request| self.agent.exchange(request));
        request.is_some_and(|request| request.outcome.is_none() && now < request.sent_at + PATIENCE)
    }

    /// Whether the party has nothing more to send or to wait for.
    fn is_done(&self, now: Duration) -> bool {
        let has_given_up = self.hung_up.is_some_and(|at| at + PATIENCE < now);
        let is_unanswered = self.side == Side::Caller && !self.agent.call(CALL).was_answered();
        let has_ended = matches!(self.state(), CallState::Ended(_));
        !self.is_waiting(now) && (has_ended || has_given_up || is_unanswered)
    }

    fn send(&mut self, now: Duration, method: Method) {
        if method == Method::Bye {
            self.hung_up.get_or_insert(now);
        }
        self.request = Some(match method {
            Method::Info => self.agent.send_request(now, SERVICE, &self.info()),
            _ => self.agent.request(now, CALL, method, SERVICE),
        });
    }

    /// Builds an INFO whose body is unique in the dialog, so that the observer can follow it.
    fn info(&self) -> Message {
        let call = self.agent.call(CALL);
        let cseq = call.cseq + 1;
        let branch = format!("z9hG4bK{}i{cseq}", call.local_tag);
        let body = format!("Signal=5\r\nDuration={}\r\n", 100 + cseq);

        let info = RequestBuilder::new(Method::Info, call.target.as_str())
            .via(Transport::Udp, self.address.to_string(), &branch)
            .from(call.local.as_str())
            .to(call.remote.as_str())
            .call_id(call.call_id.as_str())
            .cseq(cseq)
            .body("application/dtmf-relay", body.into_bytes());
        parse(info)
    }

    /// Answers, and sends the BYEs that a failed request requires.
    fn on_time(&mut self, now: Duration) {
        self.agent.on_time(now);
        if self.answers_at.take_if(|at| *at <= now).is_some() {
            self.agent.respond(now, CALL, 200);
        }

        let Some(request) = self.request.filter(|_| !self.is_waiting(now)) else {
            return;
        };
        let request = self.agent.exchange(request);
        let needs_bye = match (self.state(), self.hung_up) {
            // RFC 3261 12.2.1.2.
            (CallState::Ended(End::Lost(408)), None) => true,
            (CallState::Answered, None) => request.outcome.is_none(),
            (CallState::Answered, Some(first)) => {
                request.sent_at + RETRY_INTERVAL <= now && now < first + PATIENCE
            }
            _ => false,
        };
        if needs_bye {
            self.send(now, Method::Bye);
        }
    }
}

fn parse(request: RequestBuilder<'_>) -> Message {
    Message::parse(request.build().expect("valid fields")).expect("a valid request")
}

/// A caller, and a callee for each INVITE that the cluster sent on its behalf.
#[derive(Debug)]
pub(super) struct Call {
    /// The user in the From header of all legs.
    name: String,
    pub(super) plan: CallPlan,
    /// The caller comes first.
    parties: Vec<Party>,
    /// The requests that the schedule has ordered. They precede those of the plan.
    pub(super) orders: VecDeque<(Side, Method)>,
    next_request: Option<Duration>,
    last_message: Duration,
}

impl Call {
    /// Sends the INVITE.
    pub(super) fn place(now: Duration, name: String, plan: CallPlan) -> Self {
        let address = Side::Caller.address();
        let ip = address.ip();
        let callee = format!("sip:{}@example.com", plan.callee);
        let branch = format!("z9hG4bK{name}");
        let sdp = format!(
            "v=0\r\no=phone 1 0 IN IP4 {ip}\r\ns=-\r\nc=IN IP4 {ip}\r\nt=0 0\r\n\
             m=audio 40000 RTP/AVP 0 8\r\n"
        );
        let invite = RequestBuilder::new(Method::Invite, callee.as_str())
            .via(Transport::Udp, address.to_string(), &branch)
            .from(format!("<sip:{name}@{ip}>;tag={name}"))
            .to(format!("<{callee}>"))
            .call_id(name.as_str())
            .cseq(1)
            .contact(format!("<sip:{name}@{address}>"))
            .header("Allow", "INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE")
            .body("application/sdp", sdp.into_bytes());

        let mut agent = Agent::new(address, &name);
        agent.set_strict();
        let caller = Party {
            request: Some(agent.send_request(now, SERVICE, &parse(invite))),
            side: Side::Caller,
            agent,
            address,
            call_id: name.clone(),
            cluster_tag: None,
            answers_at: None,
            hung_up: None,
        };

        Self {
            name,
            plan,
            parties: vec![caller],
            orders: VecDeque::new(),
            next_request: None,
            last_message: now,
        }
    }

    /// Passes a message to the party of its dialog. A new INVITE creates a callee. Returns false if
    /// the message belongs to no party.
    pub(super) fn on_message(
        &mut self,
        now: Duration,
        source: SocketAddr,
        message: &Message,
    ) -> bool {
        self.last_message = now;

        let tag = if message.is_request() {
            message.from_tag()
        } else {
            message.to_tag()
        };
        let owns = |party: &&mut Party| {
            party.call_id == message.call_id()
                && (party.side == Side::Caller || party.cluster_tag.as_deref() == tag)
        };
        if let Some(party) = self.parties.iter_mut().find(owns) {
            party
                .agent
                .on_datagram(now, source, message.bytes().clone());
            return true;
        }

        let address = Side::Callee.address();
        let mut agent = Agent::new(address, &format!("{}p{}", self.name, self.parties.len()));
        agent.set_strict();
        agent.hold_calls();
        if agent
            .on_datagram(now, source, message.bytes().clone())
            .is_none()
        {
            return false;
        }

        agent.respond(now, CALL, 180);
        self.parties.push(Party {
            side: Side::Callee,
            agent,
            address,
            call_id: message.call_id().to_owned(),
            cluster_tag: tag.map(str::to_owned),
            answers_at: Some(now + self.plan.ring),
            request: None,
            hung_up: None,
        });
        true
    }

    /// Fires the timers of the parties, and sends the next request if it is due.
    pub(super) fn on_time(&mut self, now: Duration, rng: &mut ChaCha8Rng) {
        for party in &mut self.parties {
            party.on_time(now);
        }
        if !self.is_connected() || self.parties.iter().any(|party| party.is_waiting(now)) {
            return;
        }

        let order = self.orders.pop_front();
        if let Some((side, method)) = order.or_else(|| self.planned_request(now, rng)) {
            self.parties
                .iter_mut()
                .find(|party| party.side == side && party.is_in_call())
                .expect("the call is connected")
                .send(now, method);
        }
    }

    fn planned_request(&mut self, now: Duration, rng: &mut ChaCha8Rng) -> Option<(Side, Method)> {
        let (answered, _) = self.parties[0].agent.call(CALL).answered?;
        if self.plan.hold.is_some_and(|hold| answered + hold <= now) {
            return Some((Side::random(rng), Method::Bye));
        }

        let gap = self.plan.gap?;
        let draw = || now + gap.mul_f64(rng.random_range(0.2..1.8));
        self.next_request.get_or_insert_with(draw);
        self.next_request.take_if(|at| *at <= now)?;

        let method = if rng.random_ratio(1, 3) {
            Method::Invite
        } else {
            Method::Info
        };
        Some((Side::random(rng), method))
    }

    /// Returns the next datagram and the side that sends it.
    pub(super) fn poll_send(&mut self) -> Option<(Side, Outgoing)> {
        self.parties
            .iter_mut()
            .find_map(|party| Some((party.side, party.agent.poll_send()?)))
    }

    /// Whether the caller and a callee are in the call.
    pub(super) fn is_connected(&self) -> bool {
        self.parties[0].is_in_call() && self.parties[1..].iter().any(Party::is_in_call)
    }

    pub(super) fn has_rung(&self) -> bool {
        self.parties.len() > 1
    }

    /// Whether all requests that the schedule has ordered are complete, or can no longer be sent.
    pub(super) fn has_followed_orders(&self, now: Duration) -> bool {
        let is_waiting = self.parties.iter().any(|party| party.is_waiting(now));
        !is_waiting && (self.orders.is_empty() || !self.is_connected())
    }

    /// Whether all parties are done, and no retransmission can arrive any more.
    pub(super) fn can_be_forgotten(&self, now: Duration) -> bool {
        self.last_message + 2 * TRANSACTION_TIMEOUT < now
            && self.parties.iter().all(|party| party.is_done(now))
    }
}
