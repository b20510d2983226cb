//! Publishes which of the node's addresses of cluster scope are assigned to its host. From that,
//! the members tell a virtual IP from anycast (PROTOCOL.md rule 39), and find its holder (SIP.md
//! S6.1).

use std::collections::BTreeSet;
use std::net::IpAddr;

use callring_proto::cluster::view::SharedIp;

use crate::config::SipListener;
use crate::connections::is_unassigned;

/// Returns the state of each address that a listener of cluster scope serves.
pub(crate) fn of_listeners(listeners: &[SipListener]) -> Vec<SharedIp> {
    let addresses: BTreeSet<IpAddr> = listeners
        .iter()
        .filter_map(SipListener::shared_ip)
        .collect();
    addresses.into_iter().map(check).collect()
}

/// Returns the present state of an address.
pub(crate) fn check(address: IpAddr) -> SharedIp {
    SharedIp {
        address,
        is_held: !is_unassigned(address),
    }
}
