//! The simulator: a whole cluster of node cores in one thread, in virtual time, from one seed.
//!
//! | file | what |
//! |---|---|
//! | `plan`, `trouble` | what a seed means: the cluster, its calls, what goes wrong |
//! | `world` | carries a plan out, event by event |
//! | `node`, `clock` | a node without sockets, and its own time |
//! | `net`, `fabric`, `faults` | networks, what nodes say to each other, what breaks |
//! | `phone`, `hears`, `callers` | phones that call: what they say, what they make of answers |
//! | `callee`, `joined` | phones that are called, in runs where each call has two legs |
//! | `talks` | runs about what two phones say to each other of their media |
//! | `bindings` | runs about phones that register |
//! | `remote` | runs about an application that is asked for each event |
//! | `sites` | runs in which a site is lost |
//! | `outage` | power cuts and store faults, with an event loop of its own |
//! | `swim` | membership of a thousand nodes on a simulated network |
//! | `weigh` | what calls cost a shard |
//! | `model` | what each phone was told |
//! | `judge`, `invariants` | puts what happens before the invariants |
//! | `books`, `inspect` | looks inside nodes when all should be well |
//! | `log` | an ERROR in a node's log fails a run |
//! | `exercise` | what the runs were about, and the least of it |
//! | `mutations` | rules broken on purpose, to see that it is noticed |
//!
//! Every node runs the real [`Shard`](callring_proto::shard::Shard)s and the real membership; every
//! frame and every SIP message is bytes. What is simulated is the world: links, datagrams, clocks,
//! crashes, phones. A seed decides everything, so a failing seed replays exactly.
//!
//! A run first injects faults: crashes (also timed to a frame), restarts, pauses, one-way cuts,
//! isolation, partitions, slow nodes and links, clock drift and drains. It then repairs everything
//! and checks the nodes' final state. The reference model is what the user agents have received. A
//! run also fails if a node logs an ERROR or if too little happened to test anything.

mod bindings;
mod books;
mod callee;
mod callers;
// The hidden modules are for the replay of captures in `cluster-tests`.
#[doc(hidden)]
pub mod clock;
mod exercise;
mod fabric;
mod faults;
mod hears;
mod inspect;
mod invariants;
mod joined;
mod judge;
#[doc(hidden)]
pub mod log;
mod model;
mod mutations;
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod node;
pub mod outage;
mod phone;
mod plan;
mod remote;
mod sites;
pub mod swim;
mod talks;
mod trouble;
pub mod weigh;
mod world;

pub use exercise::Exercise;
pub use invariants::{Invariant, Violation};
pub use mutations::{Caught, regressions, seeds_until};
pub use plan::{Budget, Fault, Kind, Moment, Plan, Trap};
pub use talks::Talking;
pub use world::{Outcome, World};

use std::panic::{AssertUnwindSafe, catch_unwind};

use callring_proto::cluster::Sabotage;
use callring_proto::cluster::policy::AckPolicy;

/// Runs one seed to its end. One at a time per thread.
#[must_use]
pub fn run(seed: u64, sabotage: Sabotage, verbose: bool) -> Outcome {
    run_of(Calls::Answered, seed, sabotage, verbose)
}

/// What the calls of a run are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Calls {
    /// Those of `answer`.
    #[default]
    Answered,
    /// Those of `b2bua`: each phone calls another one.
    Joined,
    /// The same with few pairs of phones, and all that these say to each other of their media.
    Talks,
    /// None: phones register, move, and are gone again.
    Registered,
    /// Those of a remote application: keys, signals, orders, callbacks.
    Remote,
    /// Those of `answer`, in two sites of which one is lost, with this policy.
    Sites(AckPolicy),
}

/// Runs the seed of such calls.
#[must_use]
pub fn run_of(calls: Calls, seed: u64, sabotage: Sabotage, verbose: bool) -> Outcome {
    let plan = match calls {
        Calls::Talks => talks::plan(seed),
        Calls::Remote => remote::plan(seed),
        Calls::Sites(ack) => sites::plan(seed, ack),
        Calls::Registered => bindings::plan(seed),
        _ => Plan {
            joined: calls == Calls::Joined,
            ..Plan::draw(seed)
        },
    };
    run_plan(plan, sabotage, verbose)
}

fn run_plan(plan: Plan, sabotage: Sabotage, verbose: bool) -> Outcome {
    let seed = plan.seed;
    let kind = plan.kind;
    if verbose {
        eprintln_line(&format!("{plan:#?}"));
    }
    let start = callring_proto::base::time::Instant::START;
    let run = || World::new(plan, sabotage, verbose).run();
    let (result, errors) = log::caught(verbose, || catch_unwind(AssertUnwindSafe(run)));
    let mut outcome = result.unwrap_or_else(|panic| Outcome {
        seed,
        kind,
        exercise: Exercise::default(),
        refused: 0,
        violations: vec![Violation {
            at: start,
            invariant: Invariant::NoError,
            what: panicked(&*panic),
        }],
        trace: 0,
    });
    outcome
        .violations
        .extend(errors.into_iter().map(|what| Violation {
            at: start,
            invariant: Invariant::NoError,
            what,
        }));
    outcome
}

/// Describes a caught panic.
#[must_use]
pub fn panicked(panic: &(dyn std::any::Any + Send)) -> String {
    let what = panic.downcast_ref::<String>().map(String::as_str);
    let what = what.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panicked: {}", what.unwrap_or_default())
}

/// The one place of the simulator that prints.
#[expect(
    clippy::print_stderr,
    reason = "the trace of a verbose run is for people"
)]
pub(crate) fn eprintln_line(line: &str) {
    eprintln!("{line}");
}
