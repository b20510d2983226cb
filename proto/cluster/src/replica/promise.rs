//! Decides whether to promise a call to a member that wants to take it over (PROTOCOL.md rule 11).
//!
//! A member becomes the owner by *claiming* a higher ballot, and this module is the acceptor's side
//! of that, as in the first phase of Paxos. After a *promise*, this member rejects the records of
//! lower ballots, which fences the old owner. The promise also carries this member's record, so
//! that the claimant continues from the latest state.
//!
//! Unlike in Paxos, a higher ballot is not enough, because one bad link would then let a claimant
//! take the calls of a healthy owner. This member checks the owner for itself:
//!
//! 1. It rejects a claim whose epoch has been used. As the owner, it rejects every claim except
//!    that of the successor to which it is handing the call over.
//! 2. It promises at once if no other owner can be serving the call, for example because its own
//!    failure detector finds the owner unreachable.
//! 3. Otherwise it *defers* the claim, and asks the owner whether it still owns the call. It
//!    rejects the claim if so, and promises if the owner has yielded or becomes unreachable.
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::time::Instant;

use super::{DeferredClaim, OwnerReply, ReplicaHandler};
use crate::owner::OwnedCall;
use crate::records::Role;
use crate::sabotage::Break;
use crate::wire::{
    Claim, ClaimRejection, Frame, Locate, LocateResult, Located, PLACEHOLDER_OWNER, Promise,
    PromiseRecord, RejectionReason,
};

/// What to do with a deferred claim.
#[derive(Clone, Copy, Debug)]
enum Decision {
    Promise,
    Reject(RejectionReason),
    /// Keep the claim until this owner replies or becomes unreachable.
    WaitFor(MemberId),
}

impl<HeldOutput> ReplicaHandler<'_, HeldOutput> {
    /// Promises, rejects or defers another member's claim.
    pub(crate) fn on_claim(&mut self, from: MemberId, claim: &Claim, now: Instant) {
        let Claim { key, ballot } = *claim;
        // A member may claim only for itself. From here on, `ballot.owner` is the claimant.
        if ballot.owner != from {
            return;
        }

        // A claim of the first epoch creates a call, and the store that is still loading may have
        // one with that key (rule 31). The claimant retransmits. A named record, such as a user's
        // bindings, need not wait, because its copies are merged.
        let creates_call = ballot.epoch == 1 && !key.is_name();
        if creates_call && self.is_loading_store() {
            return;
        }

        // Since its handover was requested, the call has sent a SIP request or started a task. The
        // successor would repeat that, so its claim is ignored for a while. The first poll starts
        // that wait (rule 16).
        if let Some(owned) = self.records.owned_mut(key)
            && owned.has_requested_handover(from, now)
            && !owned.poll_handover_ready(now)
        {
            return;
        }

        if let Some(reason) = self.rejection_reason(key, ballot, now) {
            self.reject(key, ballot, reason);
            if let Some(owned) = self.records.owned_mut(key) {
                owned.on_claim_rejected(self.cx, from, ballot, now);
            }
            return;
        }

        match self.owner_to_ask(key, from) {
            Some(owner) => self.defer_claim(key, ballot, owner, now),
            None => self.promise(key, ballot, now),
        }
    }

    /// Returns the reason to reject a claim of `ballot` that holds even if the owner has failed.
    fn rejection_reason(
        &self,
        key: CallId,
        ballot: Ballot,
        now: Instant,
    ) -> Option<RejectionReason> {
        // A record that was loaded from the store, and is not restored yet, has used its epoch too
        // (rule 31).
        let stored_epoch = self.recovering.epoch(key);
        if ballot.epoch <= stored_epoch && self.records.record(key).is_none() {
            let stored = Ballot {
                epoch: stored_epoch,
                owner: PLACEHOLDER_OWNER,
            };
            return Some(RejectionReason::Promised { ballot: stored });
        }

        let entry = self.records.get(key)?;
        if self.cx.breaks(Break::NoFencing) {
            return None;
        }

        // An owner gives its call only to the successor of a handover.
        if let Role::Owned(owned) = &entry.role
            && !owned.has_requested_handover(ballot.owner, now)
        {
            return Some(RejectionReason::Owner {
                ballot: owned.record().ballot,
            });
        }

        // While this member is itself claiming, `entry.record()` may have come from another
        // member's promise. Only the local replica binds this member.
        let record_epoch = match &entry.role {
            Role::Claiming(claiming) => claiming.replica().record.ballot.epoch,
            _ => entry.record().map_or(0, |record| record.ballot.epoch),
        };

        let is_retransmission = ballot == entry.promised;
        let is_new_epoch = ballot.epoch > entry.promised.epoch && ballot.epoch > record_epoch;
        if is_retransmission || is_new_epoch {
            return None;
        }

        Some(RejectionReason::Promised {
            ballot: entry.highest_ballot(),
        })
    }

    /// Returns the owner of the call if it is a third member that may still be serving it.
    fn owner_to_ask(&self, key: CallId, claimant: MemberId) -> Option<MemberId> {
        let owner = self.records.record(key)?.ballot.owner;
        let is_third_member = owner != claimant && owner != self.cx.me();
        let may_be_serving = is_third_member && !self.cx.is_unreachable(owner, key);

        (may_be_serving && !self.cx.breaks(Break::PromiseUnverified)).then_some(owner)
    }

    // ---- deferred claims ----

    /// Asks `owner` whether it still owns the call, and keeps the claim of `ballot` meanwhile.
    fn defer_claim(&mut self, key: CallId, ballot: Ballot, owner: MemberId, now: Instant) {
        // The ping starts the timeout after which an owner that does not reply is silent.
        self.cx.ping_and_watch(owner, key, now);
        self.cx.send(owner, key, Frame::Locate(Locate { key }));

        let deferred = self.deferred_claims.0.entry(key).or_default();
        if !deferred.iter().any(|existing| existing.ballot == ballot) {
            deferred.push(DeferredClaim {
                ballot,
                owner_reply: OwnerReply::Pending,
            });
        }
    }

    /// Handles a member's report of what it knows of a call, such as the reply to a `Locate`.
    pub(crate) fn on_located(&mut self, from: MemberId, located: &Located, now: Instant) {
        let key = located.key;
        let result = &located.result;

        // If this member is the owner, a higher ballot in any member's report fences it (rule 8).
        if let LocateResult::Owner { ballot } | LocateResult::Copy { ballot, .. } = *result
            && self.records.owned(key).is_some_and(OwnedCall::is_active)
            && !self.cx.breaks(Break::NoFencing)
        {
            self.owner().fenced(key, ballot, now);
        }

        // Only the owner's own report decides deferred claims.
        let Some(current) = self.records.record(key).map(|record| record.ballot) else {
            return;
        };
        if current.owner != from {
            return;
        }
        let Some(reply) = owner_reply(result, current) else {
            return;
        };
        let Some(deferred) = self.deferred_claims.0.get_mut(&key) else {
            return;
        };

        for claim in deferred.iter_mut() {
            claim.owner_reply = reply;
        }
        self.advance_deferred_claims(key, now);
    }

    /// Promises or rejects the deferred claims for a call that can be decided now.
    pub(crate) fn advance_deferred_claims(&mut self, key: CallId, now: Instant) {
        let Some(deferred) = self.deferred_claims.0.remove(&key) else {
            return;
        };

        for claim in deferred {
            match self.decide_deferred(key, claim, now) {
                Decision::Promise => self.promise(key, claim.ballot, now),
                Decision::Reject(reason) => self.reject(key, claim.ballot, reason),
                Decision::WaitFor(owner) => {
                    self.cx.watch(owner, key);
                    self.deferred_claims.0.entry(key).or_default().push(claim);
                }
            }
        }
    }

    fn decide_deferred(&self, key: CallId, claim: DeferredClaim, now: Instant) -> Decision {
        // Another claim may have been promised while this one waited.
        if let Some(reason) = self.rejection_reason(key, claim.ballot, now) {
            return Decision::Reject(reason);
        }

        let Some(record) = self.records.record(key) else {
            return Decision::Promise;
        };
        let owner = record.ballot.owner;
        if owner == claim.ballot.owner || self.cx.is_unreachable(owner, key) {
            return Decision::Promise;
        }

        match claim.owner_reply {
            OwnerReply::Pending => Decision::WaitFor(owner),
            OwnerReply::StillOwner => Decision::Reject(RejectionReason::Alive {
                ballot: record.ballot,
            }),
            OwnerReply::Yielded => Decision::Promise,
        }
    }

    // ---- replies to the claimant ----

    /// Rejects the claim of `ballot`.
    fn reject(&mut self, key: CallId, ballot: Ballot, reason: RejectionReason) {
        let rejection = ClaimRejection {
            key,
            ballot,
            reason,
        };
        self.cx
            .send(ballot.owner, key, Frame::ClaimRejection(rejection));
    }

    /// Promises `ballot`, and sends the claimant all that this member knows of the call.
    fn promise(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        // This member must not become the owner after it has promised the call to another, so it
        // aborts its own claim (rule 11).
        if matches!(self.records.role(key), Some(Role::Claiming(_))) {
            self.claimant().abort_claim(key, ballot, now);
        }

        let entry = self.records.entry(key, now);
        // With a replica, this member may want to claim the call too. It then needs a higher epoch,
        // and backs off from this time, so that two claimants do not keep superseding each other
        // (rule 15).
        if ballot > entry.promised && entry.replica().is_some() {
            entry.changed_at = now;
            entry.seen_epoch = entry.seen_epoch.max(ballot.epoch);
        }
        entry.promise(ballot);

        // An entry that holds only the promise expires after 64*T1.
        if matches!(entry.role, Role::None) {
            entry.changed_at = now;
            self.cx.timers.revisit(now + T1_X64, key);
        }

        let promise = Promise {
            key,
            ballot,
            record: self.record_to_promise(key, now),
        };
        self.cx.send(ballot.owner, key, Frame::Promise(promise));

        // An owner promises only in a handover, which this completes (rule 16).
        if self.records.owned(key).is_some() && !self.cx.breaks(Break::NoFencing) {
            self.yield_to_successor(key, ballot, now);
        }
    }

    /// Returns what a promise reports about the call: this member's record, the ballot and version
    /// up to which it has dropped one, or neither.
    fn record_to_promise(&self, key: CallId, now: Instant) -> PromiseRecord {
        match self.records.role(key) {
            Some(Role::Replica(replica)) => PromiseRecord::Known(replica.record_with_age(now)),
            Some(Role::Owned(owned)) => PromiseRecord::Known(owned.record_with_age(now)),
            Some(Role::Claiming(claiming)) => {
                PromiseRecord::Known(claiming.replica().record_with_age(now))
            }
            Some(Role::None) | None => {
                // This member has dropped its replica. The ballot and version up to which that was
                // released can show the claimant that its own replica is obsolete (rule 13).
                if let Some((ballot, version)) = self.records.release_mark(key) {
                    return PromiseRecord::Released { ballot, version };
                }

                // A record may have been loaded from the store, and not be restored yet (rule 31c).
                let stored_record = self.recovering.promised(key, self.cx, now);
                stored_record.map_or(PromiseRecord::Unknown, PromiseRecord::Known)
            }
        }
    }

    /// Gives up an owned call whose successor has been promised `ballot`.
    fn yield_to_successor(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        if let Some(entry) = self.records.get_mut(key) {
            entry.handed_to = Some(Box::new(ballot.owner));
            self.cx.stats.handed_over += 1;
        }
        self.owner().yield_to(key, ballot, now);

        // If no record of the successor arrives, this member claims the call again (rule 15).
        self.cx.timers.revisit(now + self.cx.fenced_wait(), key);
    }
}

/// Interprets a report from the owner of the ballot `current`. Returns `None` for a late one, which
/// that member sent before it became the owner.
fn owner_reply(result: &LocateResult, current: Ballot) -> Option<OwnerReply> {
    match *result {
        LocateResult::Owner { .. } => Some(OwnerReply::StillOwner),
        // It has become a replica under a higher ballot.
        LocateResult::Copy { ballot, .. } if ballot > current => Some(OwnerReply::Yielded),
        // It has dropped its record, because the call has moved or ended.
        LocateResult::Unknown {
            released: Some(released),
        } if released >= current => Some(OwnerReply::Yielded),
        LocateResult::Copy { .. } | LocateResult::Unknown { .. } => None,
    }
}
