//! Transports and flows. A flow is the path on which a SIP message arrived, so that the response
//! can take the same path whichever member owns the call. Flows are plain data: members exchange
//! them and store them in records.
//!
//! A UDP flow is a socket and a remote address, and is valid in any *incarnation* (run) of its
//! node. A connection cannot be restored once closed, so it is identified by its node, that node's
//! incarnation and a number that is never reused (FLOWS.md F2). User agents never see this ID.
//!
//! Outbound connections are the exception, because they can be reopened (FLOWS.md F6). Their flow
//! holds everything needed to connect, and refers to whichever connection with those parameters is
//! currently open. In the names of this module, *ours* means outbound.

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::ids::{Incarnation, MemberId, NodeId};

/// The transports that a listener supports (RFC 3261, RFC 7118).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Transport {
    /// UDP (RFC 3261 18).
    Udp,
    /// TCP (RFC 3261 18).
    Tcp,
    /// TLS over TCP (RFC 3261 26.3.1).
    Tls,
    /// WebSocket over TCP (RFC 7118).
    Ws,
    /// WebSocket over TLS (RFC 7118).
    Wss,
}

impl Transport {
    /// The name in a Via header field (RFC 3261 25.1).
    #[must_use]
    pub const fn via_name(self) -> &'static str {
        match self {
            Self::Udp => "UDP",
            Self::Tcp => "TCP",
            Self::Tls => "TLS",
            Self::Ws => "WS",
            Self::Wss => "WSS",
        }
    }

    /// Parses a URI's `transport` parameter or the scheme of a listener's URL.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Udp, Self::Tcp, Self::Tls, Self::Ws, Self::Wss]
            .into_iter()
            .find(|transport| transport.uri_name().eq_ignore_ascii_case(name))
    }

    /// The value of a URI's `transport` parameter.
    #[must_use]
    pub const fn uri_name(self) -> &'static str {
        match self {
            Self::Udp => "udp",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
        }
    }

    /// Whether the transport is connection-oriented.
    #[must_use]
    pub const fn is_stream(self) -> bool {
        !matches!(self, Self::Udp)
    }

    /// Whether the transport uses TLS.
    #[must_use]
    pub const fn is_secure(self) -> bool {
        matches!(self, Self::Tls | Self::Wss)
    }

    /// Whether the transport is WebSocket (RFC 7118).
    #[must_use]
    pub const fn is_web(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }
}

/// The host of an advertised `host[:port]`, without the brackets of IPv6.
#[must_use]
pub fn host_of(advertise: &str) -> &str {
    match advertise.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => advertise.split(':').next().unwrap_or_default(),
    }
}

/// The path on which a SIP message arrived and its response leaves: ingress member, listener and
/// remote address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Flow {
    /// The connection, or `None` for UDP. This field comes first so that a UDP flow is serialised
    /// in the format that protocol version 2 reads.
    pub connection: Option<Arc<Connection>>,
    /// The node that owns the socket, called the *ingress*. For UDP, any incarnation of it can
    /// send.
    pub ingress: NodeId,
    /// Index of the listener in the ingress member's list.
    pub listener: u16,
    /// The remote address, as seen by the ingress member or reported by a trusted proxy.
    pub remote: SocketAddr,
    /// The `host[:port]` that this listener advertises in Contact and Via sent-by (SIP.md S1.1).
    pub advertise: Arc<str>,
}

/// The cluster-wide description of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Connection {
    /// The transport; never [`Transport::Udp`].
    pub transport: Transport,
    /// The incarnation of the member in which the connection was opened.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
    /// The connection's number within that incarnation; see [`Connection::number`].
    pub number: u64,
    /// The local address. If it moves to another member, that member can make the client reconnect.
    /// For an outbound connection, see [`Flow::source`].
    pub local: SocketAddr,
    /// Whether a proxy terminates the client's TCP connection and has reported the client's
    /// address.
    pub proxied: bool,
    /// The authenticated identity of the remote end.
    pub proven: TlsIdentity,
}

/// The authenticated identity of a connection's remote end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TlsIdentity {
    /// The DNS names in its certificate, if a trusted CA signed it.
    pub tls_names: Vec<String>,
}

/// The cluster-wide ID of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FlowId {
    /// The member that holds the connection.
    pub member: MemberId,
    /// The `number` of the [`Connection`].
    pub number: u64,
}

/// A shard's position among the shards of its node.
#[derive(Clone, Copy, Debug)]
pub struct ShardPosition {
    /// The shard's index.
    pub index: u16,
    /// The number of shards.
    pub of: u16,
}

/// The listener on whose behalf an outbound connection is opened.
#[derive(Clone, Debug)]
pub struct OutboundListener {
    /// See [`Flow::listener`].
    pub index: u16,
    /// The connection's transport.
    pub transport: Transport,
    /// See [`Flow::advertise`].
    pub advertise: Arc<str>,
}

impl Connection {
    /// Is added to the `count` of [`Connection::number`] if a web page has opened the connection,
    /// and the listener does not list the page's origin (FLOWS.md F8.3). No other count gets this
    /// high. The number carries the mark because a flow's encoding is frozen.
    pub const WEB_PAGE_COUNT: u64 = 1 << 44;

    /// Computes the number of the `count`-th connection that a shard has accepted. These numbers
    /// are even and those of outbound connections are odd, so the two never collide.
    #[must_use]
    pub const fn number(count: u64, shard: ShardPosition) -> u64 {
        let index = count
            .wrapping_mul(shard.of as u64)
            .wrapping_add(shard.index as u64);
        index.wrapping_mul(2)
    }

    /// Whether this is an outbound connection, which is opened on demand.
    #[must_use]
    pub const fn is_ours(&self) -> bool {
        is_outbound(self.number)
    }

    /// Whether the connection has the mark [`Connection::WEB_PAGE_COUNT`].
    #[must_use]
    pub const fn is_from_web_page(&self) -> bool {
        self.transport.is_web() && !self.is_ours() && self.number / 2 >= Self::WEB_PAGE_COUNT
    }

    /// The shard of its member that receives all of the connection's messages.
    #[must_use]
    pub fn shard(&self, shards: u16) -> u16 {
        // This inverts `Connection::number`.
        let shard = self.number / 2 % u64::from(shards.max(1));
        u16::try_from(shard).unwrap_or_default()
    }
}

const fn is_outbound(number: u64) -> bool {
    number % 2 == 1
}

impl FlowId {
    /// Whether this is an outbound connection; see [`Connection::is_ours`].
    #[must_use]
    pub const fn is_ours(&self) -> bool {
        is_outbound(self.number)
    }
}

impl Flow {
    /// Creates the flow of an outbound connection from `member` to `remote`. `name` is the domain
    /// that was resolved, which the server's certificate must match (RFC 5922 7.2).
    #[must_use]
    pub fn ours(
        member: MemberId,
        listener: OutboundListener,
        remote: SocketAddr,
        name: &str,
    ) -> Self {
        let OutboundListener {
            index,
            transport,
            advertise,
        } = listener;
        let tls_name = transport.is_secure().then(|| name.to_ascii_lowercase());
        let proven = TlsIdentity {
            tls_names: tls_name.into_iter().collect(),
        };

        // Connections that look identical to the remote end share a number. Hashing only the
        // address would make two domains share a connection.
        let mut hasher = SipHasher13::new();
        (transport, remote, &advertise, &proven).hash(&mut hasher);
        let connection = Connection {
            transport,
            incarnation: member.incarnation,
            // The low bit marks the connection as outbound.
            number: hasher.finish() | 1,
            local: (Ipv4Addr::UNSPECIFIED, 0).into(),
            proxied: false,
            proven,
        };

        Self {
            connection: Some(connection.into()),
            ingress: member.node,
            listener: index,
            remote,
            advertise,
        }
    }

    /// Returns the outbound connection that equals this one, but is opened from `source` and from
    /// no other address. The two are never the same connection.
    #[must_use]
    pub fn with_source(mut self, source: IpAddr) -> Self {
        if let Some(connection) = &mut self.connection {
            let connection = Arc::make_mut(connection);
            let mut hasher = SipHasher13::new();
            (connection.number, source).hash(&mut hasher);
            connection.number = hasher.finish() | 1;
            connection.local = (source, 0).into();
        }
        self
    }

    /// The address from which an outbound connection must be opened, if there is one.
    #[must_use]
    pub fn source(&self) -> Option<IpAddr> {
        let connection = self.connection.as_ref()?;
        let source = connection.local.ip();
        (connection.is_ours() && !source.is_unspecified()).then_some(source)
    }

    /// Whether this is an outbound connection.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.connection
            .as_ref()
            .is_some_and(|connection| connection.is_ours())
    }

    /// Returns this flow with another remote address. For an outbound connection, the result is a
    /// connection to that address. For an inbound connection only the field `remote` changes, and
    /// messages still go to the connected client.
    #[must_use]
    pub fn toward(&self, remote: SocketAddr) -> Self {
        match &self.connection {
            Some(connection) if connection.is_ours() && remote != self.remote => {
                let member = MemberId {
                    node: self.ingress,
                    incarnation: connection.incarnation,
                };
                let listener = OutboundListener {
                    index: self.listener,
                    transport: connection.transport,
                    advertise: self.advertise.clone(),
                };
                let name = connection.proven.tls_names.first();
                let flow = Self::ours(member, listener, remote, name.map_or("", String::as_str));
                match self.source() {
                    Some(source) => flow.with_source(source),
                    None => flow,
                }
            }
            _ => Self {
                remote,
                ..self.clone()
            },
        }
    }

    /// The flow's transport.
    #[must_use]
    pub fn transport(&self) -> Transport {
        self.connection
            .as_ref()
            .map_or(Transport::Udp, |connection| connection.transport)
    }

    /// Whether the flow is a connection rather than UDP.
    #[must_use]
    pub const fn is_stream(&self) -> bool {
        self.connection.is_some()
    }

    /// The connection's ID, or `None` for UDP.
    #[must_use]
    pub fn id(&self) -> Option<FlowId> {
        let connection = self.connection.as_ref()?;
        Some(FlowId {
            member: MemberId {
                node: self.ingress,
                incarnation: connection.incarnation,
            },
            number: connection.number,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outbound_connection_id_depends_on_all_connect_parameters() {
        let member = |name: &str| MemberId {
            node: NodeId::of(name),
            incarnation: Incarnation::default(),
        };
        let [server_a, server_b] =
            ["192.0.2.1:5061", "192.0.2.2:5061"].map(|text| text.parse().unwrap());
        let by = |transport, advertise: &str| OutboundListener {
            index: 0,
            transport,
            advertise: Arc::from(advertise),
        };
        let flow = Flow::ours(
            member("n1"),
            by(Transport::Tls, "a"),
            server_a,
            "Example.com",
        );
        let number = |flow: &Flow| flow.id().unwrap().number;
        assert!(flow.is_ours() && flow.id().unwrap().is_ours());
        let same = Flow::ours(
            member("n2"),
            by(Transport::Tls, "a"),
            server_a,
            "example.com",
        );
        assert_eq!(number(&flow), number(&same));
        let tcp = Flow::ours(
            member("n1"),
            by(Transport::Tcp, "a"),
            server_a,
            "example.com",
        );
        for differs in [
            Flow::ours(
                member("n1"),
                by(Transport::Tls, "b"),
                server_a,
                "example.com",
            ),
            Flow::ours(
                member("n1"),
                by(Transport::Tls, "a"),
                server_a,
                "example.org",
            ),
            flow.toward(server_b),
            tcp.clone(),
        ] {
            assert_ne!(number(&flow), number(&differs));
        }
        assert_eq!(flow.toward(server_b).toward(server_a), flow);
        let unnamed = Flow::ours(
            member("n1"),
            by(Transport::Tcp, "a"),
            server_a,
            "example.org",
        );
        assert_eq!(tcp, unnamed, "TCP has no server name");
    }

    #[test]
    fn connection_numbers_are_unique_and_encode_the_shard() {
        for shards in [1, 3] {
            let mut seen = std::collections::BTreeSet::new();
            for count in 0..10 {
                for shard in 0..shards {
                    let number = Connection::number(
                        count,
                        ShardPosition {
                            index: shard,
                            of: shards,
                        },
                    );
                    assert!(seen.insert(number), "{count} {shard}");
                    assert!(!is_outbound(number));
                    let connection = Connection {
                        transport: Transport::Tcp,
                        incarnation: Incarnation::default(),
                        number,
                        local: ([192, 0, 2, 1], 5060).into(),
                        proxied: false,
                        proven: TlsIdentity::default(),
                    };
                    assert_eq!(connection.shard(shards), shard);
                }
            }
        }
    }
}
