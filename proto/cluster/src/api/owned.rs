//! The shard's API for the calls that it owns.
//!
//! The shard registers a new call, and then passes each new state to [`Cluster::replicate`]. It
//! passes the messages that depend on a state to [`Cluster::hold`]. They wait in the call's *gate*
//! until enough replicas have acknowledged that state, and then return as [`Effect::Release`]
//! (output commit, PROTOCOL.md rule 6).
//!
//! The table in `context/mod.rs` defines `may_act` and `is_absent`.

use bytes::Bytes;

use crate::context::ClusterTimer;
use crate::dispatch::Cluster;
use crate::effect::Effect;
use crate::owner::OwnedCall;
use crate::records::{RecordEntry, Role};
use crate::wire::{Ending, Members};
use crate::work_queue::Work;
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

impl<HeldOutput> Cluster<HeldOutput> {
    /// Registers a new local call. It has no replicas until its first [`Cluster::replicate`].
    pub fn register_call(&mut self, key: CallId, now: Instant) {
        let ballot = Ballot {
            epoch: 1,
            owner: self.cx.me(),
        };

        let mut entry = RecordEntry::new(now);
        entry.promised = ballot;
        entry.role = Role::Owned(Box::new(OwnedCall::new_call(key, ballot, now)));
        self.records.insert(key, entry);
    }

    /// Replicates a new `state` of the call. Outputs held afterwards wait for this version.
    pub fn replicate(&mut self, key: CallId, state: Bytes, end: Ending, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.change_state(&mut self.cx, state, end, now);
            self.run_pending(now);
        }
    }

    /// Holds `output` until the call's current version is committed, which may be at once.
    ///
    /// An output caused only by a timer (`by_timer`) also waits until `may_act` holds, because
    /// another member may have taken the call over.
    pub fn hold(&mut self, key: CallId, output: HeldOutput, by_timer: bool, now: Instant) {
        match self.records.owned_mut(key) {
            Some(owned) => owned.hold(&mut self.cx, output, by_timer, now),
            None => self.cx.effects.push(Effect::Drop { key, output }),
        }
        self.run_pending(now);
    }

    /// Replicates the current version without delay. Use it when sending an output that does not
    /// wait at the gate.
    pub fn replicate_now(&mut self, key: CallId) {
        if let Some(owned) = self.records.owned(key) {
            owned.expedite(&mut self.cx);
        }
    }

    /// Restarts the purge timer of an ended call that still has something to send.
    pub fn postpone_purge(&mut self, key: CallId, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.purge_at = owned.purge_at.map(|at| at.max(now + T1_X64));
        }
    }

    /// Keeps the tombstone of an ended call as if it had ended at `then`. A call that an external
    /// client has originated needs that, so that a repeated request with its identifier starts no
    /// second call (rule 30).
    pub fn keep_tombstone(&mut self, key: CallId, then: Instant, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key)
            && let Some(purge_at) = &mut owned.purge_at
        {
            let purge = ClusterTimer::Purge(key);
            self.cx.timers.cancel(*purge_at, purge);
            *purge_at = then.max(now) + T1_X64;
            self.cx.timers.set(*purge_at, purge);
        }
    }

    /// Sets whether the call has an open request or task. A planned change of owner (handover)
    /// waits briefly for those.
    pub fn set_busy(&mut self, key: CallId, busy: bool) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.set_busy(busy);
        }
    }

    /// Enables or disables [`Effect::Superseded`], which reports a record that a later owner has
    /// superseded.
    pub fn report_superseded(&mut self, wanted: bool) {
        self.cx.reports_superseded = wanted;
    }

    /// Removes a call that ended without ever being replicated.
    pub fn forget(&mut self, key: CallId) {
        debug_assert!(self.records.owned(key).is_none_or(OwnedCall::is_local_only));
        self.records.remove(key);
    }

    /// Returns whether the call has held outputs, behind which later ones must queue.
    #[must_use]
    pub fn is_holding(&self, key: CallId) -> bool {
        self.held(key) > 0
    }

    /// Returns whether an output that needs no commit may be sent at once. It must not overtake a
    /// held output. Under `ack = disk`, it must also wait until the call's version is in the store
    /// (rule 31h).
    #[must_use]
    pub fn may_bypass_gate(&self, key: CallId) -> bool {
        let waits =
            |owned: &OwnedCall<HeldOutput>| owned.held() > 0 || owned.awaits_write(&self.cx);
        !self.records.owned(key).is_some_and(waits)
    }

    /// Returns the number of the call's held outputs.
    #[must_use]
    pub fn held(&self, key: CallId) -> usize {
        self.records.owned(key).map_or(0, OwnedCall::held)
    }

    /// Returns whether the call's current version is committed, or the call is not replicated yet.
    #[must_use]
    pub fn is_committed(&self, key: CallId) -> bool {
        self.records.owned(key).is_some_and(|owned| {
            owned.is_local_only() || owned.committed() >= owned.record().version
        })
    }

    /// Returns the committed version, and the replicas that have acknowledged it.
    #[must_use]
    pub fn acknowledgements(&self, key: CallId) -> (Version, Members) {
        let Some(owned) = self.records.owned(key) else {
            return (0, Members::new());
        };

        let has_acked = |member: &MemberId| owned.acks.version(*member) >= Some(owned.committed());
        let replicas = owned.record().listed().filter(has_acked).collect();
        (owned.committed(), replicas)
    }

    /// Returns the epoch at which this member owns the call.
    #[must_use]
    pub fn epoch(&self, key: CallId) -> Option<u32> {
        let owned = self.records.owned(key)?;
        Some(owned.record().ballot.epoch)
    }

    /// Returns whether this member owns the call and may process its input. After a takeover, that
    /// is so only once the replicas have acknowledged the new owner.
    #[must_use]
    pub fn is_active(&self, key: CallId) -> bool {
        self.records.owned(key).is_some_and(OwnedCall::is_running)
    }

    /// Returns whether the call is owned here and has never been replicated.
    #[must_use]
    pub fn is_early(&self, key: CallId) -> bool {
        self.records
            .owned(key)
            .is_some_and(OwnedCall::is_local_only)
    }

    /// Returns whether the call is unreplicated only because no other member was available.
    #[must_use]
    pub fn is_unreplicated(&self, key: CallId) -> bool {
        self.records
            .owned(key)
            .is_some_and(OwnedCall::awaits_replica_target)
    }

    /// Returns whether the policy requires replicas, and no other member can hold one for this call
    /// now.
    #[must_use]
    pub fn is_alone(&self, key: CallId) -> bool {
        self.cx.policy.copies > 1 && self.cx.propose_replicas(key, &Members::new()).is_empty()
    }

    // ---- calls that are hibernated, or unreplicated because this member is alone ----

    /// Keeps a new serialisation of an unchanged call in its record, without a new version and
    /// without replicating it.
    pub fn store_state(&mut self, key: CallId, state: Bytes, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.set_state(state, now);
        }
    }

    /// Returns the stored state of an owned call, and its age.
    #[must_use]
    pub fn state(&self, key: CallId, now: Instant) -> Option<(Bytes, Duration)> {
        let owned = self.records.owned(key)?;
        let age = Duration::from_millis(u64::from(owned.age_ms(now)));
        Some((owned.record().state.clone(), age))
    }

    /// Returns whether no other member is live and this one has no store, so that no call's record
    /// has anywhere to go.
    #[must_use]
    pub fn has_no_replica_target(&self) -> bool {
        self.cx.topology.alone_since().is_some() && self.records.store_tracker.is_none()
    }

    /// Notes that the call needs replicas but no member is available. Once one is,
    /// [`Effect::RecordNeeded`] asks the shard to write the call's record, unless `end` has ended the
    /// call.
    pub fn mark_unreplicated(&mut self, key: CallId, end: Ending) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.mark_awaiting_replica_target(end, self.cx.policy.copies);
        }
    }

    /// Starts to replicate the stored state of a call that was kept local.
    pub fn publish(&mut self, key: CallId, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key)
            && !owned.record().has_ended()
        {
            owned.start_replication(&self.cx);
            owned.send_first_record(&mut self.cx, now);
            self.run_pending(now);
        }
    }

    // ---- local CSeq numbers (rule 23) ----
    //
    // A block of numbers is leased in the record before any is used, so that a successor starts
    // above all that may have been sent.

    /// Returns the highest local CSeq number that may be used, and whether all live listed members
    /// have acknowledged a record of the current epoch that contains it.
    #[must_use]
    pub fn lease(&self, key: CallId) -> (u32, bool) {
        let Some(owned) = self.records.owned(key) else {
            return (0, false);
        };

        let is_acked_by_all = owned
            .record()
            .listed()
            .filter(|member| *member != self.cx.me() && !self.cx.is_absent(*member, key))
            .all(|member| owned.is_lease_acked_by(member));
        (owned.record().lease, is_acked_by_all)
    }

    /// Leases another block, which is replicated with the next change, or alone if none follows.
    pub fn extend_lease(&mut self, key: CallId) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.extend_lease();
            self.cx.work.add(Work::Advance(key));
        }
    }
}
