//! The new requests that wait until the shard has time for them (SIP.md S3.10).
//!
//! The time that a request has waited measures the overload, whatever makes requests costly. The
//! sources take turns, so only those that send more than their share have to wait for long.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use callring_base::quota::Net;
use callring_base::time::{Duration, Instant};

use crate::shard::transport::InboundRequest;

/// The wait after which a request is shed. It is half of T1, so that a rejection is sent before the
/// first retransmission (RFC 3261 17.1.1.2).
const WAIT_MAX: Duration = Duration::from_millis(250);
/// During an overload, a request is shed on arrival if another of its source has waited this long.
/// That keeps the setup of the other calls fast.
const OVERLOAD_WAIT_MAX: Duration = Duration::from_millis(50);
/// An overload is over when no request has been shed for this long.
const RECOVERY_TIME: Duration = Duration::from_millis(500);
/// The most that one pause adds to the waits, so that a stall of the process sheds no request.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The age, including stalls, at which a request is dropped. Another member may have served a copy.
const AGE_MAX: Duration = Duration::from_secs(2);
/// The bytes that the requests of one priority may occupy.
const BYTES_MAX: usize = 16 << 20;

/// The order in which the priorities are served. Each has a share, so a flood in one of them cannot
/// starve the others.
const ROTATION: [Priority; 7] = {
    use Priority::{Emergency, Other, Peer};
    [Emergency, Peer, Peer, Emergency, Peer, Peer, Other]
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// An emergency call, which is not shed for its wait.
    Emergency,
    Peer,
    Other,
}

pub(super) struct QueuedRequest {
    pub(super) inbound: InboundRequest,
    /// The request's CANCEL, which must not overtake it.
    pub(super) cancel: Option<InboundRequest>,
    transaction: u128,
    arrived_at: Instant,
    /// [`Backlog::running_time`] at its arrival.
    queued_at: Duration,
}

impl QueuedRequest {
    /// Returns whether the request must be dropped without a response.
    pub(super) fn is_stale(&self, now: Instant) -> bool {
        now.since(self.arrived_at) >= AGE_MAX
    }

    fn size(&self) -> usize {
        let cancel_bytes = self.cancel.as_ref().map_or(0, |cancel| cancel.bytes.len());
        size_of::<Self>() + self.inbound.bytes.len() + cancel_bytes
    }
}

/// Orders the requests by source, and those of one source by arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    source: u128,
    arrival: u64,
}

/// The requests of one priority.
#[derive(Default)]
struct FairQueue {
    requests: BTreeMap<Position, QueuedRequest>,
    by_arrival: BTreeMap<u64, Position>,
    /// The source that was served last.
    last_source: u128,
    bytes: usize,
}

impl FairQueue {
    fn oldest(&self) -> Option<(Position, &QueuedRequest)> {
        let (_, position) = self.by_arrival.first_key_value()?;
        Some((*position, self.requests.get(position)?))
    }

    fn oldest_of(&self, source: u128) -> Option<&QueuedRequest> {
        let first = Position { source, arrival: 0 };
        let (position, request) = self.requests.range(first..).next()?;
        (position.source == source).then_some(request)
    }

    /// Moves on to the next source, and returns the position of its oldest request.
    fn next_turn(&mut self) -> Option<Position> {
        let served = Position {
            source: self.last_source,
            arrival: u64::MAX,
        };
        let later = self.requests.range((Excluded(served), Unbounded)).next();
        let (position, _) = later.or_else(|| self.requests.first_key_value())?;
        self.last_source = position.source;
        Some(*position)
    }
}

/// The queued new requests of one shard.
#[derive(Default)]
pub(crate) struct Backlog {
    /// One queue for each [`Priority`].
    queues: [FairQueue; 3],
    /// Finds a request by the hash of its transaction.
    by_transaction: BTreeMap<u128, (Priority, Position)>,
    arrivals: u64,
    /// The index in [`ROTATION`] of the priority that was served last.
    rotation: usize,
    /// The clock on which waits are measured. It leaves out long pauses.
    running_time: Duration,
    advanced_at: Option<Instant>,
    last_shed_at: Option<Instant>,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_transaction.is_empty()
    }

    pub(super) fn contains(&self, transaction: u128) -> bool {
        self.by_transaction.contains_key(&transaction)
    }

    fn advance(&mut self, now: Instant) {
        if let Some(before) = self.advanced_at.replace(now) {
            self.running_time += now.since(before).min(PAUSE_MAX);
        }
    }

    /// Queues a request whose transaction is not queued yet. Returns it if it must be shed instead.
    pub(super) fn push(
        &mut self,
        inbound: InboundRequest,
        transaction: u128,
        priority: Priority,
        now: Instant,
    ) -> Option<InboundRequest> {
        self.advance(now);
        let source = Net::source(inbound.flow.remote.ip()).bits();
        let queue = &mut self.queues[priority as usize];

        let is_overloaded = self
            .last_shed_at
            .is_some_and(|at| now.since(at) < RECOVERY_TIME);
        let is_source_behind = queue
            .oldest_of(source)
            .is_some_and(|oldest| self.running_time >= oldest.queued_at + OVERLOAD_WAIT_MAX);
        let is_excess = is_overloaded && is_source_behind && priority != Priority::Emergency;
        if is_excess || queue.bytes >= BYTES_MAX {
            self.last_shed_at = Some(now);
            return Some(inbound);
        }

        self.arrivals += 1;
        let position = Position {
            source,
            arrival: self.arrivals,
        };
        let request = QueuedRequest {
            inbound,
            cancel: None,
            transaction,
            arrived_at: now,
            queued_at: self.running_time,
        };
        queue.bytes += request.size();
        queue.requests.insert(position, request);
        queue.by_arrival.insert(position.arrival, position);
        self.by_transaction
            .insert(transaction, (priority, position));
        None
    }

    /// Keeps a CANCEL with the queued request of `transaction`.
    pub(super) fn add_cancel(&mut self, transaction: u128, cancel: InboundRequest) {
        let Some((priority, position)) = self.by_transaction.get(&transaction) else {
            return;
        };

        let queue = &mut self.queues[*priority as usize];
        if let Some(request) = queue.requests.get_mut(position)
            && request.cancel.is_none()
        {
            queue.bytes += cancel.bytes.len();
            request.cancel = Some(cancel);
        }
    }

    /// Removes the request whose turn it is.
    pub(super) fn pop_next(&mut self) -> Option<QueuedRequest> {
        for _ in ROTATION {
            self.rotation = (self.rotation + 1) % ROTATION.len();
            let priority = ROTATION[self.rotation];
            if let Some(position) = self.queues[priority as usize].next_turn() {
                return self.remove(priority, position);
            }
        }
        None
    }

    /// Removes a request that has waited for too long.
    pub(super) fn pop_overdue(&mut self, now: Instant) -> Option<QueuedRequest> {
        self.advance(now);
        for priority in [Priority::Other, Priority::Peer, Priority::Emergency] {
            let Some((position, oldest)) = self.queues[priority as usize].oldest() else {
                continue;
            };

            let is_late = self.running_time >= oldest.queued_at + WAIT_MAX;
            if oldest.is_stale(now) || (is_late && priority != Priority::Emergency) {
                self.last_shed_at = Some(now);
                return self.remove(priority, position);
            }
        }
        None
    }

    fn remove(&mut self, priority: Priority, position: Position) -> Option<QueuedRequest> {
        let queue = &mut self.queues[priority as usize];
        let request = queue.requests.remove(&position)?;
        queue.by_arrival.remove(&position.arrival);
        queue.bytes -= request.size();
        self.by_transaction.remove(&request.transaction);
        Some(request)
    }
}
