//! Derives the SIP listeners on the address of `[virtual_ip]`.
//!
//! A listener that is bound to the address, or to the wildcard of its family, serves it. If the
//! configuration has no such listener, [`add_missing`] creates them.

use std::net::{IpAddr, SocketAddr};

use callring_proto::base::flow::host_of;
use callring_runtime::config_reader::address::{Listener, listener};
use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::node::{Scope, SipListener};

use super::keys;
use super::raw::{RawConfig, RawListener};
use super::virtual_ip::parse_address;

/// The port of a listener that is derived from no other.
const SIP_PORT: u16 = 5060;

/// Returns whether a listener that is bound to `bound` receives what is sent to `virtual_ip`.
fn serves(bound: IpAddr, virtual_ip: IpAddr) -> bool {
    bound == virtual_ip || (bound.is_unspecified() && bound.is_ipv4() == virtual_ip.is_ipv4())
}

/// Adds the listeners on the virtual IP, unless there is one already.
pub(super) fn add_missing(raw: &mut RawConfig) {
    let table = raw.virtual_ip.as_ref();
    let Some(given) = table.and_then(|table| keys::virtual_ip::ADDRESS.given(table)) else {
        return;
    };
    // The validation reports an invalid address or listener.
    let Ok((virtual_ip, _)) = parse_address(&given.value) else {
        return;
    };
    let written: Vec<(&RawListener, Listener)> = raw
        .listeners
        .iter()
        .filter_map(|raw| Some((raw, listener(&raw.listen.value).ok()?)))
        .collect();

    let mut bound = written.iter().map(|(_, parsed)| parsed.listen.ip());
    if bound.clone().any(|bound| serves(bound, virtual_ip)) {
        return;
    }

    // Listeners on further addresses are on other networks, and must not be exposed on this one.
    let own = bound.find(|own| {
        own.is_ipv4() == virtual_ip.is_ipv4() && own.is_loopback() == virtual_ip.is_loopback()
    });
    let mut added: Vec<RawListener> = written
        .iter()
        .filter(|(_, parsed)| Some(parsed.listen.ip()) == own)
        .map(|(raw, parsed)| {
            let transport = parsed.transport.uri_name();
            let address = SocketAddr::new(virtual_ip, parsed.listen.port());
            let path = parsed.path.as_deref().unwrap_or_default();
            let url = format!("{transport}://{address}{path}");
            raw.copy_to(Sourced::new(url, given.place.clone()))
        })
        .collect();

    let udp_listener = |ip, place: &Sourced<String>| {
        let url = format!("udp://{}", SocketAddr::new(ip, SIP_PORT));
        RawListener::at(Sourced::new(url, place.place.clone()))
    };
    if added.is_empty() {
        added.push(udp_listener(virtual_ip, given));
    }
    if raw.listeners.is_empty()
        && let Some(listen) = keys::cluster::LISTEN.given(raw)
        && let Some(own) = ip_of(&listen.value)
        && !own.is_unspecified()
        && own != virtual_ip
    {
        added.push(udp_listener(own, listen));
    }

    raw.listeners.append(&mut added);
}

/// Returns the IP address in `IP` or `HOST[:PORT]`.
pub(super) fn ip_of(address: &str) -> Option<IpAddr> {
    address.parse().or_else(|_| host_of(address).parse()).ok()
}

/// Gives `listener` cluster scope if it serves the virtual IP, and reports the keys that contradict
/// that.
pub(super) fn apply(
    check: &mut Validator,
    virtual_ip: IpAddr,
    raw: &RawListener,
    listener: &mut SipListener,
) {
    let bound = listener.listen.ip();
    let advertised = listener.advertise.as_deref().and_then(ip_of);
    let scope = keys::listener::SCOPE.given(raw);

    if !serves(bound, virtual_ip) {
        if advertised == Some(virtual_ip) {
            let text = format!(
                "the listener advertises the virtual IP {virtual_ip}, but does not listen on it; \
                 listen on the virtual IP, or remove `advertise`"
            );
            check.error(&raw.listen, text);
        }
        return;
    }

    let is_copy = raw.is_copy;
    match scope {
        Some(scope) if scope.value == "node" && !is_copy => {
            let text = format!(
                "the listener serves the virtual IP {virtual_ip}, which outlives this node; remove \
                 `scope`"
            );
            check.error(scope, text);
        }
        None if bound.is_unspecified() && advertised.is_some_and(|ip| ip != virtual_ip) => {
            let text = format!(
                "the listener serves the virtual IP {virtual_ip}, but advertises another address; \
                 remove `advertise`, or set scope = \"cluster\" if a NAT maps that address to the \
                 virtual IP"
            );
            check.error(&raw.listen, text);
        }
        _ => {}
    }

    // The address that the original listener advertises may lead only to this node.
    if is_copy && listener.scope == Scope::Node && listener.advertise.take().is_some() {
        let text = format!(
            "the listener on {} advertises that address; to advertise another, add a \
             [[sip.listener]] on the virtual IP",
            listener.listen
        );
        check.warn(&raw.listen, text);
    }

    listener.scope = Scope::Cluster;
    listener.virtual_ip = Some(virtual_ip);

    // With port 0, the node adds the port once it is bound.
    if bound.is_unspecified() && listener.advertise.is_none() && listener.listen.port() != 0 {
        let address = SocketAddr::new(virtual_ip, listener.listen.port());
        listener.advertise = Some(address.to_string());
    }
}
