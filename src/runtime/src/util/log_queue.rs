//! A bounded queue between the threads that log and stderr, so that a process that stops reading
//! stderr blocks only the queue's own thread. Lines that do not fit are dropped and counted.
//!
//! Logging threads append to one buffer. The queue's thread swaps that for an empty one and writes
//! it outside the lock, so many lines share one system call.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::batch_pacer::BusyDetector;
use super::locked;

/// The capacity of the queue. The write that is under way can hold the same amount in addition.
const BYTES_MAX: usize = 4 << 20;
/// The pause after a write, so that a busy node needs few system calls and wake-ups.
const PAUSE: Duration = Duration::from_millis(2);
/// There is no pause if writes are further apart than this, because its end is a wake-up too.
const BUSY_INTERVAL: Duration = Duration::from_millis(4);

struct State {
    /// The lines that wait to be written.
    bytes: Vec<u8>,
    /// True from the first queued line until everything has been written.
    is_writing: bool,
}

static STATE: Mutex<State> = Mutex::new(State {
    bytes: Vec::new(),
    is_writing: false,
});
/// Wakes the queue's thread when a line arrives while it is idle.
static FILLED: Condvar = Condvar::new();
/// Wakes the callers of [`flush`] when everything has been written.
static DRAINED: Condvar = Condvar::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Queues each write as one line. It never blocks on IO.
pub struct Queue;

impl Write for Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = locked(&STATE);
        if state.bytes.len() + line.len() > BYTES_MAX {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        } else {
            state.bytes.extend(line);
            if !std::mem::replace(&mut state.is_writing, true) {
                FILLED.notify_one();
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The number of lines dropped since the process started.
pub fn lines_dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Waits for up to `limit` until the queued lines are written. Returns whether they are.
pub fn flush(limit: Duration) -> bool {
    let (state, _) = DRAINED
        .wait_timeout_while(locked(&STATE), limit, |state| state.is_writing)
        .unwrap_or_else(PoisonError::into_inner);
    !state.is_writing
}

/// Copies the queue to stderr, for ever.
pub fn run() {
    let mut bytes = Vec::new();
    let mut drops_reported = 0;
    let mut busy = BusyDetector::default();
    busy.record_batch(Instant::now(), BUSY_INTERVAL);

    loop {
        let mut state = locked(&STATE);
        while state.bytes.is_empty() {
            state.is_writing = false;
            DRAINED.notify_all();
            state = FILLED.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::swap(&mut state.bytes, &mut bytes);
        drop(state);

        if io::stderr().write_all(&bytes).is_err() {
            let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
            drops_reported += lines as u64; // A report could not be written either.
            DROPPED.fetch_add(lines as u64, Ordering::Relaxed);
        }
        bytes.clear();
        bytes.shrink_to(64 << 10);

        let dropped = lines_dropped() - drops_reported;
        if dropped > 0 {
            drops_reported += dropped;
            tracing::warn!(
                target: "callring::log",
                dropped,
                "log lines were dropped, because stderr was not read fast enough"
            );
        }

        if busy.record_batch(Instant::now(), BUSY_INTERVAL) {
            std::thread::sleep(PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_capacity_are_dropped_and_counted() {
        for _ in 0..BYTES_MAX / 1024 + 7 {
            Queue.write_all(&[b'x'; 1024]).unwrap();
        }
        assert_eq!(
            (locked(&STATE).bytes.len(), lines_dropped()),
            (BYTES_MAX, 7)
        );
        assert!(!flush(Duration::ZERO));
    }
}
