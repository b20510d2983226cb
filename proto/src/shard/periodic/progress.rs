//! The replicated progress of a periodic task, and its merge rule.

use bytes::Bytes;
use callring_base::task::Periodic;
use callring_base::time::millis;
use callring_cluster::named_record::{AgedState, NamedRecordMerge};
use serde::{Deserialize, Serialize};

use crate::shard::common::codec;

/// The latest run of a task. Later layouts may only append fields.
///
/// A merge keeps the greater value, so the field order matters. The higher `number` wins and then
/// the run that has `ended`. The remaining fields only break ties, so that all members keep the
/// same value.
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
        let mut progress: Self = codec::decode_state("periodic task", aged.state);
        progress.since_ms = progress.since_ms.saturating_add(aged.age_ms);
        progress
    }

    pub(super) fn write(&self) -> Bytes {
        codec::encode(self).into()
    }
}

/// The merge rules for the records of periodic tasks.
#[derive(Debug)]
pub(crate) struct ProgressMerge;

impl NamedRecordMerge for ProgressMerge {
    fn join(&self, _kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        Progress::read(left).max(Progress::read(right)).write()
    }

    /// Returns whether merging `contained` into `container` would add nothing.
    fn has_all(&self, _kind: u8, container: AgedState<'_>, contained: AgedState<'_>) -> bool {
        // `since_ms` is ignored, because members never agree on it to the millisecond.
        let timeless = |aged| Progress {
            since_ms: 0,
            ..Progress::read(aged)
        };
        timeless(container) >= timeless(contained)
    }

    /// Returns the state with which a new owner continues. Only its age is applied.
    fn inherit(&self, _kind: u8, state: AgedState<'_>) -> Bytes {
        Progress::read(state).write()
    }

    /// Returns how long the record is kept after a write. Every run rewrites it, so it expires only
    /// if its task has been removed from the configuration.
    fn lasts_ms(&self, _kind: u8, _state: &[u8]) -> u32 {
        millis(Periodic::EVERY_MAX * 2)
    }
}
