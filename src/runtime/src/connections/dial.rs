//! Opens outbound TCP and TLS connections on demand (FLOWS.md F6).
//!
//! With TLS, the server's certificate must match the name that was resolved (RFC 5922 7.2), and
//! this node presents the certificate for its advertised name.
//!
//! A shard cannot wait for a connection, so [`Dialer::dial`] returns a write queue at once and
//! connects in a background task.
//!
//! The shard describes the connection in a [`Flow`]. An outbound connection is always known: it
//! cannot be evicted, and does not count towards the limit per source.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::escape::Escaped;
use callring_proto::base::flow::{Flow, Transport};
use callring_proto::base::tls_failure::TlsFailure;
use callring_proto::io::FlowEnd;
use callring_proto::sip::framing::StreamFramer;
use rustls::pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::accept::configure_socket;
use super::connection::{FramedStream, run_with_queue};
use super::framing::Framing;
use super::handshakes::HANDSHAKE_TIMEOUT;
use super::host_addresses::is_unassigned;
use super::tcp_tickle::TcpTickler;
use super::tls::{self, SipCertificates};
use super::writer::{ConnectionWriter, WriteReceiver, write_queue};
use super::{ConnectionContext, PendingListeners, StreamInput};
use crate::readiness::Readiness;
use crate::util::{Dscp, HandleExt as _, Stream, locked};

/// The TCP connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why an outbound connection could not be opened.
struct DialError {
    /// The label under which the failure is counted.
    outcome: &'static str,
    reason: String,
    end: FlowEnd,
}

impl DialError {
    fn new(outcome: &'static str, reason: impl ToString) -> Self {
        Self {
            outcome,
            reason: reason.to_string(),
            end: FlowEnd::ConnectFailed,
        }
    }

    fn tls(outcome: &'static str, failure: TlsFailure, detail: impl Display) -> Self {
        Self {
            outcome,
            reason: format!("TLS handshake failed: {detail}"),
            end: FlowEnd::TlsFailed(failure),
        }
    }

    fn of_handshake(error: &io::Error) -> Self {
        match tls::failure_of(error) {
            alert @ TlsFailure::Alert(_) => Self::tls("tls", alert, alert),
            failure => Self::tls("tls", failure, error),
        }
    }
}

/// Opens outbound connections for a node's shards.
#[derive(Clone)]
pub(crate) struct Dialer {
    context: Arc<ConnectionContext>,
    certificates: Arc<SipCertificates>,
    dscp: Option<Dscp>,
    /// The listeners' bound addresses, in order.
    addresses: Arc<[SocketAddr]>,
    /// TLS connectors, by advertised name.
    connectors: Arc<Mutex<BTreeMap<Arc<str>, TlsConnector>>>,
    runtime: Handle,
    tickler: TcpTickler,
}

impl Dialer {
    /// Returns the node's readiness, which decides whether its connections stay open.
    pub(crate) fn readiness(&self) -> &Readiness {
        &self.context.readiness
    }

    /// Creates a dialer that uses the current tokio runtime.
    pub(crate) fn new(
        context: &Arc<ConnectionContext>,
        listeners: &PendingListeners,
        addresses: Arc<[SocketAddr]>,
    ) -> Self {
        Self {
            tickler: TcpTickler::new(
                context.counters.clone(),
                context.addresses.clone(),
                context.move_rate,
            ),
            context: context.clone(),
            certificates: listeners.certificates.clone(),
            dscp: listeners.dscp,
            addresses,
            connectors: Arc::default(),
            runtime: Handle::current(),
        }
    }

    /// Makes a UA reconnect after the member that had its connection has died. It sends a *TCP
    /// tickle*: a stray segment that leads to a reset of that connection.
    pub(crate) fn tickle(&self, flow: &Flow) {
        self.tickler.tickle(flow);
    }

    /// Opens the connection for `flow`. Writes are queued until it is established. If that fails,
    /// the shard receives `Ended`.
    pub(crate) fn dial(&self, flow: Flow) -> ConnectionWriter {
        let permit = self.context.admission.admit(flow.remote.ip());
        let close_signal = permit.as_ref().map(|permit| permit.close_signal.clone());
        let (writer, commands) = write_queue(close_signal.unwrap_or_default());

        let dialer = self.clone();
        let task_writer = writer.clone();
        self.runtime.spawn_boxed(async move {
            let Some(permit) = permit else {
                let error = DialError::new("full", "[limits] `connections` is reached");
                return dialer.fail(flow, &error).await;
            };
            permit.mark_known(); // exempts it from eviction and from the limit per source
            dialer.run(flow, &permit, task_writer, commands).await;
        });
        writer
    }

    /// Connects, and then runs the connection until it closes.
    async fn run(
        &self,
        flow: Flow,
        permit: &super::admission::ConnectionPermit,
        writer: ConnectionWriter,
        commands: WriteReceiver,
    ) {
        let context = &self.context;
        let started = context.clock.now();
        let stream = match self.connect(&flow).await {
            Ok(stream) => stream,
            // The request's owner has yet to learn that the virtual IP has moved.
            Err(_) if flow.source().is_some_and(is_unassigned) => {
                self.context.counters.count_failed("refused");
                return self.report_end(flow, FlowEnd::Moved).await;
            }
            Err(error) => return self.fail(flow, &error).await,
        };

        let transport = flow.transport();
        context
            .counters
            .count_opened(transport, context.clock.now().since(started));
        context.counters.count_known(transport);

        let framing = Framing::Plain(StreamFramer::new(context.clock.now()));
        let remote = flow.remote;
        let stream = FramedStream::new(stream, framing);
        let reason = run_with_queue(context, stream, permit, flow, writer, commands).await;

        // With TLS 1.3, the server checks our certificate after our part of the handshake.
        if let Some(failure) = reason.tls_failure() {
            self.log_failure(remote, transport, &DialError::tls("tls", failure, failure));
        }

        // `true`: the connection was counted as known above.
        context.counters.count_ended(transport, true, reason);
        tracing::debug!(
            %remote,
            transport = transport.uri_name(),
            why = reason.as_str(),
            "outgoing SIP connection closed"
        );
    }

    /// Opens the TCP connection, and performs the TLS handshake if the transport needs one.
    async fn connect(&self, flow: &Flow) -> Result<Box<dyn Stream>, DialError> {
        let refused = |error: io::Error| DialError::new("refused", error);
        let stream = timeout(CONNECT_TIMEOUT, self.connect_tcp(flow))
            .await
            .map_err(|_| DialError::new("slow", "TCP connect timed out"))?
            .map_err(refused)?;
        configure_socket(&stream).map_err(refused)?;
        if !flow.transport().is_secure() {
            return Ok(Box::new(stream));
        }

        // For an outbound connection, the shard fills in `proven` in advance, with the name that
        // the server's certificate must have. The handshake below is what verifies that name.
        let name = flow
            .connection
            .as_ref()
            .and_then(|connection| connection.proven.tls_names.first())
            .cloned()
            .unwrap_or_default();
        let name = ServerName::try_from(name)
            .map_err(|error| DialError::tls("tls", TlsFailure::Other, error))?;
        let connector = self
            .connector(&flow.advertise)
            .map_err(|reason| DialError::tls("tls", TlsFailure::Other, reason))?;

        let stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream))
            .await
            .map_err(|_| DialError::tls("slow", TlsFailure::TimedOut, TlsFailure::TimedOut))?
            .map_err(|error| DialError::of_handshake(&error))?;
        Ok(Box::new(stream))
    }

    /// Connects from the source address that the flow requires. Without one, connects from the
    /// listener's address, which the remote end may allow-list, or from any address if the
    /// listener's is not currently assigned to this host.
    async fn connect_tcp(&self, flow: &Flow) -> io::Result<TcpStream> {
        let listener_address = self
            .addresses
            .get(usize::from(flow.listener))
            .copied()
            .filter(|listener_address| {
                !listener_address.ip().is_unspecified()
                    && listener_address.is_ipv4() == flow.remote.is_ipv4()
            });

        let socket = match flow.remote {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(dscp) = self.dscp {
            dscp.mark(&socket)?;
        }
        if let Some(source) = flow.source() {
            socket.bind(SocketAddr::new(source, 0))?;
        } else if let Some(listener_address) = listener_address {
            // This fails if the address is not assigned to this host.
            let _ = socket.bind(SocketAddr::new(listener_address.ip(), 0));
        }
        socket.connect(flow.remote).await
    }

    /// Returns the TLS connector for `advertise`. Connectors are cached because they hold sessions.
    fn connector(&self, advertise: &Arc<str>) -> Result<TlsConnector, String> {
        let mut connectors = locked(&self.connectors);
        if let Some(cached) = connectors.get(advertise) {
            return Ok(cached.clone());
        }

        let host = advertise
            .rsplit_once(':')
            .map_or(&**advertise, |(host, _)| host);
        let connector = tls::connector(&self.certificates, host)?;
        connectors.insert(advertise.clone(), connector.clone());
        Ok(connector)
    }

    /// Logs and counts a failed connection attempt, and notifies the shard.
    async fn fail(&self, flow: Flow, error: &DialError) {
        self.log_failure(flow.remote, flow.transport(), error);
        self.report_end(flow, error.end).await;
    }

    fn log_failure(&self, remote: SocketAddr, transport: Transport, error: &DialError) {
        tracing::warn!(
            %remote,
            transport = transport.uri_name(),
            why = %Escaped(&error.reason),
            "outgoing SIP connection failed"
        );
        self.context.counters.count_failed(error.outcome);
    }

    /// Notifies the shard of a connection that was never established.
    async fn report_end(&self, flow: Flow, reason: FlowEnd) {
        if let Some(inbox) = self.context.shard_inbox(&flow) {
            // An error means that the node is stopping.
            let _ = inbox.send(StreamInput::Ended { flow, reason }).await;
        }
    }
}
