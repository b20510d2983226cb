//! Validates the raw settings (ranges, keywords and conflicts), and applies the defaults.
//!
//! [`validate`] calls the validation of every table. This file has those of `[node]`, the SIP
//! listeners, `[cluster]` and `[replication]`. Each records its errors and warnings in a shared
//! [`Validator`], named `check`, and continues with a default, so that one run finds them all. A
//! variable named `given` holds a value as the user wrote it, together with its origin.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::cluster::policy::{AckPolicy, AlonePolicy, ReplicateFrom, Replication};
use callring_proto::cluster::view::Role;
use callring_runtime::config_reader::address::{advertised, host_port, is_dns_label, listener};
use callring_runtime::config_reader::{NOT_YET, Place, Problem, Problems, Sourced, Validator};
use callring_runtime::node::{SipLimits, SipListener};
use callring_runtime::store;
use callring_webhooks::http_client_config::HttpConfig;

use super::admin::RawAdmin;
use super::keys::{self, cluster, limits, node, replication};
use super::raw::{RawConfig, RawListener};
use super::{Cluster, Config, Env, VirtualIp, placement, virtual_ip_listeners};
use crate::{cdr, trace};

/// The default port of the links between nodes.
pub(super) const CLUSTER_PORT: u16 = 7060;
/// The default SIP address, suitable only for a trial on one machine.
const SIP_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 5060);

/// Validates `raw`. `problems` holds the errors already found during parsing.
pub(super) fn validate(
    raw: &RawConfig,
    env: &Env,
    problems: Vec<Problem>,
) -> Result<Config, Problems> {
    let mut validator = Validator {
        problems,
        warnings: Vec::new(),
    };
    let check = &mut validator;

    let virtual_ip = raw.virtual_ip.as_ref();
    let virtual_ip = virtual_ip.and_then(|table| VirtualIp::validate(check, table));
    if let Some(virtual_ip) = &virtual_ip {
        virtual_ip.check_is_unused(check, raw);
    }
    let virtual_address = virtual_ip.as_ref().map(|virtual_ip| virtual_ip.address);
    let sip = validate_listeners(check, &raw.listeners, virtual_address);
    check_tls_listeners(check, raw, &sip);
    let cluster = validate_cluster(check, raw, env, &sip, virtual_address);

    let http = Arc::new(HttpConfig::validate(
        check,
        &raw.http,
        &env.proxy_variables(),
    ));
    let mut app = super::app_validation::validate(check, raw, &sip);
    for remote in &mut app.remotes {
        remote.http = http.clone();
    }

    let name = validate_name(check, raw);
    let pki = cluster.as_ref().map(|cluster| cluster.pki.as_path());
    let raw_admin = RawAdmin::admin(raw);
    let admin = raw_admin.validate_admin(&name, pki, &mut check.problems);

    let peer_names: Vec<&str> = raw
        .peers
        .iter()
        .filter_map(|peer| keys::peer::NAME.given(peer))
        .map(|name| name.value.as_str())
        .collect();
    let has_pki = cluster::PKI.given(raw).is_some();
    let clients = |listener: &RawListener| keys::listener::CLIENTS.path(listener);
    let (certificates, certificate_keys) = raw
        .certificates
        .iter()
        .filter_map(|certificate| certificate.validate(&mut check.problems))
        .unzip();

    let stop_timeout = Duration::from_secs(node::STOP_TIMEOUT_S.value(check, raw));
    let config = Config {
        admin_loopback: raw_admin.loopback(&admin),
        api: RawAdmin::api(raw).validate_api(&name, pki, check),
        recording_spool: env.recording_spool(&name),
        name,
        zone: placement::short_name(check, "zone", node::ZONE.given(raw)),
        placement: placement::validate(check, raw),
        trace: trace::config::validate(check, &raw.given, &peer_names, env.state_directory()),
        cdr: cdr::config::validate(check, &raw.given, env.log_directory()),
        http,
        store: store::config::validate(
            check,
            &raw.given,
            replication::ACK.given(raw),
            has_pki,
            env.state_directory(),
        ),
        log_level: super::logging::validate(check, raw),
        weight: node::WEIGHT.value(check, raw),
        role: validate_role(check, raw, has_pki),
        shards: node::SHARDS.value_if_given(check, raw),
        stop_timeout,
        stream_timeout: match node::STOP_TIMEOUT_S.given(raw) {
            Some(_) => stop_timeout,
            None => super::STREAM_TIMEOUT,
        },
        certificates,
        certificate_keys,
        dscp: keys::sip::DSCP.value(raw),
        clients: raw.listeners.iter().map(clients).collect(),
        limits: connection_limits(check, raw),
        sip,
        virtual_ip,
        replication: validate_replication(check, raw, cluster.is_some()),
        cluster,
        admin,
        app,
        embedded: None,
        warnings: Vec::new(),
        // The caller computes it from the list of settings.
        shared_hash: 0,
        missing_address: None,
    };

    let Validator { problems, warnings } = validator;
    if !problems.is_empty() {
        return Err(Problems(without_follow_up_errors(problems)));
    }
    Ok(Config { warnings, ..config })
}

/// Removes each "`KEY` is missing" whose key was written, but with a value of the wrong type.
fn without_follow_up_errors(mut problems: Vec<Problem>) -> Vec<Problem> {
    let key = |problem: &Problem| match &problem.place {
        Place::File { key, .. } => Some(key.clone()),
        _ => None,
    };
    // The error for a wrong type reads "expected .., found ..".
    let mistyped: HashSet<String> = problems
        .iter()
        .filter(|problem| problem.text.contains(", found "))
        .filter_map(key)
        .collect();

    // The error for a missing key is reported at its table, and begins with the key's name.
    problems.retain(|problem| {
        let missing_key = problem
            .text
            .strip_prefix('`')
            .and_then(|text| text.split_once("` is missing"));
        let missing_path = key(problem)
            .zip(missing_key)
            .map(|(table, (key, _))| format!("{table}.{key}"));
        missing_path.is_none_or(|path| !mistyped.contains(&path))
    });
    problems
}

fn validate_name(check: &mut Validator, raw: &RawConfig) -> String {
    let Some(name) = node::NAME.given(raw) else {
        if cluster::PKI.given(raw).is_some() {
            let text = "a cluster node needs the name that is in its certificate; set name = \
                        \"sip-1\" or pass --name sip-1";
            check.problems.push(Problem {
                place: Place::Missing("node.name"),
                text: text.into(),
            });
        }
        return node::NAME.value(raw);
    };

    if !is_dns_label(&name.value) {
        let text = format!(
            "\"{}\" is not a valid node name; use 1 to 63 letters, digits and hyphens, with no \
             hyphen at either end",
            name.value.escape_debug()
        );
        check.error(name, text);
    } else if name.value.bytes().any(|byte| byte.is_ascii_uppercase()) {
        let text = format!("\"{}\": a node name must be lower case", name.value);
        check.error(name, text);
    }

    name.value.clone()
}

fn validate_role(check: &mut Validator, raw: &RawConfig, clustered: bool) -> Role {
    let chosen = node::ROLE.value(check, raw);

    if chosen == Role::Edge
        && !clustered
        && let Some(role) = node::ROLE.given(raw)
    {
        let text = "an edge node forwards calls to members, so it must be part of a cluster; \
                    set cluster.pki";
        check.error(role, text);
    }
    chosen
}

fn validate_listeners(
    check: &mut Validator,
    raw_listeners: &[RawListener],
    virtual_ip: Option<IpAddr>,
) -> Vec<SipListener> {
    if raw_listeners.is_empty() {
        check.warnings.push(format!(
            "no SIP listener is configured: listening on {SIP_DEFAULT}, which is reachable \
             only from this machine"
        ));
        return vec![SipListener::new(SIP_DEFAULT)];
    }

    let mut listeners: Vec<SipListener> = Vec::new();
    for raw in raw_listeners {
        // The problems of a copy have been reported for its original.
        let mut ignored = Validator {
            problems: Vec::new(),
            warnings: Vec::new(),
        };
        let check_keys = if raw.is_copy {
            &mut ignored
        } else {
            &mut *check
        };
        let Some(mut listener) = sip_listener(check_keys, raw) else {
            continue;
        };
        if let Some(virtual_ip) = virtual_ip {
            virtual_ip_listeners::apply(check, virtual_ip, raw, &mut listener);
        }
        check_advertises_an_address(check, raw, &listener);

        let transport = listener.transport;
        let bound = listener.listen;
        // A UDP listener and a TCP-based one can have the same address.
        let conflicts = |other: &SipListener| {
            other.listen == bound && other.transport.is_stream() == transport.is_stream()
        };
        if bound.port() != 0 && listeners.iter().any(conflicts) {
            let text = format!("{}://{bound} is configured twice", transport.uri_name());
            check.error(&raw.listen, text);
        }
        listeners.push(listener);
    }

    listeners
}

fn connection_limits(check: &mut Validator, raw: &RawConfig) -> SipLimits {
    SipLimits {
        move_rate: keys::sip::MOVE_RATE.value(check, raw),
        connections: limits::CONNECTIONS.value(check, raw),
        connections_per_source: limits::CONNECTIONS_PER_SOURCE.value(check, raw),
    }
}

/// Checks that TLS listeners have a certificate.
fn check_tls_listeners(check: &mut Validator, raw: &RawConfig, sip: &[SipListener]) {
    let secure = |listener: &SipListener| listener.transport.is_secure();
    if let Some(index) = sip.iter().position(secure)
        && raw.certificates.is_empty()
        && let Some(listener) = raw.listeners.get(index)
    {
        let text = "a TLS listener needs a server certificate; set certificates = [{ cert = \
                    \"FILE\", key = \"FILE\" }] in [sip]";
        check.error(&listener.listen, text);
    }
}

fn sip_listener(check: &mut Validator, raw: &RawListener) -> Option<SipListener> {
    let parsed = match listener(&raw.listen.value) {
        Ok(parsed) => parsed,
        Err(text) => {
            check.error(&raw.listen, text);
            return None;
        }
    };

    let scope = keys::listener::SCOPE.value(check, raw);
    let advertise = advertised_address(
        check,
        keys::listener::ADVERTISE.given(raw),
        parsed.advertise,
    );

    let origins = keys::listener::ORIGINS
        .given(raw)
        .iter()
        .filter_map(|given| origin(check, given))
        .collect();
    let proxies = keys::listener::PROXIES
        .given(raw)
        .iter()
        .filter_map(|given| ip_address(check, given))
        .collect();

    let transport = parsed.transport;
    for (given, key, applies) in [
        (
            keys::listener::ORIGINS.given(raw).first(),
            "origins",
            transport.is_web(),
        ),
        (
            keys::listener::CLIENTS.given(raw),
            "clients",
            transport.is_secure(),
        ),
        (
            keys::listener::PROXIES.given(raw).first(),
            "proxies",
            transport.is_stream(),
        ),
    ] {
        if !applies && let Some(given) = given {
            let text = format!(
                "`{key}` has no effect on a {}:// listener",
                transport.uri_name()
            );
            check.warn(given, text);
        }
    }

    let mut listener = SipListener::over(transport, parsed.listen);
    listener.advertise = advertise;
    listener.scope = scope;
    listener.path = parsed.path;
    listener.origins = origins;
    listener.proxies = proxies;
    Some(listener)
}

/// Checks that a wildcard listener has an address for Contact and Via.
fn check_advertises_an_address(check: &mut Validator, raw: &RawListener, listener: &SipListener) {
    // An invalid `advertise` already has its own error.
    let has_address = listener.advertise.is_some()
        || listener.virtual_ip.is_some()
        || keys::listener::ADVERTISE.given(raw).is_some();
    if listener.listen.ip().is_unspecified() && !has_address {
        let text = format!(
            "{} is a wildcard address, so the listener needs an address to advertise in \
             Contact and Via, e.g. {}://{}?advertise=sip.example.com:{}",
            listener.listen.ip(),
            listener.transport.uri_name(),
            listener.listen,
            listener.listen.port()
        );
        check.error(&raw.listen, text);
    }
}

/// Returns the address that a listener advertises. It is given either by the key `advertise`, or by
/// `?advertise=` in the listener's URL.
fn advertised_address(
    check: &mut Validator,
    key: Option<&Sourced<String>>,
    in_url: Option<String>,
) -> Option<String> {
    let Some(key) = key else {
        return in_url;
    };
    if in_url.is_some() {
        let text = "the advertised address is set twice; remove either `advertise` or \
                    ?advertise= in `listen`";
        check.error(key, text);
        return None;
    }

    advertised(&key.value)
        .map_err(|text| check.error(key, text))
        .ok()
}

/// Validates a web origin (RFC 6454 6.1).
fn origin(check: &mut Validator, given: &Sourced<String>) -> Option<String> {
    let is_valid = given.value.split_once("://").is_some_and(|(scheme, host)| {
        matches!(scheme, "https" | "http") && host_port(host).is_some()
    });
    if !is_valid {
        let shown = given.value.escape_debug();
        let text = format!(
            "\"{shown}\" is not a valid origin; expected https://HOST or https://HOST:PORT"
        );
        check.error(given, text);
        return None;
    }

    Some(given.value.clone())
}

fn ip_address(check: &mut Validator, given: &Sourced<String>) -> Option<IpAddr> {
    let address = given.value.parse();
    if address.is_err() {
        let text = format!(
            "\"{}\" is not a valid IP address",
            given.value.escape_debug()
        );
        check.error(given, text);
    }
    address.ok()
}

/// Validates `[cluster]`. A node is part of a cluster if it has `pki`, and is standalone otherwise.
fn validate_cluster(
    check: &mut Validator,
    raw: &RawConfig,
    env: &Env,
    sip: &[SipListener],
    virtual_ip: Option<IpAddr>,
) -> Option<Cluster> {
    let given_listen = cluster::LISTEN.given(raw);
    let given_advertise = cluster::ADVERTISE.given(raw);
    let given_seeds = cluster::SEEDS.given(raw);

    let Some(pki) = cluster::PKI.given(raw) else {
        let cluster_settings = [given_seeds.first(), given_listen, given_advertise];
        if let Some(setting) = cluster_settings.into_iter().flatten().next() {
            let text = "a cluster needs certificates; set pki = \"DIR\" or pass --pki DIR \
                        (`callring pki init` creates them)";
            check.error(setting, text);
        }

        let text = "has no effect on a standalone node; set cluster.pki";
        if let Some(membership) = cluster::MEMBERSHIP.given(raw) {
            check.warn(membership, text);
        }
        return None;
    };

    if pki.value.is_empty() {
        check.error(
            pki,
            "the path is empty; expected the directory with the cluster's certificates",
        );
    }

    let listen = match given_listen {
        Some(listen) => check.socket_addr(listen, CLUSTER_PORT),
        // By default, the links between nodes use the IP address of the first SIP listener that is
        // not on the virtual IP.
        None => sip
            .iter()
            .min_by_key(|listener| Some(listener.listen.ip()) == virtual_ip)
            .map(|first| SocketAddr::new(first.listen.ip(), CLUSTER_PORT)),
    };
    let listen_place = given_listen.map_or(Place::Missing("cluster.listen"), |listen| {
        listen.place.clone()
    });

    let advertise = given_advertise.and_then(|advertise| {
        let default_port = listen.map_or(CLUSTER_PORT, |listen| listen.port());
        let address = check.socket_addr(advertise, default_port)?;
        if address.ip().is_unspecified() || address.port() == 0 {
            let text = format!(
                "other nodes cannot reach {address}; expected a specific IP address and a \
                 non-zero port"
            );
            check.error(advertise, text);
        }
        Some(address)
    });

    if let Some(listen) = listen
        && listen.ip().is_unspecified()
        && given_advertise.is_none()
    {
        check.problems.push(Problem {
            place: listen_place.clone(),
            text: format!(
                "{} is a wildcard address, so the node needs an address to advertise to \
                 other nodes; set cluster.advertise or --cluster-advertise",
                listen.ip()
            ),
        });
    }

    let is_virtual = |address: &SocketAddr| Some(address.ip()) == virtual_ip;
    if let Some(address) = listen.into_iter().chain(advertise).find(is_virtual) {
        let place = given_advertise
            .filter(|_| advertise == Some(address))
            .map_or(listen_place, |advertise| advertise.place.clone());
        check.problems.push(Problem {
            place,
            text: format!(
                "the links between nodes cannot use the virtual IP {}; set it to the node's own \
                 address",
                address.ip()
            ),
        });
    }

    let seeds = given_seeds
        .iter()
        .filter_map(|given| seed(check, given))
        .collect();

    let pki = PathBuf::from(&pki.value);
    Some(Cluster {
        listen: listen?,
        advertise,
        seeds,
        state: env.state_directory().unwrap_or(&pki).into(),
        pki,
        membership: cluster::MEMBERSHIP.value(check, raw),
    })
}

/// Validates a seed, and returns it as `HOST:PORT`.
fn seed(check: &mut Validator, seed: &Sourced<String>) -> Option<String> {
    let Some((host, port)) = host_port(&seed.value) else {
        let text = format!(
            "\"{}\" is not a valid seed; expected the cluster address of another node as HOST or \
             HOST:PORT",
            seed.value.escape_debug()
        );
        check.error(seed, text);
        return None;
    };

    Some(format!("{host}:{}", port.unwrap_or(CLUSTER_PORT)))
}

fn validate_replication(check: &mut Validator, raw: &RawConfig, clustered: bool) -> Replication {
    if let Some(app_data) = replication::APP_DATA.given(raw)
        && !app_data.value
    {
        check.error(app_data, format!("app_data = false is {NOT_YET}"));
    }

    let replication = Replication {
        copies: replication::COPIES.value(check, raw),
        ack: replication::ACK.value(check, raw),
        silence: Duration::from_millis(replication::SILENCE_MS.value(check, raw)),
        alone: replication::ALONE.value(check, raw),
        when: replicate_from(check, raw),
        merged: keys::sip::MERGED.value(check, raw),
        calls_per_position: limits::CALLS_PER_POSITION.value(check, raw),
    };

    if clustered && replication.copies == 1 {
        check.warnings.push(
            "copies = 1: calls are not replicated, so they are lost when their node fails".into(),
        );
    }
    if clustered && replication.ack == AckPolicy::None {
        check.warnings.push(
            "ack = \"none\": responses are sent before a replica has the call, so a crash \
             can lose answered calls"
                .into(),
        );
    }

    if let Some(alone) = replication::ALONE.given(raw)
        && !clustered
        && replication.alone == AlonePolicy::Refuse
    {
        let text = "\"refuse\" would reject every call on a standalone node; use \"serve\" \
                    or configure a cluster";
        check.error(alone, text);
    }

    replication
}

/// Validates `when`. By default, calls of `answer` are replicated once they are confirmed. Those of
/// any other application are replicated earlier, because bridging two legs has more state to lose
/// while one of them rings.
fn replicate_from(check: &mut Validator, raw: &RawConfig) -> ReplicateFrom {
    let kind = keys::app::KIND.given(raw);
    let bridges = kind.is_some_and(|kind| kind.value != "answer");
    if bridges && replication::WHEN.given(raw).is_none() {
        return ReplicateFrom::Early;
    }
    replication::WHEN.value(check, raw)
}
