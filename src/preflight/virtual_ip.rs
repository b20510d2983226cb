//! Checks what `callring vip` needs on this machine.

use std::net::ToSocketAddrs as _;

use callring_runtime::connections::is_unassigned;

use super::Finding;
use crate::config::{Config, VirtualIp};
use crate::vip::conflict::hosts_with;
use crate::vip::host::{self, Interface};
use crate::vip::{keepalived, nftables, protocol};

pub(crate) const SUBJECT: &str = "virtual IP";

/// An address that fits no interface is a failure. A missing program or privilege is only a
/// warning, because another user or another program may assign the address.
pub(crate) fn check(config: &Config) -> Vec<Finding> {
    let Some(virtual_ip) = &config.virtual_ip else {
        return Vec::new();
    };
    let address = virtual_ip.address;

    // The service has shown that it has what it needs, which this user may lack.
    if protocol::is_connected(address) {
        let text = format!("`callring vip` manages {address} on this host");
        let mut findings = vec![Finding::ok(SUBJECT, text)];
        if !is_unassigned(address) {
            findings.extend(check_unused(config, virtual_ip));
        }
        return findings;
    }

    let mut findings = vec![match Interface::find(virtual_ip) {
        Ok(Interface { name, vrrp_address }) => Finding::ok(
            SUBJECT,
            format!("{address} goes on {name}, and VRRP uses {vrrp_address}"),
        ),
        Err(text) => Finding::fail(SUBJECT, text),
    }];

    let mut results = vec![
        keepalived::check_installed().map(|version| format!("keepalived {version} is installed")),
        host::check_privileges().map(|()| "this user may run `callring vip`".to_owned()),
    ];
    if !nftables::tcp_ports(&config.sip, address).is_empty() {
        results.push(nftables::check_installed().map(|()| "nft is installed".to_owned()));
    }

    let finding = |result| match result {
        Ok(text) => Finding::ok(SUBJECT, text),
        Err(text) => Finding::warn(SUBJECT, text),
    };
    findings.extend(results.into_iter().map(finding));
    findings.extend(check_unused(config, virtual_ip));
    findings
}

/// Reports a host that has the address and is not known as a member. Returns `None` if there is
/// none, or if this user or this network does not allow the probe.
fn check_unused(config: &Config, virtual_ip: &VirtualIp) -> Option<Finding> {
    // A network that moves addresses through an API responds to every ARP request itself.
    if virtual_ip.on_acquire.is_some() {
        return None;
    }

    let address = virtual_ip.address;
    let interface = Interface::find(virtual_ip).ok()?.name;
    let mut hosts = hosts_with(address, &interface).ok()?;

    // A seed may be the holder, unless this host is.
    let cluster = config.cluster.as_ref().filter(|_| is_unassigned(address));
    for seed in cluster.iter().flat_map(|cluster| &cluster.seeds) {
        if hosts.len() == 1
            && let Some(seed) = seed
                .to_socket_addrs()
                .ok()
                .and_then(|mut found| found.next())
        {
            hosts = &hosts - &hosts_with(seed.ip(), &interface).ok()?;
        }
    }

    let host = hosts.first()?;
    let unless = match cluster {
        Some(_) => "unless that is a member of this cluster, ",
        None => "",
    };
    Some(Finding::warn(
        SUBJECT,
        format!(
            "another host ({host} on {interface}) already uses {address}: {unless}give \
             [virtual_ip] an unused `address`"
        ),
    ))
}
