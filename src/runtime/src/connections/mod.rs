//! SIP connections over TCP, TLS and WebSocket (FLOWS.md F1, F9).
//!
//! Each connection is a task that runs off the threads of the shards. Shards see only complete
//! messages, each with the [`Flow`] that describes its connection.
//!
//! `accept` and `dial` establish connections, and `connection` runs them. Each connection belongs
//! to one shard, which receives its [`StreamInput`] and writes through a [`ConnectionWriter`].
//! `admission` limits the number of connections, and `registry` lists them and closes those whose
//! local address has left this host.

mod accept;
mod admission;
mod connection;
mod dial;
mod framing;
mod handshakes;
mod host_addresses;
mod proxy_protocol;
mod registry;
mod stall_detector;
mod stats;
mod tcp_tickle;
mod tickets;
mod tls;
mod websocket;
mod writer;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use callring_proto::base::flow::{Connection, Flow, ShardPosition, TlsIdentity};
use callring_proto::base::ids::MemberId;
use callring_proto::io::FlowEnd;
use callring_proto::sip::locator::Sealer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::AbortHandle;

use self::accept::StreamListener;
use self::admission::Admission;
pub(crate) use self::dial::Dialer;
use self::handshakes::HandshakePool;
pub use self::host_addresses::{AddressWatcher, is_unassigned};
pub use self::registry::ConnectionInfo;
use self::stall_detector::StallDetector;
pub(crate) use self::stats::ConnectionCounters;
pub use self::stats::{ConnectionCounts, StreamStats};
#[cfg(feature = "server")]
pub use self::tcp_tickle::can_tickle;
pub(crate) use self::tls::SipCertificates;
pub(crate) use self::writer::ConnectionWriter;
use crate::config::{NodeConfig, SipLimits, SipListener, StartError};
use crate::readiness::Readiness;
use crate::util::{Clock, Dscp, spawn};

/// The TCP listen backlog.
pub(crate) const BACKLOG: i32 = 4_096;
/// The maximum number of accepted connections waiting for a handshake. The rest stay in the
/// kernel's backlog.
const PENDING_ACCEPTS: usize = 1_024;

/// Input from a connection to its shard. [`StreamInput::Opened`] comes first and
/// [`StreamInput::Ended`] last.
#[derive(Debug)]
pub(crate) enum StreamInput {
    /// The connection is established, and `writer` writes to it.
    Opened {
        flow: Flow,
        writer: ConnectionWriter,
    },
    /// A complete message. The shard drops `permit` when it dequeues the message.
    Message {
        flow: Flow,
        bytes: bytes::Bytes,
        permit: OwnedSemaphorePermit,
    },
    /// The connection has closed.
    Ended { flow: Flow, reason: FlowEnd },
    /// The address of the listener with this index has arrived at this host.
    VirtualIpAcquired(u16),
}

/// The two addresses of a connection.
#[derive(Clone, Copy)]
struct ConnectionAddresses {
    local: SocketAddr,
    remote: SocketAddr,
}

/// State shared by all SIP connections of a node.
pub(crate) struct ConnectionContext {
    me: MemberId,
    clock: Clock,
    /// The input queues of the shards, by index.
    inboxes: Arc<[mpsc::Sender<StreamInput>]>,
    admission: Arc<Admission>,
    handshakes: HandshakePool,
    /// Limits the connections that wait for a handshake to [`PENDING_ACCEPTS`].
    pending_accepts: Arc<Semaphore>,
    stall_detector: StallDetector,
    addresses: AddressWatcher,
    counters: Arc<ConnectionCounters>,
    registry: registry::ConnectionRegistry,
    pub(crate) readiness: Readiness,
    /// How many connections are closed or reset per second to move UAs to other members.
    move_rate: u32,
    /// The number of inbound connections so far.
    accepted_count: AtomicU64,
    /// The total bytes of incomplete messages.
    incomplete_bytes: AtomicUsize,
}

impl ConnectionContext {
    pub(crate) fn new(parts: ConnectionContextParts) -> Self {
        Self {
            me: parts.me,
            clock: parts.clock,
            inboxes: parts.inboxes,
            admission: Arc::new(Admission::new(parts.limits)),
            handshakes: HandshakePool::new(),
            pending_accepts: Arc::new(Semaphore::new(PENDING_ACCEPTS)),
            stall_detector: StallDetector::new(parts.clock),
            addresses: AddressWatcher::default(),
            counters: parts.counters,
            registry: registry::ConnectionRegistry::default(),
            readiness: Readiness::default(),
            move_rate: parts.limits.move_rate,
            accepted_count: AtomicU64::new(0),
            incomplete_bytes: AtomicUsize::new(0),
        }
    }

    /// Replaces the connection limits.
    pub(crate) fn set_limits(&self, limits: SipLimits) {
        self.admission.set_limits(limits);
    }

    /// Lists the established connections.
    pub(crate) fn list(&self) -> Vec<ConnectionInfo> {
        self.registry.list(self.clock.now())
    }

    /// The input queue of the shard that owns the flow's connection.
    fn shard_inbox(&self, flow: &Flow) -> Option<&mpsc::Sender<StreamInput>> {
        let shards = u16::try_from(self.inboxes.len()).unwrap_or(u16::MAX);
        let shard = flow.connection.as_ref()?.shard(shards);
        self.inboxes.get(usize::from(shard))
    }

    /// Creates the flow of an inbound connection, assigning shards round-robin. `proxied` is true
    /// if it comes through a load balancer, and `proven` has the names in the client's certificate.
    fn new_flow(
        &self,
        listener: &StreamListener,
        addresses: ConnectionAddresses,
        proxied: bool,
        proven: TlsIdentity,
        framing: &framing::Framing,
    ) -> Flow {
        let count = self
            .accepted_count
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let shards = u16::try_from(self.inboxes.len()).unwrap_or(u16::MAX).max(1);
        let shard = u16::try_from(count % u64::from(shards)).expect("it is less than a u16");
        let mut count_of_shard = count / u64::from(shards);
        if framing.is_from_unlisted_page() {
            count_of_shard += Connection::WEB_PAGE_COUNT;
        }

        let ConnectionAddresses { local, remote } = addresses;
        let connection = Connection {
            transport: listener.transport,
            // The connection belongs to this incarnation of the node.
            incarnation: self.me.incarnation,
            // The last argument marks the number as that of an accepted connection.
            number: Connection::number(
                count_of_shard,
                ShardPosition {
                    index: shard,
                    of: shards,
                },
            ),
            local,
            proxied,
            proven,
        };
        Flow {
            connection: Some(connection.into()),
            ingress: self.me.node,
            listener: listener.index,
            remote,
            advertise: listener.advertise.clone(),
        }
    }
}

/// A bound TCP socket and its listener's configuration.
pub(crate) struct BoundStreamListener {
    /// The index among the node's listeners.
    pub(crate) index: u16,
    /// The address used in Contact and Via.
    pub(crate) advertise: Arc<str>,
    pub(crate) socket: TcpListener,
    pub(crate) config: SipListener,
}

/// The arguments of `ConnectionContext::new`.
pub(crate) struct ConnectionContextParts {
    pub(crate) me: MemberId,
    pub(crate) clock: Clock,
    pub(crate) inboxes: Arc<[mpsc::Sender<StreamInput>]>,
    pub(crate) limits: SipLimits,
    pub(crate) counters: Arc<ConnectionCounters>,
}

/// A listener that is not accepting yet.
struct PendingListener {
    listener: Arc<StreamListener>,
    socket: TcpListener,
}

/// The listeners that are not accepting yet, and the node's SIP certificates.
pub(crate) struct PendingListeners {
    listeners: Vec<PendingListener>,
    certificates: Arc<SipCertificates>,
    /// The DSCP for outbound connections.
    dscp: Option<Dscp>,
}

impl PendingListeners {
    /// The certificates, for a later reload.
    pub(crate) fn certificates(&self) -> Arc<SipCertificates> {
        self.certificates.clone()
    }
}

/// Loads the certificates and configures each listener. `sealer` has the cluster's keys, which
/// encrypt the TLS session tickets.
pub(crate) fn prepare(
    bound: Vec<BoundStreamListener>,
    config: &NodeConfig,
    sealer: &watch::Receiver<Arc<Sealer>>,
) -> Result<PendingListeners, StartError> {
    let certificates = Arc::new(SipCertificates::read(&config.certificates)?);
    let listeners = bound
        .into_iter()
        .map(|bound| {
            let (listener, socket) = StreamListener::new(bound, &certificates, sealer)?;
            Ok(PendingListener { listener, socket })
        })
        .collect::<Result<_, StartError>>()?;

    Ok(PendingListeners {
        listeners,
        certificates,
        dscp: config.dscp,
    })
}

/// The accept tasks of a running node. Dropping this closes the listeners; connections end with
/// their shards.
pub(crate) struct ListenerTasks(Vec<AbortHandle>);

impl ListenerTasks {
    /// Starts the listeners.
    pub(crate) fn open(pending: PendingListeners, context: &Arc<ConnectionContext>) -> Self {
        if pending.listeners.is_empty() {
            return Self(Vec::new());
        }

        let disconnect_after_s = pending
            .listeners
            .iter()
            .map(|PendingListener { listener, .. }| (listener.index, listener.disconnect_after_s))
            .collect();
        let shared = context.clone();
        let monitors = spawn(async move {
            let watching = shared
                .registry
                .close_unusable_periodically(&shared.readiness, disconnect_after_s);
            tokio::join!(
                shared.stall_detector.run(),
                shared.addresses.listen(),
                watching
            )
        });

        let mut tasks = vec![monitors.abort_handle()];
        for PendingListener { listener, socket } in pending.listeners {
            if let Some(address) = listener.virtual_ip {
                let watching = registry::watch_arrival(context.clone(), listener.index, address);
                tasks.push(spawn(watching).abort_handle());
            }
            let serving = spawn(accept::serve(context.clone(), listener, socket));
            tasks.push(serving.abort_handle());
        }

        Self(tasks)
    }

    /// Stops accepting connections.
    pub(crate) fn close(&self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

impl Drop for ListenerTasks {
    fn drop(&mut self) {
        self.close();
    }
}
