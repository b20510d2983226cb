//! What `callring vip` needs from its host: an interface, programs and privileges. Each error
//! states the remedy.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::config::VirtualIp;
use crate::config::host_addresses::{Assigned, assigned_addresses};

const CAP_NET_ADMIN: u32 = 12;
const CAP_NET_RAW: u32 = 13;

/// The interface that gets the virtual IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) name: String,
    /// The host's own address on it, which sends and receives VRRP.
    pub(crate) vrrp_address: IpAddr,
}

impl Interface {
    /// Returns the configured interface, or else the one on the network of the virtual IP.
    pub(crate) fn find(virtual_ip: &VirtualIp) -> Result<Self, String> {
        Self::select(virtual_ip, &assigned_addresses()?)
    }

    fn select(virtual_ip: &VirtualIp, assigned: &[Assigned]) -> Result<Self, String> {
        let address = virtual_ip.address;
        let name = virtual_ip.interface.as_ref();
        let is_usable = |own: &&Assigned| {
            let is_on_interface = match name {
                Some(name) => own.interface == *name,
                None => own.network.contains(&address),
            };
            let own = own.network.addr();
            is_on_interface && own != address && own.is_ipv4() == address.is_ipv4()
        };
        let preference = |own: &&Assigned| {
            let is_link_local =
                matches!(own.network.addr(), IpAddr::V6(own) if own.is_unicast_link_local());
            (!own.network.contains(&address), is_link_local)
        };

        match (
            assigned.iter().filter(is_usable).min_by_key(preference),
            name,
        ) {
            (Some(own), _) => {
                virtual_ip.check_not_broadcast(own.network)?;
                Ok(Self {
                    name: own.interface.clone(),
                    vrrp_address: own.network.addr(),
                })
            }
            (None, Some(name)) => Err(format!(
                "this host has no interface {name} with an IPv{} address of its own; correct \
                 [virtual_ip] `interface`, or assign one (see `ip address`)",
                if address.is_ipv4() { 4 } else { 6 }
            )),
            (None, None) => Err(format!(
                "no interface of this host is on the network of {address}; correct [virtual_ip] \
                 `address`, or set `interface` there (see `ip address`)"
            )),
        }
    }

    /// Returns the number of packets that the interface has received, unless it no longer exists.
    pub(super) fn received_packets(&self) -> Option<u64> {
        // Unlike /sys/class/net, this file follows the network namespace of the process.
        let table = fs::read_to_string("/proc/self/net/dev").ok()?;
        let mut rows = table.lines().filter_map(|line| line.split_once(':'));
        let (_, counters) = rows.find(|(name, _)| name.trim() == self.name)?;
        counters.split_whitespace().nth(1)?.parse().ok()
    }
}

/// Checks that this process may change addresses and send VRRP.
pub(crate) fn check_privileges() -> Result<(), String> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    let needed = 1 << CAP_NET_ADMIN | 1 << CAP_NET_RAW;

    if rustix::process::geteuid().is_root() && effective.is_some_and(|set| set & needed == needed) {
        return Ok(());
    }
    Err(
        "`callring vip` must run as root, with CAP_NET_ADMIN and CAP_NET_RAW; start it with \
         `systemctl enable --now callring-vip`, or add both capabilities to its container"
            .into(),
    )
}

/// Returns the path of a system program. The `PATH` of most users lacks its directory.
pub(super) fn system_program(name: &str) -> PathBuf {
    let paths = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(|dir| Path::new(dir).join(name));
    let found = paths.into_iter().find(|path| path.exists());
    found.unwrap_or_else(|| name.into())
}

/// Runs a program of the Debian package `package` to its end.
pub(super) fn output_of(command: &mut Command, package: &str) -> Result<Output, String> {
    let program = command.get_program().display().to_string();
    command.output().map_err(|error| match error.kind() {
        ErrorKind::NotFound => format!(
            "{program} is not installed, or not in PATH; install it, as with `apt install \
             {package}`"
        ),
        _ => format!("cannot run {program}: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(address: &str, interface: Option<&str>) -> Result<String, String> {
        let assigned = [
            ("eth0", "10.0.0.1/24"),
            ("eth1", "192.0.2.10/24"),
            ("eth1", "192.0.2.1/24"),
            ("eth1", "fe80::1/64"),
            ("eth1", "2001:db8::1/64"),
        ];
        let assigned = assigned.map(|(interface, network)| Assigned {
            interface: interface.into(),
            network: network.parse().unwrap(),
        });
        let virtual_ip = VirtualIp {
            address: address.parse().unwrap(),
            prefix_length: None,
            interface: interface.map(Into::into),
            on_acquire: None,
        };
        let found = Interface::select(&virtual_ip, &assigned)?;
        Ok(format!("{} {}", found.name, found.vrrp_address))
    }

    #[test]
    fn interface_is_on_the_network_of_the_address_unless_it_is_named() {
        assert_eq!(select("192.0.2.10", None).unwrap(), "eth1 192.0.2.1");
        assert_eq!(select("2001:db8::10", None).unwrap(), "eth1 2001:db8::1");
        assert_eq!(
            select("203.0.113.9", Some("eth0")).unwrap(),
            "eth0 10.0.0.1"
        );
        assert_eq!(select("fd00::9", Some("eth1")).unwrap(), "eth1 2001:db8::1");
    }

    #[test]
    fn broadcast_address_of_the_interface_is_refused() {
        for interface in [None, Some("eth0")] {
            let error = select("10.0.0.255", interface).unwrap_err();
            assert!(
                error.contains("broadcast address of 10.0.0.0/24"),
                "{error}"
            );
        }
    }

    #[test]
    fn missing_interface_is_reported_with_a_remedy() {
        let error = select("203.0.113.9", None).unwrap_err();
        assert!(error.contains("set `interface`"), "{error}");
        let error = select("fd00::9", Some("eth0")).unwrap_err();
        assert!(error.contains("no interface eth0 with an IPv6"), "{error}");
    }
}
