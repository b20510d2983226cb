//! Transaction timers (RFC 3261 17 and Annex A, RFC 6026 7), and their form in snapshots. Timers
//! need no cancelling: each deadline is part of its state, so a stale wake-up finds nothing due.

use callring_base::limits::{T1, T2};
use callring_base::time::{Duration, Instant, millis};
use serde::{Deserialize, Serialize};

/// How long the TU (transaction user) has to respond to an INVITE over UDP before 100 is sent (RFC
/// 3261 17.2.1).
pub const TRYING_AFTER: Duration = Duration::from_millis(200);

/// The name of a timer, also used in logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TimerName {
    /// INVITE client: retransmits the request, doubling from T1.
    A,
    /// INVITE client: timeout for the first response, 64*T1.
    B,
    /// INVITE client: absorbs retransmitted 3xx-6xx, 32 s over UDP, 0 over streams.
    D,
    /// Non-INVITE client: retransmits the request, from T1 doubling to T2.
    E,
    /// Non-INVITE client: timeout for the final response, 64*T1.
    F,
    /// INVITE server: retransmits 3xx-6xx, from T1 doubling to T2.
    G,
    /// INVITE server: timeout for the ACK, 64*T1.
    H,
    /// INVITE server: absorbs retransmitted ACKs, T4 over UDP, 0 over streams.
    I,
    /// Non-INVITE server: replays the response to retransmissions, 64*T1 over UDP, 0 over streams.
    J,
    /// Non-INVITE client: absorbs retransmitted final responses, T4 over UDP, 0 over streams.
    K,
    /// INVITE server after a 2xx: absorbs retransmitted INVITEs, 64*T1 (RFC 6026 7.1).
    L,
    /// INVITE client after a 2xx: passes further 2xx to the TU, 64*T1 (RFC 6026 7.2).
    M,
    /// INVITE server: sends 100 if the TU has not responded, 200 ms.
    Trying,
    /// Non-INVITE server: timeout for the TU's final response, matching the client's Timer F, 64*T1
    /// (RFC 4320).
    Late,
    /// UAS core: retransmits a 2xx, from T1 doubling to T2 (RFC 3261 13.3.1.4).
    Success,
    /// UAS core: timeout for the ACK of a 2xx, 64*T1 (RFC 3261 13.3.1.4).
    Unacked,
    /// UAS core: retransmits a reliable provisional, doubling from T1 (RFC 3262 3).
    Reliable,
    /// UAS core: timeout for the PRACK of a reliable provisional response, 64*T1 (RFC 3262 3).
    Unpracked,
}

/// A named deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timer {
    /// Which timer it is.
    pub name: TimerName,
    /// When it fires.
    pub at: Instant,
}

impl Timer {
    /// The timer `name` at `at`.
    #[must_use]
    pub const fn new(name: TimerName, at: Instant) -> Self {
        Self { name, at }
    }

    /// The timer that is due first, or `self` on a tie.
    #[must_use]
    pub fn earlier(self, other: Self) -> Self {
        if other.at < self.at { other } else { self }
    }
}

/// A deadline as stored in a snapshot, which another node restores on its own clock: the
/// milliseconds remaining, or 0 if it is overdue. It is rounded up so that a restored timer never
/// fires early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remaining(pub u32);

impl Remaining {
    /// The time remaining until `deadline` at `now`.
    #[must_use]
    pub fn until(deadline: Instant, now: Instant) -> Self {
        let rounded_up = deadline
            .since(now)
            .saturating_add(Duration::from_nanos(999_999));
        Self(millis(rounded_up))
    }

    /// The deadline, counted from `now`.
    #[must_use]
    pub fn from(self, now: Instant) -> Instant {
        after(now, Duration::from_millis(u64::from(self.0)))
    }
}

/// A retransmission timer: its next deadline and current interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retransmit<T = Instant> {
    /// The next retransmission.
    pub at: T,
    /// The interval that ends at `at`, in milliseconds.
    pub interval_ms: u32,
}

impl Retransmit {
    /// Starts the timer with an interval of T1.
    #[must_use]
    pub fn start(now: Instant) -> Self {
        Self {
            at: after(now, T1),
            interval_ms: millis(T1),
        }
    }

    /// Doubles the interval, up to T2 (Timers E and G, and 2xx retransmission).
    pub fn double_to_t2(&mut self, now: Instant) {
        self.restart(now, self.interval_ms.saturating_mul(2).min(millis(T2)));
    }

    /// Doubles the interval (Timer A).
    pub fn double(&mut self, now: Instant) {
        self.restart(now, self.interval_ms.saturating_mul(2));
    }

    /// Sets the interval to T2 (Timer E in state Proceeding).
    pub(crate) fn at_t2(&mut self, now: Instant) {
        self.restart(now, millis(T2));
    }

    /// Restarts the timer from `now` rather than from its deadline, so that a stalled node does not
    /// send a burst. The interval is at least T1, because a zero interval from a corrupt snapshot
    /// would loop forever.
    fn restart(&mut self, now: Instant, interval_ms: u32) {
        let interval_ms = interval_ms.max(millis(T1));
        *self = Self {
            at: after(now, Duration::from_millis(u64::from(interval_ms))),
            interval_ms,
        };
    }
}

impl<T> Retransmit<T> {
    /// Converts the deadline with `time`.
    pub(super) fn map<U>(&self, time: impl Fn(&T) -> U) -> Retransmit<U> {
        Retransmit {
            at: time(&self.at),
            interval_ms: self.interval_ms,
        }
    }
}

/// `now + span`, saturating.
#[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
pub(crate) fn after(now: Instant, span: Duration) -> Instant {
    now + span
}

/// The earlier of two deadlines.
pub(crate) fn earliest(left: Option<Instant>, right: Option<Instant>) -> Option<Instant> {
    match (left, right) {
        (Some(left), Some(right)) => Some(left.min(right)),
        (left, right) => left.or(right),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_never_early() {
        let now = Instant::from_nanos(5);
        assert_eq!(Remaining::until(now + T1, now), Remaining(500));
        assert_eq!(
            Remaining::until(now + Duration::from_nanos(1), now),
            Remaining(1)
        );
        assert_eq!(Remaining::until(now, now + T1), Remaining(0));
        assert_eq!(Remaining(500).from(now), now + T1);
    }

    #[test]
    fn the_earlier_timer_wins_and_the_first_on_a_tie() {
        let (now, later) = (Instant::START, Instant::START + T1);
        let (g, h) = (
            Timer::new(TimerName::G, later),
            Timer::new(TimerName::H, now),
        );
        assert_eq!(g.earlier(h), h);
        assert_eq!(h.earlier(g), h);
        assert_eq!(h.earlier(Timer::new(TimerName::G, now)), h);
    }
}
