//! The addresses of an internal dialog, which connects two calls of the cluster (SIP.md S7.2).
//!
//! Its messages never leave the cluster, but a dialog needs a flow and a Request-URI. Both use the
//! broadcast address as a marker, and the URI's user part is the key of the other call.
//!
//! An INVITE on that flow with any other Request-URI starts a new call of an application (S7.3).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use callring_base::flow::Flow;
use callring_base::ids::{CallId, NodeId};
use callring_sip::Uri;
use callring_sip::message::Message;

/// The marker address. No endpoint and no listener has the broadcast address.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 5060);
const ADVERTISED: &str = "255.255.255.255:5060";

/// The header field of an internal INVITE that names the application of the call that it starts.
/// Without it, the default application serves the call.
pub const APPLICATION_FIELD: &str = "Callring-Application";

/// Returns the flow of an internal dialog's messages at `node`.
#[must_use]
pub fn flow(node: NodeId) -> Flow {
    Flow {
        connection: None,
        ingress: node,
        listener: 0,
        remote: ADDRESS,
        advertise: ADVERTISED.into(),
    }
}

/// Returns whether this is the flow of an internal dialog. A message from the network cannot have
/// that flow, because the `advertise` of its flow is the address of a real listener.
#[must_use]
pub fn is_internal(flow: &Flow) -> bool {
    flow.remote == ADDRESS && &*flow.advertise == ADVERTISED
}

/// Returns the Route value that keeps an INVITE on the internal flow. Without it, an IP address in
/// the Request-URI would be the next hop.
#[must_use]
pub fn route() -> String {
    format!("<sip:{ADDRESS};lr>")
}

/// Returns the Request-URI that starts an internal dialog with a call.
#[must_use]
pub fn uri_for(call: CallId) -> String {
    format!("sip:{call}@{}", ADDRESS.ip())
}

/// Returns whether a URI has the marker address, like those from [`uri_for`].
#[must_use]
pub fn has_marker(uri: &str) -> bool {
    Uri::parse(uri).is_ok_and(|uri| uri.host.ip() == Some(ADDRESS.ip()))
}

/// Returns whether a request without a To tag is an internal one for a call that exists.
#[must_use]
pub fn joins_call(request: &Message, flow: &Flow) -> bool {
    is_internal(flow) && has_marker(request.request_uri())
}

/// Returns the call that a Request-URI from [`uri_for`] names.
#[must_use]
pub fn call_in(uri: &str) -> Option<CallId> {
    Uri::parse(uri).ok()?.user?.parse().ok()
}
