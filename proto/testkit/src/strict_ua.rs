//! A caller that checks the cluster's behaviour against RFC 3261, 3262 and 3311. An [`Agent`] runs
//! its transactions.

use std::time::Duration;

use callring_proto::base::time::Instant;
use callring_proto::sip::{HeaderName, Message, Method};
use callring_test_ua::{Agent, CallNo, CallState, End, TRANSACTION_TIMEOUT, TransactionNo};

use crate::{CALLER, MS, Request, SECOND, World, address, request};

const TICK: Duration = Duration::from_millis(50);
const CALL: CallNo = CallNo(0);
const INVITE: TransactionNo = TransactionNo(0);

/// The caller of the call `c`, whose INVITE the test has sent with CSeq 1 and branch `i`.
pub struct StrictUa {
    /// The node that its messages go to.
    pub node: usize,
    /// If true, the UA drops everything it receives.
    pub drops_input: bool,
    /// The final responses to its requests, such as `200 INVITE`, without retransmissions.
    pub finals: Vec<String>,
    agent: Agent,
    cseq: u32,
    /// The requests without a final response. Each has the arguments of [`StrictUa::send`].
    pending: Vec<(TransactionNo, [String; 3])>,
    retries: Vec<(Instant, [String; 3])>,
    violations: Vec<String>,
    /// The highest CSeq number received.
    remote_cseq: u32,
    /// The number of the world's messages that it has processed.
    seen: usize,
}

fn clock(world: &World) -> Duration {
    world.now.since(Instant::START)
}

impl StrictUa {
    /// Continues the call after the responses sent so far, which the test has handled.
    pub fn new(world: &World) -> Self {
        let now = clock(world);
        let node = address(0).parse().unwrap();
        let mut agent = Agent::new(CALLER.parse().unwrap(), "ua");
        agent.set_strict();
        agent.send_request(now, node, &request("INVITE", "c", 1, "i", "").parsed());

        for sent in world.sent.iter().filter(|sent| !sent.message.is_request()) {
            agent.on_datagram(now, node, sent.message.bytes().clone());
        }
        while agent.poll_send().is_some() {}

        Self {
            node: 0,
            drops_input: false,
            finals: Vec::new(),
            agent,
            cseq: 1,
            pending: Vec::new(),
            retries: Vec::new(),
            violations: Vec::new(),
            remote_cseq: 0,
            seen: world.sent.len(),
        }
    }

    /// Sends an in-dialog request and retransmits it until it gets a response.
    pub fn send(&mut self, world: &mut World, method: &str, extra: &str, body: &str) {
        self.cseq += 1;
        let branch = format!("ua{}", self.cseq);
        let headers = world.tag_line() + extra;
        let request = request(method, "c", self.cseq, &branch, &headers).sdp(body);
        self.start(world, &request, [method, extra, body]);
    }

    /// Cancels the INVITE and expects its final response.
    pub fn cancel(&mut self, world: &mut World) {
        self.start(world, &request("CANCEL", "c", 1, "i", ""), [""; 3]);
        self.pending.push((INVITE, Default::default()));
    }

    fn start(&mut self, world: &mut World, request: &Request, arguments: [&str; 3]) {
        let to = address(self.node).parse().unwrap();
        let transaction = self.agent.send_request(clock(world), to, &request.parsed());
        self.pending
            .push((transaction, arguments.map(str::to_owned)));
        self.flush(world);
    }

    fn flush(&mut self, world: &mut World) {
        while let Some(outgoing) = self.agent.poll_send() {
            world.packet_from(CALLER, self.node, outgoing.bytes);
        }
    }

    /// Advances time in small steps.
    pub fn run(&mut self, world: &mut World, span: Duration) {
        let until = world.now + span;
        while world.now < until {
            world.advance(TICK.min(until.since(world.now).max(MS)));
            while let Some(sent) = world.sent.get(self.seen).cloned() {
                self.seen += 1;
                if !self.drops_input {
                    self.receive(world, sent.node, &sent.message);
                }
            }

            // A later arrival must not erase a violation.
            self.violations = self.violations(world);
            self.agent.on_time(clock(world));
            self.flush(world);

            if let Some(due) = self.retries.iter().position(|(at, _)| *at <= world.now) {
                let (_, [method, extra, body]) = self.retries.remove(due);
                self.send(world, &method, &extra, &body);
            }
        }
    }

    fn receive(&mut self, world: &mut World, node: usize, message: &Message) {
        let was_over = self.is_over();
        let known = self.agent.call(CALL).incoming.len();

        let source = address(node).parse().unwrap();
        let call = self
            .agent
            .on_datagram(clock(world), source, message.bytes().clone());
        self.flush(world);

        let fault = match self.agent.call(CALL).incoming.get(known) {
            _ if !message.is_request() => self.check_response(world.now, message, was_over),
            _ if call.is_none() => Some("matches no dialog"),
            Some(incoming) => self.check_request(message, incoming.answered, was_over),
            None => None, // a retransmission
        };
        let fault = fault.map(|fault| format!("{message:?} {fault}"));
        self.violations.extend(fault);
    }

    /// Checks a new request, to which the agent has responded with `status`.
    fn check_request(
        &mut self,
        request: &Message,
        status: u16,
        was_over: bool,
    ) -> Option<&'static str> {
        let is_next = request.cseq_number() > self.remote_cseq;
        self.remote_cseq = self.remote_cseq.max(request.cseq_number());
        match request.method() {
            Method::Ack => is_next.then_some("acknowledges no INVITE"),
            _ if !is_next => Some("is out of order"),
            Method::Bye => None,
            _ if was_over => Some("follows the end of the call"),
            _ => (status == 500).then_some("precedes an ACK"),
        }
    }

    /// Checks a response if it completes a pending request.
    fn check_response(
        &mut self,
        now: Instant,
        response: &Message,
        was_over: bool,
    ) -> Option<&'static str> {
        let is_done = |(transaction, _): &(TransactionNo, _)| {
            self.agent.exchange(*transaction).status().is_some()
        };
        let (_, arguments) = self.pending.remove(self.pending.iter().position(is_done)?);
        let status = response.status()?;
        self.finals.push(format!("{status} {}", response.method()));

        match status {
            200..=299 | 487 => None,
            481 if was_over => None,
            // A temporary rejection (RFC 3261 14.1, 14.2, RFC 3311 5.1).
            491 | 500 if matches!(response.method(), Method::Invite | Method::Update) => {
                self.retries.push((now + SECOND, arguments));
                let lacks_retry_after =
                    status == 500 && response.header(HeaderName::RetryAfter).is_none();
                lacks_retry_after.then_some("has no Retry-After")
            }
            _ => Some("is unexpected"),
        }
    }

    /// Whether a BYE or a rejection has ended the call.
    pub fn is_over(&self) -> bool {
        let state = self.agent.call(CALL).state;
        matches!(
            state,
            CallState::Ended(End::Local | End::Remote | End::Refused(487))
        )
    }

    pub fn has_received(&self, method: &str) -> bool {
        self.agent
            .call(CALL)
            .incoming
            .iter()
            .any(|request| request.method.as_str() == method)
    }

    /// The violations so far, including responses and ACKs that are overdue.
    pub fn violations(&self, world: &World) -> Vec<String> {
        let overdue = |since: Duration| since + TRANSACTION_TIMEOUT <= clock(world);
        let mut found = self.violations.clone();
        for (transaction, _) in &self.pending {
            let request = self.agent.exchange(*transaction);
            if overdue(request.sent_at) {
                found.push(format!(
                    "{} {} got no response",
                    request.method, request.cseq
                ));
            }
        }

        let call = self.agent.call(CALL);
        for invite in call.incoming_with(&Method::Invite) {
            if invite.answered == 200 && overdue(invite.at) && !call.has_ack(invite.cseq) {
                found.push(format!("the 200 to INVITE {} got no ACK", invite.cseq));
            }
        }

        found.sort();
        found.dedup();
        found
    }
}
