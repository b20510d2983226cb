//! Validates the `[[peer]]` tables, and derives the addresses that each peer is called
//! and pinged at.
//!
//! `sources` identifies the requests that come from a peer, and `address` is where callring sends
//! its own. A peer without `address` is reached at its registrar, if it has `register`, and at the
//! route targets that lie within its `sources`. Host names of both kinds share one list of
//! `PeerName`s, in which `called` marks those that callring sends to.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{Peer, Route, Transfers};
use callring_proto::app::{PeerName, PeerRules};
use callring_proto::base::flow::Transport;
use callring_proto::sip::Uri;
use callring_proto::sip::dialog::udp_destination;
use callring_proto::sip::resolve::{ResolveError, SupportedTransports};
use callring_proto::sip::uri::Scheme;
use callring_runtime::config_reader::address::is_host;
use callring_runtime::config_reader::{Problem, Sourced, Validator, networks};
use ipnet::IpNet;

use super::peer_credentials::registration;
use super::raw_peer::RawPeer;
use super::{keys, keywords};

/// The longest peer name in characters. The name is part of a call's state, and so is replicated
/// with every change of the call.
const NAME_CHARS_MAX: usize = 64;
/// The maximum number of addresses of one peer that are pinged with OPTIONS.
pub(super) const ADDRESSES_MAX: usize = 32;
/// The default SIP port (RFC 3261 19.1.2).
const SIP_PORT: u16 = 5_060;

/// Validates the peers, and rejects duplicate names.
pub(super) fn validate_peers(check: &mut Validator, raw_peers: &[RawPeer]) -> Vec<Peer> {
    let mut peers: Vec<Peer> = Vec::new();
    let mut names = HashSet::new();
    for raw in raw_peers {
        let mut peer = validate_peer(check, raw);
        peer.rules
            .names
            .extend(outbound_proxy(raw, &mut check.problems));

        let is_duplicate = !names.insert(peer.rules.name.clone());
        if is_duplicate && let Some(name) = keys::peer::NAME.given(raw) {
            let shown = name.value.escape_debug();
            check.error(name, format!("duplicate peer name \"{shown}\""));
        }
        peers.push(peer);
    }

    peers
}

/// Sets `transfers`, `media_profile` and `advertise_refer` in the peers.
pub(super) fn validate_options(
    check: &mut Validator,
    raw_peers: &[RawPeer],
    has_engines: bool,
    peers: &mut [Peer],
) {
    for (raw, peer) in raw_peers.iter().zip(peers) {
        peer.transfers = check.choice(
            keys::peer::TRANSFERS.given(raw),
            &keywords::TRANSFERS,
            Transfers::Auto,
        );

        if let Some(given) = keys::peer::MEDIA_PROFILE.given(raw) {
            peer.media_profile = keys::peer::MEDIA_PROFILE.value(check, raw);
            if peer.media_profile.is_some() && !has_engines {
                let text = "converting media needs a media server; add a [[media]] table";
                check.error(given, text);
            }
        }

        if let Some(given) = keys::peer::ADVERTISE_REFER
            .given(raw)
            .filter(|given| !given.value)
        {
            peer.hides_refer = true;
            if keys::peer::SOURCES.given(raw).is_empty()
                && (keys::peer::USER.given(raw).is_some() || keys::peer::REGISTERED.value(raw))
            {
                let text = "this setting needs `sources` if the peer has `user` or `registered`";
                check.error(given, text);
            }
        }
    }
}

/// Validates `sources`, and splits it into networks and host names.
fn validate_sources(raw: &RawPeer, problems: &mut Vec<Problem>) -> (Vec<IpNet>, Vec<PeerName>) {
    let mut sources = Vec::new();
    let mut names = Vec::new();

    for source in keys::peer::SOURCES.given(raw) {
        let shown = source.value.escape_debug();
        let is_name = is_host(&source.value) && source.value.contains('.');
        match networks::parse(&source.value) {
            Some(networks) => sources.extend(networks),
            None if is_name && networks::is_numeric(&source.value) => {
                problems.push(source.problem(format!(
                    "\"{shown}\" is not a valid network or ascending range, e.g. 192.0.2.0/24 or \
                     192.0.2.1-192.0.2.9"
                )));
            }
            None if is_name => names.push(PeerName {
                uri: format!("sip:{}", source.value),
                called: false,
            }),
            None => problems.push(source.problem(format!(
                "\"{shown}\" is not a valid network, IP address or host name, e.g. 192.0.2.0/24, \
                 192.0.2.7, 2001:db8::/32 or sip.example.com"
            ))),
        }
    }

    (sources, names)
}

fn validate_peer(check: &mut Validator, raw: &RawPeer) -> Peer {
    if keys::peer::NAME.given(raw).is_none() {
        check.error(raw, "`name` is missing, e.g. name = \"carrier\"");
    }
    if keys::peer::SOURCES.given(raw).is_empty() && !authenticates(raw) {
        check.error(
            raw,
            "`sources` is missing, e.g. sources = [\"192.0.2.0/24\"]",
        );
    }

    let name = keys::peer::NAME.given(raw);
    let is_valid = |name: &str| {
        let length = name.chars().count();
        (1..=NAME_CHARS_MAX).contains(&length) && !name.contains(char::is_control)
    };
    if let Some(name) = name.filter(|name| !is_valid(&name.value)) {
        let text = format!(
            "invalid peer name; use 1 to {NAME_CHARS_MAX} characters, without control characters"
        );
        check.error(name, text);
    }

    let (sources, mut names) = validate_sources(raw, &mut check.problems);
    let mut addresses = Vec::new();
    for given in keys::peer::ADDRESS.given(raw) {
        match parse_target(&given.value) {
            Ok(PeerTarget::Address(address)) => addresses.push(address),
            Ok(PeerTarget::Name(name)) => names.push(name),
            Err(text) => check.error(given, text),
        }
    }

    let has_destination = !addresses.is_empty() || names.iter().any(|name| name.called);
    if !has_destination {
        // Without an `address`, a peer that callring registers with is called at its registrar.
        let destination = keys::peer::REGISTER
            .given(raw)
            .map(|given| parse_target(&given.value));
        match destination.and_then(Result::ok) {
            Some(PeerTarget::Address(address)) => addresses.push(address),
            Some(PeerTarget::Name(name)) => names.push(name),
            None => {}
        }
    }

    let options_interval = options_interval(check, raw);
    let rules = PeerRules {
        name: keys::peer::NAME.value(raw),
        max_calls: keys::peer::MAX_CALLS.value_if_given(check, raw),
        max_cps: keys::peer::MAX_CPS.value_if_given(check, raw),
        addresses,
        names,
        options_interval,
        identity: keys::peer::IDENTITY.value_if_given(raw),
        udp_max: keys::peer::UDP_MAX.value_if_given(check, raw),
        single: has_one_connector(check, raw),
        register: registration(check, raw),
    };

    Peer {
        rules,
        sources,
        tls_names: Sourced::values(keys::peer::TLS_NAMES.given(raw)),
        user: keys::peer::USER.value_if_given(raw),
        registered: keys::peer::REGISTERED.value(raw),
        trusted: keys::peer::TRUSTED.value(raw),
        accept: Sourced::values(keys::peer::ACCEPT.given(raw)),
        ..Peer::default()
    }
}

/// Validates `outbound_proxy`, and returns it as the URI of a loose router.
fn outbound_proxy(raw: &RawPeer, problems: &mut Vec<Problem>) -> Option<PeerName> {
    let given = keys::peer::OUTBOUND_PROXY.given(raw)?;
    let target = match parse_target(&given.value) {
        Ok(_) if given.value.contains(['@', '?']) => {
            Err("a proxy's URI has no user and no headers, e.g. sip:proxy.example.com".to_owned())
        }
        target => target,
    };

    let uri = match target {
        Ok(PeerTarget::Address(address)) => format!("sip:{address};lr"),
        Ok(PeerTarget::Name(name)) => format!("{};lr", name.uri.replace(";lr;", ";")),
        Err(text) => {
            problems.push(given.problem(text));
            return None;
        }
    };
    Some(PeerName { uri, called: true })
}

/// Whether the peer is identified by a certificate, a password or a registration, so that it needs
/// no `sources`.
fn authenticates(raw: &RawPeer) -> bool {
    !keys::peer::TLS_NAMES.given(raw).is_empty()
        || keys::peer::USER.given(raw).is_some()
        || keys::peer::REGISTERED.value(raw)
}

/// Validates `options_interval_s`, in which 0 disables the pings.
fn options_interval(check: &mut Validator, raw: &RawPeer) -> Option<Duration> {
    keys::peer::OPTIONS_INTERVAL_S
        .given(raw)
        .filter(|given| given.value != 0)?;
    let seconds = keys::peer::OPTIONS_INTERVAL_S.value_if_given(check, raw);
    seconds.map(Duration::from_secs)
}

/// Whether only one member connects to the peer (`connect = "one"`).
fn has_one_connector(check: &mut Validator, raw: &RawPeer) -> bool {
    let Some(connect) = keys::peer::CONNECT.given(raw) else {
        return false;
    };

    if !matches!(connect.value.as_str(), "any" | "one") {
        let shown = connect.value.escape_debug();
        let text = format!("invalid value \"{shown}\"; expected \"any\" or \"one\"");
        check.error(connect, text);
    }

    connect.value == "one"
}

/// An address or name at which a peer is called and pinged.
enum PeerTarget {
    Address(SocketAddr),
    Name(PeerName),
}

impl fmt::Display for PeerTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(&name.uri),
        }
    }
}

/// Parses an IP address with an optional port, or a SIP URI, whose user part is dropped.
fn parse_target(text: &str) -> Result<PeerTarget, String> {
    if let Some(address) = parse_address(text) {
        return Ok(PeerTarget::Address(address));
    }

    let shown = text.escape_debug();
    let uri = Uri::parse(text).ok().filter(Uri::is_sip).ok_or_else(|| {
        format!(
            "\"{shown}\" is not a valid IP address or SIP URI, e.g. 192.0.2.10, 192.0.2.10:5080 \
             or sip:sip.example.com"
        )
    })?;
    check_reachable(&uri).map_err(|reason| format!("\"{shown}\" cannot be reached: {reason}"))?;

    // The destination is the URI without its scheme and its user.
    let destination = text.split_once(':').map_or(text, |(_, rest)| rest);
    let destination = destination
        .rsplit_once('@')
        .map_or(destination, |(_, destination)| destination);
    let scheme = if uri.scheme == Scheme::Sips {
        "sips"
    } else {
        "sip"
    };

    Ok(match udp_destination(text, &[]) {
        Some(address) => PeerTarget::Address(address),
        None => PeerTarget::Name(PeerName {
            // In a peer's list of names, a final `;lr` marks the outbound proxy.
            uri: format!("{scheme}:{}", destination.trim_end_matches(";lr")),
            called: true,
        }),
    })
}

/// Checks that a URI can be reached with a supported transport, without consulting DNS.
pub(super) fn check_reachable(uri: &Uri<'_>) -> Result<(), ResolveError> {
    let supported = SupportedTransports {
        transports: vec![Transport::Udp, Transport::Tcp, Transport::Tls],
        ipv4: true,
        ipv6: true,
    };
    supported.may_reach(uri)
}

/// Gives each peer without an `address` the route targets that lie within its `sources`.
pub(super) fn find_addresses(
    raw_peers: &[RawPeer],
    peers: &mut [Peer],
    routes: &[Route],
    problems: &mut Vec<Problem>,
) {
    // The distinct targets of all routes, with sample values in place of their placeholders.
    let mut seen = HashSet::new();
    let targets: Vec<PeerTarget> = routes
        .iter()
        .flat_map(|route| &route.targets)
        .map(|target| with_sample_values(target))
        .filter_map(|target| parse_target(&target).ok())
        .filter(|target| seen.insert(target.to_string()))
        .collect();

    let index = TargetIndex::new(&targets);
    for (raw, peer) in raw_peers.iter().zip(peers) {
        if keys::peer::ADDRESS.given(raw).is_empty() {
            index.add_to_peer(peer, &targets);
        }
        if let Some(interval) = keys::peer::OPTIONS_INTERVAL_S.given(raw)
            && interval.value != 0
        {
            check_ping_addresses(interval, &peer.rules, problems);
        }
    }
}

/// Checks that a peer with `options_interval_s` has an address to ping, and not too many.
fn check_ping_addresses(interval: &Sourced<u64>, rules: &PeerRules, problems: &mut Vec<Problem>) {
    if rules.addresses.is_empty() && !rules.names.iter().any(|name| name.called) {
        problems.push(interval.problem(
            "there is no address to send OPTIONS to, because no route target is in \
             `sources`; set `address`, e.g. address = [\"192.0.2.10\"]",
        ));
    }

    let count = rules.addresses.len() + rules.names.len();
    if count > ADDRESSES_MAX {
        problems.push(interval.problem(format!(
            "the peer has {count} addresses to send OPTIONS to, and the limit is \
             {ADDRESSES_MAX}; split it into several peers"
        )));
    }
}

/// The positions of the routes' targets, by IP address and by lower-case host name. It finds the
/// targets of a peer without comparing every peer with every target.
#[derive(Default)]
struct TargetIndex {
    by_ip: BTreeSet<(IpAddr, usize)>,
    by_host: HashMap<String, Vec<usize>>,
}

impl TargetIndex {
    fn new(targets: &[PeerTarget]) -> Self {
        let mut index = Self::default();
        for (position, target) in targets.iter().enumerate() {
            let ip = match target {
                PeerTarget::Address(address) => Some(address.ip()),
                PeerTarget::Name(name) => {
                    let host = name.host().to_ascii_lowercase();
                    index.by_host.entry(host).or_default().push(position);
                    name.host().parse().ok()
                }
            };
            index.by_ip.extend(ip.map(|ip| (ip, position)));
        }
        index
    }

    /// Adds the `targets` that are within a peer's `sources` to its addresses and names, without
    /// duplicates.
    fn add_to_peer(&self, peer: &mut Peer, targets: &[PeerTarget]) {
        for position in self.within_sources(peer) {
            let PeerRules {
                addresses, names, ..
            } = &mut peer.rules;
            match &targets[position] {
                PeerTarget::Address(address) if !addresses.contains(address) => {
                    addresses.push(*address);
                }
                PeerTarget::Name(name) if !names.contains(name) => names.push(name.clone()),
                _ => {}
            }
        }
    }

    /// Returns the positions of the targets that are in the peer's networks or have one of its host
    /// names.
    fn within_sources(&self, peer: &Peer) -> BTreeSet<usize> {
        let within = |net: &IpNet| {
            let first = (net.network(), 0);
            let last = (net.broadcast(), usize::MAX);
            self.by_ip.range(first..=last).map(|(_, position)| position)
        };
        let hosts = peer
            .rules
            .names
            .iter()
            .map(|name| name.host().to_ascii_lowercase());
        let named = hosts.filter_map(|host| self.by_host.get(&host)).flatten();

        peer.sources
            .iter()
            .flat_map(within)
            .chain(named)
            .copied()
            .collect()
    }
}

/// Parses `IP:PORT`, or an IP address with the default SIP port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    match text.parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, SIP_PORT)),
        Err(_) => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_ends_with;

    use super::super::tests::load_file as load;

    const PEER: &str = "[[peer]]\nname = \"x\"\nsources = [\"192.0.2.0/24\"]\n";

    fn assert_rejected(lines: &[(&str, &str)]) {
        for (line, expected) in lines {
            let refused = load(&format!("{PEER}{line}")).expect_err(line);
            assert_eq!(refused, format!("c.toml:4: peer.{expected}"));
        }
    }

    #[test]
    fn incomplete_credentials_are_rejected() {
        assert_rejected(&[
            (
                "login = \"trunk\"",
                "login: a login needs a password; set password_file = \"FILE\"",
            ),
            (
                "password_file = \"p\"",
                "password_file: a password needs a user name; set login = \"USER\"",
            ),
            (
                "login = \"a\\\"b\"\npassword_file = \"p\"",
                "login: a user name must not be empty or contain quotes, backslashes or control \
                 characters",
            ),
            (
                "user = \"trunk\"",
                "user: no users are configured; set users = \"FILE\" or `url` in [registrar]",
            ),
            (
                "registered = true",
                "registered: no users are configured; set users = \"FILE\" or `url` in \
                 [registrar]",
            ),
        ]);
    }

    #[test]
    fn errors_give_line_and_remedy() {
        assert_rejected(&[
            (
                "max_calls = 0",
                "max_calls: 0 is out of range: 1 to 1000000",
            ),
            (
                "max_cps = 20000",
                "max_cps: 20000 is out of range: 1 to 10000",
            ),
            (
                "max_calls = \"many\"",
                "max_calls: expected a non-negative integer, found string",
            ),
            (
                "options_interval_s = 3601",
                "options_interval_s: 3601 is out of range: 1 to 3600",
            ),
            (
                "options_interval_s = 30",
                "options_interval_s: there is no address to send OPTIONS to, because no route \
                 target is in `sources`; set `address`, e.g. address = [\"192.0.2.10\"]",
            ),
            (
                "address = [\"gw.example\"]",
                "address: \"gw.example\" is not a valid IP address or SIP URI, e.g. 192.0.2.10, \
                 192.0.2.10:5080 or sip:sip.example.com",
            ),
            (
                "address = [\"sip:gw.example;transport=ws\"]",
                "address: \"sip:gw.example;transport=ws\" cannot be reached: transport `ws` is \
                 not supported",
            ),
            (
                "identity = \"sbc.example\"",
                "identity: no listener advertises \"sbc.example\", so the peer could not send \
                 requests back; set advertise = \"sbc.example:PORT\" in a [[sip.listener]]",
            ),
            (
                "connect = \"two\"",
                "connect: invalid value \"two\"; expected \"any\" or \"one\"",
            ),
        ]);
        let misspelled = load(&format!("{PEER}max_call = 3")).expect_err("no such key");
        assert_ends_with(&misspelled, "did you mean `max_calls`?");
        assert_eq!(
            load(&format!("{PEER}{PEER}")).expect_err("two of a name"),
            "c.toml:5: peer.name: duplicate peer name \"x\""
        );
    }

    #[test]
    fn peer_without_address_is_pinged_at_route_targets() {
        let text = |address: &str| {
            format!(
                "[app]\nkind = \"b2bua\"\n[[peer]]\nname = \"x\"\nsources = [\"192.0.2.0/24\"]\n\
                 options_interval_s = 5\n{address}\n[[route]]\nto = [\"sip:1@192.0.2.10\", \
                 \"sip:a@192.0.2.11:5080\", \"sip:b@192.0.2.10\", \"sip:1@198.51.100.1\"]"
            )
        };
        for (address, expected) in [
            ("", &["192.0.2.10:5060", "192.0.2.11:5080"][..]),
            ("address = [\"192.0.2.7\"]", &["192.0.2.7:5060"]),
        ] {
            let config = load(&text(address)).expect("the settings are valid");
            let found = config.app.routing.peers[0].rules.addresses.iter();
            let found: Vec<String> = found.map(ToString::to_string).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn outbound_proxy_becomes_a_loose_route() {
        for (line, route) in [
            (
                "outbound_proxy = '192.0.2.7'",
                Some("<sip:192.0.2.7:5060;lr>"),
            ),
            (
                "outbound_proxy = 'sip:p.example;lr'",
                Some("<sip:p.example;lr>"),
            ),
            (
                "outbound_proxy = 'sip:p.example;lr;transport=tcp'",
                Some("<sip:p.example;transport=tcp;lr>"),
            ),
            ("address = ['sip:p.example;lr']", None),
        ] {
            let config = load(&format!("{PEER}{line}")).expect(line);
            let rules = &config.app.routing.peers[0].rules;
            assert_eq!(rules.route_to("sip:a@b").as_deref(), route);
        }
        assert_rejected(&[(
            "outbound_proxy = 'sip:a@p.example'",
            "outbound_proxy: a proxy's URI has no user and no headers, e.g. sip:proxy.example.com",
        )]);
    }

    #[test]
    fn peer_may_be_given_by_host_name() {
        let text = |address: &str| {
            format!(
                "[app]\nkind = \"b2bua\"\n[[peer]]\nname = \"x\"\nsources = [\"sip.example.com\"]\n\
                 options_interval_s = 5\n{address}\n[[route]]\nto = [\"sip:1@sip.example.com\", \
                 \"sip:a@sip.example.org\"]"
            )
        };
        for (address, expected) in [
            (
                "",
                &["sip:sip.example.com false", "sip:sip.example.com true"][..],
            ),
            (
                "address = [\"sip:gw.example.com:5080\"]",
                &["sip:sip.example.com false", "sip:gw.example.com:5080 true"],
            ),
        ] {
            let config = load(&text(address)).expect("the settings are valid");
            let found = config.app.routing.peers[0].rules.names.iter();
            let found = found.map(|name| format!("{} {}", name.uri, name.called));
            assert_eq!(found.collect::<Vec<_>>(), expected);
        }
    }
}
