//! Keeps a `sips:` call on TLS (RFC 3261 26.2.2, RFC 5630).
//!
//! The SDP of such a call may have SRTP keys, so every further leg must be encrypted too. That
//! lasts for as long as the party that has dialled the `sips:` URI is in the call.

use callring_app::{Call, Dial};
use callring_base::flow::Transport;
use callring_base::peer::is_sips;
use callring_sip::Uri;
use callring_sip::resolve::transport_of;

use crate::common::{peer_table, uri_of};

/// The status of an attempt whose target cannot be reached over TLS (RFC 5630 5.3).
pub(super) const NOT_SECURE: u16 = 480;

/// Returns whether a party of the call has dialled a `sips:` URI.
pub(super) fn is_required<S>(call: &Call<'_, S>) -> bool {
    call.legs()
        .any(|(_, leg)| !leg.is_outgoing() && leg.dialog().secure && leg.ended().is_none())
}

/// Makes `dial`, which goes to `peer`, use TLS if its URI leaves the transport to DNS. Returns
/// whether its first hop then uses TLS.
pub(super) fn secure<S>(call: &Call<'_, S>, peer: Option<&str>, dial: &mut Dial) -> bool {
    if let Some(flow) = &dial.flow {
        return flow.transport().is_secure();
    }

    let rules = peer.and_then(|peer| peer_table(call).named(peer));
    let proxy = rules.and_then(|rules| rules.route_to(&dial.target));
    if let Some(route) = dial.routes.first().or(proxy.as_ref()) {
        return has_secure_transport(uri_of(route));
    }

    if !is_sips(&dial.target) && Uri::parse(&dial.target).is_ok_and(|uri| is_left_to_dns(&uri)) {
        dial.target += ";transport=tls";
    }
    has_secure_transport(&dial.target)
}

/// Returns whether DNS selects the transport for a URI (RFC 3263 4.1).
fn is_left_to_dns(uri: &Uri<'_>) -> bool {
    uri.is_sip()
        && uri.host.ip().is_none()
        && uri.port.is_none()
        && uri.param("transport").is_none()
        && uri.param("maddr").is_none()
}

fn has_secure_transport(uri: &str) -> bool {
    let transport = Uri::parse(uri).ok().and_then(|uri| transport_of(&uri));
    transport.is_some_and(Transport::is_secure)
}
