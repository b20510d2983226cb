//! Look-ups: a message for a call that is owned elsewhere, or by nobody any more, is brought to
//! whoever owns it.
//!
//! Nothing here makes anybody an owner. It reads what lies here of a call; where this member is the
//! heir, it leaves the claim to the queue.
//!
//! | file | what |
//! |---|---|
//! | here | the tables, and what the shard asks of them |
//! | `lookup` | one look-up, and the route that it leaves |
//! | `find` | whose a call is, by what is known here |
//! | `ask` | who is asked where nothing is, and what their answers mean |
//! | `storm` | many look-ups in vain cost few frames |
//! | `names` | names that nobody here knows |

mod ask;
mod find;
mod lookup;
mod names;
mod storm;

use std::collections::VecDeque;

use self::lookup::Lookup;
use self::storm::{Nobody, Storm};
use super::calls::Calls;
use super::engine::Cluster;
use super::entry::Brought;
use super::ground::Ground;
use super::ground::liveness::Seat;
use crate::wire::{Frame, Message, SignalAnswer};
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::map::{KeyedState, Map};
use callring_base::time::Instant;

/// Messages for names that may follow one that its owner has not served yet.
const NAMES_WINDOW: usize = 512;

/// All look-ups of one shard.
#[derive(Debug)]
pub(super) struct Lookups {
    open: Map<CallId, Lookup>,
    nobody: Nobody,
    storm: Storm,
    /// The names that the last messages were brought to, oldest first.
    names: VecDeque<CallId>,
}

impl Lookups {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            open: Map::with_hasher(hasher),
            nobody: Nobody::default(),
            storm: Storm::default(),
            names: VecDeque::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether the owner of a call is looked for, or known.
    pub(super) fn has(&self, key: CallId) -> bool {
        self.open.contains_key(&key)
    }

    /// Somebody has come, and may know what nobody knew.
    pub(super) fn hope(&mut self) {
        self.nobody = Nobody::default();
    }
}

/// What look-ups may touch: the ground, the calls, and their own tables.
#[derive(Debug)]
pub(super) struct Handler<'a, H> {
    pub(super) ground: &'a mut Ground<H>,
    pub(super) calls: &'a mut Calls<H>,
    pub(super) lookups: &'a mut Lookups,
}

impl<H> Cluster<H> {
    pub(super) fn lookups(&mut self) -> Handler<'_, H> {
        Handler {
            ground: &mut self.ground,
            calls: &mut self.calls,
            lookups: &mut self.lookups,
        }
    }

    /// Brings `message` to the owner of `key`, wherever that is. `hint` is the owner that the
    /// message's locator names.
    pub fn bring(&mut self, key: CallId, hint: Option<u16>, message: Message, now: Instant) {
        let hint = hint.and_then(|hint| self.ground.view().by_hint(hint));
        let brought = Brought::here(message, true, now);
        if key.is_name() {
            if self.lookups.names.len() >= NAMES_WINDOW {
                self.lookups.names.pop_front();
            }
            self.lookups.names.push_back(key);
        }
        self.lookups().bring_one(key, (hint, false), brought, now);
        self.settle(now);
    }

    /// Whether other members are so far behind that messages for names should wait here: on the
    /// links they would be in the way of those for calls.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        let Lookups { names, open, .. } = &self.lookups;
        let unserved = |key: &CallId| {
            self.calls.claiming(*key).is_some() || open.get(key).is_some_and(|one| !one.is_idle())
        };
        self.ground.is_congested()
            || (names.len() >= NAMES_WINDOW && names.front().is_some_and(unserved))
    }

    /// Brings `message` to the owner of `key`, which has a ballot at least this high.
    pub fn bring_to(&mut self, key: CallId, ballot: Ballot, message: Message, now: Instant) {
        let brought = Brought::here(message, true, now);
        self.lookups().bring_later(key, vec![brought], ballot, now);
        self.settle(now);
    }

    /// What was brought for `key` and has been answered, by `is_answered`'s word: it need not be
    /// brought again if the owner dies now.
    pub fn answered(&mut self, key: CallId, is_answered: impl Fn(&Message) -> bool) {
        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.queue.retain(|message| !is_answered(message));
        }
    }

    /// Answers a signal at the member that sent it; `shard` is the one that asked.
    pub fn answer_signal(&mut self, asker: MemberId, shard: u16, answer: SignalAnswer) {
        let seat = Seat {
            member: asker,
            shard,
        };
        self.ground.send_shard(seat, Frame::SignalAnswer(answer));
    }
}
