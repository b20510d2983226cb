//! Statistics on SIP connections. They are updated when a connection opens, becomes known or
//! closes, and never per message.
//!
//! The snapshot counts known connections as `proven`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use callring_proto::base::flow::Transport;
use callring_proto::io::{FlowEnd, Histogram};

use crate::util::locked;

/// Histogram bounds for handshake times, in microseconds.
const HANDSHAKE_US: [u64; 10] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 500_000, 1_000_000, 5_000_000,
];

/// The number of established connections of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionCounts {
    /// `tcp`, `tls`, `ws` or `wss`.
    pub transport: &'static str,
    /// Whether these connections are outbound, or a call or a REGISTER was accepted on them. The
    /// others may be evicted.
    pub proven: bool,
    /// The number of connections.
    pub count: u64,
}

/// Statistics on a node's SIP connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStats {
    /// Gauge: established connections.
    pub connections: Vec<ConnectionCounts>,
    /// Counter: handshakes, by outcome.
    pub handshakes: Vec<(&'static str, u64)>,
    /// The duration of successful handshakes in microseconds, from when they left the queue.
    pub handshake_us: Histogram,
    /// Counter: TCP tickles sent. A tickle is a stray segment that makes a UA reconnect whose
    /// connection died with another member.
    pub woken: u64,
    /// Counter: closed connections, by reason.
    pub lost: Vec<(&'static str, u64)>,
    /// Gauge: each SIP certificate's name and the seconds until it expires, negative if it has
    /// expired.
    pub certificates: Vec<(String, i64)>,
}

#[derive(Debug)]
struct Totals {
    /// The number of established connections, by transport and by whether they are known.
    open: BTreeMap<(Transport, bool), u64>,
    /// The number of connection attempts, by outcome.
    handshakes: BTreeMap<&'static str, u64>,
    handshake_us: Histogram,
    /// The number of closed connections, by reason.
    lost: BTreeMap<&'static str, u64>,
    tickles: u64,
}

/// A node's connection counters.
#[derive(Debug)]
pub(crate) struct ConnectionCounters(Mutex<Totals>);

impl Default for ConnectionCounters {
    fn default() -> Self {
        Self(Mutex::new(Totals {
            open: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            handshake_us: Histogram {
                bounds: HANDSHAKE_US.to_vec(),
                counts: vec![0; HANDSHAKE_US.len() + 1],
                sum: 0,
            },
            lost: BTreeMap::new(),
            tickles: 0,
        }))
    }
}

impl ConnectionCounters {
    /// Counts a connection that failed before it was established.
    pub(super) fn count_failed(&self, outcome: &'static str) {
        *locked(&self.0).handshakes.entry(outcome).or_default() += 1;
    }

    /// Counts an established connection and its handshake time.
    pub(super) fn count_opened(&self, transport: Transport, handshake_time: Duration) {
        let mut totals = locked(&self.0);
        *totals.handshakes.entry("ok").or_default() += 1;
        *totals.open.entry((transport, false)).or_default() += 1;

        let micros = u64::try_from(handshake_time.as_micros()).unwrap_or(u64::MAX);
        let times = &mut totals.handshake_us;
        let bucket = times.bounds.partition_point(|bound| *bound < micros);
        times.counts[bucket] += 1;
        times.sum = times.sum.saturating_add(micros);
    }

    /// Counts a connection as known instead of unknown.
    pub(super) fn count_known(&self, transport: Transport) {
        let mut totals = locked(&self.0);
        decrement_open(&mut totals, (transport, false));
        *totals.open.entry((transport, true)).or_default() += 1;
    }

    /// Counts a closed connection.
    pub(super) fn count_ended(&self, transport: Transport, is_known: bool, reason: FlowEnd) {
        let mut totals = locked(&self.0);
        decrement_open(&mut totals, (transport, is_known));
        *totals.lost.entry(reason.as_str()).or_default() += 1;
    }

    /// Counts a TCP tickle.
    pub(super) fn count_tickle(&self) {
        locked(&self.0).tickles += 1;
    }

    pub(crate) fn snapshot(&self) -> StreamStats {
        let totals = locked(&self.0);
        let connections = totals
            .open
            .iter()
            .map(|((transport, proven), count)| ConnectionCounts {
                transport: transport.uri_name(),
                proven: *proven,
                count: *count,
            });
        StreamStats {
            connections: connections.collect(),
            handshakes: totals.handshakes.clone().into_iter().collect(),
            handshake_us: totals.handshake_us.clone(),
            woken: totals.tickles,
            lost: totals.lost.clone().into_iter().collect(),
            certificates: Vec::new(), // filled in by the caller
        }
    }
}

fn decrement_open(totals: &mut Totals, kind: (Transport, bool)) {
    if let Some(count) = totals.open.get_mut(&kind) {
        *count = count.saturating_sub(1);
    }
}
