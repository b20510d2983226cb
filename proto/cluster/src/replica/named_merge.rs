//! Replicas of named records, which are merged rather than replaced (NAMES.md N3 to N5).
//!
//! After a partition, both sides may have confirmed changes to one, so no state may be discarded in
//! favour of another. A replica therefore merges each record from the owner into its own.
//!
//! If the replica has state that the owner lacks, or the owner has *released* it (no longer needs
//! it), it sends that state in a merge request (`Frame::MergeRequest`) until the owner acknowledges
//! it (`Frame::MergeAck`). A released replica is dropped only then, or once its state has expired.
//! A lost or late release therefore loses no data.
//!
//! Records *rank* by ballot (epoch and owner) and then version.

use std::collections::BTreeMap;

use callring_base::ids::{CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};
use rand::RngExt as _;

use super::ReplicaHandler;
use crate::context::{ClusterTimer, MemberShard, ReleaseMark};
use crate::named_record::fingerprint;
use crate::records::{RecordEntry, Replica, Role};
use crate::wire::{Frame, MergeAck, MergeRequest, NotOwner, Record};
use crate::work_queue::Work;

/// The maximum number of merge requests sent per round. There can be many after a partition.
const MERGES_PER_ROUND: usize = 64;
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// The first retransmission interval of a merge request. It doubles up to `RETRY_MAX`.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// A merge request that has not been acknowledged.
#[derive(Clone, Copy, Debug)]
struct PendingMerge {
    to: MemberId,
    /// When it is next sent.
    due: Instant,
    /// The interval until the transmission after that.
    interval: Duration,
    /// The receiver does not own the record and has named no other owner, so this member must claim
    /// it.
    ownerless: bool,
}

/// The replicas whose state must be sent to their owners.
#[derive(Debug, Default)]
pub(crate) struct PendingMerges(BTreeMap<CallId, PendingMerge>);

impl PendingMerges {
    pub(crate) fn has(&self, key: CallId) -> bool {
        self.0.contains_key(&key)
    }
}

impl<HeldOutput> ReplicaHandler<'_, HeldOutput> {
    // ---- records from the owner ----

    /// Merges a record from the owner into the replica, so that the ack means that the replica
    /// contains what was sent.
    pub(super) fn merge_replica(&mut self, record: Record, now: Instant) {
        let key = record.key;
        let ballot = record.ballot;
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        entry.promise(ballot);
        entry.changed_at = now;
        let is_handover = entry.is_handed_to(ballot);

        let incoming = Replica { record, at: now };
        let before = match std::mem::replace(&mut entry.role, Role::None) {
            Role::Replica(replica) => Some(*replica),
            _ => None,
        };
        let superseded = before
            .as_ref()
            .filter(|before| before.record.ballot < ballot)
            .map(|before| before.record.clone());

        let kinds = self.cx.kinds;
        let owner_lacks_state = before
            .as_ref()
            .is_some_and(|before| !incoming.has_all(before, kinds, now));
        let replica = match before {
            None => incoming,
            Some(before) => {
                let is_newer = self
                    .cx
                    .is_newer(incoming.record.rank(), before.record.rank());
                if is_newer && !owner_lacks_state {
                    incoming
                } else {
                    // The merged state keeps the ballot and version of the newer record.
                    let state = before.merge(&incoming, kinds, now);
                    let newer = if is_newer { incoming } else { before };
                    newer.with_state(state, now)
                }
            }
        };
        entry.role = Role::Replica(Box::new(replica));

        if owner_lacks_state {
            self.request_merge(key, ballot.owner, now);
        } else {
            self.merges.0.remove(&key);
        }

        self.cx.scan_if_orphaned(ballot.owner, now);
        if let Some(superseded) = superseded {
            if !is_handover {
                self.cx.release_former_replicas(&superseded, now);
            }
            self.notify_superseded(&superseded, ballot);
        }
        self.cx.work.add(Work::AdvanceIfAwaited(key));
    }

    /// Handles a release (N5). The replica stays until the owner has its state, unless all of that
    /// has expired.
    pub(super) fn on_named_release(
        &mut self,
        from: MemberId,
        key: CallId,
        mark: ReleaseMark,
        now: Instant,
    ) {
        let (released_ballot, _) = mark;
        if let Some(entry) = self.records.get_mut(key) {
            entry.promise(released_ballot);
        }

        let replica = self.records.replica(key);
        let Some(replica) = replica.filter(|replica| replica.record.rank() <= mark) else {
            return;
        };
        if replica.is_expired(self.cx.kinds, now) {
            self.drop_replica(key, mark, now);
        } else {
            self.request_merge(key, from, now);
        }
    }

    /// Drops the replica and records its release mark.
    fn drop_replica(&mut self, key: CallId, mark: ReleaseMark, now: Instant) {
        self.merges.0.remove(&key);
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        let (released_ballot, _) = mark;
        let is_handover = entry.is_handed_to(released_ballot);
        let Role::Replica(replica) = std::mem::replace(&mut entry.role, Role::None) else {
            return;
        };

        entry.changed_at = now;
        entry.release_up_to(mark);
        self.records.set_release_mark(key, mark);
        self.cx.timers.revisit(now + T1_X64, key);

        if !is_handover && replica.record.ballot < released_ballot {
            self.cx.release_former_replicas(&replica.record, now);
        }
    }

    // ---- sending merge requests (N4) ----

    /// Schedules merge requests to `to` until it acknowledges the replica's state.
    pub(crate) fn request_merge(&mut self, key: CallId, to: MemberId, now: Instant) {
        let has_replica = self.records.replica(key).is_some();
        if !has_replica || to == self.cx.me() {
            return;
        }

        let pending = self.merges.0.entry(key).or_insert(PendingMerge {
            to,
            due: now,
            interval: RETRY_MIN,
            ownerless: false,
        });
        pending.to = to;
        self.cx
            .timers
            .set_unless_pending(now + ROUND_INTERVAL, ClusterTimer::Merges);
    }

    /// Sends a bounded number of the merge requests that are due.
    pub(crate) fn send_due_merges(&mut self, now: Instant) {
        let due: Vec<CallId> = self
            .merges
            .0
            .iter()
            .filter(|(_, pending)| pending.due <= now)
            .map(|(key, _)| *key)
            .take(MERGES_PER_ROUND)
            .collect();
        let has_backlog = due.len() == MERGES_PER_ROUND;

        for key in due {
            self.send_merge(key, now);
        }

        if !self.merges.0.is_empty() {
            let pause = if has_backlog {
                ROUND_INTERVAL
            } else {
                RETRY_MIN / 4
            };
            self.cx
                .timers
                .set_unless_pending(now + pause, ClusterTimer::Merges);
        }
    }

    /// Sends one merge request. Claims the record instead if it has no owner, and stops the
    /// requests if this member is no longer a replica.
    fn send_merge(&mut self, key: CallId, now: Instant) {
        let Some(pending) = self.merges.0.get_mut(&key) else {
            return;
        };

        // Jitter keeps two competing claimants out of lockstep.
        let jitter = self.cx.rng.random_range(0.5..1.0);
        pending.due = now + pending.interval.mul_f64(jitter);
        pending.interval = (pending.interval * 2).min(RETRY_MAX);

        let replica = match self.records.role(key) {
            Some(Role::Replica(replica)) => replica,
            // The request stays scheduled, in case the claim fails.
            Some(Role::Claiming(_)) => return,
            Some(Role::Owned(_) | Role::None) | None => {
                self.merges.0.remove(&key);
                return;
            }
        };

        if self.cx.view().is_gone(pending.to) || std::mem::take(&mut pending.ownerless) {
            self.cx.work.claim_without_messages(key, None);
            return;
        }

        let to = pending.to;
        let request = replica.merge_request(now);
        if !self.cx.is_unreachable(to, key) {
            self.cx.send(to, key, Frame::MergeRequest(request));
        }
    }

    /// Handles a merge request that reached a non-owner: redirects it to the owner, or claims the
    /// record if there is none.
    pub(crate) fn on_merge_rejected(&mut self, from: MemberId, not_owner: &NotOwner) {
        let key = not_owner.key;
        let pending = self.merges.0.get_mut(&key);
        let Some(pending) = pending.filter(|pending| pending.to == from) else {
            return;
        };

        let owner = not_owner.ballot.map(|ballot| ballot.owner);
        match owner.filter(|owner| *owner != from && *owner != self.cx.me()) {
            // Do not retry at once: two members may each name the other.
            Some(owner) => pending.to = owner,
            None => pending.ownerless = true,
        }
    }

    // ---- receiving merge requests and acks ----

    /// Handles a merge request from a replica that has more than the owner or has been released.
    pub(crate) fn on_merge_request(
        &mut self,
        shard: MemberShard,
        request: &MergeRequest,
        now: Instant,
    ) {
        let key = request.key;
        let reply = match self.records.role_mut(key) {
            Some(Role::Owned(owned)) => {
                let ack = owned.merge_from(self.cx, shard.member, request, now);
                ack.map(Frame::MergeAck)
            }
            Some(Role::Claiming(_)) => None, // The sender retransmits.
            Some(Role::Replica(_) | Role::None) | None => {
                let ballot = self.records.get(key).map(RecordEntry::highest_ballot);
                Some(Frame::NotOwner(NotOwner { key, ballot }))
            }
        };

        if let Some(reply) = reply {
            self.cx.send_shard(shard, reply);
        }
    }

    /// Handles the ack that the owner has merged and replicated the state that was sent.
    pub(crate) fn on_merge_ack(&mut self, ack: &MergeAck, now: Instant) {
        let key = ack.key;
        let Some(replica) = self.records.replica(key) else {
            return;
        };
        if fingerprint(&replica.record.state) != ack.fingerprint {
            return; // The replica has changed since.
        }

        self.merges.0.remove(&key);
        let mark = (ack.ballot, ack.version);
        let is_still_listed = ack.remains_replica;
        if !is_still_listed && replica.record.rank() <= mark {
            self.drop_replica(key, mark, now);
        }
    }
}
