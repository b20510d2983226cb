//! Publishes which of the node's addresses of cluster scope are assigned to its host. From that,
//! the members tell a virtual IP from anycast (PROTOCOL.md rule 39).

use std::collections::BTreeSet;
use std::net::IpAddr;

use callring_proto::cluster::view::SharedIp;
use callring_proto::shard::Scope;

use crate::config::SipListener;
use crate::connections::is_unassigned;

/// Returns the state of each address that a listener of cluster scope is bound to.
pub(crate) fn of_listeners(listeners: &[SipListener]) -> Vec<SharedIp> {
    let addresses: BTreeSet<IpAddr> = listeners
        .iter()
        .filter(|listener| listener.scope == Scope::Cluster)
        .map(|listener| listener.listen.ip())
        .filter(|address| !address.is_unspecified())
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
