//! The thread that writes the shards' records, the state of calls and registrations, to the store
//! (PROTOCOL.md rule 31).
//!
//! At the start, and after a failure, it *resynchronises* the store: it passes the stored keys to
//! the shards, which send every record and a deletion for each obsolete key. Nothing is cleared,
//! and the head is not marked as current until every shard has finished.
//!
//! Otherwise, it combines the batches that are waiting into one write, so that the shards share a
//! flush. The store's head has the members and the time up to which the records are current, and is
//! rewritten every few seconds.
//!
//! The writer shares two flags with the shards, in [`Health`](super::Health):
//!
//! - `accepts_changes` is set when a resynchronisation begins. A failure clears it, and so does a
//!   shard that has found the writer's queue full for too long.
//! - `may_hold_outputs` means that *outputs* (outgoing messages) may wait for a write. A failure
//!   clears it, and so does a shard whose write has timed out. After a failure, it is set again by
//!   a fast write, once the shards have completed the resynchronisation. It is also clear while
//!   the store is slow (see [`super::latency`]).

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use callring_proto::base::ids::CallId;
use callring_proto::cluster::recovery::{Change, Contents, Head};
use tokio::sync::oneshot;

use super::latency::{MEAN_WRITE_MAX, WriteLatency};
use super::shard_link::StoreInput;
use super::{Archive, StoreHost, StoreOptions, WRITE_TIMEOUT};
use crate::util::{locked, wall};

/// The longest pause between two writes, and the shortest after a failure.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause between two writes of the head.
const HEAD_INTERVAL: Duration = Duration::from_secs(4);
/// After a larger step of the wall clock, all records are written with the new time.
const CLOCK_STEP: Duration = Duration::from_secs(5);

/// Work for the writer.
#[derive(Debug)]
pub(crate) enum Job {
    /// The store has been read, and its records are with the shards.
    Start(Start),
    Write(Batch),
}

/// What recovery passes to the writer. The work that it describes precedes the first
/// resynchronisation, and each part is cleared when it is done, so that a retry skips it.
#[derive(Debug)]
pub(crate) struct Start {
    /// Why the present contents are to be archived, if they are.
    pub(super) archive: Option<Archive>,
    /// Written before the first head.
    pub(super) changes: Vec<Change>,
    /// The time up to which the stored records are current. It begins as the time in the head that
    /// was read, and advances with each write while no resynchronisation is under way.
    pub(super) current_at: Duration,
    /// The keys that recovery has read. The first attempt takes them; later ones list the store.
    pub(super) keys: Option<Vec<CallId>>,
    /// Dropped after the first attempt, whatever its result. Recovery waits for that.
    pub(super) first_attempt: Option<oneshot::Sender<()>>,
}

/// Changes from one shard.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(super) changes: Vec<Change>,
    /// Set if this is the shard's last batch of a resynchronisation.
    pub(super) completes: Option<ResyncCompletion>,
    /// Receives a value once the changes are durable. Otherwise it is dropped.
    pub(super) durable: Option<oneshot::Sender<()>>,
}

/// A shard has sent all changes of a resynchronisation.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResyncCompletion {
    pub(super) shard: u16,
    /// The number of the resynchronisation.
    pub(super) resync: u64,
}

/// Both clocks, read at the same moment.
#[derive(Clone, Copy)]
struct ClockReading {
    monotonic: Instant,
    wall: Duration,
}

impl ClockReading {
    fn now() -> Self {
        Self {
            monotonic: Instant::now(),
            wall: wall(),
        }
    }
}

/// The progress of the latest resynchronisation.
#[derive(Default)]
struct Resync {
    /// Numbers the resynchronisations, so that a completion that is still queued from an earlier
    /// one is ignored.
    number: u64,
    /// The shards that have not yet sent all of their records.
    pending_shards: BTreeSet<u16>,
}

impl Resync {
    fn is_complete(&self) -> bool {
        self.pending_shards.is_empty()
    }
}

/// Whether the writer is recovering from an error of the store.
#[derive(Clone, Copy)]
enum Condition {
    /// No error has occurred, or the store has recovered from the last one.
    Working,
    /// The store has returned an error. This lasts beyond the retry, until the resynchronisation is
    /// complete and, with synchronous persistence, outputs may wait for the store again.
    Failed {
        /// The earliest time of the next attempt.
        retry_at: Instant,
    },
}

/// What the writer does in one pass of its loop.
enum Step {
    /// Write the shards' batches.
    Write,
    /// Begin a resynchronisation.
    Resynchronise,
    /// Leave the store alone, because it has not been read yet or the retry is not due.
    Wait,
}

struct StoreWriter {
    options: StoreOptions,
    host: Arc<dyn StoreHost>,
    /// The head, apart from `current_at`.
    head: Arc<Mutex<Head>>,
    /// The head that was last written, and when. `None` makes the next write include the head.
    written_head: Option<(Instant, Head)>,
    /// `None` until recovery has read the store and sent [`Job::Start`].
    start: Option<Start>,
    resync: Resync,
    condition: Condition,
    latency: WriteLatency,
    /// The clocks at the last check for a step of the wall clock.
    clocks: ClockReading,
}

/// Starts the thread. It ends when all senders are dropped.
pub(super) fn spawn(
    options: StoreOptions,
    head: Arc<Mutex<Head>>,
    host: Arc<dyn StoreHost>,
) -> io::Result<SyncSender<Job>> {
    let (sender, jobs) = sync_channel(2 * usize::from(host.shards()) + 2);
    let writer = StoreWriter {
        options,
        host,
        head,
        written_head: None,
        start: None,
        resync: Resync::default(),
        condition: Condition::Working,
        latency: WriteLatency::default(),
        clocks: ClockReading::now(),
    };

    std::thread::Builder::new()
        .name("store".into())
        .spawn(move || writer.run(&jobs))?;
    Ok(sender)
}

impl StoreWriter {
    fn run(mut self, jobs: &Receiver<Job>) {
        while let Some(batches) = self.receive(jobs) {
            let began = Instant::now();
            self.options.health.set_writing(true);
            let outcome = match self.next_step() {
                Step::Write => self.write(batches),
                Step::Resynchronise => {
                    // The shards are about to send their records again, which supersedes these
                    // changes. Dropping them first releases a shard that waits on `Batch::durable`.
                    drop(batches);
                    self.resynchronise()
                }
                Step::Wait => {
                    // A later resynchronisation makes up for these changes.
                    drop(batches);
                    Ok(())
                }
            };
            self.options.health.set_writing(false);

            if let Err(error) = outcome {
                self.on_failure(&error, began);
            }
            if let Some(start) = &mut self.start {
                start.first_attempt = None;
            }
        }
    }

    /// Waits up to [`TICK`] for jobs, and returns the batches among them, which may be none.
    /// Returns `None` when all senders have been dropped.
    fn receive(&mut self, jobs: &Receiver<Job>) -> Option<Vec<Batch>> {
        let first = match jobs.recv_timeout(TICK) {
            Ok(job) => Some(job),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return None,
        };

        let mut batches = Vec::new();
        let more = jobs.try_iter().take(2 * usize::from(self.host.shards()));
        for job in first.into_iter().chain(more) {
            match job {
                Job::Start(start) => self.start = Some(start),
                Job::Write(batch) => batches.push(batch),
            }
        }
        Some(batches)
    }

    fn next_step(&mut self) -> Step {
        if self.options.health.accepts_changes() && !self.detect_clock_step() {
            return Step::Write;
        }

        match self.condition {
            Condition::Failed { retry_at } if Instant::now() < retry_at => Step::Wait,
            _ if self.start.is_none() => Step::Wait,
            _ => Step::Resynchronise,
        }
    }

    /// Reads the clocks, and returns whether the wall clock has jumped since the last call.
    fn detect_clock_step(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.clocks, ClockReading::now());
        let expected = previous.wall + self.clocks.monotonic.duration_since(previous.monotonic);
        expected.abs_diff(self.clocks.wall) > CLOCK_STEP
    }

    fn on_failure(&mut self, error: &io::Error, began: Instant) {
        let health = &self.options.health;
        health.set_accepts_changes(false);
        health.set_may_hold_outputs(false);
        self.host.count_failure();

        // An attempt reads the whole store, which must not keep a core busy.
        let pause = (began.elapsed() * 2).clamp(TICK, 3 * TICK);
        self.condition = Condition::Failed {
            retry_at: Instant::now() + pause,
        };

        let problem = format!("records can't be stored: {error}");
        if health.set_problem(Some(problem)).is_none() {
            tracing::warn!(
                %error,
                "records can't be stored; calls go on, but would not survive a power cut"
            );
        }
    }

    /// Writes the batches and, if it is due, the head. Then notifies the shards that wait.
    fn write(&mut self, batches: Vec<Batch>) -> io::Result<()> {
        let mut changes = Vec::new();
        let mut waiting = Vec::new();
        for batch in batches {
            changes.extend(batch.changes);
            waiting.extend(batch.durable);
            if let Some(completion) = batch.completes
                && completion.resync == self.resync.number
            {
                self.resync.pending_shards.remove(&completion.shard);
                self.written_head = None;
            }
        }

        let is_complete = self.resync.is_complete();
        if is_complete && let Some(start) = &mut self.start {
            start.current_at = wall();
        }
        changes.extend(self.due_head());

        let began = Instant::now();
        locked(&self.options.store).write(&changes)?;
        for shard in waiting {
            let _ = shard.send(()); // The shard may have stopped waiting.
        }

        // The large writes of a resynchronisation are slow on any store.
        let duration = began.elapsed();
        let is_sample = is_complete && !changes.is_empty();
        if is_sample && self.options.waits {
            self.record_latency(duration);
        }

        // Outputs wait for the store again only after a real write has been well within the
        // timeout.
        let health = &self.options.health;
        if is_sample && duration < WRITE_TIMEOUT / 2 && !self.latency.is_slow() {
            health.set_may_hold_outputs(true);
        }
        // `waits` enables synchronous persistence. Without it, no output waits for a write.
        if is_complete && (health.may_hold_outputs() || !self.options.waits) {
            self.condition = Condition::Working;
            if health.set_problem(None).is_some() {
                tracing::info!("records are stored again");
            }
        }
        Ok(())
    }

    /// Stops outputs from waiting for the store when it becomes slow, and reports that.
    fn record_latency(&mut self, write: Duration) {
        let was_slow = self.latency.is_slow();
        self.latency.record(write);
        if !self.latency.is_slow() {
            return;
        }

        let problem = format!(
            "writes take more than {} ms on average, so messages no longer wait for them",
            MEAN_WRITE_MAX.as_millis()
        );
        if !was_slow {
            tracing::warn!(last_ms = write.as_millis(), "the store is slow: {problem}");
        }
        self.options.health.set_may_hold_outputs(false);
        self.options.health.set_problem(Some(problem));
    }

    /// The head, if the members have changed or the last one is old. A slow store gets it with each
    /// write, so that an idle node measures its recovery too.
    fn due_head(&mut self) -> Option<Change> {
        let latest = locked(&self.head);
        if let Some((written_at, written)) = &self.written_head
            && written_at.elapsed() < HEAD_INTERVAL
            && !self.latency.is_slow()
            && written.members == latest.members
        {
            return None;
        }

        let head = Head {
            current_at: self.start.as_ref()?.current_at,
            ..latest.clone()
        };
        let change = head.encode();
        self.written_head = Some((Instant::now(), head));
        Some(change)
    }

    /// Begins a resynchronisation. The shards' records arrive later, as ordinary batches.
    fn resynchronise(&mut self) -> io::Result<()> {
        let has_failed = matches!(self.condition, Condition::Failed { .. });
        let Some(start) = &mut self.start else {
            return Ok(());
        };

        let options = self.options.clone();
        let known_keys = start.keys.take();
        let mut store = locked(&options.store);

        if let Some(kind) = start.archive {
            match store.archive(kind) {
                Ok(None) => {}
                Ok(Some(archive)) => tracing::info!(archive, "the store's contents were archived"),
                // Unreadable contents must not be overwritten without a copy.
                Err(error) if kind == Archive::Unreadable => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "the store's previous contents can't be archived");
                }
            }
            start.archive = None;
        }

        if has_failed {
            store.repair()?;
        }
        let keys = match known_keys {
            Some(keys) => keys,
            None => Contents::keys(&store.list()?),
        };
        store.write(&start.changes)?;
        start.changes = Vec::new();
        self.written_head = None;
        store.write(self.due_head().as_slice())?;
        drop(store);

        self.resync.number += 1;
        options.health.set_accepts_changes(true);
        // After a failure, outputs are not held while all records are written again.
        options
            .health
            .set_may_hold_outputs(!has_failed && !self.latency.is_slow());

        self.request_records(&keys);
        Ok(())
    }

    /// Sends each shard its part of the stored keys, to which it responds with its records.
    fn request_records(&mut self, keys: &[CallId]) {
        let shards = self.host.shards();
        self.resync.pending_shards = (0..shards).collect();
        for shard in 0..shards {
            let keys = keys.iter().filter(|key| key.shard(shards) == shard);
            let input = StoreInput::Resync(self.resync.number, keys.copied().collect());
            // This blocks if the shard's queue is full. It cannot deadlock, because a shard that
            // waits for this thread times out.
            self.host.blocking_send(shard, input);
        }
    }
}
