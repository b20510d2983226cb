//! What others say of calls that are owned here: acks, and refusals by which a call is lost.
//!
//! PROTOCOL.md rule 8 is kept here: on any proof of a higher ballot the call is a plain copy, in
//! one step.

use super::{Handler, Owned};
use crate::effect::Effect;
use crate::entry::{Copy, Role};
use crate::ground::liveness::Seat;
use crate::ground::{Ground, Wake};
use crate::sabotage::Break;
use crate::wire::Ack;
use crate::work::Work;
use callring_base::ids::{Ballot, CallId, Version};
use callring_base::time::Instant;

impl<H> Owned<H> {
    /// The call is owned at a higher ballot: what was held is dropped, what was queued goes to the
    /// winner, and a copy is left.
    fn give_up(mut self, ground: &mut Ground<H>, ballot: Ballot, now: Instant) -> Copy {
        let key = self.record.key;
        while let Some((output, since)) = self.gate.release(Version::MAX, false) {
            ground.held = ground.held.saturating_sub(1);
            let held = now.since(since);
            ground.effect(match ground.breaks(Break::YieldKeepsHeld) {
                true => Effect::Release { key, output, held },
                false => Effect::Drop { key, output },
            });
        }
        ground.effect(Effect::Yielded { key });
        ground.say_ended(key, self.record.end, ballot);
        ground.bring_all(key, self.aside.queue.take());
        Copy {
            record: self.record,
            at: self.at,
        }
    }
}

impl<H> Handler<'_, H> {
    /// Members have what was sent to them, or refuse it.
    pub(crate) fn on_ack(&mut self, seat: Seat, ack: &Ack, now: Instant) {
        for sent in self.ground.acked(seat, ack) {
            let refused = ack.refused.iter().find(|refused| refused.key == sent.key);
            if let Some(refused) = refused
                && !self.ground.breaks(Break::NoFencing)
            {
                self.fenced(sent.key, refused.promised, now);
                continue;
            }
            let Some(owned) = self.calls.owned_mut(sent.key) else {
                continue;
            };
            let ballot = Ballot {
                epoch: sent.epoch,
                owner: self.ground.me(),
            };
            let stamp = Instant::from_nanos(ack.echo);
            if owned.ack(self.ground, seat.member, (ballot, sent.version), stamp) {
                owned.advance(self.ground, now);
            }
        }
    }

    /// Rule 8: a replica knows a higher ballot.
    pub(crate) fn fenced(&mut self, key: CallId, promised: Ballot, now: Instant) {
        let owned = self.calls.owned(key);
        if owned.is_none_or(|owned| owned.record.ballot >= promised) {
            return;
        }
        self.ground.stats.fenced += 1;
        tracing::debug!(?key, ?promised, "fenced");
        self.yield_to(key, promised, now);
        // Rule 15: if nobody comes out of that promise, the copy may be claimed like any other.
        let until = now + self.ground.orphan_after();
        self.ground.wake_at(until, Wake::Key(key));
    }

    /// Rule 8: in one step the call is a plain copy.
    pub(crate) fn yield_to(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        let Some(entry) = self.calls.get_mut(key) else {
            return;
        };
        entry.promised = entry.promised.max(ballot);
        match std::mem::replace(&mut entry.role, Role::None) {
            Role::Owned(owned) => {
                entry.since = now;
                entry.role = Role::Copy(Box::new(owned.give_up(self.ground, ballot, now)));
                // NAMES.md N4; who was invited has all of it.
                let handed = entry.handed_to.as_deref() == Some(&ballot.owner);
                if key.is_name() && !handed {
                    self.ground.then(Work::Offer(key, ballot.owner));
                }
            }
            other => entry.role = other,
        }
    }

    /// Rule 20: an end may be forgotten.
    pub(crate) fn purge(&mut self, key: CallId, now: Instant) {
        let owned = self.calls.owned_mut(key);
        if let Some(mark) = owned.and_then(|owned| owned.purge(self.ground, now)) {
            self.calls.remove(key);
            self.calls.let_go(key, mark);
        }
    }
}
