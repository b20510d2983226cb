//! The part of resolution that needs no DNS: the host, port and transport in a URI, checked against
//! what this node supports.
//!
//! RFC 3263 4 consults DNS only for what the URI leaves open. [`UriQuery`] records what the URI
//! fixes and which transports remain possible, and rejects a URI that this node could never reach.
//! For a host that is an IP address, [`target_of`] gives the whole result.

use std::net::{IpAddr, SocketAddr};

use super::target::{ResolveError, Target};
use crate::uri::{Host, Scheme, Uri};
use callring_base::dns::Name;
use callring_base::flow::Transport;

/// The transports and IP families over which this node can send requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupportedTransports {
    /// The transports in order of preference, which applies if the domain states none.
    pub transports: Vec<Transport>,
    /// Whether the node can send to IPv4 addresses.
    pub ipv4: bool,
    /// Whether the node can send to IPv6 addresses.
    pub ipv6: bool,
}

/// The inputs to resolution, taken from a URI and this node's transports.
#[derive(Clone, Debug)]
pub(super) struct UriQuery {
    pub(super) host: TargetHost,
    pub(super) port: Option<u16>,
    /// The transport that the URI requires, if any.
    pub(super) transport: Option<Transport>,
    /// The transport to use if neither the URI nor DNS selects one.
    pub(super) default: Transport,
    /// The supported transports that the scheme allows, in order of preference.
    pub(super) usable: Vec<Transport>,
}

/// The host to resolve: the URI's `maddr` parameter, or else its host.
#[derive(Clone, Debug)]
pub(super) enum TargetHost {
    Address(IpAddr),
    Name(Name),
}

impl UriQuery {
    pub(super) fn from_uri(
        uri: &Uri<'_>,
        supported: &SupportedTransports,
    ) -> Result<Self, ResolveError> {
        let secure = match uri.scheme {
            Scheme::Sip => false,
            Scheme::Sips => true,
            Scheme::Tel | Scheme::Urn | Scheme::Other(_) => {
                return Err(ResolveError::Scheme(uri.as_str().to_owned()));
            }
        };

        // RFC 3263 4: TARGET is maddr, or else the host.
        let host = uri.param("maddr").map_or(uri.host, Host::new);
        let host = match host.ip() {
            Some(address) => TargetHost::Address(supported.check_family(address)?),
            None => {
                let name = Name::read(host.as_str()).filter(|name| !name.is_root());
                TargetHost::Name(name.ok_or_else(|| ResolveError::Host(host.as_str().to_owned()))?)
            }
        };
        let transport = match uri.param("transport") {
            Some(name) => Some(supported.transport(name, secure)?),
            None => None,
        };

        // The default is UDP for sip and TLS for sips (RFC 3263 4.1). A node without UDP falls back
        // to the transport that peers most likely support (RFC 3261 18).
        let defaults: &[Transport] = if secure {
            &[Transport::Tls]
        } else {
            &[Transport::Udp, Transport::Tcp, Transport::Tls]
        };
        let usable: Vec<Transport> = supported
            .transports
            .iter()
            .copied()
            .filter(|transport| defaults.contains(transport))
            .collect();
        let default = defaults.iter().find(|transport| usable.contains(transport));
        let missing = if secure { "tls" } else { "udp" };
        let default = *default.ok_or_else(|| ResolveError::Transport(missing.to_owned()))?;

        Ok(Self {
            host,
            port: uri.port,
            transport,
            default,
            usable,
        })
    }

    /// The transports whose SRV records are queried if NAPTR yields none. `_sips` is not queried
    /// for a sip URI unless TLS is the default (RFC 3263 4.1).
    pub(super) fn srv_fallbacks(&self) -> impl Iterator<Item = Transport> {
        self.usable
            .iter()
            .copied()
            .filter(|transport| *transport != Transport::Tls || self.default == Transport::Tls)
    }
}

impl SupportedTransports {
    /// Checks, without DNS, that this node could send to `uri`.
    ///
    /// # Errors
    /// If the scheme, host, transport or address family is unusable.
    pub fn may_reach(&self, uri: &Uri<'_>) -> Result<(), ResolveError> {
        UriQuery::from_uri(uri, self).map(drop)
    }

    /// Returns `address` if this node can send to its IP family.
    fn check_family(&self, address: IpAddr) -> Result<IpAddr, ResolveError> {
        let is_supported = match address {
            IpAddr::V4(_) => self.ipv4,
            IpAddr::V6(_) => self.ipv6,
        };
        if !is_supported {
            return Err(ResolveError::Family(address));
        }
        Ok(address)
    }

    /// Returns the transport that a `transport` parameter names, if this node supports it.
    fn transport(&self, name: &str, secure: bool) -> Result<Transport, ResolveError> {
        let transport = parse_transport(name, secure)?;
        if !self.transports.contains(&transport) {
            return Err(ResolveError::Transport(name.to_owned()));
        }
        Ok(transport)
    }
}

/// Interprets a URI's `transport` parameter. RFC 3261 deprecates `tls`, but most trunks use it.
fn parse_transport(name: &str, secure: bool) -> Result<Transport, ResolveError> {
    let is = |other: &str| name.eq_ignore_ascii_case(other);
    match secure {
        _ if is("tls") => Ok(Transport::Tls),
        true if is("tcp") => Ok(Transport::Tls),
        true if is("ws") => Ok(Transport::Wss),
        true if is("udp") => Err(ResolveError::Insecure(name.to_owned())),
        false if is("tcp") => Ok(Transport::Tcp),
        false if is("udp") => Ok(Transport::Udp),
        false if is("ws") => Ok(Transport::Ws),
        _ if is("wss") => Ok(Transport::Wss),
        _ => Err(ResolveError::Transport(name.to_owned())),
    }
}

/// The transport for a URI when DNS is not consulted, or `None` if its parameter is invalid.
#[must_use]
pub fn transport_of(uri: &Uri<'_>) -> Option<Transport> {
    let secure = uri.scheme == Scheme::Sips;
    match uri.param("transport") {
        Some(name) => parse_transport(name, secure).ok(),
        None if secure => Some(Transport::Tls),
        None => Some(Transport::Udp),
    }
}

/// The target of a URI whose host is an IP address, which needs no lookup (RFC 3263 4).
#[must_use]
pub fn target_of(uri: &Uri<'_>) -> Option<Target> {
    if !uri.is_sip() {
        return None;
    }

    let transport = transport_of(uri)?;
    let port = uri.port.unwrap_or(default_port(transport));
    Some(Target {
        transport,
        address: SocketAddr::new(uri.host.ip()?, port),
    })
}

/// The default port of a transport (RFC 3261 19.1.2, RFC 7118 4.1).
pub(super) const fn default_port(transport: Transport) -> u16 {
    match transport {
        Transport::Udp | Transport::Tcp => 5060,
        Transport::Tls => 5061,
        Transport::Ws => 80,
        Transport::Wss => 443,
    }
}

/// The SRV service labels of a transport. WebSocket has none, since its clients are given a URL.
pub(super) const fn service(transport: Transport) -> Option<&'static str> {
    match transport {
        Transport::Udp => Some("_sip._udp"),
        Transport::Tcp => Some("_sip._tcp"),
        Transport::Tls => Some("_sips._tcp"),
        Transport::Ws | Transport::Wss => None,
    }
}
