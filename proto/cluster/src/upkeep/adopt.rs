//! Adoption: what a member owned that is gone for good is claimed by its heirs by themselves, paced
//! (PROTOCOL.md rules 9 and 19), where the majority is (section 4).
//!
//! Silence alone adopts nothing: a phone's message, or a signal, takes a silent member's call over
//! at once (`find`); this is for the calls that nobody asks for.

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt as _;

use super::Handler;
use super::round::{GO_ON, Round};
use crate::calls::Calls;
use crate::entry::{Entry, Role};
use crate::ground::{Ground, Wake};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// Calls claimed per turn, and the pause between two turns: 6,400 a second.
const CLAIMS_PER_TURN: usize = 64;
const TURN: Duration = Duration::from_millis(10);
/// Claims that may be undecided before more are begun. Each is repeated until it is answered: with
/// too many at a time members answer nothing but repetitions.
const UNDECIDED_MAX: usize = 512;
/// How often orphans that nobody came for are looked at again: their heir may have died as well, or
/// the majority may be back.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Up to so much later, by chance.
const LOOK_AGAIN_SPREAD_MS: u64 = 200;

/// Calls whose owner is gone.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    /// Those to be looked at.
    round: Round,
    /// The round has come by one of them.
    any: bool,
    /// What this member owned under a former name: it is the first to claim that.
    own: VecDeque<CallId>,
    /// Claimed, and perhaps not decided yet.
    claimed: Vec<CallId>,
    /// Orphans that others should have adopted: how many rounds they have lain here since.
    passed: BTreeMap<CallId, u32>,
}

/// A copy came of what `owner` had: it may have been under way while membership gave `owner` up.
pub(crate) fn note_orphan<H>(ground: &mut Ground<H>, owner: MemberId, now: Instant) {
    if ground.view().is_gone(owner) {
        ground.arm(now + LOOK_AGAIN, Wake::Adopt);
    }
}

/// Whether a copy's owner is absent and this member is first in line for it.
pub(crate) fn is_heir<H>(ground: &Ground<H>, calls: &Calls<H>, key: CallId) -> bool {
    let Some(record) = calls.record(key) else {
        return false;
    };
    let mut listed = record.listed().map(|member| ground.living(member));
    let heir = listed.find(|member| !ground.is_absent(*member, key));
    ground.is_absent(record.ballot.owner, key) && heir == Some(ground.me())
}

impl<H> Handler<'_, H> {
    // ---- orphans --------------------------------------------------------------------------

    /// Somebody is gone: looks for what it owned.
    pub(crate) fn look_for_orphans(&mut self, now: Instant) {
        self.upkeep.adoption.round.begin();
        self.ground.arm(now, Wake::Adopt);
    }

    /// This member owned the call under a former name, and will claim it under the present one.
    pub(crate) fn take_back(&mut self, key: CallId) {
        self.upkeep.adoption.own.push_back(key);
    }

    /// Claims up to so many of those, unless others have by now. How many.
    fn claim_own(&mut self, most: usize) -> usize {
        let mut claims = 0;
        while claims < most
            && let Some(key) = self.upkeep.adoption.own.pop_front()
        {
            let node = self.ground.me().node;
            let is_own = |role: &Role<H>| match role {
                Role::Copy(copy) => copy.record.ballot.owner.node == node,
                _ => false,
            };
            if self.calls.role(key).is_some_and(is_own) {
                self.ground.claim(key, None);
                self.upkeep.adoption.claimed.push(key);
                claims += 1;
            }
        }
        claims
    }

    /// Claims some of the orphans that this member is the heir of.
    pub(crate) fn adopt_some(&mut self, now: Instant) {
        if self.upkeep.adoption.round.is_over() {
            self.upkeep.adoption.round.begin();
        }
        let (ground, desertions) = (&*self.ground, &self.upkeep.desertions);
        let orphaned = |entry: &Entry<H>| match &entry.role {
            Role::Copy(copy) => {
                desertions.gives_up(ground, copy.record.ballot.owner, copy.record.key)
            }
            _ => false,
        };
        let calls = &*self.calls;
        let round = &mut self.upkeep.adoption.round;
        round.look(calls, CLAIMS_PER_TURN, orphaned);
        let found = round.found() > 0;
        self.upkeep.adoption.any |= found;
        let undecided = |key: &CallId| matches!(calls.role(*key), Some(Role::Claiming(_)));
        self.upkeep.adoption.claimed.retain(undecided);
        let room = UNDECIDED_MAX.saturating_sub(self.upkeep.adoption.claimed.len());
        let most = self.ground.room_for(CLAIMS_PER_TURN).min(room);
        let mut claims = self.claim_own(most);
        while claims < most
            && let Some(key) = self.upkeep.adoption.round.pop()
        {
            if self.may_adopt(key) {
                self.upkeep.adoption.passed.remove(&key);
                self.ground.claim(key, None);
                self.upkeep.adoption.claimed.push(key);
                claims += 1;
                self.ground.stats.adopted += 1;
            }
        }
        let pause = if !self.upkeep.adoption.own.is_empty() {
            TURN
        } else if self.upkeep.adoption.round.is_over() {
            if !std::mem::take(&mut self.upkeep.adoption.any) {
                self.upkeep.adoption.passed.clear();
                return;
            }
            // Two that both take themselves for the heir refuse each other; not at the same moment
            // again.
            let spread = self.ground.rng.random_range(0..=LOOK_AGAIN_SPREAD_MS);
            LOOK_AGAIN + Duration::from_millis(spread)
        } else if found {
            TURN
        } else {
            GO_ON
        };
        self.ground.arm(now + pause, Wake::Adopt);
    }

    /// Rule 9, and the majority rule: a good-bye or a new life leaves no doubt that the old one is
    /// over; a `Down` may as well mean that we are the ones cut off.
    fn may_adopt(&mut self, key: CallId) -> bool {
        let Some(Role::Copy(copy)) = self.calls.role(key) else {
            return false;
        };
        let owner = copy.record.ballot.owner;
        self.upkeep.desertions.gives_up(self.ground, owner, key)
            && (is_heir(self.ground, self.calls, key) || self.is_passed_over(key))
            && self.ground.may_speak_for(owner, key)
    }

    /// Rule 9 is for progress: where the heir should have come long ago it has no copy, and the
    /// next one claims, each a little later than the one before.
    fn is_passed_over(&mut self, key: CallId) -> bool {
        let listed = self.calls.members_of(key, self.ground);
        let place = listed.iter().position(|one| *one == self.ground.me());
        let place = place.unwrap_or(listed.len());
        let rounds = self.upkeep.adoption.passed.entry(key).or_insert(0);
        *rounds = rounds.saturating_add(1);
        usize::try_from(*rounds).is_ok_and(|rounds| rounds > 3 * (place + 1))
    }
}
