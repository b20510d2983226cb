//! Asking around: who is asked for a call that nobody here knows, what their answers mean, and when
//! it may be said that nobody has it. Rate-limited: only requests whose seal verifies come here.

use smallvec::SmallVec;

use super::Handler;
use super::lookup::Step;
use crate::entry::Brought;
use crate::ground::Wake;
use crate::ground::doubt::LONELY;
use crate::wire::{Located, NotOwner, Refusal, Refuse, Standing};
use crate::work::Work;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// A question is repeated to those that have not answered after this long.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// A call that only silent members can have is looked for again after this.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// No call is on the move for so long.
const ROUTE_TRIED: Duration = Duration::from_secs(1);

/// Who says that nobody has a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denial {
    /// Too few.
    None,
    /// So many that one of them would have a copy, had it got as many as it should.
    ByMost,
    /// Everybody that lives, by membership's word.
    ByAll,
}

impl<H> Handler<'_, H> {
    /// Waits for those that were asked, asking `again` if it was long ago.
    fn wait_for_answers(&mut self, key: CallId, whom: &[MemberId], again: bool, now: Instant) {
        for member in whom {
            self.ground.watch(*member, key);
            if again {
                self.lookups.storm.note_in_vain(now);
                self.locate(*member, key, now);
            }
        }
        if let Some(lookup) = self.lookups.open.get_mut(&key).filter(|_| again) {
            lookup.asked_at = now;
            self.ground.wake_at(now + ASK_AGAIN, Wake::Key(key));
        }
    }

    /// Who is most likely to have it. Nobody else is asked for a name: a replacement lies behind
    /// those that were silent then.
    fn near(&self, key: CallId) -> SmallVec<[MemberId; 6]> {
        let copies = self.ground.policy().copies.max(2);
        let reach = copies.saturating_mul(if key.is_name() { 2 } else { 1 });
        let present = self.ground.view().holders(key.position, reach);
        let previous = self.ground.previous().holders(key.position, reach);
        present
            .into_iter()
            .chain(previous)
            .chain(self.ground.unplaced(key))
            .collect()
    }

    /// Asks the next circle of members, or concludes that nobody knows.
    pub(super) fn ask_around(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };
        let unanswered = lookup.asked.iter().copied();
        let pending: SmallVec<[MemberId; 6]> = unanswered
            .filter(|member| {
                !lookup.answered.contains(member) && !self.ground.is_absent(*member, key)
            })
            .collect();
        if !pending.is_empty() {
            // Questions and answers can be lost with a link.
            let again = now.since(lookup.asked_at) >= ASK_AGAIN;
            return self.wait_for_answers(key, &pending, again, now);
        }
        let (step, hint, paced) = (lookup.step, lookup.hint, lookup.paced);
        let circle: SmallVec<[MemberId; 6]> = match step {
            Step::Asking | Step::Everyone if self.goes_by_place(key) => {
                return self.nobody_has_name(key);
            }
            Step::Everyone => return self.not_found(key, now),
            Step::Asking => {
                self.lookups.storm.note_in_vain(now);
                if !paced && !self.lookups.storm.everybody.take(now) {
                    return self.drop_lookup(key, now);
                }
                self.ground.view().live().map(|info| info.id).collect()
            }
            Step::Idle | Step::Paused(_) | Step::Relayed(..) => {
                self.near(key).into_iter().chain(hint).collect()
            }
        };
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        lookup.step = if step == Step::Asking {
            Step::Everyone
        } else {
            Step::Asking
        };
        let mut fresh: SmallVec<[MemberId; 6]> = SmallVec::new();
        for member in circle {
            let known = fresh.contains(&member) || lookup.asked.contains(&member);
            if member != self.ground.me() && !known && !self.ground.view().is_gone(member) {
                fresh.push(member);
            }
        }
        lookup.asked_at = now;
        // Those that are silent already are asked in vain, most likely, and not waited for.
        let mut waited = fresh.clone();
        waited.retain(|member| !self.ground.is_absent(*member, key));
        for member in &fresh {
            self.locate(*member, key, now);
        }
        let nobody = waited.is_empty();
        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.asked.extend(waited);
        }
        if nobody {
            self.ask_around(key, now);
        } else {
            self.ground.wake_at(now + ASK_AGAIN, Wake::Key(key));
        }
    }

    /// Whether nobody can know the call. Those that did not say so may be few enough to have been
    /// covered by others' copies, if they fell silent in front of us. A member that was never heard
    /// (we have just started, or our links are not up) proves nothing; neither does asking in vain.
    fn denial(&self, key: CallId, now: Instant) -> Denial {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return Denial::None;
        };
        let others = self.ground.view().live().map(|info| info.id);
        let (answered, unanswered): (SmallVec<[MemberId; 6]>, SmallVec<[MemberId; 6]>) = others
            .filter(|member| *member != self.ground.me())
            .partition(|member| lookup.answered.contains(member));
        // Whoever fell silent while we asked may just have given a copy to one that had said no.
        let mut lost = unanswered.iter();
        if lost.any(|member| lookup.asked.contains(member)) {
            return Denial::None;
        }
        let heard = |member: &MemberId| {
            self.ground
                .liveness()
                .was_heard(self.ground.seat(*member, key))
        };
        if answered.is_empty() && unanswered.is_empty() {
            // Nobody else, or nobody yet: a node that has just started knows no one.
            let lonely = |since| now.since(since) >= LONELY;
            let alone =
                self.ground.policy().copies <= 1 || self.ground.lonely_since().is_some_and(lonely);
            return if alone { Denial::ByAll } else { Denial::None };
        }
        let covered = !answered.is_empty() && unanswered.len() < self.ground.policy().copies;
        if unanswered.is_empty() {
            Denial::ByAll
        } else if covered && unanswered.iter().all(heard) {
            Denial::ByMost
        } else {
            Denial::None
        }
    }

    /// Quiet is safer than a 481: the phone asks again, and so do we.
    pub(super) fn look_later(&mut self, key: CallId, now: Instant) {
        let unknown = self
            .lookups
            .open
            .get(&key)
            .is_some_and(|one| one.known.is_none());
        let slowly = unknown && self.lookups.storm.is_on(now);
        self.look_in(
            key,
            if slowly {
                LOOK_AGAIN
            } else {
                self.ground.policy().silence
            },
            now,
        );
    }

    /// There are too many. To try again would only make them more: that is for the phone to do,
    /// unless somebody has known the call.
    fn drop_lookup(&mut self, key: CallId, now: Instant) {
        if self
            .lookups
            .open
            .get(&key)
            .is_some_and(|one| one.known.is_some())
        {
            self.look_later(key, now);
        } else if let Some(mut lookup) = self.lookups.open.remove(&key) {
            self.ground.stats.dropped += lookup.queue.take().len() as u64;
        }
    }

    fn look_in(&mut self, key: CallId, pause: Duration, now: Instant) {
        let until = now + pause;
        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.again();
            lookup.excluded.clear();
            lookup.step = Step::Paused(until);
            self.ground.wake_at(until, Wake::Key(key));
        }
    }

    pub(super) fn not_found(&mut self, key: CallId, now: Instant) {
        // Somebody knew it once, so it may be on the move; or too few have spoken.
        let known = self
            .lookups
            .open
            .get(&key)
            .is_some_and(|lookup| lookup.known.is_some());
        let denial = self.denial(key, now);
        if known || denial == Denial::None {
            self.doubt_hearsay(key);
            if denial == Denial::ByAll {
                self.forget_route(key, now);
            }
            return self.look_later(key, now);
        }
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        let queue = lookup.queue.take();
        if denial == Denial::ByMost {
            return self.deny_some(key, queue, now);
        }
        self.lookups.open.remove(&key);
        self.lookups.nobody.add(key, now);
        for brought in queue {
            self.ground.then(Work::Nobody(key, brought));
        }
    }

    /// Those that are silent may be cut off together, with the call and all its copies: who would
    /// give the call up is told when membership has given them up. An INVITE need not wait.
    fn deny_some(&mut self, key: CallId, queue: Vec<Brought>, now: Instant) {
        let (binding, others): (Vec<_>, Vec<_>) = queue.into_iter().partition(|one| one.binding);
        if binding.is_empty() {
            self.lookups.open.remove(&key);
        } else {
            if let Some(lookup) = self.lookups.open.get_mut(&key) {
                for brought in binding {
                    lookup.queue.push(brought);
                }
            }
            self.look_in(key, LOOK_AGAIN, now);
        }
        for brought in others {
            self.ground.then(Work::Nobody(key, brought));
        }
    }

    /// An absent owner's own word is all that is known of the call: it may have died before there
    /// was a copy. What the others say is heard once more, without that word.
    fn doubt_hearsay(&mut self, key: CallId) {
        let known = self
            .lookups
            .open
            .get(&key)
            .and_then(|lookup| lookup.known.as_ref());
        let hearsay = known.is_some_and(|known| {
            known.members.is_empty() && self.ground.is_absent(known.ballot.owner, key)
        });
        if let Some(lookup) = self.lookups.open.get_mut(&key).filter(|_| hearsay) {
            lookup.known = None;
        }
    }

    /// Everybody has answered, again and again, and what was known leads nowhere: it may be an old
    /// route to a call that has died with its copies. Whoever still knows the call says so again.
    fn forget_route(&mut self, key: CallId, now: Instant) {
        let lookup = self.lookups.open.get_mut(&key);
        if let Some(lookup) = lookup.filter(|one| now.since(one.since) >= ROUTE_TRIED) {
            lookup.known = None;
        }
    }

    // ---- answers --------------------------------------------------------------------------

    pub(crate) fn on_located(&mut self, from: MemberId, located: Located, now: Instant) {
        let key = located.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if !lookup.answered.contains(&from) {
            lookup.answered.push(from);
        }
        match located.standing {
            Standing::Owner { ballot } => {
                lookup.excluded.retain(|member| *member != from);
                lookup.reported = None;
                lookup.learn(ballot, None);
            }
            Standing::Copy {
                ballot,
                members,
                owner_silent,
            } => {
                lookup.learn(ballot, Some(&members));
                let known = lookup.known.as_ref().map(|known| known.ballot);
                if owner_silent && known == Some(ballot) {
                    // The holder's evidence decides the claim, so there is no need to gather ours.
                    lookup.reported = Some(ballot);
                }
            }
            Standing::Unknown { .. } => {}
        }
        if matches!(lookup.step, Step::Asking | Step::Everyone) {
            self.advance_lookup(key, now);
        }
    }

    pub(crate) fn on_not_owner(&mut self, from: MemberId, not_owner: &NotOwner, now: Instant) {
        let key = not_owner.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if !matches!(lookup.step, Step::Relayed(relayed) if relayed.to == from) {
            return;
        }
        lookup.again();
        lookup.excluded.push(from);
        let owner = lookup.known.as_ref().map(|known| known.ballot.owner);
        match not_owner.ballot {
            Some(ballot) if ballot.owner != from => lookup.learn(ballot, None),
            // It forgot the call altogether: what we took for knowledge is obsolete.
            _ if owner == Some(from) => lookup.known = None,
            _ => {}
        }
        self.advance_lookup(key, now);
    }

    /// A take-over that we asked for was turned down.
    pub(crate) fn lookup_refused(&mut self, from: MemberId, refuse: &Refuse, now: Instant) {
        let key = refuse.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        match refuse.refusal {
            Refusal::Owner { ballot } => lookup.learn(ballot, None),
            Refusal::Promised { ballot } | Refusal::Alive { ballot } => {
                lookup.learn(ballot, None);
                let queue = lookup.queue.take();
                self.bring_later(key, queue, ballot, now);
            }
            Refusal::NoCopy => {
                lookup.excluded.push(from);
                lookup.again();
                self.advance_lookup(key, now);
            }
        }
    }
}
