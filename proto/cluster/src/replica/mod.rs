//! The replica's side of the protocol: stores other owners' records and decides on other members'
//! claims.
//!
//! `apply` stores, acknowledges and drops the replicas of calls. `named_merge` does that for named
//! records, such as a user's registrations, whose states are merged. `promise` replies to members
//! that want to become the owner.

mod apply;
mod named_merge;
mod promise;

use std::collections::BTreeMap;

use callring_base::ids::{Ballot, CallId};

pub(super) use self::named_merge::PendingMerges;
use crate::claim::ClaimHandler;
use crate::context::ClusterContext;
use crate::ownership::OwnerHandler;
use crate::records::RecordTable;
use crate::recovery::PendingRecords;

/// Another member's claim that waits until the owner replies to this member, or is unreachable.
#[derive(Clone, Copy, Debug)]
struct DeferredClaim {
    /// The epoch that is claimed, and the claimant as its owner.
    ballot: Ballot,
    /// The owner's reply to the query whether it still owns the call.
    owner_reply: OwnerReply,
}

/// An owner's reply to the query whether it still owns a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerReply {
    /// No reply yet.
    Pending,
    /// It still owns the call.
    StillOwner,
    /// It has yielded to a higher ballot, as in a handover (rule 16).
    Yielded,
}

/// The deferred claims, by call.
#[derive(Debug, Default)]
pub(super) struct DeferredClaims(BTreeMap<CallId, Vec<DeferredClaim>>);

impl DeferredClaims {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn has(&self, key: CallId) -> bool {
        self.0.contains_key(&key)
    }
}

/// Handles replicas, with access to the context, the record table, deferred claims, pending merges
/// and the records loaded from the store.
#[derive(Debug)]
pub(super) struct ReplicaHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
    pub(super) records: &'a mut RecordTable<HeldOutput>,
    pub(super) deferred_claims: &'a mut DeferredClaims,
    pub(super) merges: &'a mut PendingMerges,
    /// The records that were loaded from the store, and are not restored or dropped yet.
    pub(super) recovering: &'a PendingRecords,
}

impl<HeldOutput> ReplicaHandler<'_, HeldOutput> {
    /// Returns the owner's handler, because an incoming record can make this member yield.
    fn owner(&mut self) -> OwnerHandler<'_, HeldOutput> {
        OwnerHandler {
            cx: self.cx,
            records: self.records,
        }
    }

    /// Returns the claimant's handler, because an incoming record can abort a claim.
    fn claimant(&mut self) -> ClaimHandler<'_, HeldOutput> {
        ClaimHandler {
            cx: self.cx,
            records: self.records,
        }
    }
}
