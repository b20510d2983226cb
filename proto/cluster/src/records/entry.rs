//! A member's entry for one call: its role, and what it has promised to other members.
//!
//! The member has one role at a time, so a change of role is a single assignment that drops all
//! state of the old role (PROTOCOL.md rule 8). The promise outlasts the roles. It is a *ballot*, an
//! epoch number and an owner, below which this member accepts no record. A *release mark* is the
//! ballot and version up to which an owner has allowed this member to drop its replica.

use super::pending_claim::PendingClaim;
use super::replica::Replica;
use crate::context::ClusterContext;
use crate::context::ReleaseMark;
use crate::owner::OwnedCall;
use crate::wire::Record;
use callring_base::ids::{Ballot, MemberId};
use callring_base::time::Instant;

/// How often the wait between competing claims doubles at most (rule 15).
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// This member's role for a call.
#[derive(Debug)]
pub(crate) enum Role<H> {
    /// No record, only a promise or a release mark.
    None,
    /// Holds a replica.
    Replica(Box<Replica>),
    /// Is claiming the call.
    Claiming(Box<PendingClaim>),
    /// Owns the call.
    Owned(Box<OwnedCall<H>>),
}

/// All that this member knows about a call.
#[derive(Debug)]
pub(crate) struct RecordEntry<H> {
    /// No ballot below this is stored, acked or promised (rule 4).
    pub(crate) promised: Ballot,
    /// The highest epoch that a rejection or another member's claim has revealed (rule 10).
    pub(crate) seen_epoch: u32,
    /// Records up to this mark were released and must not be stored again (rule 18). Boxed, like
    /// `handed_to`, because most calls have none.
    pub(crate) released: Option<Box<ReleaseMark>>,
    pub(crate) role: Role<H>,
    /// The successor to which this member promised its call in a handover (rule 16).
    pub(crate) handed_to: Option<Box<MemberId>>,
    /// When the role last changed, a record was last stored, or a claim was last promised. The
    /// waits of rule 15, and the expiry of an entry without a role, run from then.
    pub(crate) since: Instant,
}

impl<H> RecordEntry<H> {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            promised: Ballot::default(),
            seen_epoch: 0,
            released: None,
            role: Role::None,
            handed_to: None,
            since: now,
        }
    }

    /// Returns the record, in any role.
    pub(crate) fn record(&self) -> Option<&Record> {
        match &self.role {
            Role::None => None,
            Role::Replica(replica) => Some(&replica.record),
            Role::Claiming(claiming) => Some(claiming.best()).filter(|best| !best.is_placeholder()),
            Role::Owned(owned) => Some(owned.record()),
        }
    }

    /// Returns the highest ballot that this member knows.
    pub(crate) fn ballot(&self) -> Ballot {
        self.record()
            .map_or(self.promised, |record| record.ballot.max(self.promised))
    }

    /// Returns the record to store, if any.
    pub(crate) fn stored(&self, now: Instant) -> Option<Record> {
        match &self.role {
            Role::None => None,
            Role::Replica(replica) => Some(replica.aged(now)),
            Role::Claiming(claim) => {
                Some(claim.replica().aged(now)).filter(|record| !record.is_placeholder())
            }
            Role::Owned(owned) => (!owned.is_early()).then(|| owned.aged(now)),
        }
    }

    pub(crate) fn owned(&self) -> Option<&OwnedCall<H>> {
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
                self.since = now;
                Some(claim)
            }
            other => {
                self.role = other;
                None
            }
        }
    }

    /// Returns the time before which this member must not supersede another member's claim. It is
    /// later for each claim that has failed since the replica was written (rule 15).
    pub(crate) fn backoff_until(&self, cx: &ClusterContext<H>) -> Option<Instant> {
        let claimant = self.promised.owner;
        let replica_epoch = self.replica()?.record.ballot.epoch;
        // Each claim since the replica was written has raised the epoch.
        let claims = self.promised.epoch.checked_sub(replica_epoch)?;

        // A ballot that has only fenced this member may belong to a claim that failed long ago.
        let is_contended = claims > 1
            && self.seen_epoch >= self.promised.epoch
            && claimant != cx.me()
            && !cx.view().is_gone(claimant);
        if !is_contended {
            return None;
        }

        let factor = 1 << claims.min(BACKOFF_DOUBLINGS_MAX);
        Some(self.since + cx.fenced_wait() * factor)
    }

    /// Raises the promise to `ballot`.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        self.promised = self.promised.max(ballot);
    }

    /// Raises the release mark, and the promise with it.
    pub(crate) fn release_up_to(&mut self, mark: ReleaseMark) {
        let (ballot, _) = mark;
        self.promise(ballot);

        let known = self.released.get_or_insert_with(|| Box::new(mark));
        **known = mark.max(**known);
    }

    /// Returns whether this member has handed the call over to the owner of `ballot`.
    pub(crate) fn is_handed_to(&self, ballot: Ballot) -> bool {
        self.handed_to.as_deref() == Some(&ballot.owner)
    }

    /// Returns the successor of a handover, unless another member has been promised since.
    pub(crate) fn successor(&self) -> Option<MemberId> {
        let owner = self.promised.owner;
        self.is_handed_to(self.promised).then_some(owner)
    }
}
