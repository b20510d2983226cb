//! Decides whether to promise a call to a claimant (PROTOCOL.md rules 11 and 13).
//!
//! Only the local failure detector decides whether the owner is silent, never the claimant's.
//!
//! A new claim is rejected at once if its epoch is not higher than all that this member knows, or
//! if this member owns the call and has not requested a handover. It is promised at once if no
//! other owner can object, for example because this member has no record or the owner is
//! unreachable. Otherwise it is *deferred*: this member queries the owner, and decides when that
//! has replied or has become silent.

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
    fn reject(&mut self, claimant: MemberId, key: CallId, ballot: Ballot, reason: RejectionReason) {
        let rejection = ClaimRejection {
            key,
            ballot,
            refusal: reason,
        };
        self.cx.send(claimant, key, Frame::Refuse(rejection));
    }

    /// Promises, rejects or defers another member's claim (rule 11).
    pub(crate) fn on_claim(&mut self, from: MemberId, claim: &Claim, now: Instant) {
        let Claim { key, ballot } = *claim;
        if ballot.owner != from {
            return;
        }

        // Rule 31: an originated call may be in the store that is still loading. The claimant
        // retransmits.
        let is_new_call = ballot.epoch == 1 && !key.is_name();
        if is_new_call && self.is_loading_store() {
            return;
        }

        // Rule 16: the call has sent a request since the handover was requested.
        if let Some(owned) = self.records.owned_mut(key)
            && owned.has_requested_handover(from, now)
            && !owned.poll_handover_ready(now)
        {
            return;
        }

        if let Some(reason) = self.rejection(key, ballot, now) {
            self.reject(from, key, ballot, reason);
            if let Some(owned) = self.records.owned_mut(key) {
                owned.on_claim_rejected(self.cx, from, ballot, now);
            }
            return;
        }

        let owner = self.records.record(key).map(|record| record.ballot.owner);
        if let Some(owner) = owner
            && owner != from
            && owner != self.cx.me()
            && !self.cx.is_unreachable(owner, key)
            && !self.cx.breaks(Break::PromiseOnHearsay)
        {
            self.defer_claim(from, claim, owner, now);
        } else {
            self.promise(key, from, ballot, now);
        }
    }

    /// Queries the `owner`, and keeps the claim until there is local evidence about it.
    fn defer_claim(&mut self, from: MemberId, claim: &Claim, owner: MemberId, now: Instant) {
        let Claim { key, ballot } = *claim;
        self.cx.probe(owner, key, now);
        self.cx.send(owner, key, Frame::Locate(Locate { key }));

        let deferred = self.deferred_claims.0.entry(key).or_default();
        if !deferred.iter().any(|known| known.ballot == ballot) {
            deferred.push(DeferredClaim {
                from,
                ballot,
                owner_reply: OwnerReply::Pending,
            });
        }
    }

    /// Returns the reason to reject a claim of `ballot`, whatever the state of the owner.
    fn rejection(&self, key: CallId, ballot: Ballot, now: Instant) -> Option<RejectionReason> {
        // Rule 31: a record that was loaded from the store has used its epoch too.
        let stored_epoch = self.pending.epoch(key);
        if ballot.epoch <= stored_epoch && self.records.record(key).is_none() {
            let stored = Ballot {
                epoch: stored_epoch,
                owner: MemberId::DARK,
            };
            return Some(RejectionReason::Promised { ballot: stored });
        }

        let entry = self.records.get(key)?;
        if self.cx.breaks(Break::NoFencing) {
            return None;
        }

        if let Role::Owned(owned) = &entry.role
            && !owned.has_requested_handover(ballot.owner, now)
        {
            return Some(RejectionReason::Owner {
                ballot: owned.record().ballot,
            });
        }

        // A claimant's `best` record is not a promise by this member. Only its own replica counts.
        let record_epoch = match &entry.role {
            Role::Claiming(claiming) => claiming.replica().record.ballot.epoch,
            _ => entry.record().map_or(0, |record| record.ballot.epoch),
        };

        let is_repeat = ballot == entry.promised;
        let is_higher = ballot.epoch > entry.promised.epoch && ballot.epoch > record_epoch;
        if is_repeat || is_higher {
            return None;
        }

        Some(RejectionReason::Promised {
            ballot: entry.ballot(),
        })
    }

    /// Re-evaluates the claims that wait for evidence about the owner.
    pub(crate) fn advance_deferred_claims(&mut self, key: CallId, now: Instant) {
        let Some(deferred) = self.deferred_claims.0.remove(&key) else {
            return;
        };

        for claim in deferred {
            let DeferredClaim { from, ballot, .. } = claim;
            if let Some(reason) = self.rejection(key, ballot, now) {
                self.reject(from, key, ballot, reason);
                continue;
            }

            // The claim is promised unless the owner may still be serving the call.
            let known_ballot = self.records.record(key).map(|record| record.ballot);
            let live_ballot = known_ballot.filter(|current| {
                current.owner != from
                    && claim.owner_reply != OwnerReply::Yielded
                    && !self.cx.is_unreachable(current.owner, key)
            });
            match live_ballot {
                Some(current) if claim.owner_reply == OwnerReply::StillOwner => {
                    self.reject(
                        from,
                        key,
                        ballot,
                        RejectionReason::Alive { ballot: current },
                    );
                }
                Some(current) => {
                    self.cx.watch(current.owner, key);
                    self.deferred_claims.0.entry(key).or_default().push(claim);
                }
                None => self.promise(key, from, ballot, now),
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

        let Some(current) = self.records.record(key).map(|record| record.ballot) else {
            return;
        };
        let Some(deferred) = self.deferred_claims.0.get_mut(&key) else {
            return;
        };
        if current.owner != from {
            return;
        }

        let reply = match &located.standing {
            LocateResult::Owner { .. } => OwnerReply::StillOwner,
            LocateResult::Copy { ballot, .. } if *ballot > current => OwnerReply::Yielded,
            // The owner released the call, for a higher ballot or because it ended, which the
            // claimant will also learn (rule 13). This ballot sends nothing more.
            LocateResult::Unknown { let_go } if *let_go >= Some(current) => OwnerReply::Yielded,
            // A late reply from before that member owned the call.
            LocateResult::Unknown { .. } | LocateResult::Copy { .. } => return,
        };

        for claim in deferred.iter_mut() {
            claim.owner_reply = reply;
        }
        self.advance_deferred_claims(key, now);
    }

    /// Promises `ballot`, and sends the claimant all that this member knows of the call.
    fn promise(&mut self, key: CallId, to: MemberId, ballot: Ballot, now: Instant) {
        if matches!(self.records.role(key), Some(Role::Claiming(_))) {
            self.claimant().abort_claim(key, ballot, now);
        }

        let mark = self.records.mark(key);
        let stored = self.pending.promised(key, self.cx, now);
        let entry = self.records.entry(key, now);
        // Rule 15: note when the competing claim arrived, so that this member backs off from it.
        if ballot > entry.promised && entry.replica().is_some() {
            entry.since = now;
            entry.seen_epoch = entry.seen_epoch.max(ballot.epoch);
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
            self.cx.timers.revisit(now + self.cx.fenced_wait(), key);
        }
    }
}
