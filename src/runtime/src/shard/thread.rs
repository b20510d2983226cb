//! The threads that run a node's shards and links. Each has a single-threaded tokio runtime.
//!
//! The links and the control task always run on the *shared thread*. A shard runs there too, so
//! that a frame wakes no other thread, or on a thread of its own while the node is busy.
//! [`Placement`] decides that, and a shard moves between two turns of its loop, with its sockets.
//!
//! The threads start idle. The fabric needs the shared thread to query other nodes for this node's
//! incarnation number, without which the shards cannot be built.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::thread::JoinHandle;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::call_log::CallLog;
use super::placement::{Place, Placement};
use super::{ShardLoop, ShardMachine, ShardParts, coalescing};
use crate::quic::Fabric;
use crate::util::{Clock, HandleExt as _};

type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A thread that runs its runtime until its job has ended. Dropping this before it has a job ends
/// the thread.
struct IdleThread {
    runtime: Handle,
    job: oneshot::Sender<Job>,
    thread: JoinHandle<()>,
}

impl IdleThread {
    fn start(name: String, shards: u16, placement: &Arc<Placement>) -> io::Result<Self> {
        let (parking, waking) = (placement.clone(), placement.clone());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .on_thread_park(move || {
                parking.update();
                coalescing::before_park(shards);
            })
            .on_thread_unpark(move || waking.on_wake_up())
            .build()?;
        let handle = runtime.handle().clone();

        let (job, waiting) = oneshot::channel::<Job>();
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            runtime.block_on(async {
                // An error means that the node failed to start.
                if let Ok(job) = waiting.await {
                    job.await;
                }
            });
        })?;

        Ok(Self {
            runtime: handle,
            job,
            thread,
        })
    }

    fn run(self, job: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        // The thread is waiting for exactly this.
        let _ = self.job.send(Box::pin(job));
        self.thread
    }
}

/// The thread of the links, which also runs the shards while the node is not busy.
pub(crate) struct SharedThread {
    thread: IdleThread,
    /// Closes when all shards have ended.
    shards: mpsc::Receiver<()>,
}

impl SharedThread {
    /// The thread's runtime. Other tasks that run on it must never block.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.thread.runtime
    }

    /// Keeps the thread running until all shards have ended and the fabric has closed.
    pub(crate) fn run(self, fabric: Option<Arc<Fabric>>) -> JoinHandle<()> {
        let Self { thread, mut shards } = self;
        thread.run(async move {
            shards.recv().await;
            if let Some(fabric) = fabric {
                fabric.wait_until_closed().await;
            }
        })
    }
}

/// A shard's own thread, which is waiting for that shard.
pub(crate) struct ShardThread {
    thread: IdleThread,
    runtimes: ShardRuntimes,
    call_log: Option<CallLog>,
}

/// Starts the shared thread and one thread per shard.
pub(crate) fn start(shards: u16, clock: Clock) -> io::Result<(SharedThread, Vec<ShardThread>)> {
    let placement = Arc::new(Placement::new(shards, clock));
    let shared = IdleThread::start("callring-shared".into(), shards, &placement)?;
    let (keeps_shared_running, running_shards) = mpsc::channel(1);
    let call_log = CallLog::open(shards);

    let start_own = |shard| {
        let thread = IdleThread::start(format!("callring-{shard}"), 1, &placement)?;
        let runtimes = ShardRuntimes {
            shared: shared.runtime.clone(),
            own: thread.runtime.clone(),
            placement: placement.clone(),
            _keeps_shared_running: keeps_shared_running.clone(),
        };
        Ok(ShardThread {
            thread,
            runtimes,
            call_log: call_log.clone(),
        })
    };
    let own = (0..shards).map(start_own).collect::<io::Result<_>>()?;

    let shared = SharedThread {
        thread: shared,
        shards: running_shards,
    };
    Ok((shared, own))
}

impl ShardThread {
    /// Builds the shard on this thread, and runs it. When it ends, `on_end` gets `None` for a
    /// requested stop, or else the reason.
    pub(crate) fn run<M: ShardMachine + 'static>(
        self,
        parts: ShardParts,
        build: impl FnOnce() -> M + Send + 'static,
        on_end: impl FnOnce(Option<String>) + Send + 'static,
    ) -> JoinHandle<()> {
        let Self {
            thread,
            runtimes,
            call_log,
        } = self;
        thread.run(async move {
            let shard = parts.shard;
            let outcome = catch_panic(async {
                let shard_loop = ShardLoop::new(parts, build(), call_log)?;
                runtimes.run(Box::new(shard_loop)).await
            });
            let outcome = outcome.await.unwrap_or_else(|| Err(panicked()));

            let reason = outcome.err().map(|error| error.to_string());
            if let Some(reason) = &reason {
                tracing::error!(
                    shard,
                    reason,
                    "a shard failed; this node stops, and other members take over its calls"
                );
            }
            on_end(reason);
        })
    }
}

fn panicked() -> io::Error {
    io::Error::other("the shard panicked")
}

/// The two runtimes between which a shard moves.
struct ShardRuntimes {
    shared: Handle,
    own: Handle,
    placement: Arc<Placement>,
    _keeps_shared_running: mpsc::Sender<()>,
}

impl ShardRuntimes {
    /// Runs the shard until it stops, each time where the placement wants it.
    async fn run<M: ShardMachine + 'static>(&self, mut shard: Box<ShardLoop<M>>) -> io::Result<()> {
        let mut place = Place::SharedThread;
        let mut is_returning = false;
        while !shard.stopping {
            let (runtime, next_place) = match place {
                Place::SharedThread => (&self.shared, Place::OwnThread),
                Place::OwnThread => (&self.own, Place::SharedThread),
            };

            // Waking the future of `block_on` costs two system calls, and waking a task costs none.
            let (leave, left) = oneshot::channel();
            let placement = self.placement.clone();
            runtime.spawn_boxed(async move {
                if is_returning {
                    coalescing::assume_busy();
                }
                let outcome = shard.run(|| placement.update() != place).await;
                let _ = leave.send(outcome.map(|()| shard));
            });
            shard = left.await.map_err(|_| panicked())??;
            place = next_place;
            is_returning = place == Place::SharedThread;
        }
        Ok(())
    }
}

/// Runs `work`, and returns `None` if it panics.
pub(crate) async fn catch_panic<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = Some(Box::pin(work));
    std::future::poll_fn(|cx| {
        let Some(running) = &mut work else {
            return Poll::Ready(None);
        };
        let polled = std::panic::AssertUnwindSafe(|| running.as_mut().poll(cx));
        match std::panic::catch_unwind(polled) {
            Ok(polled) => polled.map(Some),
            Err(_) => {
                // A future that has panicked must not be polled again.
                work = None;
                Poll::Ready(None)
            }
        }
    })
    .await
}
