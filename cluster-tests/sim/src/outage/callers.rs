//! The application, its callers, and the checks on what they observe.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::app::{App, Apps, Call, Event as AppEvent, Login, RegistrarRules, Reply, Task};
use callring_proto::base::ids::CallId;
use callring_proto::base::quota::Quotas;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::recovery::Contents;

use callring_proto::sip::Method;
use callring_proto::sip::sdp::Media;
use callring_test_ua::{AckRule, Agent, CallNo, CallState, End, TransactionNo};
use rand::RngExt as _;

use super::cluster::{Cluster, Event};
use super::plan::{Fault, as_millis};
use crate::apps::{DOMAIN, users};
use crate::node::{Inbound, name, sealer, udp_input};
use crate::random::random_ms;

const CALLERS: usize = 20;

/// After its caller has hung up, a call to `work` runs this many tasks, one per [`STEP`].
const STEPS: u8 = 8;
const STEP: Duration = Duration::from_secs(4);
/// The call duration limit. Only a wrong clock can reach it.
const LIMIT: Duration = Duration::from_hours(1);
/// The time from the last node's return until the callers check their calls.
const SETTLE: Duration = Duration::from_secs(25);
/// The longest that a run continues after that.
const DEADLINE: Duration = Duration::from_secs(70);

struct Worker;

impl App for Worker {
    /// Whether the call goes on without its caller, and the number of tasks so far.
    type State = (bool, u8);
    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        "worker"
    }

    fn on_event(&self, call: &mut Call<'_, Self::State>, event: AppEvent) {
        match event {
            AppEvent::Request {
                id,
                message,
                initial,
            } => {
                if initial {
                    call.state.0 = message.request_uri().starts_with("sip:work");
                    call.set_timer(1, LIMIT);
                }
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            AppEvent::Ended { .. } => {
                call.cancel_timer(1);
                if call.state.0 {
                    call.set_timer(0, STEP);
                }
            }
            AppEvent::Timer(0) => {
                call.state.1 += 1;
                call.run_task(0, Task::new("step", vec![call.state.1]));
                if call.state.1 < STEPS {
                    call.set_timer(0, STEP);
                }
            }
            AppEvent::Timer(_) => call.hang_up_all(),
            _ => {}
        }
    }
}

pub(super) fn apps() -> Apps {
    let users = users((0..CALLERS).map(|user| format!("u{user}")), "pw");
    let apps = Apps::from(Worker).users(users.into());
    apps.registrar(RegistrarRules::default())
        .shares(Quotas::default())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Script {
    Registers,
    Stays,
    HangsUp(Instant),
    /// Hangs up at this time, and leaves a call without a leg.
    LeavesWork(Instant),
}

struct Caller {
    index: usize,
    agent: Agent,
    script: Script,
    /// The first and the latest request.
    requests: Option<(TransactionNo, TransactionNo)>,
    key: Option<CallId>,
    /// A request that was sent after the cluster had settled has succeeded.
    is_confirmed: bool,
    /// At some time no readable copy of its record existed.
    lost_all_copies: bool,
}

impl Caller {
    fn state(&self) -> Option<CallState> {
        let call = self.agent.calls().first();
        call.filter(|call| call.was_answered())
            .map(|call| call.state)
    }

    fn is_registered(&self) -> bool {
        let status = |(first, _)| self.agent.exchange(first).status();
        self.script == Script::Registers && self.requests.and_then(status) == Some(200)
    }

    /// Sends the script's next request, if one is due and the last one has ended.
    fn step(&mut self, cluster: &mut Cluster) {
        let (index, now, settled_at) =
            (self.index, cluster.now, cluster.plan.restored_at() + SETTLE);
        let (node, clock) = (cluster.ready_node(), now.since(Instant::START));
        let sends_early = cluster.rng.random_range(0..16) == 0;
        self.agent.on_time(clock);
        let last = self.requests.map(|(_, last)| self.agent.exchange(last));
        let is_idle = last.is_none_or(|last| last.outcome.is_some());
        self.is_confirmed |= last.is_some_and(|last| {
            last.status() == Some(200) && Instant::START + last.sent_at >= settled_at
        });
        if let Some(node) = node.filter(|_| is_idle) {
            let node = cluster.addressing.address(node);
            let is_up = self.state() == Some(CallState::Answered);
            let agent = &mut self.agent;
            let request = match (self.script, self.requests) {
                (Script::Registers, None) => {
                    let login = Login::new(&format!("u{index}"), "pw").expect("a valid user");
                    Some(agent.register(clock, node, login, DOMAIN))
                }
                (Script::LeavesWork(_), None) => {
                    Some(agent.invite(clock, node, "sip:work@a", AckRule::Source).1)
                }
                (_, None) => Some(agent.invite(clock, node, "sip:talk@a", AckRule::Source).1),
                _ if !is_up || self.is_confirmed => None,
                (Script::HangsUp(at) | Script::LeavesWork(at), _) if now >= at => {
                    Some(agent.request(clock, CallNo(0), Method::Bye, node))
                }
                // Some callers stay silent, so that only a probe can find their calls.
                _ if now >= settled_at || (sends_early && index % 5 == 1) => {
                    Some(agent.request(clock, CallNo(0), Method::Info, node))
                }
                _ => None,
            };
            if let Some(request) = request {
                let first = self.requests.map_or(request, |(first, _)| first);
                self.requests = Some((first, request));
            }
        }
        self.flush(cluster);
    }

    /// Sends each request to any node that serves, and a response to where the request came from.
    fn flush(&mut self, cluster: &mut Cluster) {
        let index = self.index;
        while let Some(out) = self.agent.poll_send() {
            let node = match out.bytes.starts_with(b"SIP/") {
                true => (0..cluster.nodes.len())
                    .find(|node| cluster.addressing.address(*node) == out.to),
                false => cluster.ready_node(),
            };
            let (Some(node), bytes) = (node.map(|node| cluster.receiver(node)), out.bytes) else {
                continue;
            };
            cluster.log(|| format!("caller {index} -> {}: {}", name(node), first_line(&bytes)));
            let input = udp_input(cluster.addressing, address(index), node, bytes);
            cluster.send(None, node, Inbound::Shard(0, input));
        }
    }

    /// Returns the key of the user's record, if the user has a binding.
    fn registration(&self, cluster: &Cluster) -> Option<CallId> {
        let user = format!("u{}@{DOMAIN}", self.index);
        cluster.registered.get(&user).copied()
    }

    /// Describes the caller's outstanding violation, if any.
    fn violation(&self, cluster: &Cluster) -> Option<&'static str> {
        let has = |effect| {
            self.key
                .is_some_and(|key| cluster.effects.contains_key(&(key, effect)))
        };
        let is_bound = self.registration(cluster).is_some();
        match (self.script, self.state()) {
            _ if self.lost_all_copies => None,
            // Bindings expire by the clock if no other clock contradicts it.
            (Script::Registers, _) if !cluster.plan.has_right_clock() => None,
            (Script::Registers, _) => {
                (self.is_registered() && !is_bound).then_some("lost its registration")
            }
            // The caller's own request has timed out while the nodes were down.
            (_, None | Some(CallState::Ended(End::Lost(408)))) => None,
            (_, Some(CallState::Answered)) => (!self.is_confirmed).then_some("gets no response"),
            (Script::LeavesWork(_), Some(CallState::Ended(End::Local))) => (!has(STEPS)
                && cluster.plan.has_evidence())
            .then_some("lost its call without a leg"),
            (_, Some(CallState::Ended(End::Local))) => None,
            // The first response to its BYE was lost.
            (Script::HangsUp(at) | Script::LeavesWork(at), _) if cluster.now >= at => None,
            _ => Some("lost its call"),
        }
    }
}

pub(super) struct Callers {
    all: Vec<Caller>,
    pub(super) is_finished: bool,
}

impl Callers {
    /// Creates the callers and schedules their first requests.
    pub(super) fn new(cluster: &mut Cluster) -> Self {
        let cut_ms = as_millis(cluster.plan.cuts[0].0);
        let caller = |index| {
            // Every second call begins early, so that stale stores have it.
            let latest = if index % 2 == 0 { 5_000 } else { cut_ms };
            let begins = Instant::START + random_ms(&mut cluster.rng, 3_000..latest);
            let ends = begins + random_ms(&mut cluster.rng, 500..cut_ms);
            cluster.schedule(begins, Event::Caller(index));
            Caller {
                index,
                agent: Agent::new(address(index), &format!("c{index}")),
                script: match index % 5 {
                    0 => Script::Registers,
                    1 | 2 => Script::Stays,
                    3 => Script::HangsUp(ends),
                    _ => Script::LeavesWork(ends),
                },
                requests: None,
                key: None,
                is_confirmed: false,
                lost_all_copies: false,
            }
        };
        Self {
            all: (0..CALLERS).map(caller).collect(),
            is_finished: false,
        }
    }

    pub(super) fn on_timer(&mut self, cluster: &mut Cluster, index: usize) {
        let (now, settled_at) = (cluster.now, cluster.plan.restored_at() + SETTLE);
        self.all[index].step(cluster);
        if index == 0 {
            if (settled_at..settled_at + STEP).contains(&now) {
                cluster.registered.clear();
            }
            cluster.list_registrations(CALLERS);
            let is_clean = || self.all.iter().all(|one| one.violation(cluster).is_none());
            self.is_finished =
                now >= settled_at + DEADLINE || (now >= settled_at + STEP && is_clean());
        }
        cluster.schedule(now + Duration::from_millis(500), Event::Caller(index));
    }

    pub(super) fn deliver(
        &mut self,
        cluster: &mut Cluster,
        to: SocketAddr,
        from: usize,
        bytes: Bytes,
    ) {
        let Some(index) = (0..CALLERS).find(|index| address(*index) == to) else {
            return;
        };
        cluster.log(|| format!("caller {index} <- {}: {}", name(from), first_line(&bytes)));
        let is_probe = bytes.starts_with(b"OPTIONS");
        cluster.outcome.count("probes", is_probe.into());
        // Nodes that have all lost their stores cannot know that other nodes are to come back.
        let mut nodes = cluster.nodes.iter().zip(&cluster.plan.faults);
        let (caller, clock) = (&mut self.all[index], cluster.now.since(Instant::START));
        caller.lost_all_copies |= bytes.starts_with(b"SIP/2.0 481")
            && cluster.nodes.iter().any(|node| node.process.is_none())
            && nodes.all(|(node, fault)| {
                node.process.is_none() || matches!(fault, Some(Fault::Unreadable | Fault::Torn))
            });
        caller
            .agent
            .on_datagram(clock, cluster.addressing.address(from), bytes);
        let call = caller.agent.calls().first();
        if let Some(call) = call.filter(|call| call.was_answered() && caller.key.is_none()) {
            let tag = call.remote_tag.as_deref().unwrap_or_default();
            let locator = sealer().open_tag(call.call_id.as_bytes(), tag);
            caller.key = locator.map(|one| one.call);
        }
        caller.flush(cluster);
    }

    /// Marks the callers whose records have no readable copy left.
    pub(super) fn after_crash(&mut self, cluster: &mut Cluster) {
        cluster.crashes.push(cluster.now);
        let nodes = cluster.nodes.iter();
        let stored = nodes.flat_map(|node| Contents::parse(&node.store.list()).records);
        // A named record exists before it has a binding.
        let stored = stored.filter(|one| !one.record.state.is_empty());
        let stored = BTreeSet::from_iter(stored.map(|one| one.record.key));
        for caller in &mut self.all {
            let key = caller.key.or(caller.registration(cluster));
            let has_copy = key.is_some_and(|key| {
                let processes = cluster.nodes.iter().flat_map(|node| &node.process);
                let mut shards = processes.flat_map(|process| &process.instance.shards);
                stored.contains(&key) || shards.any(|shard| shard.holding(key).is_some())
            });
            caller.lost_all_copies |= !has_copy && caller.requests.is_some();
        }
    }

    /// Runs the final checks.
    pub(super) fn check(&self, cluster: &mut Cluster) {
        for (index, caller) in self.all.iter().enumerate() {
            let (key, state) = (caller.key, caller.state());
            let (what, outcome) = (caller.violation(cluster), &mut cluster.outcome);
            let what = what.map(|what| format!("caller {index} {what}: {key:?}, {state:?}"));
            outcome.violations.extend(what);
            outcome.count("calls confirmed", caller.is_confirmed.into());
            outcome.count("callers without any copy", caller.lost_all_copies.into());
            let timed_out = state == Some(CallState::Ended(End::Lost(408)));
            outcome.count("callers that gave up during the outage", timed_out.into());
        }
        let outcome = &mut cluster.outcome;
        outcome.count("registrations kept", cluster.registered.len() as u64);
        outcome.count("effects", cluster.effects.len() as u64);
    }
}

fn address(index: usize) -> SocketAddr {
    let host = u8::try_from(index + 1).expect("few callers");
    SocketAddr::from(([192, 0, 2, host], 5060))
}

fn first_line(message: &[u8]) -> String {
    let text = String::from_utf8_lossy(message);
    let cseq = text.lines().find(|line| line.starts_with("CSeq"));
    let first = text.lines().next().unwrap_or_default();
    format!("{first} ({})", cseq.unwrap_or_default())
}
