//! Handles acks for owned calls, and ends their ownership.
//!
//! On any proof of a higher ballot, the owner becomes a replica in one step (PROTOCOL.md rule 8).
//!
//! That is fencing: a replica that has promised a higher ballot rejects the owner's records, and
//! the owner then drops its held outputs and keeps only the record. If no record of the higher
//! ballot follows, the former owner claims the call again (rule 15).
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::{Ballot, CallId};
use callring_base::limits::T1_X64;
use callring_base::time::Instant;

use crate::context::{ClusterContext, MemberShard};
use crate::effect::Effect;
use crate::owner::YieldCause;
use crate::records::{RecordTable, Replica, Role};
use crate::sabotage::Break;
use crate::wire::ReplicationAck;
use crate::work_queue::Work;

/// Handles owned calls, with access to the context and the record table.
#[derive(Debug)]
pub(crate) struct OwnerHandler<'a, HeldOutput> {
    pub(crate) cx: &'a mut ClusterContext<HeldOutput>,
    pub(crate) records: &'a mut RecordTable<HeldOutput>,
}

impl<HeldOutput> OwnerHandler<'_, HeldOutput> {
    /// Handles a replication ack, which may reject some records.
    pub(crate) fn on_ack(&mut self, shard: MemberShard, ack: &ReplicationAck, now: Instant) {
        for sent in self.cx.streams.acked(shard, ack) {
            let rejected = ack
                .rejected
                .iter()
                .find(|rejected| rejected.key == sent.key);
            if let Some(rejected) = rejected
                && !self.cx.breaks(Break::NoFencing)
            {
                self.fenced(sent.key, rejected.promised, now);
                continue;
            }

            let Some(owned) = self.records.owned_mut(sent.key) else {
                continue;
            };

            let ballot = Ballot {
                epoch: sent.epoch,
                owner: self.cx.me(),
            };
            let stamp = Instant::from_nanos(ack.echo);
            if owned.note_ack(self.cx, shard.member, ballot, sent.version, stamp) {
                owned.advance(self.cx, now);
            }
        }
    }

    /// Yields the call if `promised` is a higher ballot than its own (rule 8). Unlike `yield_to`,
    /// it checks that, and schedules the attempt to claim the call back.
    pub(crate) fn fenced(&mut self, key: CallId, promised: Ballot, now: Instant) {
        let owned = self.records.owned(key);
        if owned.is_none_or(|owned| owned.record().ballot >= promised) {
            return;
        }

        self.cx.stats.fenced += 1;
        tracing::debug!(?key, ?promised, "fenced");
        self.yield_to(key, promised, now);

        // Rule 15: reclaim the call if no owner emerges from that promise.
        let until = now + self.cx.fenced_wait();
        self.cx.timers.revisit(until, key);
    }

    /// Turns an owned call into a replica in one step, and promises `ballot` (rule 8).
    pub(crate) fn yield_to(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        entry.promise(ballot);

        let owned = match std::mem::replace(&mut entry.role, Role::None) {
            Role::Owned(owned) => owned,
            other => {
                entry.role = other;
                return;
            }
        };

        entry.changed_at = now;
        if owned.is_tentative() {
            self.cx.work.add(Work::StopArbitration(key));
        }

        let cause = if entry.is_handed_to(ballot) {
            YieldCause::Handover
        } else {
            YieldCause::Superseded
        };
        let record = owned.step_down(self.cx, ballot, cause, now);
        entry.role = Role::Replica(Box::new(Replica { record, at: now }));
        self.records.yielded_at = Some(now);

        // The new owner of a named record (`is_name`) may lack this member's state, and is asked to
        // merge it. After a handover it has that state already (NAMES.md N4).
        if key.is_name() && cause != YieldCause::Handover {
            self.cx.work.add(Work::RequestMerge(key, ballot.owner));
        }
    }

    /// Continues a *tentative* call, whose first record is not committed yet, once it is confirmed
    /// that no other member's call has replaced it (SIP.md S3.9).
    pub(crate) fn on_granted(&mut self, key: CallId, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.on_granted(self.cx, now);
        }
    }

    /// Removes a tentative call and its held outputs, and lets its replicas drop their records. It
    /// writes no record of the call's end, because that could end the call at a replica that has
    /// taken it over.
    pub(crate) fn withdraw(&mut self, key: CallId, now: Instant) {
        let Some(record) = self.records.owned(key).map(|owned| owned.record().clone()) else {
            return;
        };

        // Yielding may queue the record as a report for the next owner. The call has had no effect,
        // so that report is dropped.
        let earlier_reports = self.cx.discarded.len();
        self.yield_to(key, record.ballot, now);
        self.cx.discarded.truncate(earlier_reports);

        self.records.remove(key);
        self.records.set_release_mark(key, record.rank());
        self.cx.release_listed(&record, record.rank(), now);
    }

    /// Removes a named record, such as a user's registrations, whose state has expired (NAMES.md
    /// N7). The next write recreates it.
    pub(crate) fn expire(&mut self, key: CallId, now: Instant) {
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        let Role::Owned(owned) = &entry.role else {
            return;
        };

        if !owned.may_expire(self.cx, now) {
            return;
        }

        let mark = owned.record().rank();
        self.cx.release_listed(owned.record(), mark, now);
        entry.role = Role::None;
        entry.changed_at = now;
        self.records.set_release_mark(key, mark);

        self.cx.effects.push(Effect::Yielded { key });
        self.cx.timers.revisit(now + T1_X64, key);
    }
}
