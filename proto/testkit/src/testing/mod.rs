//! Tests of applications on a cluster in memory. `callring::testing` exports the public items, and
//! has their introduction.
//!
//! [`Cluster`], [`Endpoint`] and [`StartedTask`] are handles on one `Simulation`. That moves
//! messages between the `Nodes`, the `Leg`s and the `Services`, and reports each event to `Steps`,
//! which decides when to kill the owner.

mod cluster;
mod endpoint;
mod every_step;
mod flow;
mod handle;
mod invite;
mod leg;
mod nodes;
mod services;
mod setup;
mod simulation;
mod steps;
mod task;

pub use cluster::Cluster;
pub use endpoint::{Endpoint, Transaction};
pub use every_step::kill_owner_at_every_step;
pub use invite::Invite;
pub use setup::Setup;
pub use task::StartedTask;
