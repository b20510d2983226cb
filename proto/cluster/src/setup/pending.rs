//! The owner's state for one of its reservations, from the INVITE until the transaction ends.
//!
//! The owner of a new call reserves its INVITE transaction with the arbiters. The reservation is
//! *undecided* until an arbiter's *verdict* grants it, and the call sends nothing with its To tag
//! meanwhile. After a stall or a partition, a granted reservation is *reopened* and arbitrated
//! again (SIP.md S3.1, PROTOCOL.md rule 27).
//!
//! Another arbiter must hold the reservation before it is granted, so that it survives the failure
//! of its owner. That is waived only if no other arbiter is available. `reserve.rs` takes these
//! steps:
//!
//! 1. The owner sends the reservation to the arbiters, and asks the first that may reply for a
//!    verdict (`asked`). The others reply only to object. If that arbiter *abstains*, because it
//!    has just stalled, the owner asks the next (`abstained`).
//! 2. If the owner is itself the first arbiter, it consults its own table (`granted_locally`) and
//!    then asks the second. It does not overrule a competing call that the second arbiter holds,
//!    because that call's owner may have skipped this member.
//! 3. A grant sets `is_granted`. Any other final result ends the call.

use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;
use smallvec::SmallVec;

use super::AUTHENTICATED;
use crate::wire::{Reservation, ReservationResult};

/// How often the second arbiter is asked again while it holds a reservation that this member has
/// rejected.
const WITHDRAWAL_WAITS_MAX: u8 = 5;

/// The arbiters of a reservation, in order of precedence.
pub(super) type Arbiters = SmallVec<MemberId, 4>;

/// An arbiter that holds the reservation of a competing call for the same transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dispute {
    pub(super) arbiter: MemberId,
    pub(super) rival: CallId,
}

/// A request to an arbiter for its verdict.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerdictRequest {
    pub(super) arbiter: MemberId,
    pub(super) sent_at: Instant,
}

/// A reservation made by this member, kept until its INVITE transaction ends.
#[derive(Debug)]
pub(super) struct OwnReservation {
    pub(super) reservation: Reservation,
    /// The arbiters that were sent the reservation, in order of precedence.
    pub(super) arbiters: Arbiters,
    /// The reservation is granted.
    pub(super) is_granted: bool,
    /// The reservation was granted once and then reopened, so the caller may have seen its To tag.
    /// The limit for holding a new INVITE does not apply. If the call is given up, the local table
    /// records a rejection, because the caller gets the failure response that the reservation
    /// carries (the *fallback response*).
    pub(super) was_granted: bool,
    /// When the reservation was made or reopened.
    pub(super) open_since: Instant,
    /// The reservation was made or has been undecided while this member may have been cut off, so
    /// another member may have served the INVITE. A new INVITE is then given up once it has been
    /// held for 4 s (`held_invite.rs`).
    pub(super) may_have_been_cut_off: bool,
    /// The call's first record is overdue, so another call of the INVITE takes precedence. When the
    /// call is arbitrated again for that reason, `was_granted` is cleared, so that it counts as
    /// new.
    pub(super) is_tentative: bool,
    /// Arbiters that have declined to decide, because they may have missed reservations (rule 27).
    pub(super) abstained: Vec<MemberId>,
    /// The latest request for a verdict, unless that must be requested again.
    pub(super) asked: Option<VerdictRequest>,
    /// This member is the first arbiter and has granted the reservation. The member in `asked` is
    /// the second arbiter, which must hold it too.
    pub(super) granted_locally: bool,
    /// Competing calls that this member rejected in favour of this one.
    pub(super) rejected_rivals: Vec<CallId>,
    /// How often the second arbiter has objected with one of those calls.
    withdrawal_waits: u8,
    /// The reservation is not arbitrated again before this time.
    pub(super) not_before: Instant,
    /// The decision has been postponed, which happens only once. A grant just after a stall of this
    /// member waits for objections, and an apparent merged request waits for the rejection of the
    /// earlier attempt.
    pub(super) has_postponed_decision: bool,
    /// A grant has been discarded because it may have waited in the link. Under overload every
    /// grant is late, so that happens once.
    pub(super) has_discarded_late_grant: bool,
    /// The objections of arbiters that were not asked for the verdict. Once the reservation is
    /// granted, each is asked to replace the rival's reservation with this one.
    pub(super) disputes: Vec<Dispute>,
    /// Disputes that have been sent. Each is sent only once, because the other owner may insist
    /// too.
    pub(super) sent_disputes: Vec<Dispute>,
}

impl OwnReservation {
    pub(super) fn new(reservation: Reservation, arbiters: Arbiters, now: Instant) -> Self {
        Self {
            reservation,
            arbiters,
            is_granted: false,
            was_granted: false,
            open_since: now,
            may_have_been_cut_off: false,
            is_tentative: false,
            abstained: Vec::new(),
            asked: None,
            granted_locally: false,
            rejected_rivals: Vec::new(),
            withdrawal_waits: 0,
            not_before: now,
            has_postponed_decision: false,
            has_discarded_late_grant: false,
            disputes: Vec::new(),
            sent_disputes: Vec::new(),
        }
    }

    /// Creates the granted reservation of a call that was taken over, so that it can be sent to the
    /// arbiters.
    pub(super) fn inherited(reservation: Reservation, now: Instant) -> Self {
        Self {
            is_granted: true,
            was_granted: true,
            ..Self::new(reservation, Arbiters::new(), now)
        }
    }

    /// Returns whether the caller has yet to get a final response. The reservation keeps its
    /// fallback response until then.
    pub(super) fn awaits_final_response(&self) -> bool {
        self.reservation.has_fallback_response()
    }

    /// Returns whether the reservation is granted, and the caller has no final response yet.
    pub(super) fn is_ringing(&self) -> bool {
        self.is_granted && self.awaits_final_response()
    }

    /// Returns whether `member` is the arbiter that was last asked for a verdict.
    pub(super) fn has_asked(&self, member: MemberId) -> bool {
        self.asked.is_some_and(|request| request.arbiter == member)
    }

    /// Makes a granted reservation undecided again, as of `since`.
    pub(super) fn reopen(&mut self, since: Instant) {
        self.is_granted = false;
        self.was_granted = true;
        self.open_since = since;
        self.forget_verdicts();
    }

    /// Discards the local decisions, because other members may have skipped this one.
    pub(super) fn forget_verdicts(&mut self) {
        self.granted_locally = false;
        self.asked = None;
        self.may_have_been_cut_off = true;
        self.abstained.clear();
        self.rejected_rivals.clear();
        self.withdrawal_waits = 0;
    }

    /// Returns the result that follows from the verdict of the member that was asked, or `None` to
    /// ask it again.
    pub(super) fn resolve_verdict(
        &mut self,
        verdict: ReservationResult,
    ) -> Option<ReservationResult> {
        if !self.granted_locally {
            return Some(verdict);
        }

        // This member has granted the reservation as the first arbiter, and the verdict is the
        // second one's. An objection still counts, because that arbiter may hold reservations from
        // before this member started.
        match verdict {
            // This member has rejected the competing call, whose owner should withdraw it soon. If
            // it does not, it may have skipped this member, and the objection stands.
            ReservationResult::Taken { key, .. }
                if self.rejected_rivals.contains(&key)
                    && self.withdrawal_waits < WITHDRAWAL_WAITS_MAX =>
            {
                self.withdrawal_waits += 1;
                None
            }
            ReservationResult::Taken { .. } | ReservationResult::Ended => Some(verdict),
            // The digest nonce has been used for another call.
            ReservationResult::Merged if self.reservation.target == AUTHENTICATED => Some(verdict),
            // Only the first arbiter decides whether any other request is merged.
            ReservationResult::Granted | ReservationResult::Merged => {
                Some(ReservationResult::Granted)
            }
        }
    }
}
