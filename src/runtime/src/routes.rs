//! Reads the kernel's main routing table, to find the destinations that an address of cluster scope
//! reaches (SIP.md S6.1).

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use callring_proto::base::quota::{IPV4_MAPPED_PREFIX, Net};
use callring_proto::base::sort::DynSort as _;
use callring_proto::shard::Reach;

/// One line of the routing table.
struct Route<'a> {
    network: Net,
    prefix_length: u8,
    metric: u32,
    interface: &'a str,
}

/// Returns the present routes, the most specific first, each with whether `ip` reaches it directly.
pub(crate) fn from_address(ip: IpAddr) -> Vec<(Net, Reach)> {
    let path = match ip {
        IpAddr::V4(_) => "/proc/self/net/route",
        IpAddr::V6(_) => "/proc/self/net/ipv6_route",
    };
    let table = std::fs::read_to_string(path).unwrap_or_else(|error| {
        tracing::info!(
            path,
            %error,
            address = %ip,
            "cannot read the routing table, so the address is taken to reach every network"
        );
        String::new()
    });
    parse_table(ip, &table)
}

fn parse_table(ip: IpAddr, table: &str) -> Vec<(Net, Reach)> {
    let parse = if ip.is_ipv4() { parse_ipv4 } else { parse_ipv6 };
    // The IPv6 table also lists the host's own addresses, among them the virtual IP at its holder,
    // and has a default route on `lo` that rejects.
    let mut routes: Vec<Route<'_>> = table
        .lines()
        .filter_map(parse)
        .filter(|route| route.interface != "lo" && route.prefix_length < 128)
        .collect();
    routes.dyn_sort_by_key(|route| (Reverse(route.prefix_length), route.metric));

    let host = Net::around(ip, 128);
    let Some(own) = routes.iter().find(|route| route.network.contains(host)) else {
        return Vec::new();
    };
    let reach = |route: &Route<'_>| {
        if route.interface == own.interface {
            Reach::Direct
        } else {
            Reach::Indirect
        }
    };
    Vec::from_iter(routes.iter().map(|route| (route.network, reach(route))))
}

fn hexadecimal(field: &str) -> Option<u32> {
    u32::from_str_radix(field, 16).ok()
}

fn parse_ipv4(line: &str) -> Option<Route<'_>> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [interface, destination, _, _, _, _, metric, mask, ..] = fields[..] else {
        return None;
    };

    // The kernel prints the address's bytes as a number in the host's byte order.
    let destination = Ipv4Addr::from(hexadecimal(destination)?.to_ne_bytes());
    let prefix_length = u8::try_from(hexadecimal(mask)?.count_ones()).ok()?;
    Some(Route {
        network: Net::around(destination.into(), IPV4_MAPPED_PREFIX + prefix_length),
        prefix_length,
        metric: metric.parse().ok()?,
        interface,
    })
}

fn parse_ipv6(line: &str) -> Option<Route<'_>> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [destination, length, _, _, _, metric, _, _, _, interface] = fields[..] else {
        return None;
    };

    let destination = Ipv6Addr::from_bits(u128::from_str_radix(destination, 16).ok()?);
    let prefix_length = u8::from_str_radix(length, 16).ok()?;
    Some(Route {
        network: Net::around(destination.into(), prefix_length),
        prefix_length,
        metric: hexadecimal(metric)?,
        interface,
    })
}

#[cfg(test)]
mod tests {
    use callring_proto::shard::SharedAddress;

    use super::*;

    fn reach(ip: &str, table: &str, remote: &str) -> Reach {
        let ip = ip.parse().unwrap();
        let address = SharedAddress {
            ip,
            is_declared_virtual: true,
            routes: parse_table(ip, table),
        };
        address.reach(remote.parse().unwrap())
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn ipv4_address_reaches_what_is_routed_through_its_interface() {
        let table = "\
            Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            eth0 00000000 017100CB 0003 0 0 0 00000000 0 0 0\n\
            eth0 007100CB 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
            eth1 0000000A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
            eth1 0000090A 0100000A 0003 0 0 0 0000FFFF 0 0 0\n";
        for (ip, remote, expected) in [
            ("203.0.113.10", "198.51.100.7", Reach::Direct),
            ("203.0.113.10", "10.9.1.1", Reach::Indirect),
            ("203.0.113.10", "127.0.0.1", Reach::None),
            ("203.0.113.10", "2001:db8::1", Reach::None),
            ("10.0.0.10", "10.9.1.1", Reach::Direct),
            ("10.0.0.10", "198.51.100.7", Reach::Indirect),
        ] {
            assert_eq!(reach(ip, table, remote), expected, "{ip} to {remote}");
        }
        assert_eq!(reach("10.0.0.10", "", "198.51.100.7"), Reach::Direct);
    }

    #[test]
    fn ipv6_address_reaches_what_is_routed_through_its_interface() {
        let line = |network: &str, length: &str, interface: &str| {
            let none = "0".repeat(32);
            format!("{network:0<32} {length} {none} 00 {none} 00000100 1 0 1 {interface}\n")
        };
        let table = line("20010db8", "40", "eth0")
            + &line("fd", "40", "eth1")
            + &line("", "00", "lo")
            + &line("", "00", "eth0");
        let from_virtual_ip = |remote| reach("2001:db8::10", &table, remote);
        assert_eq!(from_virtual_ip("2001:db8:7::1"), Reach::Direct);
        assert_eq!(from_virtual_ip("fd00::1"), Reach::Indirect);
    }
}
