//! Coalesces the wake-ups of a busy thread, as a network card coalesces interrupts.
//!
//! Waking a thread and sending a packet to a replica cost more than processing a SIP message. A
//! busy thread therefore runs once per interval. All messages of that interval share the wake-up,
//! and the call states that they change are replicated in one round trip (group commit).
//!
//! The thread sleeps for the rest of the interval just before its runtime would wait for IO. A
//! thread that is not busy never sleeps this way, so light traffic gets no extra delay.
//!
//! After such a pause, the shards hold their datagrams until the thread has run out of work. They
//! then leave in one burst, which wakes each receiver once.

use std::cell::{Cell, RefCell};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The longest time between the wake-ups of a busy thread, and thus the most that an input is
/// delayed. A round trip to a replica takes about as long. Above 6 ms, that would raise the
/// timeout of the failure detector.
const INTERVAL_MAX: Duration = Duration::from_millis(6);
const INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Within those bounds, an interval is to collect this many SIP messages for each shard of the
/// thread, because each shard's turn begins with cold caches.
const BATCH_MESSAGES: u32 = 16;
/// All of them may arrive at one socket, which its shard must be able to read within a turn.
const BATCH_MESSAGES_MAX: u32 = 32;
/// The time over which SIP messages are counted.
const WINDOW: Duration = Duration::from_millis(100);
/// A thread is busy once its shards have received this many SIP messages within a window, and until
/// a window has fewer.
const BUSY_MESSAGES: usize = 100;

thread_local! {
    /// The runtime's hook has no access to the shards, so they share this.
    static COALESCER: Cell<Coalescer> = Cell::new(Coalescer::new(Instant::now()));
    /// The shards that hold datagrams.
    static HOLDERS: RefCell<Vec<Waker>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone, Copy, Debug)]
struct Coalescer {
    window_start: Instant,
    /// The SIP messages received since `window_start`.
    messages: usize,
    /// `None` unless the previous window had enough messages.
    interval: Option<Duration>,
    /// When the latest pause ended, or will end.
    woken_at: Instant,
    /// Whether the links have yet to read what has arrived during the latest pause.
    are_links_behind: bool,
    /// Whether datagrams wait for the next burst.
    holds_datagrams: bool,
}

impl Coalescer {
    fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            messages: 0,
            interval: None,
            woken_at: now,
            are_links_behind: false,
            holds_datagrams: false,
        }
    }

    /// Returns how long a thread that has run out of work sleeps before it polls its sockets.
    fn next_pause(&mut self, shards: u16, now: Instant) -> Duration {
        let elapsed = now - self.window_start;
        let has_become_busy = self.interval.is_none() && self.messages >= BUSY_MESSAGES;
        if elapsed >= WINDOW || has_become_busy {
            // A much longer window means that the thread has been idle in between.
            let is_busy = self.messages >= BUSY_MESSAGES && elapsed < WINDOW * 2;
            self.interval = is_busy.then(|| {
                let messages = u32::try_from(self.messages).unwrap_or(u32::MAX);
                let batch = (BATCH_MESSAGES * u32::from(shards)).min(BATCH_MESSAGES_MAX);
                (elapsed * batch / messages).clamp(INTERVAL_MIN, INTERVAL_MAX)
            });
            self.window_start = now;
            self.messages = 0;
        }
        let Some(interval) = self.interval else {
            return Duration::ZERO;
        };

        self.woken_at = (self.woken_at + interval).max(now);
        self.are_links_behind = self.woken_at > now;
        self.holds_datagrams = self.are_links_behind;
        self.woken_at - now
    }
}

/// Counts SIP messages that a shard has received on this thread.
pub(super) fn count_messages(count: usize) {
    let mut coalescer = COALESCER.get();
    coalescer.messages = coalescer.messages.saturating_add(count);
    COALESCER.set(coalescer);
}

/// Treats this thread as busy for one window, because the shards of a busy node have returned to
/// it. Waking for each of their messages would overload it, and move them apart again.
pub(super) fn assume_busy() {
    COALESCER.set(Coalescer {
        window_start: Instant::now(),
        messages: 0,
        interval: Some(INTERVAL_MAX),
        ..COALESCER.get()
    });
}

/// After a pause, lets the links read what has arrived during it. One turn of each shard and one
/// packet to each member then serve the whole interval. Returns whether it has yielded.
pub(super) async fn yield_to_links() -> bool {
    if !COALESCER.get().are_links_behind {
        return false;
    }

    tokio::task::yield_now().await;
    COALESCER.set(Coalescer {
        are_links_behind: false,
        ..COALESCER.get()
    });
    true
}

/// Returns whether datagrams wait for the next burst.
pub(super) fn holds_datagrams() -> bool {
    COALESCER.get().holds_datagrams
}

/// Ready once the datagrams that are held are to be sent.
pub(super) fn poll_burst(cx: &Context<'_>) -> Poll<()> {
    if !holds_datagrams() {
        return Poll::Ready(());
    }
    HOLDERS.with_borrow_mut(|holders| holders.push(cx.waker().clone()));
    Poll::Pending
}

/// Wakes the shards that hold datagrams. Returns whether there are any.
fn start_burst() -> bool {
    COALESCER.set(Coalescer {
        holds_datagrams: false,
        ..COALESCER.get()
    });
    HOLDERS.with_borrow_mut(|holders| holders.drain(..).map(Waker::wake).count() > 0)
}

/// Starts the burst on a thread that has not run out of work within an interval.
pub(super) fn after_turn() {
    let coalescer = COALESCER.get();
    if coalescer.holds_datagrams && coalescer.woken_at.elapsed() > INTERVAL_MIN {
        start_burst();
    }
}

/// Sleeps for the rest of the interval if the thread is busy. Its runtime calls this when
/// no task can run. A tokio timer would not do, because each packet ends the runtime's own wait.
/// `shards` is the number of shards that the thread runs, if it runs any.
pub(crate) fn before_park(shards: u16) {
    // The runtime does not wait if a task has been woken, and calls this again after the burst.
    if start_burst() {
        return;
    }

    let mut coalescer = COALESCER.get();
    let pause = coalescer.next_pause(shards, Instant::now());
    COALESCER.set(coalescer);
    if !pause.is_zero() {
        std::thread::sleep(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_thread_with_spare_time_sleeps() {
        let start = Instant::now();
        let mut coalescer = Coalescer::new(start);
        let mut pause = |messages, at| {
            coalescer.messages += messages;
            coalescer.next_pause(1, start + at)
        };
        let (zero, work) = (Duration::ZERO, INTERVAL_MAX / 4);
        assert_eq!(pause(BUSY_MESSAGES - 1, WINDOW), zero);
        assert_eq!(pause(0, WINDOW + work), zero);
        assert_eq!(pause(BUSY_MESSAGES, WINDOW * 2), zero);
        assert_eq!(pause(0, WINDOW * 2 + work), work * 3);
        assert_eq!(pause(0, WINDOW * 2 + INTERVAL_MAX * 3), zero);
        // A burst long ago does not count.
        assert_eq!(pause(BUSY_MESSAGES, WINDOW * 9), zero);
        assert_eq!(pause(0, WINDOW * 9 + work), zero);
        // At a high rate, the socket buffer must not overflow during a pause.
        assert_eq!(pause(BUSY_MESSAGES * 20, WINDOW * 10), zero);
        assert_eq!(pause(0, WINDOW * 10 + work), INTERVAL_MIN - work);
        assert!(coalescer.are_links_behind && coalescer.holds_datagrams);
    }

    #[test]
    fn thread_sleeps_as_soon_as_it_has_become_busy() {
        let start = Instant::now();
        let mut coalescer = Coalescer::new(start);
        coalescer.messages = BUSY_MESSAGES;
        let now = start + WINDOW / 2;
        coalescer.next_pause(1, now);
        assert_eq!(coalescer.next_pause(1, now), INTERVAL_MAX);
    }

    #[test]
    fn thread_to_which_the_shards_return_sleeps_for_one_window() {
        assume_busy();
        let mut coalescer = COALESCER.get();
        let start = coalescer.window_start;
        coalescer.woken_at = start;
        assert_eq!(coalescer.next_pause(8, start), INTERVAL_MAX);
        assert_eq!(coalescer.next_pause(8, start + WINDOW), Duration::ZERO);
    }

    #[test]
    fn interval_grows_with_the_shards_until_a_turn_is_full() {
        let interval = |shards| {
            let start = Instant::now();
            let mut coalescer = Coalescer::new(start);
            coalescer.messages = 800;
            coalescer.next_pause(shards, start + WINDOW);
            coalescer.interval.unwrap().as_millis()
        };
        assert_eq!([1, 2, 8].map(interval), [2, 4, 4]);
    }

    #[test]
    fn datagrams_are_held_until_the_thread_is_idle_or_an_interval_has_passed() {
        let cx = Context::from_waker(Waker::noop());
        let now = Instant::now();
        let hold_since = |woken_at| {
            COALESCER.set(Coalescer {
                holds_datagrams: true,
                ..Coalescer::new(woken_at)
            });
            assert!(poll_burst(&cx).is_pending());
            after_turn();
        };

        hold_since(now + Duration::from_hours(1));
        assert!(poll_burst(&cx).is_pending());
        before_park(1);
        assert!(poll_burst(&cx).is_ready() && HOLDERS.with_borrow(Vec::is_empty));

        hold_since(now.checked_sub(INTERVAL_MAX).unwrap());
        assert!(poll_burst(&cx).is_ready() && HOLDERS.with_borrow(Vec::is_empty));
    }
}
