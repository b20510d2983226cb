//! Gives up an INVITE that this member has held while it could not reach the others (SIP.md S3.8).
//!
//! A caller without a response retransmits or fails over, and another member may have served it.
//! Serving the held copy as well would ring the callee twice. A copy that arrives later shows that
//! the caller is still waiting, and starts a new call.
//!
//! Here a call is *held* while the *arbiters*, which ensure that only one member serves an INVITE,
//! have neither granted nor rejected this member's *reservation* of it. After T1 the caller has
//! retransmitted, and after `HOLD_MAX` it may have failed over. This member gives the INVITE up in
//! five cases:
//!
//! 1. It has held the INVITE for `HOLD_MAX`, and may have been cut off meanwhile
//!    (`is_held_too_long`).
//! 2. It has held the INVITE for T1, and would now grant it alone or without the majority, although
//!    an arbiter that it has skipped may be running (`may_be_served_elsewhere`).
//!    `await_retransmission` has the exceptions, in which it keeps the call for longer.
//! 3. It reads the INVITE within T1 after a stall of `HOLD_MAX` or more, so the INVITE may have
//!    waited in a buffer throughout (`give_up_backlog`).
//! 4. It has forwarded the INVITE, received from no other member T1 or more later, and is now in a
//!    minority (`may_be_served_across_partition`).
//! 5. It relayed the INVITE to a call at least `HOLD_MAX` ago, and is now in a minority that does
//!    not find that call (`is_relayed_too_long_ago`).
//!
//! The table in `context/mod.rs` defines the predicates about members and the majority.

use std::collections::BTreeSet;

use bytes::Bytes;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::{T1, T1_X64};
use callring_base::time::{Duration, Instant};

use super::SetupHandler;
use super::pending::OwnReservation;
use super::resubmission::KeptRequest;
use crate::context::stall::GracePeriod;
use crate::effect::Effect;
use crate::message_queue::RoutedMessage;
use crate::sabotage::Break;
use crate::wire::{InviteOutcome, ReservationResult};
use crate::work_queue::Work;

/// How long a new INVITE is held during a stall or isolation. By then a caller may have failed over
/// with another branch (RFC 3263 4.3), and that call may even have ended.
const HOLD_MAX: Duration = Duration::from_secs(4);

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Returns whether a test has disabled the rule that this module implements. This is fault
    /// injection, and is always false in a release.
    fn is_rule_broken(&self) -> bool {
        self.cx.breaks(Break::HeldInviteServed)
    }

    /// Returns whether a new INVITE has been held for so long that no verdict can justify it.
    pub(super) fn is_held_too_long(&self, key: CallId, now: Instant) -> bool {
        let Some(own) = self.setup.own.get(&key) else {
            return false;
        };

        let has_others = own.arbiters.iter().any(|arbiter| *arbiter != self.cx.me());
        let is_held = has_others && own.may_have_been_cut_off && !own.was_granted;
        is_held && now.since(own.open_since) >= HOLD_MAX && !self.is_rule_broken()
    }

    /// Returns whether a call must wait for a verdict after a partition, however long it has been
    /// held (SIP.md S3.9).
    ///
    /// That applies to a *tentative* call, whose first record is overdue, because another call may
    /// have replaced it on the other side. Giving it up would then send the caller the *fallback
    /// response*, the failure response that the owner has put in its reservation.
    pub(super) fn needs_verdict_after_partition(&self, key: CallId, own: &OwnReservation) -> bool {
        let cx = &*self.cx;

        // Unlike `ClusterContext::is_in_minority`, these tests also cover one of two members.
        let was_cut_off = cx.initiative.lacks_strict_majority()
            || cx.initiative.has_regained_since(own.open_since);
        let is_healed = cx
            .topology
            .live_others()
            .any(|other| cx.is_present(other, key));
        own.is_tentative && was_cut_off && is_healed
    }

    /// Gives up the new INVITEs that may have waited in buffers throughout a long stall.
    pub(crate) fn give_up_backlog(&mut self, grace: &GracePeriod, now: Instant) {
        if !grace.follows_stall_of(HOLD_MAX) {
            return;
        }
        self.setup.resumed_at = Some(now);

        // These INVITEs were read before the stall was detected.
        let is_new = |key: &CallId| self.setup.own.get(key).is_some_and(|own| !own.was_granted);
        let backlog: Vec<CallId> = self
            .setup
            .undecided
            .iter()
            .copied()
            .filter(is_new)
            .collect();
        for key in backlog {
            self.give_up(key, now);
        }
    }

    /// Returns whether this member has skipped arbiters that may be serving the INVITE on the other
    /// side of a partition.
    fn has_skipped_other_side(&self, key: CallId) -> bool {
        let Some(own) = self.setup.own.get(&key) else {
            return false;
        };

        let cx = &*self.cx;
        let others = || {
            own.arbiters
                .iter()
                .copied()
                .filter(|arbiter| *arbiter != cx.me())
        };

        // An arbiter that has restarted, has left or has a closed port is not taken to be across a
        // partition, so it does not count as skipped.
        let is_skipped =
            |arbiter: MemberId| !cx.may_reply(arbiter, key) && cx.may_be_partitioned(arbiter);
        // An arbiter that has abstained gives no verdict, so it is treated as if it were absent.
        let is_alone = !others()
            .any(|arbiter| cx.is_present(arbiter, key) && !own.abstained.contains(&arbiter));

        // In the grace period after a stall or isolation of this member, the others count towards
        // the majority only once they have responded. Lacking the majority is therefore no evidence
        // of a partition yet.
        let in_minority = !cx.detector.is_in_grace_period() && !cx.holds_majority(key);

        others().any(is_skipped) && (is_alone || in_minority) && !self.is_rule_broken()
    }

    /// Returns whether a grant is unsafe, because the caller has had time to retransmit to the
    /// other side of a partition.
    pub(super) fn may_be_served_elsewhere(&self, key: CallId, now: Instant) -> bool {
        let own = self.setup.own.get(&key);
        own.is_some_and(|own| now.since(own.open_since) >= T1) && self.has_skipped_other_side(key)
    }

    /// Returns whether a grant must wait for a link that flaps. This copy of the INVITE may be a
    /// retransmission, whose original the other side is serving.
    pub(super) fn must_await_link(&mut self, key: CallId, now: Instant) -> bool {
        let own = self.setup.own.get(&key);
        let is_short_of_arbiters =
            own.is_some_and(|own| !own.abstained.is_empty()) || !self.cx.holds_majority(key);
        is_short_of_arbiters
            && self.has_skipped_other_side(key)
            && self.cx.awaits_flapping_link(now)
    }

    /// Returns whether this member was isolated T1 or more after it forwarded a request, and is now
    /// in a minority. The member that the request was meant for may be serving it on the other side
    /// of the partition, so it must not be submitted again.
    pub(super) fn may_be_served_across_partition(&self, kept: &KeptRequest) -> bool {
        let was_held = self.setup.isolated_at >= Some(kept.since + T1) && !self.is_rule_broken();
        was_held && self.cx.may_be_partitioned(kept.to.member) && self.cx.is_in_minority()
    }

    /// Returns whether a relayed request, whose call was not found, is too old to start another.
    /// The other side of a partition may have that call, and may have responded long ago.
    pub(super) fn is_relayed_too_long_ago(&self, routed: &RoutedMessage, now: Instant) -> bool {
        let is_old = !routed.not_found_is_final && now.since(routed.since) >= HOLD_MAX;
        is_old && self.cx.is_in_minority() && !self.is_rule_broken()
    }

    /// Arbitrates ringing calls again once the majority is back, because the other side may have
    /// ended or replaced them. After 64*T1 the other side no longer remembers that, so calls that
    /// have been cut off for so long are ended.
    pub(super) fn reopen_after_partition(
        &mut self,
        is_local_only: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        if self.cx.initiative.lacks_strict_majority() {
            self.setup.minority_since.get_or_insert(now);
            return;
        }

        let Some(since) = self.setup.minority_since.take() else {
            return;
        };
        if now.since(since) < T1 || self.is_rule_broken() {
            return;
        }

        let is_forgotten_by_arbiters = |own: &OwnReservation| {
            own.open_since <= since
                && now.since(since) >= T1_X64
                && own
                    .arbiters
                    .iter()
                    .any(|arbiter| *arbiter != self.cx.me() && self.cx.may_be_partitioned(*arbiter))
        };
        let forgotten: BTreeSet<CallId> = self
            .setup
            .own
            .iter()
            .filter(|(_, own)| is_forgotten_by_arbiters(own))
            .map(|(key, _)| *key)
            .collect();

        for key in self.setup.reopen(is_local_only, now) {
            self.cx.effects.push(Effect::ReservationReopened { key });
            if forgotten.contains(&key) {
                self.conclude(key, ReservationResult::Ended, now);
            }
        }
    }

    /// Ends a ringing call without a record whose caller has acknowledged a failure response. In a
    /// partition, that was the fallback response of an arbiter on the other side (SIP.md S3.3).
    pub(crate) fn on_failure_acknowledged(&mut self, key: CallId, now: Instant) {
        let is_ringing = self
            .setup
            .own
            .get(&key)
            .is_some_and(OwnReservation::is_ringing);
        if self.cx.initiative.lacks_strict_majority() && is_ringing {
            self.setup
                .table
                .set_outcome(key, InviteOutcome::Refused, now);
            self.cx.effects.push(Effect::ReservationReopened { key });
            self.conclude(key, ReservationResult::Ended, now);
        }
    }

    /// Arbitrates a call again whose first record is overdue (SIP.md S3.9). Its INVITE counts as
    /// held from `since`.
    pub(crate) fn arbitrate_again(&mut self, key: CallId, since: Instant, now: Instant) {
        let own = self.setup.own.get_mut(&key);
        let Some(own) = own.filter(|own| own.awaits_final_response()) else {
            // The call has no other arbiter, or its caller has a final response.
            return self.cx.work.add(Work::ResumeFirstCommit(key));
        };

        own.reopen(since);
        own.was_granted = false;
        own.is_tentative = true;
        self.setup.undecided.insert(key);
        self.cx.effects.push(Effect::ReservationReopened { key });
        self.advance_reservation(key, now);
        self.start_ticking(now);
    }

    /// Stops waiting for a verdict on a call that another member has taken over. The reservation
    /// stands, and only that member may respond to the caller.
    pub(crate) fn stop_arbitration(&mut self, key: CallId) {
        if self.setup.undecided.remove(&key) {
            self.setup.own.remove(&key);
        }
    }

    /// Handles a reservation whose grant would be unsafe, normally by giving it up, so that the
    /// caller's next retransmission starts a new call.
    ///
    /// A tentative call is kept for that retransmission instead, for up to `HOLD_MAX`. The other
    /// side may have taken its record over, and the two sides can be reconciled only if their calls
    /// have the same key.
    pub(super) fn await_retransmission(&mut self, key: CallId, now: Instant) {
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };
        let held_for = now.since(own.open_since);
        if own.is_tentative && held_for < HOLD_MAX {
            return self.ask_all_again(key, now);
        }

        // This concerns a call that was ringing, among three or more members, where the others can
        // be a majority without this one. If they have started the call again, its caller must get
        // no fallback response from here. If they have not, their arbiters send one (SIP.md S3.3).
        //
        // This member therefore responds itself only if endpoints still reach it, and it has not
        // made them move by ceasing to serve SIP. Otherwise it keeps asking for 64*T1, and then
        // ends the call without a response. One of two members gives the call up at once, because
        // the other is not more than half.
        let is_left_to_arbiters = own.was_granted
            && self.cx.majority.total() > 2
            && (!self.cx.is_connected(key, now) || self.cx.readiness.may_have_lost_endpoints());
        if !is_left_to_arbiters {
            self.give_up(key, now);
        } else if held_for < T1_X64 {
            self.ask_all_again(key, now);
        } else {
            self.conclude(key, ReservationResult::Ended, now);
        }
    }

    /// Counts the INVITE of a call with an overdue first record as newly arrived.
    pub(crate) fn on_invite_retransmitted(&mut self, key: CallId, now: Instant) {
        if let Some(own) = self.setup.own.get_mut(&key)
            && own.is_tentative
            && now.since(own.open_since) < HOLD_MAX
        {
            own.open_since = now;
        }
    }

    /// Withdraws an undecided reservation from the arbiters, and then ends its call with
    /// `end_held_call`.
    pub(super) fn give_up(&mut self, key: CallId, now: Instant) {
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };

        let fallback_response = own.reservation.fallback_response.clone();
        if own.was_granted {
            // The caller gets the fallback response, so a late copy must not start another call.
            self.setup
                .table
                .set_outcome(key, InviteOutcome::Refused, now);
        }
        self.report_outcome(key, InviteOutcome::Over, now);
        self.end_held_call(key, fallback_response);
    }

    /// Makes the shard drop a call, and respond if its caller does not retransmit.
    pub(super) fn end_held_call(&mut self, key: CallId, fallback_response: Bytes) {
        tracing::debug!(
            ?key,
            "giving up an INVITE that another member may have served"
        );
        self.cx.stats.dropped += 1;
        self.cx.effects.push(Effect::FallbackResponse {
            key,
            response: fallback_response,
        });
        self.cx.effects.push(Effect::ReservationDecided {
            key,
            result: ReservationResult::Ended,
        });
    }
}
