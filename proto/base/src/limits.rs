//! The limits and timer values of the protocol core, each with its unit and what happens when it is
//! exceeded.
//!
//! A *frame* is a message between members.

use std::time::Duration;

/// The maximum size of a SIP message in bytes, that of a UDP datagram. Larger ones get 513 or are
/// dropped.
pub const SIP_MESSAGE_BYTES_MAX: usize = 65_535;
/// The maximum number of header fields in a message (typically under 40). More get 400.
pub const SIP_HEADERS_MAX: usize = 256;
/// The maximum number of Via or Route values in a message (Max-Forwards defaults to 70). More
/// get 400.
pub const SIP_HOPS_MAX: usize = 72;
/// The maximum size of a header field value in bytes. Larger ones get 400.
pub const SIP_HEADER_BYTES_MAX: usize = 8_192;
/// The maximum size of a Request-URI in bytes. Larger ones get 414.
pub const SIP_URI_BYTES_MAX: usize = 2_048;
/// The maximum size of a Call-ID, tag or branch in bytes. Larger ones get 400.
pub const SIP_TOKEN_BYTES_MAX: usize = 512;
/// The time allowed from the first to the last byte of a message on a connection. After that, the
/// connection is closed.
pub const STREAM_ASSEMBLY: Duration = Duration::from_secs(10);

/// The maximum number of targets tried in turn for one request. Further targets are ignored.
pub const TARGETS_MAX: usize = 8;
/// How long an INVITE waits for any response before failing over to the next target. By then it has
/// been sent four times over UDP. The last target gets the usual 64*T1.
pub const TARGET_SILENCE: Duration = Duration::from_secs(4);
/// The timeout of one DNS query, after which resolution continues without its answer.
pub const DNS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a resolution sends no more queries and uses the results that it has.
pub const RESOLUTION_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum number of DNS queries per resolution. Further queries count as failed.
pub const QUERIES_PER_RESOLUTION_MAX: usize = 48;
/// The maximum number of concurrent resolutions per shard. Further requests get no target.
pub const RESOLUTIONS_MAX: usize = 4_096;
/// The maximum number of records read from one section of a DNS response (typically under 20).
pub const DNS_RECORDS_MAX: usize = 64;
/// The maximum number of addresses kept per host. Further addresses are ignored.
pub const ADDRESSES_PER_NAME_MAX: usize = 16;
/// The maximum length of a CNAME chain. A longer chain yields no records.
pub const ALIASES_MAX: usize = 8;
/// The maximum number of entries in a shard's DNS cache. The least recently used is evicted.
pub const DNS_CACHE_ENTRIES_MAX: usize = 4_096;
/// The maximum size of a shard's DNS cache in bytes. The least recently used entry is evicted.
pub const DNS_CACHE_BYTES_MAX: usize = 4 * 1_024 * 1_024;
/// The lower bound on DNS TTLs, since every call to a trunk needs its name resolved.
pub const DNS_TTL_MIN: Duration = Duration::from_secs(5);
/// The upper bound on DNS TTLs.
pub const DNS_TTL_MAX: Duration = Duration::from_secs(3_600);
/// How long a failed DNS query is not retried.
pub const DNS_FAILURE_TTL: Duration = Duration::from_secs(5);
/// How long a stale answer is served while DNS fails (RFC 8767).
pub const DNS_STALE_MAX: Duration = Duration::from_secs(86_400);

/// RFC 3261 17.1.1.1: estimate of the round-trip time.
pub const T1: Duration = Duration::from_millis(500);
/// RFC 3261 17.1.2.2: the longest retransmission interval.
pub const T2: Duration = Duration::from_secs(4);
/// RFC 3261 17.1.2.2: the longest time a message stays in the network.
pub const T4: Duration = Duration::from_secs(5);
/// 64*T1: how long a transaction may take (Timers B, F, H, J, L, M).
pub const T1_X64: Duration = Duration::from_secs(32);

/// The maximum number of completed server transactions that a call keeps for retransmissions
/// (Timers J and L). The oldest is evicted, except for the initial INVITE.
pub const SERVER_TRANSACTIONS_PER_CALL_MAX: usize = 8;
/// The maximum number of reliable provisional responses awaiting PRACK per call. Further ones are
/// not sent.
pub const RELIABLES_PER_CALL_MAX: usize = 8;
/// The maximum number of implicit REFER subscriptions per call. Further REFERs get 503.
pub const SUBSCRIPTIONS_PER_CALL_MAX: usize = 8;

/// The maximum number of a call's legs that count against configured peers. Further legs are not
/// counted.
pub const PEERS_PER_CALL_MAX: usize = 8;

/// The maximum number of undelivered CDRs per sink and shard. Each takes about 3 kB, including the
/// marker (tombstone) of its ended call. Further CDRs are written to the log instead, and counted.
pub const CDRS_PENDING_MAX: usize = 100_000;

/// The maximum number of concurrent legs per call. Further legs are not created (SIP.md S2.4).
pub const LEGS_PER_CALL_MAX: usize = 64;

/// The maximum size of a call's serialised application state in bytes, since every change sends it
/// to each replica. A call that exceeds it is ended and an error is logged.
pub const APP_STATE_BYTES_MAX: usize = 64 * 1_024;

/// The maximum number of outstanding durable tasks per call. A *durable task* is work outside the
/// core, such as an HTTP request, that is stored in the record so that the next owner restarts it.
/// Further tasks fail immediately.
pub const TASKS_PER_CALL_MAX: usize = 16;
/// The maximum size in bytes of a durable task's name and payload, and of its result. A larger task
/// fails.
pub const TASK_BYTES_MAX: usize = 16 * 1_024;
/// The limit that replaces [`TASK_BYTES_MAX`] for a task whose payload is built from the
/// application's state, and is not stored in the record.
pub const STATE_TASK_BYTES_MAX: usize = 64 * 1_024;

/// The maximum number of runs of a task by one owner after its call has ended. With the pauses
/// between them, they take an hour. The task is then given up and reported.
pub const FINAL_TASK_ATTEMPTS_MAX: u32 = 125;
/// The number of those runs, in five minutes, for which a task of the last event keeps its call's
/// locks from being released.
pub const LOCKED_ATTEMPTS_MAX: u32 = 15;
/// The pause before the first retry of such a task. It doubles with each further failure.
pub const TASK_RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause before a retry.
pub const TASK_RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The maximum number of ended calls that a shard keeps in order to retry their tasks. Beyond it, a
/// task that fails is given up and reported at once.
pub const FINAL_TASK_CALLS_MAX: usize = 32_768;

/// The maximum size in bytes of an originate request with an idempotency key. Larger ones are
/// rejected.
pub const ORIGINATE_BYTES_MAX: usize = 64 * 1_024;
/// How long after its call has ended an idempotency key still prevents a second call.
pub const IDEMPOTENCY_WINDOW: Duration = Duration::from_hours(1);
/// The maximum number of ended calls with an idempotency key that a shard keeps as their owner. The
/// oldest is evicted.
pub const IDEMPOTENCY_KEYS_MAX: usize = 65_536;

/// The maximum number of dialogs that one outgoing INVITE can fork into. Beyond it, a provisional
/// response is ignored and a 2xx gets ACK and BYE.
pub const FORKS_PER_LEG_MAX: usize = 12;
/// The maximum number of BYE transactions per shard for dialogs without a call. Further BYEs are
/// sent once, without retransmission.
pub const ORPHAN_BYES_MAX: usize = 1_024;
/// The maximum number of calls in setup per source and shard. Further calls get 503.
pub const SETUPS_PER_SOURCE_MAX: u32 = 8_192;
/// The maximum number of calls in setup per shard. Further calls get 503.
pub const SETUPS_MAX: u32 = 65_536;
/// The maximum number of outputs (mostly SIP messages) that a call holds back until its replicas
/// have acknowledged the state behind them. Further requests get 500.
pub const HELD_OUTPUTS_PER_CALL_MAX: usize = 32;
/// The maximum number of outputs held per shard until replicas acknowledge, enough for several
/// seconds without acknowledgements. Beyond it, new calls get 503.
pub const HELD_OUTPUTS_MAX: usize = 16_384;
/// The maximum number of messages queued per call during an owner lookup or change. Further ones
/// are dropped.
pub const QUEUED_INPUTS_PER_CALL_MAX: usize = 16;
/// The number of local CSeq numbers that an owner reserves in the record at a time. The next owner
/// starts above the reserved block, so that it repeats no CSeq (PROTOCOL.md rule 23).
pub const CSEQ_LEASE: u32 = 16;
/// The maximum number of recent transactions on connections that a shard tracks. A UA on a
/// connection does not retransmit, so the shard that has the connection resends the UA's messages
/// to the call's owner. Beyond this limit a message goes to the owner only once, and can be lost
/// inside the cluster.
pub const STREAM_TRANSACTIONS_MAX: usize = 131_072;
/// The maximum number of one dialog's requests from a connection that are queued so that they reach
/// the call's owner in CSeq order. Further ones bypass the queue.
pub const ORDERED_REQUESTS_MAX: usize = 16;
/// The pacing interval of the in-dialog requests with which a shard checks whether calls that were
/// restored from disk or Redis still exist.
pub const REFRESH_PACE: Duration = Duration::from_millis(10);
/// The number of unacknowledged records per replication stream at which the next batch waits.
pub const REPLICATION_WINDOW_RECORDS: usize = 4_096;
/// The maximum number of records in a batch frame.
pub const BATCH_RECORDS_MAX: usize = 256;
/// The maximum size of the records in a batch frame in bytes, well below the stream window.
pub const BATCH_BYTES_MAX: usize = 256 * 1_024;
/// The maximum size of a frame body in bytes. A larger frame closes the link.
pub const FRAME_BYTES_MAX: usize = 4 * 1_024 * 1_024;
/// The maximum number of INVITE reservations per shard, including its own. A reservation names the
/// one member that may start a call for an initial INVITE. The oldest is evicted.
pub const RESERVATIONS_MAX: usize = 65_536;
/// The maximum number of concurrent transaction lookups per shard. Further requests are dropped.
pub const TRANSACTION_LOOKUPS_MAX: usize = 4_096;
/// The maximum number of unanswered requests that a node keeps after relaying them to a call's
/// owner, in order to submit them again if the owner fails. The oldest is evicted.
pub const RESUBMITTABLE_MAX: usize = 16_384;

/// The highest configurable number of bindings per user, since they share one record. A higher
/// value is rejected.
pub const CONTACTS_MAX: usize = 100;
