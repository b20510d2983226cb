//! The shard's API for reconciling a call that has had two owners (PROTOCOL.md rules 22 and 29).
//!
//! After a partition, two records of one call can each have versions (*steps*) that the other
//! lacks. `fork` finds the served steps that either record lacks. The shard then selects a state,
//! and passes it to `reconcile`.

use callring_base::ids::Ballot;
use callring_base::time::Instant;

use crate::dispatch::Cluster;
use crate::owner::{Fork, Reconciled};
use crate::wire::Record;

impl<HeldOutput> Cluster<HeldOutput> {
    /// Enables or disables [`Effect::Superseded`](crate::effect::Effect::Superseded), which reports
    /// a record that a later owner has superseded.
    pub fn report_superseded(&mut self, wanted: bool) {
        self.cx.reports_superseded = wanted;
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
}
