//! The load-shedding threshold: the work that one source may request per tick while the shard is
//! overloaded. [`super::heavy_hitters`] counts that work.
//!
//! A source below the threshold is served in full. A source at n times the threshold has one
//! request in n squared served, so sending more gains less.
//!
//! The machine's capacity is unknown, so the threshold adapts. It starts at the heaviest source,
//! falls while the shard is overloaded, and otherwise rises until it has no effect.

/// The floor, or lowest threshold: two calls per tick.
const THRESHOLD_MIN: u32 = 24;
/// A threshold that limits nothing.
const UNLIMITED: u32 = 1 << 24;
/// Overloaded ticks at the floor after which all unknown sources are rejected, even if one source
/// is heavy. After twice as many, peers are rejected too.
const FLOOR_TICKS_MAX: u32 = 20;
/// The approximate cost of serving a message, relative to dropping it.
const SERVED_COST: u32 = 32;
/// The fixed-point credit for one request.
const CREDIT_PER_REQUEST: u64 = 1 << 24;

#[derive(Clone, Copy, Debug, Default)]
struct TickStats {
    /// The highest load of any source.
    heaviest: u32,
    served: u32,
    dropped: u32,
    /// Whether some source has exceeded the threshold.
    throttled: bool,
    /// Whether the threshold has already been lowered in this tick.
    lowered: bool,
}

#[derive(Debug)]
pub(super) struct LoadShedder {
    threshold: u32,
    overloaded: bool,
    tick: u64,
    current: TickStats,
    last: TickStats,
    /// Ticks since the threshold was last lowered.
    calm_ticks: u32,
    /// Ticks for which the threshold has been at the floor.
    floor_ticks: u32,
}

impl Default for LoadShedder {
    fn default() -> Self {
        Self {
            threshold: UNLIMITED,
            overloaded: false,
            tick: 0,
            current: TickStats::default(),
            last: TickStats::default(),
            calm_ticks: 0,
            floor_ticks: 0,
        }
    }
}

impl LoadShedder {
    pub(super) const fn threshold(&self) -> u32 {
        self.threshold
    }

    /// Returns whether some source exceeds the threshold.
    pub(super) const fn is_throttling(&self) -> bool {
        self.current.throttled || self.last.throttled
    }

    /// Returns whether throttling is not enough, so that all new calls are rejected except those of
    /// peers.
    pub(super) fn rejects_non_peers(&self) -> bool {
        let has_heavy_source = self.heaviest() > 2 * THRESHOLD_MIN;
        let ticks_max = if has_heavy_source { FLOOR_TICKS_MAX } else { 0 };
        self.overloaded && self.floor_ticks > ticks_max
    }

    /// Returns whether even the new calls of peers are rejected.
    pub(super) fn rejects_peers(&self) -> bool {
        self.overloaded && self.floor_ticks > 2 * FLOOR_TICKS_MAX
    }

    /// Returns whether `load` is above the floor, and at least half of the heaviest.
    pub(super) fn is_among_heaviest(&self, load: u32) -> bool {
        load > THRESHOLD_MIN && self.is_half_of_heaviest(load)
    }

    /// Returns whether `load` is at least half of the heaviest.
    pub(super) fn is_half_of_heaviest(&self, load: u32) -> bool {
        load >= self.heaviest() / 2
    }

    fn heaviest(&self) -> u32 {
        self.current.heaviest.max(self.last.heaviest)
    }

    pub(super) fn set_overloaded(&mut self, overloaded: bool) {
        self.overloaded = overloaded;
        if overloaded && !self.current.lowered {
            self.lower();
        }
    }

    pub(super) fn advance(&mut self, tick: u64) {
        if tick <= self.tick {
            return;
        }

        let ticks = tick - std::mem::replace(&mut self.tick, tick);
        self.last = std::mem::take(&mut self.current);
        if self.overloaded {
            return self.lower();
        }

        self.floor_ticks = 0;
        for _ in 0..ticks.min(100) {
            // Rise slowly near the last overload, then faster.
            self.calm_ticks = (self.calm_ticks + 1).min(16);
            self.threshold =
                (self.threshold + self.threshold * self.calm_ticks / 64 + 1).min(UNLIMITED);
        }
    }

    /// Cuts the threshold by 30%, or by 10% while the shard is catching up.
    fn lower(&mut self) {
        self.current.lowered = true;
        self.calm_ticks = 0;
        if self.last.served.saturating_mul(SERVED_COST) < self.last.dropped {
            // Most of the time already goes into reading messages that are dropped. A lower
            // threshold would save little, and only hurt other sources.
            return;
        }

        // If the heaviest source is already throttled hard, the shard is probably catching up.
        let catching_up = self.threshold < self.heaviest() / 8;
        let tenths = if catching_up { 9 } else { 7 };
        self.threshold = (self.threshold.min(self.heaviest()) * tenths / 10).max(THRESHOLD_MIN);

        let at_floor = self.threshold == THRESHOLD_MIN;
        self.floor_ticks = self.floor_ticks.saturating_add(at_floor.into());
    }

    /// Records a source's load, normalised to the weight of an unknown source.
    pub(super) fn observe(&mut self, load: u32) {
        self.current.heaviest = self.current.heaviest.max(load);
    }

    /// Counts a received message as served or dropped.
    pub(super) fn count(&mut self, served: bool) {
        let count = if served {
            &mut self.current.served
        } else {
            &mut self.current.dropped
        };
        *count = count.saturating_add(1);
    }

    /// Returns whether to serve a request from a source with `load`, given the allowed `threshold`.
    ///
    /// Each request above the threshold adds (threshold / load)² of a request to the source's
    /// `credit`, and is served if that completes a whole one. This needs no random numbers.
    pub(super) fn admit(&mut self, credit: &mut u32, load: u32, threshold: u32) -> bool {
        if load <= threshold {
            return true;
        }

        self.current.throttled = true;
        let load = u64::from(load);
        let threshold = u64::from(threshold);
        let total_credit =
            u64::from(*credit) + CREDIT_PER_REQUEST * threshold / load * threshold / load;
        *credit = u32::try_from(total_credit % CREDIT_PER_REQUEST).unwrap_or(0);
        total_credit >= CREDIT_PER_REQUEST
    }
}
