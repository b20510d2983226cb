//! Handover and draining: a live owner asks successors to claim its calls (PROTOCOL.md rule 16).
//!
//! A member becomes the owner only by a *claim*, which the others grant with a *promise*. The owner
//! therefore merely asks one of the call's replicas, the *successor*, to claim, and then promises.
//! If the request is ignored, or declined by a member that cannot read the call (rule 40), the
//! owner keeps the call.

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

use super::MaintenanceHandler;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::effect::Effect;
use crate::owner::OwnedCall;
use crate::view::MemberInfo;
use crate::wire::{ClaimRejection, HandoverRequest, RejectionReason};
use crate::work_queue::Work;

/// The handovers requested per round. With `ROUND_INTERVAL` that is 6,400 a second.
const HANDOVERS_PER_ROUND: usize = 64;
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before the remaining calls are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The progress of a drain.
#[derive(Debug, Default)]
pub(super) struct DrainProgress {
    /// This member's metadata marks it as draining.
    is_draining: bool,
    /// Scans for calls to hand over or, after a cancelled drain, for requests to withdraw.
    cursor: RingCursor,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Starts or stops the drain according to this member's metadata in the view.
    pub(crate) fn note_draining(&mut self, now: Instant) {
        let own = self.cx.topology.own_info();
        let was_draining = self.jobs.draining.is_draining;
        self.jobs.draining.is_draining = own.is_some_and(|info| info.meta.draining);
        if was_draining != self.jobs.draining.is_draining {
            self.jobs.draining.cursor.stop();
            self.jobs.draining.cursor.begin();
            // Run at once. Until the next round, claims for withdrawn requests would still be
            // accepted.
            self.cx.timers.set(now, ClusterTimer::HandOver);
        }
    }

    /// Withdraws the handover requests of a drain that has been cancelled.
    fn cancel_handovers(&mut self, now: Instant) {
        let cursor = &mut self.jobs.draining.cursor;
        cursor.scan_owned(self.records, usize::MAX, |_| true);
        while let Some(key) = cursor.pop() {
            if let Some(owned) = self.records.owned_mut(key) {
                owned.cancel_handover();
            }
        }

        if !cursor.is_over() {
            self.cx
                .timers
                .set_unless_pending(now + STEP_INTERVAL, ClusterTimer::HandOver);
        }
    }

    /// Requests the handover of a bounded number of owned calls.
    pub(crate) fn hand_over_some(&mut self, now: Instant) {
        if !self.jobs.draining.is_draining {
            return self.cancel_handovers(now);
        }

        let is_live = |owned: &OwnedCall<HeldOutput>| !owned.record().has_ended();
        let cursor = &mut self.jobs.draining.cursor;
        cursor.resume();
        cursor.scan_owned(self.records, HANDOVERS_PER_ROUND, is_live);
        let found = cursor.found() > 0;

        for _ in 0..HANDOVERS_PER_ROUND {
            let Some(key) = self.jobs.draining.cursor.pop() else {
                break;
            };
            self.hand_over(key, now);
        }

        let pause = if self.jobs.draining.cursor.is_over() {
            RETRY_DELAY
        } else if found {
            ROUND_INTERVAL
        } else {
            STEP_INTERVAL
        };
        self.cx
            .timers
            .set_unless_pending(now + pause, ClusterTimer::HandOver);
    }

    /// Asks a successor to claim the call, if there is one and the call has nothing in progress.
    fn hand_over(&mut self, key: CallId, now: Instant) {
        let Some(owned) = self.records.owned_mut(key) else {
            return;
        };
        if owned.is_local_only() {
            // Only a call with a record can be claimed. It will have one on the next pass.
            return self.cx.effects.push(Effect::RecordNeeded { key });
        }
        if !owned.is_quiescent() || !owned.poll_handover_ready(now) {
            return;
        }

        owned.invite_successor(self.cx, now);
    }

    /// Handles an owner's handover request. The shard first checks that it can read a call (rule
    /// 40b).
    pub(crate) fn on_handover_request(&mut self, from: MemberId, request: HandoverRequest) {
        if request.ballot.owner != from || !self.may_accept_handover(&request) {
            return;
        }

        if !request.key.is_name() {
            self.cx.effects.push(Effect::HandoverOffered(request));
        } else if !self.cx.is_congested() {
            // Otherwise the owner will request it again.
            self.accept_handover(&request);
        }
    }

    /// Returns whether this member takes calls, and its replica has the owner's current ballot
    /// (epoch and owner).
    fn may_accept_handover(&self, request: &HandoverRequest) -> bool {
        let own = self.cx.topology.own_info();
        let replica = self.records.replica(request.key);
        own.is_some_and(MemberInfo::takes_calls)
            && replica.is_some_and(|replica| replica.record.ballot == request.ballot)
    }

    /// Claims the record of a handover request, if that is still possible.
    pub(crate) fn accept_handover(&mut self, request: &HandoverRequest) {
        if self.may_accept_handover(request) {
            let owner = request.ballot.owner;
            self.cx
                .work
                .claim_without_messages(request.key, Some(owner));
        }
    }

    /// Handles a rejection if it means that its sender cannot read a call that is owned here.
    /// Returns whether it does.
    pub(crate) fn on_declined(&mut self, from: MemberId, rejection: &ClaimRejection) -> bool {
        let key = rejection.key;
        let is_declined = |owned: &&mut OwnedCall<HeldOutput>| {
            rejection.reason == RejectionReason::NoCopy && owned.record().ballot == rejection.ballot
        };
        let Some(owned) = self.records.owned_mut(key).filter(is_declined) else {
            return false;
        };

        owned.on_declined(from);
        self.cx.work.add(Work::Advance(key));
        true
    }
}
