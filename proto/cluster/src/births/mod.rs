//! Births: who serves an INVITE that several members may have got, before any tag is known.
//!
//! SIP.md S3.1 and S3.2 are kept here. An owner posts a notice of each birth to the holders of the
//! position and serves the INVITE meanwhile; the first holder that is not silent says whether that
//! notice was the first of its transaction. So two members that get one INVITE, and hear the same
//! holder, agree on one of them. Nothing here is a promise: a call without a record is nobody's but
//! its owner's. Hashes and bytes are opaque.
//!
//! | file | what |
//! |---|---|
//! | here | the tables, and what goes out of them in time |
//! | `door` | what the shard asks of all this |
//! | `birth` | one birth of our own |
//! | `post` | the owner's side: notices out, verdicts in |
//! | `jury` | the holder's side: notices in, verdicts out |
//! | `register` | the notices that lie here |
//! | `spent` | proofs that a call was answered with |
//! | `away` | births of before a standstill |
//! | `seek` | requests of a transaction that others know |
//! | `place` | who serves a new call, and requests that were given to others |
//! | `vouch` | others' word about an owner that is silent here |
//! | `ends` | what is done for an owner that died before there was a record |

mod away;
mod birth;
mod door;
mod ends;
mod jury;
mod place;
mod post;
mod register;
mod seek;
mod spent;
mod vouch;

use std::collections::{BTreeMap, BTreeSet};

use self::birth::Own;
use self::place::KeptRequests;
pub use self::place::Wanted;
use self::register::Register;
use self::seek::Seeks;
pub use self::spent::PROVEN;
use self::vouch::Absence;
use super::effect::Effect;
use super::ground::liveness::Seat;
use super::ground::{Ground, Wake};
use crate::wire::{Birth, Frame, Outcome, Settled, Verdict, Verdicts};
use callring_base::ids::{CallId, MemberId};
use callring_base::map::{BoxMap, KeyedState, Map};
use callring_base::time::{Duration, Instant};

/// How often what waits is looked after.
const TICK: Duration = Duration::from_millis(50);
/// The same while all that lies here is others' notices.
const TICK_IDLE: Duration = Duration::from_millis(250);
/// Notices in one frame.
const NOTICES_MAX: usize = 128;

/// All that one shard knows of births.
#[derive(Debug)]
pub(super) struct Births {
    register: Register,
    own: BoxMap<CallId, Own>,
    undecided: BTreeSet<CallId>,
    posting: BTreeMap<(Seat, bool), Vec<Birth>>,
    verdicts: BTreeMap<Seat, Vec<Verdict>>,
    settling: BTreeMap<Seat, Vec<(CallId, Outcome)>>,
    /// A failure is among them: whoever failed over with it comes at once. Or a proof is spent.
    urgent: bool,
    seeks: Seeks,
    kept: KeptRequests,
    /// Owners of notices that are absent.
    absent: BTreeMap<Seat, Absence>,
    /// When it is looked after next.
    due: Option<Instant>,
}

impl Births {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            register: Register::new(hasher),
            own: Map::with_hasher(hasher),
            undecided: BTreeSet::new(),
            posting: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            settling: BTreeMap::new(),
            urgent: false,
            seeks: Seeks::new(hasher),
            kept: KeptRequests::new(hasher),
            absent: BTreeMap::new(),
            due: None,
        }
    }

    /// The holder that was asked about a birth has no say in it. Whether it is ours, and open.
    fn pass_over(&mut self, key: CallId, holder: MemberId) -> bool {
        let Some(own) = self.own.get_mut(&key).filter(|own| !own.decided) else {
            return false;
        };
        let asked = own.asked.is_some_and(|(whom, _)| whom == holder);
        if asked {
            own.passed.push(holder);
            own.asked = None;
        }
        asked
    }

    /// Births that others know of, and that have no final response: they are judged anew. What this
    /// member's own word decided or refused counts no longer: others may have passed over it.
    fn reopen(&mut self, is_early: impl Fn(CallId) -> bool) -> Vec<CallId> {
        let mut open = Vec::new();
        for (key, own) in self.own.iter_mut() {
            let again = own.decided && !own.birth.end.is_empty() && is_early(*key);
            if again {
                (own.decided, own.stood) = (false, true);
                open.push(*key);
            }
            if !own.decided {
                (own.first_here, own.asked) = (false, None);
                own.passed.clear();
                own.refused.clear();
            }
        }
        open.sort_unstable();
        self.undecided.extend(&open);
        open
    }

    /// Whoever judged a birth for us, and now says otherwise, has heard of one that was judged
    /// before it: ours gives way, unless the caller has had its answer.
    fn take_back(&mut self, key: CallId, from: MemberId) -> bool {
        let Some(own) = self.own.get_mut(&key) else {
            return false;
        };
        let by_it = own.asked.is_some_and(|(whom, _)| whom == from) && !own.first_here;
        let taken = own.decided && by_it && !own.birth.end.is_empty();
        if taken {
            (own.decided, own.stood, own.asked) = (false, true, None);
            self.undecided.insert(key);
        }
        taken
    }

    /// Whether a birth of ours has no word yet: nothing has been said with its tag.
    pub(super) fn is_undecided(&self, key: CallId) -> bool {
        self.undecided.contains(&key)
    }

    /// Whether evidence about other members is wanted.
    pub(super) fn is_idle(&self) -> bool {
        self.register.is_empty()
            && self.own.is_empty()
            && self.seeks.is_empty()
            && self.kept.is_empty()
    }
}

/// What births may touch: the ground, and their own tables.
#[derive(Debug)]
pub(super) struct Handler<'a, H> {
    pub(super) ground: &'a mut Ground<H>,
    pub(super) births: &'a mut Births,
}

impl<H> Handler<'_, H> {
    /// Frames about INVITEs whose calls have no name that is known everywhere.
    pub(crate) fn on_frame(&mut self, from: Seat, frame: Frame, now: Instant) {
        match frame {
            Frame::Births(births) => self.on_births(from, births, now),
            Frame::Verdicts(verdicts) => self.on_verdicts(from.member, verdicts, now),
            Frame::Settled(settled) => self.on_settled(settled, now),
            Frame::Defer(defer) => self.on_defer(from.member, &defer, now),
            Frame::Seek(seek) => self.on_seek(from, &seek),
            Frame::Sought(sought) => self.on_sought(from.member, &sought, now),
            Frame::Submit(submit) => self.ground.effect(Effect::Submitted(submit)),
            Frame::Vouch(vouch) => self.on_vouch(from, vouch, now),
            Frame::Vouched(vouched) => self.on_vouched(from.member, vouched, now),
            other => debug_assert!(false, "not about births: {other:?}"),
        }
    }

    /// Frames out of all that was said since the last drain.
    pub(crate) fn flush(&mut self) {
        if self.births.posting.is_empty() && self.births.verdicts.is_empty() && !self.births.urgent
        {
            return;
        }
        for ((seat, asks), mut births) in std::mem::take(&mut self.births.posting) {
            while !births.is_empty() {
                let rest = births.split_off(births.len().min(NOTICES_MAX));
                let notices = std::mem::replace(&mut births, rest);
                self.ground
                    .send_shard(seat, Frame::Births(crate::wire::Births { asks, notices }));
            }
        }
        for (seat, verdicts) in std::mem::take(&mut self.births.verdicts) {
            self.ground
                .send_shard(seat, Frame::Verdicts(Verdicts { verdicts }));
        }
        if std::mem::take(&mut self.births.urgent) {
            self.flush_settled();
        }
    }

    fn flush_settled(&mut self) {
        for (seat, calls) in std::mem::take(&mut self.births.settling) {
            self.ground
                .send_shard(seat, Frame::Settled(Settled { calls }));
        }
    }

    fn start_ticking(&mut self, now: Instant) {
        self.tick_by(now + TICK);
    }

    fn tick_by(&mut self, at: Instant) {
        if self.births.due.is_none_or(|due| due > at) {
            self.births.due = Some(at);
            self.ground.wake_at(at, Wake::Births);
        }
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        if self.births.due.is_none_or(|due| due > now) {
            return; // it was brought forward
        }
        self.births.due = None;
        self.births.register.forget_old(now);
        self.flush_settled();
        let undecided: Vec<CallId> = self.births.undecided.iter().copied().collect();
        for key in undecided {
            self.advance_birth(key, now);
        }
        self.advance_seeks(now);
        self.look_after_kept(now);
        self.look_after_orphans(now);
        if self.births.is_idle() {
            return;
        }
        let busy = !self.births.undecided.is_empty()
            || !self.births.settling.is_empty()
            || !self.births.seeks.is_empty()
            || !self.births.absent.is_empty()
            || self.births.kept.is_busy();
        let pause = if busy { TICK } else { TICK_IDLE };
        self.tick_by(now + pause);
    }
}
