//! Validates the settings that callring applies in place of a PBX, which cannot see a
//! phone's address or transport.
//!
//! These are `local_networks`, `external_media_address`, `keep_transport` and `tls_server` of a
//! `[[peer]]`, and `permit` of a route. docs/pbx.md describes their effects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use callring_apps::routing::Peer;
use callring_proto::app::pbx_rules::{PbxRules, Permit, TlsServer, UserPattern};
use callring_proto::base::flow::Transport;
use callring_runtime::config_reader::address::is_host;
use callring_runtime::config_reader::{Sourced, Validator, networks};
use callring_runtime::node::SipListener;
use ipnet::IpNet;

use super::keys;
use super::raw_peer::RawPeer;

/// The maximum number of entries of `permit` and of `keep_transport`. Each request is compared with
/// all of them.
const USERS_MAX: usize = 1_000;

/// Sets the PBX rules of each peer.
pub(super) fn validate(
    check: &mut Validator,
    raw_peers: &[RawPeer],
    peers: &mut [Peer],
    sip: &[SipListener],
) {
    let has_tls = sip
        .iter()
        .any(|listener| listener.transport == Transport::Tls);

    for (raw, peer) in raw_peers.iter().zip(peers) {
        check_count(check, keys::peer::KEEP_TRANSPORT.given(raw));
        if let Some(given) = keys::peer::KEEP_TRANSPORT.given(raw).first()
            && has_tls
            && keys::peer::TLS_SERVER.given(raw).is_none()
        {
            let text = "requests over TLS still reach the servers over UDP; set `tls_server`";
            check.warn(given, text);
        }

        peer.pbx_rules = PbxRules {
            local_networks: keys::peer::LOCAL_NETWORKS
                .given(raw)
                .iter()
                .flat_map(|given| network(check, given, &given.value))
                .collect(),
            external_media: external_media(check, raw, peer),
            keep_transport: keys::peer::KEEP_TRANSPORT
                .given(raw)
                .iter()
                .map(|given| user_pattern(check, given, &given.value))
                .collect(),
            tls_server: keys::peer::TLS_SERVER
                .given(raw)
                .and_then(|given| tls_server(check, given)),
        };
    }
}

/// Validates the `permit` of a route.
pub(super) fn permits(check: &mut Validator, entries: &[Sourced<String>]) -> Vec<Permit> {
    check_count(check, entries);
    let mut permits = Vec::new();
    for given in entries {
        let Some((users, list)) = given.value.split_once(':') else {
            check.error(
                given,
                "expected a user and its networks, e.g. \"204: 10.0.0.0/24\"",
            );
            continue;
        };

        permits.push(Permit {
            users: user_pattern(check, given, users.trim()),
            networks: list
                .split(',')
                .flat_map(|text| network(check, given, text.trim()))
                .collect(),
        });
    }

    permits
}

fn check_count(check: &mut Validator, entries: &[Sourced<String>]) {
    if let Some(excess) = entries.get(USERS_MAX) {
        check.error(
            excess,
            format!("the limit is {USERS_MAX} entries; use prefixes such as \"2*\""),
        );
    }
}

fn user_pattern(check: &mut Validator, given: &Sourced<String>, text: &str) -> UserPattern {
    let name = text.strip_suffix('*').unwrap_or(text);
    if text.is_empty() || name.contains(['*', '@', ';', ',', ' ']) {
        let text = "expected one user without a domain, or a prefix, e.g. 204 or 2*";
        check.error(given, text);
    }
    UserPattern(text.to_owned())
}

fn network(check: &mut Validator, given: &Sourced<String>, text: &str) -> Vec<IpNet> {
    networks::parse(text).unwrap_or_else(|| {
        let shown = text.escape_debug();
        check.error(
            given,
            format!("\"{shown}\" is not a valid network, e.g. 10.0.0.0/24"),
        );
        Vec::new()
    })
}

/// Maps the IP address of each of a peer's servers to its `external_media_address`. A single entry
/// applies to all servers.
fn external_media(check: &mut Validator, raw: &RawPeer, peer: &Peer) -> BTreeMap<IpAddr, IpAddr> {
    let servers = &peer.rules.addresses;
    let entries = keys::peer::EXTERNAL_MEDIA_ADDRESS.given(raw);
    let has_address_per_server =
        !servers.is_empty() && (entries.len() == 1 || entries.len() == servers.len());

    if let Some(given) = entries.first() {
        if keys::peer::LOCAL_NETWORKS.given(raw).is_empty() {
            check.error(given, "this setting needs `local_networks`");
        } else if !has_address_per_server {
            let text = "list the servers' IP addresses in `address`, and give one external \
                        address for all, or one for each";
            check.error(given, text);
        }
    } else if let Some(given) = keys::peer::LOCAL_NETWORKS.given(raw).first() {
        check.error(given, "this setting needs `external_media_address`");
    }

    let mut pairs = BTreeMap::new();
    for (server, given) in servers.iter().zip(entries.iter().cycle()) {
        let external = given.value.parse::<IpAddr>().ok();
        let Some(external) = external.filter(|ip| ip.is_ipv4() == server.is_ipv4()) else {
            check.error(
                given,
                format!(
                    "expected an IP address of the same family as {}",
                    server.ip()
                ),
            );
            break;
        };
        pairs.insert(server.ip(), external);
    }
    pairs
}

fn tls_server(check: &mut Validator, given: &Sourced<String>) -> Option<TlsServer> {
    let (name, port) = given
        .value
        .split_once(':')
        .unwrap_or((&given.value, "5061"));
    let port = match port.parse() {
        Ok(port) if port > 0 && is_host(name) => port,
        _ => {
            let text = "expected the name in the servers' certificates and their TLS port, e.g. \
                        pbx.example.com:5061";
            check.error(given, text);
            return None;
        }
    };

    Some(TlsServer {
        name: name.to_owned(),
        port,
    })
}

#[cfg(test)]
mod tests {
    use crate::config::tests::load_file;

    fn file(peer: &str, route: &str) -> String {
        format!(
            "[app]\nkind = 'b2bua'\n[[peer]]\nname = 'pbx'\nsources = ['10.0.0.0/24']\n\
             address = ['10.0.0.1', '10.0.0.2']\n{peer}\n\
             [[route]]\nmatch = {{ method = 'REGISTER' }}\nto = ['sip:10.0.0.1']\n{route}"
        )
    }

    #[test]
    fn invalid_rules_are_explained() {
        let local = "local_networks = ['10.0.0.0/8']";
        let external = |value| format!("{local}\nexternal_media_address = {value}");
        for (peer, route, error) in [
            (local, "", "needs `external_media_address`"),
            (
                "external_media_address = '192.0.2.1'",
                "",
                "needs `local_networks`",
            ),
            (&external("'::1'"), "", "same family"),
            (&external("['::1', '::2', '::3']"), "", "one for each"),
            ("tls_server = 'pbx:tls'", "", "their TLS port"),
            ("", "permit = ['204']", "a user and its networks"),
            ("", "permit = ['204, 205: 10.0.0.0/8']", "one user"),
            ("", "permit = ['204: lan']", "not a valid network"),
        ] {
            let found = load_file(&file(peer, route)).expect_err(error);
            assert!(found.contains(error), "{found}");
        }
    }

    #[test]
    fn push_needs_no_users_and_enables_no_registrar() {
        let text = file("", "[registrar]\npush_url = 'http://127.0.0.1/'");
        let apps = load_file(&text).unwrap().app.apps(None).unwrap();
        assert!(apps.urls().push.is_some() && apps.registration_limits().is_none());
    }

    #[test]
    fn permit_is_part_of_shared_hash() {
        let hash = |route| load_file(&file("", route)).unwrap().shared_hash();
        assert_ne!(hash(""), hash("permit = ['2*: fd00::/8']"));
    }
}
