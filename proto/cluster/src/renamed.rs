//! A member that membership gave up while it lived, and that goes on under a new name with all it
//! had (PROTOCOL.md rules 15 and 22).

use super::engine::Cluster;
use super::entry::Role;
use super::ground::doubt::{Doubt, RELINKED};
use callring_base::ids::MemberId;
use callring_base::time::Instant;

impl<H> Cluster<H> {
    /// Membership declared us down while we lived: what we owned is claimed anew under the new
    /// life.
    pub fn on_renamed(&mut self, me: MemberId, now: Instant) {
        let runs = |role: &Role<H>| matches!(role, Role::Owned(_) | Role::Claiming(_));
        let owned = self.calls.keys_where(|_, entry| runs(&entry.role));
        self.ground.rename(me, now);
        // Its links begin anew (rule 26).
        self.doubt_all(Doubt::standstill(RELINKED, now), now);
        for key in owned {
            let Some(ballot) = self.calls.get(key).map(|entry| entry.promised) else {
                continue;
            };
            if self.is_early(key) || self.births.is_undecided(key) {
                // Nobody has been told of it: it goes on under the new name.
                if let Some(entry) = self.calls.get_mut(key) {
                    entry.promised.owner = me;
                }
                if let Some(owned) = self.calls.owned_mut(key) {
                    owned.rename(me);
                }
                continue;
            }
            self.claimant().abort_claim(key, ballot, now);
            self.owner().yield_to(key, ballot, now);
            self.upkeep().take_back(key);
        }
        self.upkeep().adopt_some(now);
        self.settle(now);
    }
}
