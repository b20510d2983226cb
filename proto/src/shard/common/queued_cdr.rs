//! A CDR on its way through the gate and the delivery queue.

use callring_base::cdr::{AgedCdr, Cdr, CdrTransfer, RevisedCdr};
use callring_base::time::Instant;

/// A CDR that a sink has not confirmed.
pub(crate) struct QueuedCdr {
    pub(crate) cdr: Cdr,
    pub(crate) transfers: Vec<CdrTransfer>,
    pub(crate) queued_ms: Option<u32>,
    /// When the call started.
    pub(crate) started: Instant,
    /// One bit for each sink that has not confirmed it.
    pub(crate) pending: u8,
    /// See [`RevisedCdr::revision`].
    pub(crate) revision: u32,
}

impl QueuedCdr {
    /// Returns the CDR as a sink gets it, with the call's current age.
    pub(crate) fn aged(&self, now: Instant) -> RevisedCdr {
        let aged = AgedCdr {
            age_ms: u64::try_from(now.since(self.started).as_millis()).unwrap_or(u64::MAX),
            cdr: self.cdr.clone(),
        };
        RevisedCdr {
            revision: self.revision,
            transfers: self.transfers.clone(),
            queued_ms: self.queued_ms,
            aged,
        }
    }

    /// Writes the CDR to the log, which is then the only place that has it.
    pub(crate) fn log(&self, reason: &str, now: Instant) {
        let cdr = serde_json::to_string(&self.aged(now)).expect("a CDR is valid JSON");
        tracing::warn!(target: "callring::cdr", why = reason, %cdr, "a CDR was not delivered");
    }
}
