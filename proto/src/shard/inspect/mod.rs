//! Builds the responses to read-only control requests: statistics, listings and call details.

mod calls;
mod scan;
mod summary;

pub(crate) use self::calls::Inspector;
pub(crate) use self::scan::{ScanResult, Scans};
pub(crate) use self::summary::{Components, summary};
