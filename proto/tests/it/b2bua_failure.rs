//! The owner of a two-leg call dies: no UA rings for ever, and an answered call ends on both sides
//! (SIP.md S4).
//!
//! The owner dies at each millisecond of setup and at points during the call, with both
//! cluster-scoped and node-scoped addresses.

use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::Method;
use callring_test_ua::{Agent, Call, CallNo, CallState, End, Incoming, Outgoing};
use callring_testkit::{CALLEE, CALLER, MS, OFFER, Request, SECOND, Sent, World, address, request};

/// The behaviour of the two UAs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// The callee answers, the caller hangs up.
    CallerEnds,
    /// The callee answers and hangs up.
    CalleeEnds,
    /// The callee only rings, and the caller cancels.
    CallerCancels,
}

const SCENARIOS: [Scenario; 3] = [
    Scenario::CallerEnds,
    Scenario::CalleeEnds,
    Scenario::CallerCancels,
];

/// A scheduled step of a UA's call.
#[derive(Clone, Copy)]
enum Step {
    Respond(u16),
    /// Retransmits the INVITE as if a 100 had been lost.
    Retransmit,
    Cancel,
    HangUp,
}

/// The indices of the two agents.
const UAC: usize = 0;
const UAS: usize = 1;
const CALL: CallNo = CallNo(0);

struct Fixture {
    world: World,
    scenario: Scenario,
    scope: Scope,
    agents: [Agent; 2],
    /// The number of the world's messages that the agents have received.
    seen: usize,
    plans: Vec<(Duration, usize, CallNo, Step)>,
}

fn invite(method: &str, extra: &str) -> Request {
    request(method, "a", 1, "i", extra)
}

fn initial_invite() -> Request {
    let dial = format!("X-Dial: sip:b@{CALLEE}\nAllow: INVITE, ACK, BYE, UPDATE\n");
    invite("INVITE", &dial).sdp(OFFER)
}

/// The node address in a call's remote target.
fn target(call: &Call) -> Option<SocketAddr> {
    let uri = call.target.trim_start_matches("sip:");
    uri.split(';').next()?.parse().ok()
}

impl Fixture {
    fn new(scenario: Scenario, scope: Scope, when: ReplicateFrom) -> Self {
        let uas = [(CALLER, "a"), (CALLEE, "b")];
        let mut agents = uas.map(|(at, seed)| Agent::new(at.parse().unwrap(), seed));
        agents.iter_mut().for_each(Agent::set_strict);
        agents[UAS].hold_calls();
        let mut fixture = Self {
            world: World::with_scope(scope, when),
            scenario,
            scope,
            agents,
            seen: 0,
            plans: Vec::new(),
        };
        fixture.send_initial(&initial_invite());
        let retransmit = |ms| (MS * ms, UAC, CALL, Step::Retransmit);
        let times = [500, 1_500]
            .into_iter()
            .chain((3_500..32_000).step_by(4_000));
        fixture.plans.extend(times.map(retransmit));
        fixture
    }

    fn now(&self) -> Duration {
        self.world.now.since(Instant::START)
    }

    fn send_initial(&mut self, request: &Request) {
        let (now, to) = (self.now(), address(0).parse().unwrap());
        self.agents[UAC].send_request(now, to, &request.parsed());
    }

    /// Delivers the UAs' messages. One for a dead node goes to node 1 if the address is
    /// cluster-scoped, and is lost otherwise.
    fn flush(&mut self) {
        for (agent, from) in self.agents.iter_mut().zip([CALLER, CALLEE]) {
            while let Some(Outgoing { to, bytes, .. }) = agent.poll_send() {
                let mut live = self.world.live().into_iter();
                let node = live.find(|node| address(*node) == to.to_string());
                if let Some(node) = node.or((self.scope == Scope::Cluster).then_some(1)) {
                    self.world.packet_from(from, node, bytes);
                }
            }
        }
    }

    /// Advances time from event to event, by at least a millisecond each.
    fn advance(&mut self, span: Duration) {
        let until = self.now() + span;
        while self.now() < until {
            let now = self.now();
            let due: Vec<_> = self.plans.extract_if(.., |plan| plan.0 <= now).collect();
            for (_, ua, call, step) in due {
                self.act(ua, call, step);
            }
            self.agents.iter_mut().for_each(|agent| agent.on_time(now));
            self.flush();
            let cluster = self.world.next_event().map(|at| at.since(Instant::START));
            let timers = self
                .agents
                .iter()
                .filter_map(Agent::deadline)
                .chain(cluster);
            let plans = self.plans.iter().map(|plan| plan.0);
            let next = timers.chain(plans).fold(until, Duration::min);
            let idle = self.seen == self.world.sent.len();
            let pause = if idle { next.saturating_sub(now) } else { MS };
            self.world.advance(pause.max(MS));
            while let Some(sent) = self.world.sent.get(self.seen).cloned() {
                self.seen += 1;
                self.receive(&sent);
                self.flush();
            }
        }
    }

    fn act(&mut self, ua: usize, no: CallNo, step: Step) {
        let (now, agent) = (self.now(), &mut self.agents[ua]);
        match step {
            Step::Respond(status) => agent.respond(now, no, status),
            Step::Retransmit => {
                let invite = &agent.exchanges()[0];
                let latest = invite.provisional.last().map(|(_, status)| *status);
                let is_trying = latest == Some(100) && invite.outcome.is_none();
                let node = self.world.live()[0];
                if is_trying && (node == 0 || self.scope == Scope::Cluster) {
                    let bytes = initial_invite().parsed().bytes().clone();
                    self.world.packet_from(CALLER, node, bytes);
                }
            }
            Step::Cancel => self.send_initial(&invite("CANCEL", "")),
            Step::HangUp if agent.call(no).state == CallState::Answered => {
                let to = target(agent.call(no)).expect("a Contact with an address");
                agent.request(now, no, Method::Bye, to);
            }
            Step::HangUp => {}
        }
    }

    /// Passes a message to its UA, and plans what the scenario makes of a new call state.
    fn receive(&mut self, Sent { node, message, .. }: &Sent) {
        let (now, ua) = (self.now(), usize::from(message.call_id() != "a"));
        let agent = &mut self.agents[ua];
        let mut calls = agent.calls().iter();
        let before = calls.find(|call| call.call_id == message.call_id());
        let (was, old) = (before.map(|call| call.state), before.and_then(target));
        let source = address(*node).parse().unwrap();
        let Some(no) = agent.on_datagram(now, source, message.bytes().clone()) else {
            return;
        };
        if let Some((old, new)) = old.zip(target(agent.call(no))) {
            agent.reroute(old, new);
        }
        let state = Some(agent.call(no).state).filter(|state| was != Some(*state));
        let (ring, answer) = ((8, Step::Respond(180)), (24, Step::Respond(200)));
        let steps: &[(u32, Step)] = match (ua, state, self.scenario) {
            (UAC, Some(CallState::Ringing), Scenario::CallerCancels) => &[(1_000, Step::Cancel)],
            (UAC, Some(CallState::Answered), Scenario::CallerEnds) => &[(3_000, Step::HangUp)],
            (UAS, Some(CallState::Ringing), Scenario::CallerCancels) => &[ring],
            (UAS, Some(CallState::Ringing), Scenario::CallerEnds) => &[ring, answer],
            (UAS, Some(CallState::Ringing), _) => &[ring, answer, (4_024, Step::HangUp)],
            _ => &[],
        };
        let plan = |(after, step): &(u32, Step)| (now + MS * *after, ua, no, *step);
        self.plans.extend(steps.iter().map(plan));
    }
}

/// The final response to the UA's BYE.
fn bye_status(agent: &Agent, no: CallNo) -> Option<u16> {
    let mut exchanges = agent.exchanges().iter();
    let bye = exchanges.find(|exchange| exchange.call == no && exchange.method == Method::Bye);
    bye?.status()
}

/// Whether a message from the cluster has ended the call. A timeout does not count.
fn is_over(agent: &Agent, no: CallNo) -> bool {
    let call = agent.call(no);
    matches!(call.state, CallState::Ended(End::Refused(_)))
        || call.incoming_with(&Method::Bye).next().is_some()
        || bye_status(agent, no).is_some()
}

/// A CANCEL for another branch, or a request that is out of order or needlessly repeated.
fn is_violation(request: &&Incoming) -> bool {
    match request.method {
        Method::Cancel => request.answered != 200,
        Method::Bye | Method::Invite | Method::Update => request.answered == 500,
        _ => request.answered == 500 || request.repeats > 0,
    }
}

fn check(fixture: &mut Fixture, what: &str) {
    let what = format!("{what}: {:?}", fixture.world.labels());
    let [caller, callee] = &fixture.agents;
    // A caller that got no response times out by itself (RFC 3261 17.1.1.2, Timer B).
    let no_response = fixture.scope == Scope::Node && caller.call(CALL).remote_tag.is_none();
    let ended = is_over(caller, CALL) || no_response;
    assert!(ended, "the caller is left hanging, {what}");
    assert_eq!(fixture.world.violations(), [""; 0], "{what}");
    for (no, call) in callee.calls().iter().enumerate() {
        // Without an ACK, the callee hangs up (RFC 3261 13.3.1.4).
        let no_ack = call.was_answered() && !call.has_ack(call.incoming[0].cseq);
        let ended = is_over(callee, CallNo(no)) || no_ack;
        assert!(ended, "a callee is left hanging, {what}");
    }
    for call in caller.calls().iter().chain(callee.calls()) {
        assert_eq!(call.incoming.iter().find(is_violation), None, "{what}");
    }
    let hangs_up = (fixture.scenario, fixture.scope) == (Scenario::CallerEnds, Scope::Cluster);
    if hangs_up && caller.call(CALL).was_answered() {
        assert_eq!(bye_status(caller, CALL), Some(200), "{what}");
    }
    for node in 1..3 {
        let summary = fixture.world.summary(node);
        let left = (summary.calls_owned, summary.transactions);
        assert_eq!(left, (0, 0), "node {node}, {what}");
    }
}

fn all(scenario: Scenario, scope: Scope, when: ReplicateFrom) {
    let deaths: Vec<u32> = (0..60).chain([900, 2_000, 3_030, 3_034, 4_040]).collect();
    let mut kept = 0;
    for at in &deaths {
        let mut fixture = Fixture::new(scenario, scope, when);
        fixture.advance(MS * *at);
        fixture.world.kill(0);
        fixture.advance(MS * 800);
        fixture.world.declare_down(0);
        fixture.advance(SECOND * 130);
        kept += usize::from(fixture.agents[UAC].call(CALL).was_answered());
        let what = format!("{scenario:?}, {scope:?}, dies after {at} ms");
        check(&mut fixture, &what);
    }
    match (scenario, scope) {
        (Scenario::CallerCancels, _) => assert_eq!(kept, 0),
        // A retransmission reaches the successor (SIP.md S3.6).
        (_, Scope::Cluster) => assert_eq!(kept, deaths.len()),
        (_, Scope::Node) => assert!(kept > deaths.len() / 2, "{kept} of {}", deaths.len()),
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn both_legs_end_whenever_the_owner_dies_and_its_address_lives() {
    for scenario in SCENARIOS {
        all(scenario, Scope::Cluster, ReplicateFrom::Early);
    }
}

/// A call is replicated as soon as it dials, regardless of `when`.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn outgoing_leg_is_replicated_before_it_rings() {
    for scenario in [Scenario::CallerCancels, Scenario::CallerEnds] {
        all(scenario, Scope::Cluster, ReplicateFrom::Confirmed);
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn both_legs_end_whenever_the_owner_dies_with_its_address() {
    for scenario in SCENARIOS {
        all(scenario, Scope::Node, ReplicateFrom::Early);
    }
}
