//! Fault schedules against real nodes, judged by [`callring_observer`].
//!
//! A [`Run`] is a cluster on a [`Switch`](crate::test_cluster::Switch), with B2BUA calls,
//! registrations and CDR files. [`random`] draws a schedule from a seed, and [`scripted`] has one
//! for each known hard case.

mod call;
mod cdr_files;
mod phones;
pub mod random;
mod run;
pub mod scripted;
mod tap;
mod virtual_ip;

pub use call::CallPlan;
pub use run::{Outcome, Routing, Run};
