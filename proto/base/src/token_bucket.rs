//! A token bucket for rate limits, which takes the time from its caller.

use crate::time::{Instant, millis};

/// A token bucket with a burst size and a refill rate per second.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    tokens: u32,
    /// When tokens were last added.
    filled_at: Instant,
    per_second: u32,
    /// The burst size.
    max: u32,
}

impl TokenBucket {
    /// Creates a full bucket.
    #[must_use]
    pub fn new(per_second: u32, max: u32) -> Self {
        Self {
            tokens: max,
            filled_at: Instant::START,
            per_second,
            max,
        }
    }

    fn fill(&mut self, now: Instant) {
        let elapsed_ms = millis(now.since(self.filled_at));
        let refill = elapsed_ms.saturating_mul(self.per_second) / 1_000;
        if refill > 0 {
            self.tokens = self.tokens.saturating_add(refill).min(self.max);
            self.filled_at = now;
        }
    }

    /// Returns whether fewer than half of the tokens are left.
    pub fn is_half_spent(&mut self, now: Instant) -> bool {
        self.fill(now);
        self.tokens < self.max / 2
    }

    /// Takes a token. Returns whether one was available.
    pub fn take(&mut self, now: Instant) -> bool {
        self.take_many(1, now)
    }

    /// Takes `count` tokens, or none if fewer are available. Returns whether it took them. A count
    /// above the burst size is granted when the bucket is full, and empties it.
    pub fn take_many(&mut self, count: usize, now: Instant) -> bool {
        self.fill(now);

        let count = u32::try_from(count).unwrap_or(u32::MAX).min(self.max);
        let is_granted = self.tokens >= count;
        if is_granted {
            self.tokens -= count;
        }
        is_granted
    }
}
