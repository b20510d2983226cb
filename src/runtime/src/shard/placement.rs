//! Decides whether a node's shards run together on the shared thread, or apart on their own.
//!
//! Waking another thread costs more than processing a SIP message, so the shards stay on the thread
//! of the links while it has time to spare. They move apart as soon as it falls behind, and return
//! once all threads together would leave a quarter of it idle. They cost more apart than together,
//! so a steady load does not move them back and forth.
//!
//! Both rules are leaky buckets. Each thread's *backlog* grows while the thread runs, and shrinks
//! while it waits. The CPU time of any thread extends the time for which the shards stay apart.
//!
//! A thread that the host has paused or preempted seems to run, but more threads would only cost
//! more. Its running time therefore counts only in proportion to its CPU time.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use callring_proto::base::time::{Duration, Instant};
use rustix::time::{ClockId, clock_gettime};

use crate::util::Clock;

/// The backlog at which the shards move apart. It is well below the 50 ms after which other members
/// find a shard silent.
const BACKLOG_MAX: Duration = Duration::from_millis(15);
/// Waiting reduces the backlog this many times faster than work raises it, so the backlog grows on
/// a thread that is more than three quarters busy.
const WAIT_WEIGHT: u32 = 3;
/// Running time counts up to this multiple of the CPU time.
const PREEMPTION_FACTOR: u32 = 3;
/// Reading the CPU time is a system call, so it is done once per this much running time.
const SAMPLE: Duration = Duration::from_millis(2);
/// The shortest time for which a backlog keeps the shards apart.
const APART_MIN: Duration = Duration::from_millis(100);
/// The longest that past work keeps the shards apart.
const APART_MAX: Duration = Duration::from_secs(2);

thread_local! {
    /// The runtime's hooks have no access to the shards, so they share this.
    static METER: Cell<ThreadMeter> = Cell::default();
}

/// Measures the load of one thread.
#[derive(Clone, Copy, Debug, Default)]
struct ThreadMeter {
    /// The time up to which work and waiting are counted, or `None` before the thread's first work.
    counted_until: Option<Instant>,
    /// The running time of the current sample.
    running: Duration,
    /// The thread's CPU time at the start of the current sample.
    cpu_time: Duration,
    backlog: Duration,
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

impl ThreadMeter {
    fn advance(&mut self, now: Instant) -> Duration {
        now.since(self.counted_until.replace(now).unwrap_or(now))
    }

    /// Counts the time since the last call as work. Returns the CPU time of the sample that this
    /// completes, or else zero.
    fn count_work(&mut self, now: Instant, read_cpu_time: impl Fn() -> Duration) -> Duration {
        let running = self.advance(now);
        self.running += running;
        if self.running < SAMPLE {
            return Duration::ZERO;
        }

        let running = std::mem::take(&mut self.running);
        let before = std::mem::replace(&mut self.cpu_time, read_cpu_time());
        let used = self.cpu_time.saturating_sub(before).min(running);
        self.backlog = (self.backlog + running.min(used * PREEMPTION_FACTOR)).min(BACKLOG_MAX);
        used
    }

    /// Counts the time since the last call as waiting.
    fn count_wait(&mut self, now: Instant) {
        let wait = self.advance(now);
        self.backlog = self.backlog.saturating_sub(wait * WAIT_WEIGHT);
    }
}

/// Where a shard runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    SharedThread,
    OwnThread,
}

/// The decision that all threads of a node share.
#[derive(Debug)]
pub(super) struct Placement {
    clock: Clock,
    /// A single shard has nobody to move apart from.
    has_several_shards: bool,
    /// An `Instant` in nanoseconds.
    apart_until: AtomicU64,
}

impl Placement {
    pub(super) fn new(shards: u16, clock: Clock) -> Self {
        Self {
            clock,
            has_several_shards: shards > 1,
            apart_until: AtomicU64::new(0),
        }
    }

    /// Counts the calling thread's work until now, and returns where the shards should run. Each
    /// shard calls it before a turn, and each thread before it waits.
    pub(super) fn update(&self) -> Place {
        let mut meter = METER.get();
        let place = self.update_at(&mut meter, self.clock.now(), thread_cpu_time);
        METER.set(meter);
        place
    }

    /// Notes that the calling thread has stopped waiting.
    pub(super) fn on_wake_up(&self) {
        let mut meter = METER.get();
        meter.count_wait(self.clock.now());
        METER.set(meter);
    }

    fn update_at(
        &self,
        meter: &mut ThreadMeter,
        now: Instant,
        read_cpu_time: impl Fn() -> Duration,
    ) -> Place {
        let work = meter.count_work(now, read_cpu_time);
        // CPU time keeps the shards apart for as long as one thread would need to work and wait.
        let extension = work + work / WAIT_WEIGHT;
        let latest = now + APART_MAX;
        let extend = |until: u64| {
            let mut until = Instant::from_nanos(until);
            if self.has_several_shards && meter.backlog >= BACKLOG_MAX {
                until = until.max(now + APART_MIN);
            }
            (until > now).then(|| latest.min(until + extension).as_nanos())
        };

        let until = &self.apart_until;
        match until.try_update(Ordering::Relaxed, Ordering::Relaxed, extend) {
            Ok(_) => Place::OwnThread,
            Err(_) => Place::SharedThread,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Place::{OwnThread, SharedThread};
    use super::*;

    /// Like `update_at`, for a thread that is never preempted.
    fn update(placement: &Placement, meter: &mut ThreadMeter, now: Instant) -> Place {
        placement.update_at(meter, now, || now.since(Instant::START))
    }

    /// Runs phases of whole seconds, in which each of `threads` works for a percentage of every
    /// millisecond. Returns the place at the end of each phase.
    fn places(shards: u16, phases: &[(u64, usize, u64)]) -> Vec<Place> {
        let placement = Placement::new(shards, Clock::start());
        let mut meters = [ThreadMeter::default(); 4];
        let mut now = Instant::START;
        let mut run_phase = |(seconds, threads, percent): (u64, usize, u64)| {
            let mut place = SharedThread;
            for _ in 0..seconds * 1_000 {
                for meter in &mut meters[..threads] {
                    meter.count_wait(now);
                    place = update(&placement, meter, now + Duration::from_micros(percent * 10));
                }
                now += Duration::from_millis(1);
            }
            place
        };
        phases.iter().copied().map(&mut run_phase).collect()
    }

    #[test]
    fn shards_are_apart_only_while_one_thread_would_be_too_busy() {
        let phases = [(10, 1, 70), (1, 1, 80), (10, 4, 22), (1, 4, 15), (9, 4, 15)];
        let expected = [SharedThread, OwnThread, OwnThread, OwnThread, SharedThread];
        assert_eq!(places(4, &phases), expected);
    }

    #[test]
    fn single_shard_stays_with_the_links() {
        assert_eq!(places(1, &[(10, 1, 100)]), [SharedThread]);
    }

    #[test]
    fn one_long_turn_moves_the_shards_apart() {
        let placement = Placement::new(2, Clock::start());
        let mut meter = ThreadMeter::default();
        meter.count_wait(Instant::START);
        let mut place_after = |work| update(&placement, &mut meter, Instant::START + work);
        assert_eq!(place_after(BACKLOG_MAX / 2), SharedThread);
        assert_eq!(place_after(BACKLOG_MAX), OwnThread);
    }

    #[test]
    fn pause_of_the_host_leaves_the_shards_together() {
        let placement = Placement::new(2, Clock::start());
        let mut meter = ThreadMeter::default();
        meter.count_wait(Instant::START);
        let resumed = Instant::START + BACKLOG_MAX * 10;
        let place = placement.update_at(&mut meter, resumed, || SAMPLE);
        assert_eq!(place, SharedThread);
    }

    #[test]
    fn thread_that_is_saturated_with_half_a_core_moves_the_shards_apart() {
        let placement = Placement::new(2, Clock::start());
        let mut meter = ThreadMeter::default();
        meter.count_wait(Instant::START);
        let now = Instant::START + BACKLOG_MAX;
        let place = placement.update_at(&mut meter, now, || BACKLOG_MAX / 2);
        assert_eq!(place, OwnThread);
    }

    #[test]
    fn shards_return_soon_after_one_long_turn() {
        let placement = Placement::new(2, Clock::start());
        let mut meter = ThreadMeter::default();
        meter.count_wait(Instant::START);
        let resumed = Instant::START + BACKLOG_MAX;
        assert_eq!(update(&placement, &mut meter, resumed), OwnThread);

        let later = resumed + APART_MIN * 2;
        meter.count_wait(later);
        assert_eq!(update(&placement, &mut meter, later), SharedThread);
    }
}
