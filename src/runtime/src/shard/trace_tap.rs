//! Sends a shard's trace events to the tracer without blocking, adding the wall-clock time and the
//! local address. The shard decides which messages are traced.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::CallId;
use callring_proto::io::TraceRules;
use tokio::sync::mpsc;

use crate::stats::NodeCounters;
use crate::trace_events::{TraceEvent, TraceEventKind};
use crate::udp::local_addresses::LocalAddresses;

/// Whether a traced message was received or sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Received,
    Sent,
}

/// A shard's sink for trace events. It drops and counts events if the channel is full.
#[derive(Clone, Debug)]
pub(crate) struct TraceTap {
    pub(crate) to: mpsc::Sender<TraceEvent>,
    pub(crate) rules: Arc<TraceRules>,
    /// The listeners' bound addresses.
    pub(crate) bound: Arc<[SocketAddr]>,
    pub(crate) counters: Arc<NodeCounters>,
}

impl TraceTap {
    pub(crate) fn send(&self, key: CallId, kind: TraceEventKind) {
        if self.to.try_send(TraceEvent::now(key, kind)).is_err() {
            self.counters.traces_dropped.increment();
        }
    }

    pub(crate) fn send_message(
        &self,
        key: CallId,
        direction: Direction,
        flow: &Flow,
        bytes: &Bytes,
        local_addresses: &LocalAddresses,
    ) {
        let listener = usize::from(local_addresses.listener(flow.listener));
        let Some(mut local) = self.bound.get(listener).copied() else {
            return;
        };
        local.set_ip(local_addresses.address(flow.listener).unwrap_or(local.ip()));

        let kind = TraceEventKind::Message {
            sent: direction == Direction::Sent,
            transport: flow.transport(),
            local,
            remote: flow.remote,
            // A message from a connection may be a slice of a much larger buffer.
            bytes: Bytes::copy_from_slice(bytes),
        };
        self.send(key, kind);
    }
}
