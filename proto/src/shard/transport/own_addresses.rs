//! The addresses at which the cluster itself receives SIP. A request that is sent to one of them
//! comes back as a request from an unknown source (SIP.md S6).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use callring_base::flow::{Transport, host_of};
use callring_cluster::view::View;
use callring_sip::resolve::transport_of;
use callring_sip::uri::Uri;

use crate::shard::config::Listener;

/// The advertised ports of all known members, by host in the form of [`normalise`].
#[derive(Debug, Default)]
pub(crate) struct OwnAddresses(BTreeMap<String, Vec<u16>>);

impl OwnAddresses {
    /// Collects this node's listeners and those of the members in `view`. Members that are down
    /// count too, because they may restart.
    pub(super) fn new(listeners: &[Listener], view: &View) -> Self {
        let theirs = view
            .members()
            .iter()
            .flat_map(|info| &info.meta.sip)
            .filter_map(|url| {
                let (scheme, advertise) = url.split_once("://")?;
                Some((Transport::named(scheme)?, advertise))
            });
        let ours = listeners
            .iter()
            .map(|listener| (listener.transport, &*listener.advertise));

        let mut ports = BTreeMap::<_, Vec<_>>::new();
        for (transport, advertise) in ours.chain(theirs) {
            let port = advertise.rsplit_once(':');
            let port = port.and_then(|(_, port)| port.parse().ok());
            let host_ports = ports.entry(normalise(host_of(advertise))).or_default();
            host_ports.push(port.unwrap_or(default_port(transport)));
        }
        Self(ports)
    }

    /// Returns whether a listener may have this host. It is a cheap filter for [`Self::has_uri`].
    pub(super) fn may_have_host(&self, host: &str) -> bool {
        let is_normal = |byte: u8| byte != b':' && !byte.is_ascii_uppercase();
        let is_absolute = host.as_bytes().last() == Some(&b'.');
        self.0.contains_key(host) || is_absolute || !host.bytes().all(is_normal)
    }

    /// Returns whether the host and port of `uri` are those of a listener.
    pub(super) fn has_uri(&self, uri: &Uri<'_>) -> bool {
        let port = uri.port.or(transport_of(uri).map(default_port));
        port.is_some_and(|port| self.has(uri.host.as_str(), port))
    }

    /// Returns whether `address` is that of a listener.
    pub(super) fn has_address(&self, address: SocketAddr) -> bool {
        self.has(&address.ip().to_string(), address.port())
    }

    fn has(&self, host: &str, port: u16) -> bool {
        let ports = self.0.get(&normalise(host));
        ports.is_some_and(|ports| ports.contains(&port))
    }
}

/// Returns the one spelling of a host: a canonical IP address, or a name in lower case without a
/// trailing dot.
fn normalise(host: &str) -> String {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}

const fn default_port(transport: Transport) -> u16 {
    if transport.is_secure() { 5061 } else { 5060 }
}

/// Returns the host of a valid SIP URI, at a fraction of the cost of parsing it.
pub(super) fn host_in(uri: &str) -> &str {
    let after = |mark| uri.bytes().position(|byte| byte == mark);
    let start = after(b'@').or_else(|| after(b':')).map_or(0, |at| at + 1);
    let rest = uri.get(start..).unwrap_or_default();
    if rest.as_bytes().first() == Some(&b'[') {
        return host_of(rest);
    }

    let is_end = |byte| matches!(byte, b':' | b';' | b'?');
    let end = rest.bytes().position(is_end);
    end.and_then(|end| rest.get(..end)).unwrap_or(rest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::config::Scope;
    use callring_base::ids::MemberId;

    #[test]
    fn every_spelling_of_a_listener_is_recognised() {
        let listeners = [
            (Transport::Udp, "192.0.2.1:5060"),
            (Transport::Udp, "[2001:db8::1]"),
            (Transport::Tls, "sip.example.com"),
        ];
        let listeners = listeners.map(|(transport, advertise)| Listener {
            transport,
            advertise: advertise.into(),
            scope: Scope::Node,
            shared: None,
        });
        let own = OwnAddresses::new(&listeners, &View::new(1, MemberId::default(), Vec::new()));
        for (text, expected) in [
            ("sip:192.0.2.1", true),
            ("sip:a;b:c@192.0.2.1:5060;transport=tcp", true),
            ("sip:[::ffff:192.0.2.1]", true),
            ("sip:a@[2001:DB8:0::1]:5060", true),
            ("sips:a@SIP.example.com.?b=c", true),
            ("sip:a@sip.example.com", false),
            ("sip:192.0.2.1:5062", false),
            ("sip:192.0.2.1@192.0.2.2", false),
        ] {
            let uri = Uri::parse(text).unwrap();
            let found = own.may_have_host(host_in(text)) && own.has_uri(&uri);
            assert_eq!(found, expected, "{text}");
        }
    }
}
