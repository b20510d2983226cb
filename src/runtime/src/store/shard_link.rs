//! Passes the changed records (the state of calls and registrations) of a shard, one of the node's
//! worker threads, to the store's writer. While the writer is slow, only the keys of changed
//! records are kept, and after [`BACKLOG_MAX`] not even those.
//!
//! Most changes are collected for [`BATCH_DELAY`] and sent without waiting. With `ack = "disk"`,
//! the shard also holds its outputs until their changes are durable, and requests one such write at
//! a time. If that takes longer than [`WRITE_TIMEOUT`], outputs stop waiting for the store.
//!
//! In a *resynchronisation*, the writer has the shard send all of its records again.
//!
//! In each pass, the shard's loop calls [`StoreLink::update`] to learn of a completed write, and
//! [`StoreLink::send_changes`] after its outputs. A change moves from the shard, which calls it
//! *unstored*, to an [`UnsentBatch`], and from there to the writer's queue when that has room.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::task::{Context, Poll};
use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::recovery::{AssessedRecord, encode_change};
use callring_proto::cluster::wire::Record;
use callring_proto::shard::Shard;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::writer::{Batch, Job, ResyncCompletion};
use super::{Health, WRITE_TIMEOUT};
use crate::util::wall;

/// A change waits this long for others, so that one flush serves them all.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The number of calls scanned at a time, and the pause before the next scan.
const SCAN_BATCH: usize = 1_024;
const PAUSE: Duration = Duration::from_millis(2);
/// If the writer takes nothing for this long, changes are dropped until it resynchronises.
const BACKLOG_MAX: Duration = Duration::from_secs(10);

/// A message to a shard about its store.
#[derive(Debug)]
pub(crate) enum StoreInput {
    /// Gives the shard its link to the writer.
    Attach(StoreLink),
    /// Records from the store, and for how long the shard waits for the nodes that those records
    /// list. The sender is dropped once the shard has them.
    Load(Vec<AssessedRecord>, Duration, oneshot::Sender<()>),
    /// The number of a resynchronisation, and this shard's keys in the store.
    Resync(u64, Vec<CallId>),
}

/// A shard's connection to the writer.
#[derive(Debug)]
pub(crate) struct StoreLink {
    writer: SyncSender<Job>,
    health: Arc<Health>,
    /// Whether `ack` is `"disk"`.
    is_synchronous: bool,
    /// The write for which the shard is holding back outputs and acknowledgements of replication.
    awaited_write: Option<AwaitedWrite>,
    unsent_batch: Option<UnsentBatch>,
    /// Whether a batch has been queued since the last durable write, so that the store may lack it.
    has_unconfirmed_changes: bool,
    /// The number of the resynchronisation under way.
    resync: Option<u64>,
    /// The number of loaded records that the shard has neither restored nor dropped yet, as last
    /// reported to `health`.
    pending_records: usize,
    /// When changes that nothing waits for are sent next.
    next_send_at: Instant,
}

/// Changes that have not been passed to the writer yet, usually because its queue is full.
#[derive(Debug)]
struct UnsentBatch {
    batch: Batch,
    /// When the batch was begun.
    since: Instant,
}

/// What [`StoreLink::send_changes`] has done to the outputs that wait for the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeldOutputs {
    /// The store already had what they waited for, so the shard must be polled for outputs again.
    Released,
    Unchanged,
}

#[derive(Debug)]
struct AwaitedWrite {
    /// `None` once the write has ended. If it has failed, the writer has reported that.
    written: Option<oneshot::Receiver<()>>,
    deadline: Instant,
}

impl StoreInput {
    pub(crate) fn apply(self, shard: &mut Shard, link: &mut Option<StoreLink>, now: Instant) {
        match self {
            Self::Attach(attached) => {
                // From now on, the shard tracks which of its records have changed.
                shard.store_all();
                *link = Some(attached);
            }
            Self::Load(records, max_wait, _loaded) => {
                for record in records {
                    shard.load_record(record, max_wait, now);
                }
            }
            Self::Resync(number, keys) => {
                shard.resync_store(&keys);
                if let Some(link) = link {
                    link.unsent_batch = None;
                    link.resync = Some(number);
                }
            }
        }
    }
}

impl StoreLink {
    pub(super) fn new(writer: SyncSender<Job>, health: Arc<Health>, is_synchronous: bool) -> Self {
        Self {
            writer,
            health,
            is_synchronous,
            awaited_write: None,
            unsent_batch: None,
            has_unconfirmed_changes: false,
            resync: None,
            pending_records: 0,
            next_send_at: Instant::START,
        }
    }

    /// When changes are to be sent next, or the awaited write times out.
    pub(crate) fn next_deadline(&self, shard: &Shard) -> Option<Instant> {
        let is_sending = self.unsent_batch.is_some() || self.resync.is_some();
        let next = (is_sending || shard.has_unstored()).then_some(self.next_send_at);
        let timeout = self.awaited_write.as_ref().map(|write| write.deadline);
        next.into_iter().chain(timeout).min()
    }

    /// Returns `Ready` once the awaited write has ended.
    pub(crate) fn poll_written(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(write) = &mut self.awaited_write else {
            return Poll::Pending;
        };

        if let Some(written) = &mut write.written
            && Pin::new(written).poll(cx).is_pending()
        {
            return Poll::Pending;
        }
        write.written = None;
        Poll::Ready(())
    }

    /// Passes the outcome of the awaited write to the shard, and sets whether it waits for further
    /// writes.
    pub(crate) fn update(&mut self, shard: &mut Shard, now: Instant) {
        if let Some(write) = &self.awaited_write {
            if write.written.is_none() {
                self.awaited_write = None;
                shard.end_durable_write(now);
            } else if write.deadline <= now {
                self.on_write_timeout();
            }
        }

        let holds_outputs = self.is_synchronous && self.health.may_hold_outputs();
        if !holds_outputs && self.awaited_write.is_some() {
            // The write is abandoned, so it is unknown whether the store has its changes.
            self.awaited_write = None;
            self.has_unconfirmed_changes = true;
        }
        shard.wait_for_store(holds_outputs, now);
    }

    /// Stops all shards from holding outputs for the store, and reports that unless they had
    /// already stopped.
    fn on_write_timeout(&self) {
        let was_holding_outputs = self.health.set_may_hold_outputs(false);
        if was_holding_outputs {
            let problem = format!("a write took more than {} s", WRITE_TIMEOUT.as_secs());
            tracing::warn!("{problem}; outputs no longer wait for the store");
            self.health.set_problem(Some(problem));
        }
    }

    /// Sends the changes that are due, without waiting. Those that outputs wait for go first.
    pub(crate) fn send_changes(
        &mut self,
        shard_index: u16,
        shard: &mut Shard,
        now: Instant,
    ) -> HeldOutputs {
        let pending_records = shard.recovery_counts().pending;
        if pending_records != self.pending_records {
            self.health
                .replace_pending(self.pending_records, pending_records);
            self.pending_records = pending_records;
        }

        if let Some(changes) = shard.begin_durable_write(now) {
            if changes.is_empty() && !self.has_unconfirmed_changes {
                shard.end_durable_write(now);
                return HeldOutputs::Released;
            }
            self.awaited_write = Some(AwaitedWrite {
                written: Some(self.add_awaited_to_batch(&changes, now)),
                deadline: now + WRITE_TIMEOUT,
            });
            self.send_batch_to_writer(now);
        }

        if now >= self.next_send_at {
            self.send_unawaited_changes(shard_index, shard, now);
        }
        HeldOutputs::Unchanged
    }

    /// Writes the last changes before the shard ends.
    pub(crate) async fn close(&mut self, shard_index: u16, shard: &mut Shard, now: Instant) {
        self.add_unstored_to_batch(shard_index, shard, usize::MAX, now);
        let needs_final_write = self.has_unconfirmed_changes || self.awaited_write.is_some();
        let written = self.add_awaited_to_batch(&[], now);
        let accepts_changes = self.health.accepts_changes();

        let write = async {
            self.send_batch_to_writer(now);
            while self.unsent_batch.is_some() {
                sleep(PAUSE).await;
                self.send_batch_to_writer(now);
            }
            written.await
        };

        let is_stored = if !accepts_changes {
            false
        } else if needs_final_write {
            matches!(timeout(WRITE_TIMEOUT, write).await, Ok(Ok(())))
        } else {
            true
        };
        if !is_stored {
            tracing::warn!("the node stops, and its latest changes could not be stored");
        }
    }

    /// Adds changes to the unsent batch.
    fn add_to_batch(&mut self, changes: &[(CallId, Option<Record>)], now: Instant) -> &mut Batch {
        let UnsentBatch { batch, .. } = self.unsent_batch.get_or_insert_with(|| UnsentBatch {
            batch: Batch::default(),
            since: now,
        });
        let wall = wall();
        let encoded = changes.iter().map(|change| encode_change(change, wall));
        batch.changes.extend(encoded);
        batch
    }

    /// Adds changes to the unsent batch. The result completes when they and all earlier ones are
    /// durable.
    fn add_awaited_to_batch(
        &mut self,
        changes: &[(CallId, Option<Record>)],
        now: Instant,
    ) -> oneshot::Receiver<()> {
        let (durable, written) = oneshot::channel();
        self.add_to_batch(changes, now).durable = Some(durable);
        self.has_unconfirmed_changes = false;
        written
    }

    /// Adds the changes of up to `max` calls to the unsent batch.
    fn add_unstored_to_batch(
        &mut self,
        shard_index: u16,
        shard: &mut Shard,
        max: usize,
        now: Instant,
    ) {
        let changes = shard.take_unstored(max, now);
        let completed = if self.resync.is_some() && !shard.has_unstored() {
            self.resync.take()
        } else {
            None
        };

        if !changes.is_empty() || completed.is_some() {
            let batch = self.add_to_batch(&changes, now);
            if let Some(resync) = completed {
                batch.completes = Some(ResyncCompletion {
                    shard: shard_index,
                    resync,
                });
            }
            self.has_unconfirmed_changes = true;
        }
    }

    /// Passes the unsent batch to the writer. If its queue is full, keeps the batch and schedules
    /// another attempt.
    fn send_batch_to_writer(&mut self, now: Instant) {
        let Some(UnsentBatch { batch, since }) = self.unsent_batch.take() else {
            return;
        };
        let Err(TrySendError::Full(Job::Write(batch))) = self.writer.try_send(Job::Write(batch))
        else {
            return;
        };

        let is_awaited = batch.durable.is_some();
        let pause = if is_awaited { PAUSE } else { BATCH_DELAY };
        self.unsent_batch = Some(UnsentBatch { batch, since });
        self.next_send_at = now + pause;
        if now.since(since) > BACKLOG_MAX {
            self.health.set_accepts_changes(false);
        }
    }

    /// Sends some of the changes that nothing waits for.
    fn send_unawaited_changes(&mut self, shard_index: u16, shard: &mut Shard, now: Instant) {
        // The writer will resynchronise, which sends every record again, so the changes are
        // dropped.
        if !self.health.accepts_changes() {
            shard.take_unstored(SCAN_BATCH, now);
            self.unsent_batch = None;
            self.resync = None;
        } else if self.unsent_batch.is_none() {
            self.add_unstored_to_batch(shard_index, shard, SCAN_BATCH, now);
        }

        self.send_batch_to_writer(now);
        if self.unsent_batch.is_none() {
            let pause = if shard.has_unstored() {
                PAUSE
            } else {
                BATCH_DELAY
            };
            self.next_send_at = now + pause;
        }
    }
}
