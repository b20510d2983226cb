//! The scenarios, and the entry points that run one seed of them.

use std::collections::BTreeMap;

use callring_proto::base::time::Instant;
use callring_proto::cluster::Sabotage;
use callring_proto::cluster::policy::AckPolicy;

use crate::combined::{self, Selection};
use crate::exercise::Exercise;
use crate::invariants::{Invariant, Violation};
use crate::plan::{Plan, sites};
use crate::virtual_ip::Addressing;
use crate::world::{Outcome, World};
use crate::{bindings, log, offer_answer, remote, trunk};

/// Runs one seed of the default scenario. A thread can run only one seed at a time.
#[must_use]
pub fn run(seed: u64, sabotage: Sabotage, verbose: bool) -> Outcome {
    run_scenario(Scenario::Answered, seed, sabotage, verbose)
}

/// The workload of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scenario {
    /// Calls to the `answer` application.
    #[default]
    Answered,
    /// Calls through `b2bua`, from each caller to its own callee.
    Joined,
    /// A few `b2bua` calls whose UAs renegotiate their media.
    Talks,
    /// No calls: UAs register, change their contacts and unregister.
    Registered,
    /// Calls to a remote application, with DTMF, signals, originated calls and callbacks.
    Remote,
    /// Calls to `answer` under this ack policy, in two sites of which one fails.
    Sites(AckPolicy),
    /// No calls: the cluster registers with a carrier and pings it with OPTIONS.
    Trunk,
    /// The seed picks a workload, a topology, an addressing and faults, unless they are fixed.
    Combined(Selection),
}

/// Runs one seed of a scenario, in which each node has its own address.
#[must_use]
pub fn run_scenario(scenario: Scenario, seed: u64, sabotage: Sabotage, verbose: bool) -> Outcome {
    run_with((scenario, Addressing::PerNode), seed, sabotage, verbose)
}

/// Runs one seed of a scenario, with this addressing. A combined run has its own.
#[must_use]
pub fn run_with(
    setting: (Scenario, Addressing),
    seed: u64,
    sabotage: Sabotage,
    verbose: bool,
) -> Outcome {
    let (scenario, addressing) = setting;
    let mut plan = match scenario {
        Scenario::Combined(fixed) => combined::plan(seed, fixed),
        Scenario::Trunk => trunk::plan(seed),
        Scenario::Talks => offer_answer::plan(seed),
        Scenario::Remote => remote::plan(seed),
        Scenario::Sites(ack) => sites::plan(seed, ack),
        Scenario::Registered => bindings::plan(seed),
        _ => Plan {
            b2bua: scenario == Scenario::Joined,
            ..Plan::draw(seed)
        },
    };

    if plan.combination.is_none() {
        plan.addressing = addressing;
    }
    if verbose {
        log::eprintln_line(&format!("{plan:#?}"));
    }

    let kind = plan.kind;
    let combination = plan.combination;
    let (outcome, errors) = log::guard(verbose, || World::new(plan, sabotage, verbose).run());
    let mut outcome = outcome.unwrap_or_else(|| Outcome {
        seed,
        kind,
        combination,
        exemptions: BTreeMap::new(),
        counts: BTreeMap::new(),
        exercise: Exercise::default(),
        rejected: 0,
        violations: Vec::new(),
        trace: 0,
    });

    outcome
        .violations
        .extend(errors.into_iter().map(|violation| Violation {
            at: Instant::START,
            invariant: Invariant::NoError,
            what: violation,
        }));
    outcome
}
