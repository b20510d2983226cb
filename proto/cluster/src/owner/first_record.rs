//! Guards the first record of a new call (SIP.md S3.9).
//!
//! The member that serves an initial INVITE reserves its transaction with the arbiters. Their
//! *verdict* ensures that only one call answers it.
//!
//! Until another member has the call's first record, the others can start the call again or respond
//! to its caller, and nothing would stop this owner. The call is *tentative* until that record is
//! committed. If the commit comes so late that the others may have found this member silent, it
//! needs a new verdict. All outputs are held meanwhile, so a call that loses has had no effect.
//!
//! The table in `context/mod.rs` defines `may_act`.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::limits::T1;
use callring_base::time::{Duration, Instant};

use super::OwnedCall;
use crate::context::ClusterContext;
use crate::sabotage::Break;
use crate::work_queue::Work;

/// Whether the first record of a call is committed. Until it is, the call is *tentative*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstRecord {
    /// It is committed, or the call needs no guard.
    Confirmed,
    /// The record is not committed yet. `OwnedCall::released_at` is when it was written.
    Written,
    /// The arbiters are being asked again.
    InDoubt,
    /// The arbiters have granted the reservation again. `OwnedCall::released_at` is when they did.
    Granted,
}

impl<HeldOutput> OwnedCall<HeldOutput> {
    /// Returns whether the call has a first record, and no output has depended on it yet.
    pub(crate) fn is_tentative(&self) -> bool {
        self.first_record != FirstRecord::Confirmed
    }

    /// Returns whether the others may have found this member silent while the call was tentative.
    pub(crate) fn is_first_record_overdue(
        &self,
        cx: &ClusterContext<HeldOutput>,
        now: Instant,
    ) -> bool {
        let waited = now.since(self.released_at);
        match self.first_record {
            FirstRecord::Confirmed => false,
            FirstRecord::Written => {
                waited >= cx.policy.silence
                    && waited >= self.replica_silence_timeout(cx).min(T1 / 2)
            }
            FirstRecord::InDoubt => true,
            // Under overload, every round trip may take longer than `silence`.
            FirstRecord::Granted => waited >= T1,
        }
    }

    /// Returns the least time after which all replicas can find this member silent.
    fn replica_silence_timeout(&self, cx: &ClusterContext<HeldOutput>) -> Duration {
        self.record
            .listed()
            .map(|member| cx.topology.shard_of(member, self.record.key))
            .map(|shard| cx.detector.least_silence(shard))
            .max()
            .unwrap_or_default()
    }

    /// Ends the tentative state so that the call may commit, and returns whether it did. Otherwise
    /// schedules a retry or requests a new verdict. `is_alone` means that no replica is present.
    pub(super) fn try_confirm_first_record(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        is_alone: bool,
        now: Instant,
    ) -> bool {
        let key = self.record.key;
        let holds_only_outputs_of_inputs = !self.gate.is_empty() && !self.gate.has_by_timer();
        if is_alone && !holds_only_outputs_of_inputs && !cx.may_act(key, now) {
            // No replica is present, and the newest held output, if any, comes from a timer and
            // must wait until this member may act on its own. The commit is postponed, so that the
            // call can still be given up.
            cx.recheck_call_later(key, now);
            return false;
        }

        if !self.is_first_record_overdue(cx, now) || cx.breaks(Break::HeldInviteServed) {
            self.first_record = FirstRecord::Confirmed;
        } else if self.first_record != FirstRecord::InDoubt {
            self.first_record = FirstRecord::InDoubt;
            cx.work.add(Work::ArbitrateAgain(key, self.released_at));
        }

        !self.is_tentative()
    }

    /// Continues a call whose reservation has been granted again.
    pub(crate) fn on_granted(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        if self.first_record == FirstRecord::InDoubt {
            self.first_record = FirstRecord::Granted;
            self.released_at = now;
            self.advance(cx, now);
        }
    }
}
