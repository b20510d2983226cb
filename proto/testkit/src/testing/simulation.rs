//! The event loop of a test cluster. It moves messages between nodes, endpoints and services, and
//! replaces a node that has been killed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{Message, Method};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::sip::ResponseBuilder;

use super::flow::{self, MessageFlow};
use super::invite::Invite;
use super::leg::{Leg, cluster_address};
use super::nodes::Nodes;
use super::services::{self, Services};
use super::setup::Setup;
use super::steps::{Action, Steps};
use crate::Sent;

/// How long a test waits for what it expects. It exceeds the timeout of a SIP transaction.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The time for the immediate effects of an action. A round of replication takes 2 ms.
const SETTLE: Duration = Duration::from_millis(20);

/// The cluster is idle once it has had no input or output for this long.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// What happens after a node has died, and when.
const RECOVERY: [(Duration, Recovery); 3] = [
    (Duration::from_millis(50), Recovery::DeclareDown),
    (Duration::from_millis(200), Recovery::Restart),
    // By now, the endpoints and the successor have each retransmitted once.
    (Duration::from_millis(600), Recovery::Complete),
];

#[derive(Clone, Copy)]
enum Recovery {
    DeclareDown,
    Restart,
    Complete,
}

pub(super) struct Simulation {
    pub(super) nodes: Nodes,
    pub(super) legs: Vec<Leg>,
    /// The callees that the test has not asked for yet.
    pub(super) new_callees: VecDeque<usize>,
    pub(super) services: Services,
    pub(super) flow: MessageFlow,
    /// `None` unless the owner is killed at every step.
    pub(super) steps: Option<Steps>,
    /// The number of nodes that have been killed.
    pub(super) kills: usize,
    started: Instant,
    /// When a node last had an input or output other than a frame, or has changed a record.
    active_at: Instant,
    /// The remaining stages of replacing a dead node.
    recovery: VecDeque<(Instant, usize, Recovery)>,
    is_draining: bool,
    to_endpoints: VecDeque<Sent>,
    to_cluster: VecDeque<(SocketAddr, Bytes)>,
    control_response: Option<ControlResponse>,
    /// The first failure that the event loop has found.
    failure: Option<String>,
}

/// Actions, and waiting.
impl Simulation {
    pub(super) fn new(setup: Setup, steps: Option<Steps>) -> Self {
        let nodes = Nodes::start(setup);
        let now = nodes.world.now;

        Self {
            nodes,
            legs: Vec::new(),
            new_callees: VecDeque::new(),
            services: Services::default(),
            flow: MessageFlow::default(),
            steps,
            kills: 0,
            started: now,
            active_at: now,
            recovery: VecDeque::new(),
            is_draining: false,
            to_endpoints: VecDeque::new(),
            to_cluster: VecDeque::new(),
            control_response: None,
            failure: None,
        }
    }

    /// The time since the start of the test.
    pub(super) fn now(&self) -> Duration {
        self.nodes.world.now.since(self.started)
    }

    pub(super) fn begin(&mut self, action: Action) {
        if let Some(steps) = &mut self.steps {
            steps.begin(action);
        }
        self.take_step(self.nodes.ingress, None);
    }

    /// Runs until the cluster has recovered from any kill, and is idle.
    pub(super) fn settle(&mut self) {
        let mut until = self.nodes.world.now + SETTLE;
        loop {
            if let Some((complete, ..)) = self.recovery.back() {
                until = *complete + SETTLE;
            }
            if !self.next_event(until) {
                return;
            }
        }
    }

    /// Returns the first failure of the event loop or of an application.
    pub(super) fn check(&mut self) -> Result<(), String> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }

        let mut live = self.nodes.world.live().into_iter();
        live.try_for_each(|node| self.nodes.check(node))
    }

    pub(super) fn advance(&mut self, span: Duration) {
        let until = self.nodes.world.now + span;
        while self.next_event(until) {}
    }

    /// Runs until `find` returns a result. `what` names that result if there is none in time.
    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        mut find: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<T, String> {
        let until = self.nodes.world.now + WAIT_MAX;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            if !self.next_event(until) {
                return Err(format!("waited {WAIT_MAX:?} for {what}"));
            }
        }
    }

    /// Starts a caller, and returns the index of its leg.
    pub(super) fn call(&mut self, invite: Invite) -> usize {
        let index = self.legs.len();
        self.legs.push(Leg::caller(index, invite, self.now()));
        index
    }

    /// Returns the key of the call that a leg belongs to.
    pub(super) fn key_of(&mut self, leg: usize) -> Option<CallId> {
        let leg = &self.legs[leg];
        let call_id = &leg.call().call_id;
        let from_cdr = || {
            let mut cdrs = self.services.cdrs.iter();
            let cdr = cdrs.find(|cdr| cdr.incoming.iter().any(|it| it.call_id == *call_id))?;
            cdr.id.parse().ok()
        };
        leg.key()
            .or_else(from_cdr)
            .or_else(|| self.nodes.find_call(call_id))
    }

    /// Sends a control request to the ingress, and waits for the response. Returns `None` if a kill
    /// has prevented that.
    pub(super) fn control(
        &mut self,
        name: &str,
        request: ControlRequest,
    ) -> Result<Option<ControlResponse>, String> {
        self.settle();
        let node = self.nodes.ingress;
        let kills = self.kills;
        self.log(format!("node {node} receives {name}"));
        self.nodes.world.ask(node, request);
        self.observe(node, Some(format!("received {name}")));

        self.wait_for("the response of a node", |simulation| {
            let response = simulation.control_response.take();
            let is_lost = simulation.nodes.ingress != node && simulation.recovered_kills() > kills;
            (response.is_some() || is_lost).then_some(response)
        })
    }

    /// Makes the current action fail when it ends.
    fn fail(&mut self, failure: String) {
        self.failure.get_or_insert(failure);
    }

    fn log(&mut self, line: String) {
        self.flow.push(self.now(), line);
    }
}

/// Failures of nodes.
impl Simulation {
    /// Kills a node and schedules its replacement. No other node may be down.
    pub(super) fn kill(&mut self, node: usize) {
        self.replace(node, "is killed");
    }

    fn replace(&mut self, node: usize, fate: &str) {
        if let Err(failure) = self.nodes.check(node) {
            self.fail(failure);
        }

        self.log(format!("node {node} {fate}"));
        self.nodes.kill(node);
        self.services.abandon(node);
        self.kills += 1;

        let now = self.nodes.world.now;
        let stages = RECOVERY.map(|(after, stage)| (now + after, node, stage));
        self.recovery.extend(stages);
    }

    /// The number of kills from which the cluster has recovered.
    pub(super) fn recovered_kills(&self) -> usize {
        self.kills - usize::from(!self.recovery.is_empty())
    }

    /// Drains a node, and then replaces it.
    pub(super) fn stop(&mut self, node: usize) -> Result<(), String> {
        self.log(format!("node {node} drains"));
        self.is_draining = true;
        self.nodes.drain(node);
        self.observe(node, None);

        let what = format!("node {node} to hand its calls over");
        let outcome = self.wait_for(&what, |simulation| {
            let mut calls = simulation.nodes.owned_calls(node);
            calls.all(|(_, status)| status.ended).then_some(())
        });
        if outcome.is_err() && self.nodes.world.summary(node).without_reader > 0 {
            return Err(format!(
                "no other node can read the calls of node {node}; check STATE_VERSION and `upgrade`"
            ));
        }
        outcome?;
        self.settle();

        self.is_draining = false;
        self.replace(node, "stops");
        Ok(())
    }

    fn recover(&mut self, node: usize, stage: Recovery) {
        match stage {
            Recovery::DeclareDown => self.nodes.world.declare_down(node),
            Recovery::Restart => {
                self.log(format!("node {node} starts again"));
                self.nodes.restart(node);
            }
            Recovery::Complete => {}
        }

        self.active_at = self.nodes.world.now;

        // Every node has a new view. The last stage is still queued, so none of this is a step.
        for node in self.nodes.world.live() {
            self.observe(node, None);
        }
    }

    /// Counts a step at which `node` has run, and kills the owner if this run is to fail there.
    fn take_step(&mut self, node: usize, event: Option<&str>) {
        // The guarantees cover one failure at a time.
        if self.steps.is_none() || self.is_draining || !self.recovery.is_empty() {
            return;
        }

        let owns_call = |node: &usize| self.nodes.owned_calls(*node).next().is_some();
        let mut candidates = std::iter::once(node).chain(self.nodes.world.live());
        let Some(owner) = candidates.find(owns_call) else {
            return;
        };

        // The policy accepts the loss of this call, and its caller would not retransmit the INVITE.
        let is_provisional = |sent: &Sent| matches!(sent.message.status(), Some(..200));
        let is_proceeding = self.legs.iter().any(Leg::is_proceeding)
            || self.to_endpoints.iter().any(is_provisional);
        if is_proceeding && self.nodes.has_unreplicated_call(owner) {
            return;
        }

        if self.steps.as_mut().is_some_and(|steps| steps.take(event)) {
            self.kill(owner);
        }
    }
}

/// The event loop. Messages and task outcomes take no time.
impl Simulation {
    /// Handles the next event. If none is due by `until`, advances to that time and returns false.
    fn next_event(&mut self, until: Instant) -> bool {
        if self.deliver() {
            return true;
        }

        let timers = self.legs.iter().filter_map(|leg| leg.agent.deadline());
        let timer = timers.min().map(|at| self.started + at);
        let stage = self.recovery.front().map(|(at, ..)| *at);
        let own = timer.into_iter().chain(stage).min();
        let own = own.filter(|at| *at <= until);

        let limit = own.unwrap_or(until);
        if self.is_idle() {
            self.nodes.skip_ahead(limit);
        }

        if let Some(node) = self.nodes.world.step(limit) {
            self.observe(node, None);
        } else if own.is_none() {
            return false;
        } else if own == stage {
            let (_, node, stage) = self.recovery[0];
            self.recover(node, stage);
            self.recovery.pop_front();
        } else {
            let now = self.now();
            for leg in &mut self.legs {
                leg.agent.on_time(now);
            }
        }
        true
    }

    fn is_idle(&self) -> bool {
        let is_changing = self.is_draining || !self.recovery.is_empty();
        !is_changing && self.nodes.world.now >= self.active_at + IDLE_AFTER
    }

    /// Delivers one message or task outcome, and returns whether there was one.
    fn deliver(&mut self) -> bool {
        let now = self.now();
        for leg in &mut self.legs {
            leg.note_end(now);
            while let Some(outgoing) = leg.agent.poll_send() {
                self.to_cluster.push_back((leg.address, outgoing.bytes));
            }
        }

        if let Some(sent) = self.to_endpoints.pop_front() {
            self.deliver_to_endpoint(&sent);
        } else if let Some((source, bytes)) = self.to_cluster.pop_front() {
            self.deliver_to_cluster(source, bytes);
        } else if let Some((run, outcome)) = self.services.finished.pop_front() {
            let (node, task) = (run.0, services::describe(&run.1));
            let result = if outcome.is_ok() { "result" } else { "failure" };
            self.log(format!("node {node} receives the {result} of {task}"));
            self.nodes.world.task_done(&run, outcome);
            self.observe(node, Some(format!("received the {result} of {task}")));
        } else {
            return false;
        }
        true
    }

    fn deliver_to_cluster(&mut self, source: SocketAddr, bytes: Bytes) {
        let node = self.nodes.ingress;
        let message = match Message::parse(bytes.clone()) {
            Ok(message) => flow::describe(&message),
            Err(error) => {
                let text = String::from_utf8_lossy(&bytes);
                return self.fail(format!("the test's message is malformed: {error}\n{text}"));
            }
        };

        self.log(format!("node {node} <- {source}  {message}"));
        self.nodes
            .world
            .packet_from(&source.to_string(), node, bytes);
        self.observe(node, Some(format!("received {message}")));
    }

    fn deliver_to_endpoint(&mut self, Sent { to, message, .. }: &Sent) {
        let now = self.now();
        let is_initial = message.is_request() && message.to_tag().is_none();
        let is_invite = is_initial && *message.method() == Method::Invite;

        // An INVITE with a known Call-ID and a new branch is a new attempt, as after a challenge.
        let is_recipient = |leg: &&mut Leg| {
            let branch = leg.invite.as_ref().and_then(Message::branch);
            leg.address == *to
                && leg.call().call_id == message.call_id()
                && (!is_invite || branch == message.branch())
        };

        if let Some(leg) = self.legs.iter_mut().rfind(is_recipient) {
            leg.receive(message, now);
        } else if is_invite {
            let index = self.legs.len();
            self.legs.push(Leg::callee(index, *to, message, now));
            self.new_callees.push_back(index);
        } else if is_initial {
            // This is an OPTIONS ping, or another request that belongs to no call.
            let response = ResponseBuilder::new(message, 200).source(cluster_address());
            let response = response.to_tag("peer").build();
            let bytes = response.expect("a response repeats what was read from a message");
            self.to_cluster.push_back((*to, bytes));
        }
    }

    /// Collects the outputs of a node that has just run. `input` describes what it has handled,
    /// unless that was a timer or a frame.
    fn observe(&mut self, node: usize, input: Option<String>) {
        let mut events = Vec::from_iter(input);
        events.extend(self.nodes.record_change(node).map(str::to_owned));

        for sent in std::mem::take(&mut self.nodes.world.sent) {
            let message = flow::describe(&sent.message);
            self.log(format!("node {} -> {}  {message}", sent.node, sent.to));
            events.push(format!("sent {message}"));
            self.to_endpoints.push_back(sent);
        }
        for (node, run) in std::mem::take(&mut self.nodes.world.tasks) {
            let task = services::describe(&run);
            self.log(format!("node {node} starts {task}"));
            events.push(format!("started {task}"));
            if let Some(request) = run.http_request()
                && !matches!(request.url.split_once("://"), Some(("http" | "https", _)))
            {
                self.fail(format!("the URL of {task} lacks http:// or https://"));
            }
            let call = self.nodes.shard(node).record_status(run.key);
            self.services.start(node, run, call.as_ref());
        }
        for (node, problem) in std::mem::take(&mut self.nodes.world.problems) {
            self.log(format!("node {node} reports: {problem}"));
        }
        if let Some(response) = self.nodes.world.answers.pop_front() {
            self.control_response = Some(response);
        }

        if !events.is_empty() {
            self.active_at = self.nodes.world.now;
            let event = format!("node {node} has {}", events.join(" and "));
            self.take_step(node, Some(&event));
        }
    }
}
