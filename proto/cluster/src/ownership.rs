//! Handles acks for owned calls, and ends ownership on fencing or expiry.
//!
//! On any proof of a higher ballot, the owner becomes a replica in one step (PROTOCOL.md rule 8).
//!
//! That is called *fencing*: a replica that has promised a higher ballot rejects the owner's
//! records, and the owner then drops its held outputs and keeps only the record. If no record of
//! the higher ballot follows, the former owner claims the call again (rule 15).

use crate::context::{ClusterContext, MemberShard};
use crate::effect::Effect;
use crate::owner::YieldCause;
use crate::records::{RecordTable, Replica, Role};
use crate::sabotage::Break;
use crate::wire::ReplicationAck;
use crate::work_queue::Work;
use callring_base::ids::{Ballot, CallId};
use callring_base::limits::T1_X64;
use callring_base::time::Instant;

/// Handles owned calls, with access to the context and the record table.
#[derive(Debug)]
pub(crate) struct OwnerHandler<'a, H> {
    pub(crate) cx: &'a mut ClusterContext<H>,
    pub(crate) records: &'a mut RecordTable<H>,
}

impl<H> OwnerHandler<'_, H> {
    /// Handles a replication ack, which may reject some records.
    pub(crate) fn on_ack(&mut self, shard: MemberShard, ack: &ReplicationAck, now: Instant) {
        for sent in self.cx.streams.acked(shard, ack) {
            let rejected = ack.refused.iter().find(|rejected| rejected.key == sent.key);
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
            if owned.ack(self.cx, shard.member, ballot, sent.version, stamp) {
                owned.advance(self.cx, now);
            }
        }
    }

    /// Yields the call if `promised` is a higher ballot (rule 8).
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

    /// Turns an owned call into a replica in one step (rule 8).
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

        entry.since = now;
        if owned.is_tentative() {
            self.cx.work.add(Work::Yielded(key));
        }

        let cause = if entry.is_handed_to(ballot) {
            YieldCause::Handover
        } else {
            YieldCause::Superseded
        };
        let record = owned.step_down(self.cx, ballot, cause, now);
        entry.role = Role::Replica(Box::new(Replica { record, at: now }));
        self.records.yielded_at = Some(now);

        // After a handover, the successor has the whole state already (NAMES.md N4).
        if key.is_name() && cause != YieldCause::Handover {
            self.cx.work.add(Work::RequestMerge(key, ballot.owner));
        }
    }

    /// Continues a tentative call whose reservation has been granted again (SIP.md S3.9).
    pub(crate) fn on_granted(&mut self, key: CallId, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key) {
            owned.on_granted(self.cx, now);
        }
    }

    /// Removes a tentative call and its held outputs, and releases its replicas. A tombstone could
    /// end the call at a replica that has taken it over.
    pub(crate) fn withdraw(&mut self, key: CallId, now: Instant) {
        let Some(record) = self.records.owned(key).map(|owned| owned.record().clone()) else {
            return;
        };

        // The call has had no effect, so drop any report that yielding it queues.
        let earlier_reports = self.cx.discarded.len();
        self.yield_to(key, record.ballot, now);
        self.cx.discarded.truncate(earlier_reports);

        self.records.remove(key);
        self.records.set_mark(key, record.rank());
        self.cx.release_listed(&record, record.rank(), now);
    }

    /// Removes a named record whose state has expired (NAMES.md N7). The next write recreates it.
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
        entry.since = now;
        self.records.set_mark(key, mark);

        self.cx.effects.push(Effect::Yielded { key });
        self.cx.timers.revisit(now + T1_X64, key);
    }
}
