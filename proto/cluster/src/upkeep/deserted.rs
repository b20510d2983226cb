//! Members that are silent, and whose phones or address have gone elsewhere: that is seconds
//! quicker than membership, and phones wait for their calls (FLOWS.md F4.6).
//!
//! It only says when heirs begin. Whether they may is decided as for any claim, by each holder's
//! own evidence.

use std::collections::BTreeMap;

use super::Handler;
use crate::effect::Effect;
use crate::ground::Ground;
use crate::ground::liveness::Seat;
use crate::wire::{Deserted, Frame};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// A silence that begins later than this has nothing to do with the phone that left.
const SOON: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Desertion {
    /// A phone has left it then, as this member says, or we ourselves.
    Said(Instant, Option<MemberId>),
    /// And it is silent.
    Seen,
}

/// At most one for each living member.
#[derive(Debug, Default)]
pub(super) struct Desertions(BTreeMap<MemberId, Desertion>);

impl Desertions {
    /// Whether heirs claim a call of `owner` unasked.
    pub(super) fn gives_up<H>(&self, ground: &Ground<H>, owner: MemberId, key: CallId) -> bool {
        let deserted = !key.is_name() && self.0.get(&owner) == Some(&Desertion::Seen);
        ground.view().is_gone(owner) || deserted && ground.is_absent(owner, key)
    }
}

impl<H> Handler<'_, H> {
    pub(crate) fn on_deserted(&mut self, member: MemberId, says: Option<MemberId>, now: Instant) {
        let other = member != self.ground.me() && self.ground.view().is_live(member);
        let known = &mut self.upkeep.desertions.0;
        if other && known.get(&member) != Some(&Desertion::Seen) {
            known.insert(member, Desertion::Said(now, says));
            let first = Seat { member, shard: 0 };
            let further = |seat: &Seat| seat.member == member && *seat != first;
            let further: Vec<Seat> = self.ground.linked().filter(further).collect();
            for seat in [first].into_iter().chain(further) {
                self.ground.ping(seat, now);
            }
            self.look_at_deserted(member, now);
        }
    }

    /// A shard of `member` may have fallen silent. Each call goes by the silence of its own.
    pub(crate) fn look_at_deserted(&mut self, member: MemberId, now: Instant) {
        let known = &mut self.upkeep.desertions.0;
        let (at, says) = match known.get(&member) {
            Some(&Desertion::Said(at, says)) => (at, says),
            Some(Desertion::Seen) => return self.look_after_deserted(now),
            None => return,
        };
        if now.since(at) > SOON
            || self
                .ground
                .liveness()
                .silent()
                .all(|one| one.member != member)
        {
            return;
        }
        known.insert(member, Desertion::Seen);
        // Who has said it has told everybody but its own other shards.
        self.tell_deserted(member, says);
        self.look_after_deserted(now);
    }

    /// Has the shards of one other member, or of all, find out whether `member` is silent.
    pub(crate) fn tell_deserted(&mut self, member: MemberId, only: Option<MemberId>) {
        let untold =
            |seat: &Seat| seat.member != member && only.is_none_or(|one| one == seat.member);
        for seat in self.ground.linked().filter(untold).collect::<Vec<_>>() {
            self.ground
                .send_shard(seat, Frame::Deserted(Deserted { member }));
        }
    }

    /// After its calls, and those of ours whose phones were connected there.
    fn look_after_deserted(&mut self, now: Instant) {
        self.look_for_orphans(now);
        self.ground.effect(Effect::Deserted);
    }

    /// It is heard again, or gone.
    pub(crate) fn forget_deserted(&mut self, member: MemberId) {
        self.upkeep.desertions.0.remove(&member);
    }
}
