//! Derives the settings that differ between hosts, so that one file serves all nodes: the node's
//! name, its cluster address, and the addresses that are written as `self`.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use callring_runtime::config_reader::address::{listener, socket_addr};
use callring_runtime::config_reader::{Place, Problem, Sourced};
use callring_runtime::pki;
use ipnet::IpNet;

use super::host_addresses::assigned_addresses;
use super::keys::{self, admin, api, cluster, node};
use super::raw::RawConfig;
use super::validate::CLUSTER_PORT;
use super::virtual_ip::parse_address;
use super::virtual_ip_listeners::ip_of;

/// The host that stands for the node's own IP address.
const SELF: &str = "self";

/// Adds the name and the cluster address unless they are given, and replaces `self`.
///
/// If this host has no address that fits the seeds, the first seed takes its place, and the reason
/// why the node cannot start here is returned.
pub(super) fn add_missing(raw: &mut RawConfig, problems: &mut Vec<Problem>) -> Option<String> {
    let mut missing_address = None;
    if let Some(dir) = cluster::PKI.given(raw) {
        if node::NAME.given(raw).is_none()
            && let Some(name) = own_name(Path::new(&dir.value), &host_name())
        {
            node::NAME.set_if_absent(&mut raw.given, name);
        }
        missing_address = add_cluster_address(raw).err();
    }

    replace_self(raw, problems);
    missing_address
}

/// Whether a configuration file leaves the node's name and address to be derived on each host.
pub(crate) fn serves_all_nodes(text: &str) -> bool {
    RawConfig::from_file("", text, None).is_ok_and(|(raw, _)| {
        node::NAME.given(&raw).is_none() && !states_address(&raw) && !ip_seeds(&raw).is_empty()
    })
}

/// Returns the first label of the host's name, in lower case.
pub(crate) fn host_name() -> String {
    let full = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let label = full.trim().split('.').next().unwrap_or_default();
    label.to_ascii_lowercase()
}

/// Returns the name of the only node that has its keys in `dir`. The host's name chooses among
/// several, and is the name of a node that has yet to join.
fn own_name(dir: &Path, host: &str) -> Option<Sourced<String>> {
    let names = pki::own_names(dir);
    if let [only] = &names[..] {
        return Some(Sourced::new(
            only.clone(),
            Place::Derived("the certificate"),
        ));
    }

    let is_candidate = names.is_empty() || names.iter().any(|name| name == host);
    (is_candidate && pki::check_name(dir, host).is_ok())
        .then(|| Sourced::new(host.to_owned(), Place::Derived("the host name")))
}

fn virtual_ip(raw: &RawConfig) -> Option<IpAddr> {
    let given = keys::virtual_ip::ADDRESS.given(raw.virtual_ip.as_ref()?)?;
    parse_address(&given.value).ok().map(|(address, _)| address)
}

/// Returns the node's own IP address, if `cluster.listen` or a SIP listener states it.
fn own_ip(raw: &RawConfig) -> Option<IpAddr> {
    if let Some(listen) = cluster::LISTEN.given(raw) {
        return ip_of(&listen.value).filter(|ip| !ip.is_unspecified());
    }

    let virtual_ip = virtual_ip(raw);
    raw.listeners
        .iter()
        .filter_map(|raw| Some(listener(&raw.listen.value).ok()?.listen.ip()))
        .find(|ip| Some(*ip) != virtual_ip)
        .filter(|ip| !ip.is_unspecified())
}

/// Whether a setting other than the seeds determines the node's cluster address.
fn states_address(raw: &RawConfig) -> bool {
    cluster::LISTEN.given(raw).is_some()
        || cluster::ADVERTISE.given(raw).is_some()
        || own_ip(raw).is_some()
}

/// Returns the seeds that can identify a host. Several nodes share the loopback address, and a host
/// name would make each start and reload depend on DNS.
fn ip_seeds(raw: &RawConfig) -> Vec<SocketAddr> {
    cluster::SEEDS
        .given(raw)
        .iter()
        .filter_map(|seed| socket_addr(seed, Some(CLUSTER_PORT)).ok())
        .filter(|seed| !seed.ip().is_loopback())
        .collect()
}

/// Derives `cluster.listen` from the seeds, unless another setting states the node's address.
fn add_cluster_address(raw: &mut RawConfig) -> Result<(), String> {
    if states_address(raw) {
        return Ok(());
    }

    let seeds = ip_seeds(raw);
    let Some(&first_seed) = seeds.first() else {
        return Ok(());
    };

    let virtual_ip = virtual_ip(raw);
    let found = assigned_addresses().and_then(|assigned| {
        let mut own = Vec::from_iter(assigned.iter().map(|address| address.network));
        own.retain(|network| Some(network.addr()) != virtual_ip);
        select_address(&seeds, &own).ok_or_else(|| {
            "cluster.seeds: no seed is an address of this host or on one of its networks; add this \
             host's address to the seeds (see `ip address`), or set cluster.listen"
                .to_owned()
        })
    });

    let address = found.as_ref().unwrap_or(&first_seed).to_string();
    let listen = Sourced::new(address, Place::Derived("the seeds"));
    cluster::LISTEN.set_if_absent(&mut raw.given, listen);
    found.map(drop)
}

/// Returns the seed that is one of the addresses in `own`, or else the address there that is on the
/// network of a seed.
fn select_address(seeds: &[SocketAddr], own: &[IpNet]) -> Option<SocketAddr> {
    let is_own = |seed: &&SocketAddr| own.iter().any(|network| network.addr() == seed.ip());
    let beside = |seed: &SocketAddr| {
        let network = own.iter().find(|network| network.contains(&seed.ip()))?;
        Some(SocketAddr::new(network.addr(), seed.port()))
    };

    let own_seed = seeds.iter().find(is_own).copied();
    own_seed.or_else(|| seeds.iter().find_map(beside))
}

/// Replaces the host `self` in the addresses of the SIP listeners, `[admin]` and `[api]`.
fn replace_self(raw: &mut RawConfig, problems: &mut Vec<Problem>) {
    let own_ip = own_ip(raw);
    let mut resolve = |given: &Sourced<String>| {
        let (scheme, rest) = split_at_self(&given.value)?;
        let host = match own_ip {
            Some(IpAddr::V4(ip)) => ip.to_string(),
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            None => {
                problems.push(given.problem(
                    "`self` stands for the node's cluster address, which is unknown; list IP \
                     addresses in cluster.seeds, or set cluster.listen",
                ));
                // This avoids a second error about the same value.
                "127.0.0.1".to_owned()
            }
        };
        Some(Sourced::new(
            format!("{scheme}{host}{rest}"),
            given.place.clone(),
        ))
    };

    for listener in &mut raw.listeners {
        if let Some(listen) = resolve(&listener.listen) {
            listener.listen = listen;
        }
    }
    for key in [&admin::LISTEN, &api::LISTEN] {
        if let Some(listen) = key.given(raw).and_then(&mut resolve) {
            key.set(&mut raw.given, listen);
        }
    }
}

/// If the host of an address or URL is `self`, returns the text before and after it.
fn split_at_self(text: &str) -> Option<(&str, &str)> {
    let host_start = text.find("://").map_or(0, |at| at + "://".len());
    let (scheme, address) = text.split_at(host_start);
    let rest = address.strip_prefix(SELF)?;
    (rest.is_empty() || rest.starts_with([':', '/', '?'])).then_some((scheme, rest))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::super::{Config, Env, Flags};
    use super::*;

    fn load(text: &str) -> Result<Config, String> {
        Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default())
            .map_err(|problems| problems.to_string())
    }

    #[test]
    fn own_seed_is_preferred_to_an_address_on_the_network_of_a_seed() {
        let seeds = ["10.0.0.1:7060", "10.0.0.2:7061"].map(|seed| seed.parse().unwrap());
        let select = |own: &[&str]| {
            let own = Vec::from_iter(own.iter().map(|network| network.parse().unwrap()));
            select_address(&seeds, &own).map(|address| address.to_string())
        };

        assert_eq!(
            select(&["10.0.0.9/24", "10.0.0.2/32"]).unwrap(),
            "10.0.0.2:7061"
        );
        assert_eq!(
            select(&["203.0.113.9/24", "10.0.0.9/24"]).unwrap(),
            "10.0.0.9:7060"
        );
        assert_eq!(select(&["127.0.0.1/8", "10.0.1.9/24"]), None);
    }

    #[test]
    fn name_is_that_of_the_only_key_or_of_the_host() {
        let dir = std::env::temp_dir().join(format!("callring-own-name-{}", std::process::id()));
        let name = |host| own_name(&dir, host).map(|name| name.value);
        let issue = |name| pki::issue(&dir, name, &[], SystemTime::now()).unwrap();
        assert_eq!(name("host").unwrap(), "host");
        assert_eq!(name("under_score"), None);

        pki::init(&dir, "lab", SystemTime::now()).unwrap();
        issue("sip-1");
        assert_eq!(name("host").unwrap(), "sip-1");

        issue("sip-2");
        assert_eq!(name("sip-2").unwrap(), "sip-2");
        let error = load(&format!("cluster.pki = '{}'", dir.display())).unwrap_err();
        assert!(error.contains("node.name: a cluster node needs"), "{error}");

        // The issuer has the certificates of all nodes, but only its own key.
        std::fs::remove_file(dir.join("sip-2.key")).unwrap();
        assert_eq!(name("sip-2").unwrap(), "sip-1");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn self_is_the_cluster_address() {
        let config = load(
            "node.name = 'a'
             cluster = { pki = 'p', listen = '[fd00::2]:7060' }
             sip.listener = [{ listen = 'udp://self' }, { listen = 'ws://self:81/self' }]
             admin = { listen = 'self:8061', token_file = 't' }
             api = { listen = 'self:8443', token_file = 't' }",
        )
        .unwrap();

        let api = config.api.unwrap().listen;
        let addresses = [
            config.sip[0].listen,
            config.sip[1].listen,
            config.admin.listen,
            api,
        ];
        let expected = [5060, 81, 8061, 8443].map(|port| format!("[fd00::2]:{port}"));
        assert_eq!(addresses.map(|address| address.to_string()), expected);
        assert_eq!(config.sip[1].path.as_deref(), Some("/self"));
    }

    #[test]
    fn self_without_a_cluster_address_is_an_error() {
        let error = load("admin.listen = 'self:8060'").unwrap_err();
        assert!(
            error.starts_with("c.toml:1: admin.listen: `self` stands for"),
            "{error}"
        );
        assert!(!error.contains("; and "), "{error}");
        assert!(
            load("admin.listen = 'selfish:80'")
                .unwrap_err()
                .contains("not a valid IP:PORT")
        );
    }

    #[test]
    fn file_is_valid_on_a_host_that_cannot_run_it() {
        let text = "node.name = 'a'\ncluster = { pki = 'p', seeds = ['[2001:db8:7::1]'] }";
        let reason = load(text).unwrap().missing_address.unwrap();
        assert!(
            reason.contains("add this host's address to the seeds"),
            "{reason}"
        );
    }
}
