//! Changes the replica set of an owned call (PROTOCOL.md rules 3 and 17).
//!
//! A silent replica is replaced at once. Moving replicas to match the ring is left to maintenance.
//! Records travel only on direct links, so the test is `is_absent`, even if the replica responds
//! through a third member. The table in `context/mod.rs` defines that predicate.
//!
//! A change takes two versions, like joint consensus. The first lists the new replicas as `members`
//! and the previous ones as `old`, and outputs then need acks from both lists. Once it is
//! committed, the second empties `old`, and the members that have left are *released*: they may
//! drop their replicas. *Stray* members, which have a replica without being listed, are released
//! with them.
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use std::collections::BTreeSet;

use callring_base::time::Instant;

use super::{OwnedCall, Stage};
use crate::context::ClusterContext;
use crate::sabotage::Break;
use crate::wire::Members;

impl<HeldOutput> OwnedCall<HeldOutput> {
    /// Returns whether the call is active and has no `old` replicas left from an earlier change.
    fn can_reconfigure(&self) -> bool {
        self.stage == Stage::Active && self.record.old.is_empty()
    }

    /// Returns whether a replica must be replaced, and no other reconfiguration is in progress.
    pub(super) fn needs_repair(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        if !self.can_reconfigure() {
            return false;
        }

        let key = self.record.key;
        self.record
            .members
            .iter()
            .any(|member| cx.is_absent(*member, key))
            || self.lacks_off_site(cx)
            || self.needs_reader_first(cx)
    }

    /// Returns whether all replicas are in this site although one could be in another.
    fn lacks_off_site(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        let off_site = cx.missing_off_site(self.record.key, &self.record.members);
        off_site.is_some() && cx.policy.copies > 1
    }

    /// Returns whether the call has too few replicas, an absent one, or none in another site that
    /// could have one, or whether its successor should be a member that can read it.
    pub(crate) fn is_under_replicated(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        let record = &self.record;
        let awaits_member = self.awaits_replica_target
            && !record.has_ended()
            && cx.topology.alone_since().is_none();
        if self.stage == Stage::LocalOnly && !awaits_member {
            return false;
        }

        record.members.len() + 1 < cx.policy.copies
            || record
                .listed()
                .any(|member| cx.is_absent(member, record.key))
            || self.lacks_off_site(cx)
            || self.needs_reader_first(cx)
    }

    /// Returns whether a call lists more replicas than the policy requires. That happens if its old
    /// replicas were kept because the new ones were silent.
    pub(crate) fn is_over_replicated(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        self.record.members.len() >= cx.policy.copies && !self.record.key.is_name()
    }

    /// Replaces missing replicas if there are candidates. Only one reconfiguration runs at a time.
    pub(crate) fn repair(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.note_absent_replicas(cx);
        if !self.can_reconfigure() {
            return;
        }

        let members = self.proposed_replicas(cx);
        let listed = &self.record.members;
        let has_new_member = members.iter().any(|member| !listed.contains(member));

        // After a takeover, the record may list more replicas than needed. A replica that is gone
        // can then be dropped without a replacement.
        let is_complete = members.len() + 1 >= cx.policy.copies;
        let can_drop_gone = is_complete && listed.iter().any(|member| cx.view().is_gone(*member));

        let is_reordered = members.len() == listed.len() && members != *listed;

        // Silent members stay listed until they are replaced, because they may hold the only
        // replica.
        if has_new_member || can_drop_gone || is_reordered {
            self.change_members(cx, members, now);
        }
    }

    /// Returns the listed replicas that are not absent, completed from the ring.
    pub(super) fn proposed_replicas(&self, cx: &ClusterContext<HeldOutput>) -> Members {
        let members = cx.propose_replicas(self.record.key, &self.record.members);
        self.with_reader_first(cx, members)
    }

    /// Returns the replica set that the ring proposes.
    pub(super) fn ring_replicas(&self, cx: &ClusterContext<HeldOutput>) -> Members {
        let count = cx.policy.copies.saturating_sub(1);
        let members = cx
            .topology
            .ring_candidates(self.record.key, count, |_| false);
        self.with_reader_first(cx, members.into_iter().collect())
    }

    /// Moves the replicas to the ring's proposal, unless any member involved is absent.
    pub(crate) fn move_replicas(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        if !self.can_reconfigure() {
            return;
        }

        let key = self.record.key;
        let members = self.ring_replicas(cx);
        let listed = &self.record.members;
        let is_unchanged =
            members.len() == listed.len() && members.iter().all(|member| listed.contains(member));
        if is_unchanged || members.is_empty() {
            return;
        }
        if members
            .iter()
            .chain(listed)
            .any(|member| cx.is_absent(*member, key))
        {
            return;
        }

        self.change_members(cx, members, now);
        self.advance(cx, now);
    }

    /// Starts a reconfiguration (rule 17). Outputs need acks from both lists until it is committed
    /// in both.
    pub(crate) fn change_members(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        members: Members,
        now: Instant,
    ) {
        self.record.old = std::mem::replace(&mut self.record.members, members);
        if cx.breaks(Break::NoOldList) {
            // Release the old replicas before the new ones have the record.
            let mark = self.record.rank();
            for old in std::mem::take(&mut self.record.old) {
                cx.release_replica(old, self.record.key, mark, now);
            }
            return self.replicate_next_version_now(cx, now);
        }

        self.transient.reconfiguration = Some(self.record.version + 1);
        tracing::debug!(
            key = ?self.record.key,
            from = ?self.record.old,
            to = ?self.record.members,
            "replica set changed"
        );
        self.replicate_next_version_now(cx, now);
    }

    /// Completes a reconfiguration once it is committed in both lists, and releases the old
    /// replicas (rule 17). If no new replica has acknowledged anything, the old ones are kept
    /// instead. Returns whether the reconfiguration has ended in either way.
    pub(super) fn finish_reconfiguration(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) -> bool {
        let change = self.transient.reconfiguration;
        if change.is_none_or(|change| self.committed < change) {
            return false;
        }

        self.note_absent_replicas(cx);
        if cx.policy.copies > 1 && self.has_no_acks_from_members() {
            self.keep_silent_replicas(cx, now);
            return true;
        }

        if self.is_reconfiguration_unacked(cx) {
            return false;
        }

        self.release_old_replicas(cx, now);
        true
    }

    /// Writes the second version of a change, which empties `old`, and releases the old replicas
    /// and strays that are not among the new ones.
    fn release_old_replicas(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.transient.reconfiguration = None;
        // The leaving members may have been sent records up to this version.
        let latest = self.record.rank();
        let stray = std::mem::take(&mut self.transient.stray);
        let old = std::mem::take(&mut self.record.old);
        let members = &self.record.members;

        // A member that is gone may be listed in a new incarnation, whose replica must stay.
        let stays = |holder| {
            let current = cx.topology.live_incarnation(holder).unwrap_or(holder);
            members.contains(&holder) || members.contains(&current)
        };
        let leaving: BTreeSet<_> = old
            .into_iter()
            .chain(stray)
            .filter(|holder| !stays(*holder))
            .collect();

        cx.stats.repaired += 1;
        self.replicate_next_version_now(cx, now);
        for member in leaving {
            cx.release_replaced_replica(member, self.record.key, latest, now);
        }
    }

    /// Returns whether a present member has yet to acknowledge the change. The release must wait
    /// for that: it makes earlier versions obsolete (rule 13), and the member may have no other.
    fn is_reconfiguration_unacked(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        self.record.members.iter().any(|&member| {
            self.acks.version(member) < self.transient.reconfiguration
                && !cx.is_absent(member, self.record.key)
        })
    }

    /// Returns whether no new member has acknowledged anything of this ballot, in which case the
    /// change is committed only because they are all absent.
    fn has_no_acks_from_members(&self) -> bool {
        self.record
            .members
            .iter()
            .all(|member| self.acks.version(*member).is_none())
    }

    /// Keeps the silent members listed, because none has replaced them. If this member fails next,
    /// their replicas are all that is left of the call.
    fn keep_silent_replicas(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        let others: BTreeSet<_> = self
            .record
            .listed()
            .chain(self.transient.stray.iter().copied())
            .filter(|other| *other != cx.me())
            .collect();
        let (gone, kept): (Members, Members) = others
            .into_iter()
            .partition(|other| cx.view().is_gone(*other));

        self.transient.reconfiguration = None;
        // Later incarnations of members that are gone are released once another member has the
        // call.
        self.transient.stray = gone
            .into_iter()
            .filter(|gone| cx.topology.may_keep_replicas(*gone))
            .collect();

        self.record.old.clear();
        self.record.members = kept;
        self.replicate_next_version_now(cx, now);
    }
}
