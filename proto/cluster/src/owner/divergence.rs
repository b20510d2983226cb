//! Tracks what an owner does while another member may be running the same call, and brings the two
//! together when that member returns (PROTOCOL.md rules 20 and 22).
//!
//! An *absent holder* is a former owner or replica that is out of contact and may be running. The
//! owner lists those in the call's [`Lineage`], and keeps even a tombstone until each has returned
//! or stopped. It also tracks the last *served step*: the last version that an endpoint caused or
//! saw. At the heal, [`OwnedCall::fork`] shows which side has served steps that the other lacks,
//! and the shard selects the state with which [`OwnedCall::reconcile`] continues.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{OwnedCall, Stage};
use crate::context::{ClusterContext, ClusterTimer};
use crate::lineage::{Lineage, Step};
use crate::wire::{Ending, Members, Record};
use callring_base::ids::{MemberId, Version};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

/// The time for a member that has stored the record to report its own state, with retries.
const REPORT_TIME: Duration = Duration::from_secs(5);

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
    /// The last served step that was committed when `lineage.served` was set.
    served_before: Step,
    /// A holder has been absent while this member owned the call.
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
    fn served(&self, committed: Version) -> Step {
        if self.lineage.served.version <= committed {
            self.lineage.served
        } else {
            self.served_before
        }
    }
}

/// How a discarded record of a call differs from the owner's.
#[doc(hidden)]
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
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Reconciled {
    /// The state.
    pub state: Bytes,
    /// Whether it has ended.
    pub end: Ending,
    /// Whether a CDR was delivered from the state that is discarded.
    pub corrects_cdr: bool,
}

impl<H> OwnedCall<H> {
    /// Returns the initial divergence of a call whose steps have not been tracked. All committed
    /// steps count as served.
    fn untracked(&self) -> Box<Divergence> {
        let ballot = self.record.ballot;
        let mut divergence = Divergence::new(Lineage::new((ballot, self.committed)), None);
        if self.is_serving {
            divergence.lineage.served = Step::new(self.record.rank());
        }
        divergence
    }

    /// Returns the divergence, and starts to track it if necessary.
    fn divergence(&mut self) -> &mut Divergence {
        let divergence = self.divergence.take().unwrap_or_else(|| self.untracked());
        self.divergence.insert(divergence)
    }

    /// Returns the former holders of the record that are out of contact and may be running.
    fn absent(&self) -> &[MemberId] {
        match &self.divergence {
            Some(divergence) => &divergence.lineage.absent,
            None => &[],
        }
    }

    /// Returns whether this is a tombstone that only an absent holder still needs.
    pub(crate) fn is_kept_for_absent(&self, now: Instant) -> bool {
        self.record.has_ended()
            && !self.absent().is_empty()
            && u128::from(self.age_ms(now)) >= T1_X64.as_millis()
    }

    /// Returns whether another member may yet report a state of the call.
    pub(crate) fn awaits_report(&self, now: Instant) -> bool {
        let returned_at = self
            .divergence
            .as_ref()
            .and_then(|divergence| divergence.returned_at);
        !self.absent().is_empty() || returned_at.is_some_and(|at| now.since(at) < REPORT_TIME)
    }

    /// Returns the revision of the call's CDR.
    pub(crate) fn revision(&self) -> u32 {
        self.divergence
            .as_ref()
            .map_or(0, |divergence| divergence.lineage.revision)
    }

    /// Notes that the current version is a served step. A member that `is_cut_off` starts a
    /// lineage, because it finds its replicas absent only later.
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
        divergence.served_before = divergence.served(committed);
        divergence.lineage.served = Step::new(rank);
    }

    /// Remembers a holder of the record if it is absent and may be running.
    fn note_holder(&mut self, cx: &ClusterContext<H>, member: MemberId) {
        let key = self.record.key;
        let ended_by = self
            .divergence
            .as_ref()
            .and_then(|divergence| divergence.ended_by);
        let knows_end =
            self.record.has_ended() && (self.is_acked_by(member) || ended_by == Some(member));
        let is_new = !key.is_name() && !knows_end && !self.absent().contains(&member);

        if is_new && cx.may_run_unseen(member, key) {
            let divergence = self.divergence();
            divergence.lineage.add_absent(member);
            divergence.had_absent = true;
        }
    }

    /// Remembers the listed members that are absent, before they are replaced.
    pub(super) fn note_holders(&mut self, cx: &ClusterContext<H>) {
        for member in self.record.listed().collect::<Members>() {
            self.note_holder(cx, member);
        }
    }

    /// Returns whether an absent holder is in contact again.
    pub(crate) fn has_returned_holder(&self, cx: &ClusterContext<H>) -> bool {
        self.absent().iter().any(|holder| {
            cx.responding_incarnation(*holder, self.record.key)
                .is_some()
        })
    }

    /// Returns whether an absent holder is in contact again, and has not restarted meanwhile.
    pub(crate) fn has_surviving_holder(&self, cx: &ClusterContext<H>) -> bool {
        self.absent().iter().any(|holder| {
            let current = cx.responding_incarnation(*holder, self.record.key);
            current.is_some_and(|current| current.incarnation.boot == holder.incarnation.boot)
        })
    }

    /// Forgets the absent holders that have stopped, and contacts those that have returned. Either
    /// the record or a release then reaches such a member, and the lower ballot yields.
    pub(super) fn settle_holders(&mut self, cx: &mut ClusterContext<H>, now: Instant) {
        let key = self.record.key;
        // Iterate backwards, because settled holders are removed.
        for index in (0..self.absent().len()).rev() {
            let member = self.absent()[index];
            // A tombstone must outlast the report of that member's state. `report_time` is the time
            // allowed for it, or `None` if the member cannot be forgotten yet.
            let report_time = match cx.responding_incarnation(member, key) {
                Some(current) if self.record.lists(current) => {
                    self.is_acked_by(current).then_some(REPORT_TIME)
                }
                // Rule 18: other members must have the record first.
                Some(current) if self.is_quiescent() => {
                    cx.release_replica(current, key, self.record.rank(), now);
                    Some(T1_X64)
                }
                Some(_) => None,
                None => cx.has_stopped(member).then_some(Duration::ZERO),
            };

            let Some(report_time) = report_time else {
                continue;
            };

            let divergence = self.divergence();
            divergence.lineage.absent.remove(index);
            divergence.returned_at = if report_time.is_zero() {
                None
            } else {
                Some(now)
            };
            // The purge is due 64*T1 after `ended_at`, so this moves it to the end of
            // `report_time`.
            if let Some(ended_at) = &mut self.ended_at {
                *ended_at = (*ended_at).max(now + report_time - T1_X64);
                cx.timers.set(*ended_at + T1_X64, ClusterTimer::Purge(key));
            }
        }
    }

    /// Returns whether a member that may have the call is still absent.
    pub(super) fn has_absent_holder(&mut self, cx: &mut ClusterContext<H>, now: Instant) -> bool {
        let gone: Vec<MemberId> = self
            .record
            .listed()
            .chain(self.transient.stray.iter().copied())
            .chain(cx.streams.releases.awaiting(self.record.key))
            .filter(|holder| cx.view().is_gone(*holder))
            .collect();
        for member in gone {
            self.note_holder(cx, member);
        }

        self.settle_holders(cx, now);
        !self.absent().is_empty()
    }

    /// Returns the record to report to the `next` owner, if that owner may lack steps of it.
    pub(crate) fn diverged(&mut self, next: MemberId, now: Instant) -> Option<Record> {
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
            // Only timers have run since a replica acknowledged the record, with no effect.
            return None;
        }

        Some(self.abandoned_record(now))
    }

    /// Returns the record of an owner that drops its held outputs. Steps that are not committed do
    /// not count as served in it, because no endpoint has seen them.
    pub(super) fn abandoned_record(&mut self, now: Instant) -> Record {
        let mut record = self.aged(now);
        let committed = self.committed;

        let divergence = self.divergence();
        let mut lineage = divergence.lineage.clone();
        lineage.served = divergence.served(committed);
        lineage.write(&mut record);

        record
    }

    /// Compares a discarded record with this one. Returns `None` if this one contains it.
    pub(crate) fn fork(&mut self, other: &Record) -> Option<Fork> {
        let our_rank = self.record.rank();
        let committed = self.committed;
        let divergence = self.divergence();
        let our_lineage = &divergence.lineage;
        let their_lineage = Lineage::of(other);
        if our_lineage.contains(our_rank, Step::new(other.rank())) {
            return None;
        }

        let our_step = divergence.served(committed);
        let their_step = their_lineage.served;
        let they_lack_ours = !their_lineage.contains(other.rank(), our_step);
        let we_lack_theirs = !our_lineage.contains(our_rank, their_step);

        Some(Fork {
            ours: they_lack_ours.then_some(our_step.version),
            theirs: we_lack_theirs.then_some(their_step.version),
            revisions: their_lineage.revision.cmp(&our_lineage.revision),
        })
    }

    /// Replaces the state after a fork with `other`. The version is not replicated: the caller
    /// claims the call again, which also moves the CSeq numbers above both leases.
    pub(crate) fn reconcile(&mut self, other: &Record, result: Reconciled, now: Instant) {
        self.keep_state(result.state, now);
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
