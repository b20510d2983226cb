//! Tracks what an owner does while another member may be running the same call, and brings the two
//! together when that member returns (PROTOCOL.md rules 20 and 22).
//!
//! In a partition, each side can own the call under its own ballot (epoch and owner). At the heal
//! the lower ballot yields, but its record may be the one that the endpoints have followed. Each
//! owner therefore tracks its last *served step*, the last version that an endpoint caused or saw.
//! [`OwnedCall::compare_with`] shows which side has served steps that the other lacks, and the
//! shard selects the state with which [`OwnedCall::reconcile`] continues.
//!
//! A *holder* is a current or former owner or replica of the call. The call's `Lineage` lists the
//! holders that are out of contact and may still be running. The owner keeps even a tombstone until
//! each has returned or stopped, for at most a day, because such a holder could otherwise resurrect
//! the call. Named records (`is_name`), such as a user's registrations, list none: their states are
//! merged instead (NAMES.md N3).
//!
//! The table in `context/mod.rs` defines `may_run_unseen` and `has_stopped`.

use std::cmp::Ordering;

use bytes::Bytes;
use callring_base::ids::{MemberId, Version};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

use super::{OwnedCall, Stage};
use crate::context::{ClusterContext, ClusterTimer};
use crate::lineage::{Lineage, Step};
use crate::wire::{Ending, Members, Record};

/// The time for a member that has stored the record to report its own state, with retries.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// What has become of a holder that the lineage lists as absent.
#[derive(Clone, Copy, Debug)]
enum HolderStatus {
    /// It does not respond, and may still be running.
    Absent,
    /// Its node responds again, but it has yet to acknowledge the record or cannot be released yet.
    Returning,
    /// It has returned as a replica, and has acknowledged the current version.
    UpToDate,
    /// It has returned as this incarnation, which the record does not list. It can be *released*,
    /// that is, allowed to drop its replica.
    Releasable(MemberId),
    /// Its node has left, or is down and refuses connections, so it will report nothing.
    Stopped,
}

/// Why a version counts as a served step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepCause {
    /// It follows a message from an endpoint or an operator.
    Input,
    /// It sends the caller a final response, even if only a timer has caused that.
    FinalResponse,
}

/// The lineage of an owned call, and what only its owner knows.
#[derive(Debug)]
pub(super) struct Divergence {
    lineage: Lineage,
    /// The last served step that was committed when `lineage.served` was set. It stands in for
    /// `lineage.served` until that is committed too.
    served_before: Step,
    /// A holder has been absent since this member took the call over or last reconciled it.
    had_absent: bool,
    /// When an absent holder last returned.
    returned_at: Option<Instant>,
    /// The previous owner, if the call had already ended there.
    ended_by: Option<MemberId>,
}

impl Divergence {
    pub(super) fn new(lineage: Lineage, ended_by: Option<MemberId>) -> Box<Self> {
        Box::new(Self {
            served_before: lineage.served,
            had_absent: !lineage.absent.is_empty(),
            lineage,
            returned_at: None,
            ended_by,
        })
    }

    pub(super) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns the last served step whose outputs could be released.
    fn committed_served_step(&self, committed: Version) -> Step {
        if self.lineage.served.version <= committed {
            self.lineage.served
        } else {
            self.served_before
        }
    }
}

/// How a discarded record of a call differs from the owner's, which does not contain it.
#[derive(Clone, Copy, Debug)]
pub struct Fork {
    /// The version of the owner's last served step, if the other record lacks that step.
    pub ours: Option<Version>,
    /// The version of the other record's last served step, if the owner lacks that step.
    pub theirs: Option<Version>,
    /// How the revision of the other record's CDR compares with the owner's.
    pub revisions: Ordering,
}

/// The state with which a call continues after a fork.
#[derive(Clone, Debug)]
pub struct Reconciled {
    /// The state.
    pub state: Bytes,
    /// Whether it has ended.
    pub end: Ending,
    /// Whether a CDR was delivered from the state that is discarded.
    pub corrects_cdr: bool,
}

impl<HeldOutput> OwnedCall<HeldOutput> {
    /// Returns the initial divergence of a call whose steps have not been tracked. All committed
    /// steps count as served.
    fn initial_divergence(&self) -> Box<Divergence> {
        let ballot = self.record.ballot;
        let mut divergence = Divergence::new(Lineage::new((ballot, self.committed)), None);
        if self.is_serving {
            divergence.lineage.served = Step::new(self.record.rank());
        }
        divergence
    }

    /// Returns the divergence, and starts to track it if necessary.
    fn divergence(&mut self) -> &mut Divergence {
        let divergence = self
            .divergence
            .take()
            .unwrap_or_else(|| self.initial_divergence());
        self.divergence.insert(divergence)
    }

    /// Returns the former holders of the record that are out of contact and may be running.
    fn absent_holders(&self) -> &[MemberId] {
        match &self.divergence {
            Some(divergence) => &divergence.lineage.absent,
            None => &[],
        }
    }

    /// Returns whether this is a tombstone that only an absent holder still needs.
    pub(crate) fn is_kept_for_absent(&self, now: Instant) -> bool {
        self.record.has_ended()
            && self.has_absent_holder()
            && u128::from(self.age_ms(now)) >= T1_X64.as_millis()
    }

    /// Returns whether another member may yet report a state of the call: a holder is absent, or
    /// has returned within [`REPORT_TIME`].
    pub(crate) fn awaits_report(&self, now: Instant) -> bool {
        let returned_at = self
            .divergence
            .as_ref()
            .and_then(|divergence| divergence.returned_at);
        self.has_absent_holder() || returned_at.is_some_and(|at| now.since(at) < REPORT_TIME)
    }

    /// Returns the revision of the call's CDR.
    pub(crate) fn revision(&self) -> u32 {
        self.divergence
            .as_ref()
            .map_or(0, |divergence| divergence.lineage.revision)
    }

    /// Notes that the current version is a served step.
    ///
    /// Most calls have no lineage and need none. If this member is cut off from the others
    /// (`is_cut_off`), it starts one now. It finds the call's replicas absent only later, and would
    /// not have tracked this step by then.
    pub(crate) fn note_served(&mut self, cause: StepCause, is_cut_off: bool) {
        if cause == StepCause::Input {
            self.last_input = self.record.version;
        }
        self.is_serving = true;

        if !is_cut_off && self.divergence.is_none() {
            return;
        }

        let rank = self.record.rank();
        let committed = self.committed;
        let divergence = self.divergence();
        divergence.served_before = divergence.committed_served_step(committed);
        divergence.lineage.served = Step::new(rank);
    }

    /// Adds `member` to the absent holders if it is absent and may be running the call.
    fn note_if_absent(&mut self, cx: &ClusterContext<HeldOutput>, member: MemberId) {
        let key = self.record.key;
        let ended_by = self
            .divergence
            .as_ref()
            .and_then(|divergence| divergence.ended_by);
        // A member that has the tombstone will not continue the call.
        let has_tombstone =
            self.record.has_ended() && (self.is_acked_by(member) || ended_by == Some(member));
        if key.is_name() || has_tombstone || self.absent_holders().contains(&member) {
            return;
        }

        // A holder that has restarted, has left or has a closed port is taken not to be running the
        // call, so no tombstone is kept for it.
        if cx.may_run_unseen(member, key) {
            let divergence = self.divergence();
            divergence.lineage.add_absent(member);
            divergence.had_absent = true;
        }
    }

    /// Adds the record's absent replicas to the absent holders, before they are replaced.
    pub(super) fn note_absent_replicas(&mut self, cx: &ClusterContext<HeldOutput>) {
        for member in self.record.listed().collect::<Members>() {
            self.note_if_absent(cx, member);
        }
    }

    /// Returns whether an absent holder is in contact again.
    pub(crate) fn has_returned_holder(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        self.absent_holders().iter().any(|holder| {
            cx.responding_incarnation(*holder, self.record.key)
                .is_some()
        })
    }

    /// Returns whether an absent holder is in contact again, and has not restarted meanwhile.
    pub(crate) fn has_returned_holder_without_restart(
        &self,
        cx: &ClusterContext<HeldOutput>,
    ) -> bool {
        self.absent_holders().iter().any(|holder| {
            let current = cx.responding_incarnation(*holder, self.record.key);
            current.is_some_and(|current| current.incarnation.boot == holder.incarnation.boot)
        })
    }

    /// Returns what has become of an absent `holder`.
    fn holder_status(&self, cx: &ClusterContext<HeldOutput>, holder: MemberId) -> HolderStatus {
        match cx.responding_incarnation(holder, self.record.key) {
            Some(current) if self.record.lists(current) => {
                if self.is_acked_by(current) {
                    HolderStatus::UpToDate
                } else {
                    HolderStatus::Returning
                }
            }
            // The holder may drop its replica only once the current replicas have the record (rule
            // 18).
            Some(current) if self.is_quiescent() => HolderStatus::Releasable(current),
            Some(_) => HolderStatus::Returning,
            None if cx.has_stopped(holder) => HolderStatus::Stopped,
            None => HolderStatus::Absent,
        }
    }

    /// Forgets the absent holders that have stopped, or have returned and been sent the record or a
    /// release. Both frames carry this member's ballot, so a holder that still owns the call under
    /// a lower ballot yields.
    ///
    /// A member that yields then reports its own state, so a tombstone is kept for that report.
    pub(super) fn remove_resolved_holders(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) {
        // Iterate backwards, because entries are removed.
        for index in (0..self.absent_holders().len()).rev() {
            match self.holder_status(cx, self.absent_holders()[index]) {
                HolderStatus::Absent | HolderStatus::Returning => continue,
                HolderStatus::UpToDate => {
                    self.divergence().returned_at = Some(now);
                    self.purge_no_earlier_than(cx, now + REPORT_TIME);
                }
                HolderStatus::Releasable(current) => {
                    cx.release_replica(current, self.record.key, self.record.rank(), now);
                    self.divergence().returned_at = Some(now);
                    self.purge_no_earlier_than(cx, now + T1_X64);
                }
                HolderStatus::Stopped => self.purge_no_earlier_than(cx, now),
            }

            self.divergence().lineage.absent.remove(index);
        }
    }

    /// If the call has ended, sets the timer for its purge, which is due at `earliest` or later.
    fn purge_no_earlier_than(&mut self, cx: &mut ClusterContext<HeldOutput>, earliest: Instant) {
        if let Some(purge_at) = &mut self.purge_at {
            *purge_at = (*purge_at).max(earliest);
            cx.timers
                .set(*purge_at, ClusterTimer::Purge(self.record.key));
        }
    }

    /// Brings the absent holders up to date before a purge.
    ///
    /// Besides the record's replicas, this considers *strays*, which may have a replica without
    /// being listed, and members that have not acknowledged the release of theirs.
    pub(super) fn update_absent_holders(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) {
        let gone: Vec<MemberId> = self
            .record
            .listed()
            .chain(self.transient.stray.iter().copied())
            .chain(cx.streams.releases.awaiting(self.record.key))
            .filter(|holder| cx.view().is_gone(*holder))
            .collect();
        for member in gone {
            self.note_if_absent(cx, member);
        }

        self.remove_resolved_holders(cx, now);
    }

    /// Returns whether the lineage lists an absent holder.
    pub(super) fn has_absent_holder(&self) -> bool {
        !self.absent_holders().is_empty()
    }

    /// Returns the record to report to the `next` owner, or `None` if that owner cannot lack any
    /// step that endpoints have seen. Only an active call is reported, and never a named record,
    /// whose state is merged instead.
    pub(crate) fn record_to_report(&mut self, next: MemberId, now: Instant) -> Option<Record> {
        let had_absent = self
            .divergence
            .as_ref()
            .is_some_and(|divergence| divergence.had_absent);
        // This member may not have noticed that a replica was cut off.
        let is_other_node = next.node != self.record.ballot.owner.node;
        let may_lack = had_absent || (is_other_node && !self.is_acked_by(next));

        if !may_lack || self.stage != Stage::Active || self.record.key.is_name() {
            return None;
        }

        let only_timers_ran =
            self.is_withheld && !self.has_committed_alone && self.last_input <= self.committed;
        if only_timers_ran {
            // No message has been served since a replica acknowledged the record, and the outputs
            // of the timers were withheld. The next owner therefore lacks nothing that endpoints
            // saw.
            return None;
        }

        Some(self.record_without_held_outputs(now))
    }

    /// Returns the record of an owner that drops its held outputs. Steps that are not committed do
    /// not count as served in it, because no endpoint has seen them.
    pub(super) fn record_without_held_outputs(&mut self, now: Instant) -> Record {
        let mut record = self.record_with_age(now);
        let committed = self.committed;

        let divergence = self.divergence();
        let mut lineage = divergence.lineage.clone();
        lineage.served = divergence.committed_served_step(committed);
        lineage.write(&mut record);

        record
    }

    /// Compares a record that another owner has discarded with this one. Returns `None` if this one
    /// contains it. The record is unchanged, but the call's lineage is tracked from now on.
    pub(crate) fn compare_with(&mut self, other: &Record) -> Option<Fork> {
        let our_rank = self.record.rank();
        let committed = self.committed;
        let divergence = self.divergence();
        let our_lineage = &divergence.lineage;
        let their_lineage = Lineage::of(other);
        if our_lineage.contains(our_rank, Step::new(other.rank())) {
            return None;
        }

        let our_step = divergence.committed_served_step(committed);
        let their_step = their_lineage.served;
        let they_lack_ours = !their_lineage.contains(other.rank(), our_step);
        let we_lack_theirs = !our_lineage.contains(our_rank, their_step);

        Some(Fork {
            ours: they_lack_ours.then_some(our_step.version),
            theirs: we_lack_theirs.then_some(their_step.version),
            revisions: their_lineage.revision.cmp(&our_lineage.revision),
        })
    }

    /// Replaces the state with the `result` of a fork with `other`, so that this record descends
    /// from both.
    ///
    /// The new version is not replicated: the caller claims the call again. A record's *lease* is
    /// the limit of the CSeq numbers that its owner may use (rule 23), and that claim continues
    /// above the leases of both records.
    pub(crate) fn reconcile(&mut self, other: &Record, result: Reconciled, now: Instant) {
        self.set_state(result.state, now);
        let before = Step::new(self.record.rank());
        self.divergence().lineage.add(before);

        let record = &mut self.record;
        if other.ballot > record.ballot {
            // A competing claim must prefer this record to the other one.
            record.ballot.epoch = other.ballot.epoch.saturating_add(1);
        }
        record.version = record.version.max(other.version) + 1;
        record.lease = record.lease.max(other.lease);
        record.end = result.end;

        let rank = record.rank();
        let divergence = self.divergence();
        divergence.lineage.merge(&Lineage::of(other), other.rank());
        divergence.lineage.revision += u32::from(result.corrects_cdr);
        divergence.lineage.served = Step::new(rank);
        divergence.had_absent = false;
    }
}
