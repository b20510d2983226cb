//! The shard's API for partitions: acting without the majority (PROTOCOL.md rule 36), and
//! reconciling a call that has had two owners (rule 22).
//!
//! A member that has lost the others cannot tell their failure from the loss of its own network. It
//! has *contact* if an endpoint has reached it since. A member *serves* a call when it handles a
//! message from an endpoint or an operator for it.
//!
//! After a partition, two records of one call can each have versions (*steps*) that the other
//! lacks. `fork` finds the served steps that either record lacks. The shard then selects a state,
//! and passes it to `reconcile`.
//!
//! The table in `context/mod.rs` defines the predicates about members and the majority.

use crate::context::ClusterTimer;
use crate::dispatch::Cluster;
use crate::owner::{Fork, OwnedCall, Reconciled, StepCause};
use crate::wire::Record;
use callring_base::ids::{Ballot, CallId, NodeId};
use callring_base::limits::T1;
use callring_base::minority::MinorityPolicy;
use callring_base::time::Instant;

impl<HeldOutput> Cluster<HeldOutput> {
    /// Returns whether this member may act for a call without a message from an endpoint.
    pub fn may_act(&mut self, key: CallId, now: Instant) -> bool {
        self.cx.may_act(key, now)
    }

    /// Returns whether this member is in contact with the majority or with endpoints, so that the
    /// end of a call here is not merely the result of its isolation.
    pub fn is_connected(&mut self, key: CallId, now: Instant) -> bool {
        self.cx.is_connected(key, now)
    }

    /// Returns whether the tasks of an owned call may have effects now. Unless `may_act` holds,
    /// this member must have served the call since it lost the majority. Contact is not enough,
    /// because endpoints also respond to a member that has been replaced.
    pub fn may_run_tasks(&mut self, key: CallId, now: Instant) -> bool {
        if self.cx.may_act(key, now) {
            return true;
        }
        let Some(owned) = self.records.owned(key) else {
            return false;
        };
        if self.cx.seems_disconnected(now) {
            return false;
        }

        let cx = &self.cx;
        let served_at = owned.served_at;
        let minority_since = cx.initiative.minority_since();
        let alone_since = minority_since.max(cx.readiness.returned_at());
        match alone_since {
            // Without the majority, the call must have been served since this member lost it or
            // resumed serving SIP.
            Some(since) => served_at >= since && !cx.detector.is_in_grace_period(),
            // The majority is back, but the other side may have taken the call over before.
            None => cx.holds_majority(key) && !cx.initiative.has_regained_since(served_at),
        }
    }

    /// Notes that a message from an endpoint or an operator has reached an owned call. This
    /// includes `note_served`, and also updates the time that `may_run_tasks` checks.
    pub fn note_input(&mut self, key: CallId, now: Instant) {
        let initiative = &self.cx.initiative;
        let is_outdated = |owned: &OwnedCall<HeldOutput>| {
            initiative.lacks_strict_majority() || initiative.has_regained_since(owned.served_at)
        };
        // Check before the mutable access, which marks the record for the store.
        if self.records.owned(key).is_some_and(is_outdated)
            && let Some(owned) = self.records.owned_mut(key)
        {
            owned.served_at = now;
        }

        self.note_served(key);
    }

    /// Returns whether this member has given up the call that it owned at `epoch`. That is false
    /// for a call that has ended without a record.
    #[must_use]
    pub fn has_yielded(&self, key: CallId, epoch: u32) -> bool {
        match self.epoch(key) {
            Some(current) => current != epoch,
            None => self.records.get(key).is_some() || self.records.release_mark(key).is_some(),
        }
    }

    /// Returns whether the member that `hint` names is unreachable but may be running. One that
    /// responds through a third member does not count, because a lookup can ask it. The hint comes
    /// from one of callring's tags or branches, and is the lowest 16 bits of the owner's node ID.
    #[must_use]
    pub fn may_run_unseen(&self, hint: u16, key: CallId) -> bool {
        let is_named = |node: &NodeId| node.0 & 0xffff == u64::from(hint);
        let named = self
            .cx
            .view()
            .members()
            .iter()
            .find(|info| is_named(&info.id.node));
        if let Some(named) = named.map(|info| info.id) {
            return self.cx.is_unreachable(named, key) && self.cx.may_run_unseen(named, key);
        }
        // The view lacks that node. It may have been Down before this member started.
        self.cx.has_started_alone() || self.cx.view().absentees.iter().any(is_named)
    }

    /// Returns whether any node that this member knows of is unreachable but may be running.
    #[must_use]
    pub fn may_any_run_unseen(&self, key: CallId) -> bool {
        let view = self.cx.view();
        let may_run =
            |member| self.cx.is_unreachable(member, key) && self.cx.may_run_unseen(member, key);
        !view.absentees.is_empty() || view.members().iter().any(|info| may_run(info.id))
    }

    /// Returns whether at most half of the members responded at the last count. Unlike
    /// `is_in_minority`, this is true for one of two members, unless the other's host has refused a
    /// connection.
    #[must_use]
    pub fn may_be_split(&self) -> bool {
        self.cx.initiative.lacks_strict_majority()
    }

    /// Returns whether a live member has owed a reply for T1/2. That member may be taking calls
    /// over already, although this one has not found it silent yet, because false alarms lengthen
    /// this member's timeout.
    #[must_use]
    pub fn has_overdue_member(&self, key: CallId, now: Instant) -> bool {
        let topology = &self.cx.topology;
        topology
            .live_others()
            .map(|member| topology.shard_of(member, key))
            .any(|shard| self.cx.detector.is_overdue(shard, T1 / 2, now))
    }

    /// A member that is cut off *steps aside*: it stops serving SIP. This sets whether it then
    /// waits for the majority, or serves again alone when the others have had time to
    /// reconnect (rule 39).
    pub fn set_minority_policy(&mut self, policy: MinorityPolicy) {
        self.cx.readiness.policy = policy;
    }

    /// Notes that no other member was found at the start.
    pub fn start_without_seeds(&mut self) {
        self.cx.start_without_seeds();
    }

    /// Returns whether this member is cut off, and leaves the endpoints to the others.
    #[must_use]
    pub fn is_aside(&self) -> bool {
        self.cx.readiness.is_aside()
    }

    /// Returns whether this member is stepping aside, or serves again without the majority and has
    /// since had no contact with members or endpoints.
    pub fn is_out_of_service(&mut self) -> bool {
        let is_falling_silent = false;
        self.is_aside()
            || (self.has_returned_alone()
                && self.cx.initiative.seems_disconnected(is_falling_silent))
    }

    /// Returns whether this member's endpoints may have moved to other members: it is stepping
    /// aside, or serves again without the majority and no endpoint has reached it since.
    #[must_use]
    pub fn may_have_lost_endpoints(&self) -> bool {
        self.cx.readiness.may_have_lost_endpoints()
    }

    /// Returns whether this member has stepped aside, and serves again without the majority.
    #[must_use]
    pub fn has_returned_alone(&self) -> bool {
        self.cx.readiness.returned_at().is_some()
    }

    /// Returns since when [`Cluster::may_be_split`] has been true.
    #[must_use]
    pub fn split_since(&self) -> Option<Instant> {
        self.cx.initiative.minority_since()
    }

    /// Returns whether this member has regained the majority after `since`, that is, whether a
    /// period in which `may_be_split` held has ended since then. Unlike `has_returned_alone`, this
    /// is unrelated to stepping aside.
    #[must_use]
    pub fn has_returned_since(&self, since: Instant) -> bool {
        self.cx.initiative.has_regained_since(since)
    }

    /// Returns the records of the calls whose endpoints can be probed for contact.
    pub fn probe_candidates(&self) -> impl Iterator<Item = &Record> {
        self.records
            .iter()
            .filter_map(|(_, entry)| entry.record())
            .chain(self.recovering.records())
            .filter(|record| !record.key.is_name())
    }

    /// Notes that an endpoint of some call has sent a message to this node.
    pub fn on_endpoint_contact(&mut self, now: Instant) {
        self.cx.readiness.is_reached_by_endpoint = true;
        self.assume_contact(now);
    }

    /// Counts as having contact, like `on_endpoint_contact`, but without a message from an
    /// endpoint. `may_have_lost_endpoints` is not affected.
    pub fn assume_contact(&mut self, now: Instant) {
        let has_begun = self.cx.initiative.on_contact(now);
        if !has_begun {
            return;
        }

        // Claims and commits that were withheld for lack of contact may proceed now.
        for shard in Vec::from_iter(self.cx.detector.silent()) {
            self.wake_waiters(shard, now);
        }
        self.maintenance().scan_for_orphans(now);
        self.maintenance().start_repair_scan(now);
        // The scan for calls whose owner is gone may be waiting for its next pass, because its last
        // one could claim nothing. Run it now.
        self.cx.timers.set(now, ClusterTimer::Adopt);
    }

    /// Returns whether the shard should probe some endpoints now.
    pub fn poll_contact_probe(&mut self, now: Instant) -> bool {
        self.cx.initiative.poll_probe(now)
    }

    /// Removes a new call that must not answer its INVITE after all, if no output has depended on
    /// its record (SIP.md S3.9). Returns whether it did.
    pub fn withdraw(&mut self, key: CallId, now: Instant) -> bool {
        let is_tentative = self.records.owned(key).is_some_and(OwnedCall::is_tentative);
        if is_tentative {
            self.owner().withdraw(key, now);
        }
        is_tentative
    }

    /// Notes that the call's current version follows a message from an endpoint or an operator.
    pub fn note_served(&mut self, key: CallId) {
        self.note_step(key, StepCause::Input);
    }

    /// Notes that the call's current version sends the caller a final response. The caller acts on
    /// that even if only a timer has caused it.
    pub fn note_final_response(&mut self, key: CallId) {
        self.note_step(key, StepCause::FinalResponse);
    }

    /// Records the current version as a served step, if a later heal could need to know that.
    fn note_step(&mut self, key: CallId, cause: StepCause) {
        // This test, unlike `Cluster::is_in_minority`, also covers one of two members, which can be
        // in a partition too.
        let is_cut_off = self.cx.initiative.lacks_strict_majority();
        let matters = |owned: &OwnedCall<HeldOutput>| {
            is_cut_off || owned.has_lineage() || owned.committed() < owned.record().version
        };
        // Check before the mutable access, which marks the record for the store.
        if self.records.owned(key).is_some_and(matters)
            && let Some(owned) = self.records.owned_mut(key)
        {
            owned.note_served(cause, is_cut_off);
        }
    }

    /// Makes [`Cluster::poll_discarded`] replace the effect `EndedHere`. That effect
    /// reports only that an endpoint has ended a call, whereas a discarded record has the whole
    /// state.
    pub fn report_discarded(&mut self) {
        self.cx.reports_discarded = true;
    }

    /// Returns a record that this member has given up although the next owner may lack steps of it,
    /// and the lowest ballot (epoch and owner) that the next owner can have.
    pub fn poll_discarded(&mut self) -> Option<(Record, Ballot)> {
        let discarded = self.cx.discarded.pop_front()?;
        Some((discarded.record, discarded.next_ballot))
    }

    /// Compares a record that another owner has discarded with the one that this member owns.
    /// Returns `None` if the owned record already contains every step of `other`.
    pub fn fork(&mut self, other: &Record) -> Option<Fork> {
        self.records.owned_mut(other.key)?.compare_with(other)
    }

    /// Continues an owned call from the `result` of a fork with `other`. This member claims the
    /// call again, so that the new ballot fences both former ones and uses CSeq numbers above those
    /// that either may have used (rules 22 and 23).
    pub fn reconcile(&mut self, other: &Record, result: Reconciled, now: Instant) {
        let key = other.key;
        let Some(owned) = self.records.owned_mut(key) else {
            return;
        };

        // A third ballot can defeat the claim, and its owner may lack this member's steps. The
        // former record is therefore queued as a report first, before `OwnedCall::reconcile`
        // overwrites its state and the evidence that it has diverged.
        if let Some(former) = owned.record_to_report(other.ballot.owner, now) {
            self.cx.report_discarded(former, owned.record().ballot);
        }

        owned.reconcile(other, result, now);
        let ballot = owned.record().ballot;

        let entry = self.records.entry(key, now);
        entry.seen_epoch = entry.seen_epoch.max(other.ballot.epoch);

        // A member that is alone wins the claim at once, while the shard has the former state.
        // Deliveries that the shard has not polled are therefore recalled first, and wait for the
        // claim. A claim starts only from a replica, so this member then yields to its own ballot,
        // which turns the reconciled record into one.
        let queue = self.cx.effects.recall(key, &mut self.cx.stats.dropped);
        self.owner().yield_to(key, ballot, now);
        self.claimant().start_claim(key, queue, None, now);
        self.run_pending(now);
    }

    /// Returns whether the call has ended, and is remembered only for a member that is out of
    /// contact (rule 20). That member may still be running the call, and would resurrect it if no
    /// tombstone were left.
    #[must_use]
    pub fn is_kept_for_absent(&self, key: CallId, now: Instant) -> bool {
        self.records
            .owned(key)
            .is_some_and(|owned| owned.is_kept_for_absent(now))
    }

    /// Returns whether an owned call has suspended its commits because this member may be cut off.
    #[must_use]
    pub fn is_withheld(&self, key: CallId) -> bool {
        self.records.owned(key).is_some_and(OwnedCall::is_withheld)
    }

    /// Returns whether a member that was absent may yet report its state of an owned call.
    #[must_use]
    pub fn awaits_report(&self, key: CallId, now: Instant) -> bool {
        self.records
            .owned(key)
            .is_some_and(|owned| owned.awaits_report(now))
    }

    /// Returns the revision of an owned call's CDR.
    #[must_use]
    pub fn cdr_revision(&self, key: CallId) -> u32 {
        self.records.owned(key).map_or(0, OwnedCall::revision)
    }
}
