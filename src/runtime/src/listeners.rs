//! Binds the configured SIP listeners. This happens first at startup, so that a port conflict is
//! reported immediately.
//!
//! A UDP listener gets one socket per shard, so that each shard reads its own datagrams. A TCP, TLS
//! or WebSocket listener has one socket, whose connections are spread over the shards later. An
//! address that this host does not have yet, such as a virtual IP, is bound all the same.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use callring_proto::shard::{Listener, SharedAddress};
use callring_proto::sip::locator::Sealer;
use socket2::{Domain, Protocol, Socket, Type};

use crate::config::{NodeConfig, SipListener, StartError};
use crate::connections::{self, BACKLOG, BoundStreamListener};
use crate::util::Dscp;
use crate::{routes, udp};

/// All bound SIP listeners of a node.
pub(crate) struct BoundListeners {
    /// The listeners as the shards see them.
    pub(crate) descriptors: Vec<Listener>,
    /// The bound and the advertised address of each listener.
    pub(crate) addresses: Vec<(SocketAddr, Arc<str>)>,
    /// The bound address of each listener, as `TRANSPORT://ADDRESS`.
    pub(crate) urls: Vec<String>,
    /// The UDP sockets of each shard.
    pub(crate) sockets: Vec<Sockets>,
    /// The listeners for connection-oriented transports.
    pub(crate) stream_listeners: connections::PendingListeners,
}

/// A listener whose address has been bound.
struct BoundListener {
    address: SocketAddr,
    descriptor: Listener,
    sockets: ListenerSockets,
    config: SipListener,
}

enum ListenerSockets {
    /// One socket per shard.
    Datagrams(Vec<UdpSocket>),
    Connections(TcpListener),
}

impl ListenerSockets {
    fn mark(&self, dscp: Dscp) -> io::Result<()> {
        match self {
            Self::Datagrams(sockets) => sockets.iter().try_for_each(|socket| dscp.mark(socket)),
            Self::Connections(socket) => dscp.mark(socket),
        }
    }
}

/// One shard's socket of a UDP listener.
pub(crate) struct ShardSocket {
    /// The listener's index.
    pub(crate) listener: u16,
    pub(crate) socket: UdpSocket,
    pub(crate) advertise: Arc<str>,
}

/// One shard's UDP sockets.
pub(crate) type Sockets = Vec<ShardSocket>;

/// Binds all configured listeners. `sealer` has the cluster's keys, which encrypt the TLS session
/// tickets.
pub(crate) fn listen(
    config: &NodeConfig,
    sealer: &tokio::sync::watch::Receiver<Arc<Sealer>>,
) -> Result<BoundListeners, StartError> {
    let shards = config.shards;
    let bound: Vec<BoundListener> = config
        .sip
        .iter()
        .map(|listener| bind(listener, shards))
        .collect::<Result<_, _>>()?;
    if let Some(dscp) = config.dscp {
        for listener in &bound {
            listener
                .sockets
                .mark(dscp)
                .map_err(|source| StartError::System {
                    what: "cannot set the DSCP of a SIP listener",
                    source,
                })?;
        }
    }

    let descriptors = bound
        .iter()
        .map(|listener| listener.descriptor.clone())
        .collect();
    let addresses = bound
        .iter()
        .map(|listener| (listener.address, listener.descriptor.advertise.clone()))
        .collect();
    let urls = bound
        .iter()
        .map(|listener| {
            let transport = listener.descriptor.transport.uri_name();
            format!("{transport}://{}", listener.address)
        })
        .collect();

    let (sockets, stream_listeners) = split_sockets(bound, shards);
    Ok(BoundListeners {
        descriptors,
        addresses,
        urls,
        sockets,
        stream_listeners: connections::prepare(stream_listeners, config, sealer)?,
    })
}

fn bind(listener: &SipListener, shards: u16) -> Result<BoundListener, StartError> {
    let listen = listener.listen;
    let sockets = if listener.transport.is_stream() {
        bind_tcp(listen).map(|(address, socket)| (address, ListenerSockets::Connections(socket)))
    } else {
        udp::bind(listen, shards)
            .map(|(address, sockets)| (address, ListenerSockets::Datagrams(sockets)))
    };
    let (address, sockets) = sockets.map_err(|source| StartError::Bind {
        address: listen,
        source,
    })?;

    let advertise = match (&listener.advertise, listener.virtual_ip) {
        (Some(name), _) => name.as_str().into(),
        (None, Some(ip)) => SocketAddr::new(ip, address.port()).to_string().into(),
        (None, None) if address.ip().is_unspecified() => {
            return Err(StartError::NoAddress {
                what: "SIP listener",
                address,
            });
        }
        (None, None) => address.to_string().into(),
    };

    Ok(BoundListener {
        address,
        descriptor: Listener {
            transport: listener.transport,
            advertise,
            scope: listener.scope,
            shared: shared_address(listener),
        },
        sockets,
        config: listener.clone(),
    })
}

fn shared_address(listener: &SipListener) -> Option<SharedAddress> {
    let ip = listener.shared_ip()?;
    let routes = if listener.listen.ip().is_unspecified() {
        // Endpoints on every network are given the one address that the listener advertises.
        Vec::new()
    } else {
        routes::from_address(ip)
    };
    Some(SharedAddress {
        ip,
        is_declared_virtual: listener.virtual_ip.is_some(),
        routes,
    })
}

/// Binds a TCP listener. Connections wait in the kernel's backlog until accepting starts.
fn bind_tcp(listen: SocketAddr) -> io::Result<(SocketAddr, TcpListener)> {
    // Try without `freebind` first, so that an address that this host lacks gets a warning.
    let bound = match open_tcp(listen, false) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            tracing::warn!(
                address = %listen,
                "the address is not assigned to this host yet; SIP is served on it once it is"
            );
            open_tcp(listen, true)
        }
        outcome => outcome,
    };
    let socket = bound?;
    Ok((socket.local_addr()?, socket))
}

/// Opens a listening TCP socket. With `freebind`, the address need not be assigned to this host
/// yet.
pub fn open_tcp(listen: SocketAddr, freebind: bool) -> io::Result<TcpListener> {
    let domain = Domain::for_address(listen);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if listen.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // Connections of a previous process may linger on the port. A second listener is still
    // rejected.
    socket.set_reuse_address(true)?;
    if freebind && listen.is_ipv6() {
        socket.set_freebind_v6(true)?;
    } else if freebind {
        socket.set_freebind_v4(true)?;
    }

    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Splits the listeners into each shard's UDP sockets and the connection-oriented listeners.
fn split_sockets(
    listeners: Vec<BoundListener>,
    shards: u16,
) -> (Vec<Sockets>, Vec<BoundStreamListener>) {
    let mut shard_sockets: Vec<Sockets> = (0..shards).map(|_| Vec::new()).collect();
    let mut streams = Vec::new();
    for (index, listener) in (0..).zip(listeners) {
        let advertise = listener.descriptor.advertise;
        match listener.sockets {
            ListenerSockets::Datagrams(sockets) => {
                for (sockets_of_shard, socket) in shard_sockets.iter_mut().zip(sockets) {
                    sockets_of_shard.push(ShardSocket {
                        listener: index,
                        socket,
                        advertise: advertise.clone(),
                    });
                }
            }
            ListenerSockets::Connections(socket) => streams.push(BoundStreamListener {
                index,
                advertise,
                socket,
                config: listener.config,
            }),
        }
    }

    (shard_sockets, streams)
}
