//! Stores, acknowledges and releases replicas, and replies to lookups (PROTOCOL.md rules 4, 18 and
//! 21).
//!
//! A replica never decides anything from the absence of a record.

use super::ReplicaHandler;
use crate::context::{ENDED, MemberShard};
use crate::records::{Replica, Role};
use crate::recovery::QUERY_MARKER;
use crate::sabotage::{Break, Revert};
use crate::wire::{
    Batch, Frame, Keys, LocateResult, Located, Record, RejectedRecord, Release, ReplicationAck,
};
use crate::work_queue::Work;
use callring_base::ids::{Ballot, CallId};
use callring_base::limits::T1_X64;
use callring_base::time::{Instant, millis};

impl<H> ReplicaHandler<'_, H> {
    // ---- storing ----

    pub(crate) fn on_batch(
        &mut self,
        shard: MemberShard,
        session: u64,
        batch: Batch,
        now: Instant,
    ) {
        let checked = (!self.cx.breaks(Break::AnySession)).then_some(session);
        let Some(upto) = self.cx.streams.accept(shard, checked, &batch) else {
            return;
        };
        let mut refused = Vec::new();
        // Rule 24: the records have aged on their way.
        let transit = millis(self.cx.streams.clocks.on_stamp(shard, batch.stamp, now));
        let is_reverted = self.cx.sabotage.reverts(Revert::RecordDatedAtArrival);
        let transit = if is_reverted { 0 } else { transit };
        for mut record in batch.records {
            record.age_ms = record.age_ms.saturating_add(transit);
            let key = record.key;
            self.cx.writes.request(key);
            if let Some(promised) = self.apply(record, now) {
                refused.push(RejectedRecord { key, promised });
            }
        }
        let ack = ReplicationAck {
            session,
            upto,
            echo: batch.stamp,
            refused,
        };
        self.cx.acknowledge(shard, ack);
    }

    /// Stores a record unless a higher ballot has been promised (rule 4), in which case it returns
    /// that ballot.
    fn apply(&mut self, record: Record, now: Instant) -> Option<Ballot> {
        let key = record.key;
        let no_fencing = self.cx.breaks(Break::NoFencing);
        let entry = self.records.entry(key, now);
        if record.ballot < entry.promised && !no_fencing {
            return Some(entry.promised);
        }
        let mark = entry.released.as_deref();
        let late = mark.is_some_and(|mark| record.rank() <= *mark);
        let late = late && !self.cx.breaks(Break::LateRecordRecreates);
        if !record.lists(self.cx.me()) || late {
            return None;
        }
        let held = entry.record().map(Record::rank);
        match &entry.role {
            // Rules 22 and 8: yield to the higher ballot, then store the record as a replica.
            Role::Owned(owned) if owned.record().ballot < record.ballot => {
                self.cx.stats.fenced += 1;
                self.owner().yield_to(key, record.ballot, now);
            }
            Role::Owned(_) => return None,
            Role::Claiming(claiming) if claiming.ballot() < record.ballot => {
                self.claimant().abort_claim(key, record.ballot, now);
            }
            Role::Claiming(claiming) if !claiming.is_invited() => return None,
            Role::Claiming(_) => {
                // Rule 16: the owner that requested the handover serves the call until it promises.
                self.update_claim_replica(record, now);
                return None;
            }
            Role::Replica(_) | Role::None => {}
        }
        if key.is_name() {
            self.merge_replica(record, now);
            return None;
        }
        if held.is_some_and(|held| !self.cx.is_newer(record.rank(), held)) {
            return None;
        }
        let entry = self.records.get_mut(key)?;
        let (ballot, is_live) = (record.ballot, !record.has_ended());
        entry.promise(record.ballot);
        let handed = entry.is_handed_to(ballot);
        let forks = |one: &&Record| one.ballot < ballot && one.bare_state() != record.bare_state();
        if let Some(former) = entry.record().filter(forks) {
            self.cx.report_superseded(former, ballot);
            if is_live && !self.cx.reports_discarded {
                self.cx.report_ended(former, ballot);
            }
        }
        let replica = Box::new(Replica { record, at: now });
        let before = std::mem::replace(&mut entry.role, Role::Replica(replica));
        entry.since = now;
        self.cx.note_orphan(ballot.owner, now);
        if let Role::Replica(former) = before
            && former.record.ballot < ballot
        {
            if !handed {
                self.cx.release_former_replicas(&former.record, now);
            }
            self.notify_superseded(&former.record, ballot);
        }
        self.cx.work.add(Work::RecordStored(key));
        None
    }

    /// Notifies the owner of `former` that `ballot` has superseded it (rule 8). It may not know,
    /// and would still count on this replica.
    pub(super) fn notify_superseded(&mut self, former: &Record, ballot: Ballot) {
        let (key, owner) = (former.key, former.ballot.owner);
        if owner.node == self.cx.me().node || owner.node == ballot.owner.node {
            return;
        }
        let members = self.records.members_of(key, self.cx);
        if members.contains(&owner) || self.cx.view().is_gone(owner) {
            return;
        }
        let standing = LocateResult::Copy {
            ballot,
            members,
            owner_silent: false,
        };
        self.cx
            .send(owner, key, Frame::Located(Located { key, standing }));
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
        // A later incarnation of the owner may release too: it knows the fate of its calls.
        let (owner, from) = (release.ballot.owner, shard.member);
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
            // Rule 22: the sender may be an owner that no replica of this ballot can fence.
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
            return self.on_named_release(from, (key, mark), now);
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
        entry.since = now;
        let handed = entry.is_handed_to(release.ballot);
        self.records.set_mark(key, mark);
        self.cx.timers.revisit(now + T1_X64, key);
        if !handed && replica.record.ballot < release.ballot {
            self.cx.release_former_replicas(&replica.record, now);
            self.cx.report_superseded(&replica.record, release.ballot);
        }
    }

    // ---- lookups ----

    pub(crate) fn on_locate(&mut self, shard: MemberShard, key: CallId, now: Instant) {
        let let_go = self.records.mark(key).map(|(ballot, _)| ballot);
        let entry = self.records.get(key);
        let standing = match entry.map(|entry| (&entry.role, entry.ballot())) {
            None | Some((Role::None, _)) if self.is_loading_store() => return,
            None | Some((Role::None, _)) => {
                let stored = self.pending.locate_result(key, self.cx.me());
                stored.unwrap_or(LocateResult::Unknown { let_go })
            }
            Some((Role::Owned(owned), ballot)) if owned.record().ballot == ballot => {
                LocateResult::Owner { ballot }
            }
            Some((_, ballot)) => {
                let members = self.records.members_of(key, self.cx);
                let owner_silent = self.cx.is_unreachable(ballot.owner, key);
                if !owner_silent {
                    // The sender may soon need to know whether the owner is silent.
                    self.cx.probe(ballot.owner, key, now);
                }
                LocateResult::Copy {
                    ballot,
                    members,
                    owner_silent,
                }
            }
        };
        self.cx
            .send_shard(shard, Frame::Located(Located { key, standing }));
    }

    /// Replies to a lookup of many calls, most of which are unknown.
    pub(crate) fn on_locate_all(&mut self, shard: MemberShard, all: Keys, now: Instant) {
        // A recovering member also needs to know which calls have ended.
        let is_recovery = all.keys.first() == Some(&QUERY_MARKER);
        let has_ended = |key| self.records.mark(key).is_some_and(|mark| mark.1 == ENDED);
        let is_known = |key: &CallId| {
            self.records.has_role(*key)
                || self.pending.parks(*key)
                || (is_recovery && has_ended(*key))
        };
        let (known, keys): (Vec<_>, Vec<_>) = all.keys.into_iter().partition(is_known);
        for key in known {
            self.on_locate(shard, key, now);
        }
        if !self.is_loading_store() {
            self.cx.send_shard(shard, Frame::Unknown(Keys { keys }));
        }
    }

    /// Rule 31: until its store is loaded, a member cannot state that it lacks a call.
    pub(super) fn is_loading_store(&self) -> bool {
        let own = self.cx.topology.own_info();
        own.is_some_and(|info| info.meta.night.waits())
    }
}
