//! Reads `/etc/hosts` and `/etc/resolv.conf`.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use callring_proto::sip::resolve::{Name, Question, Record, RecordData, RecordType, Reply};
use nix::net::if_::if_nametoindex;
use resolv_conf::{Config, ScopedIp};

use super::search::{SearchList, host_of};

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;

/// Returns the configured name servers, or localhost if there are none (resolv.conf(5)).
pub(super) fn servers() -> Vec<SocketAddr> {
    let interface_index = |name: &str| if_nametoindex(name).ok();
    read_servers(&parse_resolv_conf(&read(RESOLV_CONF)), interface_index)
}

pub(super) fn search_list() -> SearchList {
    SearchList::new(&parse_resolv_conf(&read(RESOLV_CONF)))
}

/// Looks the query up in `/etc/hosts`. `None` means that DNS must be queried.
pub(super) fn lookup_hosts(query: &Question) -> Option<Reply> {
    read_host(&String::from_utf8_lossy(&read(HOSTS)), query)
}

/// Reads a file. As for the system resolver, one that cannot be read counts as empty.
fn read(path: &str) -> Vec<u8> {
    fs::read(path).unwrap_or_else(|error| {
        tracing::debug!(path, %error, "cannot read a file of the system resolver");
        Vec::new()
    })
}

/// Parses `resolv.conf`. Like the system resolver, it skips the lines that it does not understand.
pub(super) fn parse_resolv_conf(text: &[u8]) -> Config {
    let (config, _skipped) = Config::parse_with_errors(text);
    config
}

/// Returns the addresses of the name servers. The zone of a link-local address is the index or the
/// name of an interface (RFC 4007 11.2). A server on an unknown interface is skipped.
fn read_servers(config: &Config, interface_index: fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    /// The same limit as the system resolver's.
    const MAX_SERVERS: usize = 3;

    let address = |server: &ScopedIp| match server {
        ScopedIp::V6(ip, Some(zone)) => {
            let index = zone.parse().ok().or_else(|| interface_index(zone))?;
            Some(SocketAddrV6::new(*ip, DNS_PORT, 0, index).into())
        }
        _ => Some(SocketAddr::new(server.into(), DNS_PORT)),
    };
    let servers = config.nameservers.iter().filter_map(address);
    let servers: Vec<SocketAddr> = servers.take(MAX_SERVERS).collect();

    match servers.is_empty() {
        true => vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()],
        false => servers,
    }
}

/// A hosts entry is authoritative: the host has exactly these addresses, and no SRV or NAPTR
/// records.
fn read_host(text: &str, query: &Question) -> Option<Reply> {
    let host = host_of(&query.name);
    let mut addresses: Vec<IpAddr> = Vec::new();
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        let address = words.next().and_then(|word| word.parse().ok());
        if let Some(address) = address
            && words.any(|word| Name::read(word).is_some_and(|name| name.as_str() == host))
        {
            addresses.push(address);
        }
    }

    // RFC 6761 6.3: localhost names are never sent to a server.
    if addresses.is_empty() && (host == "localhost" || host.ends_with(".localhost")) {
        addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    if addresses.is_empty() {
        return None;
    }

    let wanted = |address: &IpAddr| match query.kind {
        RecordType::A => address.is_ipv4(),
        RecordType::Aaaa => address.is_ipv6(),
        RecordType::Naptr | RecordType::Srv => false,
    };
    let records = addresses.into_iter().filter(wanted).map(|address| Record {
        owner: query.name.clone(),
        ttl: 0,
        data: RecordData::Address(address),
    });
    Some(Reply::Answer {
        answer: records.collect(),
        additional: Vec::new(),
        negative_ttl: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers options, comments, IPv6 with zones, and more servers than the limit.
    #[test]
    fn resolv_conf() {
        let check = |text: &str, expected: &[&str]| {
            let interface_index = |name: &str| (name == "eth0").then_some(7);
            let servers = read_servers(&parse_resolv_conf(text.as_bytes()), interface_index);
            let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
            assert_eq!(servers, expected, "{text}");
        };
        check("", &["127.0.0.1:53"]);
        check(
            "# ours\nsearch example.com\nnameserver 10.0.0.2 # first\nnameserver\t2001:db8::2\n\
             nameserver nonsense\noptions ndots:5\n",
            &["10.0.0.2:53", "[2001:db8::2]:53"],
        );
        check(
            "nameserver fe80::1%eth0\nnameserver fe80::2%eth9\nnameserver fe80::3%2\n",
            &["[fe80::1%7]:53", "[fe80::3%2]:53"],
        );
        let many = "nameserver 10.0.0.1\n".repeat(5);
        check(&many, &["10.0.0.1:53"; 3]);
    }

    /// A listed name has only the listed addresses. Other names are left to DNS.
    #[test]
    fn hosts() {
        let text = "127.0.0.1 localhost\n10.0.0.7 Gateway.lan gateway # ours\n::7 gateway\n\
                    10.0.0.8 gateway\n#10.0.0.9 gateway\n";
        let check = |name: &str, kind: RecordType, expected: Option<&[&str]>| {
            let query = Question {
                name: Name::read(name).unwrap(),
                kind,
            };
            let found = read_host(text, &query).map(|reply| match reply {
                Reply::Answer { answer, .. } => answer,
                Reply::Failed => panic!("a file does not fail"),
            });
            let expected = expected.map(|addresses| {
                let record = |address: &&str| Record {
                    owner: query.name.clone(),
                    ttl: 0,
                    data: RecordData::Address(address.parse().unwrap()),
                };
                addresses.iter().map(record).collect::<Vec<_>>()
            });
            assert_eq!(found, expected, "{query}");
        };
        check("gateway", RecordType::A, Some(&["10.0.0.7", "10.0.0.8"]));
        check("gateway", RecordType::Aaaa, Some(&["::7"]));
        check("gateway.lan", RecordType::Aaaa, Some(&[]));
        check("_sip._udp.gateway", RecordType::Srv, Some(&[]));
        check("gateway", RecordType::Naptr, Some(&[]));
        check("way", RecordType::A, None);
        check("example.com", RecordType::A, None);
        check("localhost", RecordType::A, Some(&["127.0.0.1"]));
        check("a.localhost", RecordType::Aaaa, Some(&["::1"]));
    }
}
