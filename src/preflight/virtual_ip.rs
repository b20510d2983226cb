//! Checks what `callring vip` needs on this machine.

use super::Finding;
use crate::config::Config;
use crate::vip::host::{self, Interface};
use crate::vip::{keepalived, nftables, protocol};

const SUBJECT: &str = "virtual IP";

/// Each problem is only a warning, because the node starts all the same, and another program may
/// assign the address.
pub(super) fn check(config: &Config) -> Vec<Finding> {
    let Some(virtual_ip) = &config.virtual_ip else {
        return Vec::new();
    };
    let address = virtual_ip.address;

    // The service has shown that it has what it needs, which this user may lack.
    if protocol::is_connected(address) {
        let text = format!("`callring vip` manages {address} on this host");
        return vec![Finding::ok(SUBJECT, text)];
    }

    let mut results = vec![
        Interface::find(virtual_ip).map(|interface| {
            let Interface { name, vrrp_address } = interface;
            format!("{address} goes on {name}, and VRRP uses {vrrp_address}")
        }),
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
    results.into_iter().map(finding).collect()
}
