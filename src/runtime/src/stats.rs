//! Counters of the IO runtime, and their public snapshots.
//!
//! They are shared atomics with relaxed ordering. The shards, the node's worker threads, keep
//! further statistics on calls themselves.
//!
//! [`NodeStats`] covers the shards' threads. [`FabricTotals`] and [`FabricStats`] cover the links
//! to other nodes.

use std::sync::atomic::{AtomicU64, Ordering};

use callring_proto::base::ids::MemberId;

/// A monotonic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn increment(&self) {
        self.add(1);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl NodeCounters {
    /// The approximate number of running calls.
    pub(crate) fn load(&self) -> u32 {
        let calls = self.calls_begun.get().saturating_sub(self.calls_left.get());
        u32::try_from(calls).unwrap_or(u32::MAX)
    }

    /// Whether any shard is still sending target refreshes for calls taken over from a draining
    /// member.
    pub(crate) fn is_refreshing_targets(&self) -> bool {
        self.tellings_begun.get() > self.tellings_done.get()
    }
}

/// Defines a struct of atomic counters, and a public snapshot with the same fields as `u64`.
macro_rules! counters {
    ($(#[$live_attribute:meta])* $live:ident => $(#[$snapshot_attribute:meta])* $snapshot:ident {
        $($(#[$doc:meta])* $field:ident),+ $(,)?
    }) => {
        $(#[$live_attribute])*
        #[derive(Debug, Default)]
        pub(crate) struct $live {
            $(pub(crate) $field: Counter,)+
        }

        impl $live {
            pub(crate) fn snapshot(&self) -> $snapshot {
                $snapshot { $($field: self.$field.get(),)+ }
            }
        }

        $(#[$snapshot_attribute])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct $snapshot {
            $($(#[$doc])* pub $field: u64,)+
        }
    };
}

counters! {
    /// Counters of the shards' threads.
    NodeCounters =>
    /// Monotonic counters of the shards' threads.
    NodeStats {
        /// The sum of the increases in each shard's number of calls, which is sampled after every
        /// pass of its event loop. A call that begins in the same pass in which another leaves is
        /// not counted.
        calls_begun,
        /// The sum of the decreases in each shard's number of calls, as calls end or move to
        /// another member.
        calls_left,
        /// New calls offered to this node.
        calls_offered,
        /// Offered calls that were rejected with a 5xx.
        calls_failed,
        /// Trace events dropped because the trace channel was full.
        traces_dropped,
        /// Failed store operations. A failing store is retried about once a second.
        store_failures,
        /// Times that a shard started sending target refreshes for calls taken over from a draining
        /// member.
        tellings_begun,
        /// Times that a shard finished sending those target refreshes.
        tellings_done,
        /// SIP datagrams received.
        datagrams_in,
        /// SIP datagrams sent.
        datagrams_out,
        /// SIP datagrams dropped because sending failed or the socket's send queue was full.
        datagrams_unsent,
        /// SIP messages dropped because their connection had closed.
        stream_writes_lost,
        /// Errors of `recvfrom`.
        receive_errors,
        /// Inputs passed on to another shard.
        forwarded,
        /// Inputs dropped because the other shard's queue was full.
        forwards_dropped,
        /// Frames (messages for other members) dropped because there was no link to their member.
        frames_unrouted,
        /// Durable task runs started.
        tasks,
        /// Durable task runs that failed.
        tasks_failed,
        /// DNS queries that returned records.
        dns_answered,
        /// DNS queries that returned no records.
        dns_none,
        /// DNS queries that failed.
        dns_failed,
        /// Passes of the shards' event loops.
        turns,
    }
}

counters! {
    /// Counters of the links to other nodes.
    FabricCounters =>
    /// Monotonic counters of the links to other nodes.
    FabricTotals {
        /// Links that came up.
        links_up,
        /// Links that ended.
        links_down,
        /// Dials that did not become a link.
        dials_failed,
        /// Handshakes rejected for a missing, untrusted or revoked certificate, or another
        /// cluster's ID.
        handshakes_refused,
        /// Connections closed because their hello, the message that requests a link, was rejected.
        hellos_refused,
        /// Frames sent on the links' replication streams, which carry the state of calls to their
        /// replicas.
        lane_frames_out,
        /// Frames received on replication streams.
        lane_frames_in,
        /// Frames sent outside the replication streams, such as forwarded SIP messages.
        short_frames_out,
        /// Frames received outside the replication streams.
        short_frames_in,
        /// Links closed because their replication queue overflowed.
        lane_overflows,
        /// Frames outside the replication streams that were dropped because their send queue was
        /// full.
        short_frames_dropped,
        /// Links closed because of malformed data.
        garbage,
        /// Membership datagrams sent.
        datagrams_out,
        /// Membership datagrams received.
        datagrams_in,
        /// Membership datagrams dropped: no link, too large, or a full queue.
        datagrams_dropped,
        /// Requests from other members that were served.
        requests_served,
    }
}

/// A snapshot of one link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStats {
    /// The member's name, from its certificate.
    pub name: String,
    /// The member at the other end.
    pub member: MemberId,
    /// The link's session number, which rises with each new link between the two nodes.
    pub session: u64,
    /// Whether this node dialled it.
    pub dialled: bool,
    /// The source address of its packets.
    pub remote: std::net::SocketAddr,
    /// QUIC's RTT estimate, in microseconds.
    pub rtt_us: u64,
    /// Packets lost so far.
    pub lost_packets: u64,
    /// Bytes sent so far.
    pub sent_bytes: u64,
}

/// A snapshot of the links to other nodes, and of their counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FabricStats {
    /// One entry per link.
    pub links: Vec<LinkStats>,
    /// Counters.
    pub totals: FabricTotals,
}
