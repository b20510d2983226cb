//! The replicated progress of a periodic task, and its merge rule.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use callring_base::task::Periodic;
use callring_base::time::millis;
use callring_cluster::named_record::{AgedState, NamedRecordMerge};

/// The latest run of a task. A merge keeps the greater value, so the field order matters. Later
/// layouts may only append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The run's number, or 0 before the first run.
    pub(super) number: u32,
    /// Whether the run's outcome is known.
    pub(super) ended: bool,
    /// A random number that is drawn at the first run. It distinguishes the runs from those of an
    /// earlier record, whose numbers also began at 1.
    pub(super) series: u32,
    /// The error of the latest finished run, if it failed.
    pub(super) error: Option<String>,
    /// Milliseconds since the run started.
    pub(super) since_ms: u32,
}

impl Progress {
    pub(super) fn read(aged: AgedState<'_>) -> Self {
        let mut progress: Self = postcard::from_bytes(aged.state).unwrap_or_default();
        progress.since_ms = progress.since_ms.saturating_add(aged.age_ms);
        progress
    }

    pub(super) fn write(&self) -> Bytes {
        postcard::to_stdvec(self).unwrap_or_default().into()
    }
}

/// The merge rules for the records of periodic tasks.
#[derive(Debug)]
pub(crate) struct ProgressMerge;

impl NamedRecordMerge for ProgressMerge {
    fn join(&self, _: u8, one: AgedState<'_>, other: AgedState<'_>) -> Bytes {
        Progress::read(one).max(Progress::read(other)).write()
    }

    fn has_all(&self, _: u8, one: AgedState<'_>, other: AgedState<'_>) -> bool {
        // Ignore the time, on which members never agree to the millisecond.
        let timeless = |aged| Progress {
            since_ms: 0,
            ..Progress::read(aged)
        };
        timeless(one) >= timeless(other)
    }

    fn inherit(&self, _: u8, state: AgedState<'_>) -> Bytes {
        Progress::read(state).write()
    }

    /// Every run rewrites the record, so only that of a removed task expires.
    fn lasts_ms(&self, _: u8, _: &[u8]) -> u32 {
        millis(Periodic::EVERY_MAX * 2)
    }
}
