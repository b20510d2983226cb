//! The threads that run audio streams, so that audio and signalling do not wait for each other.
//!
//! Each thread has a single-threaded tokio runtime. A new stream goes to the thread with the
//! fewest, and threads are started only as the load requires.

use std::io;
use std::num::NonZero;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::ticks::Schedule;

/// Another thread is started, up to one per core, when each has this many streams.
const STREAMS_PER_THREAD: usize = 250;

/// A thread's runtime. Each stream holds a clone, so the number of clones is the thread's load.
#[derive(Clone)]
pub(crate) struct Thread {
    pub(crate) runtime: Arc<Handle>,
    pub(crate) schedule: Schedule,
}

struct RunningThread {
    thread: Thread,
    /// The thread ends when this is dropped.
    _keep_alive: oneshot::Sender<()>,
}

/// The stream threads that this node has started.
#[derive(Default)]
pub(crate) struct Threads(Vec<RunningThread>);

impl Threads {
    /// Returns the thread for a new stream.
    pub(crate) fn select(&mut self) -> io::Result<Thread> {
        let load = |thread: &&Thread| Arc::strong_count(&thread.runtime);
        let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
        if let Some(least) = self
            .0
            .iter()
            .map(|running| &running.thread)
            .min_by_key(load)
            && (load(&least) < STREAMS_PER_THREAD || self.0.len() >= cores())
        {
            return Ok(least.clone());
        }

        self.start()
    }

    fn start(&mut self) -> io::Result<Thread> {
        // An idle thread sleeps until the schedule's next time for polling the sockets, so that
        // single packets do not wake it.
        let schedule = Schedule::start();
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || std::thread::sleep(schedule.until_next_batch()))
            .build()?;
        let handle = Thread {
            runtime: Arc::new(runtime.handle().clone()),
            schedule,
        };

        let (sender, dropped) = oneshot::channel();
        let builder = std::thread::Builder::new().name(format!("streams-{}", self.0.len()));
        builder.spawn(move || runtime.block_on(dropped))?;
        self.0.push(RunningThread {
            thread: handle.clone(),
            _keep_alive: sender,
        });
        Ok(handle)
    }
}
