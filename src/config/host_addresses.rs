//! Lists the IP addresses of this host.

use std::net::IpAddr;

use ipnet::IpNet;
use nix::sys::socket::SockaddrStorage;

/// An address of this host.
pub(crate) struct Assigned {
    pub(crate) interface: String,
    /// The address, with the length of its network's prefix.
    pub(crate) network: IpNet,
}

/// Returns the addresses of this host.
pub(crate) fn assigned_addresses() -> Result<Vec<Assigned>, String> {
    let entries = nix::ifaddrs::getifaddrs()
        .map_err(|error| format!("cannot list the network interfaces: {error}"))?;
    let assigned = entries.filter_map(|entry| {
        let network = IpNet::with_netmask(ip_of(entry.address?)?, ip_of(entry.netmask?)?);
        Some(Assigned {
            interface: entry.interface_name,
            network: network.ok()?,
        })
    });
    Ok(assigned.collect())
}

fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}
