//! Estimates how long a frame was on its way, so that the time in links and buffers counts towards
//! the age of a record (PROTOCOL.md rule 24).
//!
//! A *stamp* is a reading of the sender's monotonic clock in a frame, and an *echo* is a reply that
//! returns a stamp. The monotonic clocks of two members have unrelated origins, but run at almost
//! the same rate. The fastest stamped frame so far therefore shows when a later frame would have
//! arrived if it had not waited. No wall clock is involved.

use super::shard_map::ShardMap;
use super::topology::MemberShard;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// Two clocks are assumed to differ in rate by at most one part in this many.
const DRIFT_DIVISOR: u32 = 1_000;
/// The interval at which a shard without calls sends a stamp. It limits the effect of drift.
const IDLE_STAMP_INTERVAL: Duration = Duration::from_secs(10);
/// The largest one-way latency assumed. The only round trip so far may have included a stall.
const LATENCY_MAX: Duration = Duration::from_millis(150);

/// A stamp of another shard, and the local time that corresponds to it.
#[derive(Clone, Copy, Debug)]
struct ClockReference {
    /// The reading of the sender's clock.
    stamp: Instant,
    /// When the frame would have arrived, on the local clock, if it had not waited.
    arrival: Instant,
}

/// What is known about the clock of one member shard.
#[derive(Debug, Default)]
struct RemoteClock {
    /// The reference from its latest stamp.
    reference: Option<ClockReference>,
    /// The latest local stamp that it has echoed.
    echo: Option<Instant>,
    shortest_round_trip: Option<Duration>,
}

/// The clocks of the other members' shards.
#[derive(Debug, Default)]
pub(crate) struct RemoteClocks {
    clocks: ShardMap<RemoteClock>,
    /// When this shard last sent stamps while it had no calls.
    stamped_at: Option<Instant>,
}

impl RemoteClocks {
    /// Notes the stamp of an ordered frame. Returns the time since that frame was sent.
    pub(crate) fn on_stamp(&mut self, from: MemberShard, stamp: u64, now: Instant) -> Duration {
        let clock = self.clocks.get_or_default(from);
        let stamp = Instant::from_nanos(stamp);

        // Move the reference by the difference between the two stamps. At most one of `elapsed`
        // and `rewound` is not zero. The allowance for drift keeps a slower clock from looking
        // like a growing delay.
        let expected = clock.reference.map_or(now, |reference| {
            let elapsed = stamp.since(reference.stamp);
            let rewound = reference.stamp.since(stamp);
            reference.arrival + elapsed + elapsed / DRIFT_DIVISOR - rewound
        });

        // The frame was sent after the echoes that precede it on the stream. This corrects the
        // estimate if the sender's clock has stood still, as in a suspended virtual machine.
        let arrival = clock.echo.map_or(expected, |echo| expected.max(echo));
        let arrival = arrival.min(now);
        clock.reference = Some(ClockReference { stamp, arrival });

        now.since(arrival) + self.latency(from)
    }

    /// Notes an echo of a local stamp.
    pub(super) fn on_echo(&mut self, from: MemberShard, echo: Instant, now: Instant) {
        if echo > now {
            return;
        }

        let clock = self.clocks.get_or_default(from);
        let sample = now.since(echo);
        clock.echo = clock.echo.max(Some(echo));
        let shortest = clock.shortest_round_trip.unwrap_or(sample);
        clock.shortest_round_trip = Some(shortest.min(sample));
    }

    /// Returns the time that a frame from `shard` takes if it does not wait.
    pub(crate) fn latency(&self, shard: MemberShard) -> Duration {
        let clock = self.clocks.get(shard);
        let round_trip = clock.and_then(|clock| clock.shortest_round_trip);
        (round_trip.unwrap_or_default() / 2).min(LATENCY_MAX)
    }

    /// Returns the latency of the most distant shard.
    pub(super) fn longest_latency(&self) -> Duration {
        self.clocks
            .keys()
            .map(|shard| self.latency(shard))
            .max()
            .unwrap_or_default()
    }

    /// Returns whether a shard without calls must send stamps now.
    pub(super) fn poll_idle_stamps(&mut self, now: Instant) -> bool {
        let is_due = now.since(*self.stamped_at.get_or_insert(now)) >= IDLE_STAMP_INTERVAL;
        if is_due {
            self.stamped_at = Some(now);
        }
        is_due
    }

    /// Drops the state of a member that is gone.
    pub(super) fn forget(&mut self, member: MemberId) {
        self.clocks.retain(|shard| shard.member != member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::START + Duration::from_millis(ms)
    }

    fn shard() -> MemberShard {
        MemberShard::first(MemberId::default())
    }

    /// Returns the estimated delay in milliseconds. The sender's clock is an hour ahead.
    fn delay(clocks: &mut RemoteClocks, sent_ms: u64, received_ms: u64) -> u128 {
        let stamp = at(sent_ms + 3_600_000).as_nanos();
        clocks.on_stamp(shard(), stamp, at(received_ms)).as_millis()
    }

    #[test]
    fn delay_is_measured_against_the_fastest_frame() {
        let mut clocks = RemoteClocks::default();
        assert_eq!(delay(&mut clocks, 0, 300), 0);
        assert_eq!(delay(&mut clocks, 400, 400), 0);
        assert_eq!(delay(&mut clocks, 1_400, 5_400), 3_999);
        assert_eq!(delay(&mut clocks, 5_400, 5_400), 0);
    }

    #[test]
    fn drift_is_not_taken_for_delay() {
        let mut clocks = RemoteClocks::default();
        for step in 0..10_000 {
            assert_eq!(delay(&mut clocks, step * 9_995, step * 10_000), 0);
        }
    }

    #[test]
    fn echo_corrects_a_clock_that_stood_still() {
        let mut clocks = RemoteClocks::default();
        delay(&mut clocks, 0, 0);
        clocks.on_echo(shard(), at(60_000), at(60_000));
        assert_eq!(delay(&mut clocks, 10, 60_010), 10);
    }

    #[test]
    fn latency_is_half_of_the_shortest_round_trip() {
        let mut clocks = RemoteClocks::default();
        clocks.on_echo(shard(), at(0), at(4_000));
        assert_eq!(clocks.latency(shard()), LATENCY_MAX);
        clocks.on_echo(shard(), at(4_000), at(4_080));
        clocks.on_echo(shard(), at(5_000), at(5_500));
        assert_eq!(delay(&mut clocks, 6_000, 6_040), 40);
    }
}
