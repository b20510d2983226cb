//! The servers of the farm and their failures. The last server never fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};
use callring_test_ua::CallState;
use rand::RngExt as _;

use crate::cluster::env::Env;
use crate::combined::phone::Phone;
use crate::combined::script::{Script, fault_time};
use crate::plan::CALLS_START;
use crate::random::random_ms;
use crate::ua::Host;

pub(super) const SERVERS: usize = 3;
/// The index of the first server's timer event.
pub(super) const FIRST_TIMER: usize = 1_000;
/// How often a probe is sent in the 3 s after which its leg is lost.
const PROBE_TRANSMISSIONS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// The process has died with its dialogs, and its host reports a closed port.
    Killed,
    /// The server is cut off, and keeps its dialogs.
    Unreachable,
}

pub(super) struct Server {
    index: usize,
    pub(super) phone: Phone,
    pub(super) health: Health,
    /// The coming changes of its health, latest first.
    changes: Vec<(Instant, Health)>,
    /// The CSeq number of the latest probe on each leg, and how often it was sent.
    probes: BTreeMap<String, (u32, u32)>,
}

pub(super) fn address(server: usize) -> SocketAddr {
    Host::Servers.address(server)
}

/// Starts a server's process. `name` makes its tags unique.
fn new_phone(env: &mut Env, index: usize, name: &str) -> Phone {
    let longest = [10, 300, 2_000][env.rng.random_range(0..3)];
    let script = Script {
        response: Some((random_ms(&mut env.rng, 0..longest), 200)),
        ..Script::default()
    };
    Phone::new(address(index), name, String::new(), script)
}

/// Permits a redial of this leg.
fn record_failure(env: &mut Env, call_id: &str) {
    let call_id = call_id.to_owned();
    let event = callring_observer::Event::EndpointFailed { call_id };
    env.observation.record(env.now, event);
}

impl Server {
    /// Creates a server that fails once, close to the cluster's faults, and may return.
    pub(super) fn new(env: &mut Env, index: usize) -> Self {
        let mut changes = Vec::new();
        if index == 0 || index < SERVERS - 1 && env.rng.random() {
            let at = fault_time(&env.plan, &mut env.rng);
            let last = (CALLS_START + env.plan.faults_end_at).max(at) + Duration::from_secs(5);
            let longest = [100, 10_000, 45_000][env.rng.random_range(0..3)];
            let returns_at = (at + random_ms(&mut env.rng, 0..longest)).min(last);
            let health = [Health::Killed, Health::Unreachable][env.rng.random_range(0..2)];

            changes.extend(
                env.rng
                    .random_bool(0.75)
                    .then_some((returns_at, Health::Up)),
            );
            changes.push((at, health));
        }

        Self {
            index,
            phone: new_phone(env, index, &format!("server{index}")),
            health: Health::Up,
            changes,
            probes: BTreeMap::new(),
        }
    }

    pub(super) fn on_tick(&mut self, env: &mut Env) {
        let Some((_, health)) = self.changes.pop_if(|(at, _)| *at <= env.now) else {
            return;
        };

        env.log(|| format!("server{} is {health:?}", self.index));
        self.health = health;
        if health == Health::Up {
            return self.step(env);
        }

        env.exercise.server_failures += 1;
        let calls = self.phone.agent.calls().iter();
        for call in calls.filter(|call| !matches!(call.state, CallState::Ended(_))) {
            record_failure(env, &call.call_id);
        }

        if health == Health::Killed {
            self.phone = new_phone(env, self.index, &format!("restarted{}", self.index));
        }
    }

    pub(super) fn on_timer(&mut self, env: &mut Env) {
        if self.phone.timer.take_if(|at| *at <= env.now).is_some() && self.health == Health::Up {
            self.step(env);
        }
    }

    /// Notes a message from a node that is plugged in. A healthy server counts as cut off if a
    /// probe has no response, as happens while a shared address leads to a failed node.
    pub(super) fn on_sent(&mut self, env: &mut Env, message: &Message) {
        let is_probe = *message.method() == Method::Options && message.to_tag().is_some();
        if !is_probe || self.health != Health::Up {
            return;
        }

        let call_id = message.call_id();
        let cseq = message.cseq_number();
        let (latest_cseq, transmissions) = self.probes.entry(call_id.to_owned()).or_default();
        *transmissions = if *latest_cseq == cseq {
            *transmissions + 1
        } else {
            1
        };
        *latest_cseq = cseq;

        if *transmissions == PROBE_TRANSMISSIONS {
            env.exercise.probes_lost += 1;
            record_failure(env, call_id);
        }
    }

    pub(super) fn deliver(&mut self, env: &mut Env, from: usize, message: &Message) {
        let known = self.phone.agent.calls().len();
        self.phone.receive(env, from, message);
        let is_new = self.phone.agent.calls().len() > known;
        let is_resumed = message.header_named("X-Callring-Resumed").is_some();
        env.exercise.redials += u64::from(is_new && is_resumed);
        self.step(env);
    }

    fn step(&mut self, env: &mut Env) {
        self.phone.run(env, FIRST_TIMER + self.index);
    }
}
