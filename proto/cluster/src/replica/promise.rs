//! Decides whether to promise a call to a claimant (PROTOCOL.md rules 11 and 13).
//!
//! Only the local failure detector decides whether the owner is silent, never the claimant's.

use super::{DeferredClaim, OwnerReply, ReplicaHandler};
use crate::owner::OwnedCall;
use crate::records::Role;
use crate::sabotage::Break;
use crate::wire::{
    Claim, ClaimRejection, Frame, Locate, LocateResult, Located, Promise, PromiseRecord,
    RejectionReason,
};
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::time::Instant;

impl<H> ReplicaHandler<'_, H> {
    fn reject(&mut self, from: MemberId, key: CallId, ballot: Ballot, refusal: RejectionReason) {
        let refuse = ClaimRejection {
            key,
            ballot,
            refusal,
        };
        self.cx.send(from, key, Frame::Refuse(refuse));
    }

    pub(crate) fn on_claim(&mut self, from: MemberId, claim: &Claim, now: Instant) {
        let (key, ballot) = (claim.key, claim.ballot);
        if ballot.owner != from {
            return;
        }
        // The claimant retransmits. Rule 31: an originated call may be in the store that is still
        // loading.
        let is_new_call = ballot.epoch == 1 && !key.is_name();
        if is_new_call && self.is_loading_store() {
            return;
        }
        // Rule 16: the call has sent a request since the handover was requested.
        if let Some(owned) = self.records.owned_mut(key)
            && owned.has_invited(from, now)
            && !owned.may_hand_over(now)
        {
            return;
        }
        if let Some(refusal) = self.rejection(key, ballot, now) {
            self.reject(from, key, ballot, refusal);
            if let Some(owned) = self.records.owned_mut(key) {
                owned.on_claim_rejected(self.cx, from, ballot, now);
            }
            return;
        }
        let owner = self.records.record(key).map(|record| record.ballot.owner);
        match owner {
            // The claim waits until there is local evidence about the owner.
            Some(owner)
                if owner != from
                    && owner != self.cx.me()
                    && !self.cx.is_unreachable(owner, key)
                    && !self.cx.breaks(Break::PromiseOnHearsay) =>
            {
                self.cx.probe(owner, key, now);
                self.cx.send(owner, key, Frame::Locate(Locate { key }));
                let pending = self.deferred_claims.0.entry(key).or_default();
                if !pending.iter().any(|one| one.ballot == ballot) {
                    let owner = OwnerReply::Pending;
                    pending.push(DeferredClaim {
                        from,
                        ballot,
                        owner,
                    });
                }
            }
            _ => self.promise(key, from, ballot, now),
        }
    }

    fn rejection(&self, key: CallId, ballot: Ballot, now: Instant) -> Option<RejectionReason> {
        let epoch = self.pending.epoch(key);
        if ballot.epoch <= epoch && self.records.record(key).is_none() {
            let owner = MemberId::DARK;
            let ballot = Ballot { epoch, owner };
            return Some(RejectionReason::Promised { ballot });
        }
        let entry = self.records.get(key)?;
        if self.cx.breaks(Break::NoFencing) {
            return None;
        }
        if let Role::Owned(owned) = &entry.role
            && !owned.has_invited(ballot.owner, now)
        {
            return Some(RejectionReason::Owner {
                ballot: owned.record().ballot,
            });
        }
        // A claimant's `best` record is not a promise by this member. Only its own replica counts.
        let known = match &entry.role {
            Role::Claiming(claiming) => claiming.replica().record.ballot.epoch,
            _ => entry.record().map_or(0, |record| record.ballot.epoch),
        };
        let repeat = ballot == entry.promised;
        let higher = ballot.epoch > entry.promised.epoch && ballot.epoch > known;
        (!repeat && !higher).then(|| RejectionReason::Promised {
            ballot: entry.ballot(),
        })
    }

    /// Re-evaluates the claims that wait for evidence about the owner.
    pub(crate) fn advance_deferred_claims(&mut self, key: CallId, now: Instant) {
        let Some(pending) = self.deferred_claims.0.remove(&key) else {
            return;
        };
        for claim in pending {
            let DeferredClaim { from, ballot, .. } = claim;
            let owner = self.records.record(key).map(|record| record.ballot);
            let refusal = self.rejection(key, ballot, now);
            match (refusal, owner) {
                (Some(refusal), _) => self.reject(from, key, ballot, refusal),
                (None, Some(held))
                    if held.owner != from
                        && claim.owner != OwnerReply::Yielded
                        && !self.cx.is_unreachable(held.owner, key) =>
                {
                    if claim.owner == OwnerReply::StillOwner {
                        let refusal = RejectionReason::Alive { ballot: held };
                        self.reject(from, key, ballot, refusal);
                    } else {
                        self.cx.watch(held.owner, key);
                        self.deferred_claims.0.entry(key).or_default().push(claim);
                    }
                }
                (None, _) => self.promise(key, from, ballot, now),
            }
        }
    }

    /// Handles a `Located` reply. A higher ballot from any member fences a call owned here (rule
    /// 8), and the owner's own reply decides deferred claims (rule 11).
    pub(crate) fn on_located(&mut self, from: MemberId, located: &Located, now: Instant) {
        let key = located.key;
        if let LocateResult::Owner { ballot } | LocateResult::Copy { ballot, .. } = located.standing
            && self.records.owned(key).is_some_and(OwnedCall::is_active)
            && !self.cx.breaks(Break::NoFencing)
        {
            self.owner().fenced(key, ballot, now);
        }
        let owned_at = self.records.record(key);
        let Some(held) = owned_at.map(|record| record.ballot) else {
            return;
        };
        let Some(pending) = self.deferred_claims.0.get_mut(&key) else {
            return;
        };
        if held.owner != from {
            return;
        }
        let reply = match &located.standing {
            LocateResult::Owner { .. } => OwnerReply::StillOwner,
            LocateResult::Copy { ballot, .. } if *ballot > held => OwnerReply::Yielded,
            // The owner released the call, for a higher ballot or because it ended, which the
            // claimant will also learn (rule 13). This ballot sends nothing more.
            LocateResult::Unknown { let_go } if *let_go >= Some(held) => OwnerReply::Yielded,
            // A late reply from before that member owned the call.
            LocateResult::Unknown { .. } | LocateResult::Copy { .. } => return,
        };
        for claim in pending.iter_mut() {
            claim.owner = reply;
        }
        self.advance_deferred_claims(key, now);
    }

    fn promise(&mut self, key: CallId, to: MemberId, ballot: Ballot, now: Instant) {
        if matches!(self.records.role(key), Some(Role::Claiming(_))) {
            self.claimant().abort_claim(key, ballot, now);
        }
        let mark = self.records.mark(key);
        let stored = self.pending.promised(key, self.cx, now);
        let entry = self.records.entry(key, now);
        if ballot > entry.promised && entry.replica().is_some() {
            (entry.since, entry.seen_epoch) = (now, entry.seen_epoch.max(ballot.epoch));
        }
        entry.promise(ballot);
        let record = match &entry.role {
            Role::Replica(replica) => PromiseRecord::Known(replica.aged(now)),
            Role::Owned(owned) => PromiseRecord::Known(owned.aged(now)),
            Role::Claiming(claiming) => PromiseRecord::Known(claiming.replica().aged(now)),
            Role::None => match (mark, stored) {
                (Some((ballot, version)), _) => PromiseRecord::Released { ballot, version },
                (None, Some(record)) => PromiseRecord::Known(record),
                (None, None) => PromiseRecord::Unknown,
            },
        };
        if matches!(entry.role, Role::None) {
            entry.since = now;
            self.cx.timers.revisit(now + T1_X64, key);
        }
        let promise = Promise {
            key,
            ballot,
            record,
        };
        self.cx.send(to, key, Frame::Promise(promise));
        if self.records.owned(key).is_some() && !self.cx.breaks(Break::NoFencing) {
            // Rule 16: the owner yields with its promise. Rule 15 applies if the handover fails.
            if let Some(entry) = self.records.get_mut(key) {
                entry.handed_to = Some(Box::new(to));
                self.cx.stats.handed_over += 1;
            }
            self.owner().yield_to(key, ballot, now);
            self.cx.timers.revisit(now + self.cx.orphan_after(), key);
        }
    }
}
