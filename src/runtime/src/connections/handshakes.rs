//! Runs TLS handshakes on separate low-priority threads, with limited concurrency (FLOWS.md F9).
//!
//! A signature can take milliseconds and any client can trigger one, so handshakes must not delay
//! calls, traffic between nodes or established connections.
//!
//! A handshake alternates between computing and waiting for the client. It holds one of a few
//! permits for each step of computing, and none while it waits.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use callring_proto::base::limits::T1_X64;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The total time that a handshake may wait for the remote end.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a whole handshake, including its waits for a permit. A client that sends its
/// bytes one by one causes many such waits. A real client has given up after 64*T1.
const HANDSHAKE_MAX: Duration = T1_X64;
/// Concurrent handshake steps per core. More would only slow all of them down.
const PERMITS_PER_CORE: usize = 2;
/// The niceness of handshake threads, which gives them a tenth of a contended core. The idle class
/// would be too low, because reconnecting clients may be in calls.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// A node's thread pool for TLS handshakes.
pub(super) struct HandshakePool {
    cores: usize,
    /// Limits how many handshakes compute at a time. One that waits for the network holds none.
    permits: Arc<Semaphore>,
    /// Started on first use. `None` if the threads could not be created.
    threads: OnceLock<Option<Runtime>>,
}

impl HandshakePool {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            cores,
            permits: Arc::new(Semaphore::new(PERMITS_PER_CORE * cores)),
            threads: OnceLock::new(),
        }
    }

    /// Waits behind the handshakes that are already in progress. The semaphore is fair, so taking a
    /// permit and returning it at once is enough.
    pub(super) async fn wait_in_queue(&self) {
        drop(self.permits.acquire().await);
    }

    /// Runs a handshake, or returns `None` if it times out. Dropping the future cancels it.
    pub(super) async fn run<F>(&self, work: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + Unpin + 'static,
    {
        let permits = self.permits.clone();
        let work = async move { poll_with_permits(&permits, work).await };
        let mut task = JoinSet::new();
        match self.threads.get_or_init(|| start(self.cores)) {
            Some(threads) => task.spawn_on(work, threads.handle()),
            None => task.spawn(work),
        };

        match timeout(HANDSHAKE_MAX, task.join_next()).await {
            Ok(Some(Ok(output))) => output,
            // The overall limit has passed, or the task has panicked.
            _ => None,
        }
    }
}

impl Drop for HandshakePool {
    fn drop(&mut self) {
        // This is dropped inside a task, which must not block on threads.
        if let Some(threads) = self.threads.take().flatten() {
            threads.shutdown_background();
        }
    }
}

fn start(threads: usize) -> Option<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name("handshakes");
    // On other systems, `nice` affects the whole process. A sandbox may forbid it, so errors are
    // ignored.
    #[cfg(target_os = "linux")]
    builder.on_thread_start(|| _ = rustix::process::nice(NICENESS));
    builder.enable_all().build().ok()
}

/// Runs a handshake, holding a permit only while polling it, so that idle clients cannot block
/// others.
///
/// Returns `None` if the remote end is too slow. Time spent waiting for a permit does not count,
/// because it can be seconds when all clients reconnect at once.
async fn poll_with_permits<F: Future + Unpin>(
    permits: &Semaphore,
    mut work: F,
) -> Option<F::Output> {
    let mut time_limit = HANDSHAKE_TIMEOUT;
    loop {
        let permit = permits.acquire().await;
        tokio::task::yield_now().await; // lets others see the permit taken and queue up
        let step = poll_fn(|cx| Poll::Ready(Pin::new(&mut work).poll(cx))).await;
        drop(permit);

        match step {
            Poll::Ready(done) => return Some(done),
            Poll::Pending if time_limit.is_zero() => return None,
            Poll::Pending => {}
        }

        // Wait until the handshake's IO wakes this task. The poll above has registered the task's
        // waker, so a future that is pending once and then ready completes at that wake-up.
        let mut woken = Poll::Pending;
        let wakes = poll_fn(|_| std::mem::replace(&mut woken, Poll::Ready(())));
        let since = tokio::time::Instant::now();
        // Poll once more even after a timeout, because this node may have caused the delay.
        let _ = timeout(time_limit, wakes).await;
        time_limit = time_limit.saturating_sub(since.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns true if a handshake completes when the remote end takes 2 s for each step.
    async fn completes(permits: &Semaphore, steps: u32) -> bool {
        let work = async {
            for _ in 0..steps {
                sleep(Duration::from_secs(2)).await;
            }
        };
        poll_with_permits(permits, Box::pin(work)).await.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_permit_does_not_count_towards_the_timeout() {
        let permits = Semaphore::new(1);
        assert!(!completes(&permits, 3).await);
        let others = async {
            for _ in 0..3 {
                let _permit = permits.acquire().await;
                sleep(HANDSHAKE_TIMEOUT).await;
            }
        };
        assert!(tokio::join!(others, completes(&permits, 2)).1);
    }

    /// The handshake blocks until the caller's only thread has made progress.
    #[tokio::test]
    async fn busy_handshake_does_not_block_the_caller() {
        let (begins, begun) = tokio::sync::oneshot::channel();
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = Box::pin(async move {
            begins.send(()).unwrap();
            receiver.recv_timeout(HANDSHAKE_MAX).is_ok()
        });
        let others = async { sender.send(begun.await) };
        let handshakes = HandshakePool::new();
        assert_eq!(tokio::join!(handshakes.run(work), others).0, Some(true));
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn only_handshake_threads_are_niced() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let (handshakes, before) = (HandshakePool::new(), nice());
        let theirs = handshakes.run(Box::pin(async move { nice() })).await;
        assert_eq!(
            (theirs, nice()),
            (Some((before + NICENESS).min(19)), before)
        );
    }

    /// An evicted connection must release its socket.
    #[tokio::test]
    async fn dropped_handshake_is_cancelled() {
        let (begins, begun) = tokio::sync::oneshot::channel();
        let (socket, closed) = tokio::sync::oneshot::channel::<()>();
        let work = Box::pin(async move {
            let _socket = socket;
            begins.send(()).unwrap();
            std::future::pending::<()>().await;
        });
        let handshakes = HandshakePool::new();
        // Hold all permits, so that the handshake cannot end by its own timeout.
        let held = async {
            begun.await.unwrap();
            let all = u32::try_from(PERMITS_PER_CORE * handshakes.cores).unwrap();
            handshakes.permits.acquire_many(all).await
        };
        let _held = tokio::select! {
            held = held => held,
            _ = handshakes.run(work) => unreachable!("it never ends"),
        };
        assert!(timeout(HANDSHAKE_MAX, closed).await.is_ok());
    }
}
