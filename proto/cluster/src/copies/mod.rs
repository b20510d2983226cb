//! Copies: the records of calls that others own, and who may have them.
//!
//! | file | what |
//! |---|---|
//! | `replica` | storing, acknowledging, releasing, answering who asks |
//! | `promise` | whether a claimant may have the call |
//! | `named` | copies of names: joined, offered, and let go when they are the owner's |

mod named;
mod promise;
mod replica;

use std::collections::BTreeMap;

pub(super) use self::named::Offers;
use super::calls::Calls;
use super::engine::Cluster;
use super::ground::Ground;
use super::{claim, owner};
use callring_base::ids::{Ballot, CallId, MemberId};

/// A claim that waits for our own evidence about the owner.
#[derive(Clone, Copy, Debug)]
struct PendingClaim {
    from: MemberId,
    ballot: Ballot,
    /// What the owner of our copy says of itself.
    owner: OwnerSays,
}

/// What the owner of a copy answers when it is asked whether it still is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerSays {
    /// Nothing yet.
    Nothing,
    /// It is.
    Mine,
    /// It has yielded to a higher ballot, as after an invitation (rule 16).
    Yielded,
}

/// Claims of others that wait for that.
#[derive(Debug, Default)]
pub(super) struct Waiting(BTreeMap<CallId, Vec<PendingClaim>>);

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn has(&self, key: CallId) -> bool {
        self.0.contains_key(&key)
    }
}

/// What a holder of copies may touch: the ground, the calls, the claims that wait for its word, and
/// what it has to offer.
#[derive(Debug)]
pub(super) struct Handler<'a, H> {
    ground: &'a mut Ground<H>,
    calls: &'a mut Calls<H>,
    waiting: &'a mut Waiting,
    offers: &'a mut Offers,
}

impl<H> Handler<'_, H> {
    /// What is owned here may have to be given up for a copy.
    fn owner(&mut self) -> owner::Handler<'_, H> {
        owner::Handler {
            ground: self.ground,
            calls: self.calls,
        }
    }

    /// The same for what is claimed here.
    fn claimant(&mut self) -> claim::Handler<'_, H> {
        claim::Handler {
            ground: self.ground,
            calls: self.calls,
        }
    }
}

impl<H> Cluster<H> {
    pub(super) fn copies(&mut self) -> Handler<'_, H> {
        Handler {
            ground: &mut self.ground,
            calls: &mut self.calls,
            waiting: &mut self.waiting,
            offers: &mut self.offers,
        }
    }
}
