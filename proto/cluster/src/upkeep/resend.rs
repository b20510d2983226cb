//! A new session with a member: everything that it lacks is due again (PROTOCOL.md rule 18), what
//! outputs wait for first.

use std::collections::BTreeMap;

use super::Handler;
use super::round::{GO_ON, Round};
use crate::entry::{Entry, Role};
use crate::ground::Wake;
use crate::owner::Owned;
use callring_base::ids::MemberId;
use callring_base::time::Instant;

/// Who gets what it lacks, and how far that has come.
pub(super) type Resends = BTreeMap<MemberId, Round>;

fn lacks<H>(owned: &Owned<H>, member: MemberId) -> bool {
    owned.record().lists(member) && !owned.is_known_to(member)
}

impl<H> Handler<'_, H> {
    /// A new session of `member`.
    pub(crate) fn resend_present_state(&mut self, member: MemberId, now: Instant) {
        for (seat, key) in self.ground.awaiting(member) {
            let owned = self.calls.owned(key);
            if owned.is_some_and(|owned| lacks(owned, member)) {
                self.ground.want(seat, key);
            }
        }
        self.upkeep.resends.entry(member).or_default().begin();
        self.resend_some(now);
    }

    /// Goes on sending what members lack.
    pub(crate) fn resend_some(&mut self, now: Instant) {
        let ground = &mut *self.ground;
        for (member, round) in &mut self.upkeep.resends {
            let lacks = |entry: &Entry<H>| match &entry.role {
                Role::Owned(owned) => lacks(owned, *member),
                _ => false,
            };
            round.look(self.calls, usize::MAX, lacks);
            while let Some(key) = round.pop() {
                ground.want(ground.seat(*member, key), key);
            }
        }
        self.upkeep.resends.retain(|_, round| !round.is_over());
        if !self.upkeep.resends.is_empty() {
            ground.arm(now + GO_ON, Wake::Resend);
        }
    }
}
