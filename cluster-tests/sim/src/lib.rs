//! A deterministic simulator that runs a whole cluster in one thread, in virtual time, from one
//! seed.
//!
//! Every node runs the real [`Shard`](callring_proto::shard::Shard)s and the real membership, and
//! all frames and SIP messages are serialised. Links, datagrams, clocks, crashes and user agents
//! are simulated. The seed decides everything, so a failing seed replays exactly.
//!
//! A run first injects faults: crashes (also timed to a frame), restarts, pauses, one-way cuts,
//! isolation, partitions, slow nodes and links, clock drift and drains. It then repairs everything
//! and checks the nodes' final state. The reference model is what the user agents have received. A
//! run also fails if a node logs an ERROR or if too little happened to test anything.

mod anycast;
mod apps;
mod bindings;
mod calls;
pub mod cli;
mod clock;
mod cluster;
pub mod combined;
mod exercise;
mod invariants;
pub mod log;
mod media;
mod mutations;
mod net;
mod node;
mod offer_answer;
pub mod outage;
mod pbx;
mod plan;
mod queue;
mod queues;
mod random;
mod redial;
mod remote;
mod scenario;
pub mod scripted;
pub mod swim;
mod trunk;
mod ua;
mod virtual_ip;
pub mod weigh;
mod world;

pub use exercise::Exercise;
pub use invariants::{Invariant, Violation};
pub use log::describe_panic;
pub use mutations::{regressions, test_mutation};
pub use plan::{
    CrashTrigger, Fault, FaultBudget, Kind, OfferAnswerPlan, Plan, StoreFault, StorePlan,
    TriggerFrame,
};
pub use scenario::{Scenario, run, run_scenario, run_with};
pub use virtual_ip::Addressing;
pub use world::{Outcome, World};
