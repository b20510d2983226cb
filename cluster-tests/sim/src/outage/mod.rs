//! The workload of power cuts in a cluster whose stores may be stale, unreadable, torn, late or
//! full (PROTOCOL.md rule 31).
//!
//! A run fails if a call with an endpoint, or a registration, is lost although a readable copy
//! existed. With at most one faulty node it also fails if a call without a leg is lost, or if a
//! task or a CDR is repeated. With more faults the nodes may be unable to know that a call ended.

mod callers;
mod plan;

use std::collections::BTreeMap;

use callring_proto::cluster::Sabotage;

use self::callers::Callers;
pub use self::plan::Mutation;
use self::plan::Outage;
use crate::log;
use crate::virtual_ip::Addressing;
use crate::world::World;

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Descriptions of the violations.
    pub violations: Vec<String>,
    /// Event counts by name.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Runs one seed, in which each node has its own address.
#[must_use]
pub fn run(seed: u64, mutation: Option<Mutation>, verbose: bool) -> Outcome {
    run_with(Addressing::PerNode, seed, mutation, verbose)
}

/// Runs one seed with this addressing.
#[must_use]
pub fn run_with(
    addressing: Addressing,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Outcome {
    let (outage, mut plan) = Outage::draw(seed, mutation);
    plan.addressing = addressing;
    if verbose {
        log::eprintln_line(&format!("{outage:#?}\n{plan:#?}"));
    }

    let callers = Box::new(Callers::new(outage));
    let run = || World::with_workload(plan, callers, Sabotage::default(), verbose).run();
    let (run, errors) = log::guard(verbose, run);
    let mut outcome = Outcome::default();
    if let Some(run) = run {
        let violations = run.violations.into_iter();
        let violations =
            violations.map(|violation| format!("{:?}: {}", violation.invariant, violation.what));
        outcome.violations = violations.collect();
        outcome.counts = run.counts;
        let moves = run.exercise.address_moves;
        outcome.counts.insert("moves of the virtual IP", moves);
    }
    outcome.violations.extend(errors);

    outcome
}
