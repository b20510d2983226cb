//! Decides whether an endpoint on UDP is reached at its Contact or at its source address (SIP.md
//! S6). Dialogs, registrar bindings and the expiry of those bindings all use this decision.
//!
//! An endpoint behind a NAT advertises an address that nobody else can reach, but a Contact that
//! differs from the source can also be legitimate, as with a virtual IP or a separate listening
//! port. The classification compares three addresses: the packet's source, the Contact, and the
//! sent-by of the Via. A request that has passed a proxy has no usable Via, and is classified by
//! its Contact and source alone.

use std::net::{IpAddr, SocketAddr};

use crate::header::{HeaderName, Via};
use crate::message::Message;
use crate::resolve::target_of;
use crate::uri::Uri;
use callring_base::flow::Transport;

/// How an endpoint's Contact relates to the source address of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// The Contact has the source IP or a host name, and nothing indicates a NAT.
    Direct,
    /// The endpoint does not listen on its source port, but on this port of the same host.
    ListeningPort(u16),
    /// The Contact is a routable address of another host, such as a virtual IP.
    OtherHost,
    /// Only the source address reaches the endpoint.
    Nat,
}

impl Reachability {
    /// Classifies the sender of a request. `via` is the result of [`endpoint_via`].
    pub(crate) fn of(contact: &Uri<'_>, via: Option<&Via<'_>>, source: SocketAddr) -> Self {
        let source_ip = source.ip().to_canonical();
        let contact_ip = contact.host.ip().map(|ip| ip.to_canonical());
        let other_host = contact_ip.filter(|ip| *ip != source_ip);
        if other_host.is_some_and(|ip| is_unroutable(ip, source_ip)) {
            return Self::Nat;
        }

        let Some(via) = via else {
            return match other_host {
                Some(_) => Self::OtherHost,
                None => Self::Direct,
            };
        };

        let via_ip = via.host.ip().map(|ip| ip.to_canonical());
        // An endpoint that requests `rport` listens on the port from which it sends (RFC 3581 3).
        let symmetric = via.rport.is_some();
        let port_differs = via.sent_by_port() != source.port();

        if let Some(ip) = other_host {
            // The endpoint claims another host's address. That indicates a NAT if the Via has the
            // same address, and the port or the IP family has changed on the way.
            let translated = (symmetric && port_differs) || ip.is_ipv4() != source_ip.is_ipv4();
            return if translated && via_ip == other_host {
                Self::Nat
            } else {
                Self::OtherHost
            };
        }

        // The Contact has the source IP or a host name, so the ports decide.
        let other_port = udp_port(contact).filter(|port| *port != source.port());
        if let Some(port) = other_port
            && port_differs
            && !symmetric
        {
            return Self::ListeningPort(port);
        }

        // A Contact without a port implies 5060, which is not the port that the packet came from.
        let implies_other_port = other_port.is_some() && contact.port.is_none();
        let is_port_translated = symmetric && (port_differs || implies_other_port);
        // STUN or an ALG has corrected the Contact, but not the Via.
        let is_only_via_unroutable =
            other_port.is_none() && via_ip.is_some_and(|ip| is_unroutable(ip, source_ip));

        if is_port_translated || is_only_via_unroutable {
            Self::Nat
        } else {
            Self::Direct
        }
    }
}

/// The Via of a request that has passed no proxy.
pub(crate) fn endpoint_via(request: &Message) -> Option<Via<'_>> {
    let is_proxied = request.values(HeaderName::Via).nth(1).is_some();
    if is_proxied {
        return None;
    }
    request.top_via().ok()
}

/// Whether a callee must be reached at `dialled`, the address to which we sent the INVITE, instead
/// of the Contact of its response.
///
/// A response has no Via of the callee to compare with. If the callee was called at a registered
/// binding, the decision for that binding is therefore kept. `registered` is then the binding's
/// Contact.
pub(crate) fn is_callee_behind_nat(
    contact: &Uri<'_>,
    registered: Option<&Uri<'_>>,
    dialled: SocketAddr,
) -> bool {
    let Some(ip) = contact.host.ip().map(|ip| ip.to_canonical()) else {
        return false;
    };

    let dialled_ip = dialled.ip().to_canonical();
    let Some(registered) = registered else {
        // If we dialled a private address, that may be a proxy that does not record-route, so a
        // private Contact in another subnet may well be reachable.
        let is_unreachable = is_unroutable(ip, dialled_ip) && !is_private(dialled_ip);
        return is_unreachable || is_never_routed(ip);
    };

    if ip == dialled_ip {
        return udp_port(contact).is_some_and(|port| port != dialled.port());
    }

    // The binding's flow stays in use unless the response names a new, routable host.
    let is_registered_host = registered.host.ip() == contact.host.ip();
    is_registered_host || is_unroutable(ip, dialled_ip)
}

/// The port of a URI with an IP address that is reached over UDP.
fn udp_port(uri: &Uri<'_>) -> Option<u16> {
    target_of(uri)
        .filter(|target| target.transport == Transport::Udp)
        .map(|target| target.address.port())
}

/// Whether `address` is private and outside the subnet of `source`. One in the same subnet may be a
/// virtual IP that moves on failover.
fn is_unroutable(address: IpAddr, source: IpAddr) -> bool {
    let documentation = matches!(address, IpAddr::V4(ip) if ip.is_documentation());
    let is_local = is_private(address) || documentation;
    (is_local && !is_in_subnet(address, source)) || is_never_routed(address)
}

/// Whether a media `address` lies behind a NAT, outside the subnet of the `source` that has
/// advertised it. Unlike in a Contact, a loopback, unspecified or documentation address does not
/// count.
#[must_use]
pub fn is_hidden(address: IpAddr, source: IpAddr) -> bool {
    let (address, source) = (address.to_canonical(), source.to_canonical());
    (is_in_private_range(address) || is_service_continuity(address))
        && !is_in_subnet(address, source)
}

/// Whether both addresses are in one subnet. Its size is unknown, so a /24 or a /64 is assumed.
fn is_in_subnet(address: IpAddr, source: IpAddr) -> bool {
    match (address, source) {
        (IpAddr::V4(left), IpAddr::V4(right)) => left.to_bits() >> 8 == right.to_bits() >> 8,
        (IpAddr::V6(left), IpAddr::V6(right)) => left.to_bits() >> 64 == right.to_bits() >> 64,
        _ => false,
    }
}

/// Whether no network routes `address`.
fn is_never_routed(address: IpAddr) -> bool {
    address.is_unspecified() || is_service_continuity(address)
}

/// Whether `address` has the IPv4 service continuity prefix of 464XLAT and DS-Lite (RFC 7335).
fn is_service_continuity(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(ip) if matches!(ip.octets(), [192, 0, 0, 0..8]))
}

fn is_private(address: IpAddr) -> bool {
    is_in_private_range(address) || address.is_loopback()
}

/// Whether `address` is in a range for private networks, carrier NAT or a single link.
fn is_in_private_range(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let shared = matches!(ip.octets(), [100, 64..128, ..]); // RFC 6598
            ip.is_private() || ip.is_link_local() || shared
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_address_outside_the_senders_subnet_is_hidden() {
        for (address, source, expected) in [
            ("192.168.1.5", "198.51.100.7", true),
            ("192.168.1.5", "10.0.0.2", true),
            ("100.64.0.2", "198.51.100.7", true),
            ("192.0.0.4", "2001:db8::1", true),
            ("fd00::5", "2001:db8::1", true),
            ("fd00::5", "fd00::6", false),
            ("10.0.0.5", "::ffff:10.0.0.6", false),
        ] {
            let found = is_hidden(address.parse().unwrap(), source.parse().unwrap());
            assert_eq!(found, expected, "{address} from {source}");
        }
    }

    #[test]
    fn loopback_unspecified_and_documentation_addresses_are_unroutable_but_not_hidden() {
        let source = "198.51.100.7".parse().unwrap();
        for address in ["127.0.0.1", "::1", "0.0.0.0", "::", "203.0.113.5"] {
            let address = address.parse().unwrap();
            assert!(is_unroutable(address, source), "{address}");
            assert!(!is_hidden(address, source), "{address}");
        }
    }

    #[test]
    fn sender_is_classified_by_contact_via_and_source() {
        // The columns are Contact, Via, source and result. `-` stands for a proxied request.
        for case in [
            "192.168.1.5:5060 - 198.51.100.7:5060 Nat",
            "10.0.1.2 - 10.0.2.1:5060 Nat",
            "100.64.0.2 - 198.51.100.7:5060 Nat",
            "[fd00::5] - [2001:db8::1]:5060 Nat",
            "[fe80::5] - [2001:db8::1]:5060 Nat",
            "[::] - [::1]:5060 Nat",
            "192.0.0.4 - [2001:db8::1]:5060 Nat",
            "192.168.1.5 - [::ffff:198.51.100.7]:5060 Nat",
            "192.168.1.5 - 192.168.1.5:5060 Direct",
            "sip.example.com - 198.51.100.7:5060 Direct",
            "10.0.1.100 10.0.1.100;rport 10.0.1.2:5060 OtherHost",
            "8.8.8.8 8.8.8.8;rport 9.9.9.9:5060 OtherHost",
            "8.8.8.8 9.9.9.9;rport 9.9.9.9:31000 OtherHost",
            "8.8.8.8 8.8.8.8;rport 9.9.9.9:31000 Nat",
            "[2001:db8::5] [2001:db8::5] 9.9.9.9:5060 Nat",
            "phone.invalid 10.0.0.5 9.9.9.9:5060 Nat",
            "9.9.9.9:5070 9.9.9.9;rport 9.9.9.9:5060 Direct",
            "9.9.9.9:5070 9.9.9.9 9.9.9.9:31000 ListeningPort(5070)",
            "9.9.9.9;transport=tcp 9.9.9.9 9.9.9.9:31000 Direct",
        ] {
            let columns: Vec<&str> = case.split(' ').collect();
            let [contact, via, source, expected] = columns.try_into().unwrap();
            let (contact, text) = (format!("sip:a@{contact}"), format!("SIP/2.0/UDP {via}"));
            let via = (via != "-").then(|| Via::parse(&text).unwrap());
            let contact = Uri::parse(&contact).unwrap();
            let found = Reachability::of(&contact, via.as_ref(), source.parse().unwrap());
            assert_eq!(format!("{found:?}"), expected, "{case}");
        }
    }

    #[test]
    fn callee_behind_nat_is_reached_at_dialled_address() {
        for (contact, dialled, expected) in [
            ("sip:b@10.1.2.3:5066", "91.20.3.8:5060", true),
            ("sip:b@10.1.2.3:5066", "10.9.9.9:5060", false),
            ("sip:b@0.0.0.0", "10.9.9.9:5060", true),
            ("sip:b@91.20.3.9", "91.20.3.8:5060", false),
            ("sip:b@91.20.3.8:5070", "91.20.3.8:5060", false),
        ] {
            let uri = Uri::parse(contact).unwrap();
            let found = is_callee_behind_nat(&uri, None, dialled.parse().unwrap());
            assert_eq!(found, expected, "{contact}");
        }
    }
}
