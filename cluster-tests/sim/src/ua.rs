//! The addresses of the simulated user agents, and a [`Ua`] that connects an [`Agent`] with one
//! call to the nodes. Each scenario adds its own behaviour and checks.

use std::fmt::Arguments;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::Bytes;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method, ResponseBuilder};
use callring_test_ua::{
    Agent, Call, CallNo, CallState, ClientTransaction, Content, TRANSACTION_TIMEOUT, TransactionNo,
};
use rand::RngExt as _;

use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::node::sip_addr;
use crate::random::choose;

/// The only call of a [`Ua`].
const CALL: CallNo = CallNo(0);
/// The destination of a message whose every transmission goes to a random live node.
const ANY_NODE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// The port of the first UA on each host. The others use consecutive ports.
const FIRST_PORT: u16 = 10_000;

/// The last octet of the address of each kind of UA.
#[derive(Clone, Copy)]
pub(crate) enum Host {
    Callers = 1,
    Callees,
    Registrants,
    Customers,
    Carrier,
    Servers,
}

impl Host {
    /// Returns the address of UA `index` on this host.
    pub(crate) fn address(self, index: usize) -> SocketAddr {
        let port = FIRST_PORT + u16::try_from(index).expect("a few hundred UAs");
        SocketAddr::from(([192, 0, 2, self as u8], port))
    }

    pub(crate) fn has(self, address: SocketAddr) -> bool {
        address.ip() == self.address(0).ip() && address.port() >= FIRST_PORT
    }
}

/// Returns the index of the UA with this address on its host.
pub(crate) fn index_of(address: SocketAddr) -> usize {
    usize::from(address.port() - FIRST_PORT)
}

/// The context in which a UA handles one event.
pub(crate) struct UaContext<'a> {
    pub(crate) now: Instant,
    /// The live nodes.
    pub(crate) live: Vec<usize>,
    pub(crate) rng: &'a mut Rng,
    pub(crate) violations: Vec<(Invariant, String)>,
}

impl UaContext<'_> {
    /// Picks a random live node.
    pub(crate) fn pick_node(&mut self) -> usize {
        choose(self.rng, &self.live).unwrap_or(0)
    }

    /// Returns the time as an [`Agent`] counts it.
    pub(crate) fn clock(&self) -> Duration {
        self.now.since(Instant::START)
    }

    pub(crate) fn report(&mut self, invariant: Invariant, violation: impl Into<String>) {
        self.violations.push((invariant, violation.into()));
    }

    /// Chooses the destination of a retransmission. Half of the first two go to a random node.
    /// Later ones use round robin, so that no node is skipped.
    fn reroute(&mut self, request: &ClientTransaction) -> SocketAddr {
        let live = Vec::from_iter(self.live.iter().copied().map(sip_addr));
        if matches!(request.method, Method::Cancel | Method::Register) {
            request.to
        } else if request.transmissions > 2 || !live.contains(&request.to) {
            let next = live.iter().find(|node| **node > request.to);
            *next.or(live.first()).unwrap_or(&request.to)
        } else if self.rng.random() {
            sip_addr(self.pick_node())
        } else {
            request.to
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DialogState {
    /// The INVITE has no final response.
    Early,
    Established,
    Terminated,
}

/// A message for whose response or acknowledgement a UA has stopped waiting.
#[derive(Clone, Copy)]
pub(crate) enum Timeout {
    Request(TransactionNo),
    /// A response with this status.
    Response(u16),
}

/// A user agent with one call, which sends each request to any live node. The agent knows each
/// node by its own address, also if the nodes share one.
pub(crate) struct Ua {
    pub(crate) address: SocketAddr,
    pub(crate) agent: Agent,
}

impl Ua {
    pub(crate) fn new(address: SocketAddr, name: &str) -> Self {
        let agent = Agent::new(address, name);
        Self { address, agent }
    }

    /// Creates caller `index`, which is to call `uri`.
    pub(crate) fn caller(index: usize, uri: &str) -> Self {
        let mut ua = Self::new(Host::Callers.address(index), &format!("caller{index}"));
        let call_id = format!("call-{index}@192.0.2.1");
        ua.agent.open(call_id, "sip:phone@example.com", uri, uri);
        ua
    }

    /// Creates the run's callee `number`, for an INVITE that `node` has sent for `caller`.
    pub(crate) fn callee(
        caller: usize,
        number: usize,
        invite: &Message,
        node: usize,
        cx: &UaContext<'_>,
    ) -> Self {
        let mut ua = Self::new(Host::Callees.address(caller), &format!("callee{number}"));
        ua.on_request(invite, node, cx);
        ua
    }

    pub(crate) fn call(&self) -> &Call {
        self.agent.call(CALL)
    }

    pub(crate) fn state(&self) -> DialogState {
        match self.call().state {
            CallState::Calling | CallState::Ringing => DialogState::Early,
            CallState::Answered => DialogState::Established,
            CallState::Ended(_) => DialogState::Terminated,
        }
    }

    /// Returns the requests that await their final responses.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (TransactionNo, &ClientTransaction)> {
        let all = (0..).map(TransactionNo).zip(self.agent.exchanges());
        all.filter(|(_, request)| request.outcome.is_none())
    }

    pub(crate) fn is_pending(&self, method: &Method) -> bool {
        self.pending().any(|(_, request)| request.method == *method)
    }

    /// Whether a response awaits its ACK or PRACK.
    pub(crate) fn awaits_ack(&self) -> bool {
        self.agent.unacked().next().is_some()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending().next().is_none() && !self.awaits_ack()
    }

    /// Returns the next deadline of a transaction, or the script's `own` if that is earlier.
    pub(crate) fn next_deadline(&self, own: Option<Instant>) -> Option<Instant> {
        let timer = self.agent.deadline().filter(|_| !self.is_idle());
        let all = self.agent.unacked().map(|(_, until)| until).chain(timer);
        all.map(|at| Instant::START + at).chain(own).min()
    }

    pub(crate) fn send(
        &mut self,
        method: Method,
        content: &Content,
        cx: &mut UaContext<'_>,
    ) -> TransactionNo {
        let to = sip_addr(cx.pick_node());
        self.agent
            .request_with(cx.clock(), (CALL, method), to, content)
    }

    pub(crate) fn ack(&mut self, invite: TransactionNo, sdp: Option<Bytes>) {
        self.agent.ack_with(invite, ANY_NODE, &Content::sdp(sdp));
    }

    /// Responds to the initial INVITE, if it is pending.
    pub(crate) fn respond(&mut self, status: u16, content: &Content, cx: &UaContext<'_>) {
        self.agent.respond_with(cx.clock(), CALL, status, content);
    }

    /// Responds to another request from a node.
    pub(crate) fn reply(
        &mut self,
        request: &Message,
        node: usize,
        status: u16,
        content: &Content,
        cx: &UaContext<'_>,
    ) {
        self.agent
            .reply(cx.clock(), (sip_addr(node), request), status, content);
    }

    /// See [`Agent::receive_request`].
    pub(crate) fn on_request(
        &mut self,
        request: &Message,
        node: usize,
        cx: &UaContext<'_>,
    ) -> bool {
        self.agent
            .receive_request(cx.clock(), sip_addr(node), request)
    }

    /// See [`Agent::receive_response`].
    pub(crate) fn on_response(
        &mut self,
        response: &Message,
        cx: &UaContext<'_>,
    ) -> Option<TransactionNo> {
        self.agent.receive_response(cx.clock(), ANY_NODE, response)
    }

    /// Retransmits what is due, and returns what has timed out. An INVITE also times out after a
    /// provisional response.
    pub(crate) fn on_timer(&mut self, cx: &mut UaContext<'_>) -> Vec<Timeout> {
        let now = cx.clock();
        let late = self
            .agent
            .unacked()
            .filter(|(_, until)| *until <= now)
            .min();
        let mut timeouts = Vec::from_iter(late.map(|(status, _)| Timeout::Response(status)));

        self.agent.stop_responses(|_, until| until <= now);
        let late = self
            .pending()
            .filter(|(_, request)| request.sent_at + TRANSACTION_TIMEOUT <= now);
        for no in Vec::from_iter(late.map(|(no, _)| no)) {
            self.agent.abandon(now, no);
            timeouts.push(Timeout::Request(no));
        }
        self.agent.on_time_with(now, |request| cx.reroute(request));

        timeouts
    }

    pub(crate) fn describe(&self, timeout: Timeout) -> String {
        match timeout {
            Timeout::Request(no) => {
                let ClientTransaction { method, cseq, .. } = self.agent.exchange(no);
                format!("{method} {cseq} was never answered")
            }
            Timeout::Response(status) => format!("a {status} was never acknowledged"),
        }
    }

    /// Ends the dialog and its transactions. A rejection of the INVITE is still retransmitted.
    pub(crate) fn terminate(&mut self, cx: &UaContext<'_>) {
        self.agent.end(CALL);
        self.agent.stop_responses(|status, _| status < 300);
        for no in 0..self.agent.exchanges().len() {
            self.agent.abandon(cx.clock(), TransactionNo(no));
        }
    }

    /// Sends the agent's messages, logs them under `name` and returns them.
    pub(crate) fn flush(&mut self, env: &mut Env, name: Arguments<'_>) -> Vec<Bytes> {
        let mut sent = Vec::new();
        while let Some(out) = self.agent.poll_send() {
            let node = (0..env.plan.nodes).find(|node| sip_addr(*node) == out.to);
            let node = node.unwrap_or_else(|| env.ua_context().pick_node());
            env.send_logged(name, self.address, node, &out.bytes);
            sent.push(out.bytes);
        }
        sent
    }
}

/// Builds a response that has only the headers of its request.
pub(crate) fn plain_response(request: &Message, status: u16) -> Bytes {
    let response = ResponseBuilder::new(request, status).build();
    response.expect("a UA's response can be written")
}
