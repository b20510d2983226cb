//! The addresses of an internal dialog, which connects two calls of the cluster (SIP.md S7.2).
//!
//! Its messages never leave the cluster, but a dialog needs a flow and a Request-URI. Both use the
//! broadcast address as a marker, and the URI's user part is the key of the other call.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use callring_base::flow::Flow;
use callring_base::ids::{CallId, NodeId};
use callring_sip::Uri;

/// The marker address. No endpoint and no listener has the broadcast address.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 5060);
const ADVERTISED: &str = "255.255.255.255:5060";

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

/// Returns the Request-URI that starts an internal dialog with a call.
#[must_use]
pub fn uri_for(call: CallId) -> String {
    format!("sip:{call}@{}", ADDRESS.ip())
}

/// Returns the call that a Request-URI from [`uri_for`] names.
#[must_use]
pub fn call_in(uri: &str) -> Option<CallId> {
    Uri::parse(uri).ok()?.user?.parse().ok()
}
