//! The shard's API for the calls that it owns.
//!
//! The shard registers a new call, and then passes each new state to [`OwnedMut::replicate`]. It
//! passes the messages that depend on a state to [`OwnedMut::hold`]. They wait in the call's *gate*
//! until enough replicas have acknowledged that state, and then return as [`Effect::Release`]
//! (output commit, PROTOCOL.md rule 6).
//!
//! The table in `context/mod.rs` defines `may_act` and `is_absent`.

use bytes::Bytes;
use callring_base::app_version::AppVersion;
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

use crate::context::{ClusterContext, ClusterTimer};
use crate::dispatch::Cluster;
use crate::effect::Effect;
use crate::owner::{OwnedCall, StepCause};
use crate::records::{RecordEntry, RecordTable, Role};
use crate::wire::{Ending, Members};
use crate::work_queue::Work;

/// The status of one call on its owner. A call that this member does not own is not active, and
/// holds no output.
#[derive(Debug)]
pub struct Owned<'a, HeldOutput> {
    pub(super) cx: &'a ClusterContext<HeldOutput>,
    pub(super) records: &'a RecordTable<HeldOutput>,
    pub(super) key: CallId,
}

impl<HeldOutput> Owned<'_, HeldOutput> {
    /// Returns whether the call has held outputs, behind which later ones must queue.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.held() > 0
    }

    /// Returns whether an output that needs no commit may be sent at once. It must not overtake a
    /// held output. Under `ack = disk`, it must also wait until the call's version is in the store
    /// (rule 31h).
    #[must_use]
    pub fn may_bypass_gate(&self) -> bool {
        let waits = |owned: &OwnedCall<HeldOutput>| owned.held() > 0 || owned.awaits_write(self.cx);
        !self.records.owned(self.key).is_some_and(waits)
    }

    /// Returns the number of the call's held outputs.
    #[must_use]
    pub fn held(&self) -> usize {
        self.records.owned(self.key).map_or(0, OwnedCall::held)
    }

    /// Returns whether the call's current version is committed, or the call is not replicated yet.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        self.records.owned(self.key).is_some_and(|owned| {
            owned.is_local_only() || owned.committed() >= owned.record().version
        })
    }

    /// Returns the current version of the record.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        Some(self.records.owned(self.key)?.record().version)
    }

    /// Returns whether `version` is committed, which later ones need not be.
    #[must_use]
    pub fn has_committed(&self, version: Version) -> bool {
        let owned = self.records.owned(self.key);
        owned.is_some_and(|owned| owned.is_local_only() || owned.committed() >= version)
    }

    /// Returns the committed version, and the replicas that have acknowledged it.
    #[must_use]
    pub fn acknowledgements(&self) -> (Version, Members) {
        let Some(owned) = self.records.owned(self.key) else {
            return (0, Members::new());
        };

        let has_acked = |member: &MemberId| owned.acks.version(*member) >= Some(owned.committed());
        let replicas = owned.record().listed().filter(has_acked).collect();
        (owned.committed(), replicas)
    }

    /// Returns the epoch at which this member owns the call.
    #[must_use]
    pub fn epoch(&self) -> Option<u32> {
        let owned = self.records.owned(self.key)?;
        Some(owned.record().ballot.epoch)
    }

    /// Returns whether this member owns the call and may process its input. After a takeover, that
    /// is so only once the replicas have acknowledged the new owner.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(OwnedCall::is_running)
    }

    /// Returns whether the call is owned here and has never been replicated.
    #[must_use]
    pub fn is_unreplicated(&self) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(OwnedCall::is_local_only)
    }

    /// Returns whether the call is unreplicated only because no other member was available.
    #[must_use]
    pub fn awaits_replica(&self) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(OwnedCall::awaits_replica_target)
    }

    /// Returns the stored state of an owned call, and its age.
    #[must_use]
    pub fn state(&self, now: Instant) -> Option<(Bytes, Duration)> {
        let owned = self.records.owned(self.key)?;
        let age = Duration::from_millis(u64::from(owned.age_ms(now)));
        Some((owned.record().state.clone(), age))
    }

    /// Returns the highest local CSeq number that may be used, and whether all live listed members
    /// have acknowledged a record of the current epoch that contains it.
    ///
    /// A block of numbers is leased in the record before any is used, so that a successor starts
    /// above all that may have been sent (rule 23).
    #[must_use]
    pub fn lease(&self) -> (u32, bool) {
        let key = self.key;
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

    /// Returns whether this member has given up the call that it owned at `epoch`. That is false
    /// for a call that has ended without a record.
    #[must_use]
    pub fn has_yielded(&self, epoch: u32) -> bool {
        let key = self.key;
        match self.epoch() {
            Some(current) => current != epoch,
            None => self.records.get(key).is_some() || self.records.release_mark(key).is_some(),
        }
    }

    /// Returns whether the call has ended, and is remembered only for a member that is out of
    /// contact (rule 20). That member may still be running the call, and would resurrect it if no
    /// tombstone were left.
    #[must_use]
    pub fn is_kept_for_absent(&self, now: Instant) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(|owned| owned.is_kept_for_absent(now))
    }

    /// Returns whether an owned call has suspended its commits because this member may be cut off.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(OwnedCall::is_withheld)
    }

    /// Returns whether a member that was absent may yet report its state of an owned call.
    #[must_use]
    pub fn awaits_report(&self, now: Instant) -> bool {
        self.records
            .owned(self.key)
            .is_some_and(|owned| owned.awaits_report(now))
    }

    /// Returns the revision of an owned call's CDR.
    #[must_use]
    pub fn cdr_revision(&self) -> u32 {
        self.records.owned(self.key).map_or(0, OwnedCall::revision)
    }
}

/// Changes one call on its owner. Apart from [`OwnedMut::register`], no method changes a call that
/// this member does not own.
#[derive(Debug)]
pub struct OwnedMut<'a, HeldOutput> {
    pub(super) cluster: &'a mut Cluster<HeldOutput>,
    pub(super) key: CallId,
}

impl<HeldOutput> OwnedMut<'_, HeldOutput> {
    /// Registers a new local call. It has no replicas until its first [`OwnedMut::replicate`].
    pub fn register(&mut self, now: Instant) {
        let key = self.key;
        let ballot = Ballot {
            epoch: 1,
            owner: self.cluster.cx.me(),
        };

        let mut entry = RecordEntry::new(now);
        entry.promised = ballot;
        entry.role = Role::Owned(Box::new(OwnedCall::new_call(key, ballot, now)));
        self.cluster.records.insert(key, entry);
    }

    /// Sets the application that runs the call, and the version of its state. Members that support
    /// it are preferred as replicas and successors (rule 40).
    pub fn set_app(&mut self, name: &str, version: u16) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.set_app(self.cluster.cx.apps.id(name, version));
        }
    }

    /// Stops running a call that this member owns at `ballot` but cannot read, and hands it over to
    /// a member that can. `app` has written its state, if that is known. The call's messages wait
    /// meanwhile. [`Effect::NoReader`] follows if no member takes it (rule 40c).
    pub fn seek_reader(&mut self, ballot: Ballot, app: Option<&AppVersion>, now: Instant) {
        let key = self.key;
        let cx = &mut self.cluster.cx;
        let mut undelivered = cx.effects.recall(key, &mut cx.stats.dropped);

        match self.cluster.records.owned_mut(key) {
            Some(owned) if owned.record().ballot == ballot => {
                owned.set_app(app.and_then(|app| cx.apps.id(&app.name, app.version)));
                owned.become_interim(undelivered, now);
                cx.work.add(Work::Advance(key));
            }
            _ => cx.work.route_all(key, undelivered.take()),
        }
        self.cluster.run_pending(now);
    }

    /// Replicates a new `state` of the call. Outputs held afterwards wait for this version.
    pub fn replicate(&mut self, state: Bytes, end: Ending, now: Instant) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.change_state(&mut self.cluster.cx, state, end, now);
            self.cluster.run_pending(now);
        }
    }

    /// Holds `output` until the call's current version is committed, which may be at once.
    ///
    /// An output caused only by a timer (`by_timer`) also waits until `may_act` holds, because
    /// another member may have taken the call over.
    pub fn hold(&mut self, output: HeldOutput, by_timer: bool, now: Instant) {
        let key = self.key;
        match self.cluster.records.owned_mut(key) {
            Some(owned) => owned.hold(&mut self.cluster.cx, output, by_timer, now),
            None => self.cluster.cx.effects.push(Effect::Drop { key, output }),
        }
        self.cluster.run_pending(now);
    }

    /// Replicates the current version without delay. Use it when sending an output that does not
    /// wait at the gate.
    pub fn replicate_now(&mut self) {
        if let Some(owned) = self.cluster.records.owned(self.key) {
            owned.expedite(&mut self.cluster.cx);
        }
    }

    /// Restarts the purge timer of an ended call that still has something to send.
    pub fn postpone_purge(&mut self, now: Instant) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.purge_at = owned.purge_at.map(|at| at.max(now + T1_X64));
        }
    }

    /// Keeps the tombstone of an ended call as if it had ended at `then`. A call that an external
    /// client has originated needs that, so that a repeated request with its identifier starts no
    /// second call (rule 30).
    pub fn keep_tombstone(&mut self, then: Instant, now: Instant) {
        let key = self.key;
        if let Some(owned) = self.cluster.records.owned_mut(key)
            && let Some(purge_at) = &mut owned.purge_at
        {
            let purge = ClusterTimer::Purge(key);
            self.cluster.cx.timers.cancel(*purge_at, purge);
            *purge_at = then.max(now) + T1_X64;
            self.cluster.cx.timers.set(*purge_at, purge);
        }
    }

    /// Sets whether the call has an open request or task. A planned change of owner (handover)
    /// waits briefly for those.
    pub fn set_busy(&mut self, busy: bool) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.set_busy(busy);
        }
    }

    /// Removes a call that ended without ever being replicated.
    pub fn forget(&mut self) {
        let key = self.key;
        debug_assert!(
            self.cluster
                .records
                .owned(key)
                .is_none_or(OwnedCall::is_local_only)
        );
        self.cluster.records.remove(key);
    }

    /// Keeps a new serialisation of an unchanged call in its record, without a new version and
    /// without replicating it.
    pub fn store_state(&mut self, state: Bytes, now: Instant) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.set_state(state, now);
        }
    }

    /// Notes that the call needs replicas but no member is available. Once one is,
    /// [`Effect::RecordNeeded`] asks the shard to write the call's record, unless `end` has ended
    /// the call.
    pub fn mark_unreplicated(&mut self, end: Ending) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key) {
            owned.mark_awaiting_replica_target(end, self.cluster.cx.policy.copies);
        }
    }

    /// Starts to replicate the stored state of a call that was kept local.
    pub fn publish(&mut self, now: Instant) {
        if let Some(owned) = self.cluster.records.owned_mut(self.key)
            && !owned.record().has_ended()
        {
            owned.start_replication(&self.cluster.cx);
            owned.send_first_record(&mut self.cluster.cx, now);
            self.cluster.run_pending(now);
        }
    }

    /// Leases another block of CSeq numbers, which is replicated with the next change, or alone if
    /// none follows.
    pub fn extend_lease(&mut self) {
        let key = self.key;
        if let Some(owned) = self.cluster.records.owned_mut(key) {
            owned.extend_lease();
            self.cluster.cx.work.add(Work::Advance(key));
        }
    }

    /// Returns whether the tasks of an owned call may have effects now. Unless `may_act` holds,
    /// this member must have served the call since it lost the majority. Contact is not enough,
    /// because endpoints also respond to a member that has been replaced.
    pub fn may_run_tasks(&mut self, now: Instant) -> bool {
        let key = self.key;
        if self.cluster.cx.may_act(key, now) {
            return true;
        }
        let Some(owned) = self.cluster.records.owned(key) else {
            return false;
        };
        if self.cluster.cx.seems_disconnected(now) {
            return false;
        }

        let cx = &self.cluster.cx;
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
    pub fn note_input(&mut self, now: Instant) {
        let key = self.key;
        let initiative = &self.cluster.cx.initiative;
        let is_outdated = |owned: &OwnedCall<HeldOutput>| {
            initiative.lacks_strict_majority() || initiative.has_regained_since(owned.served_at)
        };
        // Check before the mutable access, which marks the record for the store.
        if self.cluster.records.owned(key).is_some_and(is_outdated)
            && let Some(owned) = self.cluster.records.owned_mut(key)
        {
            owned.served_at = now;
        }

        self.note_served();
    }

    /// Removes a new call that must not answer its INVITE after all, if no output has depended on
    /// its record (SIP.md S3.9). Returns whether it did.
    pub fn withdraw(&mut self, now: Instant) -> bool {
        let key = self.key;
        let is_tentative = self
            .cluster
            .records
            .owned(key)
            .is_some_and(OwnedCall::is_tentative);
        if is_tentative {
            self.cluster.owner().withdraw(key, now);
        }
        is_tentative
    }

    /// Notes that the call's current version follows a message from an endpoint or an operator.
    pub(crate) fn note_served(&mut self) {
        self.note_step(StepCause::Input);
    }

    /// Notes that the call's current version sends the caller a final response. The caller acts on
    /// that even if only a timer has caused it.
    pub fn note_final_response(&mut self) {
        self.note_step(StepCause::FinalResponse);
    }

    /// Records the current version as a served step, if a later heal could need to know that.
    fn note_step(&mut self, cause: StepCause) {
        let key = self.key;
        // This test, unlike `Connectivity::is_in_minority`, also covers one of two members, which
        // can be in a partition too.
        let is_cut_off = self.cluster.cx.initiative.lacks_strict_majority();
        let matters = |owned: &OwnedCall<HeldOutput>| {
            is_cut_off || owned.has_lineage() || owned.committed() < owned.record().version
        };
        // Check before the mutable access, which marks the record for the store.
        if self.cluster.records.owned(key).is_some_and(matters)
            && let Some(owned) = self.cluster.records.owned_mut(key)
        {
            owned.note_served(cause, is_cut_off);
        }
    }
}
