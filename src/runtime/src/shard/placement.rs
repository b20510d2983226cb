//! Decides whether a node's shards run together on the shared thread, or apart on their own.
//!
//! Waking another thread costs more than processing a SIP message, so the shards stay on the thread
//! of the links while it has time to spare. They move apart as soon as it falls behind, and return
//! once it would keep up again. They cost about half as much again when apart, so that is the case
//! when all threads together use less than four thirds of a core.
//!
//! Both rules are leaky buckets. Each thread's *backlog* grows while the thread runs, and shrinks
//! while it waits. The CPU time of any thread extends the time for which the shards stay apart.
//!
//! That extension needs a load that has *recurred*, with a second backlog soon after the shards
//! have returned. One backlog may be only a burst.
//!
//! A thread that the host has paused or preempted seems to run, but more threads would only cost
//! more. Its running time therefore counts only in proportion to its CPU time.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use callring_proto::base::time::{Duration, Instant};
use rustix::time::{ClockId, clock_gettime};

use crate::util::Clock;

/// The backlog at which the shards move apart. With one more turn, it is still below the 50 ms
/// after which other members find a shard silent.
const BACKLOG_MAX: Duration = Duration::from_millis(30);
/// Waiting reduces the backlog this many times faster than work raises it, so the backlog grows on
/// a thread that is more than nine tenths busy.
const WAIT_WEIGHT: u32 = 9;
/// Running time counts up to this multiple of the CPU time.
const PREEMPTION_FACTOR: u32 = 3;
/// Reading the CPU time is a system call, so it is done once per this much running time.
const SAMPLE: Duration = Duration::from_millis(2);
/// The shortest time for which a backlog keeps the shards apart.
const APART_MIN: Duration = Duration::from_millis(100);
/// The longest that past work keeps the shards apart.
const APART_MAX: Duration = Duration::from_secs(2);
/// A load has recurred if it moves the shards apart within this time of their return. That is long
/// enough for the backlog of a thread that is 92% busy.
const RECURRENCE: Duration = Duration::from_millis(250);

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
    /// Whether the latest move apart was due to a load that has recurred.
    has_load_recurred: AtomicBool,
}

impl Placement {
    pub(super) fn new(shards: u16, clock: Clock) -> Self {
        Self {
            clock,
            has_several_shards: shards > 1,
            apart_until: AtomicU64::new(0),
            has_load_recurred: AtomicBool::new(false),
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
        // CPU time keeps the shards apart for as long as one thread would need for that work and
        // its share of waiting.
        let extension = if self.has_load_recurred.load(Ordering::Relaxed) {
            work * 3 / 4
        } else {
            Duration::ZERO
        };
        let latest = now + APART_MAX;
        let extend = |until: u64| {
            let mut until = Instant::from_nanos(until);
            if self.has_several_shards && meter.backlog >= BACKLOG_MAX {
                until = until.max(now + APART_MIN);
            }
            (until > now).then(|| latest.min(until + extension).as_nanos())
        };

        let until = &self.apart_until;
        let Ok(previous) = until.try_update(Ordering::Relaxed, Ordering::Relaxed, extend) else {
            return Place::SharedThread;
        };

        let returned_at = Instant::from_nanos(previous);
        if returned_at <= now {
            let has_recurred = now.since(returned_at) < RECURRENCE;
            self.has_load_recurred
                .store(has_recurred, Ordering::Relaxed);
        }
        Place::OwnThread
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

    /// A steady load, in percent of one thread.
    struct Phase {
        ms: u64,
        /// The load of the shared thread while the shards are on it.
        together: u64,
        /// The load of each of four threads while the shards are apart.
        apart: u64,
    }

    const fn phase(ms: u64, together: u64, apart: u64) -> Phase {
        Phase {
            ms,
            together,
            apart,
        }
    }

    /// Runs the phases in steps of a millisecond. Returns the time of each move, of which the first
    /// is apart.
    fn moves(shards: u16, phases: &[Phase]) -> Vec<u64> {
        let placement = Placement::new(shards, Clock::start());
        let mut meters = [ThreadMeter::default(); 5];
        let mut place = SharedThread;
        let mut moves = Vec::new();

        let steps = phases
            .iter()
            .flat_map(|phase| (0..phase.ms).map(move |_| phase));
        for (ms, phase) in (0..).zip(steps) {
            let now = Instant::START + Duration::from_millis(ms);
            let (running, percent) = match place {
                SharedThread => (&mut meters[..1], phase.together),
                OwnThread => (&mut meters[1..], phase.apart),
            };

            let before = place;
            for meter in running {
                meter.count_wait(now);
                place = update(&placement, meter, now + Duration::from_micros(percent * 10));
            }
            if place != before {
                moves.push(ms);
            }
        }
        moves
    }

    #[test]
    fn shards_are_apart_only_while_one_thread_would_be_too_busy() {
        let phases = [
            phase(10_000, 85, 32),
            phase(10_000, 95, 36),
            phase(10_000, 70, 26),
        ];
        let moves = moves(4, &phases);
        assert!(
            matches!(
                moves[..],
                [
                    10_000..10_100,
                    10_100..10_200,
                    10_200..10_300,
                    21_000..30_000
                ]
            ),
            "{moves:?}"
        );
    }

    #[test]
    fn burst_moves_the_shards_apart_only_briefly() {
        let (steady, burst) = (|| phase(1_000, 65, 25), || phase(40, 100, 25));
        let moves = moves(4, &[steady(), burst(), steady(), burst(), steady()]);
        assert!(
            matches!(
                moves[..],
                [1_020..1_040, 1_120..1_140, 2_060..2_080, 2_160..2_180]
            ),
            "{moves:?}"
        );
    }

    #[test]
    fn thread_with_spare_time_catches_up_by_itself() {
        // At this load, catching up with a delay of 5 ms takes 20 ms.
        let (steady, catching_up) = (|| phase(1_000, 75, 28), phase(20, 100, 28));
        assert!(moves(4, &[steady(), catching_up, steady()]).is_empty());
    }

    #[test]
    fn shards_do_not_return_from_a_busy_thread() {
        assert_eq!(moves(4, &[phase(10_000, 100, 100)]).len(), 1);
    }

    #[test]
    fn single_shard_stays_with_the_links() {
        assert!(moves(1, &[phase(10_000, 100, 100)]).is_empty());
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
