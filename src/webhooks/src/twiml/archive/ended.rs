//! Stores the resources of ended calls and conferences. A resource stays in its call's record until
//! it is stored, so during an outage many calls retry. This module keeps their attempts from piling
//! up at the storage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use callring_runtime::util::spawn;
use serde_json::Value;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::super::storage::{Result, StorageError};
use super::Archive;

/// For how long a call waits for one attempt.
const ATTEMPT_TIME: Duration = Duration::from_secs(10);
/// The most resources that are being written at once.
const WRITES_MAX: usize = 128;

pub(super) struct Writers {
    permits: Arc<Semaphore>,
    /// Whether the last attempt has failed. The storage then gets one resource at a time.
    is_failing: AtomicBool,
}

impl Default for Writers {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(WRITES_MAX)),
            is_failing: AtomicBool::new(false),
        }
    }
}

impl Archive {
    /// Stores the resource of a call or a conference. After an error, the call tries again.
    pub(crate) async fn put_ended(self: &Arc<Self>, resource: Value) -> Result<()> {
        let writers = &self.writers;
        if writers.is_failing.load(Relaxed) && writers.permits.available_permits() < WRITES_MAX {
            return Err(StorageError("the storage is failing".to_owned()));
        }

        let began = Instant::now();
        let result = timeout(ATTEMPT_TIME, self.write_with_permit(resource))
            .await
            .unwrap_or_else(|_| Err(StorageError("no response within 10 s".to_owned())));

        writers.is_failing.store(result.is_err(), Relaxed);
        match &result {
            Ok(()) => self.errors.succeeded(&self.service, began),
            Err(error) => self.report(error),
        }
        result
    }

    /// Writes in a task of its own. A write to a mount that hangs cannot be cancelled, so it must
    /// keep its permit after the call has stopped waiting.
    async fn write_with_permit(self: &Arc<Self>, resource: Value) -> Result<()> {
        let permit = self.writers.permits.clone().acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");

        let archive = self.clone();
        let (sender, written) = oneshot::channel();
        spawn(async move {
            let result = archive.write_and_index(&resource).await;
            drop(permit);
            let _ = sender.send(result); // The call may have stopped waiting.
        });
        written
            .await
            .unwrap_or_else(|_| Err(StorageError("the node is stopping".to_owned())))
    }
}
