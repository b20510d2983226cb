//! Checks the guarantees of `docs/guarantees.md` against what endpoints, bots and CDR sinks
//! observe, on every leg of every call.
//!
//! The [`Observer`] does no IO and knows nothing of ballots or records, so the simulator and the
//! tests with real processes share it. A test records [`Event`]s in the order of their times and
//! then requests a [`Report`]. [`Check`] lists what is checked, and [`Exemption`] what is excused.
//! The cost is linear in the number of events, apart from binary searches.

mod call;
mod checks;
mod event;
mod exemption;
mod faults;
mod leg;
mod observer;
mod report;
#[cfg(test)]
mod tests;

pub use event::{Cdr, Event, Fault, Tap};
pub use exemption::Exemption;
pub use faults::{DETECTION_TIME, MERGE_TIME, RECOVERY_TIME};
pub use observer::{Observer, Settings, by_from_user, by_to_user};
pub use report::{Check, Report, Violation};
