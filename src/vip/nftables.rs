//! The nftables rule that drops the TCP reset with which the kernel refuses a connection to the
//! virtual IP.
//!
//! When a node dies, phones reconnect at once, before the address has moved. A phone that is
//! refused backs off, linphone for 60 s. Without the reset, it retransmits its SYN and reaches the
//! next holder. Only a reset that responds to a SYN has the sequence number 0.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;

use callring_runtime::node::SipListener;

use super::host::{output_of, system_program};

/// Returns the ports of the listeners that accept TCP connections at `address`.
pub(crate) fn tcp_ports(listeners: &[SipListener], address: IpAddr) -> BTreeSet<u16> {
    listeners
        .iter()
        .filter(|listener| listener.transport.is_stream())
        .map(|listener| listener.listen)
        .filter(|listen| listen.ip() == address || listen.ip().is_unspecified())
        .map(|listen| listen.port())
        .collect()
}

fn nft() -> Command {
    Command::new(system_program("nft"))
}

/// Checks that `nft` is installed.
pub(crate) fn check_installed() -> Result<(), String> {
    output_of(nft().arg("--version"), "nftables").map(drop)
}

/// Replaces the rule of `address` in one transaction. Without ports, that removes it.
pub(super) fn load(address: IpAddr, ports: &BTreeSet<u16>) -> Result<(), String> {
    let table = format!("inet callring_{address}").replace(['.', ':'], "_");
    let mut script = format!("add table {table}; delete table {table}");
    if !ports.is_empty() {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");
        script += &format!(
            "; add table {table}; \
             add chain {table} output {{ type filter hook output priority filter; }}; \
             add rule {table} output {family} saddr {address} tcp sport {{ {ports} }} \
             tcp flags rst tcp sequence 0 drop"
        );
    }

    let output = output_of(nft().arg(script), "nftables")?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!(
        "nft cannot load the rule for {address} ({}); check that the kernel supports nftables",
        errors.lines().next().unwrap_or("no message")
    ))
}
