//! The jury: who holds the notice of a birth, and what a holder says of it (SIP.md S3.1, S3.2).
//!
//! It knows what lies here and who is silent, and nothing of the calls themselves.

use super::birth::{Holders, Own};
use super::{Handler, PROVEN};
use crate::ground::liveness::Seat;
use crate::policy::MergedPolicy;
use crate::wire::{Birth, Judgement, Outcome, Settled, Verdict};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

impl<H> Handler<'_, H> {
    /// The first `count` members at the position of a birth have a notice of it from now on.
    pub(super) fn add_holders(&mut self, key: CallId, count: usize, now: Instant) {
        let holders = self.ground.view().holders(key.position, count);
        let Some(own) = self.births.own.get_mut(&key) else {
            return;
        };
        let fresh = holders.iter().filter(|one| !own.holders.contains(one));
        let fresh: Holders = fresh.copied().collect();
        // The order of those that were asked first stays: they know who was first.
        own.holders.extend(fresh.iter().copied());
        self.tell_the_others(key, Some(&fresh), now);
    }

    /// A holder is heard again: it gets the notices of what was born without it, or it would say of
    /// the same INVITE, brought by somebody who was away, that it is the first.
    pub(crate) fn repeat_births(&mut self, to: Seat, now: Instant) {
        let Seat { member, .. } = to;
        let lacks = |(key, own): (&CallId, &Own)| {
            (own.holders.contains(&member) && self.ground.seat(member, *key) == to).then_some(*key)
        };
        let lacking: Vec<CallId> = self.births.own.iter().filter_map(lacks).collect();
        for key in lacking {
            self.tell_the_others(key, Some(&Holders::from_slice(&[member])), now);
        }
    }

    /// Others take the place of holders that are absent or have no say: who comes back asks them,
    /// and the word of one alone may be missing then.
    pub(super) fn replace_absent(&mut self, key: CallId, now: Instant) {
        let Some(own) = self.births.own.get(&key) else {
            return;
        };
        let absent = |one: &&MemberId| {
            **one != self.ground.me()
                && (own.passed.contains(one) || !self.ground.may_answer(**one, key))
        };
        let absent = own.holders.iter().filter(absent).count();
        let wanted = self.ground.policy().copies + absent;
        if absent > 0 && own.holders.len() < wanted {
            self.add_holders(key, wanted, now);
        }
    }

    /// A call was taken over whose INVITE may still be repeated. Who joins gets the notice from the
    /// owner, and the one before may come back, asked first and with an empty memory.
    pub(crate) fn inherit_birth(&mut self, key: CallId, now: Instant) {
        if self.births.own.contains_key(&key) {
            return;
        }
        if let Some(birth) = self.births.register.birth(key) {
            self.births.own.insert(key, Own::inherited(birth, now));
            self.add_holders(key, self.ground.policy().copies, now);
        }
    }

    /// Positions lie with other members than before: new holders get the notices of what is not
    /// over. `is_ours`: whether this member owns a call.
    pub(crate) fn births_in_view(&mut self, is_ours: impl Fn(CallId) -> bool, now: Instant) {
        // Others speak for the calls that they have taken since.
        let births = &mut self.births.own;
        births.retain(|key, own| !own.decided || is_ours(*key));
        let keys: Vec<CallId> = self.births.own.keys().copied().collect();
        for key in keys {
            self.add_holders(key, self.ground.policy().copies, now);
        }
    }

    pub(super) fn on_births(&mut self, from: Seat, births: crate::wire::Births, now: Instant) {
        // Rule 27: who stood still has no say. What it remembers counts against a birth only.
        let heeded = !births.asks || !self.ground.liveness().has_no_say(now);
        let mut deferred = Vec::new();
        for birth in births.notices {
            let key = birth.key;
            let judgement = if heeded {
                self.judge(from.member, birth, now)
            } else if let Some(objection) = self.sure_objection(&birth, now) {
                objection
            } else {
                deferred.push(key);
                continue;
            };
            if let (true, true, Judgement::Taken { key: ours, .. }) =
                (births.asks, heeded, &judgement)
                && let Some(own) = self.births.own.get_mut(ours)
                && !own.refused.contains(&key)
            {
                own.refused.push(key);
            }
            if births.asks || judgement != Judgement::First {
                let verdicts = self.births.verdicts.entry(from).or_default();
                verdicts.push(Verdict { key, judgement });
            }
        }
        self.defer(from, deferred);
        self.start_ticking(now);
    }

    /// SIP.md S3.1, S3.2: the first notice of a transaction wins; of two ways of one request the
    /// first, unless it was refused or its owner is absent (RFC 3263 failover).
    pub(super) fn judge(&mut self, owner: MemberId, birth: Birth, now: Instant) -> Judgement {
        if let Some(objection) = self.objection(&birth, now) {
            return objection;
        }
        let owner = self.ground.seat(owner, birth.key);
        self.tell_loser(&birth, owner.member);
        self.births.register.insert(owner, birth, now);
        Judgement::First
    }

    /// A birth takes the place of another one's notice, which may have been judged here: its owner
    /// did not hear those that were to be asked before us.
    fn tell_loser(&mut self, winner: &Birth, owner: MemberId) {
        let known = self.births.register.get(winner.transaction);
        let Some(known) = known.filter(|known| known.key != winner.key) else {
            return;
        };
        let (loser, judgement) = (
            known.owner,
            Judgement::Taken {
                key: winner.key,
                owner,
            },
        );
        let verdict = Verdict {
            key: known.key,
            judgement,
        };
        if loser.member != self.ground.me() {
            self.births.verdicts.entry(loser).or_default().push(verdict);
        }
    }

    /// A holder that was passed over while it stood still has no notice of the call that its own
    /// one gave way to: it may be asked next.
    pub(super) fn remember_winner(
        &mut self,
        winner: CallId,
        owner: MemberId,
        birth: Birth,
        now: Instant,
    ) {
        let holders = self
            .ground
            .view()
            .holders(winner.position, self.ground.policy().copies);
        if holders.contains(&self.ground.me())
            && self.births.register.get(birth.transaction).is_none()
        {
            let owner = self.ground.seat(owner, winner);
            let notice = Birth {
                key: winner,
                instead: None,
                end: bytes::Bytes::new(),
                ..birth
            };
            self.births.register.insert(owner, notice, now);
        }
    }

    /// What speaks against another member's birth while we have no say. A birth of our own that
    /// nobody has judged does not.
    fn sure_objection(&mut self, birth: &Birth, now: Instant) -> Option<Judgement> {
        let known = self.births.register.get(birth.transaction)?.key;
        let open = self.births.is_undecided(known);
        (!open).then(|| self.objection(birth, now)).flatten()
    }

    /// What speaks against a birth, by the notices that lie here.
    pub(super) fn objection(&mut self, birth: &Birth, now: Instant) -> Option<Judgement> {
        let register = &self.births.register;
        let known = register.get(birth.transaction);
        if known.is_some_and(|known| {
            let settled = known.ended.is_some() || known.outcome == Some(Outcome::Refused);
            known.key == birth.key && settled && !birth.end.is_empty()
        }) {
            // Its owner asks again whether it stands, and the caller has been told an end. Had it
            // been answered, an heir would have it, and the owner's end would end a living call.
            return Some(Judgement::Ended);
        }
        if let Some(known) = known
            && known.key != birth.key
        {
            if known.ended.is_some() {
                let key = known.key;
                self.send_end(key, now);
                return Some(Judgement::Ended);
            }
            if known.over {
                return Some(Judgement::Ended); // nobody waits for another answer
            }
            if birth.instead != Some(known.key) {
                return Some(Judgement::Taken {
                    key: known.key,
                    owner: known.owner.member,
                });
            }
        }
        if register.is_replayed(birth) {
            return Some(Judgement::Merged);
        }
        let rejects = birth.target == PROVEN || self.ground.policy().merged == MergedPolicy::Reject;
        let rival = register.rival(birth).filter(|_| rejects)?;
        let merged = rival.outcome != Some(Outcome::Refused)
            && rival.ended.is_none()
            && !self.ground.is_absent(rival.owner.member, rival.key);
        merged.then_some(Judgement::Merged)
    }

    pub(super) fn on_settled(&mut self, settled: Settled, now: Instant) {
        for (key, outcome) in settled.calls {
            self.births.register.settle(key, outcome, now);
        }
    }
}
