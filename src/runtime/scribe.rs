//! The thread that writes to the store, and how a record lies there. Shards wait for it only if
//! they were told to. Must not know what a record says.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use callring_proto::base::ids::CallId;
use callring_proto::base::time::millis;
use callring_proto::wire::Record;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::shard_loop::{LocalInput, Records, ShardPort};
use super::stats::NodeCounters;
use crate::locked::locked;
use crate::store::{EXPIRY, Key, Store};

/// Version of what lies under a key: this, when it was written, and postcard.
const FORMAT: u8 = 1;
/// The key of no record, under which a member says who it was.
pub(super) const HEAD: Key = [0; 16];
/// How long the store is left alone at most, and at least after it has failed.
const BEAT: Duration = Duration::from_secs(1);

pub(super) type Change = (Key, Option<Vec<u8>>);

/// What is written in one go, and who waits for that.
#[derive(Debug)]
pub(crate) struct Page(
    pub(super) Vec<Change>,
    pub(super) Option<oneshot::Sender<()>>,
);

/// The time since 1970. Only it can tell how long all members were down, which timers want to know.
fn wall() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

pub(super) fn encode(what: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(&(FORMAT, wall(), what)).unwrap_or_default() // a Vec takes all
}

/// What was written, and how long ago. None: by another release.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Duration)> {
    let (written, what): (Duration, T) =
        postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()?;
    Some((what, wall().saturating_sub(written)))
}

pub(super) fn change((key, record): (CallId, Option<Record>)) -> Change {
    (key.to_bytes(), record.as_ref().map(encode))
}

/// A record as old as it is now.
pub(super) fn record(bytes: &[u8]) -> Option<Record> {
    let (mut record, since): (Record, _) = decode(bytes)?;
    record.age_ms = record.age_ms.saturating_add(millis(since));
    (since < EXPIRY && !record.is_nothing()).then_some(record)
}

struct Scribe {
    store: Arc<Mutex<dyn Store>>,
    ports: Arc<[ShardPort]>,
    counters: Arc<NodeCounters>,
    /// The last thing written under [`HEAD`].
    head: Option<Change>,
    /// When it failed last, if it has not been cleared since.
    failed: Option<std::time::Instant>,
}

/// The way to it. It ends when nobody has one any more.
pub(super) fn start(
    store: Arc<Mutex<dyn Store>>,
    ports: Arc<[ShardPort]>,
    counters: Arc<NodeCounters>,
) -> std::io::Result<SyncSender<Page>> {
    let (way, pages) = sync_channel(2 * ports.len() + 2);
    let scribe = Scribe {
        store,
        ports,
        counters,
        head: None,
        failed: None,
    };
    let thread = std::thread::Builder::new().name("store".into());
    thread.spawn(move || scribe.run(&pages)).map(|_| way)
}

impl Scribe {
    fn run(mut self, pages: &Receiver<Page>) {
        loop {
            let first = match pages.recv_timeout(BEAT) {
                Err(RecvTimeoutError::Disconnected) => return,
                first => first.ok(),
            };
            let (mut changes, mut waiting) = (Vec::new(), Vec::new());
            let more = pages.try_iter().take(2 * self.ports.len());
            for Page(page, waits) in first.into_iter().chain(more) {
                changes.extend(page);
                waiting.push(waits); // dropped, it lets them go on
            }
            if let Some(head) = changes.iter().rfind(|(key, _)| *key == HEAD) {
                self.head = Some(head.clone());
            }
            if self.failed.is_some() {
                drop(waiting);
                self.mend();
            } else if let Err(error) = locked(&self.store).write(&changes) {
                warn!(%error, "records can't be stored; calls go on, unsafe from a power cut");
                self.counters.store_failures.one();
                self.failed = Some(std::time::Instant::now());
            }
        }
    }

    /// What a store has that has missed something is worse than nothing: calls that have ended.
    fn mend(&mut self) {
        if self.failed.is_some_and(|at| at.elapsed() < BEAT) {
            return;
        }
        let mut store = locked(&self.store);
        let mended = store
            .clear()
            .and_then(|()| store.write(self.head.as_slice()));
        self.counters.store_failures.add(u64::from(mended.is_err()));
        // Not waited for: a shard may be waiting for this thread.
        let again = || LocalInput::Records(Records::Again);
        let mut ports = self.ports.iter();
        let is_told = mended.is_ok() && ports.all(|port| port.local.try_send(again()).is_ok());
        self.failed = (!is_told).then(std::time::Instant::now);
        if is_told {
            info!("records are stored again");
        }
    }
}
