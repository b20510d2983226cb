//! Arbitrates an initial INVITE that reached several members.
//!
//! The owner of a new call reserves its INVITE transaction with the arbiters. The first responsive
//! arbiter grants the first reservation for the transaction and rejects later ones (SIP.md S3.1,
//! S3.2). It uses only its reservations and the failure detector, never call state.
//!
//! Two members can each be granted the INVITE if they have asked different arbiters. An arbiter
//! therefore also sends *objections* to owners that expect no verdict from it. After a stall it
//! *abstains*: it may object, but leaves a grant to the next arbiter (PROTOCOL.md rule 27).
//!
//! `ReservationResult::Granted` is the grant.
//!
//! The table in `context/mod.rs` defines `may_reply` and `is_unreachable`.

use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

use super::pending::{Arbiters, OwnReservation};
use super::{AUTHENTICATED, SetupHandler};
use crate::context::MemberShard;
use crate::policy::MergedPolicy;
use crate::wire::{
    Abstention, Frame, InviteOutcome, OutcomeBatch, Reservation, ReservationBatch,
    ReservationResult, Verdict,
};

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Adds the first `count` members at the call's position to its arbiters, and sends the
    /// reservation to the new ones.
    pub(super) fn add_arbiters(&mut self, key: CallId, count: usize, now: Instant) {
        let arbiters = self.cx.view().holders(key.position, count);
        let Some(own) = self.setup.own.get_mut(&key) else {
            return;
        };

        let added: Arbiters = arbiters
            .into_iter()
            .filter(|arbiter| !own.arbiters.contains(arbiter))
            .collect();
        // Existing arbiters keep their precedence, because they know which reservation came first.
        own.arbiters.extend(added.iter().copied());
        self.notify_arbiters(key, Some(&added), now);
    }

    /// Resends this member's reservations to an arbiter that is responding again. Otherwise that
    /// arbiter could grant the same INVITE to a member that had stalled.
    ///
    /// A granted reservation is resent only if its call still `belongs_to_this_node`. Any other
    /// call has moved, and is skipped because its next owner may have answered it.
    pub(crate) fn resend_reservations(
        &mut self,
        to: MemberShard,
        belongs_to_this_node: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        let member = to.member;
        let must_resend = |key: CallId, own: &OwnReservation| {
            (!own.is_granted || belongs_to_this_node(key))
                && own.arbiters.contains(&member)
                && self.cx.topology.shard_of(member, key) == to
        };
        let lacking: Vec<CallId> = self
            .setup
            .own
            .iter()
            .filter(|(key, own)| must_resend(**key, own))
            .map(|(key, _)| *key)
            .collect();

        for key in lacking {
            self.notify_arbiters(key, Some(&Arbiters::from(&[member])), now);
        }
    }

    /// Adds an arbiter for each one that is absent or abstains. When that member returns, it asks
    /// the arbiters that have replaced it, so several of them must hold the reservation.
    pub(super) fn replace_absent_arbiters(&mut self, key: CallId, now: Instant) {
        let Some(own) = self.setup.own.get(&key) else {
            return;
        };

        let absent = own
            .arbiters
            .iter()
            .copied()
            .filter(|arbiter| *arbiter != self.cx.me())
            .filter(|arbiter| own.abstained.contains(arbiter) || !self.cx.may_reply(*arbiter, key))
            .count();
        let wanted = self.cx.policy.copies + absent;
        if absent > 0 && own.arbiters.len() < wanted {
            self.add_arbiters(key, wanted, now);
        }
    }

    /// Adopts the reservation of a call that was taken over while its INVITE may still be
    /// retransmitted. This member must send it to members that join, because the previous owner may
    /// restart with an empty table and become the first arbiter.
    pub(crate) fn inherit_reservation(&mut self, key: CallId, now: Instant) {
        if self.setup.own.contains_key(&key) {
            return;
        }

        if let Some(reservation) = self.setup.table.reservation(key) {
            self.setup
                .own
                .insert(key, OwnReservation::inherited(reservation, now));
            self.add_arbiters(key, self.cx.policy.copies, now);
        }
    }

    /// Sends open reservations to their new arbiters after the ring has changed.
    /// `belongs_to_this_node` returns whether this node owns a call, or has yet to claim it from
    /// its previous incarnation.
    pub(crate) fn on_ring_change(
        &mut self,
        belongs_to_this_node: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        // The new owners are responsible for calls that have moved.
        self.setup
            .own
            .retain(|key, own| !own.is_granted || belongs_to_this_node(*key));

        let keys: Vec<CallId> = self.setup.own.keys().copied().collect();
        for key in keys {
            self.add_arbiters(key, self.cx.policy.copies, now);
        }
    }

    /// Arbitrates another member's reservations, and queues the verdicts that it expects.
    pub(super) fn on_reservations(
        &mut self,
        from: MemberShard,
        batch: ReservationBatch,
        now: Instant,
    ) {
        let wants_verdict = batch.wants_verdicts;
        // After a stall this member may have missed a competing reservation. It may therefore
        // object to this one, but not grant it (rule 27).
        let must_abstain = wants_verdict && self.cx.detector.must_abstain(now);
        // The request may have waited in the link for so long that its sender has skipped this
        // arbiter.
        let silence = self.cx.policy.silence;
        let is_late = wants_verdict && self.cx.detector.is_overdue(from, silence, now);

        let mut abstained = Vec::new();
        for reservation in batch.reservations {
            let key = reservation.key;
            let existing = self.setup.table.get(reservation.transaction);
            let has_undecided_own_call =
                existing.is_some_and(|existing| self.setup.is_undecided(existing.key));

            // If the request is late, its sender may have moved on to the next arbiter, and would
            // not act on a rejection from here. This member therefore abstains rather than let its
            // own undecided call win.
            let result = if must_abstain || (is_late && has_undecided_own_call) {
                let Some(objection) = self.objection_while_abstaining(&reservation) else {
                    abstained.push(key);
                    continue;
                };
                objection
            } else {
                let result = self.arbitrate(from.member, reservation, now);
                if wants_verdict {
                    self.note_if_lost_to_own_call(key, result);
                }
                result
            };

            if wants_verdict || result != ReservationResult::Granted {
                let verdicts = self.setup.verdicts.entry(from).or_default();
                verdicts.push(Verdict { key, result });
            }
        }

        if !abstained.is_empty() {
            let abstention = Abstention { calls: abstained };
            self.cx.send_shard(from, Frame::Abstention(abstention));
        }
        self.start_ticking(now);
    }

    /// Remembers `loser` if `result` rejects it in favour of a call of this member. The second
    /// arbiter may still hold the loser's reservation; see [`OwnReservation::resolve_verdict`].
    fn note_if_lost_to_own_call(&mut self, loser: CallId, result: ReservationResult) {
        if let ReservationResult::Taken { key: winner, .. } = result
            && let Some(own) = self.setup.own.get_mut(&winner)
            && !own.rejected_rivals.contains(&loser)
        {
            own.rejected_rivals.push(loser);
        }
    }

    /// Grants or rejects a reservation, and stores it if it is granted (SIP.md S3.1, S3.2). The
    /// first one for a transaction wins. Of two merged requests (RFC 3261 8.2.2.2) the first wins,
    /// unless it was rejected or its owner is unreachable (RFC 3263 failover).
    pub(super) fn arbitrate(
        &mut self,
        owner: MemberId,
        reservation: Reservation,
        now: Instant,
    ) -> ReservationResult {
        if let Some(objection) = self.objection(&reservation) {
            return objection;
        }

        let owner = self.cx.topology.shard_of(owner, reservation.key);
        self.notify_loser(&reservation, owner.member);
        self.setup.table.insert(owner, reservation, now);
        ReservationResult::Granted
    }

    /// Notifies the owner of the reservation that `winner` replaces. That reservation may have been
    /// granted here because its owner could not reach the arbiters that precede this member.
    fn notify_loser(&mut self, winner: &Reservation, owner: MemberId) {
        let existing = self.setup.table.get(winner.transaction);
        let Some(existing) = existing.filter(|existing| existing.key != winner.key) else {
            return;
        };

        let loser = existing.owner;
        let verdict = Verdict {
            key: existing.key,
            result: ReservationResult::Taken {
                key: winner.key,
                owner,
            },
        };
        if loser.member != self.cx.me() {
            self.setup.verdicts.entry(loser).or_default().push(verdict);
        }
    }

    /// Stores the reservation that this member's own call lost to. An arbiter that was skipped
    /// during a stall never received it, and may be asked next.
    pub(super) fn remember_winner(
        &mut self,
        winner: CallId,
        owner: MemberId,
        reservation: Reservation,
        now: Instant,
    ) {
        let arbiters = self.cx.arbiters_at(winner.position);
        if arbiters.contains(&self.cx.me())
            && self.setup.table.get(reservation.transaction).is_none()
        {
            let owner = self.cx.topology.shard_of(owner, winner);
            let entry = Reservation {
                key: winner,
                replaces: None,
                fallback_response: bytes::Bytes::new(),
                ..reservation
            };
            self.setup.table.insert(owner, entry, now);
        }
    }

    /// Returns the objection to another member's reservation while this member abstains. An
    /// undecided reservation of its own does not count.
    fn objection_while_abstaining(
        &mut self,
        reservation: &Reservation,
    ) -> Option<ReservationResult> {
        let existing = self.setup.table.get(reservation.transaction)?;
        if self.setup.is_undecided(existing.key) {
            return None;
        }

        self.objection(reservation)
    }

    /// Returns the reason to reject a reservation, if the local table has one.
    pub(super) fn objection(&mut self, reservation: &Reservation) -> Option<ReservationResult> {
        self.transaction_objection(reservation).or_else(|| {
            self.is_replayed_or_merged(reservation)
                .then_some(ReservationResult::Merged)
        })
    }

    /// Returns the objection that follows from the entry for the same transaction. An entry's
    /// *fallback response* is the failure response that an arbiter sends if the owner fails before
    /// the call has a record (S3.3). If that has been sent, it is sent again when another call
    /// tries to reserve the transaction.
    fn transaction_objection(&mut self, reservation: &Reservation) -> Option<ReservationResult> {
        let existing = self.setup.table.get(reservation.transaction)?;

        if existing.key == reservation.key {
            // The owner is asking again, although the caller may have received a failure response.
            // That ends the call only if it is still ringing. An answered call may have been taken
            // over, and its former owner would then end a live call.
            let has_failed = existing.fallback_sent().is_some()
                || existing.outcome == Some(InviteOutcome::Refused);
            let is_ringing_at_owner = reservation.has_fallback_response();
            return (has_failed && is_ringing_at_owner).then_some(ReservationResult::Ended);
        }

        if existing.fallback_sent().is_some() {
            self.send_fallback(existing.key);
            Some(ReservationResult::Ended)
        } else if existing.terminated {
            // The caller expects no further response.
            Some(ReservationResult::Ended)
        } else if reservation.replaces == Some(existing.key) {
            // The owner requests that this entry be replaced.
            None
        } else {
            Some(ReservationResult::Taken {
                key: existing.key,
                owner: existing.owner.member,
            })
        }
    }

    /// Returns whether the request must be rejected as a replay or a merged request.
    fn is_replayed_or_merged(&self, reservation: &Reservation) -> bool {
        let table = &self.setup.table;
        if table.is_replayed(reservation) {
            return true;
        }

        let rejects_merged =
            reservation.target == AUTHENTICATED || self.cx.policy.merged == MergedPolicy::Reject;
        if !rejects_merged {
            return false;
        }
        let Some(rival) = table.rival(reservation) else {
            return false;
        };

        // If the earlier attempt has failed, this one is the caller's failover (RFC 3263). An owner
        // that responds only through a third member still serves that attempt, so a failed direct
        // link is not enough.
        let was_rejected =
            rival.outcome == Some(InviteOutcome::Refused) || rival.fallback_sent().is_some();
        !was_rejected && !self.cx.is_unreachable(rival.owner.member, rival.key)
    }

    /// Stores the outcomes that an owner reports for its INVITE transactions.
    pub(super) fn on_outcomes(&mut self, outcomes: OutcomeBatch, now: Instant) {
        for (key, outcome) in outcomes.calls {
            self.setup.table.set_outcome(key, outcome, now);
        }
    }
}
