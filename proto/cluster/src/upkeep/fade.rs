//! Names in which nothing lives any more go (NAMES.md N7). Nobody says when: they are looked at,
//! some at a time, and it does not matter that they stay a minute longer.

use super::Handler;
use super::round::Round;
use crate::entry::{Entry, Role};
use crate::ground::Wake;
use callring_base::time::{Duration, Instant};

/// Pause between two turns, and between two rounds.
const TURN: Duration = Duration::from_millis(50);
const ROUND: Duration = Duration::from_secs(30);
/// Names that one turn looks into.
const LOOKS: usize = 1_024;

/// How far the round has come.
#[derive(Debug, Default)]
pub(super) struct Fading {
    round: Round,
    /// It has come by a name.
    any: bool,
}

impl<H> Handler<'_, H> {
    /// Looks at some of the names that are owned here.
    pub(crate) fn fade_some(&mut self, now: Instant) {
        let fading = &mut self.upkeep.fading;
        if fading.round.is_over() {
            fading.round.begin();
        }
        let named = |entry: &Entry<H>| match &entry.role {
            Role::Owned(owned) => owned.record().key.is_name(),
            _ => false,
        };
        fading.round.look(self.calls, LOOKS, named);
        fading.any |= fading.round.found() > 0;
        for _ in 0..LOOKS {
            let Some(key) = self.upkeep.fading.round.pop() else {
                break;
            };
            self.owner().fade(key, now);
        }
        let fading = &mut self.upkeep.fading;
        let over = fading.round.is_over();
        // Whoever comes to own one begins again.
        if !over || std::mem::take(&mut fading.any) {
            let pause = if over { ROUND } else { TURN };
            self.ground.arm(now + pause, Wake::Fade);
        }
    }
}
