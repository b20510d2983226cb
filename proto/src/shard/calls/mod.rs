//! All calls that run here. One after another is run (`run` does that), and then the tables are
//! brought up to what it has become.
//!
//! May touch the ground, the calls, the books on peers and the list of phones to be told. Never who
//! asks from outside, nor what belongs to no call. Must not know what a message means.
//!
//! | file | what |
//! |---|---|
//! | here | what this part may touch; a call comes, and goes |
//! | `table` | the calls, and what finds and counts them |
//! | `sizes` | calls that move, those at rest, and those that have ended |
//! | `place` | what they know of one call |
//! | `setups` | calls in set-up, counted per source: what a flood would grow |
//! | `siblings` | how many the node's other shards have, where caps are small |
//! | `settle` | a call does all that it wants, what it says leaves, the tables follow |
//! | `inputs` | what comes to a call: messages, signals, time, tasks |
//! | `rest` | when a call goes to rest, and what wakes it |
//! | `birth` | the word on whether a call stands |
//! | `lingering` | calls that outlive their legs: ordered, remembered, told of a lost history |
//! | `takeover` | a call that another member owned |

mod birth;
mod inputs;
mod lingering;
mod place;
mod rest;
mod settle;
mod setups;
mod siblings;
mod sizes;
mod table;
mod takeover;

pub(super) use self::place::{Caller, Place};
pub(super) use self::siblings::Siblings;
pub(super) use self::table::Calls;
use super::ground::Ground;
use super::live::LiveCall;
use super::moves::Moves;
use super::run::Running;
use callring_app::Books;
use callring_base::ids::CallId;
use callring_base::time::Instant;

/// What running calls may touch.
pub(super) struct Handler<'a> {
    pub(super) ground: &'a mut Ground,
    pub(super) calls: &'a mut Calls,
    pub(super) books: &'a mut Books,
    pub(super) moves: &'a mut Moves,
}

impl Handler<'_> {
    /// A call that moves, with what it may touch.
    fn running(&mut self, key: CallId) -> Option<Running<'_>> {
        Some(Running {
            key,
            call: self.calls.get_mut(key)?,
            ground: self.ground,
            books: self.books,
        })
    }

    /// A call runs here from now on.
    pub(super) fn put(&mut self, key: CallId, call: Box<LiveCall>, now: Instant) {
        if call.sip.ended().is_none() {
            for (_, peer) in &call.peers {
                self.books.begin(peer, now);
            }
        }
        self.calls.put(key, call);
    }

    /// Forgets a call that this shard does not run any more.
    pub(super) fn drop_call(&mut self, key: CallId, now: Instant) {
        if let Some(resting) = self.calls.pick_up(key) {
            return self.leave(key, resting, now);
        }
        let Some(call) = self.calls.remove(key) else {
            return;
        };
        self.moves.forget(key);
        if call.place.counted {
            for (_, peer) in &call.peers {
                self.books.end(peer, now);
            }
        }
    }
}
