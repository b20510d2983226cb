//! Nodes in memory, in virtual time. A frame takes one millisecond, and a dead node receives
//! nothing. Every SIP message is recorded with the node that sent it.

#[cfg(feature = "fixtures")]
mod fixtures;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::task::{TaskOutcome, TaskRun};
use callring_proto::base::time::Instant;
use callring_proto::cluster::view::{MemberInfo, MemberState, View};
use callring_proto::io::{
    CallEnd, ControlRequest, ControlResponse, FlowEnd, Input, Output, Step, Summary,
};
use callring_proto::shard::{Shard, ShardConfig};
use callring_proto::sip::Message;

use crate::dns::Zone;
use crate::links::Links;
use crate::node::{link_up, udp_flow};
use crate::shards::Shards;
use crate::{MS, SECOND};

/// A SIP message that a node sent.
#[derive(Clone)]
pub struct Sent {
    pub node: usize,
    pub to: SocketAddr,
    /// The connection that it was sent on, if any.
    pub conn: Option<Flow>,
    pub message: Message,
}

impl Sent {
    /// `180 INVITE`, or a request's method.
    pub fn label(&self) -> String {
        match self.message.status() {
            Some(status) => format!("{status} {}", self.message.method()),
            None => self.message.method().to_string(),
        }
    }
}

/// What an observer outside the cluster sees.
#[derive(Clone)]
#[cfg_attr(not(feature = "fixtures"), expect(dead_code))]
enum Observed {
    Received(Bytes),
    Sent { node: usize, bytes: Bytes },
    Killed(usize),
}

struct Node {
    /// Inputs go to the first shard.
    shards: Shards,
    info: MemberInfo,
    /// The address of the first listener.
    advertise: Arc<str>,
    up: bool,
    /// The inputs queued while the node is paused.
    frozen: Option<Vec<Input>>,
}

impl Node {
    fn new(info: MemberInfo, configs: Vec<ShardConfig>) -> Self {
        Self {
            advertise: Arc::clone(&configs[0].listeners[0].advertise),
            shards: Shards::new(configs),
            info,
            up: true,
            frozen: None,
        }
    }

    /// A node with one shard that reports the ends of calls.
    fn member(info: &MemberInfo, config: ShardConfig) -> Self {
        let mut node = Self::new(info.clone(), vec![config]);
        node.shards[0].report_call_ends();
        node
    }

    fn deadline(&self) -> Option<Instant> {
        let runs = self.up && self.frozen.is_none();
        self.shards.next_deadline().filter(|_| runs)
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.shards.iter_mut().for_each(|it| it.handle_timeout(now));
    }

    fn poll_output(&mut self, now: Instant) -> Option<Output> {
        self.shards.iter_mut().find_map(|it| it.poll_output(now))
    }
}

/// A cluster or a standalone node, and everything that it has sent.
///
/// Deliver a message, then call [`World::advance`] and compare the summary that it returns.
pub struct World {
    pub now: Instant,
    nodes: Vec<Node>,
    queue: BTreeMap<(Instant, u64), (usize, Input)>,
    /// The number of internal messages queued so far.
    pub count: u64,
    epoch: u64,
    last_request_id: u64,
    /// The session number of all links.
    session: u64,
    /// The blocked links, as (from, to).
    cuts: Vec<(usize, usize)>,
    pub links: Links,
    /// If true, DNS responds at once and a closed connection is not reported back to the shard.
    standalone: bool,
    /// If true, a node may send a malformed response. It appears in summaries as its status.
    pub(crate) allows_malformed: bool,
    /// If true, the call counts that a node's shards send to each other are lost.
    pub drops_counts: bool,
    /// The DNS zone. In a cluster, it responds after one millisecond.
    pub zone: Zone,
    pub sent: Vec<Sent>,
    /// The SIP messages of both directions and the deaths of nodes, for the observer.
    observed: Vec<(Instant, Observed)>,
    /// The labels of the messages sent since the last summary.
    unreported: Vec<String>,
    pub answers: VecDeque<ControlResponse>,
    /// Connections that were to be reset so that their UAs reconnect, with the requesting node.
    pub resets: Vec<(usize, Flow)>,
    /// Connections that were opened without a message to send.
    pub opened: Vec<Flow>,
    /// Connections that were marked as authenticated.
    pub authenticated: Vec<Flow>,
    /// Connections that were closed.
    pub closed: Vec<Flow>,
    /// The maximum number of frames that a node has sent at once.
    pub most_frames: usize,
    /// The size of all frames sent so far.
    pub frame_bytes: usize,
    pub ended: Vec<CallEnd>,
    /// The problems that calls have reported, with their nodes.
    pub problems: Vec<(usize, String)>,
    /// The started tasks, with their nodes.
    pub tasks: Vec<(usize, TaskRun)>,
    /// The latest peer reports that each node has published.
    pub peer_reports: BTreeMap<usize, PeerReportMap>,
}

/// Construction.
impl World {
    /// A fully linked cluster of single-shard nodes. The views in `configs` are replaced.
    pub fn linked(infos: &[MemberInfo], configs: Vec<ShardConfig>) -> Self {
        let node = |(info, config): (&MemberInfo, _)| {
            let view = Arc::new(View::new(1, info.id, infos.to_vec()));
            Node::member(info, ShardConfig { view, ..config })
        };

        let mut world = Self::of(infos.iter().zip(configs).map(node).collect(), false);
        world.link(pairs(infos.len()));
        world.advance(SECOND);
        world
    }

    fn of(nodes: Vec<Node>, standalone: bool) -> Self {
        Self {
            now: Instant::START,
            nodes,
            queue: BTreeMap::new(),
            count: 0,
            epoch: 1,
            last_request_id: 0,
            session: 1,
            cuts: Vec::new(),
            links: Links::default(),
            standalone,
            allows_malformed: false,
            drops_counts: false,
            zone: Zone::new(""),
            sent: Vec::new(),
            observed: Vec::new(),
            unreported: Vec::new(),
            answers: VecDeque::new(),
            resets: Vec::new(),
            opened: Vec::new(),
            authenticated: Vec::new(),
            closed: Vec::new(),
            most_frames: 0,
            frame_bytes: 0,
            ended: Vec::new(),
            problems: Vec::new(),
            tasks: Vec::new(),
            peer_reports: BTreeMap::new(),
        }
    }
}

/// Inputs, outputs and time.
impl World {
    pub fn input(&mut self, to: usize, input: Input) {
        if let Input::Sip { bytes, .. } = &input {
            self.observe(Observed::Received(bytes.clone()));
        }

        let node = &mut self.nodes[to];
        if !node.up {
            return;
        }
        if let Some(waiting) = &mut node.frozen {
            return waiting.push(input);
        }
        node.shards[0].handle(self.now, input);
        self.drain(to);
    }

    /// Handles all outputs of a node.
    pub fn drain(&mut self, node: usize) {
        let before = self.count;
        while let Some(output) = self.nodes[node].poll_output(self.now) {
            self.on_output(node, output);
        }
        let frames = usize::try_from(self.count - before).unwrap_or(usize::MAX);
        self.most_frames = self.most_frames.max(frames);
    }

    fn on_output(&mut self, node: usize, output: Output) {
        match output {
            Output::Sip { flow, bytes } if bytes.is_empty() => self.opened.push(flow),
            Output::Sip { flow, bytes } => self.record(node, flow, &bytes),
            Output::Resolve(question) => {
                let Some(reply) = self.zone.reply(&question) else {
                    return;
                };
                let input = Input::Resolved { question, reply };
                if self.standalone {
                    self.nodes[node].shards[0].handle(self.now, input);
                } else {
                    self.later(node, input);
                }
            }
            Output::Frame { to, bytes } => {
                self.frame_bytes += bytes.len();
                let is_recipient = |node: &Node| node.info.id.node == to.node;
                let index = self.nodes.iter().position(is_recipient).expect("a node");
                if self.nodes[index].info.id != to {
                    return; // The node has restarted since.
                }

                let to = index;
                let input = Input::Frame {
                    from: self.nodes[node].info.id,
                    session: self.session,
                    bytes,
                };
                if !self.cuts.contains(&(node, to)) {
                    let at = self.links.arrival((node, to), self.now);
                    self.deliver_at(at, to, input);
                }
            }
            Output::Step(_, step) => match *step {
                Step::Warning { text } | Step::AppFault { error: text, .. } => {
                    self.problems.push((node, text));
                }
                Step::TaskAbandoned { function, error } => {
                    let text = format!("the task {function} is given up: {error}");
                    self.problems.push((node, text));
                }
                _ => {}
            },
            Output::CallEnded(end) => self.ended.push(*end),
            Output::Task(run) => self.tasks.push((node, run)),
            Output::Peers(reports) => drop(self.peer_reports.insert(node, reports)),
            Output::ResetConnection(flow) => self.resets.push((node, flow)),
            Output::ConnectionProven(flow) => self.authenticated.push(flow),
            Output::Close { flow, .. } => {
                self.closed.push(flow.clone());
                if !self.standalone {
                    let cause = FlowEnd::ClosedLocally;
                    self.later(node, Input::ConnectionClosed { flow, cause });
                }
            }
            Output::Control {
                response: answer, ..
            } => self.answers.push_back(answer),
            Output::Forward { shard, input, .. } => {
                let shards = &mut self.nodes[node].shards;
                assert!(shards.len() > 1, "there is one shard");
                if !(self.drops_counts && matches!(input, Input::Counts(_))) {
                    shards[usize::from(shard)].handle(self.now, input);
                }
            }
        }
    }

    fn record(&mut self, node: usize, flow: Flow, bytes: &Bytes) {
        self.observe(Observed::Sent {
            node,
            bytes: bytes.clone(),
        });

        let message = Message::parse(bytes.clone());
        if message.is_err() && self.allows_malformed {
            let status = String::from_utf8_lossy(&bytes[8..11]);
            return self.unreported.push(status.into_owned());
        }
        let sent = Sent {
            node,
            to: flow.remote,
            conn: flow.is_stream().then_some(flow),
            message: message.expect("a node sends valid messages"),
        };
        self.unreported.push(sent.label());
        self.sent.push(sent);
    }

    fn observe(&mut self, observed: Observed) {
        self.observed.push((self.now, observed));
    }

    fn later(&mut self, to: usize, input: Input) {
        self.deliver_at(self.now + MS, to, input);
    }

    fn deliver_at(&mut self, at: Instant, to: usize, input: Input) {
        self.count += 1;
        self.queue.insert((at, self.count), (to, input));
    }

    /// When the next frame arrives or timer fires.
    pub fn next_event(&self) -> Option<Instant> {
        let frame = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timers = self.nodes.iter().filter_map(Node::deadline);
        timers.chain(frame).min()
    }

    /// Advances time and returns a summary of the SIP messages sent since the last one, such as
    /// `180 INVITE, BYE`.
    pub fn advance(&mut self, span: Duration) -> String {
        let until = self.now + span;
        while self.step(until).is_some() {}
        self.report()
    }

    /// Delivers the next frame or fires the next timer, and returns the node that has run. If
    /// nothing is due by `until`, advances to that time instead.
    pub fn step(&mut self, until: Instant) -> Option<usize> {
        let Some(next) = self.next_event().filter(|at| *at <= until) else {
            self.now = until;
            return None;
        };
        self.now = self.now.max(next);

        if let Some(frame) = self.queue.first_entry().filter(|it| it.key().0 == next) {
            let (to, input) = frame.remove();
            self.input(to, input);
            return Some(to);
        }

        let due = self.nodes.iter().position(|it| it.deadline() == Some(next));
        let due = due.expect("an event that is not a frame is a timer");
        self.nodes[due].handle_timeout(self.now);
        self.drain(due);
        Some(due)
    }

    /// Like [`World::advance`], but fires no timer.
    pub(crate) fn report(&mut self) -> String {
        std::mem::take(&mut self.unreported).join(", ")
    }

    /// The UDP flow from `remote` to a node.
    pub fn flow(&self, node: usize, remote: &str) -> Flow {
        Flow {
            ingress: self.nodes[node].info.id.node,
            advertise: Arc::clone(&self.nodes[node].advertise),
            ..udp_flow(remote)
        }
    }

    /// Delivers a datagram, unless the node sheds it.
    pub fn packet_from(&mut self, remote: &str, to: usize, bytes: Bytes) {
        let flow = self.flow(to, remote);
        if self.nodes[to].shards[0].admits(self.now, &flow, &bytes) {
            self.input(to, Input::Sip { flow, bytes });
        }
    }

    /// Completes a task at the node that started it.
    pub fn task_done(&mut self, (node, run): &(usize, TaskRun), outcome: TaskOutcome) {
        let input = Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome,
        };
        self.input(*node, input);
    }

    /// Sends a control request. Its response is added to `answers`.
    pub fn ask(&mut self, node: usize, request: ControlRequest) {
        self.last_request_id += 1;
        let id = self.last_request_id;
        self.input(node, Input::Control { id, request });
    }

    /// Sends a control request that the node handles alone, and returns the response.
    pub fn control(&mut self, node: usize, request: ControlRequest) -> ControlResponse {
        self.ask(node, request);
        // With thousands of calls, the scan takes several iterations.
        while self.answers.is_empty() {
            self.nodes[node].handle_timeout(self.now);
            self.drain(node);
        }
        self.answers.pop_back().expect("a response")
    }
}

/// Faults and membership changes.
impl World {
    /// Kills a node without updating membership.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].up = false;
        self.observe(Observed::Killed(node));
    }

    /// Marks a node as down in every view.
    pub fn declare_down(&mut self, node: usize) {
        self.change(node, |info| info.state = MemberState::Down);
    }

    /// Drops a node's frames in flight.
    pub fn lose(&mut self, node: usize) {
        let dead = self.nodes[node].info.id;
        let is_lost = |input: &Input| matches!(input, Input::Frame { from, .. } if *from == dead);
        self.queue.retain(|_, (_, input)| !is_lost(input));
    }

    /// Changes a node's entry in every view.
    pub fn change(&mut self, node: usize, change: impl Fn(&mut MemberInfo)) {
        change(&mut self.nodes[node].info);
        self.epoch += 1;
        (0..self.nodes.len()).for_each(|at| self.send_view(at));
    }

    pub fn set_draining(&mut self, node: usize, draining: bool) {
        self.change(node, |info| info.meta.draining = draining);
    }

    /// Sends a node the current view.
    pub fn send_view(&mut self, node: usize) {
        let view = View::new(self.epoch, self.nodes[node].info.id, self.infos());
        self.input(node, Input::View(Arc::new(view)));
    }

    /// Replaces a node that is down by a new process with no records. `info` has its new
    /// incarnation, and the view in `config` is replaced.
    pub fn restart(&mut self, node: usize, info: &MemberInfo, config: ShardConfig) {
        let member = self.nodes[node].info.id;
        let session = self.session;
        for other in self.live() {
            self.input(other, Input::LinkDown { member, session });
        }
        self.queue.retain(|_, (to, _)| *to != node);

        let view = Arc::new(View::new(0, info.id, Vec::new()));
        self.nodes[node] = Node::member(info, ShardConfig { view, ..config });
        self.join(node);
    }

    /// Marks a down node as alive and links it to all others.
    pub fn join(&mut self, node: usize) {
        self.change(node, |info| info.state = MemberState::Alive);
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        self.link(others.flat_map(|other| [(node, other), (other, node)]));
    }

    fn link(&mut self, pairs: impl Iterator<Item = (usize, usize)>) {
        for (at, with) in pairs {
            self.input(at, link_up(self.nodes[with].info.id, self.session));
        }
    }

    fn infos(&self) -> Vec<MemberInfo> {
        self.nodes.iter().map(|node| node.info.clone()).collect()
    }
}

/// Inspection.
impl World {
    pub fn shards(&self, node: usize) -> &[Shard] {
        &self.nodes[node].shards
    }

    /// The nodes that have not been killed.
    pub fn live(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|node| self.nodes[*node].up).collect()
    }

    /// A node's counters.
    pub fn summary(&mut self, node: usize) -> Summary {
        match self.control(node, ControlRequest::Summary) {
            ControlResponse::Summary(summary) => *summary,
            other => panic!("{other:?}"),
        }
    }
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    let all = (0..count).flat_map(move |one| (0..count).map(move |other| (one, other)));
    all.filter(|(one, other)| one != other)
}
