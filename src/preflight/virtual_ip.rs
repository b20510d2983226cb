//! Checks what `callring vip` needs on this machine.

use super::Finding;
use crate::config::Config;
use crate::vip::host::{self, Interface};
use crate::vip::{keepalived, nftables, protocol};

const SUBJECT: &str = "virtual IP";

/// An address that fits no interface is a failure. A missing program or privilege is only a
/// warning, because another user or another program may assign the address.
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
    findings
}
