//! Validates `[virtual_ip]`.

use std::net::IpAddr;

use callring_runtime::config_reader::keys::GivenValues;
use callring_runtime::config_reader::{Sourced, Validator};

use super::keys::virtual_ip::{ADDRESS, INTERFACE, ON_ACQUIRE};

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

        Some(Self {
            address,
            prefix_length,
            interface,
            on_acquire: ON_ACQUIRE
                .given(&table.value)
                .map(|given| given.value.clone()),
        })
    }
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
