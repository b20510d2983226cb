//! The *spool*: the directory in which a member keeps recordings until they are delivered
//! (SIP.md S12.2).
//!
//! The audio of a recording is stored under a *key*, as an array of
//! [`StoredFrame`](callring_stream::StoredFrame)s. Two members have a *copy* of each slot. A copy
//! has holes where its member was not recording.
//!
//! `directory` has the files, and [`Spool`] runs it on one thread, so a disk that hangs holds no
//! other. `members` sends requests to the spool of any member, and `reader` joins the copies.
//! `handover` passes audio to other members at a stop.

mod directory;
pub(crate) mod handover;
pub(crate) mod members;
pub(crate) mod reader;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use callring_proto::base::ids::{CallId, NodeId};
use callring_runtime::http::OpenFile;
use callring_runtime::util::{DirectoryThreads, Stall, locked};
use callring_stream::FRAME_MS;
use callring_webhooks::audio::mixdown::Mixdown;
use callring_webhooks::audio::pcm::WAV_HEADER;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use self::directory::{Directory, Index, prepare_for_file};

/// The number of members that store each slot of a recording.
pub(crate) const COPIES: usize = 2;
/// A host that has been replaced drops its room within this time.
pub(crate) const RELEASE_TIME: Duration = Duration::from_secs(10);
/// A copy may end this many slots after its delivery, and still counts as delivered.
const END_TOLERANCE: u64 = RELEASE_TIME.as_millis() as u64 / FRAME_MS;
/// The limit on the audio that waits for the disk.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// What a request counts towards that limit besides its audio.
const REQUEST_BYTES: usize = 1_024;
/// The time limit for a request whose result is awaited. It equals that of a member's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The disk counts as hung when it has worked on one request for this long.
const HUNG_AFTER: Duration = Duration::from_secs(5);
/// For how long the spool accepts no recording after a write has failed.
const FAILED_FOR: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_mins(10);
const PIECE_SEPARATOR: &str = "--";

/// Returns the key of a call's recording.
pub(crate) fn call_key(call: CallId, number: u32) -> String {
    format!("call-{call}-{number}")
}

/// Returns the start of the keys of a conference's recordings.
pub(crate) fn room_prefix(conference: u64) -> String {
    format!("room-{conference:016x}-")
}

/// Returns the key under which one `writer` stores the conference's recording with this index.
/// Each host of a room is another writer, because in a partition two mix it at the same time.
pub(crate) fn room_key(conference: u64, index: u32, writer: u64) -> String {
    format!("{}{index}-{writer:016x}", room_prefix(conference))
}

/// Returns the index in the key of a conference's recording.
pub(crate) fn room_index(key: &str) -> Option<u32> {
    key.split('-').nth(2)?.parse().ok()
}

/// Returns the start of the keys of a recording's [pieces](handover).
fn piece_prefix(key: &str) -> String {
    format!("{key}{PIECE_SEPARATOR}")
}

/// Returns the key of the piece of a recording that `origin` has recorded from this slot on.
fn piece_key(key: &str, origin: NodeId, slot: u64) -> String {
    format!("{}{:x}-{slot}", piece_prefix(key), origin.0)
}

/// Returns the key of a copy's recording, and for a piece the member that has recorded it.
fn split_key(key: &str) -> (&str, Option<NodeId>) {
    let split = || {
        let (recording, piece) = key.split_once(PIECE_SEPARATOR)?;
        let origin = u64::from_str_radix(piece.split('-').next()?, 16).ok()?;
        Some((recording, Some(NodeId(origin))))
    };
    split().unwrap_or((key, None))
}

/// A request to a spool. Members send it in postcard, so variants can only be added at the end.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Writes stored frames from this slot on. Without frames, it only creates the copy.
    Write {
        key: String,
        slot: u64,
        frames: Bytes,
    },
    /// Lists the copies whose keys have one of these prefixes.
    List(Vec<String>),
    /// Reads the stored frames of these slots.
    Read { key: String, slots: Range<u64> },
    /// Deletes the copy and the pieces of a recording that has been delivered up to the slot `end`.
    Delete { key: String, end: u64 },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Listed(Vec<Extent>),
    Frames(Bytes),
}

/// The slots that a copy spans.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) key: String,
    pub(crate) slots: Range<u64>,
    /// Whether these slots have been delivered, and are deleted.
    pub(crate) is_delivered: bool,
}

/// The error is the text for the operator.
pub(crate) type Outcome = Result<Response, String>;

struct Job {
    request: Request,
    outcome: oneshot::Sender<Outcome>,
    _queued: OwnedSemaphorePermit,
}

/// What is known of the disk without waiting for it.
#[derive(Default)]
struct Health {
    /// When the request began that the thread is working on.
    busy_since: Option<Instant>,
    /// The time and the error of the last write that has failed.
    failure: Option<(Instant, String)>,
}

/// This member's spool.
pub(crate) struct Spool {
    path: PathBuf,
    index: Arc<Mutex<Index>>,
    health: Arc<Mutex<Health>>,
    /// Has a permit for each byte of [`QUEUE_BYTES_MAX`].
    queue: Arc<Semaphore>,
    /// The queue of the thread, which ends when this is dropped.
    jobs: OnceLock<Result<mpsc::Sender<Job>, String>>,
}

fn serve(mut directory: Directory, jobs: &mpsc::Receiver<Job>, health: &Mutex<Health>) {
    let mut sweep_at = Instant::now();
    loop {
        if sweep_at <= Instant::now() {
            directory.sweep();
            sweep_at = Instant::now() + SWEEP_INTERVAL;
        }
        let job = match jobs.recv_timeout(SWEEP_INTERVAL) {
            Ok(job) => job,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return,
        };

        locked(health).busy_since = Some(Instant::now());
        let outcome = directory.execute(&job.request);
        let mut health = locked(health);
        health.busy_since = None;
        if let (Request::Write { .. }, Err(error)) = (&job.request, &outcome) {
            health.failure = Some((Instant::now(), error.clone()));
        }
        drop(health);

        // The sender need not wait for the outcome.
        let _ = job.outcome.send(outcome);
    }
}

impl Spool {
    /// The directory is created when the first recording needs it.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            index: Arc::default(),
            health: Arc::default(),
            queue: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            jobs: OnceLock::new(),
        }
    }

    /// Starts reading the copies that a restart has left, before any request needs them.
    pub(crate) fn start(&self) {
        // An error is returned for each request.
        let _ = self.jobs();
    }

    /// Returns the queue of the thread, and starts that unless it runs.
    fn jobs(&self) -> &Result<mpsc::Sender<Job>, String> {
        self.jobs.get_or_init(|| {
            let (sender, jobs) = mpsc::channel();
            let (path, index, health) =
                (self.path.clone(), self.index.clone(), self.health.clone());
            let run = move || serve(Directory::open(path, index), &jobs, &health);
            match std::thread::Builder::new().name("spool".into()).spawn(run) {
                Ok(_) => Ok(sender),
                Err(error) => Err(format!("cannot start the thread of the spool: {error}")),
            }
        })
    }

    fn hung(&self) -> String {
        format!("the disk of {} is too slow", self.path.display())
    }

    /// Returns for how long the disk has not responded, if it hangs.
    pub(crate) fn stall(&self) -> Option<Stall> {
        let busy_for = locked(&self.health).busy_since?.elapsed();
        (busy_for >= HUNG_AFTER).then(|| Stall {
            name: self.path.display().to_string(),
            seconds: busy_for.as_secs(),
        })
    }

    /// Checks that a recording could be written now. It does not wait for the disk.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.stall().is_some() {
            return Err(self.hung());
        }
        match &locked(&self.health).failure {
            Some((at, error)) if at.elapsed() < FAILED_FOR => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Returns the slot at which this member's copy ends, or 0 if it has none.
    pub(crate) fn end_of(&self, key: &str) -> u64 {
        locked(&self.index).end_of(key)
    }

    /// Queues a request. Requests are executed in this order.
    pub(crate) fn submit(&self, request: Request) -> Result<oneshot::Receiver<Outcome>, String> {
        let bytes = match &request {
            Request::Write { frames, .. } => REQUEST_BYTES + frames.len(),
            _ => REQUEST_BYTES,
        };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let queued = self.queue.clone().try_acquire_many_owned(bytes);

        let (outcome, receiver) = oneshot::channel();
        let job = Job {
            request,
            outcome,
            _queued: queued.map_err(|_| self.hung())?,
        };
        let sent = self.jobs().as_ref()?.send(job);
        sent.map_err(|_| "the thread of the spool has ended")?;
        Ok(receiver)
    }

    /// Saves a recording for the operator. The spool never deletes that file.
    pub(crate) async fn save_wav(&self, name: &str, audio: &Mixdown) -> io::Result<PathBuf> {
        let threads = DirectoryThreads::of(&self.path);
        let (directory, bytes) = (self.path.clone(), WAV_HEADER + audio.bytes);
        let prepared = threads
            .clone()
            .run(move || prepare_for_file(&directory, bytes));
        prepared.await??;

        let path = self.path.join(format!("{name}.wav"));
        let file = OpenFile::create(path.clone(), 0o600).await?;
        if let Err(error) = file.write(audio.wav()).await {
            threads.clean_up(move || drop(fs::remove_file(path)));
            return Err(error);
        }
        Ok(path)
    }

    pub(crate) async fn execute(&self, request: Request) -> Outcome {
        match timeout(REQUEST_TIMEOUT, self.submit(request)?).await {
            Ok(Ok(outcome)) => outcome,
            _ => Err(self.hung()),
        }
    }
}
