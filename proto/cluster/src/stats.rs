//! Counters and histograms of the cluster layer.

/// Histogram bounds in microseconds, from 50 us to 10 s.
pub const MICROS: &[u64] = &[
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 10_000_000,
];
/// Histogram bounds for numbers of records.
pub const RECORDS: &[u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256];

/// A histogram with fixed bounds.
#[derive(Clone, Debug)]
pub struct Buckets {
    bounds: &'static [u64],
    counts: Vec<u64>,
    sum: u64,
}

impl Buckets {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new(bounds: &'static [u64]) -> Self {
        Self {
            bounds,
            counts: vec![0; bounds.len() + 1],
            sum: 0,
        }
    }

    /// Counts one value.
    pub fn record(&mut self, value: u64) {
        let at = self.bounds.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get_mut(at) {
            *count += 1;
        }
        self.sum = self.sum.saturating_add(value);
    }

    /// Returns the upper bounds.
    #[must_use]
    pub fn bounds(&self) -> &'static [u64] {
        self.bounds
    }

    /// Returns the count of each bucket, not cumulative. A bucket includes its upper bound; the
    /// last has none.
    #[must_use]
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    /// Returns the sum of all values.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum
    }
}

/// The cluster counters of one shard.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Outputs released while no replica was present or, under `ack = site`, none in another site
    /// (rule 25).
    pub degraded: u64,
    /// Outputs, such as SIP messages, that were released, whether or not they had to wait for
    /// replication.
    pub released: u64,
    /// Calls taken over.
    pub takeovers: u64,
    /// Handover requests sent to successors (rule 16).
    pub handover_requests: u64,
    /// Calls given to another member in a planned handover.
    pub handed_over: u64,
    /// Calls claimed because their owner was gone, without a message for them.
    pub adopted: u64,
    /// Missing replicas found by anti-entropy (rule 21).
    pub gaps: u64,
    /// Claims started, which are attempts to become the owner of a call (rule 10).
    pub claimed: u64,
    /// Completed changes of a replica set (rule 17).
    pub repaired: u64,
    /// Claims that another member rejected.
    pub claims_refused: u64,
    /// Messages relayed to another member.
    pub relayed: u64,
    /// Times that this member gave a call up because it learnt of a later owner.
    pub fenced: u64,
    /// Messages dropped because a queue was full or they could not be routed in time.
    pub dropped: u64,
    /// Requests submitted to the member chosen to serve them.
    pub submitted: u64,
    /// Requests resubmitted because that member became silent.
    pub resubmitted: u64,
    /// Calls whose owner died before they had a record, and whose caller got a failure response
    /// from this member.
    pub setups_lost: u64,
    /// Merges that added another member's state to a named record, such as a user's registrations.
    pub names_merged: u64,
    /// How long outputs were held, in microseconds.
    pub gate_hold: Buckets,
    /// Records per batch.
    pub batch_records: Buckets,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            degraded: 0,
            released: 0,
            takeovers: 0,
            handover_requests: 0,
            handed_over: 0,
            adopted: 0,
            gaps: 0,
            claimed: 0,
            repaired: 0,
            claims_refused: 0,
            relayed: 0,
            fenced: 0,
            dropped: 0,
            submitted: 0,
            resubmitted: 0,
            setups_lost: 0,
            names_merged: 0,
            gate_hold: Buckets::new(MICROS),
            batch_records: Buckets::new(RECORDS),
        }
    }
}
