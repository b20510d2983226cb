//! The calls of one shard, and what finds and counts them: INVITE transactions, positions, set-ups,
//! deadlines. Whatever changes a call's place here changes all of that with it.
//!
//! Tables only: nobody else is touched, and nothing is sent.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use super::setups::Setups;
use super::sizes::{Resting, Sizes};
use super::{Caller, Siblings};
use crate::io::{CallCounts, Output};
use crate::shard::live::LiveCall;
use callring_base::ids::CallId;
use callring_base::map::{KeyedState, Map, guarded};
use callring_base::shares::Net;
use callring_base::time::Instant;
use callring_sip::dialog::{Orientation, Stage};
use callring_sip::locator::Sealer;
use callring_sip::transaction::key::TransactionKey;

/// The tables.
pub(in crate::shard) struct Calls {
    sizes: Sizes,
    /// INVITE transactions by key: what a tagless repetition or CANCEL finds its call by.
    invites: Map<TransactionKey, CallId>,
    /// How many calls that have not ended lie at each position.
    positions: Map<u64, u32>,
    /// How many there are in all.
    live: u32,
    /// How many of them have no leg.
    legless: u32,
    /// Ordered calls that have ended, and until when that is kept; about the oldest first.
    pub(super) spent: VecDeque<(CallId, Instant)>,
    /// The same by caller: see [`super::Place::caller`].
    callers: Map<u64, u32>,
    /// Makes a [`Caller`].
    common: KeyedState,
    siblings: Option<Box<Siblings>>,
    setups: Setups,
    deadlines: BTreeSet<(Instant, CallId)>,
    /// When what was due was looked at last. What is left of it since waits for its turn; nobody
    /// has stood still.
    looked: Instant,
}

/// How many entries the tables have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct Entries {
    pub(in crate::shard) calls: usize,
    pub(in crate::shard) invites: usize,
    pub(in crate::shard) deadlines: usize,
    pub(in crate::shard) setups: u32,
}

impl Calls {
    /// Caps have become small, or are so no more.
    pub(in crate::shard) fn count_with(&mut self, siblings: Option<Box<Siblings>>) {
        if siblings.is_some() != self.siblings.is_some() {
            self.siblings = siblings;
        }
    }

    pub(in crate::shard) fn new(
        hasher: KeyedState,
        sealer: &Sealer,
        siblings: Option<Box<Siblings>>,
    ) -> Self {
        let secret = |name: &[u8]| u64::try_from(sealer.fingerprint(&[name]) >> 64).unwrap_or(0);
        Self {
            sizes: Sizes::new(hasher),
            invites: Map::with_hasher(hasher),
            positions: Map::with_hasher(hasher),
            live: 0,
            legless: 0,
            spent: VecDeque::new(),
            callers: Map::with_hasher(hasher),
            common: KeyedState::new(secret(b"caller 1"), secret(b"caller 2")),
            siblings,
            setups: Setups::new(hasher),
            deadlines: BTreeSet::new(),
            looked: Instant::START,
        }
    }

    // ---- who is here ----------------------------------------------------------------------

    /// Whether a call runs here, moving or at rest.
    pub(in crate::shard) fn has(&self, key: CallId) -> bool {
        self.sizes.contains_key(&key)
    }

    /// Whether it has ended here, not long ago, and nothing else is known of it.
    pub(in crate::shard) fn is_buried(&self, key: CallId) -> bool {
        self.sizes.is_buried(&key)
    }

    pub(in crate::shard) fn is_resting(&self, key: CallId) -> bool {
        self.sizes.is_resting(&key)
    }

    /// A call that moves.
    pub(in crate::shard) fn get(&self, key: CallId) -> Option<&LiveCall> {
        self.sizes.get(&key)
    }

    /// The same, to run it. [`Calls::recount`] and [`Calls::expect`] bring the tables up to it.
    pub(super) fn get_mut(&mut self, key: CallId) -> Option<&mut LiveCall> {
        self.sizes.get_mut(&key)
    }

    /// Those that move, in one of so many stretches of the ring.
    pub(in crate::shard) fn moving_in(
        &self,
        stretch: u8,
        of: u8,
    ) -> impl Iterator<Item = &LiveCall> {
        self.sizes.moving_in(stretch, of).map(|(_, call)| call)
    }

    /// Those whose phones may know an address that is not this member's own, in one of so many
    /// stretches of the ring.
    pub(in crate::shard) fn away_in(&self, stretch: u8, of: u8) -> impl Iterator<Item = CallId> {
        let moving = self.sizes.moving_in(stretch, of).map(|(key, _)| *key);
        let resting = self.sizes.resting_in(stretch, of);
        let away = resting.filter(|(_, one)| !one.at_home);
        moving.chain(away.map(|(key, _)| *key))
    }

    /// The call that an INVITE transaction belongs to.
    pub(in crate::shard) fn of_invite(&self, transaction: &TransactionKey) -> Option<CallId> {
        self.invites.get(transaction).copied()
    }

    /// How many that have not ended lie at a position.
    pub(in crate::shard) fn at_position(&self, position: u64) -> u32 {
        self.positions.get(&position).copied().unwrap_or(0)
    }

    /// How many have not ended.
    pub(in crate::shard) fn live(&self) -> u32 {
        self.live
    }

    /// How many of them have no leg.
    pub(in crate::shard) fn legless(&self) -> u32 {
        self.legless
    }

    /// How many of them a source has begun.
    pub(in crate::shard) fn of_source(&self, source: Net) -> u32 {
        let Caller(caller) = self.caller_of(source);
        self.callers.get(&spread(caller)).copied().unwrap_or(0)
    }

    /// For caps: how many a source has begun, how many there are, and whether these are the numbers
    /// of the whole node.
    pub(in crate::shard) fn counted(&self, Caller(caller): Caller) -> (u32, u32, bool) {
        let own = self.callers.get(&spread(caller)).copied().unwrap_or(0);
        let Some(siblings) = &self.siblings else {
            return (own, self.live, false);
        };
        let (theirs, all) = siblings.count(spread(caller));
        (
            own.saturating_add(theirs),
            self.live.saturating_add(all),
            true,
        )
    }

    /// Another shard says what it has.
    pub(in crate::shard) fn hear(&mut self, counts: &CallCounts) {
        if let Some(siblings) = &mut self.siblings {
            siblings.hear(counts);
        }
    }

    /// What another shard is to hear.
    pub(in crate::shard) fn tell(&mut self, now: Instant) -> Option<Output> {
        self.siblings.as_mut()?.tell(&self.callers, self.live, now)
    }

    pub(in crate::shard) fn caller(&self, address: IpAddr) -> Caller {
        self.caller_of(Net::source(address))
    }

    fn caller_of(&self, source: Net) -> Caller {
        let hash = guarded(&source.bits(), &self.common);
        Caller(u32::try_from(hash >> 32).unwrap_or(0).max(1))
    }

    /// Why another call of a source must not begin now: its name in the counters.
    pub(in crate::shard) fn no_setup(&self, Caller(caller): Caller) -> Option<&'static str> {
        self.setups.refusal(spread(caller))
    }

    pub(in crate::shard) fn entries(&self) -> Entries {
        Entries {
            calls: self.sizes.len(),
            invites: self.invites.len(),
            deadlines: self.deadlines.len(),
            setups: self.setups.total(),
        }
    }

    // ---- coming and going -----------------------------------------------------------------

    /// A call runs here from now on.
    pub(super) fn put(&mut self, key: CallId, mut call: Box<LiveCall>) {
        if let Some(invite) = &call.place.invite {
            self.invites.insert(invite.clone(), key);
        }
        let dialog = call.sip.first().dialog();
        let source = call.place.source;
        let Caller(caller) = source.unwrap_or_else(|| self.caller(dialog.flow.remote.ip()));
        if source.is_some() {
            self.setups.begin(spread(caller));
        }
        if call.sip.ended().is_none() {
            call.place.counted = true;
            *self.positions.get_or_insert_with(key.position, || 0) += 1;
            self.live = self.live.saturating_add(1);
            let begun_by = match &call.lingering {
                Some(lingering) => lingering.source.map(|one| self.caller(one).0),
                None => (dialog.orientation == Orientation::Uas).then_some(caller),
            };
            self.note(begun_by.unwrap_or(0));
            if let Some(caller) = begun_by {
                call.place.caller = caller;
                *self
                    .callers
                    .get_or_insert_with(spread(call.place.caller), || 0) += 1;
            }
        }
        self.sizes.insert(key, call);
    }

    /// Takes away a call that moves.
    pub(super) fn remove(&mut self, key: CallId) -> Option<Box<LiveCall>> {
        let mut call = self.sizes.remove(&key)?;
        if let Some(at) = call.place.deadline {
            self.deadlines.remove(&(at, key));
        }
        self.legless = self.legless.saturating_sub(call.place.legless.into());
        if call.place.counted {
            self.uncount(key, call.place.caller);
        }
        if let Some(Caller(source)) = call.place.source {
            self.setups.end(spread(source));
        }
        self.drop_invite(key, call.place.invite.take());
        Some(call)
    }

    /// Counts a call as what it has become. Whether it has ended just now.
    pub(super) fn recount(&mut self, key: CallId) -> bool {
        let Some(call) = self.sizes.get_mut(&key) else {
            return false;
        };
        let first = call.sip.first();
        let standing = first.dialog().stage != Stage::Early && !first.is_unacked();
        if standing && let Some(Caller(source)) = call.place.source.take() {
            self.setups.end(spread(source));
        }
        if call.place.legless != call.sip.is_legless() {
            call.place.legless = !call.place.legless;
            let step = if call.place.legless { 1 } else { -1 };
            self.legless = self.legless.saturating_add_signed(step);
        }
        let ended = call.place.counted && call.sip.ended().is_some();
        if ended {
            call.place.counted = false;
            let caller = call.place.caller;
            self.uncount(key, caller);
        }
        ended
    }

    fn note(&mut self, caller: u32) {
        if let Some(siblings) = &mut self.siblings {
            siblings.note(spread(caller));
        }
    }

    fn uncount(&mut self, key: CallId, caller: u32) {
        self.note(caller);
        self.live = self.live.saturating_sub(1);
        for (counts, name) in [
            (&mut self.positions, key.position),
            (&mut self.callers, spread(caller)),
        ] {
            if let Some(calls) = counts.get_mut(&name) {
                *calls = calls.saturating_sub(1);
                if *calls == 0 {
                    counts.remove(&name);
                }
            }
        }
    }

    /// The INVITE's transaction is over: its repetitions and CANCEL find nothing any more.
    pub(super) fn close_invite(&mut self, key: CallId) {
        let call = self.sizes.get_mut(&key);
        let invite = call.and_then(|call| call.place.invite.take());
        self.drop_invite(key, invite);
    }

    fn drop_invite(&mut self, key: CallId, invite: Option<TransactionKey>) {
        let Some(transaction) = invite else {
            return;
        };
        // Another call may have taken the place.
        if self.invites.get(&transaction) == Some(&key) {
            self.invites.remove(&transaction);
        }
    }

    // ---- rest -----------------------------------------------------------------------------

    /// A call's state lies in the cluster room from now on, and little else here.
    pub(super) fn lay_down(&mut self, key: CallId, at_home: bool) {
        let Some(call) = self.sizes.get_mut(&key) else {
            return;
        };
        let next = call.next_deadline();
        let before = std::mem::replace(&mut call.place.deadline, next);
        let resting = Resting {
            deadline: next,
            cseq_floor: call.cseq_floor,
            invite: call.place.invite.take().map(Box::new),
            told: call.place.told,
            counted: call.place.counted,
            legless: call.place.legless,
            caller: call.place.caller,
            at_home,
            peers: match std::mem::take(&mut call.peers) {
                none if none.is_empty() => None,
                peers => Some(Box::new(peers)),
            },
        };
        self.expect_at(key, before, next);
        self.sizes.lay_down(key, resting);
    }

    /// Takes away a call at rest. It goes back by [`Calls::rise`], or for good by [`Calls::leave`].
    pub(super) fn pick_up(&mut self, key: CallId) -> Option<Resting> {
        self.sizes.pick_up(&key)
    }

    /// A call at rest moves again, read from its state.
    pub(super) fn rise(&mut self, key: CallId, resting: Resting, mut call: Box<LiveCall>) {
        call.place.invite = resting.invite.map(|invite| *invite);
        call.place.deadline = resting.deadline;
        call.cseq_floor = resting.cseq_floor;
        call.place.told = resting.told;
        call.place.counted = resting.counted;
        call.place.legless = resting.legless;
        call.place.caller = resting.caller;
        self.sizes.insert(key, call);
    }

    /// A call at rest runs here no more.
    pub(super) fn leave(&mut self, key: CallId, resting: Resting) {
        self.expect_at(key, resting.deadline, None);
        self.legless = self.legless.saturating_sub(resting.legless.into());
        if resting.counted {
            self.uncount(key, resting.caller);
        }
        self.drop_invite(key, resting.invite.map(|invite| *invite));
    }

    /// It has ended, and nothing else is known of it any more.
    pub(super) fn bury(&mut self, key: CallId, now: Instant) {
        self.sizes.bury(key, now);
    }

    /// Forgets what nobody can ask for any more.
    pub(in crate::shard) fn forget_old(&mut self, now: Instant) {
        self.sizes.forget_old(now);
    }

    // ---- time -----------------------------------------------------------------------------

    /// A call wants to be looked at when `next` says.
    pub(super) fn expect(&mut self, key: CallId, next: impl FnOnce(&LiveCall) -> Option<Instant>) {
        if let Some(call) = self.sizes.get_mut(&key) {
            let next = next(call);
            let before = std::mem::replace(&mut call.place.deadline, next);
            self.expect_at(key, before, next);
        }
    }

    fn expect_at(&mut self, key: CallId, before: Option<Instant>, next: Option<Instant>) {
        if before == next {
            return;
        }
        if let Some(old) = before {
            self.deadlines.remove(&(old, key));
        }
        if let Some(next) = next {
            self.deadlines.insert((next, key));
        }
    }

    /// What is due is looked at.
    pub(in crate::shard) fn look(&mut self, now: Instant) {
        self.looked = now;
    }

    /// The next call in which something is due.
    pub(in crate::shard) fn next_due(&mut self, now: Instant) -> Option<CallId> {
        let (at, _) = self.deadlines.first()?;
        if *at > now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, key)| key)
    }

    pub(in crate::shard) fn next_deadline(&self) -> Option<Instant> {
        let call = self.deadlines.first().map(|(at, _)| *at.max(&self.looked));
        let next = call.into_iter().chain(self.sizes.next_deadline()).min();
        match &self.siblings {
            Some(siblings) => next.into_iter().chain(siblings.next_deadline()).min(),
            None => next,
        }
    }
}

/// Tables take a number for a hash, all bits of it.
fn spread(caller: u32) -> u64 {
    u64::from(caller).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
