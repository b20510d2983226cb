//! The simulator's event loop. A run has these phases: cluster formation, faults, recovery, the
//! audit and, optionally, the check for leaked state.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use callring_observer::{Check, Exemption, RECOVERY_TIME, Report};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::Sabotage;
use callring_proto::shard::ShardTableSizes;

use crate::bindings::Registrations;
use crate::calls::Calls;
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::cluster::faults;
use crate::combined::phones::Phones;
use crate::combined::{Combination, WorkloadKind, observation};
use crate::exercise::Exercise;
use crate::invariants::audit::{Audit, ShardAudit};
use crate::invariants::{Invariant, Violation};
use crate::log;
use crate::media::MediaCalls;
use crate::node::name;
use crate::offer_answer::Negotiations;
use crate::pbx::PbxSite;
use crate::plan::{CALLS_START, Kind, Plan};
use crate::queues::CallCentre;
use crate::redial::Farm;
use crate::remote::Customers;
use crate::trunk::Carrier;

/// The longest that a run continues after its audit.
const RUN_TIMEOUT: Duration = Duration::from_secs(70);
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
    /// Counts of events that only one workload has, by name.
    pub counts: BTreeMap<&'static str, u64>,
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
        let kind = plan.combination.map(|combination| combination.workload);
        let workload: Box<dyn Workload> = match kind {
            Some(kind @ (WorkloadKind::Answer | WorkloadKind::B2bua | WorkloadKind::Registrar)) => {
                Box::new(Phones::new(kind))
            }
            Some(
                kind @ (WorkloadKind::Media
                | WorkloadKind::Streams
                | WorkloadKind::Rooms
                | WorkloadKind::Speech
                | WorkloadKind::Twiml),
            ) => Box::new(MediaCalls::new(kind)),
            Some(WorkloadKind::Redial) => Box::new(Farm::new()),
            Some(WorkloadKind::Pbx) => Box::<PbxSite>::default(),
            Some(WorkloadKind::Queues) => Box::<CallCentre>::default(),
            None if plan.offer_answer.is_some() => Box::<Negotiations>::default(),
            None if plan.trunk => Box::<Carrier>::default(),
            None if plan.customers > 0 => Box::<Customers>::default(),
            None if plan.users > 0 => Box::<Registrations>::default(),
            None => Box::<Calls>::default(),
        };
        Self::with_workload(plan, workload, sabotage, verbose)
    }

    pub(crate) fn with_workload(
        plan: Plan,
        workload: Box<dyn Workload>,
        sabotage: Sabotage,
        verbose: bool,
    ) -> Self {
        let mut env = Env::new(plan, sabotage, verbose);
        // The endpoint checker knows only the dialogs that callring terminates.
        if env
            .plan
            .combination
            .is_some_and(|combination| combination.workload != WorkloadKind::Pbx)
        {
            let mut settings = workload.observer_settings();
            settings.is_one_fault = env.plan.is_one_fault;
            env.observation.begin(settings);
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
            violations.retain(|violation| violation.check == Check::ListDisagrees);
            report.exemptions.clear();
            observation::apply(&mut self.env, report);
        }

        let deadline = plan.audit_time() + self.workload.audit_delay() + RUN_TIMEOUT;
        self.run_until(deadline, |world| {
            world.env.exercise.audits > 0 && world.workload.is_done(&world.env)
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
            faults::collect_counters(&mut self.env, node);
        }

        let mut env = self.env;
        env.exercise.swapped = env.net.swapped;
        env.exercise.told_alone = env.checker.degraded_total;
        Outcome {
            seed: plan.seed,
            kind: plan.kind,
            combination: plan.combination,
            exemptions: env.checker.exemptions,
            counts: env.counts,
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
            match event {
                Event::Audit => self.audit(),
                event => self.driver().dispatch(event),
            }
            for error in log::take_errors() {
                self.env.report(Invariant::NoError, error);
            }
        }
    }

    /// Audits owners, replicas and gauges after the cluster has had time to recover.
    fn audit(&mut self) {
        let env = &mut self.env;
        if self.audit_retries == 0 {
            env.exercise.audits += 1;
            self.workload.on_audit(env);
        }

        let mut shards = Vec::new();
        for instance in env.nodes.all.iter_mut().flat_map(|node| &mut node.instance) {
            let summaries = instance.summaries(env.now);
            for (shard, gauges) in instance.shards.iter().zip(summaries) {
                shards.push(ShardAudit {
                    member: instance.me,
                    holdings: shard.record_statuses().collect(),
                    gauges,
                });
            }
        }

        if !env.nodes.has_majority() {
            return;
        }

        let established = self.workload.established_calls(env).into_iter();
        let ended = env
            .checker
            .histories
            .iter()
            .filter(|(_, history)| history.has_ended_leg());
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
        let unrestored = audit.check_restored();
        let miscounted = audit.check_gauges();

        // A claim or replica set change may be in progress. A real violation persists, so retry.
        if !(unrestored.is_empty() && miscounted.is_empty()) && self.audit_retries < AUDIT_RETRIES {
            self.audit_retries += 1;
            return env.push(env.now + Duration::from_millis(700), Event::Audit);
        }

        for violation in unrestored {
            env.report(Invariant::CopiesRestored, violation);
        }
        for violation in miscounted {
            env.report(Invariant::CountersTrue, violation);
        }
    }

    /// Checks that long after all calls have ended, no node keeps a record, transaction, lookup or
    /// deadline.
    fn check_no_residue(&mut self) {
        let env = &mut self.env;
        env.exercise.to_the_last += 1;
        // A phone whose request has failed under an exemption may have left without a BYE.
        if !env.checker.exemptions.is_empty() || !env.nodes.has_majority() {
            return;
        }

        // Rule 20: a tombstone stays while a former holder of the call may be running.
        let has_absent = env.nodes.all.iter().any(|slot| slot.instance.is_none());
        for (node, slot) in env.nodes.all.iter().enumerate() {
            for (index, shard) in slot
                .instance
                .iter()
                .flat_map(|instance| &instance.shards)
                .enumerate()
            {
                let mut residue = shard.table_sizes();
                if has_absent {
                    let holdings = shard.record_statuses();
                    residue.cluster.records -=
                        holdings.filter(|(_, holding)| holding.ended).count();
                }

                if residue != ShardTableSizes::default() {
                    for (key, holding) in shard.record_statuses() {
                        env.log(|| format!("{} keeps {key:?}: {holding:?}", name(node)));
                    }
                    let violation = format!("node {node} shard {index} keeps {residue:?}");
                    env.checker
                        .report(env.now, Invariant::NothingLeft, violation);
                }
            }
        }
    }
}
