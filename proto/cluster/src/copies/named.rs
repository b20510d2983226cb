//! Copies of names: joined and never replaced, and let go only once all that is in them is the
//! owner's (NAMES.md N3 to N5).
//!
//! Whoever has more than the owner, or a copy that is to go, offers it until the owner says that it
//! is taken. So a release needs no state, and none that is lost or comes late costs one.

use std::collections::BTreeMap;

use rand::RngExt as _;

use super::Handler;
use crate::entry::{Copy, Entry, Role};
use crate::ground::Wake;
use crate::ground::liveness::Seat;
use crate::names::print_of;
use crate::upkeep::note_orphan;
use crate::wire::{Frame, NotOwner, Offer, Record, Taken};
use crate::work::Work;
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

/// Offers made in one turn, and the pause until the next: after a partition there may be many.
const OFFERS_PER_TURN: usize = 64;
const TURN: Duration = Duration::from_millis(10);
/// Pause before one that was not answered is made again; twice as long each time, up to the last.
const AGAIN: Duration = Duration::from_millis(200);
const AGAIN_MAX: Duration = Duration::from_secs(5);

/// What somebody else is to have.
#[derive(Clone, Copy, Debug)]
struct Open {
    to: MemberId,
    next: Instant,
    pause: Duration,
    /// Nobody has the name, as far as is known: a claim brings it back.
    nobodys: bool,
}

/// Copies that are to be offered.
#[derive(Debug, Default)]
pub(crate) struct Offers(BTreeMap<CallId, Open>);

impl Offers {
    pub(crate) fn has(&self, key: CallId) -> bool {
        self.0.contains_key(&key)
    }
}

impl<H> Handler<'_, H> {
    // ---- what comes of the owner ----------------------------------------------------------

    /// Rule 4 for names: what came and what lies here are joined, so that an acknowledgement says:
    /// what you sent is in what I hold.
    pub(super) fn join_copy(&mut self, record: Record, now: Instant) {
        let (key, ballot) = (record.key, record.ballot);
        let Some(entry) = self.calls.get_mut(key) else {
            return;
        };
        entry.promised = entry.promised.max(ballot);
        entry.since = now;
        let handed = entry.handed_to.as_deref() == Some(&ballot.owner);
        let fresh = Copy { record, at: now };
        let before = match std::mem::replace(&mut entry.role, Role::None) {
            Role::Copy(copy) => Some(*copy),
            _ => None,
        };
        let outbid = before
            .as_ref()
            .filter(|before| before.record.ballot < ballot)
            .map(|before| before.record.clone());
        let (copy, has_more) = match before {
            None => (fresh, false),
            Some(before) => {
                let ground = &*self.ground;
                let has_more = !ground.copy_has_all(&fresh, &before, now);
                let newer = ground.is_newer(fresh.record.rank(), before.record.rank());
                if newer && !has_more {
                    (fresh, false)
                } else {
                    let state = ground.join_copies(&before, &fresh, now);
                    let higher = if newer { fresh } else { before };
                    (higher.with(state, now), has_more)
                }
            }
        };
        entry.role = Role::Copy(Box::new(copy));
        if has_more {
            self.offer(key, ballot.owner, now);
        } else {
            self.offers.0.remove(&key);
        }
        note_orphan(self.ground, ballot.owner, now);
        if let Some(outbid) = outbid {
            if !handed {
                self.ground.release_followers(&outbid, now);
            }
            self.tell_outbid(&outbid, ballot);
        }
        self.ground.then(Work::News(key));
    }

    /// N5: a copy that is to go stays until what is in it is the owner's, unless nothing in it is
    /// worth that.
    pub(super) fn on_name_released(
        &mut self,
        from: MemberId,
        (key, mark): (CallId, (Ballot, Version)),
        now: Instant,
    ) {
        if let Some(entry) = self.calls.get_mut(key) {
            entry.promised = entry.promised.max(mark.0);
        }
        match self.calls.role(key) {
            Some(Role::Copy(copy)) if copy.record.rank() <= mark => {
                if self.ground.is_over(copy, now) {
                    self.let_go(key, mark, now);
                } else {
                    self.offer(key, from, now);
                }
            }
            _ => {}
        }
    }

    /// The copy goes.
    fn let_go(&mut self, key: CallId, mark: (Ballot, Version), now: Instant) {
        self.offers.0.remove(&key);
        let Some(entry) = self.calls.get_mut(key) else {
            return;
        };
        let handed = entry.handed_to.as_deref() == Some(&mark.0.owner);
        let Role::Copy(copy) = std::mem::replace(&mut entry.role, Role::None) else {
            return;
        };
        entry.since = now;
        entry.promised = entry.promised.max(mark.0);
        let known = entry.released.get_or_insert_with(|| Box::new(mark));
        **known = mark.max(**known);
        self.calls.let_go(key, mark);
        self.ground.wake_at(now + T1_X64, Wake::Key(key));
        if !handed && copy.record.ballot < mark.0 {
            self.ground.release_followers(&copy.record, now);
        }
    }

    // ---- who has more says so (N4) --------------------------------------------------------

    /// What lies here is offered to `to` until it is taken.
    pub(crate) fn offer(&mut self, key: CallId, to: MemberId, now: Instant) {
        let has_copy = matches!(self.calls.role(key), Some(Role::Copy(_)));
        if !has_copy || to == self.ground.me() {
            return;
        }
        let open = self.offers.0.entry(key).or_insert(Open {
            to,
            next: now,
            pause: AGAIN,
            nobodys: false,
        });
        open.to = to;
        self.ground.arm(now + TURN, Wake::Offers);
    }

    /// Makes some of the offers that are due.
    pub(crate) fn offer_some(&mut self, now: Instant) {
        let due = self.offers.0.iter().filter(|(_, open)| open.next <= now);
        let due: Vec<CallId> = due.map(|(key, _)| *key).take(OFFERS_PER_TURN).collect();
        let all = due.len() < OFFERS_PER_TURN;
        for key in due {
            if self.make_offer(key, now).is_none() {
                self.offers.0.remove(&key);
            }
        }
        if !self.offers.0.is_empty() {
            let pause = if all { AGAIN / 4 } else { TURN };
            self.ground.arm(now + pause, Wake::Offers);
        }
    }

    /// Says it once more. None: there is nobody to say it to, or nothing to say.
    fn make_offer(&mut self, key: CallId, now: Instant) -> Option<()> {
        let open = self.offers.0.get_mut(&key)?;
        // Two that claim in turn must not keep step with each other.
        let chance = self.ground.rng.random_range(0.5..1.0);
        open.next = now + open.pause.mul_f64(chance);
        open.pause = (open.pause * 2).min(AGAIN_MAX);
        let copy = match self.calls.role(key) {
            Some(Role::Copy(copy)) => copy,
            Some(Role::Claiming(_)) => return Some(()), // if that fails
            _ => return None,
        };
        if self.ground.view().is_gone(open.to) || std::mem::take(&mut open.nobodys) {
            self.ground.claim(key, None);
            return Some(());
        }
        let offer = Offer {
            key,
            age_ms: copy.age_ms(now),
            state: copy.record.state.clone(),
        };
        let to = open.to;
        if !self.ground.is_absent(to, key) {
            self.ground.send(to, key, Frame::Offer(offer));
        }
        Some(())
    }

    /// Who was offered something does not own the name: whoever does is to have it, and if nobody
    /// does, a claim brings it back.
    pub(crate) fn on_not_taken(&mut self, from: MemberId, not_owner: &NotOwner) {
        let key = not_owner.key;
        let Some(open) = self.offers.0.get_mut(&key).filter(|open| open.to == from) else {
            return;
        };
        let owner = not_owner.ballot.map(|ballot| ballot.owner);
        match owner.filter(|owner| *owner != from && *owner != self.ground.me()) {
            // Two may each take the other for it: not at once again.
            Some(owner) => open.to = owner,
            None => open.nobodys = true,
        }
    }

    // ---- the other end --------------------------------------------------------------------

    /// Somebody has more of a name than its owner, or a copy that is to go.
    pub(crate) fn on_offer(&mut self, seat: Seat, offer: &Offer, now: Instant) {
        let key = offer.key;
        let answer = match self.calls.role_mut(key) {
            Some(Role::Owned(owned)) => {
                let taken = owned.take_in(self.ground, seat.member, offer, now);
                taken.map(Frame::Taken)
            }
            Some(Role::Claiming(_)) => None, // it comes again
            Some(Role::Copy(_) | Role::None) | None => {
                let ballot = self.calls.get(key).map(Entry::ballot);
                Some(Frame::NotOwner(NotOwner { key, ballot }))
            }
        };
        if let Some(answer) = answer {
            self.ground.send_shard(seat, answer);
        }
    }

    /// All that was offered is the owner's, and others have it too.
    pub(crate) fn on_taken(&mut self, taken: &Taken, now: Instant) {
        let key = taken.key;
        let Some(Role::Copy(copy)) = self.calls.role(key) else {
            return;
        };
        if print_of(&copy.record.state) != taken.print {
            return; // it has grown since
        }
        self.offers.0.remove(&key);
        let mark = (taken.ballot, taken.version);
        if !taken.stays && copy.record.rank() <= mark {
            self.let_go(key, mark, now);
        }
    }
}
