//! Sends each record that this member has given up to the call's next owner, until that owner
//! confirms that it has been reconciled (PROTOCOL.md rule 22).
//!
//! After a partition, two members may have run the same call, and the one with the lower [`Ballot`]
//! gives its record up. That record may still hold what the endpoints have seen, such as an answer
//! or a hang-up, so it must not be lost. It travels as a signal, which is repeated every second.

use std::collections::{BTreeMap, VecDeque};

use callring_base::ids::{Ballot, CallId, Version};
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::wire::{Record, RelayPayload};
use serde::{Deserialize, Serialize};

use crate::shard::common::codec;
use crate::shard::context::ShardContext;

/// The prefix of the signal. It extends that of `SupersededLegs`, so it must be tested first.
const PREFIX: &[u8] = b"\0outbid\0\0\0\0\0\0\0record";
/// The request IDs of the signals count down from here. Those of control requests count up.
const FIRST_REQUEST: u64 = u64::MAX;
/// The maximum number of unconfirmed signals in flight.
const IN_FLIGHT_MAX: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A record is dropped if no owner has confirmed it for this long.
const LIFETIME: Duration = Duration::from_hours(1);

/// A record that a member has given up.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DiscardedRecord {
    pub(crate) record: Record,
    /// Whether its CDR is on the way to a sink, which the record may not show yet.
    pub(crate) is_delivering_cdr: bool,
}

impl DiscardedRecord {
    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(PREFIX)?).ok()
    }
}

/// Identifies one state of a call.
type RecordVersion = (Ballot, Version);

/// A record that no owner has confirmed yet.
struct Unconfirmed {
    discarded: DiscardedRecord,
    /// The ballot that has superseded the record, and to whose owner it is sent.
    winner: Ballot,
    since: Instant,
}

impl Unconfirmed {
    /// Returns whether this member has replaced the record in a reconciliation. Another owner needs
    /// it only if the claim that follows fails.
    fn is_reconciled(&self) -> bool {
        self.winner == self.discarded.record.ballot
    }

    fn message(&self, cx: &mut ShardContext, request: u64, now: Instant) -> RelayPayload {
        let mut discarded = self.discarded.clone();
        let record = &mut discarded.record;
        record.age_ms = record.age_ms.saturating_add(millis(now.since(self.since)));
        let body = codec::encode_signal(PREFIX, &discarded);
        cx.signal_message(request, body)
    }
}

/// The records that no owner has confirmed yet. There is at most one for each ballot of a call
/// that this shard has held.
#[derive(Default)]
pub(crate) struct DiscardedRecords {
    /// The records, by the request ID of the signal that carries each.
    by_request: BTreeMap<u64, Unconfirmed>,
    /// For each call, the versions of its records and their request IDs.
    by_call: BTreeMap<CallId, Vec<(RecordVersion, u64)>>,
    /// The number of request IDs used so far, counting down from `FIRST_REQUEST`.
    requests_created: u64,
    /// The requests that wait for room among those in flight.
    waiting: VecDeque<u64>,
    /// The requests in flight, each with the time of its retry, earliest first.
    in_flight: VecDeque<(Instant, u64)>,
}

impl DiscardedRecords {
    /// Starts to report a record that the ballot `winner` has superseded.
    pub(crate) fn add(
        &mut self,
        cx: &mut ShardContext,
        discarded: DiscardedRecord,
        winner: Ballot,
        now: Instant,
    ) {
        let record = &discarded.record;
        if self.contains(record) {
            return;
        }

        let request = FIRST_REQUEST - self.requests_created;
        self.requests_created += 1;
        let requests = self.by_call.entry(record.key).or_default();
        requests.push(((record.ballot, record.version), request));

        let unconfirmed = Unconfirmed {
            discarded,
            winner,
            since: now,
        };
        if unconfirmed.is_reconciled() {
            self.in_flight.push_back((now + RETRY_INTERVAL, request));
        } else {
            self.waiting.push_back(request);
        }
        self.by_request.insert(request, unconfirmed);
        self.send_waiting(cx, now);
    }

    /// Handles this member becoming the call's owner under a new ballot. Forgets each record that
    /// it has reconciled itself, if the current record contains all of it.
    pub(crate) fn on_activated(&mut self, cx: &mut ShardContext, key: CallId, now: Instant) {
        for (_, request) in self.by_call.get(&key).cloned().unwrap_or_default() {
            if let Some(unconfirmed) = self.by_request.get(&request)
                && unconfirmed.is_reconciled()
                && cx.cluster.owned(key).is_active()
                && cx.cluster.fork(&unconfirmed.discarded.record).is_none()
            {
                self.on_reply(cx, request, now);
            }
        }
    }

    /// Returns whether this record is on its way to the next owner.
    pub(crate) fn contains(&self, record: &Record) -> bool {
        self.by_call
            .get(&record.key)
            .into_iter()
            .flatten()
            .any(|(version, _)| *version == (record.ballot, record.version))
    }

    /// Sends the unconfirmed records of a call at once, ahead of a message that is about to be
    /// routed with the owner `hint`. That message then finds the reconciled state, even if an
    /// earlier copy of a record was lost.
    pub(crate) fn resend(&self, cx: &mut ShardContext, key: CallId, hint: u16, now: Instant) {
        for (_, request) in self.by_call.get(&key).into_iter().flatten() {
            let message = self.by_request[request].message(cx, *request, now);
            cx.cluster.routing().route(key, Some(hint), message, now);
        }
    }

    fn remove(&mut self, request: u64) -> Option<CallId> {
        let key = self.by_request.remove(&request)?.discarded.record.key;
        let requests = self.by_call.get_mut(&key)?;
        requests.retain(|(_, other)| *other != request);
        if requests.is_empty() {
            self.by_call.remove(&key);
        }
        Some(key)
    }

    /// Sends the waiting records, as far as the limit on signals in flight allows.
    fn send_waiting(&mut self, cx: &mut ShardContext, now: Instant) {
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(request) = self.waiting.pop_front()
        {
            let Some(unconfirmed) = self.by_request.get(&request) else {
                continue;
            };
            if now.since(unconfirmed.since) >= LIFETIME {
                tracing::warn!(
                    key = ?unconfirmed.discarded.record.key,
                    "no owner has accepted the state of a call; dropping it"
                );
                self.remove(request);
                continue;
            }

            let message = unconfirmed.message(cx, request, now);
            let key = unconfirmed.discarded.record.key;
            cx.cluster
                .routing()
                .route_to(key, unconfirmed.winner, message, now);
            self.in_flight.push_back((now + RETRY_INTERVAL, request));
        }
    }

    /// Handles the reply to a signal. Returns whether `request` is the ID of one of this module's
    /// signals.
    pub(crate) fn on_reply(&mut self, cx: &mut ShardContext, request: u64, now: Instant) -> bool {
        if self.remove(request).is_some() {
            self.in_flight.retain(|(_, other)| *other != request);
            self.send_waiting(cx, now);
        }
        request > FIRST_REQUEST - self.requests_created
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.in_flight.front().map(|(at, _)| *at)
    }

    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        while let Some((_, request)) = self.in_flight.pop_front_if(|(at, _)| *at <= now) {
            self.waiting.push_back(request);
        }
        self.send_waiting(cx, now);
    }
}
