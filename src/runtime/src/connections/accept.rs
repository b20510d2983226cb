//! Accepts inbound SIP connections: reads the PROXY header, applies admission control, and performs
//! the TLS and WebSocket handshakes.
//!
//! A connection passes three stages. [`accept`] takes it from the kernel's backlog, but only while
//! few others wait for a handshake. [`set_up`] finds its source address, obtains a permit for that
//! source and performs the handshakes. [`run_connection`] then runs it in a new task, so that the
//! memory of the handshakes is freed.
//!
//! Once the node has been cut off from the cluster for some seconds, the listener refuses
//! connections. The module `readiness` defines that state.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use callring_proto::base::escape::Escaped;
use callring_proto::base::flow::{Flow, TlsIdentity, Transport};
use callring_proto::base::time::Instant;
use callring_proto::shard::Scope;
use callring_proto::sip::framing::StreamFramer;
use callring_proto::sip::locator::Sealer;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::BACKLOG;
use super::admission::ConnectionPermit;
use super::connection::{FramedStream, run_inbound};
use super::framing::Framing;
use super::handshakes::HANDSHAKE_TIMEOUT;
use super::tls::{self, SipCertificates};
use super::websocket::{HEAD_BYTES_MAX, SipWebSocket, UpgradePolicy};
use super::{BoundStreamListener, ConnectionAddresses, ConnectionContext, proxy_protocol};
use crate::config::StartError;
use crate::readiness::{DISCONNECT_AFTER_S, DISCONNECT_VIRTUAL_IP_AFTER_S};
use crate::util::spawn;

/// The idle time before TCP keep-alive probes start, and their interval.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The delay after a failed `accept`, which avoids a busy loop.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The settings of a TCP, TLS or WebSocket listener.
pub(super) struct StreamListener {
    pub(super) index: u16,
    pub(super) transport: Transport,
    pub(super) advertise: Arc<str>,
    /// The listener's IP address, if it is a virtual IP that can move between machines.
    pub(super) virtual_ip: Option<IpAddr>,
    /// How long the node must have been cut off from most members before it closes this listener's
    /// connections.
    pub(super) disconnect_after_s: u32,
    tls: Option<TlsAcceptor>,
    websocket: Option<UpgradePolicy>,
    /// The load balancers whose connections begin with a PROXY header.
    proxies: Vec<IpAddr>,
}

impl StreamListener {
    /// Builds the settings of a bound listener, and returns them with its socket. `sealer` has the
    /// cluster's keys, which encrypt the TLS session tickets.
    pub(super) fn new(
        bound: BoundStreamListener,
        certificates: &Arc<SipCertificates>,
        sealer: &watch::Receiver<Arc<Sealer>>,
    ) -> Result<(Arc<Self>, std::net::TcpListener), StartError> {
        let BoundStreamListener {
            index,
            advertise,
            socket,
            config,
        } = bound;

        let host = advertise
            .rsplit_once(':')
            .map_or(&*advertise, |(host, _)| host);
        let clients = config.clients_pem.as_deref();
        let tls = if config.transport.is_secure() {
            Some(tls::acceptor(certificates, host, clients, sealer)?)
        } else {
            None
        };

        let bound_ip = Some(config.listen.ip()).filter(|address| !address.is_unspecified());
        let advertised_ip = host.trim_matches(['[', ']']).parse().ok();
        // `Scope::Node` means that the advertised address does not outlive this node.
        let virtual_ip = if config.scope == Scope::Node {
            None
        } else {
            config.shared_ip().or(advertised_ip)
        };

        // If a listener is bound to the virtual IP that it advertises, its endpoints have no other
        // address to try until that IP moves to another node. It therefore keeps its connections
        // for longer.
        let advertises_bound_virtual_ip = virtual_ip.is_some() && bound_ip == advertised_ip;
        let disconnect_after_s = if advertises_bound_virtual_ip {
            DISCONNECT_VIRTUAL_IP_AFTER_S
        } else {
            DISCONNECT_AFTER_S
        };

        let listener = Self {
            virtual_ip,
            disconnect_after_s,
            index,
            transport: config.transport,
            tls,
            websocket: config.transport.is_web().then_some(UpgradePolicy {
                path: config.path,
                origins: config.origins,
            }),
            proxies: config.proxies,
            advertise,
        };
        Ok((Arc::new(listener), socket))
    }
}

/// Accepts connections.
pub(super) async fn serve(
    context: Arc<ConnectionContext>,
    listener: Arc<StreamListener>,
    socket: std::net::TcpListener,
) {
    let transport = listener.transport.uri_name();
    let advertise = &*listener.advertise;

    if let Err(error) = accept_while_ready(&context, &listener, socket).await {
        tracing::error!(transport, advertise, %error, "cannot open a SIP listener");
    }
}

/// Accepts connections, but refuses them while this node is cut off from most members, so that
/// endpoints move to other nodes (PROTOCOL.md rule 39). Accepting and then closing a connection
/// would not do, because endpoints try their next address only if the connection attempt fails.
async fn accept_while_ready(
    context: &Arc<ConnectionContext>,
    listener: &Arc<StreamListener>,
    mut socket: std::net::TcpListener,
) -> io::Result<()> {
    let mut cut_off_s = context.readiness.cut_off_s.subscribe();
    let address = socket.local_addr()?;
    // Endpoints reconnect as soon as their connections are closed, so the listener starts to refuse
    // a second before that.
    let refuse_after_s = listener.disconnect_after_s - 1;

    loop {
        let listening = TcpListener::from_std(socket)?;
        tokio::select! {
            () = accept(context, listener, &listening) => return Ok(()),
            _ = cut_off_s.wait_for(|seconds| *seconds >= refuse_after_s) => {}
        }

        // After a shutdown of a listening socket, Linux resets new connections, but keeps the
        // socket's address and options.
        socket = listening.into_std()?;
        if let Err(error) = SockRef::from(&socket).shutdown(Shutdown::Read) {
            tracing::warn!(%address, %error, "cannot refuse SIP connections, so they wait instead");
        }
        // The context keeps the sender, so this cannot fail.
        let _ = cut_off_s.wait_for(|seconds| *seconds == 0).await;

        // The shutdown has released the port only if the kernel had chosen it. Otherwise the socket
        // is still bound, and this call fails harmlessly.
        let _ = SockRef::from(&socket).bind(&address.into());
        SockRef::from(&socket).listen(BACKLOG)?;
    }
}

/// Accepts connections, and sets each up in a task of its own.
async fn accept(
    context: &Arc<ConnectionContext>,
    listener: &Arc<StreamListener>,
    socket: &TcpListener,
) {
    let transport = listener.transport.uri_name();
    let advertise = &*listener.advertise;
    while let Ok(pending_slot) = context.pending_accepts.clone().acquire_owned().await {
        match socket.accept().await {
            Ok((stream, remote)) => {
                spawn(set_up(
                    context.clone(),
                    listener.clone(),
                    stream,
                    remote,
                    pending_slot,
                ));
            }
            Err(error) => {
                tracing::warn!(
                    transport,
                    advertise,
                    %error,
                    "cannot accept a SIP connection; still listening"
                );
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Sets up one connection, and spawns the task that runs it. `pending_slot` is the connection's
/// place among the limited number that wait for a handshake.
async fn set_up(
    context: Arc<ConnectionContext>,
    listener: Arc<StreamListener>,
    mut stream: TcpStream,
    tcp_source: SocketAddr,
    pending_slot: OwnedSemaphorePermit,
) {
    let Ok(local) = configure_socket(&stream) else {
        return; // already closed
    };

    let proxied = listener.proxies.contains(&tcp_source.ip().to_canonical());
    let mut remote = tcp_source;
    if proxied {
        match timeout(HANDSHAKE_TIMEOUT, proxy_protocol::read_source(&mut stream)).await {
            Ok(Ok(source)) => remote = source.unwrap_or(tcp_source),
            Ok(Err(error)) => {
                return record_failure(&context, "proxy", tcp_source, &error.to_string());
            }
            Err(_) => {
                return record_failure(
                    &context,
                    "proxy",
                    tcp_source,
                    "timed out waiting for the PROXY header",
                );
            }
        }
    }

    let Some(permit) = context.admission.admit(remote.ip()).map(Box::new) else {
        let reason = "[limits] `connections` is reached";
        return record_failure(&context, "full", remote, reason);
    };

    let mut pending_slot = Some(pending_slot);
    if !permit.try_serve() {
        // This connection must wait for others from its source. It gives up its place among the
        // pending accepts, so that one source cannot block all others.
        pending_slot = None;
        tokio::select! {
            () = permit.wait_to_be_served() => {}
            _ = permit.close_signal.wait() => return context.counters.count_failed("full"),
        }
    }

    context.handshakes.wait_in_queue().await;
    drop(pending_slot);

    let incoming = IncomingConnection {
        context: context.clone(),
        listener: listener.clone(),
        permit,
        addresses: ConnectionAddresses { local, remote },
        proxied,
        started: context.clock.now(),
    };

    let Some(tls) = &listener.tls else {
        return incoming.establish(stream, TlsIdentity::default()).await;
    };
    // Boxed, so that waiting and non-TLS connections do not pay for the handshake's state.
    Box::pin(incoming.accept_tls(tls, stream)).await;
}

/// An admitted connection that is ready for its handshakes.
struct IncomingConnection {
    context: Arc<ConnectionContext>,
    listener: Arc<StreamListener>,
    permit: Box<ConnectionPermit>,
    addresses: ConnectionAddresses,
    /// Whether the connection comes through one of the listener's load balancers.
    proxied: bool,
    /// When the handshakes began, after all waiting.
    started: Instant,
}

impl IncomingConnection {
    /// Performs the TLS handshake, then continues with `establish`.
    async fn accept_tls(self, tls: &TlsAcceptor, stream: TcpStream) {
        let context = &self.context;
        let remote = self.addresses.remote;

        // Move the socket to the handshake runtime and back. Otherwise each step would wake two
        // threads.
        let tls = tls.clone();
        let stream = stream.into_std();
        let work = async move {
            let stream = TcpStream::from_std(stream?)?;
            stream.readable().await?;
            // After a flood, many clients in the queue have already given up. Skip them, so that
            // the clients behind them do not wait for signatures that nobody needs.
            if is_half_closed(&stream) {
                let reason = "the client disconnected before the handshake started";
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
            }
            tls.accept(stream).await
        };

        let result = tokio::select! {
            result = context.handshakes.run(Box::pin(work)) => result,
            _ = self.permit.close_signal.wait() => return context.counters.count_failed("full"),
        };

        match result {
            Some(Ok(mut stream)) => {
                if let Err(error) = reregister(stream.get_mut().0) {
                    return record_failure(context, "full", remote, &error.to_string());
                }
                let tls_names = tls::names(stream.get_ref().1.peer_certificates());
                self.establish(stream, TlsIdentity { tls_names }).await;
            }
            Some(Err(error)) => {
                let reason = format!("TLS handshake failed: {error}");
                record_failure(context, "tls", remote, &reason);
            }
            None => record_failure(context, "slow", remote, "TLS handshake timed out"),
        }
    }

    /// Performs any WebSocket upgrade and spawns the connection's task. `client_identity` has the
    /// names in the client's certificate, if it has presented one.
    async fn establish(
        self,
        mut stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        client_identity: TlsIdentity,
    ) {
        let context = &self.context;
        let remote = self.addresses.remote;

        let upgraded = tokio::select! {
            upgraded = timeout(HANDSHAKE_TIMEOUT, self.upgrade(&mut stream)) => upgraded,
            _ = self.permit.close_signal.wait() => return context.counters.count_failed("full"),
        };
        let framing = match upgraded {
            Ok(Ok(framing)) => framing,
            Ok(Err(reason)) => return record_failure(context, "websocket", remote, &reason),
            Err(_) => {
                return record_failure(
                    context,
                    "slow",
                    remote,
                    "timed out waiting for the WebSocket upgrade request",
                );
            }
        };

        let transport = self.listener.transport;
        let flow = context.new_flow(
            &self.listener,
            self.addresses,
            self.proxied,
            client_identity,
            &framing,
        );
        context
            .counters
            .count_opened(transport, context.clock.now().since(self.started));
        let stream = FramedStream::new(stream, framing);
        spawn(run_connection(self.context, stream, self.permit, flow));
    }

    /// Performs the upgrade on a WebSocket listener, and returns the connection's framing.
    async fn upgrade(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> Result<Framing, String> {
        let Some(policy) = &self.listener.websocket else {
            return Ok(Framing::Plain(StreamFramer::new(self.context.clock.now())));
        };

        let mut received = BytesMut::new();
        let head = loop {
            // The end of the head may span two reads, so the last three bytes are searched again.
            let searched = received.len().saturating_sub(3);
            match stream.read_buf(&mut received).await {
                Ok(0) => {
                    return Err("closed before the WebSocket upgrade request was complete".into());
                }
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            }

            if let Some(at) = received[searched..]
                .windows(4)
                .position(|window| window == b"\r\n\r\n")
            {
                break received.split_to(searched + at + 4);
            }
            if received.len() > HEAD_BYTES_MAX {
                return Err("the headers of the WebSocket upgrade request are too large".into());
            }
        };

        let (response, opened) = SipWebSocket::open(&head, policy);
        stream
            .write_all(&response)
            .await
            .map_err(|error| error.to_string())?;
        stream.flush().await.map_err(|error| error.to_string())?;

        let mut framing = Framing::websocket(opened?);
        // Bytes that have followed the upgrade request already belong to the WebSocket.
        if !received.is_empty() {
            framing.push(&received, self.context.clock.now());
        }
        Ok(framing)
    }
}

/// Runs an established connection until it closes.
async fn run_connection<S: AsyncRead + AsyncWrite + Send>(
    context: Arc<ConnectionContext>,
    stream: FramedStream<S>,
    permit: Box<ConnectionPermit>,
    flow: Flow,
) {
    let transport = flow.transport();
    let remote = flow.remote;
    let reason = run_inbound(&context, stream, &permit, flow).await;

    // A connection is *known* once a call or a REGISTER was accepted on it.
    context
        .counters
        .count_ended(transport, permit.is_known(), reason);
    tracing::debug!(
        %remote,
        transport = transport.uri_name(),
        why = reason.as_str(),
        "incoming SIP connection closed"
    );
}

/// Sets the socket options and returns the local address.
pub(super) fn configure_socket(stream: &TcpStream) -> io::Result<SocketAddr> {
    stream.set_nodelay(true)?;
    let keep_alive = TcpKeepalive::new()
        .with_time(KEEP_ALIVE)
        .with_interval(KEEP_ALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keep_alive)?;
    stream.local_addr()
}

/// Returns true if the client has closed its sending side.
fn is_half_closed(stream: &TcpStream) -> bool {
    #[cfg(target_os = "linux")]
    let ended = PollFlags::RDHUP;
    #[cfg(not(target_os = "linux"))]
    let ended = PollFlags::HUP;
    let at_once = Timespec::default();
    poll(&mut [PollFd::new(stream, ended)], Some(&at_once)) == Ok(1)
}

/// Registers the socket with the current runtime.
fn reregister(stream: &mut TcpStream) -> io::Result<()> {
    *stream = TcpStream::from_std(SockRef::from(&*stream).try_clone()?.into())?;
    Ok(())
}

/// Counts and logs a connection that failed before it was established. `outcome` is the label under
/// which it is counted.
fn record_failure(
    context: &ConnectionContext,
    outcome: &'static str,
    remote: SocketAddr,
    reason: &str,
) {
    context.counters.count_failed(outcome);
    tracing::info!(%remote, why = %Escaped(reason), "incoming SIP connection failed");
}
