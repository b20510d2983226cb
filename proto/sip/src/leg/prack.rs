//! The pending PRACKs for the peer's reliable provisional responses (RFC 3262 4, 5).
//!
//! A PRACK is not built when its response arrives. It needs an [`Egress`] (transport path, Via
//! branch and CSeq bound) from the worker thread that runs the call, and may have to carry the
//! application's SDP answer. The RAck values wait here in order of arrival. They are part of the
//! leg's snapshot, so a cluster member that takes the call over can send them.

use serde::{Deserialize, Serialize};

use super::client_transaction::RequestPurpose;
use super::error::CallError;
use super::uac::{Egress, RequestWriter};
use crate::method::Method;
use callring_base::time::Instant;

/// A PRACK that is to be sent.
#[derive(Clone, Copy, Debug)]
struct OwedPrack {
    rack: Rack,
    /// When to send it. It is delayed until the replicas have acknowledged the block of CSeq
    /// numbers that it would use, so that no later owner of the call reuses its number.
    at: Instant,
}

/// The response that a PRACK acknowledges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rack {
    rseq: u32,
    /// The INVITE's CSeq.
    cseq: u32,
}

/// Pending PRACKs, in their order.
#[derive(Clone, Debug, Default)]
pub(super) struct Pracks {
    queue: Vec<OwedPrack>,
}

impl Pracks {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Schedules a PRACK for the response `rseq` to the INVITE `cseq`.
    pub(super) fn schedule(&mut self, rseq: u32, cseq: u32, at: Instant) {
        let rack = Rack { rseq, cseq };
        self.queue.push(OwedPrack { rack, at });
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.queue.first().is_some_and(|owed| owed.at <= now)
    }

    /// Postpones all PRACKs until at least `at`.
    pub(super) fn delay(&mut self, at: Instant) {
        for owed in &mut self.queue {
            owed.at = owed.at.max(at);
        }
    }

    /// Queues the first PRACK, with the answer if its response carried an offer.
    pub(super) fn send(
        &mut self,
        mut writer: RequestWriter<'_>,
        egress: Egress,
    ) -> Result<(), CallError> {
        if self.queue.is_empty() {
            return Ok(());
        }

        let Rack { rseq, cseq } = self.queue.remove(0).rack;
        let fields = [("RAck".to_owned(), format!("{rseq} {cseq} INVITE"))];

        let session = &mut writer.dialog.session;
        let answer = writer.sdp_answer.take(cseq, writer.negotiation, session);
        let body = answer.as_ref().map(|sdp| ("application/sdp", sdp.as_ref()));

        writer.write(Method::Prack, RequestPurpose::Prack, &fields, body, egress)?;
        Ok(())
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.queue.iter().map(|owed| owed.at).min()
    }

    pub(super) fn snapshot(&self) -> Vec<Rack> {
        self.queue.iter().map(|owed| owed.rack).collect()
    }

    pub(super) fn restore(racks: &[Rack], at: Instant) -> Self {
        Self {
            queue: racks.iter().map(|&rack| OwedPrack { rack, at }).collect(),
        }
    }
}
