//! A member's entry for one call: its role, and what it has promised to other members.
//!
//! The member has one role at a time, so a change of role is a single assignment that drops all
//! state of the old role (PROTOCOL.md rule 8). The promise outlasts the roles. It is a ballot below
//! which this member accepts no record.

use callring_base::ids::{Ballot, MemberId};
use callring_base::time::Instant;

use super::gauges::Contribution;
use super::pending_claim::PendingClaim;
use super::replica::Replica;
use crate::context::ClusterContext;
use crate::context::ReleaseMark;
use crate::owner::OwnedCall;
use crate::wire::Record;

/// The most times that the wait between competing claims is doubled (rule 15).
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// This member's role for a call.
#[derive(Debug)]
pub(crate) enum Role<HeldOutput> {
    /// No record, only a promise or a release mark.
    None,
    /// Holds a replica.
    Replica(Box<Replica>),
    /// Is trying to become the owner, and waits for the other members' promises.
    Claiming(Box<PendingClaim>),
    /// Owns the call.
    Owned(Box<OwnedCall<HeldOutput>>),
}

/// All that this member knows about a call.
#[derive(Debug)]
pub(crate) struct RecordEntry<HeldOutput> {
    /// The highest ballot promised. Records and claims of lower ballots are rejected (rule 4).
    pub(crate) promised: Ballot,
    /// The highest epoch that a rejection or another member's claim has revealed. This member's
    /// next claim must be above it (rule 10).
    pub(crate) seen_epoch: u32,
    /// Records up to this mark were released and must not be stored again (rule 18). Boxed, like
    /// `handed_to`, because most calls have none.
    pub(crate) release_mark: Option<Box<ReleaseMark>>,
    pub(crate) role: Role<HeldOutput>,
    /// The successor to which this member promised its call in a handover (rule 16).
    pub(crate) handed_to: Option<Box<MemberId>>,
    /// When the role last changed, a record was last stored, or a claim was last promised. Three
    /// periods start at this time: a former owner's wait for the new owner's record, the back-off
    /// between competing claims (both rule 15), and the lifetime of an entry without a role.
    pub(crate) changed_at: Instant,
    /// What the gauges include of this entry, unless it may have changed since they were counted.
    pub(super) counted: Option<Contribution>,
}

impl<HeldOutput> RecordEntry<HeldOutput> {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            promised: Ballot::default(),
            seen_epoch: 0,
            release_mark: None,
            role: Role::None,
            handed_to: None,
            changed_at: now,
            counted: None,
        }
    }

    /// Returns the latest record known here, in any role. During a claim, that may be one from
    /// another member's promise. It omits a *placeholder*, the empty record from which a claim
    /// starts if the record may not exist yet.
    pub(crate) fn record(&self) -> Option<&Record> {
        match &self.role {
            Role::None => None,
            Role::Replica(replica) => Some(&replica.record),
            Role::Claiming(claiming) => Some(claiming.best()).filter(|best| !best.is_placeholder()),
            Role::Owned(owned) => Some(owned.record()),
        }
    }

    /// Returns the highest ballot that this member knows.
    pub(crate) fn highest_ballot(&self) -> Ballot {
        self.record()
            .map_or(self.promised, |record| record.ballot.max(self.promised))
    }

    /// Returns the record to write to the store, with its current age. Unlike `record`, it returns
    /// the local replica during a claim, and nothing for a call that has never been replicated.
    pub(crate) fn record_to_persist(&self, now: Instant) -> Option<Record> {
        match &self.role {
            Role::None => None,
            Role::Replica(replica) => Some(replica.record_with_age(now)),
            Role::Claiming(claim) => {
                Some(claim.replica().record_with_age(now)).filter(|record| !record.is_placeholder())
            }
            Role::Owned(owned) => (!owned.is_local_only()).then(|| owned.record_with_age(now)),
        }
    }

    pub(crate) fn owned(&self) -> Option<&OwnedCall<HeldOutput>> {
        match &self.role {
            Role::Owned(owned) => Some(owned),
            _ => None,
        }
    }

    pub(crate) fn replica(&self) -> Option<&Replica> {
        match &self.role {
            Role::Replica(replica) => Some(replica),
            _ => None,
        }
    }

    /// Ends the claim in progress, if there is one, and leaves the entry without a role.
    pub(crate) fn take_claim(&mut self, now: Instant) -> Option<Box<PendingClaim>> {
        match std::mem::replace(&mut self.role, Role::None) {
            Role::Claiming(claim) => {
                self.changed_at = now;
                Some(claim)
            }
            other => {
                self.role = other;
                None
            }
        }
    }

    /// Returns the time before which this member must not claim the call, or `None` unless the call
    /// has been claimed repeatedly, most recently by another member.
    ///
    /// While replies are slow, two claimants could keep superseding each other, so that neither
    /// claim completes. The wait therefore doubles with each epoch that has been claimed since the
    /// replica was written (rule 15).
    pub(crate) fn backoff_until(&self, cx: &ClusterContext<HeldOutput>) -> Option<Instant> {
        let claimant = self.promised.owner;
        let replica_epoch = self.replica()?.record.ballot.epoch;
        // Each claim since the replica was written has raised the epoch.
        let claims = self.promised.epoch.checked_sub(replica_epoch)?;

        // There is contention only if an earlier claim has produced no record, and the latest one
        // is from another member that is not gone. `seen_epoch` shows that this member has seen
        // that claim or a rejection. If it has only been fenced by the ballot, the claim may have
        // failed long ago.
        let is_contended = claims > 1
            && self.seen_epoch >= self.promised.epoch
            && claimant != cx.me()
            && !cx.view().is_gone(claimant);
        if !is_contended {
            return None;
        }

        let factor = 1 << claims.min(BACKOFF_DOUBLINGS_MAX);
        Some(self.changed_at + cx.fenced_wait() * factor)
    }

    /// Raises the promise to `ballot`.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        self.promised = self.promised.max(ballot);
    }

    /// Raises the release mark, and the promise with it.
    pub(crate) fn release_up_to(&mut self, mark: ReleaseMark) {
        let (ballot, _) = mark;
        self.promise(ballot);

        let existing = self.release_mark.get_or_insert_with(|| Box::new(mark));
        **existing = mark.max(**existing);
    }

    /// Returns whether this member has handed the call over to the owner of `ballot`.
    pub(crate) fn is_handed_to(&self, ballot: Ballot) -> bool {
        self.handed_to.as_deref() == Some(&ballot.owner)
    }

    /// Returns the member to which this member has handed the call over, unless it has promised the
    /// call to a different member since.
    pub(crate) fn handover_successor(&self) -> Option<MemberId> {
        let owner = self.promised.owner;
        self.is_handed_to(self.promised).then_some(owner)
    }
}
