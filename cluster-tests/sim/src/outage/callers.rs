//! The application, its callers, and the checks on what they observe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::app::{
    App, Apps, Call, Event as AppEvent, Login, RegistrationLimits, Reply, Task, TaskRun,
};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::recovery::Contents;
use callring_proto::io::{ControlRequest, ControlResponse, Input, Output, UserFilter};
use callring_proto::sip::sdp::Media;
use callring_proto::sip::{Message, Method};
use callring_test_ua::{AckRule, Agent, CallNo, CallState, End, TransactionNo};
use rand::RngExt as _;

use super::plan::{CHECK_TIME, NodeFault, Outage, SETTLE, as_millis};
use crate::apps::{DOMAIN, users};
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::cluster::store::WRITE_DELAY;
use crate::invariants::Invariant;
use crate::log::first_line;
use crate::node::{Inbound, name};
use crate::plan::{Fault, Plan};
use crate::random::{choose, random_ms};

const CALLERS: usize = 20;

/// After its caller has hung up, a call to `work` runs this many tasks, one per [`STEP`].
const STEPS: u8 = 8;
const STEP: Duration = Duration::from_secs(4);
/// The call duration limit. Only a wrong clock can reach it.
const LIMIT: Duration = Duration::from_hours(1);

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
    fn step(&mut self, env: &mut Env, settled_at: Instant) {
        let index = self.index;
        let now = env.now;
        let node = ready_node(env);
        let clock = now.since(Instant::START);
        let sends_early = env.rng.random_range(0..16) == 0;

        self.agent.on_time(clock);
        let last = self.requests.map(|(_, last)| self.agent.exchange(last));
        let is_idle = last.is_none_or(|last| last.outcome.is_some());
        self.is_confirmed |= last.is_some_and(|last| {
            last.status() == Some(200) && Instant::START + last.sent_at >= settled_at
        });

        if is_idle && let Some(node) = node {
            let node = env.plan.addressing.address(node);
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
        self.flush(env);
    }

    /// Sends each request to any node that serves, and a response to where the request came from.
    fn flush(&mut self, env: &mut Env) {
        let index = self.index;
        while let Some(out) = self.agent.poll_send() {
            let sender = format_args!("caller {index}");
            let from = address(index);
            if out.bytes.starts_with(b"SIP/") {
                env.send_to_address(sender, from, out.to, &out.bytes);
            } else if let Some(node) = ready_node(env) {
                env.send_logged(sender, from, node, &out.bytes);
            }
        }
    }

    /// Returns the key of the user's record, if the user has a binding.
    fn registration(&self, observed: &Observed) -> Option<CallId> {
        let user = format!("u{}@{DOMAIN}", self.index);
        observed.registered.get(&user).copied()
    }

    /// Describes the caller's outstanding violation, if any.
    fn violation(
        &self,
        outage: &Outage,
        observed: &Observed,
        now: Instant,
    ) -> Option<&'static str> {
        let has = |effect| {
            self.key
                .is_some_and(|key| observed.effects.contains_key(&(key, effect)))
        };
        let is_bound = self.registration(observed).is_some();

        match (self.script, self.state()) {
            _ if self.lost_all_copies => None,
            // Bindings expire by the clock if no other clock contradicts it.
            (Script::Registers, _) if !outage.has_right_clock() => None,
            (Script::Registers, _) => {
                (self.is_registered() && !is_bound).then_some("lost its registration")
            }
            // The caller's own request has timed out while the nodes were down.
            (_, None | Some(CallState::Ended(End::Lost(408)))) => None,
            (_, Some(CallState::Answered)) => (!self.is_confirmed).then_some("gets no response"),
            (Script::LeavesWork(_), Some(CallState::Ended(End::Local))) => {
                (!has(STEPS) && outage.has_evidence()).then_some("lost its call without a leg")
            }
            (_, Some(CallState::Ended(End::Local))) => None,
            // The first response to its BYE was lost.
            (Script::HangsUp(at) | Script::LeavesWork(at), _) if now >= at => None,
            _ => Some("lost its call"),
        }
    }
}

/// What the nodes have done or reported.
#[derive(Default)]
struct Observed {
    /// When each effect of a call last happened: its tasks by number, and 0 for its end.
    effects: BTreeMap<(CallId, u8), Instant>,
    /// The users that have a binding, and the keys of their records.
    registered: BTreeMap<String, CallId>,
}

pub(super) struct Callers {
    outage: Outage,
    all: Vec<Caller>,
    observed: Observed,
    crashes: Vec<Instant>,
    /// Whether no caller had an outstanding violation at the last check.
    is_clean: bool,
}

impl Workload for Callers {
    fn apps(&self, _: &Plan) -> Apps {
        let users = users((0..CALLERS).map(|user| format!("u{user}")), "pw");
        let apps = Apps::from(Worker).users(users.into());
        apps.registrar(RegistrationLimits::default())
    }

    fn start(&mut self, env: &mut Env) {
        env.count("power cuts", self.outage.cuts.len() as u64);
        for fault in self.outage.faults.iter().flatten() {
            env.count(fault.name(), 1);
        }

        let cut_ms = as_millis(self.outage.cuts[0].0);
        for index in 0..CALLERS {
            // Every second call begins early, so that stale stores have it.
            let latest = if index % 2 == 0 { 5_000 } else { cut_ms };
            let begins = Instant::START + random_ms(&mut env.rng, 3_000..latest);
            let ends = begins + random_ms(&mut env.rng, 500..cut_ms);
            env.push(begins, Event::UaTimer(index));
            self.all.push(Caller {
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
            });
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        let now = env.now;
        let settled_at = self.outage.restored_at() + SETTLE;
        self.all[index].step(env, settled_at);
        if index == 0 {
            if (settled_at..settled_at + CHECK_TIME).contains(&now) {
                self.observed.registered.clear();
            }
            self.list_registrations(env);

            let is_clean = |caller: &Caller| {
                caller
                    .violation(&self.outage, &self.observed, now)
                    .is_none()
            };
            self.is_clean = self.all.iter().all(is_clean);
        }
        env.push(now + Duration::from_millis(500), Event::UaTimer(index));
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let Some(index) = (0..CALLERS).find(|index| address(*index) == to) else {
            return;
        };

        env.log(|| {
            format!(
                "caller {index} <- {} from {}",
                first_line(&message),
                name(from)
            )
        });

        let is_probe = message.is_request() && *message.method() == Method::Options;
        env.count("probes", is_probe.into());
        // Nodes that have all lost their stores cannot know that other nodes are to come back.
        let has_lost_store = |(node, _): (usize, _)| {
            matches!(
                self.outage.faults[node],
                Some(NodeFault::Unreadable | NodeFault::Torn)
            )
        };

        let caller = &mut self.all[index];
        let clock = env.now.since(Instant::START);
        caller.lost_all_copies |= message.status() == Some(481)
            && env.nodes.live().count() < env.plan.nodes
            && env.nodes.live().all(has_lost_store);

        let source = env.plan.addressing.address(from);
        caller
            .agent
            .on_datagram(clock, source, message.bytes().clone());

        let call = caller.agent.calls().first();
        if let Some(call) = call.filter(|call| call.was_answered() && caller.key.is_none()) {
            let tag = call.remote_tag.as_deref().unwrap_or_default();
            let locator = env.sealer.open_tag(call.call_id.as_bytes(), tag);
            caller.key = locator.map(|locator| locator.call);
        }
        caller.flush(env);
    }

    fn on_task(&mut self, env: &mut Env, node: usize, me: MemberId, run: &TaskRun) {
        self.record_effect(env, run.key, run.task.payload[0]);
        let done = Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome: Ok(Bytes::new()),
        };
        let at = env.after_us(100..3_000);
        let shard = run.key.shard(env.plan.shards);
        env.push_input(at, (node, me), Inbound::Shard(shard, done));
    }

    fn intercept(&mut self, env: &mut Env, _: usize, output: Output) -> Option<Output> {
        if let Output::CallEnded(end) = &output {
            self.record_effect(env, end.key, 0);
        }
        Some(output)
    }

    fn on_control_response(&mut self, _: &mut Env, _: u64, response: ControlResponse) {
        if let ControlResponse::Users(users) = response {
            let bound = users.into_iter().filter(|user| !user.bindings.is_empty());
            let bound = bound.map(|user| (user.user, user.key));
            self.observed.registered.extend(bound);
        }
    }

    /// Marks the callers whose records have no readable copy left.
    fn on_fault(&mut self, env: &mut Env, fault: Fault) {
        if matches!(fault, Fault::PowerCut { .. }) {
            self.crashes.push(env.now);
        } else if self.crashes.last() != Some(&env.now) {
            return;
        }

        let stores = env.nodes.all.iter().flat_map(|node| &node.store);
        let stored = stores.flat_map(|store| Contents::parse(&store.list()).records);
        // A named record exists before it has a binding.
        let stored = stored.filter(|entry| !entry.record.state.is_empty());
        let stored = BTreeSet::from_iter(stored.map(|entry| entry.record.key));
        let has_copy = |key| stored.contains(&key) || env.nodes.holdings(key).next().is_some();
        for caller in &mut self.all {
            let key = caller.key.or(caller.registration(&self.observed));
            caller.lost_all_copies |= !key.is_some_and(has_copy) && caller.requests.is_some();
        }
    }

    fn is_done(&self, _: &Env) -> bool {
        self.is_clean
    }

    fn finish(&mut self, env: &mut Env) {
        for (index, caller) in self.all.iter().enumerate() {
            let key = caller.key;
            let state = caller.state();
            if let Some(violation) = caller.violation(&self.outage, &self.observed, env.now) {
                let violation = format!("caller {index} {violation}: {key:?}, {state:?}");
                env.report(Invariant::AnsweredKept, violation);
            }

            env.count("calls confirmed", caller.is_confirmed.into());
            env.count("callers without any copy", caller.lost_all_copies.into());
            let timed_out = state == Some(CallState::Ended(End::Lost(408)));
            env.count("callers that gave up during the outage", timed_out.into());
        }
        env.count("registrations kept", self.observed.registered.len() as u64);
        env.count("effects", self.observed.effects.len() as u64);
    }
}

impl Callers {
    pub(super) fn new(outage: Outage) -> Self {
        Self {
            outage,
            all: Vec::new(),
            observed: Observed::default(),
            crashes: Vec::new(),
            is_clean: false,
        }
    }

    /// Queries every shard for its registered users.
    fn list_registrations(&mut self, env: &mut Env) {
        let request = ControlRequest::Users(Box::new(UserFilter {
            limit: CALLERS,
            ..UserFilter::default()
        }));
        Driver::new(env, self).ask_all(0, &request);
    }

    fn record_effect(&mut self, env: &mut Env, key: CallId, effect: u8) {
        env.log(|| format!("{key:?} has effect {effect}"));
        let Some(before) = self.observed.effects.insert((key, effect), env.now) else {
            return;
        };

        // A task runs at least once (rule 24): its completion may not have been written yet.
        if self
            .crashes
            .iter()
            .any(|crash| *crash >= before && crash.since(before) <= 2 * WRITE_DELAY)
        {
            env.count("effects repeated from the last 100 ms before a crash", 1);
        } else if self.outage.has_evidence() {
            let violation = format!(
                "{key:?} repeats effect {effect} of {before:?} at {:?}",
                env.now
            );
            env.report(Invariant::TimersOnce, violation);
        } else {
            env.count("effects repeated after several faults", 1);
        }
    }
}

/// Picks a node that is ready to serve, as a load balancer would.
fn ready_node(env: &mut Env) -> Option<usize> {
    let ready = env.ready_nodes();
    choose(&mut env.rng, &ready)
}

fn address(index: usize) -> SocketAddr {
    let host = u8::try_from(index + 1).expect("few callers");
    SocketAddr::from(([192, 0, 2, host], 5060))
}
