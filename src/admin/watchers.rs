//! The open event streams of `GET /v1/watch`.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::util::locked;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// A stream is ended before the HTTP server's limit on the lifetime of a connection is reached. The
/// web UI then opens a new stream.
const STREAM_LIFETIME: Duration = Duration::from_secs(50);
const WATCHERS_MAX: usize = 32;

/// One open stream.
pub(super) struct Watcher {
    pub(super) snapshots: mpsc::Sender<Bytes>,
    deadline: Instant,
}

/// The open streams.
#[derive(Default)]
pub(super) struct Watchers(Mutex<Vec<Watcher>>);

impl Watchers {
    /// Drops the streams that are closed or past their deadline, and returns the others.
    pub(super) fn active(&self) -> MutexGuard<'_, Vec<Watcher>> {
        let mut watchers = locked(&self.0);
        watchers
            .retain(|watcher| !watcher.snapshots.is_closed() && Instant::now() < watcher.deadline);
        watchers
    }

    /// Opens a stream, or returns `None` if there are too many.
    pub(super) fn subscribe(&self) -> Option<mpsc::Receiver<Bytes>> {
        let mut watchers = self.active();
        if watchers.len() >= WATCHERS_MAX {
            return None;
        }

        let (sender, receiver) = mpsc::channel(1);
        watchers.push(Watcher {
            snapshots: sender,
            deadline: Instant::now() + STREAM_LIFETIME,
        });
        Some(receiver)
    }

    pub(super) fn close_all(&self) {
        self.active().clear();
    }
}
