//! Rebalancing: when members come, go or drain, the copies of what is owned here move to where the
//! ring now wants them (PROTOCOL.md rule 17). Owner-driven, paced, one change at a time per call,
//! and only while nobody concerned is silent: silence is `repair`'s business.

use super::Handler;
use super::round::{GO_ON, Round};
use crate::entry::{Entry, Role};
use crate::ground::Wake;
use callring_base::time::{Duration, Instant};

/// The view must have stood for this long: members come one after another.
const SETTLE: Duration = Duration::from_secs(1);
/// Pause before names are looked at again that are not in their place.
const AGAIN: Duration = Duration::from_secs(1);
/// Calls looked at per turn, and the pause between two turns: 6,400 a second.
const CALLS_PER_TURN: usize = 64;
const TURN: Duration = Duration::from_millis(10);

/// Rebalancing, as far as it has come.
#[derive(Debug, Default)]
pub(super) struct Rebalancing {
    round: Round,
    /// Not before then.
    from: Option<Instant>,
    /// The round has come by names that are not where the ring wants them.
    astray: bool,
    /// It looks for such names again, and all else has been seen to.
    again: bool,
}

impl<H> Handler<'_, H> {
    /// The view has changed: what is owned here will be looked at when it has stood for a while.
    pub(crate) fn plan_rebalance(&mut self, now: Instant) {
        self.upkeep.rebalancing.round.stop();
        self.drop_balance();
        self.upkeep.rebalancing.from = Some(now + SETTLE);
        self.upkeep.rebalancing.again = false;
        self.ground.arm(now + SETTLE, Wake::Rebalance);
    }

    /// Looks at some of the calls owned here.
    pub(crate) fn rebalance_some(&mut self, now: Instant) {
        if let Some(from) = self.upkeep.rebalancing.from {
            if now < from {
                self.ground.arm(from, Wake::Rebalance);
                return;
            }
            self.upkeep.rebalancing.from = None;
            self.upkeep.rebalancing.round.begin();
        }
        let again = self.upkeep.rebalancing.again;
        let speaks = |entry: &Entry<H>| match &entry.role {
            Role::Owned(owned) => owned.is_active() && (!again || owned.record().key.is_name()),
            _ => false,
        };
        let round = &mut self.upkeep.rebalancing.round;
        round.look(self.calls, CALLS_PER_TURN, speaks);
        let pause = if round.found() > 0 { TURN } else { GO_ON };
        if round.is_over() {
            return self.end_rebalance(now);
        }
        for _ in 0..self.ground.room_for(CALLS_PER_TURN) {
            let Some(key) = self.upkeep.rebalancing.round.pop() else {
                break;
            };
            match self.calls.owned_mut(key) {
                Some(owned) if key.is_name() => {
                    let in_place = owned.follow_ring(self.ground, now);
                    self.upkeep.rebalancing.astray |= !in_place;
                }
                Some(owned) => owned.move_copies(self.ground, now),
                None => {}
            }
        }
        self.ground.arm(now + pause, Wake::Rebalance);
    }

    /// All have been looked at. Names take several steps to where they belong: first their copies
    /// go, then they do.
    fn end_rebalance(&mut self, now: Instant) {
        if !self.upkeep.rebalancing.again {
            self.plan_balance(now);
        }
        if std::mem::take(&mut self.upkeep.rebalancing.astray) {
            self.upkeep.rebalancing.again = true;
            self.upkeep.rebalancing.from = Some(now + AGAIN);
            self.ground.arm(now + AGAIN, Wake::Rebalance);
        }
    }
}
