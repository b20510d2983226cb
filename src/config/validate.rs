//! Validates the raw settings (ranges, keywords and conflicts) and applies the defaults. Collects
//! all errors before it fails.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::cluster::policy::{
    AckPolicy, AlonePolicy, MergedPolicy, ReplicateFrom, Replication,
};
use callring_proto::cluster::view::Role;
use callring_proto::wire;

use super::raw::{RawConfig, RawListener};
use super::{Cluster, Config, Env, keywords, placement};
use crate::config_reader::address::{advertised, host_port, is_dns_label, listener};
use crate::config_reader::{NOT_YET, Place, Problem, Problems, Sourced, Validator};
use crate::http_client_config::HttpConfig;
use crate::node::{MembershipPreset, Scope, SipLimits, SipListener};

/// The maximum number of shards of a node. More threads than cores bring no benefit.
pub(crate) const SHARDS_MAX: u16 = 128;
/// The largest replication factor. Beyond a handful, replicas only add cost.
const COPIES_MAX: u64 = 7;
/// The largest weight, ten times the default. The ring grows with the weights.
const WEIGHT_MAX: u64 = 1_000;
/// The smallest `silence_ms`. Below it, scheduling delays look like failures.
const SILENCE_MS_MIN: u64 = 10;
/// The largest `silence_ms`. Above it, callers give up before the takeover.
const SILENCE_MS_MAX: u64 = 10_000;
/// The values of `membership`.
const PRESETS: [(&str, MembershipPreset); 3] = [
    ("local", MembershipPreset::Local),
    ("lan", MembershipPreset::Lan),
    ("wan", MembershipPreset::Wan),
];
/// The largest limit on calls per Call-ID. A higher limit would protect nothing.
const CALLS_PER_POSITION_MAX: u64 = 65_536;
/// The largest connection limit, which is more than one machine has memory for.
const CONNECTIONS_MAX: u64 = 1_000_000;
/// The maximum number of connections that a draining node closes per second.
const MOVE_RATE_MAX: u64 = 100_000;
/// The largest `stop_timeout_s`.
const STOP_TIMEOUT_S_MAX: u64 = 3_600;
/// The default port of the fabric.
const CLUSTER_PORT: u16 = 7060;
/// The default SIP address, suitable only for a trial on one machine.
const SIP_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 5060);

/// Validates `draft`. `problems` holds the errors already found during parsing.
pub(super) fn validate(
    draft: &RawConfig,
    env: &Env,
    problems: Vec<Problem>,
) -> Result<Config, Problems> {
    let mut validator = Validator {
        problems,
        warnings: Vec::new(),
    };
    let check = &mut validator;

    let sip = listeners(check, &draft.listeners);
    streams(check, draft, &sip);
    let cluster = cluster(check, draft, &sip);

    let http = Arc::new(HttpConfig::validate(
        check,
        &draft.http,
        &env.proxy_variables(),
    ));
    let mut app = super::app_validation::validate(check, draft, &sip);
    for remote in &mut app.remotes {
        remote.http = http.clone();
    }

    let name = name(check, draft);
    let pki = cluster.as_ref().map(|cluster| cluster.pki.as_path());
    let admin = draft.admin.check(&name, pki, &mut check.problems);

    let peer_names: Vec<&str> = draft
        .peers
        .iter()
        .filter_map(|peer| peer.name.as_ref())
        .map(|name| name.value.as_str())
        .collect();
    let has_pki = draft.pki.is_some();
    let shards = draft.shards.as_ref();
    let stop_timeout_s = draft.stop_timeout_s.as_ref();
    let clients = |listener: &RawListener| {
        listener
            .clients
            .as_ref()
            .map(|given| PathBuf::from(&given.value))
    };
    let (certificates, certificate_keys) = draft
        .certificates
        .iter()
        .filter_map(|certificate| certificate.validate(&mut check.problems))
        .unzip();

    let config = Config {
        admin_loopback: draft.admin.loopback(&admin),
        api: draft.api.api(&name, pki, &mut check.problems),
        name,
        zone: placement::short_name(check, "zone", draft.zone.as_ref()),
        placement: placement::validate(check, draft),
        trace: draft.trace.validate(check, &peer_names),
        cdr: draft.cdr.validate(check),
        http,
        store: draft.store.validate(check, draft.ack.as_ref(), has_pki),
        log_level: super::logging::validate(check, draft.log_level.as_ref()),
        weight: check.number(draft.weight.as_ref(), 0, WEIGHT_MAX, 100),
        role: role(check, draft.role.as_ref(), has_pki),
        shards: shards.map(|_| check.number(shards, 1, SHARDS_MAX.into(), 1)),
        stop_timeout: Duration::from_secs(check.number(stop_timeout_s, 1, STOP_TIMEOUT_S_MAX, 10)),
        certificates,
        certificate_keys,
        dscp: draft.dscp.as_ref().map(|dscp| dscp.value),
        clients: draft.listeners.iter().map(clients).collect(),
        limits: connections(check, draft),
        sip,
        replication: replication(check, draft, cluster.is_some()),
        cluster,
        admin,
        app,
        warnings: Vec::new(),
    };

    let Validator { problems, warnings } = validator;
    if !problems.is_empty() {
        return Err(Problems(without_consequences(problems)));
    }
    Ok(Config { warnings, ..config })
}

/// Removes each "`KEY` is missing" whose key was written, but with a value of the wrong type.
fn without_consequences(mut problems: Vec<Problem>) -> Vec<Problem> {
    let key = |problem: &Problem| match &problem.place {
        Place::File { key, .. } => Some(key.clone()),
        _ => None,
    };
    let mistyped: HashSet<String> = problems
        .iter()
        .filter(|problem| problem.text.contains(", found "))
        .filter_map(key)
        .collect();

    problems.retain(|problem| {
        let missing = problem
            .text
            .strip_prefix('`')
            .and_then(|text| text.split_once("` is missing"));
        let missing = key(problem)
            .zip(missing)
            .map(|(table, (key, _))| format!("{table}.{key}"));
        missing.is_none_or(|key| !mistyped.contains(&key))
    });
    problems
}

fn name(check: &mut Validator, draft: &RawConfig) -> String {
    let Some(name) = &draft.name else {
        if draft.pki.is_some() {
            let text = "a cluster node needs the name that is in its certificate; set name = \
                        \"sip-1\" or pass --name sip-1";
            check.problems.push(Problem {
                place: Place::Missing("node.name"),
                text: text.into(),
            });
        }
        return "standalone".into();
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

fn role(check: &mut Validator, role: Option<&Sourced<String>>, clustered: bool) -> Role {
    let chosen = check.choice(
        role,
        &[("member", Role::Member), ("edge", Role::Edge)],
        Role::Member,
    );

    if chosen == Role::Edge
        && !clustered
        && let Some(role) = role
    {
        let text = "an edge node forwards calls to members, so it must be part of a cluster; \
                    set cluster.pki";
        check.error(role, text);
    }
    chosen
}

fn listeners(check: &mut Validator, drafts: &[RawListener]) -> Vec<SipListener> {
    if drafts.is_empty() {
        check.warnings.push(format!(
            "no SIP listener is configured: listening on {SIP_DEFAULT}, which is reachable \
             only from this machine"
        ));
        return vec![SipListener::new(SIP_DEFAULT)];
    }

    let mut listeners: Vec<SipListener> = Vec::new();
    for draft in drafts {
        let Some(listener) = sip_listener(check, draft) else {
            continue;
        };

        let transport = listener.transport;
        let bound = listener.listen;
        let taken = |other: &SipListener| {
            other.listen == bound && other.transport.is_stream() == transport.is_stream()
        };
        if bound.port() != 0 && listeners.iter().any(taken) {
            let text = format!("{}://{bound} is configured twice", transport.uri_name());
            check.error(&draft.listen, text);
        }
        listeners.push(listener);
    }

    listeners
}

fn connections(check: &mut Validator, draft: &RawConfig) -> SipLimits {
    let default = SipLimits::default();
    let move_rate = u64::from(default.move_rate);
    let move_rate = check.number(draft.move_rate.as_ref(), 1, MOVE_RATE_MAX, move_rate);

    let mut limit = |given: &Option<Sourced<u64>>, default: usize| {
        check.number(given.as_ref(), 1, CONNECTIONS_MAX, default as u64)
    };
    SipLimits {
        connections: limit(&draft.connections, default.connections),
        connections_per_source: limit(
            &draft.connections_per_source,
            default.connections_per_source,
        ),
        move_rate,
    }
}

/// Checks that TLS listeners have a certificate, and that the wire version supports
/// connections.
fn streams(check: &mut Validator, draft: &RawConfig, sip: &[SipListener]) {
    let secure = |listener: &SipListener| listener.transport.is_secure();
    if let Some(index) = sip.iter().position(secure)
        && draft.certificates.is_empty()
        && let Some(listener) = draft.listeners.get(index)
    {
        let text = "a TLS listener needs a server certificate; set certificates = [{ cert = \
                    \"FILE\", key = \"FILE\" }] in [sip]";
        check.error(&listener.listen, text);
    }

    let has_streams = sip.iter().any(|listener| listener.transport.is_stream());
    if has_streams
        && let Some(wire_max) = &draft.wire_max
        && wire_max.value < 3
    {
        let text = "wire version 2 does not support TCP, TLS or WebSocket; SIP is served \
                    over UDP only until `wire_max` is removed";
        check.warn(wire_max, text);
    }
}

fn sip_listener(check: &mut Validator, draft: &RawListener) -> Option<SipListener> {
    let parsed = match listener(&draft.listen.value) {
        Ok(parsed) => parsed,
        Err(text) => {
            check.error(&draft.listen, text);
            return None;
        }
    };

    let scopes = [("node", Scope::Node), ("cluster", Scope::Cluster)];
    let scope = check.choice(draft.scope.as_ref(), &scopes, Scope::Node);
    let advertise = match (&draft.advertise, parsed.advertise) {
        (Some(key), Some(_)) => {
            let text = "the advertised address is set twice; remove either `advertise` or \
                        ?advertise= in `listen`";
            check.error(key, text);
            None
        }
        (Some(key), None) => match advertised(&key.value) {
            Ok(advertise) => Some(advertise),
            Err(text) => {
                check.error(key, text);
                None
            }
        },
        (None, inline) => inline,
    };

    if parsed.listen.ip().is_unspecified() && advertise.is_none() && draft.advertise.is_none() {
        let text = format!(
            "{} is a wildcard address, so the listener needs an address to advertise in \
             Contact and Via, e.g. {}://{}?advertise=sip.example.com:{}",
            parsed.listen.ip(),
            parsed.transport.uri_name(),
            parsed.listen,
            parsed.listen.port()
        );
        check.error(&draft.listen, text);
    }

    let origins = draft
        .origins
        .iter()
        .filter_map(|given| origin(check, given))
        .collect();
    let proxies = draft
        .proxies
        .iter()
        .filter_map(|given| ip_address(check, given))
        .collect();

    let transport = parsed.transport;
    for (given, key, applies) in [
        (draft.origins.first(), "origins", transport.is_web()),
        (draft.clients.as_ref(), "clients", transport.is_secure()),
        (draft.proxies.first(), "proxies", transport.is_stream()),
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

fn cluster(check: &mut Validator, draft: &RawConfig, sip: &[SipListener]) -> Option<Cluster> {
    let Some(pki) = &draft.pki else {
        let cluster_settings = [
            draft.seeds.first(),
            draft.cluster_listen.as_ref(),
            draft.cluster_advertise.as_ref(),
        ];
        if let Some(setting) = cluster_settings.into_iter().flatten().next() {
            let text = "a cluster needs certificates; set pki = \"DIR\" or pass --pki DIR \
                        (`callring pki init` creates them)";
            check.error(setting, text);
        }
        return None;
    };

    if pki.value.is_empty() {
        check.error(
            pki,
            "the path is empty; expected the directory with the cluster's certificates",
        );
    }

    let listen = match &draft.cluster_listen {
        Some(listen) => check.socket_addr(listen, CLUSTER_PORT),
        // By default, the fabric uses the IP address of the first SIP listener.
        None => sip
            .first()
            .map(|first| SocketAddr::new(first.listen.ip(), CLUSTER_PORT)),
    };

    let advertise = draft.cluster_advertise.as_ref().and_then(|advertise| {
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
        && draft.cluster_advertise.is_none()
    {
        let place = match &draft.cluster_listen {
            Some(listen) => listen.place.clone(),
            None => Place::Missing("cluster.listen"),
        };
        check.problems.push(Problem {
            place,
            text: format!(
                "{} is a wildcard address, so the node needs an address to advertise to \
                 other nodes; set cluster.advertise or --cluster-advertise",
                listen.ip()
            ),
        });
    }

    let seeds = draft
        .seeds
        .iter()
        .filter_map(|given| seed(check, given))
        .collect();

    Some(Cluster {
        listen: listen?,
        advertise,
        seeds,
        pki: PathBuf::from(&pki.value),
        membership: check.choice(draft.membership.as_ref(), &PRESETS, MembershipPreset::Lan),
        wire_max: check.number(
            draft.wire_max.as_ref(),
            u64::from(wire::VERSION_MIN),
            u64::from(wire::VERSION),
            u64::from(wire::VERSION),
        ),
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

fn replication(check: &mut Validator, draft: &RawConfig, clustered: bool) -> Replication {
    let ack = [
        ("none", AckPolicy::None),
        ("one", AckPolicy::One),
        ("site", AckPolicy::Site),
        ("all", AckPolicy::All),
        ("disk", AckPolicy::One),
    ];
    let alone = [
        ("serve", AlonePolicy::Serve),
        ("refuse", AlonePolicy::Refuse),
    ];
    let merged = [
        ("reject", MergedPolicy::Reject),
        ("accept", MergedPolicy::Accept),
    ];

    if let Some(app_data) = &draft.app_data
        && !app_data.value
    {
        check.error(app_data, format!("app_data = false is {NOT_YET}"));
    }

    // An application that bridges two legs has more to lose while one of them rings.
    let bridges = draft.app.as_ref().is_some_and(|app| app.value != "answer");
    let default_when = if bridges {
        ReplicateFrom::Early
    } else {
        ReplicateFrom::Confirmed
    };

    let replication = Replication {
        copies: check.number(draft.copies.as_ref(), 1, COPIES_MAX, 3),
        ack: check.choice(draft.ack.as_ref(), &ack, AckPolicy::One),
        silence: Duration::from_millis(check.number(
            draft.silence_ms.as_ref(),
            SILENCE_MS_MIN,
            SILENCE_MS_MAX,
            50,
        )),
        alone: check.choice(draft.alone.as_ref(), &alone, AlonePolicy::Serve),
        when: check.choice(draft.when.as_ref(), &keywords::WHEN, default_when),
        merged: check.choice(draft.merged.as_ref(), &merged, MergedPolicy::Reject),
        calls_per_position: check.number(
            draft.calls_per_position.as_ref(),
            1,
            CALLS_PER_POSITION_MAX,
            64,
        ),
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

    if let Some(alone) = &draft.alone
        && !clustered
        && replication.alone == AlonePolicy::Refuse
    {
        let text = "\"refuse\" would reject every call on a standalone node; use \"serve\" \
                    or configure a cluster";
        check.error(alone, text);
    }

    replication
}
