//! Passes a shard's changes to the store's writer. While the writer is slow, only the keys of
//! changed records are kept, and after [`BACKLOG_MAX`] not even those.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::Instant;
use callring_proto::cluster::recovery::{AssessedRecord, encode_change};
use callring_proto::io::Output;
use callring_proto::shard::Shard;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::writer::{Batch, Job};
use super::{Health, WRITE_TIMEOUT};
use crate::util::wall;

/// A change waits this long for others, so that one flush serves them all.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The number of calls scanned per turn, and the pause before the next scan.
const SCAN_BATCH: usize = 1_024;
const PAUSE: Duration = Duration::from_millis(2);
/// If the writer takes nothing for this long, changes are dropped until it resynchronises.
const BACKLOG_MAX: Duration = Duration::from_secs(10);

/// Sends a frame to a member, if there is a link to it.
type SendFrame<'a> = &'a (dyn Fn(&MemberId, &Bytes) + Sync);

/// A message to a shard about its store.
#[derive(Debug)]
pub(crate) enum StoreInput {
    Attach(StoreLink),
    /// Records from the store, and for how long they wait for the nodes that they list.
    Load(Vec<AssessedRecord>, Duration, oneshot::Sender<()>),
    /// The number of a resynchronisation, and this shard's keys in the store.
    Resync(u64, Vec<CallId>),
}

/// A shard's connection to the writer.
#[derive(Debug)]
pub(crate) struct StoreLink {
    writer: SyncSender<Job>,
    health: Arc<Health>,
    /// With `ack = "disk"`, the outputs of this turn.
    pub(crate) held: Option<Vec<Output>>,
    /// A batch that the writer had no room for, and since when.
    unsent: Option<(Batch, Instant)>,
    /// A batch has been sent that nothing has waited for.
    is_behind: bool,
    /// The resynchronisation under way.
    resync: Option<u64>,
    /// The number of pending records that was last reported to `health`.
    pending: usize,
    next: Instant,
}

impl StoreInput {
    pub(crate) fn apply(self, shard: &mut Shard, link: &mut Option<StoreLink>, now: Instant) {
        match self {
            Self::Attach(attached) => {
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
                    (link.unsent, link.resync) = (None, Some(number));
                }
            }
        }
    }
}

impl StoreLink {
    pub(super) fn new(writer: SyncSender<Job>, health: Arc<Health>, waits: bool) -> Self {
        Self {
            writer,
            health,
            held: waits.then(Vec::new),
            unsent: None,
            is_behind: false,
            resync: None,
            pending: 0,
            next: Instant::START,
        }
    }

    /// When changes are to be sent next.
    pub(crate) fn due(&self, shard: &Shard) -> Option<Instant> {
        let is_pending = self.unsent.is_some() || self.resync.is_some();
        (is_pending || shard.has_unstored()).then_some(self.next)
    }

    /// Sends the changes that are due, and returns the outputs that have waited for them.
    pub(crate) async fn write(
        &mut self,
        (number, shard): (u16, &mut Shard),
        send: SendFrame<'_>,
        now: Instant,
    ) -> Vec<Output> {
        let pending = shard.recovery_counts().pending;
        if pending != self.pending {
            self.health.replace_pending(self.pending, pending);
            self.pending = pending;
        }
        let held = self.held.as_mut().map(std::mem::take).unwrap_or_default();
        if !held.is_empty() && self.health.is_responsive() {
            self.write_all((number, shard), send, now).await;
        } else if now >= self.next {
            self.send_some(number, shard, now);
        }
        held
    }

    /// Writes the last changes before the shard ends.
    pub(crate) async fn close(
        &mut self,
        shard: (u16, &mut Shard),
        send: SendFrame<'_>,
        now: Instant,
    ) {
        if !self.health.is_tracking() || !self.write_all(shard, send, now).await {
            warn!("the node stops, and its latest changes could not be stored");
        }
    }

    /// Adds the changes of up to `max` calls to `batch`.
    fn fill(
        &mut self,
        batch: &mut Batch,
        (number, shard): (u16, &mut Shard),
        max: usize,
        now: Instant,
    ) {
        let (changes, wall) = (shard.take_unstored(max, now), wall());
        batch
            .changes
            .extend(changes.iter().map(|change| encode_change(change, wall)));
        if let Some(resync) = self.resync.take_if(|_| !shard.has_unstored()) {
            batch.completes = Some((number, resync));
        }
    }

    /// Sends some changes without waiting.
    fn send_some(&mut self, number: u16, shard: &mut Shard, now: Instant) {
        if !self.health.is_tracking() {
            shard.take_unstored(SCAN_BATCH, now);
            (self.unsent, self.resync) = (None, None);
        } else {
            let (batch, since) = self.unsent.take().unwrap_or_else(|| {
                let mut batch = Batch::default();
                self.fill(&mut batch, (number, shard), SCAN_BATCH, now);
                (batch, now)
            });
            if !batch.changes.is_empty() || batch.completes.is_some() {
                self.is_behind = true;
                if let Err(TrySendError::Full(Job::Write(batch))) =
                    self.writer.try_send(Job::Write(batch))
                {
                    self.unsent = Some((batch, since));
                    if now.since(since) > BACKLOG_MAX {
                        self.health.set_tracking(false);
                    }
                }
            }
        }
        let has_more = self.unsent.is_none() && shard.has_unstored();
        self.next = now + if has_more { PAUSE } else { BATCH_DELAY };
    }

    /// Sends all changes, and waits until they are durable. Returns whether they are. Keep-alives
    /// go to `send` meanwhile.
    async fn write_all(
        &mut self,
        (number, shard): (u16, &mut Shard),
        send: SendFrame<'_>,
        now: Instant,
    ) -> bool {
        let mut batch = self
            .unsent
            .take()
            .map(|(batch, _)| batch)
            .unwrap_or_default();
        self.fill(&mut batch, (number, shard), usize::MAX, now);
        if batch.changes.is_empty() && batch.completes.is_none() && !self.is_behind {
            return true;
        }
        let (durable, written) = oneshot::channel();
        batch.durable = Some(durable);
        self.unsent = Some((batch, now));
        let write = async {
            while let Some((batch, _)) = self.unsent.take() {
                if let Err(TrySendError::Full(Job::Write(batch))) =
                    self.writer.try_send(Job::Write(batch))
                {
                    self.unsent = Some((batch, now));
                    sleep(PAUSE).await;
                }
            }
            written.await.is_ok()
        };
        let outcome = tokio::select! {
            outcome = timeout(WRITE_TIMEOUT, write) => outcome,
            never = send_keep_alives(shard, send) => match never {},
        };
        let Ok(is_durable) = outcome else {
            if self.health.set_responsive(false) {
                let problem = format!("a write took more than {} s", WRITE_TIMEOUT.as_secs());
                warn!("{problem}; outputs no longer wait for the store");
                self.health.set_problem(Some(problem));
            }
            self.is_behind = true;
            return false;
        };
        self.is_behind = false;
        is_durable
    }
}

/// Keeps other members from taking over the calls of a shard that waits for its store. Its held
/// outputs would otherwise be sent in addition to those of the new owners.
async fn send_keep_alives(shard: &mut Shard, send: SendFrame<'_>) -> Infallible {
    let (frames, interval) = shard.keep_alives();
    loop {
        sleep(interval).await;
        for frame in &frames {
            if let Output::Frame { to, bytes } = frame {
                send(to, bytes);
            }
        }
    }
}
