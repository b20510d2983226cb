//! A shard's thread and its single-threaded tokio runtime, which outlives the shard.
//!
//! On a node with one shard, the fabric runs on the same thread. Sending to other members then
//! wakes no other thread, which halves the cost of replication.
//!
//! A thread starts idle and receives its shard later. The fabric needs the thread's runtime to
//! query other nodes for this node's incarnation number, without which the shard cannot be built.

use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::thread::JoinHandle;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::call_log::CallLog;
use super::{ShardLoop, ShardMachine, ShardParts, coalescing};
use crate::quic::Fabric;

/// Constructs the shard on its own thread.
type Build<M> = Box<dyn FnOnce() -> M + Send>;
/// Called when the shard ends, with `None` for a requested stop or else the reason.
type OnEnd = Box<dyn FnOnce(Option<String>) + Send>;

/// Everything that a thread needs to run its shard.
struct ShardJob<M> {
    parts: ShardParts,
    call_log: Option<CallLog>,
    build: Build<M>,
    on_end: OnEnd,
    /// The fabric, if it runs on this thread.
    colocated: Option<Arc<Fabric>>,
}

/// A thread that is waiting for its shard. Dropping this ends the thread.
pub(crate) struct ShardThread<M> {
    runtime: Handle,
    /// Hands the shard to the waiting thread.
    work: oneshot::Sender<ShardJob<M>>,
    thread: JoinHandle<()>,
}

impl<M: ShardMachine + 'static> ShardThread<M> {
    /// Starts the thread of shard number `shard`.
    pub(crate) fn start(shard: u16) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .on_thread_park(coalescing::before_park)
            .build()?;
        let handle = runtime.handle().clone();

        let (work, waiting) = oneshot::channel::<ShardJob<M>>();
        let name = format!("callring-{shard}");
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            runtime.block_on(async {
                // An error means that the node failed to start.
                if let Ok(work) = waiting.await {
                    // Waking the future of `block_on` costs two system calls, and waking a task
                    // costs none. The task catches the shard's panics itself.
                    let _ = crate::util::spawn(work.run(shard)).await;
                }
            });
        })?;

        Ok(Self {
            runtime: handle,
            work,
            thread,
        })
    }

    /// The thread's runtime. Other tasks that run on it must never block.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Starts the shard. After it stops, the thread keeps running until a `colocated` fabric has
    /// closed.
    pub(crate) fn run(
        self,
        parts: ShardParts,
        build: impl FnOnce() -> M + Send + 'static,
        on_end: impl FnOnce(Option<String>) + Send + 'static,
        colocated: Option<Arc<Fabric>>,
    ) -> JoinHandle<()> {
        let work = ShardJob {
            parts,
            call_log: CallLog::open(),
            build: Box::new(build),
            on_end: Box::new(on_end),
            colocated,
        };
        // The thread is waiting for exactly this.
        let _ = self.work.send(work);
        self.thread
    }
}

impl<M: ShardMachine> ShardJob<M> {
    async fn run(self, shard: u16) {
        let Self {
            parts,
            call_log,
            build,
            on_end,
            colocated,
        } = self;
        let outcome = catch_panic(async {
            match ShardLoop::new(parts, build(), call_log) {
                Ok(mut shard) => {
                    shard.run().await;
                    None
                }
                Err(error) => Some(error.to_string()),
            }
        })
        .await
        .unwrap_or_else(|| Some("the shard panicked".into()));

        if let Some(reason) = &outcome {
            tracing::error!(
                shard,
                reason,
                "a shard failed; this node stops, and other members take over its calls"
            );
        }

        on_end(outcome);
        if let Some(fabric) = colocated {
            fabric.wait_until_closed().await;
        }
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
