//! Simulates power cuts in a cluster whose stores may be stale, unreadable, torn, late or full
//! (PROTOCOL.md rule 31).
//!
//! The shards, the membership, the store format and the assessment of records are the real code.
//! The thread that writes to a store is replaced by `store`.
//!
//! A run fails if a call with an endpoint, or a registration, is lost although a readable copy
//! existed. With at most one faulty node it also fails if a call without a leg is lost, or if a
//! task or a CDR is repeated. With more faults the nodes may be unable to know that a call ended.

mod callers;
mod cluster;
mod plan;
mod store;

use self::callers::Callers;
pub use self::cluster::Outcome;
use self::cluster::{Cluster, Event};
pub use self::plan::Mutation;
use self::plan::Plan;
use crate::log;
use crate::virtual_ip::Addressing;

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
    let run = || {
        simulate(Cluster::new(
            (Plan::draw(seed), addressing),
            callers::apps(),
            mutation,
            verbose,
        ))
    };
    let (outcome, errors) = log::guard(verbose, run);
    let mut outcome = outcome.unwrap_or_default();
    outcome.violations.extend(errors);
    outcome
}

fn simulate(mut cluster: Cluster) -> Outcome {
    cluster.schedule_plan();
    let mut callers = Callers::new(&mut cluster);
    while !callers.is_finished
        && let Some((at, event)) = cluster.events.pop()
    {
        cluster.now = at;
        match event {
            Event::Caller(index) => callers.on_timer(&mut cluster, index),
            Event::ToCaller(to, from, bytes) => callers.deliver(&mut cluster, to, from, bytes),
            Event::Crash(index) => crash(&mut cluster, &mut callers, index),
            Event::Cut(number) => {
                for index in cluster.begin_cut(number) {
                    crash(&mut cluster, &mut callers, index);
                    cluster.schedule_boot(index, number);
                }
                callers.after_crash(&mut cluster);
            }
            event => cluster.dispatch(event),
        }
    }
    callers.check(&mut cluster);
    cluster.outcome
}

fn crash(cluster: &mut Cluster, callers: &mut Callers, index: usize) {
    if cluster.crash(index) {
        callers.after_crash(cluster);
    }
}
