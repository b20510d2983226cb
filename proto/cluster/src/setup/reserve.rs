//! The owner's side of a reservation, which keeps a retransmission of an initial INVITE to another
//! member from starting a second call (SIP.md S3).
//!
//! The owner sends the reservation to all arbiters. It asks the first responsive one in ring order
//! for a *verdict*, and the others reply only to object. If the owner is itself the first, it asks
//! the second too, so that another member holds the reservation before the caller sees a To tag.
//!
//!
//! A member that has just stalled or been cut off may have missed reservations. During the *grace
//! period* that follows, it *abstains* as an arbiter: it may object, but leaves a grant to the next
//! one (PROTOCOL.md rule 27).
//!
//! The table in `context/mod.rs` defines `may_reply`, `is_reachable` and `is_unreachable`.

use bytes::Bytes;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::T1;
use callring_base::time::{Duration, Instant};

use super::pending::{Arbiters, Dispute, OwnReservation, VerdictRequest};
use super::{AUTHENTICATED, ExpectedReply, SetupHandler};
use crate::context::is_within;
use crate::effect::Effect;
use crate::wire::{Abstention, InviteOutcome, Reservation, ReservationResult, Verdict, Verdicts};
use crate::work_queue::Work;

/// The retransmission interval of an unanswered reservation.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before a reservation is arbitrated again. It applies to an apparent merged request,
/// because the rejection of the earlier attempt may be in flight. It also applies if all arbiters
/// abstained, after a stall, while a rejected call has yet to be withdrawn, and while a link flaps.
const RETRY_DELAY: Duration = Duration::from_millis(60);

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Reserves the INVITE transaction of a new local call.
    pub(crate) fn reserve(&mut self, reservation: Reservation, now: Instant) {
        let key = reservation.key;

        // If this member has just stalled, the others may have used arbiters further along the ring
        // meanwhile. It then takes twice as many (rule 27).
        let must_abstain = self.cx.detector.must_abstain(now);
        let count = self.cx.policy.copies * if must_abstain { 2 } else { 1 };
        let arbiters = self.cx.view().holders(key.position, count);
        let has_others = arbiters.iter().any(|arbiter| *arbiter != self.cx.me());
        // S3.8: this INVITE may have waited in a buffer throughout a long stall.
        if has_others && is_within(self.setup.resumed_at, T1, now) {
            return self.end_held_call(key, reservation.fallback_response);
        }

        let mut own = OwnReservation::new(reservation, arbiters, now);
        own.may_have_been_cut_off = self.cx.detector.is_in_grace_period();
        let reservation = own.reservation.clone();
        let is_arbiter = own.arbiters.contains(&self.cx.me());
        self.setup.own.insert(key, own);
        self.setup.undecided.insert(key);

        // This member may have forwarded an earlier copy of the INVITE, and kept it for
        // resubmission. The local call replaces that copy, and its final response would not remove
        // it.
        self.setup.kept.remove(reservation.transaction);

        // A late copy of an answered INVITE must not start another call. The local table is checked
        // for that, because the first arbiter may have joined since.
        let existing = self.setup.table.get(reservation.transaction);
        let is_answered_and_over = existing.is_some_and(|existing| {
            existing.terminated && existing.outcome == Some(InviteOutcome::Answered)
        });
        if is_answered_and_over {
            return self.conclude(key, ReservationResult::Ended, now);
        }

        self.advance_reservation(key, now);
        if !is_arbiter {
            // This member is no arbiter. The entry only lets it find the call locally.
            self.arbitrate(self.cx.me(), reservation, now);
        }
        self.notify_arbiters(key, None, now);
        self.start_ticking(now);
    }

    /// Sends the reservation to `to`, or to all arbiters, except the one that was asked for a
    /// verdict. They reply only to object.
    pub(super) fn notify_arbiters(&mut self, key: CallId, to: Option<&Arbiters>, now: Instant) {
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };

        let asked = own.asked.map(|request| request.arbiter);
        let reservation = own.reservation.clone();
        let is_granted = own.is_granted;
        for member in to.unwrap_or(&own.arbiters).clone() {
            if member == self.cx.me() {
                // If it is decided, the local table has it already.
                if !is_granted {
                    self.arbitrate(self.cx.me(), reservation.clone(), now);
                }
            } else if Some(member) != asked && self.cx.is_reachable(member, key) {
                self.queue_reservation(member, ExpectedReply::ObjectionOnly, reservation.clone());
            }
        }
    }

    pub(super) fn queue_reservation(
        &mut self,
        member: MemberId,
        expected: ExpectedReply,
        reservation: Reservation,
    ) {
        let shard = self.cx.topology.shard_of(member, reservation.key);
        self.setup
            .outgoing
            .entry((shard, expected))
            .or_default()
            .push(reservation);
    }

    /// Advances an undecided reservation. The first arbiter that may reply and has not abstained
    /// decides.
    pub(crate) fn advance_reservation(&mut self, key: CallId, now: Instant) {
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };
        if own.is_granted || now < own.not_before {
            return;
        }

        if self.is_held_too_long(key, now) && !self.needs_verdict_after_partition(key, own) {
            return self.give_up(key, now);
        }

        self.replace_absent_arbiters(key, now);
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };
        let asked = own.asked;
        let reservation = own.reservation.clone();

        // After a local stall, an arbiter may be running although its link is not back yet.
        // Skipping it could grant the INVITE twice, so `may_reply` keeps it (rule 26).
        let mut arbiters: Arbiters = own
            .arbiters
            .iter()
            .copied()
            .filter(|arbiter| !own.abstained.contains(arbiter))
            .filter(|arbiter| *arbiter == self.cx.me() || self.cx.may_reply(*arbiter, key))
            .collect();

        if self.cx.detector.must_abstain(now) {
            // The local table may lack reservations that were made during the stall. It can
            // therefore reject this member's own call, but not grant it (rule 27).
            if arbiters.first() == Some(&self.cx.me())
                && let Some(objection) = self.objection(&reservation)
            {
                return self.conclude(key, objection, now);
            }
            arbiters.retain(|arbiter| *arbiter != self.cx.me());
        }

        let Some((first, others)) = arbiters.split_first() else {
            return self.on_no_arbiter(key, now);
        };
        if *first != self.cx.me() {
            return self.request_verdict(*first, key, asked, now);
        }

        let result = self.arbitrate(self.cx.me(), reservation, now);
        match others.first() {
            // Before the caller sees a To tag, another member must hold the reservation.
            Some(second) if result == ReservationResult::Granted => {
                if let Some(own) = self.setup.own.get_mut(&key) {
                    own.granted_locally = true;
                }
                self.request_verdict(*second, key, asked, now);
            }
            _ => self.conclude(key, result, now),
        }
    }

    /// Arbitrates an undecided reservation again after [`RETRY_DELAY`].
    fn retry_later(&mut self, key: CallId, now: Instant) {
        if let Some(own) = self.setup.own.get_mut(&key) {
            own.asked = None;
            own.not_before = now + RETRY_DELAY;
            self.tick_by(now + RETRY_DELAY);
        }
    }

    /// Arbitrates a reservation again later, also with the arbiters that have abstained.
    pub(super) fn ask_all_again(&mut self, key: CallId, now: Instant) {
        if let Some(own) = self.setup.own.get_mut(&key) {
            own.abstained.clear();
        }
        self.retry_later(key, now);
    }

    /// Handles the lack of an arbiter: retries if some abstained, and grants the reservation
    /// otherwise.
    fn on_no_arbiter(&mut self, key: CallId, now: Instant) {
        match self.setup.own.get(&key) {
            Some(own) if !own.abstained.is_empty() => self.ask_all_again(key, now),
            _ => self.conclude(key, ReservationResult::Granted, now),
        }
    }

    /// Sends the reservation to `member` for a verdict, unless that request is outstanding and no
    /// retransmission is due.
    fn request_verdict(
        &mut self,
        member: MemberId,
        key: CallId,
        previous: Option<VerdictRequest>,
        now: Instant,
    ) {
        if self.cx.detector.is_isolated() {
            return;
        }

        let keeps_waiting = match previous {
            Some(request) if request.arbiter == member => {
                now.since(request.sent_at) < RETRANSMIT_INTERVAL
                    || !self.setup.retransmissions.take(now)
            }
            _ => false,
        };
        if !keeps_waiting && let Some(own) = self.setup.own.get_mut(&key) {
            own.asked = Some(VerdictRequest {
                arbiter: member,
                sent_at: now,
            });
            let reservation = own.reservation.clone();
            self.queue_reservation(member, ExpectedReply::Verdict, reservation);
        }

        self.cx.watch(member, key);
    }

    /// Decides an own reservation with `result`, unless a grant would be unsafe or premature.
    pub(super) fn conclude(&mut self, key: CallId, result: ReservationResult, now: Instant) {
        if result == ReservationResult::Granted {
            if self.is_held_too_long(key, now) {
                return self.give_up(key, now);
            }
            if self.may_be_served_elsewhere(key, now) {
                return self.await_retransmission(key, now);
            }
            if self.must_await_link(key, now) {
                return self.ask_all_again(key, now);
            }
        }

        let in_grace = self.cx.detector.is_in_grace_period();
        let Some(own) = self.setup.own.get_mut(&key) else {
            return;
        };

        // Two results are postponed once. After a stall this member may have asked the wrong
        // arbiters, so a grant waits for objections (rule 27). An apparent merged request waits in
        // case the earlier attempt has just been rejected.
        let after_stall = in_grace && !own.was_granted && result == ReservationResult::Granted;
        if !own.has_postponed_decision && (after_stall || result == ReservationResult::Merged) {
            own.has_postponed_decision = true;
            return self.retry_later(key, now);
        }

        self.setup.undecided.remove(&key);
        tracing::debug!(
            ?key,
            ?result,
            asked = ?own.asked,
            "INVITE reservation decided"
        );
        if result == ReservationResult::Granted {
            own.is_granted = true;
            self.setup.refreshes.on_granted(key, now);
            if std::mem::take(&mut own.is_tentative) {
                self.cx.work.add(Work::ResumeFirstCommit(key));
            }
            for dispute in std::mem::take(&mut own.disputes) {
                self.send_dispute(key, dispute);
            }
        } else {
            let reservation = own.reservation.clone();
            self.report_outcome(key, InviteOutcome::Over, now);
            if let ReservationResult::Taken { key: winner, owner } = result {
                self.remember_winner(winner, owner, reservation, now);
            }
        }

        self.cx
            .effects
            .push(Effect::ReservationDecided { key, result });
    }

    /// Sends a *dispute*. An arbiter has objected to the granted reservation of `key`, and is asked
    /// to replace the rival's reservation with it.
    fn send_dispute(&mut self, key: CallId, dispute: Dispute) {
        if let Some(own) = self.setup.own.get_mut(&key)
            && !own.sent_disputes.contains(&dispute)
        {
            own.sent_disputes.push(dispute);
            let reservation = Reservation {
                replaces: Some(dispute.rival),
                ..own.reservation.clone()
            };
            self.queue_reservation(dispute.arbiter, ExpectedReply::ObjectionOnly, reservation);
        }
    }

    pub(super) fn on_verdicts(&mut self, from: MemberId, verdicts: Verdicts, now: Instant) {
        for verdict in verdicts.verdicts {
            self.on_verdict(from, &verdict, now);
        }
    }

    /// Handles an arbiter's verdict on an own reservation, whether or not it was asked for one.
    fn on_verdict(&mut self, from: MemberId, verdict: &Verdict, now: Instant) {
        let Verdict { key, result } = *verdict;
        let in_grace = self.cx.detector.is_in_grace_period();
        // Until the arbiter has replied to a ping sent after this member's stall, its verdict may
        // have been buffered during that stall, and predate a competing reservation (rule 26).
        let shard = self.cx.topology.shard_of(from, key);
        let is_stale = self.cx.detector.is_unconfirmed(shard);
        let is_direct = self.cx.witness(from, key).is_none();
        let has_waited_in_link = is_direct && self.cx.detector.is_overdue(shard, T1 / 2, now);
        let Some(own) = self.setup.own.get_mut(&key) else {
            return;
        };

        // Normally only the arbiter that was asked decides. Some objections count from any arbiter,
        // because the one that was asked may lack the competing reservation.
        let is_binding = match result {
            // After a stall this member may ask the wrong arbiters (rule 27). A call whose first
            // record is overdue gives way to any other (S3.9).
            ReservationResult::Taken { .. } if in_grace || own.is_tentative => true,
            // The asked arbiter may have restarted and lost the competing reservation, which an
            // unreachable owner cannot resend. A call that is meant to replace that owner's call
            // (`replaces`) ignores the objection (S3.2).
            ReservationResult::Taken { owner, .. } => {
                own.reservation.replaces.is_none() && self.cx.is_unreachable(owner, key)
            }
            // The asked arbiter may have joined after the competing call ended, and no owner sends
            // it the reservation of an ended call.
            ReservationResult::Ended => true,
            ReservationResult::Granted | ReservationResult::Merged => false,
        };
        if is_binding && !own.is_granted && !own.was_granted {
            return self.conclude(key, result, now);
        }

        // Clearing `asked` discards the verdict, and makes the next attempt request a new one.
        if is_stale {
            own.asked = None;
            return;
        }
        // A grant that has waited in the link may predate the replacement of this call (S3.2).
        let is_late_grant =
            result == ReservationResult::Granted && has_waited_in_link && !own.is_granted;
        if is_late_grant && !own.has_discarded_late_grant {
            own.has_discarded_late_grant = true;
            own.asked = None;
            return;
        }

        if !own.is_granted && own.has_asked(from) {
            return match own.resolve_verdict(result) {
                Some(resolved) => self.conclude(key, resolved, now),
                None => self.retry_later(key, now),
            };
        }

        self.on_unrequested_verdict(from, key, result, now);
    }

    /// Handles a verdict that was not awaited. It matters only if it names a competing call, in
    /// which case this call either gives way, or disputes the other's reservation.
    fn on_unrequested_verdict(
        &mut self,
        from: MemberId,
        key: CallId,
        result: ReservationResult,
        now: Instant,
    ) {
        let ReservationResult::Taken { key: rival, owner } = result else {
            return;
        };
        let Some(own) = self.setup.own.get_mut(&key) else {
            return;
        };

        let dispute = Dispute {
            arbiter: from,
            rival,
        };
        if !own.is_granted {
            return own.disputes.push(dispute);
        }

        // After a partition, a ringing call must not displace one that the other side answered.
        let may_be_stale = self.setup.minority_since.is_some() || own.is_tentative;
        let may_dispute = !may_be_stale || !own.awaits_final_response();
        // The competing call may be this member's own, from an earlier copy of the INVITE that it
        // has given up. The arbiter has then missed that withdrawal (S3.8).
        let existing = self.setup.table.get(own.reservation.transaction);
        let is_withdrawn =
            owner == self.cx.me() && existing.is_some_and(|existing| existing.key == key);

        if !is_withdrawn && self.setup.revoke_grant(key, from) {
            self.cx.effects.push(Effect::ReservationReopened { key });
            self.conclude(key, result, now);
        } else if may_dispute || is_withdrawn {
            self.send_dispute(key, dispute);
        }
    }

    /// Reports the outcome of the INVITE transaction of an owned call to its arbiters.
    pub(crate) fn report_outcome(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        // The arbiters must learn at once of a rejection, after which the caller may fail over, and
        // of a used digest nonce, which must not be replayed.
        let mut is_urgent = outcome == InviteOutcome::Refused;
        let arbiters = match self.setup.own.get_mut(&key) {
            Some(own) => {
                is_urgent |=
                    outcome == InviteOutcome::Answered && own.reservation.target == AUTHENTICATED;
                // Clear the failure response that the arbiters would send if this member failed.
                own.reservation.fallback_response = Bytes::new();
                own.arbiters.clone()
            }
            // The call was taken over. The ring gives its arbiters.
            None => self.cx.arbiters_at(key.position),
        };

        if outcome == InviteOutcome::Over {
            self.setup.own.remove(&key);
            self.setup.undecided.remove(&key);
        }

        self.setup.table.set_outcome(key, outcome, now);
        for member in arbiters {
            if member != self.cx.me() && self.cx.is_reachable(member, key) {
                let shard = self.cx.topology.shard_of(member, key);
                let outcomes = self.setup.outcomes.entry(shard).or_default();
                outcomes.push((key, outcome));
                self.setup.has_urgent_outcome |= is_urgent;
            }
        }
        self.start_ticking(now);
    }

    /// Arbitrates ringing calls again, because another member may be serving their INVITEs (rule
    /// 27).
    ///
    /// If `expired`, the stall outlasted the other members' reservations, and the calls are ended
    /// (SIP.md S3.3). `is_local_only` returns whether this member owns a call that has no record.
    pub(crate) fn reopen_reservations(
        &mut self,
        expired: bool,
        is_local_only: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        for key in self.setup.reopen(is_local_only, now) {
            self.cx.effects.push(Effect::ReservationReopened { key });
            if expired {
                self.conclude(key, ReservationResult::Ended, now);
            }
            self.start_ticking(now);
        }
    }

    /// Handles an abstention by asking the next arbiter. The abstaining arbiter is still sent the
    /// reservation, because it will soon arbitrate again.
    pub(super) fn on_abstention(&mut self, from: MemberId, abstention: &Abstention, now: Instant) {
        for key in &abstention.calls {
            if self.setup.note_abstention(*key, from) {
                self.notify_arbiters(*key, Some(&Arbiters::from(&[from])), now);
                self.advance_reservation(*key, now);
            }
        }
    }
}
