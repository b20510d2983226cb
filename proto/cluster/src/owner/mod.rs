//! The owner's side of a call: its record, its replica set and its held outputs (PROTOCOL.md rules
//! 6, 7, 14, 17, 20 and 23).
//!
//! An [`OwnedCall`] uses only the context. It knows no other call, and does not decide when
//! ownership is gained or lost.
//!
//! A new call starts in [`Stage::LocalOnly`] without replicas, and a claimed one in
//! [`Stage::Activating`]. Every change increments the version and queues the record for the listed
//! replicas. [`OwnedCall::advance`] runs after each change and each ack: it commits what the acks
//! cover, releases the outputs up to there, and replaces absent replicas.
//!
//! Outputs, such as SIP messages, wait in the call's [`Gate`] until their version is committed
//! (`commit`). A member becomes the owner by *claiming* a higher ballot. A member is *absent* if
//! its reply is overdue, or if membership reports it as down, left or replaced (`is_gone`).
//!
//! `cx.breaks(..)` and `cx.breaks(..)` are fault injection by tests, and are always false
//! in a release.

mod commit;
mod divergence;
mod first_record;
mod gate;
mod named_record;
mod readers;
mod reconfigure;
mod transient;

use bytes::Bytes;
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::limits::{CSEQ_LEASE, T1_X64};
use callring_base::time::{Duration, Instant, millis};

use self::commit::Acks;
use self::divergence::Divergence;
pub(super) use self::divergence::StepCause;
pub use self::divergence::{Fork, Reconciled};
use self::first_record::FirstRecord;
pub(super) use self::gate::Gate;
use self::transient::{LazyTransient, RejectedClaim, RequestedHandover, TransientState};
use crate::context::{AppId, ClusterContext, ClusterTimer, ENDED, ReleaseMark, Urgency};
use crate::effect::Effect;
use crate::lineage::Lineage;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::sabotage::Break;
use crate::wire::{
    Ending, Frame, HandoverRequest, Members, PLACEHOLDER_OWNER, Record, RelayPayload,
};
use crate::work_queue::Work;

/// How long a handover request is valid. A later claim is rejected.
const HANDOVER_VALIDITY: Duration = Duration::from_secs(2);

/// A handover waits at most this long for the call's open requests and tasks.
const BUSY_WAIT: Duration = Duration::from_secs(2);

/// The delay from activating a named record until the expiry scan runs.
const EXPIRY_SCAN_DELAY: Duration = Duration::from_secs(30);

/// A tombstone is kept at most this long for a member that may have the call (rule 20).
const ABSENCE_MAX: Duration = Duration::from_hours(24);

/// The replication stage of an owned call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Created here and not replicated yet.
    LocalOnly,
    /// Just claimed. No output is released until all live listed members have the new ballot (rule
    /// 14).
    Activating,
    /// Running and replicated.
    Active,
}

/// The reason why an owner yields its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum YieldCause {
    /// It has promised the call to a successor, which has the whole state (rule 16).
    Handover,
    /// It must give up its ballot, and the next owner may lack its latest steps (rule 8).
    Superseded,
}

/// A call that this member owns, or a named record (`is_name`, NAMES.md), such as a user's
/// registrations.
#[derive(Debug)]
pub(super) struct OwnedCall<HeldOutput> {
    record: Record,
    /// When `record.state` was written.
    written_at: Instant,
    stage: Stage,
    /// The application that has written the state. A named record has none.
    app: Option<AppId>,
    /// The call needs replicas but no member is available. It stays [`Stage::LocalOnly`] until one
    /// is.
    awaits_replica_target: bool,
    /// Whether a call that another member starts for the same INVITE can still replace this one.
    first_record: FirstRecord,
    /// Commits are suspended, because this member may be cut off from the other members and the
    /// endpoints (rule 36).
    is_withheld: bool,
    /// Some version has been committed without a replica.
    has_committed_alone: bool,
    /// The last version that a message from an endpoint or an operator caused. A version that is
    /// committed at once need not be noted.
    last_input: Version,
    /// When this member got the call, or last handled a message from an endpoint or an operator for
    /// it. A message updates this only while the member lacks the majority, or if it has regained
    /// the majority since (rule 36).
    pub(super) served_at: Instant,
    /// A message from an endpoint or an operator has caused the current version, or an earlier one
    /// that was still uncommitted when the current one was made.
    is_serving: bool,
    /// The call has an open request or task, which a successor would repeat.
    busy: bool,
    pub(super) acks: Acks,
    /// Outputs up to this version may be released.
    committed: Version,
    /// The latest version that the store has confirmed. It matters only under `ack = disk`.
    stored: Version,
    /// The *lease* is the block of local CSeq numbers that the record reserves for this owner. This
    /// is the first version that contains its latest extension, or 0 (rule 23).
    lease_version: Version,
    gate: Gate<HeldOutput>,
    transient: LazyTransient,
    /// Set once the call has changed owner, or has had an *absent holder*: a former owner or
    /// replica that may be running it across a partition. The call's `Lineage`, which lists those,
    /// is kept here, and is added to `record` only when that is sent or stored.
    divergence: Option<Box<Divergence>>,
    /// When an output was last released. Until the first record is committed, it is instead the
    /// time from which that commit is timed; see [`FirstRecord`].
    released_at: Instant,
    /// When the tombstone may be removed (*purged*): 64*T1 after the call ended, unless that was
    /// postponed.
    pub(super) purge_at: Option<Instant>,
}

/// The result of a successful claim.
#[derive(Debug)]
pub(super) struct WonClaim {
    /// The record of the new ballot. It lists the previous replicas as `old` (rule 14).
    pub(super) record: Record,
    /// The lineage of that record, if it descends from another.
    pub(super) lineage: Option<Lineage>,
    /// Other members that may have a replica. Those that do not become replicas are allowed to drop
    /// it.
    pub(super) stray: Members,
    /// The previous owner, if it is silent.
    pub(super) taken_from: Option<MemberId>,
    /// The messages that arrived during the claim.
    pub(super) queue: MessageQueue,
}

impl<HeldOutput> OwnedCall<HeldOutput> {
    fn new(record: Record, stage: Stage, now: Instant) -> Self {
        Self {
            record,
            written_at: now,
            stage,
            app: None,
            awaits_replica_target: false,
            first_record: FirstRecord::Confirmed,
            is_withheld: false,
            has_committed_alone: false,
            last_input: 0,
            served_at: now,
            is_serving: false,
            busy: false,
            acks: Acks::default(),
            committed: 0,
            stored: 0,
            lease_version: 0,
            gate: Gate::default(),
            transient: LazyTransient::default(),
            divergence: None,
            released_at: now,
            purge_at: None,
        }
    }

    /// Creates a new local call. It has no replicas until its state changes.
    pub(super) fn new_call(key: CallId, ballot: Ballot, now: Instant) -> Self {
        let record = Record {
            ballot,
            lease: CSEQ_LEASE,
            ..Record::empty(key)
        };
        Self::new(record, Stage::LocalOnly, now)
    }

    /// Creates a call from a successful claim.
    pub(super) fn from_claim(won: WonClaim, now: Instant) -> Self {
        let ended_by = if won.record.has_ended() {
            won.taken_from
        } else {
            None
        };
        // The new ballot begins with a change of replicas, in the version that `send_first_record`
        // writes. The previous replicas are listed as `old`, so they receive that ballot too (rule
        // 14).
        let transient = TransientState {
            reconfiguration: Some(won.record.version + 1),
            stray: won.stray,
            taken_from: won.taken_from,
            queue: won.queue,
            ..TransientState::default()
        };

        Self {
            transient: transient.into(),
            divergence: won
                .lineage
                .map(|lineage| Divergence::new(lineage, ended_by)),
            ..Self::new(won.record, Stage::Activating, now)
        }
    }

    /// Sends the first record of a new ballot, or of a call that was kept local, to its replicas.
    pub(super) fn send_first_record(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.replicate_next_version_now(cx, now);
        self.advance(cx, now);
    }

    // ---- accessors ----

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Returns a copy of the record to send or store, with its current age (rule 24) and its
    /// lineage.
    pub(super) fn record_with_age(&self, now: Instant) -> Record {
        let mut record = Record {
            age_ms: self.age_ms(now),
            ..self.record.clone()
        };
        if let Some(divergence) = &self.divergence {
            divergence.lineage().write(&mut record);
        }

        record
    }

    pub(super) fn has_lineage(&self) -> bool {
        self.divergence.is_some()
    }

    /// Returns the milliseconds since the state was written.
    pub(super) fn age_ms(&self, now: Instant) -> u32 {
        let elapsed_ms = millis(now.since(self.written_at));
        self.record.age_ms.saturating_add(elapsed_ms)
    }

    /// Returns whether the call was created here and is not replicated yet.
    pub(super) fn is_local_only(&self) -> bool {
        self.stage == Stage::LocalOnly
    }

    /// Returns whether the call is unreplicated only because no other member was available.
    pub(crate) fn awaits_replica_target(&self) -> bool {
        self.awaits_replica_target
    }

    /// Returns whether the call is running and replicated, as far as members are available.
    pub(super) fn is_active(&self) -> bool {
        self.stage == Stage::Active
    }

    /// Returns whether the call may process input, which it may unless it is activating or this
    /// member cannot read it.
    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Activating && !self.transient.is_interim()
    }

    /// Returns whether the call is active, fully committed and has nothing in progress, so that it
    /// is cheap to move.
    pub(super) fn is_quiescent(&self) -> bool {
        self.stage == Stage::Active
            && self.gate.is_empty()
            && self.record.old.is_empty()
            && self.committed >= self.record.version
    }

    /// Returns the version up to which outputs may be released.
    pub(super) fn committed(&self) -> Version {
        self.committed
    }

    /// Returns the number of held outputs.
    pub(super) fn held(&self) -> usize {
        self.gate.len()
    }

    /// Returns whether `member` has acknowledged the current version.
    pub(super) fn is_acked_by(&self, member: MemberId) -> bool {
        self.acks.version(member) == Some(self.record.version)
    }

    #[cfg(test)]
    pub(super) fn is_changing(&self) -> bool {
        self.transient.reconfiguration.is_some()
    }

    // ---- state changes ----

    /// Replicates a new `state`. Outputs held afterwards wait for this version.
    pub(super) fn change_state(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        state: Bytes,
        end: Ending,
        now: Instant,
    ) {
        self.is_serving &= self.committed < self.record.version;

        self.set_state(state, now);
        if end != Ending::No {
            self.purge_at.get_or_insert(now + T1_X64);
        }

        let ends_call = end > self.record.end;
        self.record.end = self.record.end.max(end);

        // This is the first record, and its commit is timed from now. If that is late, another
        // member may have started the call again, so the members that arbitrate its INVITE must be
        // asked again (SIP.md S3.9).
        if self.stage == Stage::LocalOnly && !self.awaits_replica_target {
            self.first_record = FirstRecord::Written;
            self.released_at = now;
        }
        self.start_replication(cx);

        if end != Ending::No {
            let retention = if cx.breaks(Break::PurgeEarly) {
                T1_X64 / 32
            } else {
                T1_X64
            };
            cx.timers
                .set(now + retention, ClusterTimer::Purge(self.record.key));
        }

        // If nothing else is in progress, the record may wait for the next batch; holding an output
        // expedites it. The version that ends the call is always sent at once.
        let urgency = if !ends_call && self.is_quiescent() {
            Urgency::MayLinger
        } else {
            Urgency::Immediate
        };
        self.replicate_next_version(cx, urgency, now);

        self.advance(cx, now);
    }

    /// Replaces the state and resets its age, without a new version.
    pub(super) fn set_state(&mut self, state: Bytes, now: Instant) {
        self.transient.free_if_empty();
        self.record.state = state;
        self.record.age_ms = 0;
        self.written_at = now;
    }

    /// Chooses the replicas of a call that has none yet, and makes it active. It sends nothing.
    pub(super) fn start_replication(&mut self, cx: &ClusterContext<HeldOutput>) {
        if self.stage == Stage::LocalOnly {
            self.stage = Stage::Active;
            self.awaits_replica_target = false;
            self.record.members = self.proposed_replicas(cx);
        }
    }

    /// Notes that the call needs replicas but no member is available, and whether it has ended.
    pub(super) fn mark_awaiting_replica_target(&mut self, end: Ending, copies: usize) {
        self.awaits_replica_target = true;
        self.record.end = self.record.end.max(end);
        self.record.degraded = copies > 1;
    }

    /// Leases another block of local CSeq numbers (rule 23).
    pub(super) fn extend_lease(&mut self) {
        self.record.lease = self.record.lease.saturating_add(CSEQ_LEASE);
        self.lease_version = self.record.version + 1;
    }

    /// Returns whether `member` has acknowledged a version that contains the current lease.
    pub(super) fn is_lease_acked_by(&self, member: MemberId) -> bool {
        self.acks.version(member) >= Some(self.lease_version)
    }

    /// Increments the version, and sends it to all listed members at once.
    fn replicate_next_version_now(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.replicate_next_version(cx, Urgency::Immediate, now);
    }

    /// Increments the version, and queues it for all listed members.
    fn replicate_next_version(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        urgency: Urgency,
        now: Instant,
    ) {
        let key = self.record.key;
        self.record.version += 1;

        let listed: Members = self.record.listed().collect();
        let present = listed
            .iter()
            .filter(|member| !cx.is_absent(**member, key))
            .count();
        self.record.degraded = present + 1 < cx.policy.copies;

        for member in listed {
            cx.enqueue_record(member, key, urgency, now);
        }
    }

    /// Releases committed outputs, and advances any reconfiguration.
    pub(super) fn advance(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        if self.stage == Stage::LocalOnly {
            let is_degraded = self.awaits_replica_target && cx.policy.copies > 1;
            // Without a record, the call is still at version 0.
            return self.release_outputs(cx, 0, is_degraded, now);
        }

        if self.record.version < self.lease_version {
            // No change has followed the extension of the lease.
            self.replicate_next_version_now(cx, now);
        }

        if self.needs_repair(cx) {
            self.repair(cx, now);
        }

        // This terminates: each iteration completes a reconfiguration, and another starts only for
        // a present member that is not listed.
        loop {
            self.commit(cx, now);
            if self.stage == Stage::Activating || !self.finish_reconfiguration(cx, now) {
                break;
            }
            self.repair(cx, now);
        }

        self.remove_resolved_holders(cx, now);
    }

    /// Drops the matching messages that wait for the activation, and returns their number.
    pub(super) fn drop_queued(&mut self, matches: impl Fn(&RelayPayload) -> bool) -> u64 {
        self.transient.queue.remove(matches)
    }

    /// Queues a message while the call is not running. Returns `false` if the queue is full.
    pub(super) fn enqueue(&mut self, routed: RoutedMessage) -> bool {
        self.transient.queue.push(routed)
    }

    /// Returns the highest local CSeq number that earlier owners may have used. The claim has
    /// leased one block above it (rule 23).
    fn cseq_floor(&self, cx: &ClusterContext<HeldOutput>) -> u32 {
        if cx.breaks(Break::NoLeaseFloor) {
            0
        } else {
            self.record.lease.saturating_sub(CSEQ_LEASE)
        }
    }

    /// Starts to serve the call once all live listed members have the new ballot (rule 14).
    fn finish_activation(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        let key = self.record.key;
        self.stage = Stage::Active;

        let first_message_at = self.transient.queue.oldest();
        let cseq_floor = self.cseq_floor(cx);
        let mut record = Box::new(self.record.clone());
        record.age_ms = if cx.breaks(Break::TimersRestart) {
            0
        } else {
            self.age_ms(now)
        };

        if record.has_ended() {
            self.purge_at = Some(now + T1_X64);
            cx.timers.set(now + T1_X64, ClusterTimer::Purge(key));
        }

        // A call that was restored from a store does not count as a takeover.
        let taken_from = self.transient.taken_from.take();
        if let Some(owner) = taken_from
            && owner != PLACEHOLDER_OWNER
        {
            cx.stats.takeovers += 1;
            cx.takeovers.note(owner, &mut cx.timers, now);
        }

        if key.is_name() {
            cx.timers
                .set_unless_pending(now + EXPIRY_SCAN_DELAY, ClusterTimer::Expire);
        }
        cx.work.add(Work::InheritReservation(key));

        cx.effects.push(Effect::Activated {
            key,
            record,
            cseq_floor,
            first_message_at,
            taken_from,
        });
        for routed in self.transient.queue.take() {
            cx.effects.deliver(key, routed);
        }
    }

    /// For [`Break::ResumeFenced`]: resumes the call as if it had not been fenced.
    pub(super) fn resume_fenced(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.committed = self.record.version;
        self.finish_activation(cx, now);
        self.advance(cx, now);
    }

    /// Yields to a higher ballot: drops the held outputs, routes queued messages to the new owner,
    /// and returns the record.
    pub(super) fn step_down(
        mut self,
        cx: &mut ClusterContext<HeldOutput>,
        ballot: Ballot,
        cause: YieldCause,
        now: Instant,
    ) -> Record {
        let key = self.record.key;
        let is_handover = cause == YieldCause::Handover;

        // The returned record becomes a replica. If it is a tombstone, it is reported to the next
        // owner when that replica is discarded (rule 22), so it must show whether endpoints can
        // have seen the end.
        let is_end_uncommitted = self.record.has_ended() && self.committed < self.record.version;
        let record = if is_end_uncommitted && !is_handover && !key.is_name() {
            self.record_without_held_outputs(now)
        } else {
            self.record_with_age(now)
        };

        // In a handover there is nothing to report, because the promise carried the record.
        let report = self.record_to_report(ballot.owner, now);
        if !is_handover {
            match report {
                Some(report) if cx.reports_discarded => {
                    cx.report_discarded(report, ballot);
                }
                _ => cx.report_ended(&record, ballot),
            }
        }

        while let Some((output, since)) = self.gate.pop_oldest() {
            cx.held_outputs = cx.held_outputs.saturating_sub(1);
            let effect = if cx.breaks(Break::YieldKeepsHeld) {
                Effect::Release {
                    key,
                    output,
                    held: now.since(since),
                }
            } else {
                Effect::Drop { key, output }
            };
            cx.effects.push(effect);
        }

        cx.effects.push(Effect::Yielded { key });
        cx.work.route_all(key, self.transient.queue.take());
        record
    }

    /// Moves a call that no other member knows to this node's new incarnation.
    pub(super) fn set_owner(&mut self, me: MemberId) {
        self.record.ballot.owner = me;
    }

    /// Purges a tombstone once all replicas have it, no absent member may have the call and no
    /// retransmission can arrive (rule 20). Returns the release mark, which shows later claimants
    /// that the call has ended, or `None` if it is too early.
    pub(super) fn purge(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) -> Option<ReleaseMark> {
        // A tombstone that is kept for longer than usual already has a timer for its purge.
        if self.purge_at? > now + T1_X64 {
            return None;
        }

        let key = self.record.key;
        let is_old = u128::from(self.age_ms(now)) >= ABSENCE_MAX.as_millis();
        let may_wait = !is_old && !cx.breaks(Break::PurgeWhileAbsent);
        if may_wait {
            self.update_absent_holders(cx, now);
            if self.has_absent_holder() && !cx.breaks(Break::PurgeEarly) {
                cx.timers.set(now + T1_X64, ClusterTimer::Purge(key));
                return None;
            }
        }

        // Updating the absent holders may have postponed the purge.
        let purge_at = self.purge_at?;

        // A replica that is only silent is still waited for. If it has missed the tombstone, it
        // could later claim the call from its old record.
        let all_acked = self
            .record
            .listed()
            .all(|member| cx.view().is_gone(member) || self.is_acked_by(member));
        let is_due = now >= purge_at && all_acked;
        if !is_due && !cx.breaks(Break::PurgeEarly) {
            cx.timers.set(now + T1_X64 / 8, ClusterTimer::Purge(key));
            return None;
        }

        let mark = (self.record.ballot, ENDED);
        cx.release_listed(&self.record, mark, now);
        cx.held_outputs = cx.held_outputs.saturating_sub(self.gate.len());
        cx.effects.push(Effect::Yielded { key });
        Some(mark)
    }

    // ---- handover (rule 16) ----

    pub(super) fn is_busy(&self) -> bool {
        self.busy
    }

    pub(super) fn set_busy(&mut self, busy: bool) {
        self.busy = busy;

        // Check first, because any write allocates the transient state.
        if self.transient.handover_since.is_some() {
            self.transient.handover_since = None;
        }
    }

    /// Returns whether a handover may proceed: the call is not busy, or the handover has waited
    /// [`BUSY_WAIT`] for that. The first poll of a busy call starts the wait.
    pub(super) fn poll_handover_ready(&mut self, now: Instant) -> bool {
        !self.busy || now.since(*self.transient.handover_since.get_or_insert(now)) >= BUSY_WAIT
    }

    /// Asks `successor` to claim the call.
    pub(super) fn request_handover(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        successor: MemberId,
        now: Instant,
    ) {
        self.transient.handover = Some(RequestedHandover {
            successor,
            requested_at: now,
        });

        let key = self.record.key;
        let request = HandoverRequest {
            key,
            ballot: self.record.ballot,
            version: self.record.version,
        };
        cx.stats.handover_requests += 1;
        cx.send(successor, key, Frame::HandoverRequest(request));
    }

    /// Withdraws the handover request.
    pub(super) fn cancel_handover(&mut self) {
        // Check first, because any write allocates the transient state.
        if self.transient.handover.is_some() {
            self.transient.handover = None;
        }
    }

    /// Returns whether `claimant` has a valid handover request from this member (rule 11).
    pub(super) fn has_requested_handover(&self, claimant: MemberId, now: Instant) -> bool {
        self.transient.handover.is_some_and(|handover| {
            handover.successor == claimant && now.since(handover.requested_at) < HANDOVER_VALIDITY
        })
    }

    // ---- rejected claims ----

    /// Handles a claim that this member rejected.
    ///
    /// The claimant has promised its own ballot to itself, and so rejects further records of this
    /// member's ballot (rule 4). This member must therefore claim a higher one; see
    /// `ballot_to_supersede`. It waits first, because the claim may be old, or a record of a higher
    /// ballot may be about to arrive.
    pub(super) fn on_claim_rejected(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        from: MemberId,
        ballot: Ballot,
        now: Instant,
    ) {
        let key = self.record.key;
        if ballot > self.record.ballot {
            let deadline = now + cx.fenced_wait();
            let rejected = self.transient.rejected_claim.get_or_insert(RejectedClaim {
                ballot,
                supersede_at: deadline,
            });
            // Repeated claims do not postpone the deadline.
            rejected.ballot = rejected.ballot.max(ballot);
            cx.timers.revisit(deadline, key);
        }

        if self.record.lists(from) {
            return;
        }

        // The claimant has a replica that the record does not list, because it missed this member's
        // takeover. It may drop that only once no change of replicas is in progress (rule 18).
        let is_settled = self.stage == Stage::Active && self.record.old.is_empty();
        if is_settled {
            cx.release_replica(from, key, self.record.rank(), now);
        } else if !self.transient.stray.contains(&from) {
            self.transient.stray.push(from);
        }
    }

    /// Returns the ballot of a rejected claim that should be superseded now. Its claimant would
    /// fence the next record, so this member claims a higher ballot while the call is idle.
    pub(super) fn ballot_to_supersede(&self, now: Instant) -> Option<Ballot> {
        let RejectedClaim {
            ballot,
            supersede_at,
        } = self.transient.rejected_claim?;
        let is_idle = self.is_quiescent() && self.released_at < now;
        let is_due = now >= supersede_at && is_idle && ballot > self.record.ballot;
        is_due.then_some(ballot)
    }
}
