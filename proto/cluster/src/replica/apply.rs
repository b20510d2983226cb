//! Stores, acknowledges and releases replicas, and replies to lookups (PROTOCOL.md rules 4, 18 and
//! 21).
//!
//! A replica never decides anything from the absence of a record.
//!
//! It stores a record unless it has promised a higher ballot, and its ack then carries that ballot,
//! which fences the sender. A record or a release of a higher ballot also ends this member's own
//! ownership or claim. A replica is dropped only on a *release* from the owner, which names the
//! ballot and version up to which it applies.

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

        // Rule 24: the records have aged on their way.
        let transit = self.cx.streams.clocks.on_stamp(shard, batch.stamp, now);
        let transit_ms = if self.cx.sabotage.reverts(Revert::RecordDatedAtArrival) {
            0
        } else {
            millis(transit)
        };

        let mut refused = Vec::new();
        for mut record in batch.records {
            record.age_ms = record.age_ms.saturating_add(transit_ms);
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

        // Rule 18: a late record must not recreate a replica that was released.
        let is_released = entry
            .released
            .as_deref()
            .is_some_and(|mark| record.rank() <= *mark)
            && !self.cx.breaks(Break::LateRecordRecreates);
        if !record.lists(self.cx.me()) || is_released {
            return None;
        }

        let known_rank = entry.record().map(Record::rank);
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
            Role::Claiming(claiming) if !claiming.awaits_owner_promise() => return None,
            Role::Claiming(_) => {
                // Rule 16: the owner that requested the handover serves the call until it promises.
                self.update_claim_replica(record, now);
                return None;
            }
            Role::Replica(_) | Role::None => {}
        }

        if key.is_name() {
            self.merge_replica(record, now);
        } else if known_rank.is_none_or(|known| self.cx.is_newer(record.rank(), known)) {
            self.replace_replica(record, now);
        }
        None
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

        // The new owner may have started from another state than the one known here.
        if let Some(former) = entry.record()
            && former.ballot < ballot
            && former.bare_state() != record.bare_state()
        {
            self.cx.report_superseded(former, ballot);
            if !record.has_ended() && !self.cx.reports_discarded {
                self.cx.report_ended(former, ballot);
            }
        }

        let replica = Box::new(Replica { record, at: now });
        let former_role = std::mem::replace(&mut entry.role, Role::Replica(replica));
        entry.since = now;
        self.cx.scan_if_orphaned(ballot.owner, now);

        if let Role::Replica(former) = former_role
            && former.record.ballot < ballot
        {
            if !is_handover {
                self.cx.release_former_replicas(&former.record, now);
            }
            self.notify_superseded(&former.record, ballot);
        }

        self.cx.work.add(Work::RecordStored(key));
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
        self.cx.send(
            owner,
            key,
            Frame::Located(Located {
                key,
                standing: result,
            }),
        );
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
        entry.since = now;
        let is_handover = entry.is_handed_to(release.ballot);
        self.records.set_mark(key, mark);
        self.cx.timers.revisit(now + T1_X64, key);

        if !is_handover && replica.record.ballot < release.ballot {
            self.cx.release_former_replicas(&replica.record, now);
            self.cx.report_superseded(&replica.record, release.ballot);
        }
    }

    // ---- lookups ----

    /// Replies with what this member knows of a call.
    pub(crate) fn on_locate(&mut self, shard: MemberShard, key: CallId, now: Instant) {
        let released_ballot = self.records.mark(key).map(|(ballot, _)| ballot);
        let entry = self.records.get(key);
        let result = match entry.map(|entry| (&entry.role, entry.ballot())) {
            None | Some((Role::None, _)) if self.is_loading_store() => return,
            None | Some((Role::None, _)) => {
                let stored = self.pending.locate_result(key, self.cx.me());
                stored.unwrap_or(LocateResult::Unknown {
                    let_go: released_ballot,
                })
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

        self.cx.send_shard(
            shard,
            Frame::Located(Located {
                key,
                standing: result,
            }),
        );
    }

    /// Replies to a lookup of many calls, most of which are unknown.
    pub(crate) fn on_locate_all(&mut self, shard: MemberShard, query: Keys, now: Instant) {
        // A recovering member also needs to know which calls have ended.
        let is_recovery = query.keys.first() == Some(&QUERY_MARKER);
        let has_ended = |key| {
            self.records
                .mark(key)
                .is_some_and(|(_, version)| version == ENDED)
        };
        let is_known = |key: &CallId| {
            self.records.has_role(*key)
                || self.pending.parks(*key)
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

    /// Rule 31: until its store is loaded, a member cannot state that it lacks a call.
    pub(super) fn is_loading_store(&self) -> bool {
        self.cx
            .topology
            .own_info()
            .is_some_and(|info| info.meta.cold_start().waits())
    }
}
