//! Validates `[virtual_ip]`.

use std::net::IpAddr;

use callring_proto::base::flow::host_of;
use callring_runtime::config_reader::keys::GivenValues;
use callring_runtime::config_reader::{Sourced, Validator};
use ipnet::IpNet;

use super::keys::virtual_ip::{ADDRESS, INTERFACE, ON_ACQUIRE};
use super::keys::{cluster, peer};
use super::raw::RawConfig;

/// The longest name of a network interface on Linux.
const INTERFACE_NAME_MAX: usize = 15;

/// `[virtual_ip]`, validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualIp {
    /// The address, which one node holds at a time.
    pub address: IpAddr,
    /// The length of the network's prefix, if the configuration gives one.
    pub prefix_length: Option<u8>,
    /// The network interface that gets the address, if the configuration names one.
    pub interface: Option<String>,
    /// The shell command that `callring vip` runs when its host gets the address, if any.
    pub on_acquire: Option<String>,
}

impl VirtualIp {
    pub(super) fn validate(check: &mut Validator, table: &Sourced<GivenValues>) -> Option<Self> {
        let interface = INTERFACE
            .given(&table.value)
            .and_then(|given| interface(check, given));

        let Some(given) = ADDRESS.given(&table.value) else {
            check.error(table, "`address` is missing, e.g. address = \"10.0.0.10\"");
            return None;
        };
        let (address, prefix_length) = parse_address(&given.value)
            .map_err(|text| check.error(given, text))
            .ok()?;

        let virtual_ip = Self {
            address,
            prefix_length,
            interface,
            on_acquire: ON_ACQUIRE
                .given(&table.value)
                .map(|given| given.value.clone()),
        };

        let network = prefix_length.and_then(|length| IpNet::new(address, length).ok());
        if let Some(Err(text)) = network.map(|network| virtual_ip.check_not_broadcast(network)) {
            check.error(given, text);
        }
        Some(virtual_ip)
    }

    /// Reports each seed and each peer that has the address. A peer's network may contain it.
    pub(super) fn check_is_unused(&self, check: &mut Validator, raw: &RawConfig) {
        let address = self.address;
        let mut refuse = |values: &[Sourced<String>], owner: &str| {
            for given in values
                .iter()
                .filter(|given| single_ip(&given.value) == Some(address))
            {
                let text = format!(
                    "{address} is both the virtual IP and the address of {owner}; correct this \
                     value, or set [virtual_ip] `address` to an unused address"
                );
                check.error(given, text);
            }
        };

        refuse(cluster::SEEDS.given(raw), "a seed");
        for table in &raw.peers {
            refuse(peer::SOURCES.given(table), "a peer");
            refuse(peer::ADDRESS.given(table), "a peer");
        }
    }

    /// Checks that the address is not the broadcast address of `network`.
    pub(crate) fn check_not_broadcast(&self, network: IpNet) -> Result<(), String> {
        let address = self.address;
        // IPv6 has no broadcast, and neither has a network of one or two addresses (RFC 3021).
        if address.is_ipv4() && network.prefix_len() < 31 && network.broadcast() == address {
            return Err(format!(
                "{address} is the broadcast address of {}; set [virtual_ip] `address` to an unused \
                 address on that network",
                network.trunc()
            ));
        }
        Ok(())
    }
}

/// Returns the IP address in `IP`, `HOST:PORT`, a SIP URI or a network of one address.
fn single_ip(text: &str) -> Option<IpAddr> {
    if let Ok(network) = text.parse::<IpNet>() {
        return (network.prefix_len() == network.max_prefix_len()).then(|| network.addr());
    }

    let text = text
        .strip_prefix("sip:")
        .or_else(|| text.strip_prefix("sips:"))
        .unwrap_or(text);
    let host_port = text.split(';').next()?.rsplit('@').next()?;
    host_port
        .parse()
        .or_else(|_| host_of(host_port).parse())
        .ok()
}

/// Parses `IP` or `IP/LENGTH`.
pub(super) fn parse_address(text: &str) -> Result<(IpAddr, Option<u8>), String> {
    let (address, length) = match text.split_once('/') {
        Some((address, length)) => (address, Some(length)),
        None => (text, None),
    };

    let Ok(address) = address.parse::<IpAddr>() else {
        return Err(format!(
            "\"{}\" is not a valid virtual IP; expected an IP address without a port, such as \
             \"10.0.0.10\", \"10.0.0.10/24\" or \"2001:db8::10\"",
            text.escape_debug()
        ));
    };
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    if address.is_unspecified() || address.is_multicast() || is_broadcast {
        return Err(format!(
            "{address} cannot be a virtual IP; expected an unused unicast address on the nodes' \
             network"
        ));
    }

    let Some(length) = length else {
        return Ok((address, None));
    };
    let bits = if address.is_ipv4() { 32 } else { 128 };
    match length.parse() {
        Ok(length) if (1..=bits).contains(&length) => Ok((address, Some(length))),
        _ => Err(format!(
            "\"{}\" is not a valid prefix length; expected 1 to {bits}",
            length.escape_debug()
        )),
    }
}

/// Validates the name of an interface. The name is written into the files of other programs, so it
/// must need no quoting.
fn interface(check: &mut Validator, given: &Sourced<String>) -> Option<String> {
    let name = &given.value;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=INTERFACE_NAME_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        let text = format!(
            "\"{}\" is not a valid interface name; expected a name that `ip link` lists, such as \
             \"eth0\"",
            name.escape_debug()
        );
        check.error(given, text);
        return None;
    }

    Some(name.clone())
}
