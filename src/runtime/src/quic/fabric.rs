//! The QUIC endpoint, and the fabric's API for the control task and the node handle.
//!
//! The control task, which runs the membership protocol, sets the members to link to, and calls the
//! periodic methods here. Dialled and accepted connections both end in [`Fabric::run_link`], which
//! keeps one link per node.
//!
//! Shards, the node's worker threads, do not use this API. They send through a `LinkSender`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::view::View;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::FabricInput;
use super::link::{self, CloseCode, Link, RemoteMember};
use super::link_table::{LinkEntry, LinkTable};
use super::old_release;
use super::packet_loss::LossWindow;
use super::quinn_runtime::QuinnRuntime;
use super::rpc::{self, AdminService, FabricError};
use super::socket::FabricSocket;
use super::tls::FabricTls;
use super::{accept, dial, port_check};
use crate::config::StartError;
use crate::pki::{Pki, Revocations};
use crate::stats::{FabricCounters, FabricStats, LinkStats};
use crate::udp;
use crate::util::{Clock, HandleExt as _, locked, read_locked, write_locked};

/// How long to wait for the final packets to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for handing one message of chitchat, the library that gossips the members' metadata,
/// to QUIC.
const METADATA_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the time of a member's last packet is kept.
const ACTIVITY_MEMORY: Duration = Duration::from_secs(60);

/// An event from the fabric to the control task.
#[derive(Debug)]
pub(crate) enum FabricEvent {
    /// A link was established.
    LinkUp(RemoteMember),
    /// A link was closed.
    LinkDown(RemoteMember),
    /// A membership datagram arrived from the given node.
    MembershipDatagram(NodeId, Bytes),
    /// A member knows a later incarnation with this node's name.
    Superseded(Incarnation),
    /// The given member's process has ended: its cluster port is closed, or belongs to another
    /// node.
    Stopped(MemberId),
}

/// A seed's response to a starting node's incarnation query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeedResponse {
    /// The highest incarnation number known for the starting node's name.
    pub(crate) highest_incarnation_number: u32,
    /// Whether the seed itself already has an incarnation.
    pub(crate) is_member: bool,
}

/// The arguments of `Fabric::start`.
pub(crate) struct FabricConfig<'a> {
    pub(crate) name: &'a str,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) pki: &'a Pki,
    pub(crate) inboxes: Arc<[mpsc::Sender<FabricInput>]>,
    pub(crate) clock: Clock,
    pub(crate) events: mpsc::Sender<FabricEvent>,
    /// Receives chitchat messages, with their sender's address.
    pub(crate) metadata: mpsc::Sender<(SocketAddr, Bytes)>,
    /// The runtime for links. Slower work runs on the runtime that starts the fabric.
    pub(crate) link_runtime: Handle,
}

/// A node's QUIC endpoint and its links to other nodes.
pub(crate) struct Fabric {
    pub(super) endpoint: quinn::Endpoint,
    /// The current TLS configuration.
    pub(super) tls: Mutex<FabricTls>,
    pub(super) name: Arc<str>,
    pub(super) node: NodeId,
    /// The advertised cluster address.
    pub(super) address: SocketAddr,
    /// The input queues of the shards, by index.
    pub(super) inboxes: Arc<[mpsc::Sender<FabricInput>]>,
    pub(super) clock: Clock,
    pub(super) counters: Arc<FabricCounters>,
    pub(super) events: mpsc::Sender<FabricEvent>,
    /// Received metadata gossip, with the address of its sender.
    metadata: mpsc::Sender<(SocketAddr, Bytes)>,
    link_runtime: Handle,
    /// The runtime for slow work, such as serving other members' requests.
    pub(super) background: Handle,
    /// The PKI at startup. The private key and cluster ID never change.
    pub(crate) pki: Pki,
    /// All known revocations.
    pub(crate) revoked: watch::Sender<Revocations>,
    /// Held while the revocations are being saved.
    pub(super) save_lock: tokio::sync::Mutex<()>,
    /// Becomes true when the fabric starts to close.
    closing: watch::Sender<bool>,
    /// The handler for other members' requests, once one is installed.
    service: RwLock<Option<AdminService>>,
    /// Produces the report on when each node last served, which a restarted member requests to
    /// assess its stored records. It is set if this node has a store.
    pub(super) store_reporter: std::sync::OnceLock<crate::store::Reporter>,
    /// The links and the state of dialling. The lock is never held across an `await`.
    table: Mutex<LinkTable>,
}

impl Fabric {
    /// Binds the endpoint and starts accepting. No link is established before
    /// [`Fabric::set_incarnation`].
    pub(crate) fn start(config: FabricConfig<'_>) -> Result<Arc<Self>, StartError> {
        let tls = FabricTls::new(config.pki, config.name)?;
        let failed = |source| StartError::Bind {
            address: config.listen,
            source,
        };
        let socket = udp::open(config.listen, udp::BindOptions::default()).map_err(failed)?;

        let background = Handle::current();
        let entered = config.link_runtime.enter();
        let (socket, closed_ports) = FabricSocket::new(socket).map_err(failed)?;
        let endpoint = quinn::Endpoint::new_with_abstract_socket(
            quinn::EndpointConfig::default(),
            Some(tls.server.clone()),
            socket,
            Arc::new(QuinnRuntime),
        )
        .map_err(failed)?;
        drop(entered);

        let bound = endpoint.local_addr().map_err(failed)?;
        let address = match config.advertise {
            Some(address) if address.port() == 0 => SocketAddr::new(address.ip(), bound.port()),
            Some(address) => address,
            None if bound.ip().is_unspecified() => {
                return Err(StartError::NoAddress {
                    what: "cluster listener",
                    address: bound,
                });
            }
            None => bound,
        };

        let fabric = Arc::new(Self {
            endpoint,
            tls: Mutex::new(tls),
            name: config.name.into(),
            node: NodeId::of(config.name),
            address,
            inboxes: config.inboxes,
            clock: config.clock,
            counters: Arc::default(),
            events: config.events,
            metadata: config.metadata,
            link_runtime: config.link_runtime,
            background,
            pki: config.pki.clone(),
            revoked: watch::Sender::new(config.pki.revoked.clone()),
            save_lock: tokio::sync::Mutex::default(),
            closing: watch::Sender::new(false),
            service: RwLock::default(),
            store_reporter: std::sync::OnceLock::new(),
            table: Mutex::default(),
        });

        fabric.link_runtime.spawn_boxed(accept::run(fabric.clone()));
        let reports = port_check::watch_links(Arc::downgrade(&fabric), closed_ports);
        fabric.link_runtime.spawn_boxed(reports);
        Ok(fabric)
    }

    /// The advertised cluster address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn bound(&self) -> Option<SocketAddr> {
        self.endpoint.local_addr().ok()
    }

    /// Sets this node's incarnation, and closes the links of any previous one.
    pub(crate) fn set_incarnation(&self, incarnation: Incarnation) {
        let mut table = self.table();
        if table.incarnation == Some(incarnation) {
            return;
        }

        table.incarnation = Some(incarnation);
        for entry in table.links.values() {
            link::close(&entry.connection, CloseCode::Replaced, "new incarnation");
        }
    }

    /// Records the incarnations and addresses in `view`, and makes its other live members the ones
    /// to dial.
    pub(crate) fn set_view(&self, view: &View) {
        let now = self.clock.now();
        let mut table = self.table();
        for member in view.members() {
            table.record_incarnation(member.id.node, member.id.incarnation);
        }

        table.member_addresses = view
            .members()
            .iter()
            .map(|member| (member.id, member.cluster_addr))
            .collect();
        table
            .displaced
            .retain(|member| view.member(*member).is_some());

        old_release::unlink(&mut table, view);

        let wanted: BTreeMap<_, _> = view
            .live()
            .filter(|member| member.id.node != self.node)
            .map(|member| (member.id, member.cluster_addr))
            .collect();
        table.set_wanted(wanted, self.node, now);
    }

    /// Starts dialling the unlinked members whose back-off has passed. Called periodically.
    pub(crate) fn dial_due(self: &Arc<Self>) {
        let due = self.table().addresses_to_dial(self.clock.now());
        for address in due {
            self.dial(address);
        }
    }

    /// Sends a membership datagram. Without a link, drops it and dials in the background.
    pub(crate) fn send_membership_datagram(self: &Arc<Self>, to: SocketAddr, bytes: Bytes) {
        let table = self.table();
        let Some(entry) = table.link_at(to) else {
            drop(table);
            self.counters.datagrams_dropped.increment();
            self.dial(to);
            return;
        };

        match entry.connection.send_datagram(bytes) {
            Ok(()) => self.counters.datagrams_out.increment(),
            Err(_) => self.counters.datagrams_dropped.increment(),
        }
    }

    /// Dials an address in the background, unless a dial is in progress or backing off.
    pub(crate) fn dial(self: &Arc<Self>, address: SocketAddr) {
        let mut table = self.table();
        if address == self.address || !table.may_dial(address, self.clock.now()) {
            return;
        }

        table.begin_dial(address);
        drop(table);
        self.link_runtime
            .spawn_boxed(dial::run(self.clone(), address));
    }

    /// Queries the node at `address` for the highest incarnation number it knows for this node's
    /// name.
    pub(crate) async fn query_incarnation(
        self: &Arc<Self>,
        address: SocketAddr,
    ) -> Result<SeedResponse, String> {
        let fabric = self.clone();
        let task = self
            .link_runtime
            .spawn(async move { dial::query_incarnation(&fabric, address).await });
        let response = task.await.map_err(|error| error.to_string())?;
        response.map_err(|error| error.to_string())
    }

    /// Returns the members from which packets have arrived since the last call.
    pub(crate) fn take_active_members(&self) -> Vec<MemberId> {
        let mut table = self.table();
        let now = self.clock.now();

        let mut active = Vec::new();
        for entry in table.links.values_mut() {
            let packets = entry.connection.stats().udp_rx.datagrams;
            if packets != entry.packets_seen {
                entry.packets_seen = packets;
                active.push(entry.remote.member);
            }
        }

        table
            .last_packets
            .retain(|_, at| now.since(*at) < ACTIVITY_MEMORY);
        table
            .last_packets
            .extend(active.iter().map(|member| (*member, now)));
        active
    }

    /// Returns the members that were active within `span`.
    #[cfg(feature = "server")]
    pub(crate) fn recently_active(&self, span: Duration) -> Vec<MemberId> {
        let table = self.table();
        let now = self.clock.now();
        table
            .last_packets
            .iter()
            .filter(|(_, at)| now.since(**at) < span)
            .map(|(member, _)| *member)
            .collect()
    }

    /// Samples the packet loss of each link. Called periodically.
    pub(crate) fn sample_loss(&self) {
        for entry in self.table().links.values_mut() {
            let path = entry.connection.stats().path;
            entry.loss.sample(path.sent_packets, path.lost_packets);
        }
    }

    /// Returns the recent packet loss of each link.
    #[cfg(feature = "server")]
    pub(crate) fn link_losses(&self) -> Vec<super::LinkLoss> {
        let report = |entry: &LinkEntry| entry.loss.report(&entry.remote.name);
        self.table().links.values().map(report).collect()
    }

    /// Checks for every other live member whether its cluster port is closed, at most once per
    /// interval. Called periodically while no packets arrive from any member.
    pub(crate) fn check_all_ports(self: &Arc<Self>) {
        let due = self.table().begin_port_checks(self.clock.now());
        for (address, member) in due {
            self.check_port(address, member);
        }
    }

    /// Notifies the shards if the member's port is closed. Returns at once.
    pub(crate) fn check_port(self: &Arc<Self>, address: SocketAddr, member: MemberId) {
        self.link_runtime
            .spawn_boxed(port_check::run(self.clone(), address, member));
    }

    /// Sends one chitchat message, or drops it if there is no link.
    pub(crate) async fn send_metadata(&self, to: SocketAddr, message: Bytes) {
        let link = self
            .table()
            .link_at(to)
            .map(|entry| entry.connection.clone());
        if let Some(connection) = link {
            let sent = link::write_metadata(&connection, message);
            if let Ok(Err(error)) = timeout(METADATA_TIMEOUT, sent).await {
                tracing::debug!(%to, error, "metadata not sent");
            }
        }
    }

    /// Queues a received chitchat message.
    pub(super) fn on_metadata(&self, from: SocketAddr, message: Bytes) {
        // If the queue is full, the next gossip round makes up for it.
        let _ = self.metadata.try_send((from, message));
    }

    /// Sends a request to a member's admin service.
    pub(crate) async fn request(&self, node: NodeId, request: &[u8]) -> Result<Bytes, FabricError> {
        let link = self
            .table()
            .links
            .get(&node)
            .map(|entry| entry.connection.clone());
        let connection = link.ok_or(FabricError::NoLink)?;
        rpc::request(&connection, request).await
    }

    /// Installs the handler for other members' requests.
    pub(crate) fn set_admin_service(&self, service: AdminService) {
        *write_locked(&self.service) = Some(service);
    }

    pub(super) fn admin_service(&self) -> Option<AdminService> {
        read_locked(&self.service).clone()
    }

    /// Returns a snapshot of the links and the counters.
    pub(crate) fn stats(&self) -> FabricStats {
        let links = self.table().links.values().map(link_stats).collect();
        FabricStats {
            links,
            totals: self.counters.snapshot(),
        }
    }

    /// Closes every link and the endpoint, and waits briefly for the links to end and the final
    /// packets to be sent.
    pub(crate) async fn close(&self) {
        self.closing.send_replace(true);
        let entries: Vec<_> = {
            let mut table = self.table();
            table.incarnation = None;
            std::mem::take(&mut table.links).into_values().collect()
        };

        let code = quinn::VarInt::from_u32(CloseCode::Stopping as u32);
        self.endpoint.close(code, b"stopping");
        for entry in entries {
            let _ = timeout(CLOSE_TIMEOUT, entry.ended).await;
        }
        let _ = timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }

    /// Closes the endpoint without waiting for anything.
    pub(crate) fn close_without_waiting(&self) {
        self.closing.send_replace(true);
        self.table().incarnation = None;
        let code = quinn::VarInt::from_u32(CloseCode::Stopping as u32);
        self.endpoint.close(code, b"stopping");
    }

    /// Waits until the fabric is closed and its final packets are sent.
    pub(crate) async fn wait_until_closed(&self) {
        // This cannot fail, because the fabric owns the sender.
        let _ = self.closing.subscribe().wait_for(|closing| *closing).await;
        let _ = timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }

    /// Closes the connection to a node, to simulate a network failure.
    #[cfg(test)]
    pub(crate) fn cut(&self, node: NodeId) {
        if let Some(entry) = self.table().links.get(&node) {
            link::close(&entry.connection, CloseCode::Stream, "cut");
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, LinkTable> {
        locked(&self.table)
    }

    /// Registers the connection as a link and runs it until it ends. Closes it instead if a newer
    /// link exists or this node's incarnation has changed.
    pub(super) async fn run_link(self: &Arc<Self>, pending: PendingLink) {
        let PendingLink {
            connection,
            remote,
            incarnation,
            session,
            dialled,
            streams: (replication_out, replication_in),
        } = pending;

        let node = remote.member.node;
        let (end, ended) = oneshot::channel();
        let predecessor = {
            let mut table = self.table();
            let has_incarnation_changed = table.incarnation != Some(incarnation);
            if has_incarnation_changed
                || table.has_link_with_precedence(node, remote.member.incarnation, session)
            {
                link::close(&connection, CloseCode::Replaced, "duplicate link");
                return;
            }

            let entry = LinkEntry {
                remote: remote.clone(),
                session,
                connection: connection.clone(),
                dialled,
                ended,
                packets_seen: 0,
                loss: LossWindow::default(),
            };
            table.record_incarnation(node, remote.member.incarnation);
            table.reset_backoff();
            let displaced = table.record_link_address(&remote, connection.remote_address());
            for member in displaced {
                self.check_port(remote.address, member);
            }
            table.links.insert(node, entry)
        };

        // The shards must receive the old link's `Down` before the new link's `Up`.
        if let Some(old) = predecessor {
            link::close(
                &old.connection,
                CloseCode::Replaced,
                "replaced by a newer link",
            );
            let _ = old.ended.await;
        }

        let link = Link {
            fabric: self.clone(),
            connection,
            remote: remote.clone(),
            session,
            replication_out,
            replication_in,
        };
        link.run().await;

        // A newer link may have replaced the entry, and must then be left alone.
        let mut table = self.table();
        if table
            .links
            .get(&node)
            .is_some_and(|entry| entry.session == session)
        {
            table.links.remove(&node);
            table.schedule_redial(self.node, &remote, self.clock.now(), jitter());
        }
        let _ = end.send(());
    }
}

/// A connection that has completed the hello exchange.
pub(super) struct PendingLink {
    pub(super) connection: quinn::Connection,
    pub(super) remote: RemoteMember,
    /// The incarnation that this node sent in its hello.
    pub(super) incarnation: Incarnation,
    /// Numbers the links between two nodes. Of two links, the higher session wins.
    pub(super) session: u64,
    /// Whether this node opened the connection.
    pub(super) dialled: bool,
    /// The stream of the hello exchange, which goes on to carry replication.
    pub(super) streams: (quinn::SendStream, quinn::RecvStream),
}

fn link_stats(entry: &LinkEntry) -> LinkStats {
    let member: MemberId = entry.remote.member;
    let rtt = entry.connection.rtt().as_micros();
    let stats = entry.connection.stats();
    LinkStats {
        name: entry.remote.name.to_string(),
        member,
        session: entry.session,
        dialled: entry.dialled,
        remote: entry.connection.remote_address(),
        rtt_us: u64::try_from(rtt).unwrap_or(u64::MAX),
        lost_packets: stats.path.lost_packets,
        sent_bytes: stats.udp_tx.bytes,
    }
}

/// A random number for back-off jitter. Its quality does not matter.
pub(super) fn jitter() -> u32 {
    getrandom::u32().unwrap_or(u32::MAX / 2)
}
