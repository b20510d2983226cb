//! Upkeep: what is done for calls that nobody asks for, some at a time, so that no turn grows with
//! their number.
//!
//! | file | what |
//! |---|---|
//! | `round` | all calls are gone through, some at a time |
//! | `resend` | a member that is linked anew gets what it lacks |
//! | `sweep` | calls that lack copies get some |
//! | `adopt` | calls of members that are gone are claimed by their heirs |
//! | `deserted` | so are those of silent members whose phones have left |
//! | `rebalance` | copies move to where the ring wants them |
//! | `balance` | members that own few calls are offered some |
//! | `handoff` | who drains offers all of its own |
//! | `fade` | names in which nothing lives go |
//! | `digest` | owners and holders compare what the one believes that the other has |

mod adopt;
mod balance;
mod deserted;
mod digest;
mod fade;
mod handoff;
mod rebalance;
mod resend;
mod round;
mod sweep;

pub(super) use self::adopt::{is_heir, note_orphan};
use super::calls::Calls;
use super::engine::Cluster;
use super::ground::Ground;
use super::owner;

/// How far all this has come.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// Calls that lack copies.
    sweep: round::Round,
    resends: resend::Resends,
    adoption: adopt::Adoption,
    desertions: deserted::Desertions,
    rebalancing: rebalance::Rebalancing,
    balancing: balance::Balancing,
    draining: handoff::Draining,
    fading: fade::Fading,
    digests: digest::Round,
}

/// What upkeep may touch: the ground, the calls, and how far it has come.
#[derive(Debug)]
pub(super) struct Handler<'a, H> {
    ground: &'a mut Ground<H>,
    calls: &'a mut Calls<H>,
    upkeep: &'a mut Upkeep,
}

impl<H> Handler<'_, H> {
    /// Names that end are the owner's to end.
    fn owner(&mut self) -> owner::Handler<'_, H> {
        owner::Handler {
            ground: self.ground,
            calls: self.calls,
        }
    }
}

impl<H> Cluster<H> {
    pub(super) fn upkeep(&mut self) -> Handler<'_, H> {
        Handler {
            ground: &mut self.ground,
            calls: &mut self.calls,
            upkeep: &mut self.upkeep,
        }
    }
}
