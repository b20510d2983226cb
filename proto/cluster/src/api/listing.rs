//! Queries for commands that list the records of the whole cluster.
//!
//! Each member lists the records that it owns. A record whose owner changes or fails meanwhile
//! could then appear in no member's list. These queries identify such records, and the members
//! whose records may be missing.
//!
//! The table in `context/mod.rs` defines `is_in_minority` and `has_stopped`.

use crate::dispatch::Cluster;
use crate::records::Role;
use crate::view::MemberState;
use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::time::{Instant, millis};

impl<HeldOutput> Cluster<HeldOutput> {
    /// Returns whether this member has a replica of a running call that may be missing from the
    /// listings of `owners`, the members that have listed their calls.
    #[must_use]
    pub fn is_unlisted_by(&self, key: CallId, owners: &[MemberId]) -> bool {
        let Some(entry) = self.records.get(key) else {
            return false;
        };
        let Some(record) = entry.record().filter(|record| !record.has_ended()) else {
            return false;
        };

        let owner = record.ballot.owner;
        let me = self.cx.me().node;
        if matches!(entry.role, Role::Claiming(_)) {
            return true;
        }
        if owner.node != me {
            return !owners.contains(&owner);
        }

        // The record names this node as its owner. It counts unless another node has taken the call
        // over, in which case it is outdated. After a planned handover it is still current.
        let has_yielded = entry.highest_ballot().owner.node != me;
        let was_handed_over = entry.handover_successor().is_some();
        !has_yielded || was_handed_over
    }

    /// Returns the milliseconds since this shard last yielded a record to another owner.
    #[must_use]
    pub fn yielded_ms(&self, now: Instant) -> Option<u32> {
        self.records.yielded_at.map(|at| millis(now.since(at)))
    }

    /// Returns the members that are down, but may be the majority on the other side of a partition.
    #[must_use]
    pub fn separated_members(&self) -> Vec<NodeId> {
        // With the majority, the calls of members that are down are taken over on this side, and
        // their new owners list them.
        if !self.cx.is_in_minority() {
            return Vec::new();
        }

        self.cx
            .view()
            .members()
            .iter()
            .filter(|member| member.state == MemberState::Down && !self.cx.has_stopped(member.id))
            .map(|member| member.id.node)
            .collect()
    }
}
