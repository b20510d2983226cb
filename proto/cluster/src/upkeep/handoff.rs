//! Handing calls over while their owner lives: the invitation (PROTOCOL.md rule 16), and draining,
//! which invites the heirs of everything owned here.
//!
//! There is no other way than a claim to become owner: the owner only asks for one, and promises
//! it. An invitation that nobody takes up costs nothing: the owner goes on.

use super::Handler;
use super::round::{GO_ON, Round};
use crate::effect::Effect;
use crate::entry::{Entry, Role};
use crate::ground::Wake;
use crate::view::MemberInfo;
use crate::wire::Invite;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// Calls offered per turn while draining, and the pause between two turns: 6,400 a second.
const OFFERS_PER_TURN: usize = 64;
const TURN: Duration = Duration::from_millis(10);
/// Pause before those that are still here are offered again.
const OFFER_AGAIN: Duration = Duration::from_millis(200);

/// Handing over, as far as it has come.
#[derive(Debug, Default)]
pub(super) struct Draining {
    /// This member's own metadata say that it drains.
    on: bool,
    /// Calls that are to be offered; when it is over after all, those whose offer is taken back.
    round: Round,
}

impl<H> Handler<'_, H> {
    /// The view may say something else of ourselves than before.
    pub(crate) fn note_draining(&mut self, now: Instant) {
        let own = self.ground.view().member(self.ground.me());
        let before = self.upkeep.draining.on;
        self.upkeep.draining.on = own.is_some_and(|info| info.meta.draining);
        if before != self.upkeep.draining.on {
            self.upkeep.draining.round.stop();
            self.upkeep.draining.round.begin();
            // Not only with the next turn: until then invitations would still be taken up.
            self.ground.wake_at(now, Wake::HandOver);
        }
    }

    fn take_invitations_back(&mut self, now: Instant) {
        let round = &mut self.upkeep.draining.round;
        let owned = |entry: &Entry<H>| matches!(entry.role, Role::Owned(_));
        round.look(self.calls, usize::MAX, owned);
        while let Some(key) = round.pop() {
            if let Some(owned) = self.calls.owned_mut(key) {
                owned.take_invitation_back();
            }
        }
        if !round.is_over() {
            self.ground.arm(now + GO_ON, Wake::HandOver);
        }
    }

    /// Offers some of what is owned here to its heirs.
    pub(crate) fn hand_over_some(&mut self, now: Instant) {
        if !self.upkeep.draining.on {
            return self.take_invitations_back(now);
        }
        let lives = |entry: &Entry<H>| match &entry.role {
            Role::Owned(owned) => !owned.record().has_ended(),
            _ => false,
        };
        let round = &mut self.upkeep.draining.round;
        if round.is_over() {
            round.begin();
        }
        round.look(self.calls, OFFERS_PER_TURN, lives);
        let found = round.found() > 0;
        for _ in 0..OFFERS_PER_TURN {
            let Some(key) = self.upkeep.draining.round.pop() else {
                break;
            };
            self.invite_heir(key, now);
        }
        let pause = match self.upkeep.draining.round.is_over() {
            true => OFFER_AGAIN,
            false if found => TURN,
            false => GO_ON,
        };
        self.ground.arm(now + pause, Wake::HandOver);
    }

    /// Asks the heir to claim the call, if there is one that could and the call is at rest.
    fn invite_heir(&mut self, key: CallId, now: Instant) {
        let Some(owned) = self.calls.owned_mut(key) else {
            return;
        };
        if owned.is_early() {
            // Only what has a record can be claimed; next time it has one.
            return self.ground.effect(Effect::Expose { key });
        }
        if !owned.is_at_rest() || !owned.may_hand_over(now) {
            return;
        }
        let takes_calls = |member: MemberId| {
            let info = self.ground.view().member(member);
            info.is_some_and(MemberInfo::takes_calls) && !self.ground.is_absent(member, key)
        };
        let mut members = owned.record().members.iter().copied();
        match members.find(|member| takes_calls(*member)) {
            Some(heir) => owned.invite(self.ground, heir, now),
            // Those that hold copies are on their way out as well: first others must hold some.
            None => owned.move_copies(self.ground, now),
        }
    }

    /// The owner asks us to claim its call. Only a copy of its present ballot can.
    pub(crate) fn on_invite(&mut self, from: MemberId, invite: &Invite) {
        let key = invite.key;
        let own = self.ground.view().member(self.ground.me());
        if own.is_none_or(|info| !info.takes_calls()) {
            return;
        }
        if key.is_name() && self.ground.is_congested() {
            return; // it is offered again
        }
        let ours = match self.calls.role(key) {
            Some(Role::Copy(copy)) => copy.record.ballot == invite.ballot,
            _ => false,
        };
        if ours && invite.ballot.owner == from {
            self.ground.claim(key, Some(from));
        }
    }
}
