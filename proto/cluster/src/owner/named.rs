//! Names that are owned here: what others know of them is taken in, they go to where the ring wants
//! them, and end when nothing in them lives (NAMES.md N4, N5, N7, N8).

use super::{Handler, Owned, Stage};
use crate::effect::Effect;
use crate::entry::Role;
use crate::ground::{Ground, Wake};
use crate::names::{Aged, print_of};
use crate::wire::{Ending, Members, Offer, Taken};
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant, millis};

/// What has faded is kept for so long, so that no copy finds something alive in it later.
const KEEP: Duration = Duration::from_secs(5);

impl<H> Owned<H> {
    fn as_aged(&self, now: Instant) -> Aged<'_> {
        Aged {
            state: &self.record.state,
            age_ms: self.age_ms(now),
        }
    }

    /// Whether everything is committed and no copies move.
    fn is_settled(&self) -> bool {
        let still = self.record.old.is_empty() && self.aside.change.is_none();
        self.stage == Stage::Active && still && self.committed >= self.record.version
    }

    /// Somebody has more than it was sent, or a copy that is to go: all of it is the name's from
    /// now on. The answer, once others have it too; who gets none asks again.
    pub(crate) fn take_in(
        &mut self,
        ground: &mut Ground<H>,
        from: MemberId,
        offer: &Offer,
        now: Instant,
    ) -> Option<Taken> {
        if self.stage != Stage::Active {
            return None;
        }
        let key = self.record.key;
        if !ground.has_all(key, self.as_aged(now), offer.into()) {
            let joined = ground.join(key, self.as_aged(now), offer.into());
            ground.stats.names_merged += 1;
            self.change(ground, joined, Ending::No, now);
            ground.effect(Effect::Grown { key });
            return None;
        }
        let stays = self.record.lists(from);
        (stays || self.is_settled()).then(|| Taken {
            key,
            ballot: self.record.ballot,
            version: self.record.version,
            stays,
            print: print_of(&offer.state),
        })
    }

    /// N8: copies go to the first at the name's place, and then the name to the very first of them.
    /// Whether all that is so.
    pub(crate) fn follow_ring(&mut self, ground: &mut Ground<H>, now: Instant) -> bool {
        let (key, me) = (self.record.key, ground.me());
        let wanted: Members = self.wanted(ground);
        let listed = &self.record.members;
        let in_place =
            wanted.len() == listed.len() && wanted.iter().all(|one| listed.contains(one));
        let first = ground.view().places(key.position, 1).first().copied();
        if in_place && (first == Some(me) || first.is_none()) {
            return true;
        }
        if !self.is_at_rest() {
            return false;
        }
        if !in_place {
            self.move_copies(ground, now);
        } else if let Some(first) = first.filter(|one| !ground.is_absent(*one, key)) {
            self.invite(ground, first, now);
        }
        false
    }
}

impl<H> Handler<'_, H> {
    /// N7: a name in which nothing lives any more goes. What comes next for it is a birth.
    pub(crate) fn fade(&mut self, key: CallId, now: Instant) {
        let Some(entry) = self.calls.get_mut(key) else {
            return;
        };
        let Role::Owned(owned) = &entry.role else {
            return;
        };
        let faded = self.ground.has_faded(key, owned.as_aged(now), millis(KEEP));
        if !faded || !owned.is_settled() || !owned.gate.is_empty() {
            return;
        }
        let mark = owned.record.rank();
        for member in owned.record.listed() {
            self.ground.release_copy(member, key, mark, now);
        }
        entry.role = Role::None;
        entry.since = now;
        self.calls.let_go(key, mark);
        self.ground.effect(Effect::Yielded { key });
        self.ground.wake_at(now + T1_X64, Wake::Key(key));
    }
}
