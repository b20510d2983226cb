//! The calls of one shard, and what finds and counts them: INVITE transactions, positions, set-ups,
//! deadlines. Whatever changes a call's place here changes all of that with it.
//!
//! Tables only: nobody else is touched, and nothing is sent.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use super::setups::Setups;
use super::sizes::{Resting, Sizes};
use crate::base::ids::CallId;
use crate::base::map::{KeyedState, Map, guarded};
use crate::base::shares::Net;
use crate::base::time::Instant;
use crate::shard::live::LiveCall;
use crate::sip::dialog::{Orientation, Stage};
use crate::sip::transaction::key::TransactionKey;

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
    hasher: KeyedState,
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
    pub(in crate::shard) fn new(hasher: KeyedState) -> Self {
        Self {
            sizes: Sizes::new(hasher),
            invites: Map::with_hasher(hasher),
            positions: Map::with_hasher(hasher),
            live: 0,
            legless: 0,
            spent: VecDeque::new(),
            callers: Map::with_hasher(hasher),
            hasher,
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
        self.callers
            .get(&spread(self.caller(source)))
            .copied()
            .unwrap_or(0)
    }

    fn caller(&self, source: Net) -> u32 {
        u32::try_from(guarded(&source.bits(), &self.hasher) >> 32)
            .unwrap_or(0)
            .max(1)
    }

    /// Why another call of `source` must not begin now: its name in the counters.
    pub(in crate::shard) fn no_setup(&self, source: IpAddr) -> Option<&'static str> {
        self.setups
            .refusal(spread(self.caller(Net::source(source))))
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
        let caller = self.caller(Net::source(
            call.place.source.unwrap_or(dialog.flow.remote.ip()),
        ));
        if call.place.source.is_some() {
            call.place.setup = caller;
            self.setups.begin(spread(caller));
        }
        if call.sip.ended().is_none() {
            call.place.counted = true;
            *self.positions.get_or_insert_with(key.position, || 0) += 1;
            self.live = self.live.saturating_add(1);
            let begun_by = match &call.lingering {
                Some(lingering) => lingering.source.map(|one| self.caller(Net::source(one))),
                None => (dialog.orientation == Orientation::Uas).then_some(caller),
            };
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
        if call.place.source.is_some() {
            self.setups.end(spread(call.place.setup));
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
        if standing && call.place.source.take().is_some() {
            self.setups.end(spread(call.place.setup));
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

    fn uncount(&mut self, key: CallId, caller: u32) {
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
        call.into_iter().chain(self.sizes.next_deadline()).min()
    }
}

/// Tables take a number for a hash, all bits of it.
fn spread(caller: u32) -> u64 {
    u64::from(caller).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
