//! Next-hop selection for in-dialog requests: RFC 3261 12.2.1.1, and RFC 3263 4 for IP literals.
//!
//! RFC 3261 sends a request to the first route, or else to the remote target. That address is often
//! unusable, so the dialog's current flow is kept if the peer is behind a NAT, opened the
//! connection itself or uses TLS. It is also kept if the next hop is a host name, because this
//! module performs no DNS lookups.

use std::net::SocketAddr;

use callring_base::flow::{Flow, Transport};

use super::Dialog;
use crate::header::NameAddr;
use crate::resolve::{Target, target_of};
use crate::uri::Uri;

/// A request's Request-URI, Route values and next hop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The Request-URI.
    pub uri: String,
    /// Route values, in order.
    pub routes: Vec<String>,
    /// The transport and address to send to. [`next_hop_of`] gives `None` unless the next hop's
    /// host is an IP address, and [`next_hop`] then uses the dialog's flow.
    pub target: Option<Target>,
}

impl NextHop {
    /// The socket address of [`NextHop::target`].
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.target.map(|target| target.address)
    }
}

/// A pseudo route that marks a peer behind a NAT. Requests go to its source address instead of its
/// Contact, and get no Route header.
pub(crate) const NAT_ROUTE: &str = "back";

/// Whether a Contact is a GRUU. That names the UA's domain, which may be ours, and not its location
/// (RFC 5627 3.4).
pub(super) fn is_gruu(contact: &Uri<'_>) -> bool {
    contact.as_str().contains(";gr") && contact.param("gr").is_some()
}

/// Whether a route set marks a peer behind a NAT.
pub(super) fn is_nat_route(route_set: &[String]) -> bool {
    matches!(route_set, [route] if route == NAT_ROUTE)
}

/// Returns the Request-URI, routes and target for the dialog's next request; see [`dialog_target`].
#[must_use]
pub fn next_hop(dialog: &Dialog) -> NextHop {
    let behind_nat = dialog.is_behind_nat();
    let routes: &[String] = if behind_nat { &[] } else { &dialog.route_set };
    let hop = next_hop_of(&dialog.remote_target, routes);
    let target = Some(choose_target(dialog, hop.target));
    NextHop { target, ..hop }
}

/// Returns the address and transport for the dialog's next request: the peer's inbound connection
/// if it has one (SIP.md S6), otherwise those in the first route or remote target.
#[must_use]
pub fn dialog_target(dialog: &Dialog) -> Target {
    let uri_target = match first_route(&dialog.route_set) {
        Some(route) => target_of(&route.uri),
        None => target_at(&dialog.remote_target),
    };
    choose_target(dialog, uri_target)
}

/// Returns the flow for a request: `egress`, on which it leaves, directed to the next hop. If the
/// peer had opened the dialog's connection and we have opened `egress` (`is_ours`) to replace it,
/// `egress` already leads to the peer and is used unchanged.
pub(crate) fn request_flow(egress: &Flow, dialog: &Dialog, hop: &NextHop) -> Flow {
    let reconnected = egress.is_ours() && dialog.flow.is_stream() && !dialog.flow.is_ours();
    if reconnected {
        return egress.clone();
    }

    egress.toward(hop.address().unwrap_or(dialog.flow.remote))
}

/// Chooses between the current flow and `uri_target`, the address in the first route or remote
/// target. An IP address has no certificate to verify, so we never switch to or from TLS. We never
/// open a WebSocket either.
fn choose_target(dialog: &Dialog, uri_target: Option<Target>) -> Target {
    let flow = &dialog.flow;
    let current = Target {
        transport: flow.transport(),
        address: flow.remote,
    };

    let is_inbound_connection = flow.is_stream() && !flow.is_ours();
    if dialog.is_behind_nat() || is_inbound_connection || current.transport.is_secure() {
        return current;
    }

    match uri_target {
        Some(uri_target) if uri_target.transport == Transport::Tcp => uri_target,
        // The same address without a transport parameter keeps the current transport.
        Some(uri_target)
            if uri_target.transport == Transport::Udp && uri_target.address != current.address =>
        {
            uri_target
        }
        _ => current,
    }
}

/// Computes the next hop from a remote target and route set.
#[must_use]
pub fn next_hop_of(remote_target: &str, route_set: &[String]) -> NextHop {
    // A Contact URI may have headers; a Request-URI may not (RFC 3261 19.1.1).
    let remote_target = without_headers(remote_target);

    match first_route(route_set) {
        None => NextHop {
            uri: remote_target.to_owned(),
            routes: Vec::new(),
            target: target_at(remote_target),
        },
        // RFC 3261 12.2.1.1: a loose router gets the Route header as it stands.
        Some(first) if first.uri.is_loose() => NextHop {
            uri: remote_target.to_owned(),
            routes: route_set.to_vec(),
            target: target_of(&first.uri),
        },
        // RFC 3261 12.2.1.1: a strict router is the Request-URI; the target is the last Route.
        Some(first) => {
            let target = format!("<{remote_target}>");
            let rest = route_set.iter().skip(1).cloned();
            NextHop {
                uri: without_headers(first.uri.as_str()).to_owned(),
                routes: rest.chain(std::iter::once(target)).collect(),
                target: target_of(&first.uri),
            }
        }
    }
}

/// Returns the next hop's address if it is an IP address that is reached over UDP.
#[must_use]
pub fn udp_destination(target: &str, routes: &[String]) -> Option<SocketAddr> {
    next_hop_of(target, routes)
        .target
        .filter(|hop| hop.transport == Transport::Udp)
        .map(|hop| hop.address)
}

/// Returns the next hop's URI: the first Route, or else the remote target.
#[must_use]
pub fn next_hop_uri(remote_target: &str, route_set: &[String]) -> String {
    let hop = first_route(route_set).map_or(remote_target, |route| route.uri.as_str());
    without_headers(hop).to_owned()
}

/// The first Route value, if there is one and it is well formed.
fn first_route(route_set: &[String]) -> Option<NameAddr<'_>> {
    NameAddr::parse(route_set.first()?).ok()
}

fn without_headers(uri: &str) -> &str {
    Uri::parse(uri).map_or(uri, |uri| uri.without_headers())
}

fn target_at(uri: &str) -> Option<Target> {
    target_of(&Uri::parse(uri).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_uri_headers_are_stripped() {
        for (contact, uri) in [
            ("sip:a?b@192.0.2.1", "sip:a?b@192.0.2.1"),
            ("sip:a@192.0.2.1;lr?Subject=b", "sip:a@192.0.2.1;lr"),
            ("sip:192.0.2.1?a=b?c", "sip:192.0.2.1"),
        ] {
            assert_eq!(next_hop_of(contact, &[]).uri, uri);
        }
    }

    #[test]
    fn an_address_is_taken_from_the_uri() {
        for (uri, address) in [
            ("sip:a@192.0.2.1", Some("192.0.2.1:5060")),
            ("sip:a@192.0.2.1:5070;transport=udp", Some("192.0.2.1:5070")),
            ("sips:[2001:db8::1]", Some("[2001:db8::1]:5061")),
            ("sip:a@example.com", None),
        ] {
            let read = target_at(uri).map(|target| target.address.to_string());
            assert_eq!(read.as_deref(), address, "{uri}");
        }
    }
}
