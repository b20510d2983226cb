//! The simulator's event loop. A run has these phases: cluster formation, faults, recovery, the
//! audit and, optionally, the check for leaked state.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use callring_observer::{self as observer, Check, Exemption, RECOVERY_TIME, Report, Tap};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::Sabotage;
use callring_proto::shard::Residue;

use crate::bindings::Registrations;
use crate::calls::Calls;
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::combined::phones::Phones;
use crate::combined::{Combination, WorkloadKind, observation};
use crate::exercise::Exercise;
use crate::invariants::audit::{Audit, ShardAudit};
use crate::invariants::{Invariant, Violation};
use crate::log;
use crate::net::IDLE;
use crate::node::name;
use crate::offer_answer::Negotiations;
use crate::plan::{CALLS_START, Fault, FaultBudget, Kind, Plan};
use crate::remote::Customers;
use crate::trunk::Carrier;

/// The longest that a run continues after its audit.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after the last call until all state must be gone. It covers the lifetime of tombstones,
/// then of the routes to them, and the intervals between scans.
const RESIDUE_TIMEOUT: Duration = Duration::from_secs(32 + 4 + 64 + 10);
/// The time from the last hang-up of a combined run until its CDRs must have arrived.
const CDR_TIME: Duration = Duration::from_secs(2);
/// The time in which the nodes list their calls.
const LIST_TIME: Duration = Duration::from_millis(20);
/// How often a failed audit is retried before it counts as a violation.
const AUDIT_RETRIES: u8 = 3;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The fault pattern.
    pub kind: Kind,
    /// What the seed has picked in the combined mode.
    pub combination: Option<Combination>,
    /// How often each exemption from a check was used.
    pub exemptions: BTreeMap<Exemption, u64>,
    /// The coverage counters.
    pub exercise: Exercise,
    /// The number of in-dialog requests that were rejected temporarily (491, 500).
    pub rejected: u32,
    /// The violated invariants.
    pub violations: Vec<Violation>,
    /// A hash of the run's traffic, which is equal for equal seeds.
    pub trace: u64,
}

/// A simulation run.
pub struct World {
    env: Env,
    workload: Box<dyn Workload>,
    /// The number of audit retries so far.
    audit_retries: u8,
}

impl World {
    /// Creates the initial state for a plan.
    #[must_use]
    pub fn new(plan: Plan, sabotage: Sabotage, verbose: bool) -> Self {
        let workload: Box<dyn Workload> = match plan.combination.map(|one| one.workload) {
            Some(kind @ (WorkloadKind::Answer | WorkloadKind::B2bua | WorkloadKind::Registrar)) => {
                Box::new(Phones::new(kind))
            }
            None if plan.offer_answer.is_some() => Box::<Negotiations>::default(),
            None if plan.trunk => Box::<Carrier>::default(),
            None if plan.customers > 0 => Box::<Customers>::default(),
            None if plan.users > 0 => Box::<Registrations>::default(),
            None => Box::<Calls>::default(),
        };
        let mut env = Env::new(plan, sabotage, verbose);
        if env.plan.combination.is_some() {
            env.observation.begin(workload.observer_settings());
        }
        Self {
            env,
            workload,
            audit_retries: 0,
        }
    }

    /// Runs the plan to its end.
    #[must_use]
    pub fn run(mut self) -> Outcome {
        let plan = self.env.plan.clone();
        for node in 0..plan.nodes {
            self.driver().start_node(node);
        }
        self.driver().check_health();
        self.workload.start(&mut self.env);
        for (at, fault) in &plan.faults {
            self.env.push(CALLS_START + *at, Event::Fault(*fault));
        }
        self.env
            .push(CALLS_START + plan.faults_end_at, Event::EndFaults);
        self.env.push(plan.audit_time(), Event::Audit);
        if plan.combination.is_some() {
            // The list of calls is also checked while calls are up.
            let mut report = self.observe_at(plan.audit_time());
            let violations = &mut report.violations;
            violations.retain(|one| one.check == Check::ListDisagrees);
            report.exemptions.clear();
            observation::apply(&mut self.env, report);
        }
        self.run_until(plan.audit_time() + RUN_TIMEOUT, |world| {
            world.env.exercise.books > 0 && world.workload.is_done(&world.env)
        });
        if plan.combination.is_some() {
            self.check_observations();
        }
        if plan.check_residue {
            self.run_until(self.env.now + RESIDUE_TIMEOUT, |_| false);
            self.check_no_residue();
        }
        self.workload.finish(&mut self.env);
        for node in 0..plan.nodes {
            self.collect_counters(node);
        }
        let mut env = self.env;
        env.exercise.swapped = env.net.swapped;
        env.exercise.told_alone = env.checker.degraded_total;
        Outcome {
            seed: plan.seed,
            kind: plan.kind,
            combination: plan.combination,
            exemptions: env.checker.exemptions,
            exercise: env.exercise,
            rejected: env.rejected,
            violations: env.checker.violations,
            trace: env.trace.finish(),
        }
    }

    /// Runs until `at`, lists the calls and returns the report of the endpoint checker.
    fn observe_at(&mut self, at: Instant) -> Report {
        self.run_until(at, |_| false);
        self.driver().list_calls();
        self.run_until(at + LIST_TIME, |_| false);
        self.env.observation.report(self.env.now)
    }

    /// Runs the endpoint checker after the last call. It waits for checks that are undecided.
    fn check_observations(&mut self) {
        let mut report = self.observe_at(self.env.now + CDR_TIME);
        if report.undecided > 0 {
            report = self.observe_at(self.env.now + RECOVERY_TIME);
        }
        observation::apply(&mut self.env, report);
    }

    fn driver(&mut self) -> Driver<'_> {
        Driver::new(&mut self.env, &mut *self.workload)
    }

    /// Processes events until `end`, or until `is_done` returns true.
    fn run_until(&mut self, end: Instant, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self)
            && let Some((at, event)) = self.env.queue.pop_until(end)
        {
            self.env.now = at;
            self.dispatch(event);
            for error in log::take_errors() {
                self.env.report(Invariant::NoError, error);
            }
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Node(node, me, input) => self.driver().deliver(node, me, *input),
            Event::Late(node, me, input) => self.driver().process_and_drain(node, me, *input),
            Event::ToUa(from, to, sip) => {
                let (now, tap) = (self.env.now, Tap::EndpointReceived(Some(from)));
                self.env.observation.on_sip(now, tap, sip.bytes());
                self.workload.deliver(&mut self.env, from, to, *sip);
            }
            Event::UaTimer(index) => self.workload.on_timer(&mut self.env, index),
            Event::LinkUp(one, other) => self.driver().link_up(one, other),
            Event::LinkDown(at, from, session) => self.driver().link_down(at, from, session),
            Event::Metadata(of, to) => self.driver().deliver_metadata(of, to),
            Event::PortCheck(at, dead) => self.driver().check_port(at, dead),
            Event::FaultEnded(id) => {
                let event = observer::Event::FaultEnded { id };
                self.env.observation.record(self.env.now, event);
            }
            Event::Fault(fault) => self.inject_fault(fault),
            Event::Undrain(node) => self.driver().set_draining(node, false),
            Event::Restart(node) => self.driver().start_node(node),
            Event::Resume(node, me) => self.driver().resume(node, me),
            Event::CheckHealth => self.driver().check_health(),
            Event::EndFaults => self.end_faults(),
            Event::Audit => self.audit(),
        }
    }

    fn inject_fault(&mut self, fault: Fault) {
        let (now, env) = (self.env.now, &mut self.env);
        env.log(|| format!("{fault:?}"));
        match fault {
            Fault::Crash {
                node,
                restart_after,
            } => self.crash(node, restart_after),
            Fault::Pause { node, span } => self.pause(node, span),
            Fault::Cut { from, to, span } => {
                env.exercise.cuts += 1;
                self.cut(from, to, span);
            }
            Fault::Partition { one, other, span } => self.partition(one, other, span),
            Fault::Unplug { node, span } => {
                env.net.unplug(node, now + span);
                self.partition(1 << node, !(1 << node), span);
            }
            Fault::Loss {
                nodes,
                permille,
                span,
            } => env.net.lose(nodes, permille, now + span),
            Fault::Isolate { node, span } => {
                env.exercise.isolated += 1;
                self.cut(self.env.plan.all_nodes() & !(1 << node), 1 << node, span);
            }
            Fault::SlowLink {
                from,
                to,
                delay,
                span,
            } => {
                env.exercise.slow += 1;
                let delay = u64::try_from(delay.as_micros()).expect("less than a second");
                env.net.impair(from, to, Some(delay), now + span);
            }
            Fault::SlowNode { node, delay, span } => {
                env.exercise.slow += 1;
                if let Some(instance) = env.nodes.get_mut(node) {
                    instance.slow = Some((delay, now + span));
                }
            }
            Fault::Drain { node, span } => {
                env.exercise.drains += 1;
                self.driver().set_draining(node, true);
                self.env.push(now + span, Event::Undrain(node));
            }
        }
        observation::on_fault(&mut self.env, fault);
    }

    fn pause(&mut self, node: usize, span: Duration) {
        let (now, env) = (self.env.now, &mut self.env);
        let Some(instance) = env.nodes.get_mut(node) else {
            return;
        };
        if instance.paused.is_none() {
            instance.paused_at = now;
        }
        let until = instance.paused.unwrap_or(now).max(now + span);
        instance.paused = Some(until);
        let (me, links) = (instance.me, instance.links.clone());
        env.exercise.pauses += 1;
        env.push(until, Event::Resume(node, me));
        for (member, session) in links.into_iter().filter(|_| until > now + IDLE) {
            env.push(now + IDLE, Event::LinkDown(member, me, session));
        }
    }

    fn partition(&mut self, one: u32, other: u32, span: Duration) {
        self.env.exercise.cuts += 2;
        self.cut(one, other, span);
        self.cut(other, one, span);
    }

    fn crash(&mut self, node: usize, restart_after: Option<Duration>) {
        self.collect_counters(node);
        let (now, env) = (self.env.now, &mut self.env);
        let Some(instance) = env.nodes.all[node].instance.take() else {
            return;
        };
        env.exercise.crashes += 1;
        env.exercise.lost_setups += self.workload.ringing_at(node) as u64;
        env.net
            .on_crash(instance.me, env.plan.nodes, now, &mut env.rng);
        for (member, session) in &instance.links {
            env.push(now + IDLE, Event::LinkDown(*member, instance.me, *session));
            // The host of every other node stays up, and reports the closed port.
            if let Some(at) = env.nodes.node_of(*member).filter(|_| node % 2 == 1) {
                let check = Event::PortCheck((at, *member), (node, instance.me));
                env.push(now + Duration::from_millis(40), check);
            }
        }
        env.nodes.crashed.push((now, instance));
        if let Some(after) = restart_after {
            env.push(now + after, Event::Restart(node));
        }
    }

    /// Blocks all traffic from one set of nodes to another. A long cut times out their links: at
    /// the receiver first, then at the sender.
    fn cut(&mut self, from: u32, to: u32, span: Duration) {
        let (now, env) = (self.env.now, &mut self.env);
        env.net.impair(from, to, None, now + span);
        if span <= IDLE {
            return;
        }
        for (node, me) in Vec::from_iter(env.nodes.live()) {
            for (other, member) in env.nodes.others(node) {
                let is_cut = from >> node & 1 == 1 && to >> other & 1 == 1;
                if let Some(session) = env.nodes.session(node, member).filter(|_| is_cut) {
                    env.push(now + IDLE, Event::LinkDown(member, me, session));
                    let later = env.after_us(0..2_000_000) + IDLE;
                    env.push(later, Event::LinkDown(me, member, session));
                }
            }
        }
    }

    /// Ends all faults. Crashed nodes without a scheduled restart stay down.
    fn end_faults(&mut self) {
        self.env.log(|| "all is well".to_owned());
        self.env.trigger = None;
        self.env.net.heal();
        for node in 0..self.env.plan.nodes {
            let Some(instance) = self.env.nodes.get_mut(node) else {
                continue;
            };
            instance.slow = None;
            instance.paused = instance.paused.and(Some(self.env.now));
            let me = instance.me;
            self.driver().resume(node, me);
            if self.env.nodes.all[node].draining {
                self.driver().set_draining(node, false);
            }
        }
    }

    /// Adds a node's counters to the run's totals before the node goes away.
    fn collect_counters(&mut self, node: usize) {
        if let Some(instance) = self.env.nodes.get_mut(node) {
            for summary in instance.summaries(self.env.now) {
                self.env.exercise.takeovers += summary.takeovers_total;
            }
        }
    }

    /// Audits owners, replicas and gauges after the cluster has had time to recover.
    fn audit(&mut self) {
        let env = &mut self.env;
        if self.audit_retries == 0 {
            env.exercise.books += 1;
            self.workload.on_audit(env);
        }
        let mut shards = Vec::new();
        for instance in env.nodes.all.iter_mut().flat_map(|node| &mut node.instance) {
            let summaries = instance.summaries(env.now);
            for (shard, gauges) in instance.shards.iter().zip(summaries) {
                shards.push(ShardAudit {
                    member: instance.me,
                    holdings: shard.holdings().collect(),
                    gauges,
                });
            }
        }
        if !env.nodes.has_majority() {
            return;
        }
        let established = self.workload.established_calls(env).into_iter();
        let ended = env.checker.histories.iter().filter(|(_, one)| one.ended);
        let audit = Audit {
            shards,
            expected: established.filter(|key| !env.is_lost(*key)).collect(),
            ended: ended.map(|(key, _)| *key).collect(),
            copies: env.plan.copies,
            nodes: env
                .nodes
                .live()
                .filter(|(node, _)| !env.plan.is_edge(*node))
                .count(),
        };
        let (unrestored, miscounted) = (audit.check_restored(), audit.check_gauges());
        // A claim or replica set change may be in progress. A real violation persists, so retry.
        if !(unrestored.is_empty() && miscounted.is_empty()) && self.audit_retries < AUDIT_RETRIES {
            self.audit_retries += 1;
            return env.push(env.now + Duration::from_millis(700), Event::Audit);
        }
        for what in unrestored {
            env.report(Invariant::CopiesRestored, what);
        }
        for what in miscounted {
            env.report(Invariant::CountersTrue, what);
        }
    }

    /// Checks that long after all calls have ended, no node keeps a record, transaction, lookup or
    /// deadline.
    fn check_no_residue(&mut self) {
        let env = &mut self.env;
        env.exercise.to_the_last += 1;
        // A caller that got 481 from a partitioned node sends no BYE, so its callee stays in the
        // call.
        if env.plan.b2bua && env.plan.budget == FaultBudget::Split || !env.nodes.has_majority() {
            return;
        }
        for (node, one) in env.nodes.all.iter().enumerate() {
            for (index, shard) in one.instance.iter().flat_map(|one| &one.shards).enumerate() {
                let residue = shard.residue();
                if residue != Residue::default() {
                    for (key, holding) in shard.holdings() {
                        env.log(|| format!("{} keeps {key:?}: {holding:?}", name(node)));
                    }
                    let what = format!("node {node} shard {index} keeps {residue:?}");
                    env.checker.report(env.now, Invariant::NothingLeft, what);
                }
            }
        }
    }
}
