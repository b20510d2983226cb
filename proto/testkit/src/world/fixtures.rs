//! What only callring's own tests do with a [`World`]: they run the scripted applications, write
//! each message themselves, and inject faults of the network.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use callring_observer::{Event, Fault, Observer, Settings, Tap};
use callring_proto::app::Apps;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::{ReplicateFrom, Replication};
use callring_proto::cluster::view::{MemberInfo, MemberState, Metadata, SharedIp, View};
use callring_proto::cluster::wire::{Address, Frame, encode};
use callring_proto::io::{ControlRequest, Input, Summary};
use callring_proto::shard::{Scope, Shard, ShardConfig};
use callring_proto::sip::{Message, Method};

use super::{Node, Observed, World, pairs};
use crate::message::{crlf, request, response};
use crate::node::{address, member, member_info, replication, sealer};
use crate::scripted::cluster_config;
use crate::{CALLER, MS, SECOND, Sent};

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
        let configs = (0..count).map(|at| cluster_config(at, scope, &infos, policy));
        Self::linked(&infos, configs.collect())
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

/// Scripted messages and signals.
impl World {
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
        self.ask(node, ControlRequest::Signal { key, body });
    }
}

/// Faults.
impl World {
    /// Kills a node whose host stays up, so that the others find its port closed.
    pub fn close_port(&mut self, node: usize) {
        let member = self.shards(node)[0].me();
        self.kill(node);
        for other in self.live() {
            self.input(other, Input::PortClosed(member));
        }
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

    /// Changes a node's entry only in its own view. [`World::send_view`] updates the others.
    pub fn change_unseen(&mut self, node: usize, change: impl Fn(&mut MemberInfo)) {
        change(&mut self.nodes[node].info);
        self.epoch += 1;
        self.send_view(node);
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
}

/// Inspection.
impl World {
    pub fn shards_mut(&mut self, node: usize) -> &mut [Shard] {
        &mut self.nodes[node].shards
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
        for (at, observed) in &self.observed {
            observer.record(at.since(Instant::START), observed.clone().into());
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

impl From<Observed> for Event {
    fn from(observed: Observed) -> Self {
        match observed {
            Observed::Received(bytes) => Self::Sip {
                tap: Tap::EndpointSent,
                bytes,
            },
            Observed::Sent { node, bytes } => Self::Sip {
                tap: Tap::NodeSent(node),
                bytes,
            },
            Observed::Killed(node) => Self::FaultBegan {
                id: node as u64,
                fault: Fault::Kill,
            },
        }
    }
}

fn key(call_id: &str, tag: &str) -> CallId {
    let located = sealer().open_tag(call_id.as_bytes(), tag);
    located.expect("our own tag").call
}
