//! Per-source traffic statistics and call counts of a shard.

use callring_base::quota::{Ban, Net};
use serde::{Deserialize, Serialize};

/// The response to [`ControlRequest::Sources`](super::ControlRequest::Sources).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesSummary {
    /// The sources, heaviest first.
    pub sources: Vec<SourceSummary>,
    /// The bans in force.
    pub bans: Vec<Ban>,
}

/// The traffic of one source at one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSummary {
    /// The source network.
    pub source: Net,
    /// The peer that the source belongs to, if any.
    pub peer: Option<String>,
    /// Its messages in the last full second.
    pub rate: u32,
    /// Its messages that were rejected or dropped in that second.
    pub refused_rate: u32,
    /// Its messages since it entered the table.
    pub messages: u64,
    /// Its messages that were rejected or dropped since it entered the table.
    pub refused: u64,
    /// Its calls that run on this shard.
    pub calls: u32,
}

/// A shard's call counts, as reported to the other shards of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallCounts {
    pub(crate) shard: u16,
    pub(crate) total: u32,
    /// The counts per source hash.
    pub(crate) by_source: Vec<(u64, u32)>,
    /// If true, this is a full report: sources that are not listed have no calls.
    pub(crate) is_full: bool,
}

/// The new calls that a shard has been offered since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewCallCounts {
    /// All of them.
    pub offered: u64,
    /// Those that got a 5xx which did not come from a callee.
    pub failed: u64,
}
