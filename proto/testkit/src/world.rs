//! Nodes in memory, in virtual time. A frame takes one millisecond, and a dead node receives
//! nothing. Every SIP message is recorded with the node that sent it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_observer::{Event, Fault, Observer, Settings, Tap};
use callring_proto::app::Apps;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::CallId;
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::task::{TaskOutcome, TaskRun};
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::{ReplicateFrom, Replication};
use callring_proto::cluster::view::{MemberInfo, MemberState, Metadata, SharedIp, View};
use callring_proto::cluster::wire::{Address, Frame, encode};
use callring_proto::io::{
    CallEnd, ControlRequest, ControlResponse, FlowEnd, Input, Output, Summary,
};
use callring_proto::shard::{Scope, Shard, ShardConfig};
use callring_proto::sip::{Message, Method};

use crate::dns::Zone;
use crate::links::Links;
use crate::message::{Sent, crlf, request, response};
use crate::node::{
    address, cluster_config, link_up, member, member_info, replication, sealer, udp_flow,
};
use crate::shards::Shards;
use crate::{CALLER, MS, SECOND};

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
/// Deliver a message with [`World::send`] or [`World::datagram`], then call [`World::advance`] and
/// compare the summary that it returns.
pub struct World {
    pub now: Instant,
    nodes: Vec<Node>,
    queue: BTreeMap<(Instant, u64), (usize, Input)>,
    /// The number of internal messages queued so far.
    pub count: u64,
    epoch: u64,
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
    observed: Vec<(Instant, Event)>,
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
    /// The started tasks, with their nodes.
    pub tasks: Vec<(usize, TaskRun)>,
    /// The latest peer reports that each node has published.
    pub peer_reports: BTreeMap<usize, PeerReportMap>,
}

/// Construction. Unless stated otherwise, a cluster runs the scripted applications, has
/// cluster-scoped addresses and keeps three copies of a call once it is answered. With such
/// addresses, its members report a virtual IP that node 0 holds.
impl World {
    pub fn new(count: usize) -> Self {
        Self::with_copies(count, 3)
    }

    pub fn with_copies(count: usize, copies: usize) -> Self {
        Self::with_policy(count, &replication(copies, ReplicateFrom::Confirmed))
    }

    /// A cluster that replicates calls from ringing onwards.
    pub fn early(count: usize) -> Self {
        Self::with_policy(count, &replication(count.min(3), ReplicateFrom::Early))
    }

    pub fn with_policy(count: usize, policy: &Replication) -> Self {
        Self::cluster(count, Scope::Cluster, policy, |_, _| {})
    }

    /// A cluster of three nodes.
    pub fn with_scope(scope: Scope, when: ReplicateFrom) -> Self {
        Self::cluster(3, scope, &replication(3, when), |_, _| {})
    }

    pub fn with_metadata(count: usize, change: impl Fn(usize, &mut Metadata)) -> Self {
        Self::cluster(count, Scope::Cluster, &Replication::default(), change)
    }

    /// A cluster whose applications are modified by `change`.
    pub fn with_apps(count: usize, change: impl Fn(Apps) -> Apps) -> Self {
        let mut world = Self::new(count);
        let infos = world.infos();
        world.queue.clear();
        for (index, node) in world.nodes.iter_mut().enumerate() {
            let mut config = cluster_config(index, Scope::Cluster, &infos, &Replication::default());
            config.apps = change(config.apps);
            *node = Node::member(&infos[index], config);
        }
        world.link(pairs(count));
        world.advance(SECOND);
        world
    }

    /// A fully linked cluster of single-shard nodes. `change` edits each node's metadata.
    pub fn cluster(
        count: usize,
        scope: Scope,
        policy: &Replication,
        change: impl Fn(usize, &mut Metadata),
    ) -> Self {
        let info = |index| {
            let mut info = member_info(index, MemberState::Alive);
            info.meta.sip = vec![format!("udp://{}", address(index)).into()];
            if scope == Scope::Cluster {
                info.meta.shared_ips = vec![SharedIp {
                    address: [192, 0, 2, 100].into(),
                    is_held: index == 0,
                }];
            }
            change(index, &mut info.meta);
            info
        };
        let infos: Vec<MemberInfo> = (0..count).map(info).collect();
        let node = |at| Node::member(&infos[at], cluster_config(at, scope, &infos, policy));
        let mut world = Self::of((0..count).map(node).collect(), false);
        world.link(pairs(count));
        world.advance(SECOND);
        world
    }

    /// One node with these shards, whose configurations derive from [`crate::shard_config`].
    pub fn standalone(shards: Vec<ShardConfig>) -> Self {
        let info = member_info(1, MemberState::Alive);
        Self::of(vec![Node::new(info, shards)], true)
    }

    /// Gives a standalone node its first view, which starts its duties.
    #[must_use]
    pub fn with_view(mut self) -> Self {
        let view = Arc::new(View::new(1, member(1), self.infos()));
        let now = self.now;
        for shard in self.shards_mut(0) {
            shard.handle(now, Input::View(Arc::clone(&view)));
        }
        self
    }

    fn of(nodes: Vec<Node>, standalone: bool) -> Self {
        Self {
            now: Instant::START,
            nodes,
            queue: BTreeMap::new(),
            count: 0,
            epoch: 1,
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
            tasks: Vec::new(),
            peer_reports: BTreeMap::new(),
        }
    }

    /// Restarts all nodes with these applications. Like a real process, each expects other members
    /// but initially sees only itself.
    pub fn start_with(&mut self, apps: &Apps, policy: &Replication) {
        let infos = self.infos();
        self.queue.clear();
        for (at, info) in infos.iter().enumerate() {
            let view = Arc::new(View::new(1, member(at), vec![info.clone()]));
            let config = ShardConfig {
                apps: apps.clone(),
                view: Arc::clone(&view),
                joined_by: Some(self.now + 2 * SECOND),
                ..cluster_config(at, Scope::Node, &infos, policy)
            };
            self.nodes[at] = Node::member(info, config);
            self.input(at, Input::View(view));
        }
        self.advance(SECOND / 10);
        self.heal();
    }
}

/// Inputs, outputs and time.
impl World {
    pub fn input(&mut self, to: usize, input: Input) {
        if let Input::Sip { bytes, .. } = &input {
            self.observe_sip(Tap::EndpointSent, bytes);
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
                let to = self.nodes.iter().position(|node| node.info.id == to);
                let to = to.expect("a node");
                let input = Input::Frame {
                    from: member(node),
                    session: self.session,
                    bytes,
                };
                if !self.cuts.contains(&(node, to)) {
                    let at = self.links.arrival((node, to), self.now);
                    self.deliver_at(at, to, input);
                }
            }
            Output::Step(..) => {}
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
        self.observe_sip(Tap::NodeSent(node), bytes);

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

    fn observe_sip(&mut self, tap: Tap, bytes: &Bytes) {
        let bytes = bytes.clone();
        self.observed.push((self.now, Event::Sip { tap, bytes }));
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
        while let Some(next) = self.next_event().filter(|at| *at <= until) {
            self.now = self.now.max(next);
            if let Some(frame) = self.queue.first_entry().filter(|it| it.key().0 == next) {
                let (to, input) = frame.remove();
                self.input(to, input);
            } else if let Some(due) = self.nodes.iter().position(|it| it.deadline() == Some(next)) {
                self.nodes[due].handle_timeout(self.now);
                self.drain(due);
            }
        }
        self.now = until;
        self.report()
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

    /// Delivers text from [`CALLER`], converting LF to CRLF.
    pub fn datagram(&mut self, to: usize, text: impl Display) {
        self.packet_from(CALLER, to, crlf(text).into());
    }

    /// Delivers a [`request`].
    pub fn send(&mut self, to: usize, method: &str, call: &str, cseq: u32, via: &str, extra: &str) {
        self.packet_from(CALLER, to, request(method, call, cseq, via, extra).bytes());
    }

    /// Acknowledges the latest response, to an INVITE with CSeq 1, and returns its `To-tag` line.
    pub fn ack(&mut self, to: usize, call: &str, branch: &str) -> String {
        let tag = self.tag_line();
        self.send(to, "ACK", call, 1, branch, &tag);
        tag
    }

    /// Establishes the call `c` at node 0, waits for a second and returns its `To-tag` line.
    #[track_caller]
    pub fn establish(&mut self, extra: &str) -> String {
        self.send(0, "INVITE", "c", 1, "i", extra);
        assert_eq!(self.advance(100 * MS), "200 INVITE");
        let tag = self.ack(0, "c", "a");
        assert_eq!(self.advance(SECOND), "");
        tag
    }

    /// Delivers a [`response`] from [`CALLER`]'s address.
    pub fn respond(&mut self, to: usize, request: &Message, status: u16, extra: &str, body: &str) {
        self.packet_from(CALLER, to, response(request, status, extra, body));
    }

    /// Delivers a [`response`] on the flow that the request was sent on.
    pub fn respond_on_flow(&mut self, sent: &Sent, status: u16, extra: &str, body: &str) {
        let bytes = response(&sent.message, status, extra, body);
        match sent.conn.clone() {
            Some(flow) => self.input(sent.node, Input::Sip { flow, bytes }),
            None => self.packet_from(&sent.to.to_string(), sent.node, bytes),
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
        self.input(node, Input::Control { id: 1, request });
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

    /// Sends a signal to the latest call via `node`.
    pub fn signal(&mut self, node: usize, body: &str) {
        let answer = self.sent.iter().rfind(|sent| !sent.message.is_request());
        let answer = &answer.expect("a call").message;
        let key = key(answer.call_id(), answer.to_tag().unwrap_or_default());
        self.signal_call(node, key, body);
    }

    /// Sends a signal to the call `key` via `node`.
    pub fn signal_call(&mut self, node: usize, key: CallId, body: &str) {
        let body = Bytes::from(body.to_owned());
        let request = ControlRequest::Signal { key, body };
        self.input(node, Input::Control { id: 7, request });
    }
}

/// Faults and membership changes.
impl World {
    /// Kills a node without updating membership.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].up = false;

        let event = Event::FaultBegan {
            id: node as u64,
            fault: Fault::Kill,
        };
        self.observed.push((self.now, event));
    }

    /// Kills a node whose host stays up, so that the others find its port closed.
    pub fn close_port(&mut self, node: usize) {
        let member = self.shards(node)[0].me();
        self.kill(node);
        for other in self.live() {
            self.input(other, Input::PortClosed(member));
        }
    }

    /// Marks a node as down in every view.
    pub fn declare_down(&mut self, node: usize) {
        self.change(node, |info| info.state = MemberState::Down);
    }

    /// Kills a node and declares it down at once.
    pub fn remove(&mut self, node: usize) {
        self.kill(node);
        self.declare_down(node);
    }

    /// Kills a node and declares it down after 100 ms.
    pub fn crash(&mut self, node: usize) {
        self.kill(node);
        self.advance(100 * MS);
        self.declare_down(node);
    }

    /// Resumes a killed node with its state. Inputs sent to it meanwhile are lost.
    pub fn revive(&mut self, node: usize) {
        self.nodes[node].up = true;
    }

    /// Pauses a node and queues its inputs.
    pub fn freeze(&mut self, node: usize) {
        self.nodes[node].frozen = Some(Vec::new());
    }

    /// Resumes a paused node. `order` may reorder its queued inputs, and its timers fire after
    /// `timers_after` of them. Outputs are polled after every `batch` inputs, as in a busy runtime.
    pub fn thaw(
        &mut self,
        node: usize,
        (timers_after, batch): (usize, usize),
        order: impl FnOnce(&mut Vec<Input>),
    ) {
        let mut waiting = self.nodes[node].frozen.take().unwrap_or_default();
        order(&mut waiting);
        for (place, input) in waiting.into_iter().enumerate() {
            if place == timers_after {
                self.nodes[node].handle_timeout(self.now);
            }
            self.nodes[node].shards[0].handle(self.now, input);
            if place % batch == 0 {
                self.drain(node);
            }
        }
        self.drain(node);
    }

    /// Blocks the link from one node to another.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts.push((from, to));
    }

    /// Passes a frame to a node as if another had sent it.
    ///
    /// # Panics
    /// If the frame is too large.
    pub fn inject(&mut self, from: usize, to: usize, frame: &Frame) {
        let address = Address {
            from_shard: 0,
            to_shard: 0,
        };
        let bytes = encode(address, frame);
        let (from, session) = (member(from), 1);
        self.input(
            to,
            Input::Frame {
                from,
                session,
                bytes,
            },
        );
    }

    /// Drops a node's frames in flight.
    pub fn lose(&mut self, node: usize) {
        let dead = member(node);
        let is_lost = |input: &Input| matches!(input, Input::Frame { from, .. } if *from == dead);
        self.queue.retain(|_, (_, input)| !is_lost(input));
    }

    /// Changes a node's entry in every view.
    pub fn change(&mut self, node: usize, change: impl Fn(&mut MemberInfo)) {
        change(&mut self.nodes[node].info);
        self.epoch += 1;
        (0..self.nodes.len()).for_each(|at| self.send_view(at));
    }

    /// Changes a node's entry only in its own view. [`World::send_view`] updates the others.
    pub fn change_unseen(&mut self, node: usize, change: impl Fn(&mut MemberInfo)) {
        change(&mut self.nodes[node].info);
        self.epoch += 1;
        self.send_view(node);
    }

    pub fn set_draining(&mut self, node: usize, draining: bool) {
        self.change(node, |info| info.meta.draining = draining);
    }

    /// Sends a node the current view.
    pub fn send_view(&mut self, node: usize) {
        let view = View::new(self.epoch, member(node), self.infos());
        self.input(node, Input::View(Arc::new(view)));
    }

    /// Partitions these nodes from the rest. Each side marks the other as down.
    pub fn split(&mut self, some: &[usize]) {
        let count = self.nodes.len();
        let apart = |(one, other): &(usize, usize)| some.contains(one) != some.contains(other);
        self.cut_off(some);
        self.advance(SECOND);
        self.epoch += 1;
        for at in 0..count {
            let mut infos = self.infos();
            for other in (0..count).filter(|other| apart(&(at, *other))) {
                infos[other].state = MemberState::Down;
            }
            let view = View::new(self.epoch, member(at), infos);
            self.input(at, Input::View(Arc::new(view)));
        }
    }

    /// Drops all frames between these nodes and the others, before membership has noticed.
    pub fn cut_off(&mut self, some: &[usize]) {
        let apart = |(one, other): &(usize, usize)| some.contains(one) != some.contains(other);
        self.cuts.extend(pairs(self.nodes.len()).filter(apart));
    }

    /// Removes all partitions before any link has timed out. Frames that were cut stay lost.
    pub fn uncut(&mut self) {
        self.cuts.clear();
    }

    /// Removes all partitions and re-establishes all links.
    pub fn heal(&mut self) {
        self.cuts.clear();
        for (one, other) in pairs(self.nodes.len()) {
            let (member, session) = (member(other), self.session);
            self.input(one, Input::LinkDown { member, session });
        }
        self.session += 1;
        self.change(0, |info| info.state = MemberState::Alive);
        self.link(pairs(self.nodes.len()));
    }

    /// Marks a down node as alive and links it to all others.
    pub fn join(&mut self, node: usize) {
        self.change(node, |info| info.state = MemberState::Alive);
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        self.link(others.flat_map(|other| [(node, other), (other, node)]));
    }

    fn link(&mut self, pairs: impl Iterator<Item = (usize, usize)>) {
        for (at, with) in pairs {
            self.input(at, link_up(member(with), self.session));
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

    pub fn shards_mut(&mut self, node: usize) -> &mut [Shard] {
        &mut self.nodes[node].shards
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

    /// Sums a counter over all live nodes.
    pub fn total(&mut self, counter: impl Fn(Summary) -> u64) -> u64 {
        let live = self.live().into_iter();
        live.map(|node| counter(self.summary(node))).sum()
    }

    /// The live nodes that own at least one call.
    pub fn owners(&mut self) -> Vec<usize> {
        let mut nodes = self.live();
        nodes.retain(|node| self.summary(*node).calls_owned > 0);
        nodes
    }

    pub fn last_sent(&self) -> &Sent {
        self.sent.last().expect("a message was sent")
    }

    pub fn last(&self) -> &Message {
        &self.last_sent().message
    }

    /// The latest message with this [`Sent::label`].
    pub fn latest(&self, label: &str) -> Sent {
        let sent = self.sent.iter().rfind(|sent| sent.label() == label);
        sent.unwrap_or_else(|| panic!("no {label}")).clone()
    }

    /// The labels of all messages sent.
    pub fn labels(&self) -> Vec<String> {
        self.sent.iter().map(Sent::label).collect()
    }

    /// The `To-tag` line for the dialog of the latest response.
    pub fn tag_line(&self) -> String {
        let tag = self.responses().rev().find_map(Message::to_tag);
        format!("To-tag: {}\n", tag.unwrap_or_default())
    }

    /// Our first tag in a caller's dialog, or an empty string.
    pub fn tag_of(&self, call_id: &str) -> &str {
        let mut own = self
            .responses()
            .filter(|response| response.call_id() == call_id);
        own.find_map(Message::to_tag).unwrap_or_default()
    }

    /// The call that the caller knows by this Call-ID.
    pub fn key_of(&self, call_id: &str) -> CallId {
        key(call_id, self.tag_of(call_id))
    }

    /// The number of distinct To tags in responses to INVITEs.
    pub fn tag_count(&self) -> usize {
        let invites = self.responses().filter(|it| *it.method() == Method::Invite);
        BTreeSet::from_iter(invites.filter_map(Message::to_tag)).len()
    }

    fn responses(&self) -> impl DoubleEndedIterator<Item = &Message> {
        let messages = self.sent.iter().map(|sent| &sent.message);
        messages.filter(|message| !message.is_request())
    }

    /// The rules for messages that have been broken so far. The observer's other checks do not
    /// apply, because a scripted endpoint need not respond or complete its call.
    pub fn violations(&self) -> Vec<String> {
        let mut observer = Observer::new(Settings {
            is_strict: true,
            ..Settings::default()
        });
        for (at, event) in &self.observed {
            observer.record(at.since(Instant::START), event.clone());
        }

        let report = observer.finish(self.now.since(Instant::START), &[]);
        report
            .violations
            .iter()
            .filter(|violation| violation.check.is_message_rule())
            .map(ToString::to_string)
            .collect()
    }

    /// Checks that the messages sent so far violate no protocol rule.
    #[track_caller]
    pub fn assert_conforms(&self) {
        assert_eq!(self.violations(), [""; 0]);
    }

    /// Checks that no more messages are sent and no state remains.
    #[track_caller]
    pub fn assert_no_state(&mut self) {
        assert_eq!(self.advance(70 * SECOND), "");
        for node in self.live() {
            let summary = self.summary(node);
            let left = (summary.calls_owned, summary.transactions);
            assert_eq!(left, (0, 0), "node {node}");
        }
    }
}

fn key(call_id: &str, tag: &str) -> CallId {
    let located = sealer().open_tag(call_id.as_bytes(), tag);
    located.expect("our own tag").call
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    let all = (0..count).flat_map(move |one| (0..count).map(move |other| (one, other)));
    all.filter(|(one, other)| one != other)
}
