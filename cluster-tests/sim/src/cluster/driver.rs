//! Runs the simulated nodes: starts them, links them, delivers their inputs and executes their
//! outputs.

use std::hash::Hash as _;
use std::net::SocketAddr;
use std::ops::Range;

use bytes::Bytes;
use callring_observer::{self as observer, Tap};
use callring_proto::app::{TaskError, TaskRun};
use callring_proto::base::cdr::{CdrReceipt, CdrSink};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::MembershipEffect;
use callring_proto::cluster::view::Metadata;
use callring_proto::cluster::wire::{self, Frame};
use callring_proto::io::{CallFilter, ControlRequest, ControlResponse, Input, Output, has_stalled};
use rand::RngExt as _;

use super::env::{Env, Event};
use super::setup::NodeSetup;
pub(crate) use super::workload::Workload;
use super::{faults, recovery};
use crate::net::IDLE;
use crate::node::{Inbound, NodeOutput, fabric_addr, name};
use crate::plan::{CALLS_START, Fault};

/// The delay before a failed connection attempt is retried, in microseconds.
const REDIAL_US: Range<u64> = 100_000..1_000_000;
/// The time to re-establish a link, in microseconds. It includes the higher node's backoff and
/// periodic checks.
const RELINK_US: Range<u64> = 60_000..700_000;
/// The time in which metadata reaches another node, in microseconds.
const METADATA_US: Range<u64> = 50_000..400_000;

/// The interval at which a node checks the port of a member that it cannot reach.
const PORT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the nodes' health is checked for a shared address.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The number of the control requests that list the calls.
const LIST_CALLS: u64 = u64::MAX;

/// Passes inputs to the nodes, and their outputs to the network and the workload.
pub(crate) struct Driver<'a> {
    pub(super) env: &'a mut Env,
    pub(super) workload: &'a mut dyn Workload,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(env: &'a mut Env, workload: &'a mut dyn Workload) -> Self {
        Self { env, workload }
    }

    /// Handles an event that is due.
    pub(crate) fn dispatch(&mut self, event: Event) {
        let now = self.env.now;
        match event {
            Event::Node(node, me, input) => {
                // A superseded tick would schedule a second series of ticks.
                let is_armed =
                    || self.env.nodes.get(node).and_then(|instance| instance.tick) == Some(now);
                if !matches!(*input, Inbound::Tick) || is_armed() {
                    self.deliver(node, me, *input);
                }
            }
            Event::Late(node, me, input) => self.process_and_drain(node, me, *input),
            Event::ToUa(from, to, sip) => {
                let tap = Tap::EndpointReceived(Some(from));
                self.env.observation.on_sip(now, tap, sip.bytes());
                self.workload.deliver(self.env, from, to, *sip);
            }
            Event::UaTimer(index) => self.workload.on_timer(self.env, index),
            Event::LinkUp(one, other) => self.link_up(one, other),
            Event::LinkDown(at, from, session) => self.link_down(at, from, session),
            Event::Metadata(of, to) => self.deliver_metadata(of, to),
            Event::PortCheck(at, dead) => self.check_port(at, dead),
            Event::Fault(fault) => faults::inject(self, fault),
            Event::FaultEnded(id) => {
                let event = observer::Event::FaultEnded { id };
                self.env.observation.record(now, event);
            }
            Event::Undrain(node) => self.publish(node, |metadata| metadata.draining = false),
            Event::Restart(node) if self.env.nodes.all[node].restarts_at == Some(now) => {
                self.start_node(node);
            }
            Event::Restart(_) => {} // A power cut has postponed the restart.
            Event::Resume(node, me) => self.resume(node, me),
            Event::Recover(node, boot) => recovery::tick(self, node, boot),
            Event::Write(node, boot) => recovery::write(self.env, node, boot),
            Event::Flushed(node, boot) => recovery::end_durable_write(self, node, boot),
            Event::CheckHealth => self.check_health(),
            Event::EndFaults => faults::end_all(self),
            Event::Audit => unreachable!("the event loop runs the audit"),
        }
    }

    /// Starts a node with the plan's settings, unless it runs.
    pub(crate) fn start_node(&mut self, node: usize) {
        if self.env.nodes.get(node).is_none() {
            let apps = self.workload.apps_of(self.env, node);
            let mut setup = NodeSetup::of_plan(self.env, node, apps);
            recovery::begin(self.env, node, &mut setup);
            self.start_with(node, setup);
        }
    }

    pub(crate) fn start_with(&mut self, node: usize, setup: NodeSetup) {
        let env = &mut *self.env;
        let mut instance = setup.instantiate(env);
        let me = instance.me;
        let slot = &mut env.nodes.all[node];
        if slot.store.is_some() {
            for shard in &mut instance.shards {
                shard.report_call_ends();
                shard.store_all();
            }
        }

        instance.join_others(node, env.plan.nodes, env.now);
        env.exercise.restarts += u64::from(slot.incarnations > 0);
        slot.incarnations += 1;
        slot.instance = Some(instance);
        slot.metadata = setup.metadata;
        env.log(|| format!("{} starts as {me:?}", name(node)));

        for (other, member) in self.env.nodes.others(node) {
            self.schedule_link(me, member, 5_000..40_000);
            self.exchange_metadata((node, me), (other, member), METADATA_US);
        }
        self.drain(node);
    }

    /// Returns the time at which a link or metadata arrives. A replay has no such delays, because
    /// its capture does not show them.
    fn after_us(&mut self, range: Range<u64>) -> Instant {
        match self.env.plan.is_replay {
            true => self.env.now,
            false => self.env.after_us(range),
        }
    }

    /// Schedules the delivery of one node's metadata to another.
    fn send_metadata(&mut self, of: (usize, MemberId), to: (usize, MemberId), at: Instant) {
        self.env.push(at, Event::Metadata(of, to));
    }

    fn deliver_metadata(&mut self, of: (usize, MemberId), to: (usize, MemberId)) {
        let (source, source_member) = of;
        let (target, target_member) = to;
        let env = &mut *self.env;
        if env.net.has_path(source, target, env.plan.nodes, env.now) {
            let metadata = env.nodes.all[source].metadata.clone();
            let inbound = Inbound::Metadata(source_member, Box::new(metadata));
            self.deliver(target, target_member, inbound);
        } else if env.nodes.member(source) == Some(source_member) {
            let at = env.after_us(METADATA_US);
            self.send_metadata(of, to, at);
        }
    }

    /// Reports the closed port of a crashed member to a node, as soon as ICMP can pass.
    fn check_port(&mut self, at: (usize, MemberId), dead: (usize, MemberId)) {
        let (node, me) = at;
        let (dead_node, dead_member) = dead;
        let env = &mut *self.env;
        if env.nodes.get(dead_node).is_some() {
            return;
        }
        if env.net.is_cut(node, dead_node, env.now) {
            return env.push(env.now + PORT_CHECK_INTERVAL, Event::PortCheck(at, dead));
        }

        for shard in 0..env.plan.shards {
            self.deliver(
                node,
                me,
                Inbound::Shard(shard, Input::PortClosed(dead_member)),
            );
        }
    }

    fn exchange_metadata(&mut self, a: (usize, MemberId), b: (usize, MemberId), us: Range<u64>) {
        let at = self.after_us(us);
        self.send_metadata(a, b, at);
        self.send_metadata(b, a, at);
    }

    /// Changes a node's metadata, and sends it to the others.
    pub(crate) fn publish(&mut self, node: usize, change: impl FnOnce(&mut Metadata)) {
        let slot = &mut self.env.nodes.all[node];
        let before = slot.metadata.clone();
        change(&mut slot.metadata);
        let published = slot.metadata.clone();
        if published == before {
            return;
        }
        let Some(me) = self.env.nodes.member(node) else {
            return;
        };

        let draining = published.draining;
        let store = &published.recovery;
        let shared_ips = &published.shared_ips;
        self.env.log(|| {
            format!(
                "{} publishes draining {draining}, store {store:?}, {shared_ips:?}",
                name(node)
            )
        });

        if let Some(instance) = self.env.nodes.get_mut(node) {
            instance.membership.set_metadata(me, published);
        }
        self.drain(node);

        for other in self.env.nodes.others(node) {
            let at = self.after_us(METADATA_US);
            self.send_metadata((node, me), other, at);
        }
    }

    /// Runs the health check of a shared address, and notifies a new holder of the virtual IP.
    pub(crate) fn check_health(&mut self) {
        let env = &mut *self.env;
        if env.virtual_ip.is_none() && env.anycast.is_none() {
            return;
        }

        let ready = env.ready_nodes();
        let now = env.now;
        if let Some(anycast) = &mut env.anycast {
            anycast.check(&ready, now);
        }

        let holder = env.virtual_ip.as_mut().and_then(|ip| ip.check(&ready, now));
        env.push(now + HEALTH_CHECK_INTERVAL, Event::CheckHealth);
        if let Some((node, me)) = holder.and_then(|node| Some((node, env.nodes.member(node)?))) {
            env.exercise.address_moves += 1;
            env.log(|| format!("the virtual IP moves to {}", name(node)));
            // The runtime reports the arrival only if the address also has a stream listener.
            let is_reported = env.plan.seed.is_multiple_of(2);
            if is_reported {
                for shard in 0..env.plan.shards {
                    self.deliver(node, me, Inbound::Shard(shard, Input::VirtualIpAcquired(0)));
                }
            }
        }
        self.publish_shared_ips();
    }

    /// Lets each running node report whether it holds the shared address. A node that has crashed
    /// or is paused keeps its last report.
    fn publish_shared_ips(&mut self) {
        for node in 0..self.env.plan.nodes {
            let instance = self.env.nodes.get(node);
            if instance.is_some_and(|instance| instance.paused.is_none()) {
                let shared_ips = self.env.shared_ips(node);
                self.publish(node, |metadata| metadata.shared_ips = shared_ips);
            }
        }
    }

    fn schedule_link(&mut self, one: MemberId, other: MemberId, after_us: Range<u64>) {
        let at = match after_us == REDIAL_US {
            true => self.env.after_us(after_us),
            false => self.after_us(after_us),
        };
        self.env.push(at, Event::LinkUp(one, other));
    }

    fn link_up(&mut self, one: MemberId, other: MemberId) {
        let nodes = &self.env.nodes;
        let now = self.env.now;
        let (Some(a), Some(b)) = (nodes.node_of(one), nodes.node_of(other)) else {
            return;
        };

        let there = nodes.session(a, other);
        let here = nodes.session(b, one);
        if there.is_some() && there == here {
            return;
        }

        let is_paused = |node| {
            nodes
                .get(node)
                .is_some_and(|instance| instance.paused.is_some())
        };
        if self.env.net.is_cut(a, b, now) || is_paused(a) || is_paused(b) {
            return self.schedule_link(one, other, REDIAL_US);
        }

        // End half-open sessions first.
        for (node, member, session) in [(a, other, there), (b, one, here)] {
            if let Some(session) = session {
                self.env.nodes.end_link(node, member, session, now);
                self.drain(node);
            }
        }

        let session = self.env.nodes.new_session(one, other);
        for (node, me, member, peer) in [(a, one, other, b), (b, other, one, a)] {
            if let Some(instance) = self.env.nodes.get_mut(node) {
                instance.links.insert(member, session);
            }
            let shards = self.env.nodes.all[peer].metadata.shards;
            for shard in 0..self.env.nodes.all[node].metadata.shards {
                let input = Input::LinkUp {
                    member,
                    session,
                    shards,
                };
                self.deliver(node, me, Inbound::Shard(shard, input));
            }
        }
    }

    fn link_down(&mut self, at: MemberId, from: MemberId, session: u64) {
        let nodes = &mut self.env.nodes;
        if let Some(node) = nodes.node_of(at)
            && nodes.session(node, from) == Some(session)
        {
            self.env.exercise.links_lost += 1;
            nodes.end_link(node, from, session, self.env.now);
            self.drain(node);
            if self.env.nodes.node_of(from).is_some() {
                self.schedule_link(at, from, RELINK_US);
            }
        }
    }

    /// Delivers a control request about the call `key` to a node.
    pub(crate) fn ask(&mut self, node: usize, key: CallId, ask: u64, request: ControlRequest) {
        if let Some(me) = self.env.nodes.member(node) {
            let shard = key.shard(self.env.plan.shards);
            self.deliver(
                node,
                me,
                Inbound::Shard(shard, Input::Control { id: ask, request }),
            );
        }
    }

    /// Delivers an input to a node, or defers it if the node is paused or slow.
    pub(crate) fn deliver(&mut self, node: usize, member: MemberId, inbound: Inbound) {
        let now = self.env.now;
        // A task belongs to the process, and outlives a change of incarnation.
        let is_task = matches!(inbound, Inbound::Shard(_, Input::TaskDone { .. }));
        let current = self.env.nodes.member(node);
        let current =
            current.filter(|me| is_task && me.incarnation.boot == member.incarnation.boot);
        let member = current.unwrap_or(member);
        if let Inbound::Shard(_, Input::Frame { from, .. }) = &inbound
            && !self.env.net.reaches(*from, node, now)
        {
            return;
        }

        let Some(instance) = self.env.nodes.member_mut(node, member) else {
            return;
        };
        if instance.paused.is_some() {
            match inbound {
                Inbound::Tick => instance.tick = None,
                _ => instance.backlog.push_back(inbound),
            }
            return;
        }

        let slow = instance.slow.filter(|(_, until)| now < *until);
        let due = slow
            .map_or(now, |(delay, _)| now + delay)
            .max(instance.busy_until);
        if due > now {
            instance.busy_until = due;
            return self
                .env
                .push(due, Event::Late(node, member, Box::new(inbound)));
        }
        self.process_and_drain(node, member, inbound);
    }

    /// Passes an input to a node and executes the resulting outputs.
    pub(crate) fn process_and_drain(&mut self, node: usize, member: MemberId, inbound: Inbound) {
        if self.process(node, member, inbound) {
            self.drain(node);
        }
    }

    /// Passes an input to a node. Returns whether the node processed it.
    fn process(&mut self, node: usize, member: MemberId, inbound: Inbound) -> bool {
        let Some(instance) = self.env.nodes.member_mut(node, member) else {
            return false;
        };
        if instance.paused.is_some() {
            instance.backlog.push_back(inbound);
            return false;
        }

        if let Inbound::Tick = inbound {
            instance.tick = None;
        }
        if let Inbound::Shard(_, Input::Frame { from, session, .. }) = &inbound
            && instance.links.get(from) != Some(session)
        {
            return false; // The frame's session has ended.
        }

        if let Inbound::Shard(_, Input::Sip { bytes, .. }) = &inbound {
            self.env.on_received(node, bytes);
        }
        if let Inbound::Shard(_, Input::Frame { bytes, .. }) = &inbound {
            self.env.nodes.on_frame(member, bytes);
        }

        if let Some(instance) = self.env.nodes.get_mut(node) {
            instance.handle(inbound, self.env.now);
        }
        true
    }

    /// Lets a node process its backlog, if its pause is over.
    pub(crate) fn resume(&mut self, node: usize, member: MemberId) {
        let now = self.env.now;
        let instance = self.env.nodes.member_mut(node, member);
        let Some(instance) =
            instance.filter(|instance| instance.paused.is_some_and(|end| end <= now))
        else {
            return;
        };

        instance.paused = None;
        instance.tick = None;
        let idle = now.since(instance.paused_at) > IDLE;
        let mut backlog = std::mem::take(&mut instance.backlog);
        if instance
            .next_deadline()
            .is_some_and(|at| has_stalled(at, now))
        {
            backlog.retain(|inbound| !matches!(inbound, Inbound::Shard(_, Input::Sip { .. })));
        }

        self.env.log(|| format!("{} resumes", name(node)));
        if (now.as_nanos() / 1_000).is_multiple_of(2) {
            // The node paused in the middle of an iteration, after checking its timers.
            self.drain(node);
        }

        // The runtime fires due timers and reads a batch of inputs before it executes outputs.
        self.process(node, member, Inbound::Tick);
        if idle && let Some(instance) = self.env.nodes.get(node) {
            // All links have reached their idle timeout.
            let me = instance.me;
            for (other, session) in instance.links.clone() {
                self.env.nodes.end_link(node, other, session, now);
                self.schedule_link(me, other, RELINK_US);
            }
        }

        let batch = self.env.rng.random_range(1..=64);
        for (place, inbound) in backlog.into_iter().enumerate() {
            if self.process(node, member, inbound) && place % batch == 0 {
                self.drain(node);
            }
        }
        self.process_and_drain(node, member, Inbound::Tick);
    }

    /// Executes all pending outputs of a node, and schedules its next tick.
    pub(crate) fn drain(&mut self, node: usize) {
        let now = self.env.now;
        while let Some(instance) = self.env.nodes.get_mut(node) {
            let me = instance.me;
            match instance.poll(now) {
                Some(NodeOutput::Shard(_, Output::Forward { shard, input, .. })) => {
                    instance.handle(Inbound::Shard(shard, input), now);
                }
                Some(NodeOutput::Shard(shard, output)) => self.on_output((node, me), shard, output),
                Some(NodeOutput::Membership(effect)) => match effect {
                    MembershipEffect::Send { to, bytes } => self.send_gossip(node, me, to, bytes),
                    MembershipEffect::View(view) => instance.notify_shards(&Input::View(view), now),
                    MembershipEffect::Renamed(new) => self.on_rejoined(node, me, new),
                },
                None if recovery::begin_durable_write(self.env, node, me) => {}
                None => {
                    let instance = self.env.nodes.get_mut(node);
                    if let Some(at) = instance.and_then(|instance| instance.arm_tick(now)) {
                        self.env.push_input(at, (node, me), Inbound::Tick);
                    }
                    recovery::schedule_write(self.env, node, me);
                    break;
                }
            }
        }
    }

    fn send_gossip(&mut self, node: usize, me: MemberId, to: SocketAddr, bytes: Bytes) {
        let env = &mut *self.env;
        if let Some(target) = (0..env.plan.nodes).find(|other| fabric_addr(*other) == to)
            && let Some(at) = env.net.gossip(node, target, env.now, &mut env.rng)
            && let Some(member) = env.nodes.member(target)
        {
            let inbound = Inbound::Gossip(me.node, bytes);
            env.push_input(at, (target, member), inbound);
        }
    }

    /// Handles a live node that was declared down: its links restart under its new incarnation.
    fn on_rejoined(&mut self, node: usize, old: MemberId, me: MemberId) {
        self.env.exercise.renamed += 1;
        self.env.log(|| format!("{} is renamed {me:?}", name(node)));
        let now = self.env.now;
        let nodes = &mut self.env.nodes;
        let ours = nodes.all[node].metadata.clone();

        nodes.all[node].incarnations = me.incarnation.number;
        let instance = nodes.get_mut(node).expect("the node runs");
        instance.me = me;
        instance.tick = None;
        instance.membership.set_metadata(me, ours);
        instance.notify_shards(&Input::NewIncarnation(me), now);

        for (member, session) in std::mem::take(&mut instance.links) {
            if let Some(other) = nodes.node_of(member) {
                nodes.end_link(other, old, session, now);
                nodes.end_link(node, member, session, now);
            }
        }

        for (other, member) in nodes.others(node) {
            self.schedule_link(me, member, RELINK_US);
            self.exchange_metadata((node, me), (other, member), 60_000..400_000);
        }
    }

    fn on_output(&mut self, from: (usize, MemberId), shard: u16, output: Output) {
        let (node, me) = from;
        if let Output::Frame { to, bytes } = output {
            return self.send_frame(node, me, to, &bytes);
        }

        let env = &mut *self.env;
        let workload = &mut *self.workload;
        let Some(output) = workload.intercept(env, node, output) else {
            return;
        };

        match output {
            Output::Sip { flow, bytes } => {
                let message = env.check_emission(node, &bytes);
                workload.on_sip_output(env, node, flow.remote, &message);
            }
            Output::CallEnded(_) => {}
            Output::Control {
                id: LIST_CALLS,
                response: ControlResponse::Calls(calls),
            } => env.observation.on_listed(calls),
            Output::Control {
                id: ask,
                response: answer,
            } => workload.on_control_response(env, ask, answer),
            Output::Task(run) if run.task.name == CdrSink::Url.function() => {
                self.deliver_cdrs(from, shard, &run);
            }
            Output::Task(run) => workload.on_task(env, node, me, &run),
            Output::Peers(reports) => workload.on_peer_reports(env, node, shard, reports),
            // No UA has a connection or a host name, and nothing subscribes to steps.
            other => unreachable!("unexpected output {other:?}"),
        }
    }

    /// Passes CDRs to the sink, which confirms them unless the node is unplugged.
    fn deliver_cdrs(&mut self, from: (usize, MemberId), shard: u16, run: &TaskRun) {
        let env = &mut *self.env;
        let (outcome, at) = if env.reaches_endpoints(from.0) {
            let cdrs = || String::from_utf8_lossy(&run.task.payload);
            env.log(|| format!("{} delivers CDRs {}", name(from.0), cdrs()));
            env.exercise.cdrs += env.observation.on_cdrs(env.now, &run.task.payload);
            let receipt = serde_json::to_vec(&CdrReceipt::default()).expect("plain data");
            (Ok(receipt.into()), env.after_us(200..30_000))
        } else {
            (Err(TaskError::TimedOut), env.after_us(1_000..10_000_000))
        };
        let done = Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome,
        };
        env.push_input(at, from, Inbound::Shard(shard, done));
    }

    /// Requests the list of calls from every shard, as `callring calls` does.
    pub(crate) fn list_calls(&mut self) {
        let filter = CallFilter {
            limit: usize::MAX,
            ..CallFilter::default()
        };
        self.ask_all(LIST_CALLS, &ControlRequest::Calls(Box::new(filter)));
    }

    /// Delivers a control request to every shard of every node.
    pub(crate) fn ask_all(&mut self, ask: u64, request: &ControlRequest) {
        for (node, me) in Vec::from_iter(self.env.nodes.live()) {
            for shard in 0..self.env.plan.shards {
                let request = request.clone();
                self.deliver(
                    node,
                    me,
                    Inbound::Shard(shard, Input::Control { id: ask, request }),
                );
            }
        }
    }

    fn send_frame(&mut self, node: usize, me: MemberId, to: MemberId, bytes: &Bytes) {
        let env = &mut *self.env;
        let (address, frame) = wire::decode(bytes).expect("a node's own frame can be read");
        env.exercise.count_frame(&frame);

        if !env.plan.is_replay {
            env.check_frame(node, me, &frame);
        }
        let (Some(session), Some(target)) = (env.nodes.session(node, to), env.nodes.node_of(to))
        else {
            return;
        };

        let ordered = wire::peek(bytes).is_ok_and(|header| header.is_replication());
        bytes.hash(&mut env.trace);
        let (first, duplicate) = env.net.frame(node, target, ordered, env.now, &mut env.rng);
        env.exercise.doubled += u64::from(duplicate.is_some());

        for at in [first].into_iter().chain(duplicate) {
            let input = Input::Frame {
                from: me,
                session,
                bytes: bytes.clone(),
            };
            env.push_input(at, (target, to), Inbound::Shard(address.to_shard, input));
        }
        self.trigger_crash(&frame, node, target);
    }

    /// Triggers the plan's timed crash if this is the frame that it waits for.
    fn trigger_crash(&mut self, frame: &Frame, from: usize, to: usize) {
        let env = &mut *self.env;
        if let Some(trigger) = &mut env.trigger
            && env.now >= CALLS_START + trigger.from
            && trigger.frame.matches(frame)
        {
            trigger.nth = trigger.nth.saturating_sub(1);
            if let Some(trigger) = env.trigger.take_if(|trigger| trigger.nth == 0) {
                let node = if trigger.sender { from } else { to };
                let crash = Fault::crash(node, trigger.restart_after);
                env.exercise.traps += 1;
                env.push(env.now + trigger.after, Event::Fault(crash));
            }
        }
    }
}
