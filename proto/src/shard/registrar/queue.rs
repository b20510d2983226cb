//! Queues REGISTERs that arrive faster than they can be served (SIP.md S3.10).
//!
//! If they were left in the socket buffer, they would crowd out call traffic. In a registration
//! storm each UA is served late, but only once, and none is rejected.
//!
//! Under normal load, a REGISTER bypasses the queue. Once a burst arrives, the shard has no time
//! or replication is congested, they are queued and served between other inputs. A UA's retry with
//! credentials has the same Call-ID and the next CSeq, and is served ahead of first attempts.
//! Among those, the refreshes of registered UAs come first, so that their bindings do not expire.

use std::collections::VecDeque;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map, hash_untrusted};
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;

use super::ingress::register;
use crate::shard::admission::Pace;
use crate::shard::context::ShardContext;
use crate::shard::transport::InboundRequest;

/// The maximum number of REGISTERs with the same arrival time that bypass the queue.
const UNQUEUED_MAX: usize = 32;
/// The batch size, reduced by one for each arrival since the last batch, so that reading has
/// priority.
const BATCH: usize = 64;
const BATCH_MIN: usize = 4;
/// The pause between batches, and the pause while replication is congested, when a batch is one
/// request.
const PAUSE: Duration = Duration::from_micros(100);
const PAUSE_CONGESTED: Duration = Duration::from_millis(1);
/// The maximum number of bytes queued per shard. Beyond it, new requests are dropped and their UAs
/// retransmit.
const BYTES_MAX: usize = 64 << 20;
/// The queue size above which requests of heavy sources are dropped.
const HEAVY_BYTES_MAX: usize = 2 << 20;
/// The most recently served UAs whose follow-up REGISTER is recognised.
const EXPECTED_RETRIES_MAX: u64 = 16_384;

struct QueuedRegister {
    hash: u64,
    since: Instant,
    flow: Flow,
    bytes: Bytes,
}

impl QueuedRegister {
    fn size(&self) -> usize {
        self.bytes.len().saturating_add(size_of::<Self>())
    }
}

/// The REGISTERs queued on one shard, oldest first.
pub(crate) struct RegisterQueue {
    queue: VecDeque<QueuedRegister>,
    /// The first attempts from ports at which a UA has registered.
    refreshes: VecDeque<QueuedRegister>,
    /// The REGISTERs that respond to our challenges. They have priority, or their nonce would
    /// become stale in the queue.
    retries: VecDeque<QueuedRegister>,
    /// A direct-mapped cache of the Call-ID and CSeq hashes of the expected retries.
    expected_retries: Map<u64, u64>,
    hasher: KeyedState,
    /// The hashes of queued requests, to detect retransmissions.
    hashes: Map<u64, ()>,
    bytes: usize,
    /// The number of arrivals at one instant or, while the queue is not empty, since the last
    /// batch.
    arrivals: usize,
    /// The instant to which `arrivals` applies while the queue is empty.
    arrived_at: Instant,
    /// When the next batch is due, or `None` if the queue is empty.
    next_batch_at: Option<Instant>,
}

impl RegisterQueue {
    pub(crate) fn new(hasher: KeyedState) -> Self {
        Self {
            queue: VecDeque::new(),
            refreshes: VecDeque::new(),
            retries: VecDeque::new(),
            expected_retries: Map::with_hasher(hasher),
            hasher,
            hashes: Map::with_hasher(hasher),
            bytes: 0,
            arrivals: 0,
            arrived_at: Instant::START,
            next_batch_at: None,
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_batch_at
    }

    fn count_arrival(&mut self, now: Instant) {
        if self.next_batch_at.is_none() && self.arrived_at != now {
            self.arrived_at = now;
            self.arrivals = 0;
        }

        self.arrivals = self.arrivals.saturating_add(1);
    }

    /// Returns whether the latest arrival finds the queue empty, and is not part of a burst.
    fn may_bypass(&self) -> bool {
        self.next_batch_at.is_none() && self.arrivals <= UNQUEUED_MAX
    }

    /// Hashes the Call-ID and the CSeq number plus `cseq_offset`.
    fn request_hash(&self, request: &Message, cseq_offset: u32) -> u64 {
        let cseq = request.cseq_number().wrapping_add(cseq_offset);
        hash_untrusted(&(request.call_id(), cseq), &self.hasher)
    }

    fn push(&mut self, inbound: &InboundRequest, is_refresh: bool, now: Instant) {
        let hash = hash_untrusted(&(inbound.flow.remote, &inbound.bytes), &self.hasher);
        let is_retransmission = self.hashes.insert(hash, ()).is_some();
        if is_retransmission {
            return;
        }

        let queued = QueuedRegister {
            hash,
            since: now,
            flow: inbound.flow.clone(),
            // Copy it: bytes from a connection may keep a larger buffer alive.
            bytes: Bytes::copy_from_slice(&inbound.bytes),
        };
        self.bytes = self.bytes.saturating_add(queued.size());

        let request_hash = self.request_hash(&inbound.request, 0);
        if self
            .expected_retries
            .get(&(request_hash % EXPECTED_RETRIES_MAX))
            == Some(&request_hash)
        {
            self.expected_retries
                .remove(&(request_hash % EXPECTED_RETRIES_MAX));
            self.retries.push_back(queued);
        } else if is_refresh {
            self.refreshes.push_back(queued);
        } else {
            self.queue.push_back(queued);
        }
        self.next_batch_at.get_or_insert(now + PAUSE);
    }

    fn pop(&mut self) -> Option<QueuedRegister> {
        let by_priority = [&mut self.retries, &mut self.refreshes, &mut self.queue];
        let queued = by_priority.into_iter().find_map(VecDeque::pop_front)?;
        self.hashes.remove(&queued.hash);
        self.bytes = self.bytes.saturating_sub(queued.size());

        if self.hashes.is_empty() {
            // Free the memory of the burst.
            self.queue = VecDeque::new();
            self.refreshes = VecDeque::new();
            self.next_batch_at = None;
        }
        Some(queued)
    }

    /// Serves or queues a REGISTER. Returns false if the registrar is disabled.
    pub(crate) fn on_register(
        &mut self,
        cx: &mut ShardContext,
        inbound: &InboundRequest,
        now: Instant,
    ) -> bool {
        self.count_arrival(now);
        let has_no_registrar = cx.apps.registration_limits().is_none();
        let may_bypass = self.may_bypass() && !cx.cluster.is_congested();
        if has_no_registrar || (may_bypass && cx.admission_state.pace.try_serve()) {
            return register(cx, inbound, now);
        }

        if self.bytes >= HEAVY_BYTES_MAX && cx.admission_state.is_heavy(&inbound.flow) {
            cx.admission()
                .charge_and_log_drop("over_share", &inbound.flow);
        } else if self.bytes < BYTES_MAX {
            let is_refresh = cx.admission_state.has_registered(&inbound.flow, now);
            self.push(inbound, is_refresh, now);
        } else {
            cx.admission().count_rejected("overloaded");
        }
        true
    }

    /// Returns whether a REGISTER is queued, and replication can take it.
    pub(crate) fn is_ready(&self, cx: &ShardContext) -> bool {
        self.next_batch_at.is_some() && !cx.cluster.is_congested()
    }

    /// Serves a batch of queued REGISTERs, if one is due.
    pub(crate) fn serve(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.next_batch_at.is_none_or(|at| now < at) {
            return;
        }

        let arrivals = std::mem::take(&mut self.arrivals);
        self.next_batch_at = Some(now + PAUSE);
        let batch = match cx.admission_state.pace {
            Pace::Unlimited => BATCH.saturating_sub(arrivals).max(BATCH_MIN),
            // The runtime serves more when it has time.
            Pace::ServeOne | Pace::Queue => 1,
        };
        for nth in 0..batch {
            if nth > 0 && self.next_batch_at.is_some() && cx.cluster.is_congested() {
                self.next_batch_at = Some(now + PAUSE_CONGESTED);
                break;
            }

            if !self.serve_next(cx, now) {
                break;
            }
        }
    }

    /// Serves one queued REGISTER. Returns false if there is none.
    pub(crate) fn serve_next(&mut self, cx: &mut ShardContext, now: Instant) -> bool {
        let is_first_attempt = self.retries.is_empty();
        let Some(queued) = self.pop() else {
            return false;
        };

        if now.since(queued.since) >= T1_X64 {
            // Its transaction has timed out.
            cx.admission().count_rejected("overloaded");
        } else if let Some(inbound) = InboundRequest::parse(queued.flow, queued.bytes, 0) {
            if is_first_attempt {
                // If this REGISTER is challenged, its retry has the next CSeq number.
                let retry_hash = self.request_hash(&inbound.request, 1);
                self.expected_retries
                    .insert(retry_hash % EXPECTED_RETRIES_MAX, retry_hash);
            }

            register(cx, &inbound, now);
        }
        true
    }
}
