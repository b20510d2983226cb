//! The call history: the timelines and ends of this node's calls, and its rejected requests.
//!
//! It is kept in SQLite, in the state directory or else in memory. One thread owns the databases.
//! It writes the queued entries once a second, and executes the queries. If it falls behind or a
//! write fails, entries are dropped and counted, so that nothing else waits for the disk.

mod database;
mod part;
mod store;
#[cfg(test)]
mod tests;
mod writer;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_runtime::util::locked;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

pub(crate) use self::database::Bucket;
use self::writer::Writer;
use super::entry::Entry;
use super::search::CallSearch;

/// The entries that may wait for the thread.
const QUEUE_MAX: usize = 100_000;
/// The queries that may wait for the thread, and how long each may take.
const QUERIES_MAX: usize = 32;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the history is kept, and how much of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryConfig {
    /// The directory of the files. Without one, the history is kept in memory.
    pub directory: Option<PathBuf>,
    /// The age at which a call is deleted.
    pub kept_for: Duration,
    /// The size limit of the files together.
    pub file_bytes: u64,
    /// The size limit of the calls in memory.
    pub memory_bytes: u64,
}

/// What the thread shares with the rest of the node.
#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Vec<Entry>>,
    dropped: AtomicU64,
    bytes: AtomicU64,
    problem: Mutex<Option<String>>,
}

enum Request {
    /// The queue is no longer empty.
    Wake,
    Run(Box<dyn FnOnce(&mut Writer) + Send>),
}

/// The condition of a node's history.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryStats {
    /// The entries that were lost since the start.
    pub(crate) dropped: u64,
    pub(crate) bytes: u64,
    /// Why entries are being lost, or will not outlast a restart.
    pub(crate) problem: Option<String>,
}

/// The handle to a node's history. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct History {
    shared: Arc<Shared>,
    requests: Sender<Request>,
    query_slots: Arc<Semaphore>,
}

impl History {
    /// Starts the thread, which opens the databases.
    pub(super) fn start(config: HistoryConfig) -> Result<Self, String> {
        let shared = Arc::<Shared>::default();
        let (requests, received) = mpsc::channel();
        let for_thread = shared.clone();
        std::thread::Builder::new()
            .name("history".into())
            .spawn(move || Writer::run(config, for_thread, &received))
            .map_err(|error| format!("cannot start the thread of the call history: {error}"))?;

        Ok(Self {
            shared,
            requests,
            query_slots: Arc::new(Semaphore::new(QUERIES_MAX)),
        })
    }

    fn send(&self, request: Request) {
        // If the thread has panicked, the queue fills up and the queries fail.
        let _ = self.requests.send(request);
    }

    pub(super) fn configure(&self, config: HistoryConfig) {
        self.send(Request::Run(Box::new(|writer| writer.configure(config))));
    }

    /// Queues an entry without waiting.
    pub(super) fn add(&self, entry: Entry) {
        let mut queue = locked(&self.shared.queue);
        if queue.len() >= QUEUE_MAX {
            self.shared.dropped.fetch_add(1, Relaxed);
            return;
        }

        queue.push(entry);
        if queue.len() == 1 {
            self.send(Request::Wake);
        }
    }

    /// Returns a function that counts an entry which is lost before it reaches the history.
    pub(super) fn drop_counter(&self) -> impl Fn() + use<> {
        let shared = self.shared.clone();
        move || {
            shared.dropped.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn stats(&self) -> HistoryStats {
        let is_full = locked(&self.shared.queue).len() >= QUEUE_MAX;
        let too_slow = || is_full.then(|| "its disk is too slow, so calls are left out".to_owned());
        HistoryStats {
            dropped: self.shared.dropped.load(Relaxed),
            bytes: self.shared.bytes.load(Relaxed),
            problem: locked(&self.shared.problem).clone().or_else(too_slow),
        }
    }

    /// Runs a query on the thread, after all entries that are queued now.
    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Writer) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let slot = self.query_slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| "too many queries wait for the call history")?;

        let (reply, result) = oneshot::channel();
        self.send(Request::Run(Box::new(move |writer| {
            let _slot = slot;
            if !reply.is_closed() {
                let _ = reply.send(query(writer));
            }
        })));

        match timeout(QUERY_TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            _ => Err("the call history does not respond".to_owned()),
        }
    }

    /// Returns the ends of the matching calls and requests, latest first: up to the search's limit
    /// of each.
    pub(crate) async fn search(&self, search: CallSearch) -> Result<Vec<Entry>, String> {
        self.query(move |writer| writer.search(&search)).await
    }

    /// Returns the entries of the calls at these ring positions, latest first.
    pub(super) async fn entries(&self, positions: Vec<u64>) -> Result<Vec<Entry>, String> {
        self.query(move |writer| writer.entries(&positions)).await
    }

    /// Counts the calls that have ended since a time, in buckets of this length.
    pub(crate) async fn activity(
        &self,
        since_us: u64,
        bucket_us: u64,
    ) -> Result<Vec<Bucket>, String> {
        self.query(move |writer| writer.activity(since_us, bucket_us))
            .await
    }

    /// Writes all entries, including those of the calls that continue.
    pub(super) async fn flush(&self) -> Result<(), String> {
        self.query(|writer| {
            writer.write(Duration::ZERO);
            Ok(())
        })
        .await
    }
}
