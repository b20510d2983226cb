//! Parses sets of IP addresses, in the notations that carriers publish.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};

/// Parses an address, a network with a prefix length or a netmask, or a range such as
/// `192.0.2.1-192.0.2.9` or `192.0.2.1-9`. Returns networks that cover exactly those addresses.
pub fn parse(text: &str) -> Option<Vec<IpNet>> {
    if let Some((first, last)) = text.split_once(['-', '–']) {
        return range(first.trim().parse().ok()?, last.trim()).map(Iterator::collect);
    }

    let with_netmask = |address: &str, mask: &str| {
        IpNet::with_netmask(address.parse().ok()?, mask.parse().ok()?).ok()
    };
    let network = match text.split_once('/') {
        Some((address, mask)) => text.parse().ok().or_else(|| with_netmask(address, mask))?,
        None => text.parse::<IpAddr>().ok()?.into(),
    };
    Some(vec![network])
}

/// Returns the networks that cover `first` to `last`. For IPv4, `last` may be only the last octet.
fn range(first: IpAddr, last: &str) -> Option<IpSubnets> {
    match first {
        IpAddr::V4(first) => {
            let [a, b, c, _] = first.octets();
            let short = last.parse().map(|d| Ipv4Addr::new(a, b, c, d));
            let last = short.ok().or(last.parse().ok())?;
            (first <= last).then(|| Ipv4Subnets::new(first, last, 0).into())
        }
        IpAddr::V6(first) => {
            let last = last.parse().ok()?;
            (first <= last).then(|| Ipv6Subnets::new(first, last, 0).into())
        }
    }
}

/// Whether `text` was meant as IPv4 addresses, although it is also a valid host name. Examples are
/// `192.0.2.9-1` and `192.0.2.x`.
pub fn is_numeric(text: &str) -> bool {
    let is_number = |label: &str| label.bytes().all(|b| b.is_ascii_digit() || b == b'-');
    text.trim_end_matches('.')
        .split('.')
        .all(|label| is_number(label) || label.eq_ignore_ascii_case("x"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_notation_covers_exactly_its_addresses() {
        let range = "192.0.2.1/32 192.0.2.2/31 192.0.2.4/30 192.0.2.8/31";
        for (text, expected) in [
            ("192.0.2.7", "192.0.2.7/32"),
            ("192.0.2.0/24", "192.0.2.0/24"),
            ("192.0.2.0/255.255.255.0", "192.0.2.0/24"),
            ("192.0.2.1-192.0.2.9", range),
            ("192.0.2.1 – 9", range),
            ("192.0.2.1-192.0.2.1", "192.0.2.1/32"),
            ("0.0.0.0-255.255.255.255", "0.0.0.0/0"),
            (
                "255.255.255.253-255",
                "255.255.255.253/32 255.255.255.254/31",
            ),
            ("2001:db8::2-2001:db8::4", "2001:db8::2/127 2001:db8::4/128"),
        ] {
            let all: Vec<String> = parse(text)
                .expect(text)
                .iter()
                .map(IpNet::to_string)
                .collect();
            assert_eq!(all.join(" "), expected);
        }
        for text in [
            "192.0.2.9-1",
            "192.0.2.1-::2",
            "192.0.2.0/255.0.255.0",
            "a-b.example",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
