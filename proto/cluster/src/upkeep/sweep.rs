//! The sweep: calls that lack copies are looked at, some at a time, whenever somebody has come,
//! gone, or fallen silent.

use super::Handler;
use super::round::GO_ON;
use crate::effect::Effect;
use crate::entry::{Entry, Role};
use crate::ground::Wake;
use crate::work::Work;
use callring_base::time::{Duration, Instant};

/// Owned calls looked at per turn.
const SWEEP_KEYS: usize = 256;
/// Pause between two such turns.
const SWEEP_EVERY: Duration = Duration::from_millis(10);

impl<H> Handler<'_, H> {
    /// Looks for calls that lack copies, and sees to them from now on.
    pub(crate) fn start_sweep(&mut self, now: Instant) {
        self.upkeep.sweep.begin();
        self.ground.arm(now + SWEEP_EVERY, Wake::Sweep);
    }

    /// Sees to some of them.
    pub(crate) fn sweep_some(&mut self, now: Instant) {
        let ground = &*self.ground;
        let unwell = |entry: &Entry<H>| match &entry.role {
            Role::Owned(owned) => owned.lacks_copies(ground),
            _ => false,
        };
        self.upkeep.sweep.look(self.calls, SWEEP_KEYS, unwell);
        let found = self.upkeep.sweep.found() > 0;
        for _ in 0..self.ground.room_for(SWEEP_KEYS) {
            let Some(key) = self.upkeep.sweep.pop() else {
                break;
            };
            if let Some(owned) = self.calls.owned_mut(key) {
                if owned.is_unshared() {
                    self.ground.effect(Effect::Expose { key });
                    continue;
                }
                owned.repair(self.ground, now);
            }
            self.ground.then(Work::Look(key));
        }
        if !self.upkeep.sweep.is_over() {
            let pause = if found { SWEEP_EVERY } else { GO_ON };
            self.ground.arm(now + pause, Wake::Sweep);
        }
    }
}
