//! The need: who must have a version before an output that tells of it may leave.
//!
//! PROTOCOL.md rules 5, 6 and 7 are kept here. Time alone never releases anything: it only makes
//! members silent, and those are not waited for.

use super::{Owned, Stage};
use crate::effect::Effect;
use crate::ground::Ground;
use crate::policy::AckPolicy;
use crate::sabotage::Break;
use crate::wire::Members;
use callring_base::ids::{Ballot, MemberId, Version};
use callring_base::time::{Instant, micros};

/// Which outputs of a call wait for which version, by kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// One live member per list.
    One,
    /// The same of another site, where the list has one (rule 32).
    Abroad,
    /// Every live member of both lists.
    All,
    /// Nobody.
    Nobody,
}

impl<H> Owned<H> {
    // ---- acknowledgements -----------------------------------------------------------------

    pub(super) fn acked_at(&self, member: MemberId) -> Option<(Version, Instant)> {
        let mut acked = self.acked.iter();
        let (_, version, stamp) = acked.find(|(who, ..)| *who == member)?;
        Some((*version, *stamp))
    }

    /// A member has this version of this ballot. Rule 5: it counts for the present one only, and
    /// only from a listed life. Whether it does.
    pub(super) fn ack(
        &mut self,
        ground: &Ground<H>,
        member: MemberId,
        (ballot, version): (Ballot, Version),
        stamp: Instant,
    ) -> bool {
        let present = ballot == self.record.ballot || ground.breaks(Break::AckOfAnyBallot);
        if !present || !self.record.lists(member) {
            return false;
        }
        match self.acked.iter_mut().find(|(who, ..)| *who == member) {
            Some((_, known, at)) => (*known, *at) = (*known, *at).max((version, stamp)),
            None => self.acked.push((member, version, stamp)),
        }
        true
    }

    /// The member does not have what it acknowledged.
    pub(crate) fn unack(&mut self, member: MemberId) {
        self.acked.retain(|(who, ..)| *who != member);
    }

    // ---- the need -------------------------------------------------------------------------

    fn need(&self, ground: &Ground<H>) -> Need {
        match (self.stage, ground.policy().ack) {
            (Stage::Activating, _) if ground.breaks(Break::ActivateWithoutAcks) => Need::Nobody,
            (Stage::Activating, _) | (_, AckPolicy::All) => Need::All, // rule 14
            (_, AckPolicy::One) => Need::One,
            (_, AckPolicy::Site) => Need::Abroad,
            (_, AckPolicy::None) => Need::Nobody,
        }
    }

    /// The highest version that the live, freshly echoing members of `list` have; none if nobody in
    /// it is present. Members whose acknowledgement is too old to count are put into `stale`.
    fn covered(
        &self,
        ground: &Ground<H>,
        list: &Members,
        need: Need,
        now: Instant,
        stale: &mut Members,
    ) -> Option<Version> {
        let key = self.record.key;
        let mut covered: Option<Version> = None;
        let abroad = need == Need::Abroad && self.reaches_abroad(ground, list);
        for member in list.iter().copied().filter(|one| *one != ground.me()) {
            if ground.is_absent(member, key) || abroad && !ground.view().is_abroad(member) {
                continue;
            }
            let (mut version, stamp) = self.acked_at(member).unwrap_or((0, now));
            let seat = ground.seat(member, key);
            let attested = ground.liveness().attests(seat, stamp, now)
                || key.is_name() && ground.is_unmissed(seat, stamp, now);
            if version > 0 && !attested && !ground.breaks(Break::StaleAckCounts) {
                // An old ack may be older than a promise to somebody else: ask again.
                if !stale.contains(&member) {
                    stale.push(member);
                }
                version = 0;
            }
            covered = Some(match (covered, need) {
                (None, _) => version,
                (Some(other), Need::All) => other.min(version),
                (Some(other), _) => other.max(version),
            });
        }
        covered
    }

    /// Whether one of `list` is present in another site.
    fn reaches_abroad(&self, ground: &Ground<H>, list: &Members) -> bool {
        let is_there = |member: MemberId| !ground.is_absent(member, self.record.key);
        let mut members = list.iter().copied();
        members.any(|member| ground.view().is_abroad(member) && is_there(member))
    }

    /// How far the call may be told now, and whether nobody else has it.
    fn reach(&self, ground: &Ground<H>, now: Instant, stale: &mut Members) -> (Version, bool) {
        let need = self.need(ground);
        let latest = self.record.version;
        if need == Need::Nobody {
            return (latest, false);
        }
        let members = self.covered(ground, &self.record.members, need, now, stale);
        let old = self.covered(ground, &self.record.old, need, now, stale);
        let both = members.unwrap_or(latest).min(old.unwrap_or(latest));
        (both, members.is_none() && old.is_none())
    }

    /// The member's ack is too old to count. A tiny frame renews it, unless it was out of touch for
    /// so long that it may have promised something since: then only the record's own ack will do.
    fn ask_again(&mut self, ground: &mut Ground<H>, member: MemberId, now: Instant) {
        let key = self.record.key;
        let seat = ground.seat(member, key);
        if ground.liveness().is_fresh(seat, now) {
            ground.want(seat, key);
            if key.is_name() {
                self.unack(member); // or each word of the member's has the record sent once more
            }
        } else {
            ground.ask_life(member, key, now);
        }
    }

    /// Lets leave what may. Whether the call speaks at all: a new ballot first has to stand (rule
    /// 14).
    pub(super) fn tell(&mut self, ground: &mut Ground<H>, now: Instant) -> bool {
        let mut stale = Members::new();
        let (committed, alone) = self.reach(ground, now, &mut stale);
        // What was committed once stays so: acks of a call at rest grow old and nobody minds. But
        // what is said of a name is an answer to somebody who may ask elsewhere too (NAMES.md N9).
        self.committed = self.committed.max(committed);
        let asked = self.record.key.is_name() && !self.gate.is_empty();
        let told = if asked { committed } else { self.committed };
        let waits = told < self.record.version;
        if waits || self.aside.change.is_some() || !self.gate.is_empty() {
            for member in self.record.listed() {
                ground.watch(member, self.record.key);
            }
        }
        while waits && !stale.is_empty() {
            self.ask_again(ground, stale.remove(0), now);
        }
        if self.stage == Stage::Activating {
            if !waits {
                self.activated(ground, now);
            }
            return !waits;
        }
        let wants_abroad = ground.policy().ack == AckPolicy::Site;
        let at_home = wants_abroad && !self.reaches_abroad(ground, &self.record.members);
        let alone = (alone || at_home) && ground.policy().copies > 1;
        self.release(ground, told, alone, now);
        true
    }

    /// Holds `output` until the present version may be told; at once if it may be already.
    pub(super) fn hold(&mut self, ground: &mut Ground<H>, output: H, by_timer: bool, now: Instant) {
        let release = ground.breaks(Break::ReleaseBeforeAck);
        let version = if release { 0 } else { self.record.version };
        self.gate.hold(version, output, by_timer, now);
        ground.held = ground.held.saturating_add(1);
        self.advance(ground, now);
        if !self.gate.is_empty() {
            self.hurry(ground);
        }
    }

    /// Something was said that the present version tells of, or is to be: it goes at once.
    pub(super) fn hurry(&self, ground: &mut Ground<H>) {
        for member in self.record.listed() {
            ground.hurry(member, self.record.key);
        }
    }

    pub(super) fn release(
        &mut self,
        ground: &mut Ground<H>,
        committed: Version,
        alone: bool,
        now: Instant,
    ) {
        let key = self.record.key;
        let cut_off = self.gate.is_timers_turn() && !ground.holds_majority(key);
        while let Some((output, since)) = self.gate.release(committed, cut_off) {
            self.told_at = now;
            let held = now.since(since);
            ground.held = ground.held.saturating_sub(1);
            ground.stats.released += 1;
            ground.stats.degraded += u64::from(alone);
            ground.stats.gate_hold.record(micros(held));
            ground.effect(Effect::Release { key, output, held });
        }
    }
}
