//! The bar: how much work a source may ask for in a tick while the shard has too much. Whoever
//! stays below is served in full. Of one that asks for n times as much, one request in n squared
//! is: to send more gets it less.
//!
//! Nobody knows a machine's capacity, so the bar finds it: it begins at the heaviest source, falls
//! while the shard is behind, and rises until it is gone while not. Arithmetic only.

/// It falls no further: two calls a tick.
const FLOOR: u32 = 24;
/// No bar.
const OPEN: u32 = 1 << 24;
/// Ticks at the floor, and still behind, after which strangers are turned away though one is heavy;
/// after twice as many, peers too.
const DESPERATE: u32 = 20;
/// To serve a message costs about so many times what it does to drop one.
const SERVED_COST: u32 = 32;
/// A whole request, in credit.
const ONE: u64 = 1 << 24;

#[derive(Clone, Copy, Debug, Default)]
struct Tick {
    heaviest: u32,
    served: u32,
    dropped: u32,
    thinned: bool,
    fallen: bool,
}

#[derive(Debug)]
pub(super) struct Bar {
    height: u32,
    behind: bool,
    tick: u64,
    present: Tick,
    last: Tick,
    /// Ticks since it has fallen, and those in which it could not any more.
    calm: u32,
    floored: u32,
}

impl Default for Bar {
    fn default() -> Self {
        Self {
            height: OPEN,
            behind: false,
            tick: 0,
            present: Tick::default(),
            last: Tick::default(),
            calm: 0,
            floored: 0,
        }
    }
}

impl Bar {
    pub(super) const fn height(&self) -> u32 {
        self.height
    }

    /// Whether somebody is over it.
    pub(super) const fn is_felt(&self) -> bool {
        self.present.thinned || self.last.thinned
    }

    /// Whether there are too many for any share, so that nobody begins a call.
    pub(super) fn is_shut(&self, peer: bool) -> bool {
        let patience = if peer {
            2
        } else {
            (self.heaviest() > 2 * FLOOR).into()
        };
        self.behind && self.floored > patience * DESPERATE
    }

    fn heaviest(&self) -> u32 {
        self.present.heaviest.max(self.last.heaviest)
    }

    pub(super) fn set_behind(&mut self, behind: bool) {
        self.behind = behind;
        if behind && !self.present.fallen {
            self.fall();
        }
    }

    pub(super) fn go_to(&mut self, tick: u64) {
        if tick <= self.tick {
            return;
        }
        let ticks = tick - std::mem::replace(&mut self.tick, tick);
        self.last = std::mem::take(&mut self.present);
        if self.behind {
            return self.fall();
        }
        self.floored = 0;
        for _ in 0..ticks.min(100) {
            // Slowly near where it was too high, and then fast.
            self.calm = (self.calm + 1).min(16);
            self.height = (self.height + self.height * self.calm / 64 + 1).min(OPEN);
        }
    }

    fn fall(&mut self) {
        (self.present.fallen, self.calm) = (true, 0);
        if self.last.served.saturating_mul(SERVED_COST) < self.last.dropped {
            return; // reading is what takes the time: to turn more away would only hurt the others
        }
        // Where the heaviest gets little already, the shard is most likely catching up.
        let tenths = if self.height < self.heaviest() / 8 {
            9
        } else {
            7
        };
        self.height = (self.height.min(self.heaviest()) * tenths / 10).max(FLOOR);
        self.floored = self.floored.saturating_add((self.height == FLOOR).into());
    }

    /// Somebody asks for so much, in strangers' shares.
    pub(super) fn see(&mut self, load: u32) {
        self.present.heaviest = self.present.heaviest.max(load);
    }

    /// Counts a message that was read.
    pub(super) fn count(&mut self, served: bool) {
        let count = if served {
            &mut self.present.served
        } else {
            &mut self.present.dropped
        };
        *count = count.saturating_add(1);
    }

    /// Whether a request is served of who asks for `load` where `height` is allowed.
    pub(super) fn passes(&mut self, credit: &mut u32, load: u32, height: u32) -> bool {
        if load <= height {
            return true;
        }
        self.present.thinned = true;
        let (load, height) = (u64::from(load), u64::from(height));
        let saved = u64::from(*credit) + ONE * height / load * height / load;
        *credit = u32::try_from(saved % ONE).unwrap_or(0);
        saved >= ONE
    }
}
