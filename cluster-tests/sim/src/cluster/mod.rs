//! The simulated cluster: its nodes and their stores, the environment that they share with a
//! workload, and the driver that passes inputs and outputs between them.

pub(crate) mod driver;
pub(crate) mod env;
pub(crate) mod faults;
pub(crate) mod nodes;
mod recovery;
pub(crate) mod setup;
pub(crate) mod store;
pub(crate) mod workload;
