//! Runs file operations on a bounded number of threads for each directory.
//!
//! A system call on a mount that hangs cannot be cancelled, and keeps its thread after the caller
//! has given up. The thread therefore holds the permit of the directory's [`Bulkhead`]. Threads
//! belong to the process, and so do these bulkheads.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{Bulkhead, BulkheadLimits, Bulkheads, HandleExt as _, Stall, spawn_blocking};

/// The runtime has 512 threads for all blocking work.
const LIMITS: BulkheadLimits = BulkheadLimits {
    running: 16,
    waiting: 2_048,
    hangs_after: Duration::from_secs(5),
};
/// The time for an operation, with its wait. It is below the 15 s of a request to the REST API.
const TIMEOUT: Duration = Duration::from_secs(10);

static DIRECTORIES: LazyLock<Bulkheads> = LazyLock::new(|| Bulkheads::new(LIMITS));

/// The threads that may work in one directory.
#[derive(Clone, Debug)]
pub struct DirectoryThreads(Bulkhead);

impl DirectoryThreads {
    /// Returns the threads for a configured directory and everything below it.
    pub fn of(directory: &Path) -> Self {
        Self(DIRECTORIES.of(&directory.to_string_lossy()))
    }

    /// Returns the threads for the directory that contains `file`.
    pub fn of_file(file: &Path) -> Self {
        let parent = file.parent().filter(|parent| *parent != Path::new(""));
        Self::of(parent.unwrap_or(Path::new(".")))
    }

    /// Returns the directories that hang.
    pub fn hanging() -> Vec<Stall> {
        DIRECTORIES.hanging()
    }

    /// Runs an operation.
    ///
    /// # Errors
    /// If it is refused, or takes more than 10 s. In the second case it may still take effect.
    pub async fn run<T: Send + 'static>(
        self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.run_within(TIMEOUT, operation).await
    }

    /// Like [`Self::run`], with another time limit.
    pub async fn run_within<T: Send + 'static>(
        self,
        limit: Duration,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let work = async {
            let permit = self.0.enter().await.map_err(|refusal| {
                io::Error::other(format!("the directory is unavailable: {refusal}"))
            })?;
            let result = spawn_blocking(move || {
                let result = operation();
                permit.complete();
                result
            });
            Ok(result.await?)
        };

        timeout(limit, work).await.map_err(|_| {
            let reason = format!("the directory has not responded in {} s", limit.as_secs());
            io::Error::new(ErrorKind::TimedOut, reason)
        })?
    }

    /// Closes or removes a file in the background, however long that has to wait for a thread.
    pub fn clean_up(self, operation: impl FnOnce() + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else {
            return operation();
        };

        runtime.spawn_boxed(async move {
            let turn = self.0.wait_for_turn().await;
            drop(spawn_blocking(move || {
                operation();
                drop((turn, self));
            }));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, RwLock};

    use super::*;

    #[tokio::test]
    #[allow(clippy::await_holding_lock, reason = "the lock stands for a mount")]
    async fn abandoned_operations_keep_only_the_threads_of_their_directory() {
        let hung = || DirectoryThreads::of(Path::new("hung"));
        let mount = Arc::new(RwLock::new(()));
        let started = Arc::new(AtomicUsize::new(0));
        let outage = mount.write().unwrap();

        for _ in 0..600 {
            let (mount, started) = (mount.clone(), started.clone());
            let abandoned = hung().run_within(Duration::ZERO, move || {
                started.fetch_add(1, Ordering::SeqCst);
                drop(mount.read());
            });
            abandoned.await.unwrap_err();
        }
        let other = DirectoryThreads::of(Path::new("other"));
        assert_eq!(other.run(|| 7).await.unwrap(), 7);

        drop(outage);
        while started.load(Ordering::SeqCst) < LIMITS.running || hung().run(|| ()).await.is_err() {
            tokio::task::yield_now().await;
        }
        assert_eq!(started.load(Ordering::SeqCst), LIMITS.running);
    }
}
