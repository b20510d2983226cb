//! Many look-ups in vain: somebody replays the tags of calls that are over, or all phones are back
//! after an outage. Then questions are gathered, and each member gets one frame a turn, however
//! many there are. Calls of which a copy or a route lies here ask nobody, and so wait for nothing.

use std::collections::{BTreeMap, VecDeque};

use super::Handler;
use crate::bucket::Bucket;
use crate::ground::Wake;
use crate::ground::liveness::Seat;
use crate::wire::{Frame, Keys, Locate, Located, Standing};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// For so long questions are gathered.
const TURN: Duration = Duration::from_millis(20);
/// A storm is over after so long.
const CALM: Duration = Duration::from_secs(1);
/// Questions to one seat in a turn. Above: they are asked again later.
const KEYS_MAX: usize = 2_048;
/// For how long a call that nobody knew is not looked for again, and how many such there are.
const NOBODY_KEEP: Duration = Duration::from_secs(2);
const NOBODY_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct Storm {
    /// Questions that those at a call's position could not answer, or have not.
    in_vain: Bucket,
    /// Look-ups that may go on to all other members.
    pub(super) everybody: Bucket,
    until: Instant,
    gathered: BTreeMap<Seat, Vec<CallId>>,
}

impl Default for Storm {
    fn default() -> Self {
        Self {
            in_vain: Bucket::new(25, 50),
            everybody: Bucket::new(4_096, 4_096),
            until: Instant::START,
            gathered: BTreeMap::new(),
        }
    }
}

impl Storm {
    pub(super) fn note_in_vain(&mut self, now: Instant) {
        if !self.in_vain.take(now) {
            self.until = now + CALM;
        }
    }

    pub(super) fn is_on(&self, now: Instant) -> bool {
        now < self.until
    }
}

/// Calls that nobody had.
#[derive(Debug, Default)]
pub(super) struct Nobody {
    until: BTreeMap<CallId, Instant>,
    order: VecDeque<(Instant, CallId)>,
}

impl Nobody {
    pub(super) fn has(&self, key: CallId, now: Instant) -> bool {
        self.until.get(&key).is_some_and(|until| now < *until)
    }

    pub(super) fn add(&mut self, key: CallId, now: Instant) {
        // Two for one, so that it shrinks too.
        for full in [self.order.len() >= NOBODY_MAX, false] {
            if let Some((until, old)) = self.order.pop_front_if(|(until, _)| full || *until <= now)
                && self.until.get(&old) == Some(&until)
            {
                self.until.remove(&old);
            }
        }
        self.until.insert(key, now + NOBODY_KEEP);
        self.order.push_back((now + NOBODY_KEEP, key));
    }
}

impl<H> Handler<'_, H> {
    /// Asks a member what it knows of a call, now or with the next turn.
    pub(super) fn locate(&mut self, member: MemberId, key: CallId, now: Instant) {
        if !self.lookups.storm.is_on(now) {
            self.ground.ask_life(member, key, now);
            return self.ground.send(member, key, Frame::Locate(Locate { key }));
        }
        let keys = self
            .lookups
            .storm
            .gathered
            .entry(self.ground.seat(member, key))
            .or_default();
        if keys.len() < KEYS_MAX {
            keys.push(key);
        }
        self.ground.arm(now + TURN, Wake::Questions);
    }

    pub(crate) fn ask_gathered(&mut self, now: Instant) {
        for (seat, keys) in std::mem::take(&mut self.lookups.storm.gathered) {
            if !self.ground.view().is_gone(seat.member) {
                self.ground.ping(seat, now);
                self.ground
                    .send_shard(seat, Frame::LocateAll(Keys { keys }));
            }
        }
    }

    pub(crate) fn on_unknown(&mut self, from: MemberId, unknown: Keys, now: Instant) {
        for key in unknown.keys {
            let standing = Standing::Unknown { let_go: None };
            self.on_located(from, Located { key, standing }, now);
        }
    }
}
