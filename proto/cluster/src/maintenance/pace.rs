//! Adapts the rate of repair and replica rebalancing to the queueing delay of the links.
//!
//! Their records share the replication streams with those that outputs wait for. A sudden queue
//! also makes every ack too old to count, because an ack must be recent (PROTOCOL.md rule 6), so
//! that no call commits until it has drained.
//!
//! The size of a round is therefore controlled like a congestion window: it grows by an eighth
//! after each full round, and is halved while any reply is later than the link's latency explains.

use crate::context::ClusterContext;
use callring_base::time::{Duration, Instant};

/// The calls in the first round of a job.
const FIRST_ROUND: usize = 16;
const SMALLEST_ROUND: usize = 2;
/// The queueing delay above which rounds shrink. An ack is valid for at least 25 ms by default.
const TARGET_DELAY: Duration = Duration::from_millis(8);
/// Links may be slow for other reasons, so the size of a round is at least the number of records
/// divided by this.
const ROUNDS_MAX: usize = 1_000;

/// The number of calls whose replica set a job may change per round.
#[derive(Debug)]
pub(super) struct Pace {
    round_size: usize,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            round_size: FIRST_ROUND,
        }
    }
}

impl Pace {
    /// Returns the size of the next round, for a shard with this many `records`.
    pub(super) fn begin_round<HeldOutput>(
        &mut self,
        cx: &ClusterContext<HeldOutput>,
        records: usize,
        now: Instant,
    ) -> usize {
        let is_queueing = cx.streams.linked().any(|(shard, _)| {
            let limit = cx.streams.clocks.latency(shard) * 2 + TARGET_DELAY;
            !cx.detector.is_silent(shard) && cx.detector.is_overdue(shard, limit, now)
        });
        if is_queueing {
            self.round_size /= 2;
        }

        self.round_size = self
            .round_size
            .max(SMALLEST_ROUND)
            .max(records / ROUNDS_MAX);
        self.round_size
    }

    /// Enlarges the next round if this one was full.
    pub(super) fn end_round(&mut self, changed: usize) {
        if changed >= self.round_size {
            self.round_size += self.round_size.div_ceil(8);
        }
    }
}
