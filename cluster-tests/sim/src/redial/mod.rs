//! The redial workload (SIP.md S11): `b2bua` spreads calls over a farm whose servers fail, with
//! direct media or, in odd seeds, relayed media. One server is always healthy and none hangs up, so
//! each caller must stay connected to exactly one.

pub(crate) mod peer_reports;
mod servers;

use std::net::SocketAddr;

use callring_apps::b2bua::B2bua;
use callring_apps::b2bua::media_relay::Relay;
use callring_apps::routing::{DialPlan, Matches, Peer, Route, RoutingConfig};
use callring_observer::{Settings, Tap, by_to_user};
use callring_proto::app::{Apps, PeerRules, TaskRun};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::peer::{PORT_CHECK_TASK, PeerReportMap};
use callring_proto::base::time::Duration;
use callring_proto::sip::Message;
use callring_test_ua::Call;
use callring_testkit::{AudioPath, MediaAddress, MediaEngines};
use regex_lite::Regex;

use self::peer_reports::PeerReports;
use self::servers::{FIRST_TIMER, Health, SERVERS, Server};
use crate::cluster::driver::Workload;
use crate::cluster::env::{Env, Event};
use crate::combined::WorkloadKind;
use crate::combined::phones::Phones;
use crate::invariants::Invariant;
use crate::media::process::Process;
use crate::media::sessions::{SessionChecks, media_address, open_dialogs, path};
use crate::media::streams::Streams;
use crate::media::tasks::{MediaTasks, TASK_TIMER};
use crate::media::{TICK, TICK_TIMER};
use crate::plan::Plan;
use crate::ua::{Host, index_of};

pub(crate) struct Farm {
    callers: Phones,
    servers: Vec<Server>,
    reports: PeerReports,
    tasks: MediaTasks,
    checks: SessionChecks,
}

const fn is_relayed(plan: &Plan) -> bool {
    !plan.seed.is_multiple_of(2)
}

/// Returns the dial plan that sends every call to the farm, with `on_lost = "redial"`.
fn dial_plan() -> DialPlan {
    let addresses = Vec::from_iter((0..SERVERS).map(servers::address));
    let route = Route {
        matches: Matches {
            uri: Some(Regex::new("^sip:([^@]+)@").expect("a valid pattern")),
            ..Matches::default()
        },
        targets: addresses
            .iter()
            .map(|address| format!("sip:$1@{address}"))
            .collect(),
        ring_timeout: Duration::from_secs(20),
        weights: vec![3, 2, 1],
        redials: true,
        ..Route::default()
    };

    let peer = |host: Host, rules| Peer {
        rules,
        sources: vec![host.address(0).ip().into()],
        ..Peer::default()
    };
    let farm = PeerRules {
        name: "farm".to_owned(),
        addresses,
        options_interval: Some(Duration::from_secs(1)),
        ..PeerRules::default()
    };
    let routes = RoutingConfig {
        routes: vec![route],
        peers: vec![
            peer(Host::Callers, PeerRules::default()),
            peer(Host::Servers, farm),
        ],
        ..RoutingConfig::default()
    };

    DialPlan::new(routes)
}

impl Farm {
    pub(crate) fn new() -> Self {
        Self {
            callers: Phones::new(WorkloadKind::Redial),
            servers: Vec::new(),
            reports: PeerReports::default(),
            tasks: MediaTasks::default(),
            checks: SessionChecks::default(),
        }
    }

    fn on_tick(&mut self, env: &mut Env) {
        env.push(env.now + TICK, Event::UaTimer(TICK_TIMER));
        for server in &mut self.servers {
            server.on_tick(env);
        }

        self.reports.on_tick(env);
        self.tasks.on_tick(env);
        let callers = &self.callers;
        let servers = &self.servers;
        let engines = is_relayed(&env.plan).then_some(&self.tasks.engines);

        self.checks.check_closed_ports(env, callers);
        self.checks
            .check_settled(env, callers, |key, call, dialog| {
                let caller = media_address(&callers.parties(call)[0]);
                let destination = |dialog: &Call| match engines {
                    Some(engines) => path(engines, key, dialog),
                    None => Some(AudioPath::Endpoint(MediaAddress::of(&dialog.description))),
                };
                let legs = Vec::from_iter(
                    open_legs(servers).filter(|(_, leg)| leg.user == format!("call{call}")),
                );
                let [(server, leg)] = legs[..] else {
                    let legs = Vec::from_iter(legs.iter().map(|(_, leg)| &leg.call_id));
                    return Err(format!("the servers have the legs {legs:?}"));
                };
                let expected = [media_address(&server.phone), caller].map(AudioPath::Endpoint);
                let actual = [dialog, leg].map(destination);

                if actual != expected.map(Some) {
                    return Err(format!(
                        "the caller and {} send to {actual:?}",
                        server.phone.address
                    ));
                }

                Ok(())
            });
    }

    /// Returns the address in the task's payload if its port is closed.
    fn check_port(&self, env: &mut Env, node: usize, run: &TaskRun) {
        let mut killed = self
            .servers
            .iter()
            .filter(|server| server.health == Health::Killed);
        let is_closed = killed.any(|server| run.task.payload == server.phone.address.to_string());
        let (payload, at) = match is_closed && env.reaches_endpoints(node) {
            true => (run.task.payload.clone(), env.after_us(100..3_000)),
            false => (bytes::Bytes::new(), env.now + TICK),
        };
        let process = Process::at(env, node).expect("the node has an output");
        process.finish_task(env, at, run, Ok(payload));
    }
}

/// Returns the dialogs of the servers that are up.
fn open_legs(servers: &[Server]) -> impl Iterator<Item = (&Server, &Call)> {
    let up = servers.iter().filter(|server| server.health == Health::Up);
    up.flat_map(|server| open_dialogs(&server.phone).map(move |leg| (server, leg)))
}

impl Workload for Farm {
    fn apps(&self, plan: &Plan) -> Apps {
        let app = B2bua::new(dial_plan());
        match is_relayed(plan) {
            // `Relay` has no peers of its own.
            true => Apps::from(Relay(app.clone())).with(app),
            false => app.into(),
        }
    }

    fn observer_settings(&self) -> Settings {
        Settings {
            call_name: by_to_user,
            redials: true,
            ..Settings::default()
        }
    }

    fn start(&mut self, env: &mut Env) {
        self.callers.start(env);
        self.servers = (0..SERVERS).map(|index| Server::new(env, index)).collect();
        if is_relayed(&env.plan) {
            self.tasks.start(env);
        }
        env.push(env.now, Event::UaTimer(TICK_TIMER));
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        match index {
            TICK_TIMER => self.on_tick(env),
            TASK_TIMER => {}
            FIRST_TIMER.. => return self.servers[index - FIRST_TIMER].on_timer(env),
            _ => return self.callers.on_timer(env, index),
        }
        self.checks
            .run_tasks(env, &self.callers, &mut self.tasks, &mut Streams::default());
    }

    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        if Host::Servers.has(to) && env.reaches_endpoints(node) {
            self.servers[index_of(to)].on_sent(env, message);
        }
        if !Host::Servers.has(to) || self.servers[index_of(to)].health == Health::Up {
            env.send_to_ua(node, to, message);
        } else {
            let tap = Tap::NodeSent(node);
            env.observation.on_sip(env.now, tap, message.bytes());
        }
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        if !Host::Servers.has(to) {
            self.checks.on_delivery(env, to, &message);
            self.callers.deliver(env, from, to, message);
        } else if self.servers[index_of(to)].health == Health::Up {
            self.servers[index_of(to)].deliver(env, from, &message);
        }
    }

    fn on_task(&mut self, env: &mut Env, node: usize, _: MemberId, run: &TaskRun) {
        if run.task.name == PORT_CHECK_TASK {
            return self.check_port(env, node, run);
        }

        assert!(
            MediaEngines::executes(run),
            "unexpected task {}",
            run.task.name
        );
        self.tasks.on_task(env, node, run);
    }

    fn on_peer_reports(&mut self, env: &mut Env, node: usize, shard: u16, reports: PeerReportMap) {
        self.reports.publish(env, node, shard, reports);
    }

    fn on_audit(&mut self, env: &mut Env) {
        self.checks
            .on_audit(env, &self.callers, &self.tasks, Invariant::OneServer);
    }

    fn established_calls(&self, env: &Env) -> Vec<CallId> {
        self.callers.established_calls(env)
    }

    fn is_done(&self, env: &Env) -> bool {
        let is_empty = self.tasks.engines.calls().next().is_none();
        is_empty && self.callers.is_done(env) && open_legs(&self.servers).next().is_none()
    }

    fn finish(&mut self, env: &mut Env) {
        self.callers.finish(env);
        self.checks.finish(env, &self.tasks);
        for (server, leg) in open_legs(&self.servers) {
            let violation = format!(
                "{}: {} is left at {}",
                leg.user, leg.call_id, server.phone.address
            );
            env.report(Invariant::OneServer, violation);
        }

        if env.exercise.answered == 0 || env.exercise.server_failures == 0 {
            env.report(
                Invariant::Exercised,
                "no call met a failed server".to_owned(),
            );
        }
    }
}
