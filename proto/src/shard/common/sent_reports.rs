//! The reports of accepted subscriptions that a shard may have to repeat (NAMES.md N26).

use std::collections::VecDeque;

use bytes::Bytes;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

/// The time after which a shard knows whether a fault may have lost a report.
const CHECK_AFTER: Duration = Duration::from_secs(3);
/// How many reports a shard keeps.
const KEPT_MAX: usize = 50_000;

/// A signal to the record of a subscription.
pub(crate) struct SentReport {
    pub(crate) key: CallId,
    pub(crate) body: Bytes,
    pub(crate) sent_at: Instant,
    /// From then on, it is not repeated.
    pub(crate) until: Instant,
}

/// A shard's recent reports of accepted subscriptions, oldest first. Each endpoint has already
/// received its 2xx, so no retransmitted SUBSCRIBE would repeat a lost report.
#[derive(Default)]
pub(crate) struct SentReports(VecDeque<SentReport>);

impl SentReports {
    /// Keeps a report, unless there are too many.
    pub(crate) fn push(&mut self, report: SentReport) {
        if self.0.len() < KEPT_MAX {
            self.0.push_back(report);
        }
    }

    /// Removes the oldest report, if it is time to check whether it may have been lost.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<SentReport> {
        self.0
            .pop_front_if(|report| report.sent_at + CHECK_AFTER <= now)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|report| report.sent_at + CHECK_AFTER)
    }
}
