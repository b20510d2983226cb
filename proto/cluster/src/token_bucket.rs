//! A token bucket that limits requests which cost other members more than their sender.

use callring_base::time::Instant;

/// A token bucket with a burst size and a refill rate per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenBucket {
    tokens: u32,
    /// When tokens were last added.
    filled_at: Instant,
    per_second: u32,
    /// The burst size.
    max: u32,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(super) fn new(per_second: u32, max: u32) -> Self {
        Self {
            tokens: max,
            filled_at: Instant::START,
            per_second,
            max,
        }
    }

    fn fill(&mut self, now: Instant) {
        let elapsed_ms = u32::try_from(now.since(self.filled_at).as_millis()).unwrap_or(u32::MAX);
        let refill = elapsed_ms.saturating_mul(self.per_second) / 1_000;
        if refill > 0 {
            self.tokens = self.tokens.saturating_add(refill).min(self.max);
            self.filled_at = now;
        }
    }

    /// Returns whether fewer than half of the tokens are left.
    pub(super) fn is_half_spent(&mut self, now: Instant) -> bool {
        self.fill(now);
        self.tokens < self.max / 2
    }

    /// Takes a token. Returns whether one was available.
    pub(super) fn take(&mut self, now: Instant) -> bool {
        self.fill(now);
        let granted = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        granted
    }
}
