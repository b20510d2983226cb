//! The harness for tests with real node processes: the test cluster, load generators, fault
//! injection, third-party SIP software and capture replay.
//!
//! Unless it returns an `Option`, a `Result` or a `bool`, a function of this crate fails the test
//! by panicking if a wait times out, a program is missing or does not start, or a system call
//! fails.

pub mod binary;
pub mod bulk_caller;
pub mod certificate;
pub mod chaos;
pub mod domain;
pub mod faults;
pub mod kamailio;
pub mod load;
pub mod manual_ua;
pub mod namespace;
pub mod ports;
pub mod prerequisite;
mod program;
pub mod register_load;
pub mod replay;
pub mod sipp;
pub mod test_cluster;
pub mod util;
