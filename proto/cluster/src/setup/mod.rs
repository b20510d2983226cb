//! Call setup: decides which member serves an initial INVITE that may have reached several members
//! (SIP.md S3.1, S3.2).
//!
//! The owner of a new call *reserves* its INVITE transaction with the *arbiters*, the members that
//! follow the hash of the Call-ID on the ring, so that only one member answers the INVITE. The
//! owner starts to serve the call at once. The first arbiter in ring order that is responsive
//! grants only the first reservation of a transaction, so two members that reach the same arbiter
//! agree on one owner. That decision is its *verdict*, and the other arbiters reply only to
//! *object*. A reservation carries no call state: a call without a record exists only on its owner.
//!
//! | frame | purpose |
//! |---|---|
//! | `Reservations` | Reservations, from the owner to an arbiter. |
//! | `Verdicts`, `Abstention` | The arbiter's decision, or its abstention. |
//! | `Outcomes` | The outcome of the INVITE transaction, for the arbiters. |
//! | `TransactionQuery`, `TransactionReply` | Which member owns a transaction. |
//! | `SilenceQuery`, `SilenceReply` | Whether a member has stopped responding. |
//! | `Submit` | A request for the member that was chosen to serve it. |
//!
//! The table in `context/mod.rs` defines the predicates about members and the majority.

mod arbiter;
mod confirm_silence;
mod contact_gaps;
mod held_invite;
mod owner_failure;
mod pending;
mod placement;
mod reservations;
mod reserve;
mod resubmission;
mod transaction_lookup;
mod used_nonces;

use std::collections::{BTreeMap, BTreeSet};

use callring_base::ids::{CallId, MemberId};
use callring_base::map::{BoxMap, KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_base::token_bucket::TokenBucket;

use self::confirm_silence::Absence;
use self::contact_gaps::ContactGaps;
use self::owner_failure::Refreshes;
use self::pending::OwnReservation;
pub use self::placement::PlacementConstraint;
pub(super) use self::placement::place;
use self::reservations::ReservationTable;
pub(super) use self::resubmission::Destination;
use self::resubmission::KeptRequests;
use self::transaction_lookup::TransactionLookups;
pub(super) use self::transaction_lookup::placeholder_key;
pub use self::used_nonces::AUTHENTICATED;
use crate::context::{ClusterContext, ClusterTimer, MemberShard};
use crate::effect::Effect;
use crate::wire::{
    Frame, InviteOutcome, OutcomeBatch, Reservation, ReservationBatch, Verdict, Verdicts,
};

/// A keyed hash that identifies an INVITE transaction: its branch, sent-by and method.
type TransactionKey = u128;

/// The interval between ticks while work is pending.
const TICK: Duration = Duration::from_millis(50);
/// The interval between ticks while nothing is pending.
const TICK_IDLE: Duration = Duration::from_millis(250);
/// The maximum number of reservations in one frame.
const RESERVATIONS_PER_FRAME: usize = 128;

/// The reply that the owner of a reservation expects from an arbiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExpectedReply {
    /// None, unless the arbiter objects.
    ObjectionOnly,
    /// A verdict, for which the owner waits.
    Verdict,
}

/// The call setup state of one shard.
#[derive(Debug)]
pub(super) struct SetupState {
    /// The reservations that this member holds as an arbiter.
    pub(super) table: ReservationTable,
    /// The reservations that this member has made.
    own: BoxMap<CallId, OwnReservation>,
    /// The keys in `own` that await a verdict.
    undecided: BTreeSet<CallId>,
    /// The allowance for retransmitted reservations. If many are unanswered, the link is congested
    /// rather than lossy, and retransmissions would delay the verdicts further.
    retransmissions: TokenBucket,
    /// The reservations, verdicts and outcomes that have yet to be sent, by receiver.
    outgoing: BTreeMap<(MemberShard, ExpectedReply), Vec<Reservation>>,
    verdicts: BTreeMap<MemberShard, Vec<Verdict>>,
    outcomes: BTreeMap<MemberShard, Vec<(CallId, InviteOutcome)>>,
    /// `outcomes` must be sent at once. It holds a rejection, after which the caller may fail over
    /// immediately, or a used nonce.
    has_urgent_outcome: bool,
    /// The queries for the owners of transactions that are unknown here.
    pub(super) queries: TransactionLookups,
    /// The requests that this member has forwarded, and may have to submit again.
    pub(super) kept: KeptRequests,
    /// The owners of reservations in `table` that have stopped responding or are gone.
    absent: BTreeMap<MemberShard, Absence>,
    /// When this member was out of contact with the cluster, and with each owner that has returned.
    gaps: ContactGaps,
    owner_gaps: BTreeMap<MemberShard, ContactGaps>,
    /// The previous tick, unless nothing was pending then.
    ticked_at: Option<Instant>,
    /// Since which tick at most half of the members respond.
    minority_since: Option<Instant>,
    /// The latest tick at which this member was receiving from no other.
    isolated_at: Option<Instant>,
    /// When the latest long stall ended. The requests that are read just after it may have waited
    /// in a buffer throughout.
    pub(crate) resumed_at: Option<Instant>,
    /// When the reservations of this member's ringing calls are next sent again.
    refreshes: Refreshes,
    /// The time of the next tick.
    next_tick: Option<Instant>,
}

impl SetupState {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            table: ReservationTable::new(hasher),
            own: Map::with_hasher(hasher),
            undecided: BTreeSet::new(),
            outgoing: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            has_urgent_outcome: false,
            queries: TransactionLookups::new(hasher),
            kept: KeptRequests::new(hasher),
            absent: BTreeMap::new(),
            gaps: ContactGaps::default(),
            owner_gaps: BTreeMap::new(),
            ticked_at: None,
            minority_since: None,
            isolated_at: None,
            // The rate per second, and the burst size.
            retransmissions: TokenBucket::new(250, 2_000),
            resumed_at: None,
            refreshes: Refreshes::default(),
            next_tick: None,
        }
    }

    /// Notes that `arbiter` has declined to decide, as it does after a stall. Returns whether it
    /// was the one asked about an undecided reservation of this member.
    fn note_abstention(&mut self, key: CallId, arbiter: MemberId) -> bool {
        let Some(own) = self.own.get_mut(&key).filter(|own| !own.is_granted) else {
            return false;
        };

        let was_asked = own.has_asked(arbiter);
        if was_asked {
            own.abstained.push(arbiter);
            own.asked = None;
        }
        was_asked
    }

    /// Makes the reservations of ringing calls without a record undecided again, and returns their
    /// keys. Those that are undecided already start their arbitration again.
    fn reopen(&mut self, is_local_only: impl Fn(CallId) -> bool, now: Instant) -> Vec<CallId> {
        let mut reopened = Vec::new();
        for (key, own) in self.own.iter_mut() {
            if !own.is_granted {
                own.forget_verdicts();
            } else if own.awaits_final_response() && is_local_only(*key) {
                own.reopen(now);
                reopened.push(*key);
            }
        }

        reopened.sort_unstable();
        self.undecided.extend(&reopened);
        reopened
    }

    /// Revokes a grant if the arbiter that gave it has since learnt of an earlier reservation,
    /// unless the caller has received a final response. Returns whether it was revoked.
    fn revoke_grant(&mut self, key: CallId, from: MemberId) -> bool {
        let Some(own) = self.own.get_mut(&key) else {
            return false;
        };
        let granted_by_sender = own.has_asked(from) && !own.granted_locally;
        if !own.is_ringing() || !granted_by_sender {
            return false;
        }

        own.is_granted = false;
        own.was_granted = true;
        own.asked = None;
        self.undecided.insert(key);
        true
    }

    /// Marks the reservation of a call whose first record is overdue, so that it gives way to any
    /// other call of the same INVITE (S3.9).
    pub(super) fn mark_tentative(&mut self, key: CallId) {
        if let Some(own) = self.own.get_mut(&key) {
            own.is_tentative = true;
        }
    }

    /// Returns whether this member's reservation awaits a verdict. Nothing has been sent with its
    /// To tag then.
    pub(super) fn is_undecided(&self, key: CallId) -> bool {
        self.undecided.contains(&key)
    }

    /// Returns whether nothing here depends on failure detection.
    pub(super) fn is_idle(&self) -> bool {
        self.table.is_empty()
            && self.own.is_empty()
            && self.queries.is_empty()
            && self.kept.is_empty()
    }

    /// Returns the call and owner of a transaction, from the reservations or the kept requests.
    pub(super) fn call_of(&self, transaction: TransactionKey) -> Option<(CallId, MemberId)> {
        self.table
            .owner_of(transaction)
            .or_else(|| self.kept.call(transaction))
    }
}

/// Handles call setup, with access to the context and the setup state only.
#[derive(Debug)]
pub(super) struct SetupHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
    pub(super) setup: &'a mut SetupState,
}

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Dispatches a call setup frame.
    pub(crate) fn on_frame(&mut self, from: MemberShard, frame: Frame, now: Instant) {
        match frame {
            Frame::Reservations(batch) => self.on_reservations(from, batch, now),
            Frame::Verdicts(verdicts) => self.on_verdicts(from.member, verdicts, now),
            Frame::Outcomes(outcomes) => self.on_outcomes(outcomes, now),
            Frame::Abstention(abstention) => self.on_abstention(from.member, &abstention, now),
            Frame::TransactionQuery(query) => self.on_transaction_query(from, &query),
            Frame::TransactionReply(reply) => self.on_transaction_reply(from.member, &reply, now),
            Frame::Submit(submit) => self.cx.effects.push(Effect::Submitted(submit)),
            Frame::SilenceQuery(query) => self.on_silence_query(from, query, now),
            Frame::SilenceReply(reply) => self.on_silence_reply(from.member, reply, now),
            other => debug_assert!(false, "not a call setup frame: {other:?}"),
        }
    }

    /// Sends the frames queued since effects were last drained.
    pub(crate) fn flush(&mut self) {
        if self.setup.outgoing.is_empty()
            && self.setup.verdicts.is_empty()
            && !self.setup.has_urgent_outcome
        {
            return;
        }

        for ((shard, expected), reservations) in std::mem::take(&mut self.setup.outgoing) {
            self.send_reservations(shard, expected, reservations);
        }
        for (shard, verdicts) in std::mem::take(&mut self.setup.verdicts) {
            self.cx
                .send_shard(shard, Frame::Verdicts(Verdicts { verdicts }));
        }
        if std::mem::take(&mut self.setup.has_urgent_outcome) {
            self.flush_outcomes();
        }
    }

    /// Sends reservations in frames of at most [`RESERVATIONS_PER_FRAME`].
    fn send_reservations(
        &mut self,
        to: MemberShard,
        expected: ExpectedReply,
        mut reservations: Vec<Reservation>,
    ) {
        // After a change of the ring this is every open reservation, so each is moved only once.
        let first_len = reservations.len().min(RESERVATIONS_PER_FRAME);
        let mut rest = reservations.split_off(first_len).into_iter();

        while !reservations.is_empty() {
            let batch = ReservationBatch {
                wants_verdicts: expected == ExpectedReply::Verdict,
                reservations,
            };
            self.cx.send_shard(to, Frame::Reservations(batch));
            reservations = rest.by_ref().take(RESERVATIONS_PER_FRAME).collect();
        }
    }

    /// Sends the queued outcomes of INVITE transactions to their arbiters.
    fn flush_outcomes(&mut self) {
        for (shard, calls) in std::mem::take(&mut self.setup.outcomes) {
            self.cx
                .send_shard(shard, Frame::Outcomes(OutcomeBatch { calls }));
        }
    }

    /// Starts the periodic tick, because there is state that it must check.
    fn start_ticking(&mut self, now: Instant) {
        self.setup.ticked_at.get_or_insert(now);
        self.tick_by(now.next_multiple_of(TICK));
    }

    /// Makes sure that a tick runs at `at` or earlier.
    fn tick_by(&mut self, at: Instant) {
        if self.setup.next_tick.is_none_or(|due| due > at) {
            self.setup.next_tick = Some(at);
            self.cx.timers.set(at, ClusterTimer::Setup);
        }
    }

    /// Runs the periodic work. `is_local_only` returns whether this member owns a call without a
    /// record.
    pub(crate) fn tick(&mut self, is_local_only: impl Fn(CallId) -> bool, now: Instant) {
        if self.setup.next_tick.is_none_or(|due| due > now) {
            return; // The tick was rescheduled.
        }
        self.setup.next_tick = None;

        if self.cx.detector.is_isolated() {
            self.setup.isolated_at = Some(now);
        }
        // Outcomes that owners send in this time may be missed. The gap is noted, so that this
        // member, if an owner then fails, sends no failure response for a call that was answered
        // meanwhile (S3.3).
        if self.cx.detector.is_in_grace_period() || self.cx.is_in_minority() {
            let from = self.setup.ticked_at.unwrap_or(now);
            self.setup.gaps.add(from, now);
        }

        self.reopen_after_partition(&is_local_only, now);
        self.setup.table.expire(now);
        self.flush_outcomes();

        let undecided: Vec<CallId> = self.setup.undecided.iter().copied().collect();
        for key in undecided {
            self.advance_reservation(key, now);
        }
        self.advance_queries(now);
        self.resubmit_requests(now);
        self.refresh_reservations(is_local_only, now);
        self.check_owners(now);

        if self.setup.is_idle() {
            self.setup.ticked_at = None;
            self.setup.minority_since = None;
            return;
        }

        self.setup.ticked_at = Some(now);
        let is_busy = !self.setup.undecided.is_empty()
            || !self.setup.outcomes.is_empty()
            || !self.setup.queries.is_empty()
            || !self.setup.absent.is_empty()
            || self.setup.kept.is_busy();
        let pause = if is_busy { TICK } else { TICK_IDLE };
        // The shards of a node tick together, so that they share a wake-up and a packet.
        self.tick_by(now.next_multiple_of(pause));
    }
}
