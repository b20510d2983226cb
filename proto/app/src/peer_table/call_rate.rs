//! Enforces a peer's cluster-wide `max_cps` on one shard.
//!
//! Each shard reports its *demand*: its call attempts per second, including rejected ones. From the
//! demand of the others, a shard computes its fair share of the limit. It enforces that share with
//! a sliding window over the start times of the calls that it has admitted.

use std::collections::VecDeque;

use callring_base::time::{Duration, Instant};

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// One shard's recent calls with one peer.
#[derive(Clone, Debug)]
pub(super) struct CallRate {
    /// The start times of the most recently admitted calls, at most `max_cps` of them.
    admitted: VecDeque<Instant>,
    attempts: AttemptCounter,
}

impl CallRate {
    pub(super) fn new() -> Self {
        Self {
            admitted: VecDeque::new(),
            attempts: AttemptCounter {
                since: Instant::from_nanos(0),
                current: 0,
                previous: 0,
            },
        }
    }

    /// Returns whether one more call may start, in addition to `pending` calls that are not
    /// recorded yet. `remote_demand` has the demand of each other shard that has any.
    pub(super) fn allows(
        &self,
        max_cps: u32,
        remote_demand: &[u32],
        pending: u32,
        now: Instant,
    ) -> bool {
        // This shard's share of the rate allows `burst` calls within any `window`.
        let share = fair_share(max_cps, remote_demand);
        let burst = (share.calls / share.seconds).max(1);
        let window = SECOND * burst * share.seconds / share.calls;
        if pending >= burst {
            return false;
        }

        // The new call fits only if fewer than `available` admitted calls are within the window. So
        // the `available`-th most recent call must be older than the window.
        let available = burst - pending;
        let oldest = self.admitted.iter().rev().nth(available as usize - 1);
        oldest.is_none_or(|started| now.since(*started) >= window)
    }

    /// Returns this shard's call attempts per second.
    pub(super) fn demand(&self, now: Instant) -> u32 {
        self.attempts.rate(now)
    }

    pub(super) fn record_attempt(&mut self, now: Instant) {
        self.attempts.record(now);
    }

    pub(super) fn record_admission(&mut self, max_cps: u32, now: Instant) {
        self.admitted.push_back(now);
        while self.admitted.len() > max_cps as usize {
            self.admitted.pop_front();
        }
    }
}

/// Counts call attempts in the current and the previous second.
#[derive(Clone, Debug)]
struct AttemptCounter {
    /// The start of the current second.
    since: Instant,
    current: u32,
    previous: u32,
}

impl AttemptCounter {
    fn record(&mut self, now: Instant) {
        let elapsed = now.since(self.since);
        if elapsed >= SECOND {
            self.previous = if elapsed < SECOND * 2 {
                self.current
            } else {
                0
            };
            self.current = 0;
            self.since = now;
        }
        self.current = self.current.saturating_add(1);
    }

    /// Returns the attempts per second. The current second is incomplete, so the previous one
    /// counts if it had more.
    fn rate(&self, now: Instant) -> u32 {
        match now.since(self.since) {
            elapsed if elapsed < SECOND => self.current.max(self.previous),
            elapsed if elapsed < SECOND * 2 => self.current,
            _ => 0,
        }
    }
}

/// A call rate, as a fraction.
pub(super) struct Rate {
    pub(super) calls: u32,
    pub(super) seconds: u32,
}

/// Computes the max-min fair share of `limit` for a shard with unbounded demand, given the other
/// shards' `rates`: what they leave, but at least an equal share. If `n` shards share `c` calls per
/// second, the result is `c` calls in `n` seconds, which avoids rounding.
pub(super) fn fair_share(limit: u32, rates: &[u32]) -> Rate {
    let mut rates = rates.to_vec();
    rates.sort_unstable();

    let mut remaining = limit.max(1);
    let mut sharers = 1 + u32::try_from(rates.len()).unwrap_or(u32::MAX - 1);
    // A shard that needs no more than an equal share keeps its rate, and the rest is divided again.
    for rate in rates {
        if rate > remaining / sharers {
            break;
        }
        remaining -= rate;
        sharers -= 1;
    }
    Rate {
        calls: remaining,
        seconds: sharers,
    }
}
