//! The replication stream from this shard to one shard of another member: ordered, windowed, with
//! cumulative acks.
//!
//! A *position* is the sequence number of a record within a session.
//!
//! The queue holds only the keys of calls. A record is serialised when the window has space, at the
//! version that it has then. A slow member therefore costs memory per call, not per change, and a
//! new session resends current state instead of old frames (PROTOCOL.md rule 18). Records that
//! become due while others are in flight share a batch. An idle stream sends at once; on a busy
//! one, a record that no output waits for goes with the next urgent one.

use std::collections::{BTreeSet, VecDeque};

use callring_base::ids::{CallId, Version};
use callring_base::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, REPLICATION_WINDOW_RECORDS};
use callring_base::time::{Duration, Instant};

use crate::wire::{Batch, Frame, Record};

/// A deadline that has always passed.
const AT_ONCE: Instant = Instant::from_nanos(0);
/// A stream is busy if batches leave at this interval or faster. A record may then wait for the
/// next one.
const BUSY_INTERVAL: Duration = Duration::from_millis(15);
/// The longest that a record waits for the next batch.
const LINGER_MAX: Duration = Duration::from_millis(25);
/// The cap on a sample of the interval between batches.
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Measures the interval between batches.
#[derive(Debug)]
struct BatchPace {
    /// The smoothed interval.
    interval: Duration,
    /// When the latest batch was sent.
    last: Instant,
}

impl Default for BatchPace {
    fn default() -> Self {
        Self {
            interval: INTERVAL_MAX,
            last: AT_ONCE,
        }
    }
}

impl BatchPace {
    /// Notes a batch, and updates the exponential moving average.
    fn note(&mut self, now: Instant) {
        let interval = now.since(self.last).min(INTERVAL_MAX);
        self.interval = (self.interval * 7 + interval) / 8;
        self.last = now;
    }
}

/// A record that has been sent but not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InFlight {
    /// The call.
    pub(crate) key: CallId,
    /// The owner's epoch when it was sent. The ack counts only if the owner still has that epoch
    /// (rule 5).
    pub(crate) epoch: u32,
    /// The version that was sent.
    pub(crate) version: Version,
}

/// The sending end of a replication stream.
#[derive(Debug, Default)]
pub(crate) struct ReplicationStream {
    /// The link's session, or `None` while there is no link.
    session: Option<u64>,
    /// The stream position of the next record.
    next: u64,
    /// Positions `next - in_flight.len() .. next`.
    in_flight: VecDeque<InFlight>,
    /// The keys whose latest version must be sent, in FIFO order.
    queue: VecDeque<CallId>,
    /// The keys in `queue`, so that each is queued only once.
    queued: BTreeSet<CallId>,
    /// When the queued keys must be sent, or `None` if there are none.
    due: Option<Instant>,
    pace: BatchPace,
    /// Acks, pings, pongs and releases, which are sent before records.
    control: VecDeque<Frame>,
}

impl ReplicationStream {
    #[must_use]
    pub(crate) fn session(&self) -> Option<u64> {
        self.session
    }

    /// Starts a session. Records that were in flight are queued again.
    pub(crate) fn up(&mut self, session: u64) {
        self.down();
        self.session = Some(session);
        self.next = 0;
    }

    /// Ends the session, and queues the records that were in flight again.
    pub(crate) fn down(&mut self) {
        self.session = None;
        self.control.clear();
        for sent in std::mem::take(&mut self.in_flight) {
            self.enqueue(sent.key);
        }
    }

    /// Queues `key` to be sent at once.
    pub(crate) fn enqueue(&mut self, key: CallId) {
        self.enqueue_by(key, AT_ONCE);
    }

    /// Queues `key`, which may wait for the next batch if the stream is busy.
    pub(crate) fn enqueue_lazily(&mut self, key: CallId, now: Instant) {
        let is_busy = self.pace.interval <= BUSY_INTERVAL;
        self.enqueue_by(key, if is_busy { now + LINGER_MAX } else { AT_ONCE });
    }

    fn enqueue_by(&mut self, key: CallId, by: Instant) {
        if self.queued.insert(key) {
            self.queue.push_back(key);
        }
        self.due = Some(self.due.map_or(by, |due| due.min(by)));
    }

    /// Makes all queued keys due at once.
    pub(crate) fn expedite(&mut self) {
        self.due = self.due.map(|_| AT_ONCE);
    }

    /// Returns until when the stream may delay its queued keys, or `None` if it need not wait.
    #[must_use]
    pub(crate) fn lingers_until(&self, now: Instant) -> Option<Instant> {
        self.due.filter(|due| *due > now && self.control.is_empty())
    }

    /// Queues a control frame, or drops it if there is no link.
    pub(crate) fn push_control(&mut self, frame: Frame) {
        if self.session.is_some() {
            self.control.push_back(frame);
        }
    }

    pub(crate) fn poll_control(&mut self) -> Option<Frame> {
        self.control.pop_front()
    }

    /// Returns whether records are queued and can be sent.
    #[must_use]
    pub(crate) fn is_ready(&self) -> bool {
        self.session.is_some()
            && !self.queue.is_empty()
            && self.in_flight.len() < REPLICATION_WINDOW_RECORDS
    }

    /// Returns the next key to send, if the window has space.
    pub(crate) fn poll_key(&mut self) -> Option<CallId> {
        if !self.is_ready() {
            return None;
        }

        let key = self.queue.pop_front()?;
        self.queued.remove(&key);
        if self.queue.is_empty() {
            self.due = None;
        }
        Some(key)
    }

    /// Forms the next batch from the queued keys. It skips those for which `record` returns `None`.
    pub(crate) fn poll_batch(
        &mut self,
        record: impl Fn(CallId) -> Option<Record>,
        now: Instant,
    ) -> Option<Batch> {
        let session = self.session?;
        let first = self.next;

        let mut records = Vec::new();
        let mut bytes = 0;
        while records.len() < BATCH_RECORDS_MAX && bytes < BATCH_BYTES_MAX {
            let Some(key) = self.poll_key() else { break };
            let Some(record) = record(key) else { continue };
            self.sent(InFlight {
                key,
                epoch: record.ballot.epoch,
                version: record.version,
            });
            bytes += record.state.len();
            records.push(record);
        }

        if records.is_empty() {
            return None;
        }

        self.pace.note(now);
        Some(Batch {
            session,
            stamp: now.as_nanos(),
            first,
            records,
        })
    }

    /// Returns when the latest batch was sent, unless it has been acknowledged.
    pub(super) fn last_unacked_at(&self) -> Option<Instant> {
        (!self.in_flight.is_empty()).then_some(self.pace.last)
    }

    /// Notes that a record was added to a batch.
    pub(crate) fn sent(&mut self, sent: InFlight) {
        self.in_flight.push_back(sent);
        self.next += 1;
    }

    /// Handles a cumulative ack of all positions below `upto`, and returns the records that it
    /// covers.
    pub(crate) fn acked(&mut self, upto: u64) -> Vec<InFlight> {
        let first = self.next - self.in_flight.len() as u64;
        let count = upto.min(self.next).saturating_sub(first);
        self.in_flight
            .drain(..usize::try_from(count).unwrap_or(0))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(nonce: u64) -> CallId {
        CallId { position: 0, nonce }
    }

    fn sent(nonce: u64) -> InFlight {
        InFlight {
            key: key(nonce),
            epoch: 1,
            version: 1,
        }
    }

    #[test]
    fn changes_of_one_call_are_coalesced() {
        let mut stream = ReplicationStream::default();
        stream.up(1);
        stream.enqueue(key(1));
        stream.enqueue(key(2));
        stream.enqueue(key(1));
        assert_eq!(stream.poll_key(), Some(key(1)));
        assert_eq!(stream.poll_key(), Some(key(2)));
        assert_eq!(stream.poll_key(), None);
    }

    #[test]
    fn lazy_records_linger_only_on_a_busy_stream() {
        let mut now = Instant::START;
        let mut stream = ReplicationStream::default();
        stream.up(1);
        stream.enqueue_lazily(key(1), now);
        assert_eq!(stream.lingers_until(now), None, "no other batch is due");
        assert_eq!(stream.poll_key(), Some(key(1)));
        for _ in 0..40 {
            now += Duration::from_millis(1);
            stream.pace.note(now);
        }
        stream.enqueue_lazily(key(1), now);
        assert_eq!(stream.lingers_until(now), Some(now + LINGER_MAX));
        assert_eq!(stream.lingers_until(now + LINGER_MAX), None);
        stream.enqueue(key(2));
        assert_eq!(stream.lingers_until(now), None);
        assert_eq!(
            (stream.poll_key(), stream.poll_key()),
            (Some(key(1)), Some(key(2)))
        );
        stream.enqueue_lazily(key(1), now);
        assert_eq!(
            stream.lingers_until(now),
            Some(now + LINGER_MAX),
            "the delay restarts"
        );
    }

    #[test]
    fn acks_are_cumulative_and_a_repeated_one_is_harmless() {
        let mut stream = ReplicationStream::default();
        stream.up(1);
        for nonce in 0..3 {
            stream.sent(sent(nonce));
        }
        assert_eq!(stream.acked(2), vec![sent(0), sent(1)]);
        assert_eq!(stream.acked(2), vec![]);
        assert_eq!(stream.acked(99), vec![sent(2)]);
    }

    #[test]
    fn new_session_resends_records_in_flight() {
        let mut stream = ReplicationStream::default();
        stream.up(1);
        stream.sent(sent(7));
        stream.down();
        assert_eq!(stream.poll_key(), None);
        stream.up(2);
        assert_eq!((stream.next, stream.poll_key()), (0, Some(key(7))));
    }
}
