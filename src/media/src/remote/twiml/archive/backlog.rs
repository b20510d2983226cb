//! Stores the *resources* of ended calls and conferences, which are their JSON objects in Twilio's
//! REST API. While the storage fails, the resources wait in this node's memory, so that their calls
//! can still send their callbacks and end.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::super::storage::StorageError;
use super::{Archive, CONCURRENT_REQUESTS};
use crate::log;
use crate::util::{locked, spawn};

/// For how long a call waits for a storage that is not known to fail.
const WAIT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most resources that wait. Each takes about 1 kB.
const WAITING_MAX: usize = 50_000;

#[derive(Default)]
pub(super) struct Backlog {
    /// The JSON of each resource. A task runs as long as there is any.
    waiting: Mutex<VecDeque<String>>,
    /// Whether the last write has failed. New resources then join the queue without an attempt.
    is_failing: AtomicBool,
}

impl Archive {
    /// Stores the resource of a call or a conference, now or when the storage has recovered.
    pub(crate) async fn put_ended(self: &Arc<Self>, resource: &Value) {
        if !self.backlog.is_failing.load(Relaxed) {
            let error = match timeout(WAIT, self.write_and_index(resource)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(_) => StorageError("no response within 2 s".to_owned()),
            };
            self.report(&error);
        }

        let mut waiting = locked(&self.backlog.waiting);
        if waiting.len() == WAITING_MAX {
            let sid = resource["sid"].as_str();
            return log::warn!(
                sid,
                "too many ended calls wait for `storage`; dropping this one"
            );
        }

        self.backlog.is_failing.store(true, Relaxed);
        waiting.push_back(resource.to_string());
        if waiting.len() == 1 {
            spawn(drain(Arc::downgrade(self)));
        }
    }

    /// Tries to store the oldest resources that wait. Returns whether any are left.
    async fn retry_oldest(&self) -> bool {
        let backlog = &self.backlog;
        let began = Instant::now();
        // A failing storage is probed with one resource at a time.
        let count = if backlog.is_failing.load(Relaxed) {
            1
        } else {
            CONCURRENT_REQUESTS
        };
        let parse = |json: &String| serde_json::from_str::<Value>(json).unwrap_or_default();
        let batch = Vec::from_iter(locked(&backlog.waiting).iter().take(count).map(parse));

        let results = join_all(batch.iter().map(|resource| self.write_and_index(resource))).await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            self.report(&error);
            backlog.is_failing.store(true, Relaxed);
            sleep(RETRY_INTERVAL).await;
            return true;
        }

        self.errors.succeeded(&self.service, began);
        let mut waiting = locked(&backlog.waiting);
        backlog.is_failing.store(false, Relaxed);
        waiting.drain(..batch.len());
        !waiting.is_empty()
    }
}

async fn drain(archive: Weak<Archive>) {
    while let Some(archive) = archive.upgrade()
        && archive.retry_oldest().await
    {}
}
