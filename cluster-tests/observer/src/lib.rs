//! Checks what endpoints, bots and CDR sinks observe: each SIP message against the RFCs, and each
//! call against `docs/guarantees.md`.
//!
//! The [`Observer`] does no IO and knows nothing of ballots or records, so the tests in memory, the
//! simulator and the tests with real processes share it. A test records [`Event`]s in the order of
//! their times and then requests a [`Report`]. [`Check`] lists what is checked, and [`Exemption`]
//! what is excused. The cost is linear in the number of events, apart from binary searches.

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
mod wire;

pub use event::{Cdr, Event, Fault, Tap};
pub use exemption::Exemption;
pub use faults::{DETECTION_TIME, MERGE_TIME, RECOVERY_TIME};
pub use observer::{Observer, Settings, by_from_user, by_to_user};
pub use report::{Check, Report, Violation};
pub use wire::{Listener, Path};
