//! Stores, acknowledges and drops replicas, and replies to lookups (PROTOCOL.md rules 4 and 18).
//!
//! An owner sends its records in batches. Each has the owner's ballot and a version. Records are
//! ordered by *rank*: ballot first, and then version. This member keeps the record with the highest
//! rank. If it has promised a higher ballot to another member, it rejects the record instead, and
//! its ack *fences* the sender, which stops being the owner. In turn, a record of a higher ballot
//! ends this member's own ownership or claim.
//!
//! An owner that no longer needs a replica sends a *release*, which names a rank. A replica at or
//! below that rank is dropped. The rank is kept as the release mark, so that a delayed record
//! cannot recreate the replica.
//!
//! A key for which `is_name` holds belongs to a named record (NAMES.md), which `named_merge`
//! handles.
//!
//! `cx.breaks(..)` and `cx.breaks(..)` are fault injection by tests, and are always false
//! in a release.

use callring_base::ids::{Ballot, CallId};
use callring_base::limits::T1_X64;
use callring_base::time::{Instant, millis};

use super::ReplicaHandler;
use crate::context::{ENDED, MemberShard};
use crate::effect::Effect;
use crate::records::{Replica, Role};
use crate::recovery::QUERY_MARKER;
use crate::sabotage::Break;
use crate::wire::{
    Batch, Frame, Keys, LocateResult, Located, Record, RejectedRecord, Release, ReplicationAck,
};
use crate::work_queue::Work;

impl<HeldOutput> ReplicaHandler<'_, HeldOutput> {
    // ---- storing ----

    /// Applies the next batch of a replication stream, and acknowledges it.
    pub(crate) fn on_batch(
        &mut self,
        shard: MemberShard,
        session: u64,
        batch: Batch,
        now: Instant,
    ) {
        let required_session = if self.cx.breaks(Break::AnySession) {
            None
        } else {
            Some(session)
        };
        let Some(upto) = self.cx.streams.accept(shard, required_session, &batch) else {
            return;
        };

        // A successor derives a call's timers from the age of its record, so the time in transit
        // must count (rule 24).
        let transit = self.cx.streams.clocks.on_stamp(shard, batch.stamp, now);
        let transit_ms = if self.cx.breaks(Break::RecordDatedAtArrival) {
            0
        } else {
            millis(transit)
        };

        let mut refused = Vec::new();
        for mut record in batch.records {
            record.age_ms = record.age_ms.saturating_add(transit_ms);
            self.cx.writes.request(record.key);
            if let Err(rejected) = self.apply(record, now) {
                refused.push(rejected);
            }
        }

        let ack = ReplicationAck {
            session,
            upto,
            echo: batch.stamp,
            rejected: refused,
        };
        self.cx.acknowledge(shard, ack);
    }

    /// Stores a record if this member needs it. Fails only if a higher ballot has been promised
    /// (rule 4): a record that is merely outdated is acknowledged without being stored.
    fn apply(&mut self, record: Record, now: Instant) -> Result<(), RejectedRecord> {
        let key = record.key;
        let no_fencing = self.cx.breaks(Break::NoFencing);
        let entry = self.records.entry(key, now);
        if record.ballot < entry.promised && !no_fencing {
            let promised = entry.promised;
            return Err(RejectedRecord { key, promised });
        }

        // Rule 18: a late record must not recreate a replica that was released.
        let is_released = entry
            .release_mark
            .as_deref()
            .is_some_and(|mark| record.rank() <= *mark)
            && !self.cx.breaks(Break::LateRecordRecreates);
        if !record.lists(self.cx.me()) || is_released {
            return Ok(());
        }

        let local_rank = entry.record().map(Record::rank);
        match &entry.role {
            // The call has two owners, and this one has the lower ballot. It yields, and becomes a
            // replica (rules 8 and 22).
            Role::Owned(owned) if owned.record().ballot < record.ballot => {
                self.cx.stats.fenced += 1;
                self.owner().yield_to(key, record.ballot, now);
            }
            Role::Owned(_) => return Ok(()),
            Role::Claiming(claiming) if claiming.ballot() < record.ballot => {
                self.claimant().abort_claim(key, record.ballot, now);
            }
            Role::Claiming(claiming) if !claiming.awaits_owner_promise() => return Ok(()),
            Role::Claiming(_) => {
                // Rule 16: the owner that requested the handover serves the call until it promises.
                self.update_claim_replica(record, now);
                return Ok(());
            }
            Role::Replica(_) | Role::None => {}
        }

        if key.is_name() {
            self.merge_replica(record, now);
        } else if local_rank.is_none_or(|local| self.cx.is_newer(record.rank(), local)) {
            self.replace_replica(record, now);
        }
        Ok(())
    }

    /// Stores a newer record of a call, and reports the one that it supersedes.
    fn replace_replica(&mut self, record: Record, now: Instant) {
        let key = record.key;
        let ballot = record.ballot;
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        entry.promise(ballot);
        let is_handover = entry.is_handed_to(ballot);

        // The new owner may have started from another state than the one known here, and must then
        // learn what that state lacks, such as the end of the call (rules 22 and 29).
        if let Some(former) = entry.record()
            && former.ballot < ballot
            && former.bare_state() != record.bare_state()
        {
            self.cx.report_superseded(former, ballot);
            if !record.has_ended() && !self.cx.reports_discarded {
                self.cx.report_ended(former, ballot);
            }
        }

        // Another build may have written a state that this one advertises, and fails to decode. Its
        // owner should know that before the call has to move (rule 40a).
        if self.cx.view().has_mixed_builds()
            && entry.record().is_none_or(|former| former.ballot < ballot)
            && !record.has_ended()
            && self.cx.topology.is_other_build(ballot.owner)
        {
            self.cx.effects.push(Effect::ForeignReplica { key });
        }

        let replica = Box::new(Replica { record, at: now });
        let former_role = std::mem::replace(&mut entry.role, Role::Replica(replica));
        entry.changed_at = now;
        self.cx.scan_if_orphaned(ballot.owner, now);

        if let Role::Replica(former) = former_role
            && former.record.ballot < ballot
        {
            if !is_handover {
                self.cx.release_former_replicas(&former.record, now);
            }
            self.notify_superseded(&former.record, ballot);
        }

        self.cx.work.add(Work::AdvanceIfAwaited(key));
    }

    /// Notifies the owner of `former` that `ballot` has superseded it (rule 8). It may not know,
    /// and would still count on this replica.
    pub(super) fn notify_superseded(&mut self, former: &Record, ballot: Ballot) {
        let key = former.key;
        let owner = former.ballot.owner;
        if owner.node == self.cx.me().node || owner.node == ballot.owner.node {
            return;
        }

        let members = self.records.members_of(key, self.cx);
        if members.contains(&owner) || self.cx.view().is_gone(owner) {
            return;
        }

        let result = LocateResult::Copy {
            ballot,
            members,
            owner_silent: false,
        };
        self.cx
            .send(owner, key, Frame::Located(Located { key, result }));
    }

    /// Stores a record while this member waits for the owner's promise in a handover.
    fn update_claim_replica(&mut self, record: Record, now: Instant) {
        let Some(entry) = self.records.get_mut(record.key) else {
            return;
        };
        entry.promise(record.ballot);
        if let Role::Claiming(claiming) = &mut entry.role {
            claiming.update_replica(record, now);
        }
    }

    /// Drops the replica, unless it is above the release mark (rule 18).
    pub(crate) fn on_release(&mut self, shard: MemberShard, release: Release, now: Instant) {
        let key = release.key;
        let owner = release.ballot.owner;
        let from = shard.member;

        // A later incarnation of the owner may release too: it knows what became of its calls.
        if from.node != owner.node || from.incarnation < owner.incarnation {
            return;
        }

        // Rule 8: a release at a higher ballot proves a new owner.
        let fencing = !self.cx.breaks(Break::NoFencing);
        match self.records.role(key) {
            Some(Role::Owned(owned)) if owned.record().ballot < release.ballot && fencing => {
                self.cx.stats.fenced += 1;
                self.owner().yield_to(key, release.ballot, now);
            }
            // The sender may still own the call under a lower ballot. The reply carries this
            // member's higher ballot, and so fences the sender (rule 20).
            Some(Role::Owned(owned)) if owned.is_active() && from == owner && !key.is_name() => {
                self.on_locate(shard, key, now);
            }
            Some(Role::Claiming(claiming)) if claiming.ballot() < release.ballot => {
                self.claimant().abort_claim(key, release.ballot, now);
            }
            _ => {}
        }

        let mark = (release.ballot, release.version);
        if key.is_name() {
            return self.on_named_release(from, key, mark, now);
        }

        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        entry.release_up_to(mark);

        let replica = match std::mem::replace(&mut entry.role, Role::None) {
            Role::Replica(replica) if replica.record.rank() <= mark => replica,
            other => {
                entry.role = other;
                return;
            }
        };

        // A released replica keeps only its mark and promise, for a limited time.
        entry.changed_at = now;
        let is_handover = entry.is_handed_to(release.ballot);
        self.records.set_release_mark(key, mark);
        self.cx.timers.revisit(now + T1_X64, key);

        if !is_handover && replica.record.ballot < release.ballot {
            self.cx.release_former_replicas(&replica.record, now);
            self.cx.report_superseded(&replica.record, release.ballot);
        }
    }

    // ---- lookups ----

    /// Replies with what this member knows of a call.
    pub(crate) fn on_locate(&mut self, shard: MemberShard, key: CallId, now: Instant) {
        let result = match self.records.get(key) {
            Some(entry) if !matches!(entry.role, Role::None) => {
                let ballot = entry.highest_ballot();
                let is_owner = entry
                    .owned()
                    .is_some_and(|owned| owned.record().ballot == ballot);
                if is_owner {
                    LocateResult::Owner { ballot }
                } else {
                    self.locate_as_replica(key, ballot, now)
                }
            }
            _ if self.is_loading_store() => return,
            _ => self.locate_without_record(key),
        };

        self.cx
            .send_shard(shard, Frame::Located(Located { key, result }));
    }

    /// Returns the reply of a member that has a replica, and knows no ballot above `ballot`. Pings
    /// the owner, because the sender of the query may soon need to know whether the owner still
    /// responds.
    fn locate_as_replica(&mut self, key: CallId, ballot: Ballot, now: Instant) -> LocateResult {
        let members = self.records.members_of(key, self.cx);
        let owner_silent = self.cx.is_unreachable(ballot.owner, key);
        if !owner_silent {
            self.cx.ping_and_watch(ballot.owner, key, now);
        }

        LocateResult::Copy {
            ballot,
            members,
            owner_silent,
        }
    }

    /// Returns the reply of a member that has at most a record from its store, or a release mark.
    fn locate_without_record(&self, key: CallId) -> LocateResult {
        if let Some(from_store) = self.recovering.locate_result(key, self.cx.me()) {
            return from_store;
        }

        let released = self.records.release_mark(key).map(|(ballot, _)| ballot);
        LocateResult::Unknown { released }
    }

    /// Replies to a lookup of many calls, most of which are unknown.
    pub(crate) fn on_locate_all(&mut self, shard: MemberShard, query: Keys, now: Instant) {
        // A member that is recovering its store also needs to know which calls have ended.
        let is_recovery = query.keys.first() == Some(&QUERY_MARKER);
        let has_ended = |key| {
            self.records
                .release_mark(key)
                .is_some_and(|(_, version)| version == ENDED)
        };
        let is_known = |key: &CallId| {
            self.records.has_role(*key)
                || self.recovering.holds_messages_for(*key)
                || (is_recovery && has_ended(*key))
        };

        let (known, unknown): (Vec<_>, Vec<_>) = query.keys.into_iter().partition(is_known);
        for key in known {
            self.on_locate(shard, key, now);
        }
        if !self.is_loading_store() {
            self.cx
                .send_shard(shard, Frame::Unknown(Keys { keys: unknown }));
        }
    }

    /// Returns whether this member has yet to load its store. Until then, it must not reply that it
    /// lacks a call (rule 31).
    pub(super) fn is_loading_store(&self) -> bool {
        self.cx
            .topology
            .own_info()
            .is_some_and(|info| info.meta.recovery.is_waiting())
    }
}
