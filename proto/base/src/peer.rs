//! Configured peers (mostly trunks), and the reports that members exchange about them.
//!
//! A *peer* is a trunk or another configured endpoint, and never a node of the cluster.
//! [`PeerRules`] is a peer's configuration, and a *server* is one address of a peer. A
//! [`PeerReportMap`] carries the load and health of peers and servers between the shards of all
//! members, and [`merge_reports`] combines several of those maps.

mod drain;
mod port_check;
mod report;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use self::drain::{DrainMode, DrainSetting};
pub use self::port_check::{PORT_CHECK_TASK, TCP_PORT_CHECK_TASK};
pub use self::report::{
    AddressSet, CallsByNode, Counter, PeerReport, PeerReportMap, RegistrationReport, Substitution,
    merge_reports,
};

/// How long the calls of an unresponsive server are kept if no other server can replace it. It is
/// 2 s less than the timeout of a request to that server (64*T1).
#[doc(hidden)]
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// Returns whether `uri` has the sips scheme, in any case (RFC 3261 19.1.4).
#[doc(hidden)]
#[must_use]
pub fn is_sips(uri: &str) -> bool {
    uri.get(..5)
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case("sips:"))
}

/// The configuration of a peer, whose calls are counted across the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRules {
    /// The peer's name, which must be the same on every member.
    pub name: String,
    /// The maximum number of concurrent calls, inbound and outbound combined.
    pub max_calls: Option<u32>,
    /// The maximum number of new calls per second, inbound and outbound combined.
    pub max_cps: Option<u32>,
    /// The addresses to which calls and OPTIONS pings are sent.
    pub addresses: Vec<SocketAddr>,
    /// The peer's host names, which are resolved through DNS. One may be its outbound proxy: see
    /// [`PeerName::is_proxy`].
    pub names: Vec<PeerName>,
    /// The interval between OPTIONS pings, or `None` to disable them.
    pub options_interval: Option<Duration>,
    /// The advertised host of the listener to use for this peer, or `None` for any listener.
    pub identity: Option<String>,
    /// The size in bytes above which a request is sent over TCP instead of UDP, if the peer accepts
    /// TCP (RFC 3261 18.1.1). `None` means no limit.
    pub udp_max: Option<u32>,
    /// If true, only one member connects to the peer and the others send through that member.
    pub single: bool,
    /// The registration that the peer requires. One member registers on behalf of the cluster.
    pub register: Option<Registration>,
}

/// An outbound registration with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The address-of-record: `sip:USER@DOMAIN`.
    pub aor: String,
    /// The requested expiry in seconds. The peer may grant less.
    pub expires_s: u32,
}

impl Registration {
    /// The user part of the address-of-record, verbatim.
    #[must_use]
    pub fn user(&self) -> &str {
        let bare = self.aor.split_once(':').map_or("", |(_, rest)| rest);
        bare.split_once('@').map_or("", |(user, _)| user)
    }

    /// The domain of the address-of-record.
    #[must_use]
    pub fn domain(&self) -> &str {
        self.aor.split_once('@').map_or("", |(_, domain)| domain)
    }
}

impl PeerRules {
    /// The proxy through which requests outside a dialog are sent to this peer.
    #[must_use]
    pub fn outbound_proxy(&self) -> Option<&PeerName> {
        self.names.iter().find(|name| name.is_proxy())
    }

    /// The Route value that sends a request for `target` through the outbound proxy, if there is
    /// one. A `sips:` target requires TLS to the proxy too (RFC 3261 8.1.2).
    #[must_use]
    pub fn route_to(&self, target: &str) -> Option<String> {
        let (scheme, rest) = self.outbound_proxy()?.uri.split_once(':')?;
        let scheme = if is_sips(target) { "sips" } else { scheme };
        Some(format!("<{scheme}:{rest}>"))
    }

    /// Whether a request to `host` at `address` goes to this peer.
    #[must_use]
    pub fn is_called(&self, host: &str, address: SocketAddr) -> bool {
        let matches_name = |name: &PeerName| {
            let same_ip = name
                .host()
                .parse()
                .is_ok_and(|ip: IpAddr| ip == address.ip());
            same_ip || name.is_of(host)
        };
        self.addresses.contains(&address) || self.names.iter().any(matches_name)
    }
}

/// A host name of a peer (RFC 3263). Every address that it resolves to belongs to the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerName {
    /// A SIP URI with the name as its host.
    pub uri: String,
    /// If true, calls and OPTIONS pings are sent to this name. Otherwise it only identifies inbound
    /// calls.
    pub called: bool,
}

impl PeerName {
    /// Whether this is the peer's outbound proxy: a called name whose URI ends in `;lr`.
    #[must_use]
    pub fn is_proxy(&self) -> bool {
        self.called && self.uri.ends_with(";lr")
    }

    /// The host in the URI.
    #[must_use]
    pub fn host(&self) -> &str {
        let rest = self.uri.split_once(':').map_or("", |(_, rest)| rest);
        let hostport = rest.rsplit_once('@').map_or(rest, |(_, hostport)| hostport);
        hostport.split([':', ';', '?']).next().unwrap_or_default()
    }

    /// Whether the URI's host is `host`, ignoring case.
    #[must_use]
    pub fn is_of(&self, host: &str) -> bool {
        self.host().eq_ignore_ascii_case(host)
    }
}
