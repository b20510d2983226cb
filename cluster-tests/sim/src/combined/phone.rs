//! One party of a call: a user agent that follows its script.

use std::net::SocketAddr;

use callring_proto::app::Login;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method, Uri};
use callring_test_ua::{
    AckRule, Agent, CallNo, CallState, ClientTransaction, End, TRANSACTION_TIMEOUT, TransactionNo,
};
use rand::RngExt as _;

use super::script::Script;
use crate::apps::DOMAIN;
use crate::cluster::env::{Env, Event};
use crate::log::first_line;
use crate::node::name;

pub(crate) const PASSWORD: &str = "secret";
/// How long a hang-up waits for the party's previous request.
const HANG_UP_DELAY: Duration = Duration::from_secs(2);
/// The time after which a party repeats an action that had to wait or has failed.
pub(crate) const RETRY: Duration = Duration::from_millis(250);
/// The maximum number of BYEs in a dialog. A BYE is repeated after a 503, until a partition heals.
const BYES_MAX: usize = 40;

pub(crate) struct Phone {
    pub(crate) address: SocketAddr,
    /// Its name in the log.
    label: String,
    pub(crate) agent: Agent,
    pub(crate) script: Script,
    /// The user name of the callee, which names the call.
    user: String,
    /// The callee's latest REGISTER.
    register: Option<TransactionNo>,
    /// The time of the scheduled timer event.
    pub(crate) timer: Option<Instant>,
}

/// The context of one step.
pub(crate) struct Step<'a> {
    pub(crate) now: Instant,
    /// The address for requests outside a dialog.
    pub(crate) entry: SocketAddr,
    pub(crate) rng: &'a mut Rng,
    /// When the next step is due.
    pub(crate) next: Option<Instant>,
}

impl Step<'_> {
    fn clock(&self) -> Duration {
        self.now.since(Instant::START)
    }

    /// Returns whether `at` has passed. Otherwise it schedules a step for that time.
    fn is_due(&mut self, at: Option<Instant>) -> bool {
        let later = at.filter(|at| *at > self.now);
        self.next = self.next.into_iter().chain(later).min();
        at.is_some() && later.is_none()
    }
}

impl Phone {
    pub(crate) fn new(address: SocketAddr, seed: &str, user: String, script: Script) -> Self {
        let mut agent = Agent::new(address, seed);
        agent.set_rtp_port(address.port());
        agent.set_strict();
        agent.hold_calls();
        Self {
            address,
            label: seed.to_owned(),
            agent,
            script,
            user,
            register: None,
            timer: None,
        }
    }

    /// Whether the phone is a callee that must register and has not received the 200 yet.
    pub(crate) fn is_unregistered(&self) -> bool {
        self.script.registers_at.is_some()
    }

    /// Whether every confirmed dialog and every request other than an INVITE has ended.
    pub(crate) fn is_done(&self) -> bool {
        self.script.calls_at.is_none()
            && self
                .agent
                .calls()
                .iter()
                .all(|call| call.state != CallState::Answered)
            && self
                .agent
                .exchanges()
                .iter()
                .all(|request| request.outcome.is_some() || request.method == Method::Invite)
    }

    /// Handles a message from a node. The phone acts on it in [`Self::run`].
    pub(crate) fn receive(&mut self, env: &Env, from: usize, message: &Message) {
        let label = &self.label;
        let line = || first_line(message);
        let call = message.call_id();
        env.log(|| format!("{label} <- {} of {call} from {}", line(), name(from)));
        let clock = env.now.since(Instant::START);
        let source = env.plan.addressing.address(from);
        self.agent
            .on_datagram(clock, source, message.bytes().clone());
    }

    /// Lets the phone act, sends its messages and schedules the timer event `index`.
    pub(crate) fn run(&mut self, env: &mut Env, index: usize) {
        let mut step = Step {
            now: env.now,
            entry: env.entry_address(),
            rng: &mut env.rng,
            next: None,
        };
        self.step(&mut step);

        if let Some(next) = step
            .next
            .filter(|at| self.timer.is_none_or(|set| *at < set))
        {
            self.timer = Some(next);
            env.push(next, Event::UaTimer(index));
        }

        while let Some(out) = self.agent.poll_send() {
            let message = Message::parse(out.bytes).expect("a UA's own message can be parsed");
            let to = remote_target(&message).unwrap_or(out.to);
            let sender = format_args!("{}", self.label);
            env.send_to_address(sender, self.address, to, message.bytes());
        }
    }

    /// Runs the actions that are due.
    fn step(&mut self, step: &mut Step<'_>) {
        self.agent.on_time(step.clock());
        if step.is_due(self.script.registers_at) {
            self.register(step);
        }

        if step.is_due(self.script.calls_at) {
            self.script.calls_at = None;
            let uri = format!("sip:{}@{DOMAIN}", self.user);
            self.agent
                .invite(step.clock(), step.entry, &uri, AckRule::Source);
        }

        let is_request_due = step.is_due(self.script.requests.last().copied());
        if is_request_due {
            self.script.requests.pop();
        }

        step.is_due(self.script.requests.last().copied());
        for no in (0..self.agent.calls().len()).map(CallNo) {
            match self.agent.call(no).state {
                CallState::Calling | CallState::Ringing => self.step_early(no, step),
                CallState::Answered => self.step_confirmed(no, is_request_due, step),
                // RFC 3261 12.2.1.2: a request has timed out, so the phone ends the dialog.
                CallState::Ended(End::Lost(408)) => self.hang_up(no, step),
                CallState::Ended(_) => {}
            }
        }
        step.is_due(self.agent.deadline().map(|at| Instant::START + at));
    }

    /// Registers, and starts again after a failure or a timeout.
    fn register(&mut self, step: &mut Step<'_>) {
        match self.register.map(|no| self.agent.exchange(no)) {
            Some(last) if last.status() == Some(200) => self.script.registers_at = None,
            Some(last) if last.outcome.is_none() => {}
            Some(_) => {
                self.register = None;
                self.script.registers_at = Some(step.now + RETRY * 4);
                step.is_due(self.script.registers_at);
            }
            None => {
                let login = Login::new(&self.user, PASSWORD).expect("a plain name");
                self.register = Some(self.agent.register(step.clock(), step.entry, login, DOMAIN));
            }
        }
    }

    /// Rings and responds as the callee, or cancels as the caller.
    fn step_early(&mut self, no: CallNo, step: &mut Step<'_>) {
        let received = self.agent.call(no).incoming.first();
        if let Some((invite, (ring, status))) = received.zip(self.script.response_to(no)) {
            let at = Instant::START + invite.at;
            if invite.answered == 0 {
                self.agent.respond(step.clock(), no, 180);
            }
            if step.is_due(Some(at + ring)) {
                self.agent.respond(step.clock(), no, status);
            }
        } else if step.is_due(self.script.cancels_at)
            && let Some(sent) = self.agent.exchanges().first()
            // RFC 3261 9.1: a CANCEL waits for a provisional response.
            && !sent.provisional.is_empty()
        {
            self.agent.cancel(step.clock(), TransactionNo(0));
            // If the 2xx crosses the CANCEL, the caller hangs up.
            self.script.cancels_at = None;
            self.script.hangs_up_at = Some(step.now);
        }
    }

    fn requests(&self, no: CallNo) -> impl Iterator<Item = &ClientTransaction> {
        self.agent
            .exchanges()
            .iter()
            .filter(move |request| request.call == no)
    }

    /// Whether the phone has sent a BYE in this call.
    pub(crate) fn is_hanging_up(&self, no: CallNo) -> bool {
        self.requests(no)
            .any(|request| request.method == Method::Bye)
    }

    fn step_confirmed(&mut self, no: CallNo, is_request_due: bool, step: &mut Step<'_>) {
        let call = self.agent.call(no);
        let invite = call
            .incoming
            .first()
            .filter(|_| self.script.response_to(no).is_some());
        if invite.is_some_and(|invite| !call.has_ack(invite.cseq)) {
            // RFC 3261 13.3.1.4 and 15: the callee waits for the ACK, and hangs up if none comes.
            let answered = call.answered.map(|(at, _)| Instant::START + at);
            if step.is_due(answered.map(|at| at + TRANSACTION_TIMEOUT)) {
                self.hang_up(no, step);
            }
            return;
        }

        let pending = self
            .requests(no)
            .filter(|request| request.outcome.is_none());
        let pending = pending
            .map(|request| Instant::START + request.sent_at)
            .max();

        if self.is_hanging_up(no) || step.is_due(self.script.end_of(no)) {
            if pending.is_none() || step.is_due(pending.map(|at| at + HANG_UP_DELAY)) {
                self.hang_up(no, step);
            }
        } else if is_request_due && pending.is_none() {
            let method = match step.rng.random_range(0..3) {
                0 => Method::Invite,
                _ => Method::Info,
            };
            self.agent.request(step.clock(), no, method, step.entry);
        }
    }

    fn hang_up(&mut self, no: CallNo, step: &mut Step<'_>) {
        let byes = Vec::from_iter(
            self.requests(no)
                .filter(|request| request.method == Method::Bye),
        );
        let may_send = byes.last().is_none_or(|last| {
            let again = Instant::START + last.sent_at + RETRY * 8;
            last.status() == Some(503) && byes.len() < BYES_MAX && step.is_due(Some(again))
        });

        if may_send {
            self.agent
                .request(step.clock(), no, Method::Bye, step.entry);
        }
    }
}

/// Returns the address in the Request-URI, which a request within a dialog has.
fn remote_target(message: &Message) -> Option<SocketAddr> {
    let uri = message
        .is_request()
        .then(|| Uri::parse(message.request_uri()))?;
    let uri = uri.ok()?;
    Some(SocketAddr::new(uri.host.ip()?, uri.port.unwrap_or(5060)))
}
